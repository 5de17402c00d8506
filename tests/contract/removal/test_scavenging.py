"""Removing the oldest events of a stream. The remaining events keep their versions and positions.

A request whose result depends on removed events is refused.
"""

from __future__ import annotations

import pytest
import pytest_asyncio

from shoal.base.tagged import Sum
from shoal.errors import (
    BeginningRemoved,
    ConditionFailed,
    EventDeleted,
    EventIdReused,
    InvalidRequest,
    NotFound,
    StreamNotFound,
    StreamTombstoned,
    WrongExpectedVersion,
)
from shoal.types import (
    ANY_VERSION,
    NO_STREAM,
    Condition,
    EventFilter,
    NewEvent,
    Query,
    QueryItem,
    StreamWrite,
)


def reading(number: int) -> NewEvent:
    return NewEvent(
        "reading", {"count": Sum(1), "last": number}, tags=["t", f"n{number}"], event_id=f"id-{number}"
    )


@pytest_asyncio.fixture(loop_scope="session")
async def ten(store):
    """Appends ten readings to stream `s`, at positions 2 to 11. Stream `other` gets one event before and one after."""
    await store.streams.append("other", NO_STREAM, [NewEvent("first", 0)])
    await store.streams.append("s", NO_STREAM, [reading(number) for number in range(10)])
    await store.streams.append("other", 0, [NewEvent("last", 0)])
    return store


async def cut(store, before: int = 6):
    return await store.streams.scavenge("s", before_version=before, require_snapshot=False)


async def test_the_oldest_events_are_removed_and_versions_and_positions_are_kept(ten):
    done = await cut(ten)
    assert (done.stream_id, done.first_version, done.events, done.left, done.dry_run) == ("s", 6, 6, 0, False)
    assert done.bytes > 6 * len('{"count":{"$sum":1},"last":0}')
    page = await ten.streams.read_page("s", 0, 100)
    assert [(event.version, event.position) for event in page.events] == [(v, v + 2) for v in range(6, 10)]
    assert (page.version, page.next) == (9, None)
    assert await ten.streams.get_version("s") == 9
    assert [event.version for event in await ten.streams.read("s", None, 100, "backward")] == [9, 8, 7, 6]
    assert [event.position for event in await ten.streams.read_all(allow_removed=True)] == [
        1,
        8,
        9,
        10,
        11,
        12,
    ]
    assert [event.position for event in await ten.streams.read_by_tags(["t"], allow_removed=True)] == [
        8,
        9,
        10,
        11,
    ]
    assert (await ten.streams.read_events(EventFilter(), 0)).head == 12
    with pytest.raises(NotFound):
        await ten.streams.read_event("s", 5)
    with pytest.raises(NotFound):
        await ten.streams.find_event("id-5")
    assert await ten.streams.list_streams() == ["other", "s"]
    assert (await ten.streams.append("s", 9, [reading(10)])).position == 13
    with pytest.raises(WrongExpectedVersion):
        await ten.streams.append("s", NO_STREAM, [NewEvent("e", 0)])


async def test_the_last_event_always_stays(ten):
    assert (await cut(ten, 1_000)).first_version == 9
    assert [event.version for event in await ten.streams.read("s", allow_removed=True)] == [9]
    assert (await cut(ten, 1_000)).events == 0


async def test_keep_versions_counts_from_the_end_and_the_bound_that_removes_less_wins(ten):
    arguments = {"require_snapshot": False, "dry_run": True}
    assert (await ten.streams.scavenge("s", keep_versions=3, **arguments)).first_version == 7
    assert (
        await ten.streams.scavenge("s", keep_versions=3, before_version=4, **arguments)
    ).first_version == 4
    assert (await ten.streams.scavenge("s", keep_versions=100, **arguments)).events == 0


async def test_a_dry_run_reports_the_same_result_and_removes_nothing(ten):
    planned = await ten.streams.scavenge("s", before_version=6, require_snapshot=False, dry_run=True)
    assert len(await ten.streams.read("s")) == 10
    done = await cut(ten)
    assert planned.dry_run
    assert (planned.first_version, planned.events, planned.bytes) == (
        done.first_version,
        done.events,
        done.bytes,
    )


async def test_a_limit_takes_the_oldest_first(ten):
    arguments = {"before_version": 6, "require_snapshot": False}
    done = await ten.streams.scavenge("s", limit=4, **arguments)
    assert (done.first_version, done.events, done.left) == (4, 4, 2)
    done = await ten.streams.scavenge("s", limit=4, **arguments)
    assert (done.first_version, done.events, done.left) == (6, 2, 0)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("arguments", "pointer"),
    [
        ({}, "before_version"),
        ({"before_version": -1}, "before_version"),
        ({"keep_versions": 0}, "keep_versions"),
        ({"before_version": 1, "limit": 0}, "limit"),
        ({"before": "yesterday"}, "before"),
    ],
)
async def test_invalid_arguments_are_refused(ten, arguments, pointer):
    with pytest.raises(InvalidRequest) as refused:
        await ten.streams.scavenge("s", require_snapshot=False, **arguments)
    assert refused.value.pointer.strip("/") == pointer
    with pytest.raises(InvalidRequest) as refused:
        await ten.streams.scavenge_matching("nothing-*", require_snapshot=False, **arguments)
    assert refused.value.pointer.strip("/") == pointer


