"""Tests for scavenging events by timestamp, and for scavenging all streams that match a pattern."""

from __future__ import annotations

from shoal.http.routes.store import scavenging as http_scavenging
from shoal.store.streams import removals
from shoal.types import NO_STREAM, NewEvent

HOUR_US = 3_600_000_000
BEGAN_US = 1_700_000_000_000_000


def hourly(*hours: int) -> list[NewEvent]:
    return [NewEvent("reading", {"n": hour}, occurred_at=BEGAN_US + hour * HOUR_US) for hour in hours]


def summary(streams):
    return [(each.stream_id, each.first_version, each.events) for each in streams]


async def append_streams(store, count: int = 4):
    """Appends five events to each of the streams `board-0`, `board-1` and so on, and to `log`."""
    for stream_id in [*(f"board-{number}" for number in range(count)), "log"]:
        await store.streams.append(stream_id, NO_STREAM, hourly(*range(5)))


async def test_events_before_the_timestamp_are_removed_and_events_at_it_are_kept(store):
    await store.streams.append("s", NO_STREAM, hourly(*range(5)))
    arguments = {"before": BEGAN_US + 2 * HOUR_US, "require_snapshot": False}
    assert (await store.streams.scavenge("s", dry_run=True, **arguments)).first_version == 2
    assert (await store.streams.scavenge("s", **arguments)).events == 2
    assert [event.version for event in await store.streams.read("s", allow_removed=True)] == [2, 3, 4]
    assert (await store.streams.scavenge("s", **arguments)).events == 0
    everything = await store.streams.scavenge("s", before="2100-01-01T00:00:00Z", require_snapshot=False)
    assert everything.first_version == 4


async def test_removal_stops_at_the_first_newer_event_even_if_older_ones_follow(store):
    await store.streams.append("s", NO_STREAM, hourly(0, 9, 1, 2, 10))
    done = await store.streams.scavenge("s", before=BEGAN_US + 5 * HOUR_US, require_snapshot=False)
    assert done.first_version == 1


async def test_with_a_time_and_a_count_the_bound_that_removes_less_wins(store):
    await store.streams.append("s", NO_STREAM, hourly(*range(5)))
    arguments = {"before": BEGAN_US + 3 * HOUR_US, "require_snapshot": False, "dry_run": True}
    assert (await store.streams.scavenge("s", keep_versions=4, **arguments)).first_version == 1
    assert (await store.streams.scavenge("s", keep_versions=1, **arguments)).first_version == 3


async def test_only_streams_that_match_the_pattern_are_scavenged(store):
    await append_streams(store)
    arguments = {"keep_versions": 2, "require_snapshot": False}
    planned = await store.streams.scavenge_matching("board-*", dry_run=True, **arguments)
    assert (await store.streams.read("board-0"))[0].version == 0
    done = await store.streams.scavenge_matching("board-*", **arguments)
    assert summary(done.streams) == summary(planned.streams) == [(f"board-{n}", 3, 3) for n in range(4)]
    assert (done.next, done.uncovered) == (None, [])
    assert [event.version for event in await store.streams.read("board-3", allow_removed=True)] == [3, 4]
    assert len(await store.streams.read("log")) == 5
    assert (await store.streams.scavenge_matching("board-*", **arguments)).streams == []


async def test_a_call_with_a_limit_continues_where_the_previous_one_ended(store):
    await append_streams(store)
    arguments = {"before": BEGAN_US + 3 * HOUR_US, "require_snapshot": False, "limit": 4}
    first = await store.streams.scavenge_matching("board-*", **arguments)
    assert (summary(first.streams), first.next) == ([("board-0", 3, 3), ("board-1", 1, 1)], "board-1")
    second = await store.streams.scavenge_matching("board-*", first.next, **arguments)
    assert (summary(second.streams), second.next) == ([("board-1", 3, 2), ("board-2", 2, 2)], "board-2")
    third = await store.streams.scavenge_matching("board-*", second.next, **arguments)
    assert (summary(third.streams), third.next) == ([("board-2", 3, 1), ("board-3", 3, 3)], None)


async def test_a_call_without_a_limit_finishes_even_if_it_needs_many_requests(store, monkeypatch):
    monkeypatch.setattr(removals, "STREAMS_AT_ONCE", 3)
    monkeypatch.setattr(http_scavenging, "EVENTS_AT_ONCE", 2)
    await append_streams(store, 8)
    arguments = {"keep_versions": 2, "require_snapshot": False}
    expected = [(f"board-{n}", 3, 3) for n in range(8)]
    planned = await store.streams.scavenge_matching("board-*", dry_run=True, **arguments)
    done = await store.streams.scavenge_matching("board-*", **arguments)
    assert (summary(planned.streams), summary(done.streams), done.next) == (expected, expected, None)
    assert [each.bytes for each in planned.streams] == [each.bytes for each in done.streams]


async def test_a_dry_run_with_a_limit_reports_whole_streams(store):
    await append_streams(store)
    arguments = {"keep_versions": 2, "require_snapshot": False, "limit": 4, "dry_run": True}
    first = await store.streams.scavenge_matching("board-*", **arguments)
    assert (summary(first.streams), first.next) == ([("board-0", 3, 3), ("board-1", 3, 3)], "board-2")


async def test_a_start_that_does_not_match_the_pattern_is_only_a_cursor(store):
    await append_streams(store)
    done = await store.streams.scavenge_matching(
        "board-*", "board-2x", keep_versions=2, require_snapshot=False
    )
    assert [each.stream_id for each in done.streams] == ["board-3"]
    done = await store.streams.scavenge_matching("l*", "board-1", keep_versions=2, require_snapshot=False)
    assert [each.stream_id for each in done.streams] == ["log"]
    assert len(await store.streams.read("board-1")) == 5


async def test_streams_without_a_snapshot_stay_whole_and_are_named(store):
    await append_streams(store, 2)
    await store.snapshots.save("board-1", 4, {})
    done = await store.streams.scavenge_matching("board-*", keep_versions=2)
    assert (summary(done.streams), done.uncovered) == ([("board-1", 3, 3)], ["board-0"])
    assert len(await store.streams.read("board-0")) == 5


async def test_a_pattern_for_system_streams_does_not_match_ordinary_streams(store):
    await append_streams(store)
    done = await store.streams.scavenge_matching("$*", keep_versions=1, require_snapshot=False)
    assert (done.streams, done.uncovered, done.next) == ([], [], None)


async def test_subscriptions_hold_events_of_the_streams_that_they_read(store):
    await append_streams(store, 2)
    await store.subscriptions.create("stream", "board-1", "mail")
    arguments = {"keep_versions": 2, "require_snapshot": False}
    done = await store.streams.scavenge_matching("board-*", **arguments)
    assert [(each.first_version, each.held_by) for each in done.streams] == [(3, []), (0, ["mail"])]
