"""An import keeps the order and the versions of its file, and what its original has removed, on every kind of store."""

from io import BytesIO

import pytest

from shoal.errors import BeginningRemoved, ConditionFailed, EventDeleted, WrongExpectedVersion
from shoal.store.transfer.export_file import Beginning, Header, Reader, RemovedNames, Writer
from shoal.store.transfer.importing import Import
from shoal.types import (
    ANY_VERSION,
    MAX_VERSION,
    NO_STREAM,
    Condition,
    Event,
    EventFilter,
    NewEvent,
    Query,
    QueryItem,
    StreamWrite,
)

WHOLE = Header(has_deleted_streams=False, removed=RemovedNames())


def event(stream_id, version):
    return Event(stream_id, version, 1, f"{stream_id}-{version}", "t", 1_800_000_000_000_000, b"{}", None)


async def imported(store, *items, header=WHOLE, **options):
    writer = Writer(header, None)
    job = Import(store, **options)
    await job.run(Reader(BytesIO(writer.encode(items) + writer.end())))
    return job


async def places(store, **selection):
    page = await store.streams.read_events(EventFilter(**selection), count=None, allow_removed=True)
    return [(each.stream_id, each.version) for each in page.events]


async def is_unused(store, tag):
    unused = Condition(Query((QueryItem(("redeemed",), (tag,)),)), 0)
    try:
        await store.streams.append_many([StreamWrite("order", ANY_VERSION, [])], unused)
    except ConditionFailed:
        return False
    return True


@pytest.mark.parametrize("version", [7, 10**12])
async def test_streams_begin_at_their_versions_and_every_reader_passes_the_gaps(store, version):
    await store.streams.append("own", NO_STREAM, [NewEvent("t", {})])
    await store.subscriptions.create("event_type", "t", "all")
    cut, again = Beginning("cut", version), Beginning("again", version, recreated=True)
    await imported(store, cut, event("cut", version), event("new", 0), event("cut", version + 1))
    job = await imported(store, again, event("again", version))
    assert await store.streams.append("cut", version + 1, [NewEvent("t", {})]) == version + 2
    expected = [("own", 0), ("cut", version), ("new", 0), ("cut", version + 1), ("again", version)]
    expected.append(("cut", version + 2))
    assert await places(store) == await places(store, types=("t",)) == expected
    assert (await store.subscriptions.stats("all")).lag == len(expected)
    # A pull may end where the database does, and leave the newest events to the next one.
    pulled = [each for _ in range(2) for each in await store.subscriptions.pull("all", wait_ms=0)]
    assert [(each.stream_id, each.version) for each in pulled] == expected
    assert [(await store.streams.read_page(name)).begins_at for name in ("cut", "again")] == [version, None]
    assert (job.differences.renumbered, job.differences.not_kept) == (set(), set())
    with pytest.raises(BeginningRemoved):
        await store.aggregate("cut")


@pytest.mark.parametrize(
    ("first", "recreated", "begins"),
    [(0, True, 3), (2, True, 3), (9, True, 9), (2, False, 4), (3, False, 4), (9, False, 9)],
)
async def test_a_deleted_stream_continues_above_its_old_versions_and_still_refuses_a_late_retry(
    store, first, recreated, begins
):
    old = [NewEvent("t", {}, event_id=f"old-{n}") for n in range(3)]
    await store.streams.append("s", NO_STREAM, old)
    await store.streams.delete("s")
    job = await imported(
        store, Beginning("s", first, recreated=recreated), event("s", first), event("s", first + 1)
    )
    page = await store.streams.read_page("s")
    assert [each.version for each in page.events] == [begins, begins + 1]
    assert page.begins_at == (None if recreated else begins)
    assert job.differences.renumbered == ({"s"} if begins != first else set())
    with pytest.raises(EventDeleted):
        await store.streams.append("s", ANY_VERSION, old)
    with pytest.raises(WrongExpectedVersion):
        await store.streams.append("s", 2, [NewEvent("t", {})])


@pytest.mark.parametrize("deleted", [["other"], ["other", "s"]])
async def test_skipped_versions_make_the_store_forget_no_ids(store, deleted):
    old = [NewEvent("t", {}, event_id="old")]
    for name in deleted:
        await store.streams.append(name, NO_STREAM, old)
        await store.streams.delete(name)
    await imported(store, Beginning("s", 10**9), event("s", 10**9), event("s", 10**9 + 1))
    await store.streams.scavenge("s", keep_versions=1, require_snapshot=False)
    await store.streams.delete("s")
    for name in deleted:
        with pytest.raises(EventDeleted):
            await store.streams.append(name, ANY_VERSION, old)


async def test_a_snapshot_that_was_saved_before_the_import_does_not_stand_in_for_the_beginning(store):
    await store.snapshots.save("s", 99, {"n": 777})
    await imported(store, Beginning("s", 100), event("s", 100))
    assert await store.snapshots.list("s") == []


@pytest.mark.parametrize("version", [MAX_VERSION, 10**30])
async def test_no_file_uses_up_the_positions(store, version):
    job = await imported(store, Beginning("s", version), event("s", version))
    page = await store.streams.read_page("s")
    assert (page.begins_at, page.events[0].position, job.differences.renumbered) == (1, 2, {"s"})


@pytest.mark.parametrize("shortened", [True, False])
async def test_a_condition_allows_for_the_events_that_the_original_has_removed(store, shortened):
    names = RemovedNames(["redeemed"], [f"voucher:{n}" for n in range(1_500)])
    items = [Beginning("s", 5), event("s", 5)] if shortened else [event("s", 0)]
    await imported(store, *items, header=Header(has_deleted_streams=False, removed=names))
    assert [await is_unused(store, f"voucher:{n}") for n in (0, 1_499, 1_500)] == [False, False, True]


async def test_a_repeated_import_stops_no_reader_that_has_passed_the_removed_events(store):
    header = Header(has_deleted_streams=False, removed=RemovedNames(["t"], []))
    items = (Beginning("s", 5), event("s", 5))
    await imported(store, *items, header=header)
    query = Query((QueryItem(("t",)),))
    first = await store.streams.query(query, allow_removed=True)
    await store.streams.append("other", NO_STREAM, [NewEvent("t", {})] * 2)
    assert (await imported(store, *items, header=header)).stored == 0
    later = await store.streams.query(query, first.head)
    assert (first.removed_through, later.removed_through, later.head) == (5, 0, first.head + 2)


async def test_a_reader_that_follows_the_import_notices_a_later_beginning(store):
    header = Header(has_deleted_streams=False, removed=RemovedNames(["paid"], ["eu"]))
    await imported(store, event("whole", 0), header=header)
    selection = EventFilter(query=Query((QueryItem(("paid",), ("eu",)),)), stream_pattern="*")
    before = await store.streams.read_events(selection)
    await imported(store, Beginning("s", 5), event("s", 5), header=header)
    assert (
        before.removed_through,
        (await store.streams.read_events(selection, before.next)).removed_through,
    ) == (0, 6)


async def test_a_store_without_events_says_that_it_keeps_no_names(store):
    job = await imported(store, header=Header(has_deleted_streams=False, removed=RemovedNames(["t"], [])))
    assert job.differences.not_kept == {"removed_names"}


async def test_an_adoption_does_not_mix_its_events_with_those_of_another_writer(store):
    await store.streams.append("s", NO_STREAM, [NewEvent("t", {})])
    with pytest.raises(WrongExpectedVersion):
        await imported(store, event("other", 0), event("s", 0), versions={})
    assert await places(store) == [("s", 0)]