async def test_scavenging_a_missing_or_tombstoned_stream_is_refused(ten):
    with pytest.raises(StreamNotFound):
        await ten.streams.scavenge("none", before_version=1)
    await ten.streams.delete("s", hard=True)
    with pytest.raises(StreamTombstoned):
        await cut(ten)


# -- guarantees after a removal ------------------------------------------------------------------------


async def test_a_snapshot_must_cover_what_is_removed_and_the_aggregate_stays_the_same(ten):
    before = await ten.aggregate("s")
    with pytest.raises(InvalidRequest) as refused:
        await ten.streams.scavenge("s", before_version=6)
    assert (type(refused.value), refused.value.pointer) == (InvalidRequest, "require_snapshot")
    await ten.snapshots.save("s", 4, (await ten.aggregate("s", at=4, finalize=False)).state)
    with pytest.raises(InvalidRequest):
        await ten.streams.scavenge("s", before_version=6)
    assert (await ten.streams.scavenge("s", before_version=5)).events == 5
    assert await ten.aggregate("s") == before
    assert (await ten.aggregate("s", at=4)).state == {"count": 5, "last": 4}
    with pytest.raises(BeginningRemoved):
        await ten.aggregate("s", at=3)


@pytest.mark.parametrize("fold", ["left", "right"])
async def test_an_aggregate_without_the_beginning_is_refused(ten, fold):
    await cut(ten)
    with pytest.raises(BeginningRemoved) as refused:
        await ten.aggregate("s", fold=fold)
    assert (refused.value.stream_id, refused.value.first_version) == ("s", 6)


async def test_read_until_is_refused_if_it_needs_removed_events(ten):
    now = (await ten.streams.read("s", 9))[0].clock_us
    assert len(await ten.streams.read_until("s", now)) == 10
    assert (await ten.streams.read_page("s")).begins_at is None
    await cut(ten)
    assert (await ten.streams.read_page("s")).begins_at == 6
    for arguments in ((now,), (now, 2), (now, None, "backward"), (now - 10**12,)):
        with pytest.raises(BeginningRemoved) as refused:
            await ten.streams.read_until("s", *arguments)
        assert refused.value.first_version == 6
    assert len(await ten.streams.read("s", until=now, allow_removed=True)) == 4
    assert [event.version for event in await ten.streams.read_until("s", now, 2, "backward")] == [9, 8]
    assert await ten.streams.version_at("s", now) == 9


async def test_a_snapshot_saved_after_the_removal_makes_aggregating_possible_again(ten):
    await cut(ten)
    await ten.snapshots.save("s", 5, {"count": {"$sum": 6}, "last": 5})
    assert (await ten.aggregate("s")).state == {"count": 10, "last": 9}


async def test_a_removed_event_is_not_stored_again(ten):
    await cut(ten)
    again = await ten.streams.append("s", ANY_VERSION, [reading(2), reading(3)])
    assert (again.first_version, again.version, again.position, again.duplicate) == (2, 3, 5, True)
    across = await ten.streams.append("s", 4, [reading(5), reading(6)])
    assert (across.first_version, across.version, across.duplicate) == (5, 6, True)
    with pytest.raises(EventIdReused):
        await ten.streams.append("s", ANY_VERSION, [NewEvent("other", {}, event_id="id-2")])
    assert await ten.streams.get_version("s") == 9


async def test_after_a_delete_removed_events_are_deleted_too(ten):
    await cut(ten)
    await ten.streams.delete("s")
    for number in (2, 8):
        with pytest.raises(EventDeleted):
            await ten.streams.append("s", ANY_VERSION, [reading(number)])
    assert (await ten.streams.append("s", NO_STREAM, [NewEvent("e", {"n": 1})])).first_version == 10
    assert (await ten.aggregate("s")).state == {"n": 1}


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("item", "after", "last"),
    [
        (QueryItem(("reading",)), 6, 7),
        (QueryItem((), ("n3",)), 0, 5),
        (QueryItem((), ("n3",)), 5, None),
        (QueryItem(("reading",), ("n3",)), 0, 5),
        (QueryItem(("first",), ("n3",)), 1, None),
        (QueryItem((), ("n30",)), 0, None),
    ],
)
async def test_a_condition_that_could_have_matched_a_removed_event_fails(ten, item, after, last):
    await cut(ten)
    await ten.streams.delete("s")  # No readable events remain, so only scavenged events could match.
    write = StreamWrite("new", NO_STREAM, [NewEvent("e", 0)])
    append = ten.streams.append_many([write], Condition(Query((item,)), after))
    if last is None:
        assert (await append).position == 13
        return
    with pytest.raises(ConditionFailed) as refused:
        await append
    assert (refused.value.position, refused.value.removed) == (last, True)
