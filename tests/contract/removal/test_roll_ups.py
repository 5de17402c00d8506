"""Policies with roll-ups are set, obeyed and ended in the same way in every implementation."""

from __future__ import annotations

import asyncio

import pytest

from shoal.errors import InvalidRequest
from shoal.types import ANY_VERSION, EventFilter, NewEvent, RetentionPolicy, RollUpPolicy, StreamInfo

HOUR_MS = 3_600_000
HOUR_US = 1_000 * HOUR_MS
START_US = 19_000 * 24 * HOUR_US
LATER_US = START_US + 1_000 * HOUR_US
MANY = 10**9
WIDE = {f"f{number:03}": number for number in range(131)}


async def hourly(store, stream_id, count, data=None):
    events = [NewEvent("e", data or {"x": n}, occurred_at=START_US + n * HOUR_US) for n in range(count)]
    await store.streams.append(stream_id, ANY_VERSION, events)


async def cut(store, stream_id, keep=1, **options):
    return await store.streams.scavenge(stream_id, keep_versions=keep, require_snapshot=False, **options)


async def intervals(store, stream_id):
    return (await store.streams.scavenge(stream_id, before=LATER_US, roll_ups=True, dry_run=True)).roll_ups


async def test_a_policy_keeps_its_interval_until_it_is_ended(store):
    assert (await store.retention.set("a", max_count=5, roll_up_ms=HOUR_MS)).roll_up_ms == HOUR_MS
    assert (await store.retention.set("a", max_count=6)).roll_up_ms == HOUR_MS
    assert await store.retention.list() == [RollUpPolicy("a", "a", max_count=6, roll_up_ms=HOUR_MS)]
    assert (await store.retention.get("a")).roll_up_ms == HOUR_MS
    assert (await store.retention.set("a", max_count=6, roll_up_ms=0)).roll_up_ms is None
    assert await store.retention.list() == [RetentionPolicy("a", "a", max_count=6)]


@pytest.mark.parametrize("roll_up_ms", [7 * HOUR_MS, 48 * HOUR_MS, 500, -HOUR_MS, True, False, 3.6e6, "1h"])
async def test_the_interval_must_be_seconds_that_divide_a_day(store, roll_up_ms):
    with pytest.raises(InvalidRequest, match="divide a day"):
        await store.retention.set("a", max_count=5, roll_up_ms=roll_up_ms)


async def test_every_removal_rolls_up_and_only_the_list_of_streams_shows_it(store):
    await hourly(store, "a", 60)
    await hourly(store, "b", 3)
    await store.retention.set("a", max_count=MANY, roll_up_ms=HOUR_MS)
    head = (await store.streams.read_events(EventFilter(system=True))).head
    await cut(store, "a", 31, force=True)
    await store.streams.scavenge_matching("*", keep_versions=1, require_snapshot=False)
    assert (await intervals(store, "a"), await intervals(store, "b")) == (59, 0)
    assert (await store.streams.list_page()).streams == [
        StreamInfo("a", 59, has_roll_ups=True),
        StreamInfo("b", 2),
    ]
    # A page can be empty while the rows of the removed events are still being deleted.
    found, after = [], 0
    while after < head:
        page = await store.streams.read_events(EventFilter(system=True), after)
        found, after = found + page.events, page.next
    assert (len(found), page.head) == (2, head)
    await store.streams.delete("a")
    await hourly(store, "a", 1)
    assert not (await store.streams.list_page()).streams[0].has_roll_ups


async def test_several_policies_give_the_greatest_common_divisor(store):
    await hourly(store, "a", 13)
    await store.retention.set("a", max_count=MANY, roll_up_ms=6 * HOUR_MS)
    plan = await store.retention.set("*", max_count=MANY, roll_up_ms=4 * HOUR_MS)
    assert "intervals of 2 hours" in plan.notes[0]
    await cut(store, "a")
    assert await intervals(store, "a") == 6


async def test_old_roll_ups_are_removed_by_whole_intervals_and_no_events_with_them(store):
    await store.retention.set("*", max_count=MANY, roll_up_ms=HOUR_MS)
    for stream_id in "ab":
        await hourly(store, stream_id, 60)
        await cut(store, stream_id, 5)
    before = START_US + 30 * HOUR_US + 1
    done = await store.streams.scavenge("a", before=before, roll_ups=True)
    assert (done.roll_ups, done.events, await intervals(store, "a")) == (30, 0, 25)
    assert done.bytes > 0
    every = await store.streams.scavenge_matching("*", before=LATER_US, roll_ups=True)
    assert [each.roll_ups for each in every.streams] == [25, 55]
    assert (await store.streams.list_page()).streams == [StreamInfo("a", 59), StreamInfo("b", 59)]
    assert len(await store.streams.read("a", allow_removed=True)) == 5


@pytest.mark.parametrize(
    "options", [{}, {"before": LATER_US, "keep_versions": 1}, {"before": LATER_US, "limit": 1}]
)
async def test_roll_ups_are_removed_only_by_time(store, options):
    await hourly(store, "a", 3)
    with pytest.raises(InvalidRequest, match="roll-ups"):
        await store.streams.scavenge("a", roll_ups=True, **options)


@pytest.mark.slow
async def test_fields_that_are_left_out_are_reported_beforehand_and_recorded_once(store):
    await hourly(store, "a", 6, WIDE)
    (note,) = (await store.retention.set("a", max_count=MANY, roll_up_ms=HOUR_MS)).notes
    assert "no room for 'f128', 'f129', 'f130'" in note
    assert (await cut(store, "a", dry_run=True)).notes == [note]
    assert not await store.streams.exists("$retention")
    for keep in (4, 2):
        assert (await cut(store, "a", keep)).notes == [note]
    (record,) = await store.streams.read("$retention")
    assert record.event_type == "roll-up-fields-left-out"
    assert record.data == {
        "stream_id": "a",
        "first_version": 0,
        "fields": ["f128", "f129", "f130"],
        "count": 3,
    }


@pytest.mark.slow
async def test_a_pattern_for_all_streams_does_not_roll_up_system_streams(store):
    await store.retention.set("*", max_count=MANY, roll_up_ms=HOUR_MS)
    for stream_id in "ab":
        await hourly(store, stream_id, 2, WIDE)
        await asyncio.gather(cut(store, stream_id), cut(store, stream_id))
    assert (await cut(store, "$retention")).events > 0
    assert (await store.streams.list_page("$retention")).streams[0].has_roll_ups is False
