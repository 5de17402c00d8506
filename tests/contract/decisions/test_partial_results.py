"""A call that returns less than was asked for says so. Any other warning fails these tests."""

import asyncio

import pytest

from shoal import ANY_VERSION, Condition, Query, QueryItem, StreamWrite
from shoal.errors import ConditionFailed, RemovedEventsWarning
from tests.support.bank import ONE, fill, saved_versions

BANK = Query((QueryItem(tags=("bank",)),))


async def test_a_condition_after_a_counted_query_fails_if_a_match_was_not_read(store):
    await fill(store, 101)
    write = StreamWrite("b", ANY_VERSION, [ONE])
    page = await store.streams.query(BANK, count=100)
    with pytest.raises(ConditionFailed):
        await store.streams.append_many([write], Condition(BANK, page.next))
    whole = await store.streams.query(BANK)
    assert (len(whole.events), whole.next) == (101, whole.head)
    await store.streams.append_many([write], Condition(BANK, whole.next))


async def test_a_query_with_its_defaults_returns_all_of_a_hundred_matches_however_short_the_pages_are(store):
    await fill(store, 150)
    await store.streams.delete("a")
    await fill(store, 100)
    page = await store.streams.query(BANK)
    assert [each.position for each in page.events] == [*range(151, 251)]
    assert page.next == page.head


async def with_snapshots(store, kinds):
    await fill(store, 10)
    for version, kind in kinds.items():
        await store.snapshots.save("a", version, {}, {"$kind": kind} if kind else None)
    await store.streams.scavenge("a", before_version=5, force=True)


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
