"""A call that returns less than was asked for says so. Any other warning fails these tests."""

import asyncio

import pytest

from shoal import ANY_VERSION, Condition, NewEvent, Query, QueryItem, StreamWrite
from shoal.errors import ConditionFailed, RemovedEventsWarning, TruncatedReadWarning
from tests.support.bank import ONE, fill, saved_versions

BANK = Query((QueryItem(tags=("bank",)),))


async def test_a_query_warns_only_if_its_defaults_leave_out_a_match(store):
    await fill(store, 101)
    with pytest.warns(TruncatedReadWarning, match="count=None") as warned:
        page = await store.streams.query(BANK)
    assert warned[0].filename == __file__
    with pytest.raises(ConditionFailed):
        await store.streams.append_many([StreamWrite("b", ANY_VERSION, [ONE])], Condition(BANK, page.next))
    for given in ({"after": 0}, {"after": None}, {"count": 100}):
        assert await store.streams.query(BANK, **given) == page
    whole = await store.streams.query(BANK, count=None)
    assert (len(whole.events), whole.next) == (101, whole.head)

    await store.streams.delete("a")
    await fill(store, len(page.events))
    await store.streams.append("b", ANY_VERSION, [NewEvent("other", {})])
    assert len((await store.streams.query(BANK)).events) == len(page.events)


async def test_a_query_with_its_defaults_returns_all_of_a_hundred_matches_however_short_the_pages_are(store):
    await fill(store, 150)
    await store.streams.delete("a")
    await fill(store, 100)
    page = await store.streams.query(BANK)
    assert [each.position for each in page.events] == [*range(151, 251)]
    assert page.next == page.head


async def test_only_a_read_of_the_whole_history_warns_of_a_removal(store):
    await fill(store, 5)
    await store.streams.scavenge("a", keep_versions=2, require_snapshot=False)
    for start in (None, 0):
        with pytest.warns(RemovedEventsWarning):
            assert len(await store.streams.read("a", start, None)) == 2
    with pytest.warns(RemovedEventsWarning):
        assert (await store.streams.query(BANK, count=None)).removed_through == 3
    assert (await store.streams.query(BANK, 3, None)).removed_through == 0
    for given in ({"count": 9}, {"start": 3}, {"direction": "backward"}, {"since": "2000-01-01T00:00:00Z"}):
        assert len(await store.streams.read("a", **{"count": None} | given)) == 2
    await store.streams.delete("a")
    await fill(store, 1)
    assert len(await store.streams.read("a", 0, None)) == 1


async def with_snapshots(store, kinds):
    await fill(store, 10)
    for version, kind in kinds.items():
        await store.snapshots.save("a", version, {}, {"$kind": kind} if kind else None)
    await store.streams.scavenge("a", before_version=5)


async def test_a_delete_keeps_the_last_snapshot_of_each_kind_that_covers_removed_events(store):
    await with_snapshots(store, {3: "outdated", 4: "program", 6: None, 7: None, 99: None})
    with pytest.warns(RemovedEventsWarning, match="version 4, 7 .*force=True"):
        await store.snapshots.delete("a")
    with pytest.warns(RemovedEventsWarning):
        await store.snapshots.delete_at("a", 4)
    assert await saved_versions(store) == [4, 7]
    await store.snapshots.delete_at("a", 4, force=True)
    assert await saved_versions(store) == [7]
    await store.snapshots.delete("a", force=True)
    assert await saved_versions(store) == []


async def test_two_deletes_do_not_rely_on_each_others_snapshot(store):
    await with_snapshots(store, {6: None, 7: None})
    with pytest.warns(RemovedEventsWarning):
        await asyncio.gather(*(store.snapshots.delete_at("a", version) for version in (6, 7)))
    assert len(await saved_versions(store)) == 1
    await store.streams.delete("a")
    assert await saved_versions(store) == []
