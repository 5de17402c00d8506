"""Damaged or reordered snapshot chunks are refused with a helpful message, and the current state is unchanged."""

from __future__ import annotations

import shutil

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shoal.errors import TransferRefused
from shoal.model.machine.commands import CreateStore
from shoal.storage.transfer.chunk_format import (
    ChunkReader,
    ChunkWriter,
    End,
    Events,
    Manifest,
    Rows,
    StoreAt,
    TableEnd,
    TransferState,
    decode_cursor,
)
from tests.support.fixtures.transfers import RECEIVER, StorageNode, chunks, feed, fill
from tests.support.simulation.seeds import in_soak

values = (
    st.none() | st.integers(-(2**63), 2**63 - 1) | st.text(max_size=5) | st.binary(max_size=5) | st.just([])
)
rows = st.lists(st.lists(values, max_size=15) | values, max_size=3)
names = st.sampled_from(["", "main", "own", "../x", "none"])
tables = st.sampled_from(
    ["event", "stream", "meta", "tagged", "store", "type", "parked", 'a"b', "sqlite_schema"]
)
places = st.builds(StoreAt, names, st.integers(-1, 3), st.integers(0, 40))


@pytest.fixture(scope="module")
def sent(tmp_path_factory):
    source = StorageNode(tmp_path_factory.mktemp("source"), own=tmp_path_factory.mktemp("source-own"))
    fill(source)
    whole = list(chunks(source))
    source.close()
    return whole


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    replica = StorageNode(tmp_path_factory.mktemp("target"), RECEIVER, own=tmp_path_factory.mktemp("own"))
    replica.apply(CreateStore("mine"))
    yield replica
    replica.close()


@given(st.binary(max_size=200))
def test_any_bytes_are_refused_or_a_chunk(data):
    with pytest.raises(TransferRefused, match="request it again"):
        ChunkReader().read(data)


@given(st.binary(max_size=60))
def test_any_bytes_are_a_cursor_or_refused(data):
    try:
        assert isinstance(decode_cursor(data), dict)
    except TransferRefused as error:
        assert "cursor" in str(error)


@pytest.mark.slow
@settings(max_examples=in_soak(60), deadline=None)
@given(st.data())
def test_a_corrupted_transfer_is_refused_and_a_correct_one_is_then_accepted(target, sent, data):
    importer = target.importer()
    kind = data.draw(st.sampled_from(["flip", "cut", "leave out", "twice", "exchange"]))
    broken = list(sent)
    at = data.draw(st.integers(1, len(sent) - 2))
    match kind:
        case "flip":
            byte = data.draw(st.integers(0, len(sent[at]) - 1))
            changed = bytearray(sent[at])
            changed[byte] ^= data.draw(st.integers(1, 255))
            broken[at] = bytes(changed)
        case "cut":
            broken[at] = sent[at][: data.draw(st.integers(0, len(sent[at]) - 1))]
        case "leave out":
            del broken[at]
        case "twice":
            broken.insert(at, sent[at])
        case "exchange":
            broken[at], broken[at + 1] = broken[at + 1], broken[at]
    with pytest.raises(TransferRefused, match="the local data is unchanged"):
        feed(importer, broken)
    with pytest.raises(TransferRefused):
        importer.finish(target.journal)
    with pytest.raises(TransferRefused):
        importer.feed(sent[-1])
    importer.abandon()
    feed(importer, sent)
    assert importer.complete
    importer.abandon()
    assert target.rows()[""]["store"] == [("mine", 1)]


def can_be_sent(body) -> bool:
    """Hypothesis draws a configuration's numbers without a bound, whereas a chunk has at most 64 bits for each."""
    try:
        ChunkWriter().write(body)
    except OverflowError:
        return False
    return True


bodies = st.one_of(
    st.builds(Events, names, st.integers(0, 3), st.integers(0, 40), rows),
    st.builds(
        TransferState,
        st.integers(0, 40),
        st.integers(0, 3),
        configuration_index=st.integers(-1, 40),
        stores=st.lists(places, max_size=3).map(tuple),
    ).filter(can_be_sent),
    st.builds(Rows, names, tables, rows),
    st.builds(TableEnd, names, tables, st.binary(max_size=32)),
    st.builds(End, st.binary(max_size=32)),
)


@pytest.mark.slow
@settings(max_examples=in_soak(100), deadline=None)
@given(st.lists(bodies, min_size=1, max_size=6), st.none() | st.lists(places, max_size=3))
def test_arbitrary_chunks_with_valid_checksums_are_refused(target, sent, chunk_bodies, stores):
    """A faulty sender causes only TransferRefused, and its transfer never completes by chance."""
    importer = target.importer()
    writer = ChunkWriter()
    manifest = ChunkReader().read(sent[0])
    assert isinstance(manifest, Manifest)
    if stores is not None:
        manifest = msgspec.structs.replace(manifest, stores=tuple(stores))
    with pytest.raises(TransferRefused):
        for body in (manifest, *chunk_bodies):
            importer.feed(writer.write(body))
        importer.finish(target.journal)
    importer.abandon()
    shutil.rmtree(target.places.root / "g2", ignore_errors=True)
    assert target.rows()[""]["store"] == [("mine", 1)]
