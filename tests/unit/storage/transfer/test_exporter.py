"""Tests for exporting a node's databases: aborted exports, what an anonymous export omits, and the resume cursor."""

from __future__ import annotations

import pytest

from shoal.errors import TooBusy
from shoal.model.machine.feature_levels import LATEST_LEVEL
from shoal.storage.transfer.chunk_format import (
    ChunkReader,
    Manifest,
    TransferState,
    decode_cursor,
    encode_cursor,
)
from shoal.storage.transfer.exporter import Exporter
from tests.support.fixtures.nodes import IDENTITY
from tests.support.fixtures.transfers import MEMBERS, StorageNode, fill


@pytest.fixture
def source(tmp_path):
    node = StorageNode(tmp_path / "source", own=tmp_path / "own")
    fill(node)
    node.engine.commit()
    yield node
    node.close()


def test_a_level_that_is_confirmed_meanwhile_ends_the_transfer(source):
    """Raising the feature level changes the schema, so the tables would contradict the manifest already sent."""
    exporter = Exporter(source.engine)
    exporter.begin(None)
    assert list(exporter.events())
    source.engine.raise_file_level(LATEST_LEVEL)
    with pytest.raises(TooBusy, match="a later feature level was confirmed while the databases were read"):
        exporter.hold()
    exporter.close()


def test_an_anonymous_export_omits_the_cluster_and_its_members(source):
    exporter = Exporter(source.engine, anonymous=True)
    exporter.begin(None)
    sent = list(exporter.events())
    exporter.hold()
    sent += exporter.rest()
    reader = ChunkReader()
    manifest, *_, state = [
        body for chunk in sent if isinstance(body := reader.read(chunk), Manifest | TransferState)
    ]
    assert (manifest.cluster_id, manifest.node_id) == ("", "")
    assert manifest.configuration == state.configuration
    assert (state.configuration.members, state.configuration.feature_level) == ((), MEMBERS.feature_level)
    exported = b"".join(sent)
    for secret in (IDENTITY.incarnation, IDENTITY.cluster_id.encode(), b"receiver"):
        assert secret not in exported


def test_the_next_export_resumes_from_the_cursor(source):
    first = Exporter(source.engine)
    first.begin(None)
    list(first.events())
    first.hold()
    list(first.rest())
    assert first.index == source.engine.applied_index
    cursor = encode_cursor(first.cursor)
    assert {name: at.after for (name, _), at in decode_cursor(cursor).items()} == {
        name: store.state.position for name, store in source.engine.stores.items()
    }
    second = Exporter(source.engine)
    assert [store.after for store in second.begin(cursor).stores] == [store.after for store in first.cursor]
    second.close()
