"""Removing what is older than a time, and from all streams that a pattern matches."""

from __future__ import annotations

from shoal.http.routes.store import scavenging as http_scavenging
from shoal.store.streams import removals
from shoal.types import NO_STREAM, NewEvent

HOUR_US = 3_600_000_000
BEGAN_US = 1_700_000_000_000_000


def hourly(*hours: int) -> list[NewEvent]:
    return [NewEvent("reading", {"n": hour}, occurred_at=BEGAN_US + hour * HOUR_US) for hour in hours]


def left(streams):
    return [(each.stream_id, each.first_version, each.events) for each in streams]


async def boards(store, count: int = 4):
    """Streams `board-0`, `board-1` ... of five events each, and another one."""
    for stream_id in [*(f"board-{number}" for number in range(count)), "log"]:
        await store.streams.append(stream_id, NO_STREAM, hourly(*range(5)))


async def test_what_happened_before_a_time_goes_and_what_happened_then_stays(any_store):
    await any_store.streams.append("s", NO_STREAM, hourly(*range(5)))
    asked = {"before": BEGAN_US + 2 * HOUR_US, "require_snapshot": False}
    assert (await any_store.streams.scavenge("s", dry_run=True, **asked)).first_version == 2
    assert (await any_store.streams.scavenge("s", **asked)).events == 2
    assert [event.version for event in await any_store.streams.read("s")] == [2, 3, 4]
    assert (await any_store.streams.scavenge("s", **asked)).events == 0
    everything = await any_store.streams.scavenge("s", before="2100-01-01T00:00:00Z", require_snapshot=False)
    assert everything.first_version == 4


async def test_nothing_goes_that_happened_later_though_it_lies_before_older_events(any_store):
    await any_store.streams.append("s", NO_STREAM, hourly(0, 9, 1, 2, 10))
    done = await any_store.streams.scavenge("s", before=BEGAN_US + 5 * HOUR_US, require_snapshot=False)
    assert done.first_version == 1


async def test_the_fewest_events_go_where_time_and_number_are_given(any_store):
    await any_store.streams.append("s", NO_STREAM, hourly(*range(5)))
    asked = {"before": BEGAN_US + 3 * HOUR_US, "require_snapshot": False, "dry_run": True}
    assert (await any_store.streams.scavenge("s", keep_versions=4, **asked)).first_version == 1
    assert (await any_store.streams.scavenge("s", keep_versions=1, **asked)).first_version == 3


async def test_all_streams_that_match_lose_their_beginning_and_no_other(any_store):
    await boards(any_store)
    asked = {"keep_versions": 2, "require_snapshot": False}
    planned = await any_store.streams.scavenge_matching("board-*", dry_run=True, **asked)
    assert (await any_store.streams.read("board-0"))[0].version == 0
    done = await any_store.streams.scavenge_matching("board-*", **asked)
    assert left(done.streams) == left(planned.streams) == [(f"board-{n}", 3, 3) for n in range(4)]
    assert (done.next, done.uncovered) == (None, [])
    assert [event.version for event in await any_store.streams.read("board-3")] == [3, 4]
    assert len(await any_store.streams.read("log")) == 5
    assert (await any_store.streams.scavenge_matching("board-*", **asked)).streams == []


async def test_with_a_limit_it_goes_on_where_it_ended(any_store):
    await boards(any_store)
    asked = {"before": BEGAN_US + 3 * HOUR_US, "require_snapshot": False, "limit": 4}
    first = await any_store.streams.scavenge_matching("board-*", **asked)
    assert (left(first.streams), first.next) == ([("board-0", 3, 3), ("board-1", 1, 1)], "board-1")
    second = await any_store.streams.scavenge_matching("board-*", first.next, **asked)
    assert (left(second.streams), second.next) == ([("board-1", 3, 2), ("board-2", 2, 2)], "board-2")
    third = await any_store.streams.scavenge_matching("board-*", second.next, **asked)
    assert (left(third.streams), third.next) == ([("board-2", 3, 1), ("board-3", 3, 3)], None)


async def test_without_a_limit_all_is_done_however_little_one_request_does(any_store, monkeypatch):
    monkeypatch.setattr(removals, "STREAMS_AT_ONCE", 3)
    monkeypatch.setattr(http_scavenging, "EVENTS_AT_ONCE", 2)
    await boards(any_store, 8)
    asked = {"keep_versions": 2, "require_snapshot": False}
    expected = [(f"board-{n}", 3, 3) for n in range(8)]
    planned = await any_store.streams.scavenge_matching("board-*", dry_run=True, **asked)
    done = await any_store.streams.scavenge_matching("board-*", **asked)
    assert (left(planned.streams), left(done.streams), done.next) == (expected, expected, None)
    assert [each.bytes for each in planned.streams] == [each.bytes for each in done.streams]


async def test_a_dry_run_with_a_limit_tells_whole_streams(any_store):
    await boards(any_store)
    asked = {"keep_versions": 2, "require_snapshot": False, "limit": 4, "dry_run": True}
    first = await any_store.streams.scavenge_matching("board-*", **asked)
    assert (left(first.streams), first.next) == ([("board-0", 3, 3), ("board-1", 3, 3)], "board-2")


async def test_a_start_that_the_pattern_does_not_match_is_only_a_place(any_store):
    await boards(any_store)
    done = await any_store.streams.scavenge_matching(
        "board-*", "board-2x", keep_versions=2, require_snapshot=False
    )
    assert [each.stream_id for each in done.streams] == ["board-3"]
    done = await any_store.streams.scavenge_matching("l*", "board-1", keep_versions=2, require_snapshot=False)
    assert [each.stream_id for each in done.streams] == ["log"]
    assert len(await any_store.streams.read("board-1")) == 5


async def test_streams_without_a_snapshot_stay_whole_and_are_named(any_store):
    await boards(any_store, 2)
    await any_store.snapshots.save("board-1", 4, {})
    done = await any_store.streams.scavenge_matching("board-*", keep_versions=2)
    assert (left(done.streams), done.uncovered) == ([("board-1", 3, 3)], ["board-0"])
    assert len(await any_store.streams.read("board-0")) == 5


async def test_the_streams_of_the_store_itself_are_not_among_others(any_store):
    await boards(any_store)
    done = await any_store.streams.scavenge_matching("$*", keep_versions=1, require_snapshot=False)
    assert (done.streams, done.uncovered, done.next) == ([], [], None)


async def test_subscriptions_hold_events_of_the_streams_that_they_read(store):
    await boards(store, 2)
    await store.subscriptions.create("stream", "board-1", "mail")
    asked = {"keep_versions": 2, "require_snapshot": False}
    done = await store.streams.scavenge_matching("board-*", **asked)
    assert [(each.first_version, each.held_by) for each in done.streams] == [(3, []), (0, ["mail"])]
