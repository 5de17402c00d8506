"""A decision that finds no snapshot of its kind saves one, so that retention keeps the events that the state needs."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field

import pytest

from shoal import Query, QueryItem
from shoal.errors import Unavailable
from tests.support.bank import ONE, Account, OverdrawnError, book, counting_account, fill, saved_versions


@dataclass
class Trail:
    stamps: list[tuple[int, str, int]] = field(default_factory=list)
    snapshot_revision = 1

    def apply(self, event):
        self.stamps.append((event.position, event.event_id, event.epoch_us))


async def test_the_first_snapshot_has_what_the_store_gave_the_events(store):
    await book(store, 1, stream_id="other")
    await store.decide("a", Trail, lambda _: [ONE, ONE])
    stamps = [(each.position, each.event_id, each.epoch_us) for each in await store.streams.read("a")]
    assert (await store.snapshots.load_at("a", 1)).data_as(Trail) == Trail(stamps)
    await store.decide("a", Trail, lambda _: [ONE])
    assert await saved_versions(store) == [1]


@pytest.mark.parametrize("ending", ["stored", "refused", "empty", "duplicate"])
async def test_a_stream_gets_its_snapshot_however_the_decision_ends(store, ending):
    await book(store, 5, "first")
    await store.snapshots.delete("a")
    if ending == "empty":
        await store.decide("a", Account, lambda _: [])
    else:
        with suppress(OverdrawnError):
            await book(store, -9 if ending == "refused" else 1, "first" if ending == "duplicate" else None)
    assert [(each.version, each.data) for each in await store.snapshots.list("a")] == [(0, {"cents": 5})]


async def test_the_first_snapshot_does_not_postpone_that_of_the_first_200_events(store):
    for count, expected in ((100, [99]), (99, [99]), (1, [99]), (1, [199]), (1, [199])):
        await store.decide("a", Account, lambda _, count=count: [ONE] * count)
        assert await saved_versions(store) == expected


async def test_a_missing_stream_a_load_and_a_query_get_no_snapshot(store, caplog):
    await store.decide("a", Account, lambda _: [])
    with pytest.raises(OverdrawnError):
        await book(store, -1)
    await book(store, 1, query=Query((QueryItem(tags=("bank",)),)))
    await store.load("a", Account)
    assert (await saved_versions(store), caplog.messages) == ([], [])


async def test_each_kind_and_each_life_of_a_stream_gets_its_own_first_snapshot(store):
    await book(store, 1)
    await book(store, 1, state=counting_account())
    assert await saved_versions(store) == [0, 1]
    await store.streams.delete("a")
    await book(store, 7)
    assert [(each.version, each.data) for each in await store.snapshots.list("a")] == [(2, {"cents": 7})]


async def test_a_call_that_was_overtaken_leaves_the_snapshot_to_the_faster_one(store):
    await fill(store, 1)

    async def overtaken(account):
        if account.cents == 1:
            await book(store, 1)
        return [ONE]

    await store.decide("a", Account, overtaken)
    assert await saved_versions(store) == [0]


async def test_a_snapshot_that_fails_is_logged_and_saved_by_the_next_decision(store, monkeypatch, caplog):
    async def fail(*_):
        raise Unavailable("no leader")

    state = counting_account()
    with monkeypatch.context() as patch:
        patch.setattr(store.snapshots, "save", fail)
        assert await asyncio.gather(*(book(store, 1, state=state, stream_id=each) for each in "ab")) == [0, 0]
        with pytest.raises(OverdrawnError):
            await book(store, -2, state=state)
    # The node is shared, so it may also warn about the subscriptions of earlier tests.
    assert sorted(text for name, _, text in caplog.record_tuples if name == "shoal.decisions") == [
        f"the snapshot of Account in stream {each!r} was not updated: no leader" for each in "ab"
    ]
    await book(store, 1, state=state)
    assert await saved_versions(store) == [0]
