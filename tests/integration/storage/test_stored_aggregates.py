"""Tests that the node's fast path for aggregates gives the same result as folding the events one by one."""

from __future__ import annotations

from decimal import Decimal
from itertools import product

import cbor2
import msgspec
import pytest

import shoal
from shoal.errors import BeginningRemoved, InvalidRequest
from shoal.storage.queries import queries
from shoal.storage.queries.streams import PAYLOAD_BYTES, joined_payloads
from shoal.store.api import aggregation
from shoal.store.api.aggregation import AggregateRequest, Aggregation
from shoal.store.reads import stream_reads
from shoal.types import ANY_VERSION, CBOR, NewEvent

START_US = 1_700_000_000_000_000
ODD = {
    7: NewEvent("t", b'{"n":{"$sum":1000}}'),
    8: NewEvent("t", b"\x00\xff,]"),
    9: NewEvent("t", [{"n": 0}]),
    10: NewEvent("t", {"data": {"n": 0}, "ü🐟": "\x00"}),
    11: NewEvent("t", msgspec.Raw(b' {"long":\n{"$sum": 0.10000000000000000001}} ')),
    23: NewEvent("t", cbor2.dumps({"n": {"$sum": 100}}), data_content_type=CBOR),
    37: NewEvent("t", {"n": {"$sum": 200}, "large": "x" * PAYLOAD_BYTES}),
}


def reading(number: int) -> NewEvent:
    data = {
        "n": {"$sum": 1},
        "kwh": {"$sum": 0.1},
        "last": number,
        f"seen{number % 13}": {"$overwrite": number},
    }
    # The events arrive in another order than they happened.
    return msgspec.structs.replace(
        ODD.get(number, NewEvent("t", data)), occurred_at=START_US + number * 7 % 60
    )


@pytest.fixture
async def store(tmp_path, monkeypatch):
    """A store whose stream `s` has 60 events in SQLite and 3 in memory. Page sizes are set very small."""
    monkeypatch.setattr(stream_reads, "PAYLOADS_PAGE", 6)
    monkeypatch.setattr(aggregation, "FOLD_PAGE", 4)
    monkeypatch.setattr(aggregation, "DECODE_BATCH", 4)
    async with shoal.open(data_dir=tmp_path) as store:
        await store.streams.append("other", ANY_VERSION, [reading(0)])
        await store.streams.append("s", ANY_VERSION, [reading(number) for number in range(60)])
    async with shoal.open(data_dir=tmp_path) as store:
        await store.streams.append("s", ANY_VERSION, [reading(number) for number in range(60, 63)])
        yield store


async def assert_same_for_all_options(store) -> None:
    for fold, at, until, exact in product(
        ("left", "right"), (None, 29), (None, START_US + 40), (False, True)
    ):
        by_events = Aggregation(store.streams, AggregateRequest("s", False, fold, at, until, exact))
        expected = await by_events.result(store.snapshots.latest_up_to)
        found = await store.aggregate("s", finalize=False, fold=fold, at=at, until=until, exact=exact)
        assert repr(found) == repr(expected)


async def test_most_pages_are_joined_and_give_the_right_sums(store, monkeypatch):
    joined = []

    def counting(*arguments):
        joined.append(joined_payloads(*arguments))
        return joined[-1]

    monkeypatch.setattr(queries, "joined_payloads", counting)
    state = (await store.aggregate("s", exact=True)).state
    assert (state["n"], state["kwh"], state["long"]) == (356, 5.6, Decimal("0.10000000000000000001"))
    assert sum(page is not None for page in joined) >= 6


@pytest.mark.slow
async def test_every_option_gives_the_same_result_with_and_without_a_snapshot(store):
    await assert_same_for_all_options(store)
    await store.snapshots.save("s", 2, {"n": {"$sum": 5_000}})
    await assert_same_for_all_options(store)


async def test_the_events_of_a_deleted_stream_are_left_out_when_it_is_used_again(store):
    await store.streams.delete("s")
    await store.streams.append("s", ANY_VERSION, [reading(0)])
    for fold in ("left", "right"):
        assert (await store.aggregate("s", fold=fold)).state["n"] == 1


async def test_a_removed_beginning_is_refused_unless_a_snapshot_covers_it(store):
    await store.snapshots.save("s", 2, {"n": {"$sum": 5_000}})
    await store.streams.scavenge("s", keep_versions=20, require_snapshot=False, force=True)
    for fold in ("left", "right"):
        with pytest.raises(BeginningRemoved):
            await store.aggregate("s", fold=fold)
    await store.snapshots.save("s", 42, {"n": {"$sum": 5_000}})
    assert (await store.aggregate("s")).state["n"] == 5_020


@pytest.mark.parametrize("fold", ["left", "right"])
async def test_a_sum_of_a_text_is_named_on_any_page_of_the_database(tmp_path, monkeypatch, fold):
    monkeypatch.setattr(stream_reads, "PAYLOADS_PAGE", 6)
    monkeypatch.setattr(aggregation, "FOLD_PAGE", 4)
    events = [NewEvent("t", {"n": {"$sum": "1" if number == 17 else 1}}) for number in range(30)]
    async with shoal.open(data_dir=tmp_path / "wrong") as other:
        await other.streams.append("s", ANY_VERSION, events)
    async with shoal.open(data_dir=tmp_path / "wrong") as other:
        with pytest.raises(InvalidRequest, match="version 17 of stream 's'"):
            await other.aggregate("s", fold=fold)
