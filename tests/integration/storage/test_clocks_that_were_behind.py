"""Events of a clock that was behind expire by their real age, and all other events expire on time."""

from __future__ import annotations

from pathlib import Path

import pytest

from shoal.model.time import clock_periods
from shoal.model.time.corrections import Correction
from shoal.node.node import Dependencies
from shoal.store.api import Store
from shoal.testing.clock import START_US, FakeClock
from shoal.testing.memory_store import MemoryStore
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.nodes import events, opened, small

DAY_MS = 86_400_000


def day(number: float) -> int:
    return START_US + round(number * DAY_MS) * 1_000


def board(data_dir: Path, clock: FakeClock):
    return opened(small(data_dir), Dependencies(clock=clock))


async def record(store: Store, clock: FakeClock, days: int, stream_id: str = "s") -> None:
    """Append an event at the beginning of each day."""
    for _ in range(days):
        await store.streams.append(stream_id, ANY_VERSION, events(1))
        clock.advance(DAY_MS)


async def expired(store: Store, *days: float, stream_id: str = "s") -> list[int]:
    """For each of the days, count the events that a scavenge takes as older."""
    return [
        (
            await store.streams.scavenge(stream_id, before=day(each), require_snapshot=False, dry_run=True)
        ).events
        for each in days
    ]


@pytest.mark.parametrize("quality", ["unknown", "rtc"])
async def test_a_policy_keeps_last_weeks_readings_until_they_are_really_old(tmp_path: Path, quality) -> None:
    clock = FakeClock(quality=quality)
    async with board(tmp_path, clock) as node:
        store = node.store("main")
        await store.retention.set("s", max_age_ms=30 * DAY_MS)
        await record(store, clock, 5)
        clock.set_wall(day(65), "ntp")
        node.jobs.clock_watch.state()
        await record(store, clock, 2)
        plan = await store.retention.get("s")
        assert (plan.age_counts, plan.events, plan.notes) == (True, 0, [])
        kept = []
        for days in 0, 22.5, 1, 4:
            clock.advance(days * DAY_MS)
            await store.retention.enforce()
            kept.append(len(await store.streams.read("s", allow_removed=True)))
        assert kept == [7, 7, 6, 2]


async def test_a_store_in_memory_keeps_them_too() -> None:
    clock = FakeClock(quality="unknown")
    async with MemoryStore("main", clock=clock) as store:
        await record(store, clock, 5)
        clock.set_wall(day(65), "ntp")
        assert await expired(store, 59, 61.5) == [0, 2]


@pytest.mark.parametrize("qualities", [["ntp"], ["rtc", "ntp"]])
async def test_the_clock_may_be_set_while_the_node_is_off(tmp_path: Path, qualities) -> None:
    clock = FakeClock(quality="unknown")
    async with board(tmp_path, clock) as node:
        await record(node.store("main"), clock, 5)
    for quality in qualities:
        async with board(tmp_path, FakeClock(day(65), quality)) as node:
            await node.store("main").streams.append("other", ANY_VERSION, events(1))
    async with board(tmp_path, FakeClock(day(100))) as node:
        # The last event, of the fifth day, may have been appended just before the clock was set.
        assert await expired(node.store("main"), 60.5, 61.5, 66) == [0, 1, 4]


async def test_a_store_without_new_events_notices_that_the_clock_is_set(tmp_path: Path) -> None:
    clock = FakeClock(quality="unknown")
    async with board(tmp_path, clock) as node:
        store = node.store("main")
        await store.retention.set("s", max_age_ms=300 * DAY_MS)
        await record(store, clock, 5)
    async with board(tmp_path, FakeClock(day(65))) as node:
        await node.store("main").retention._enforce_and_review()
    async with board(tmp_path, FakeClock(day(100))) as node:
        assert await expired(node.store("main"), 60, 66) == [0, 4]


@pytest.mark.parametrize(("most", "expected"), [(500, [1, 4, 7, 10]), (2, [1, 3, 7, 10])])
async def test_daily_starts_without_a_clock_do_not_renew_older_events(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, most, expected
) -> None:
    monkeypatch.setattr(clock_periods, "PERIODS_MAX", most)
    for number in range(6):
        clock = FakeClock(quality="unknown" if number else "ntp")
        async with board(tmp_path, clock) as node:
            streams = node.store("main").streams
            await streams.append("s", ANY_VERSION, events(1))
            clock.advance(3_600_000)
            clock.set_wall(day(2 * number + 0.5), "ntp")
            await streams.append("s", ANY_VERSION, events(1))
    async with board(tmp_path, FakeClock(day(12))) as node:
        assert len(node.sequencer.decider.stores["main"].clock_periods.closed) == min(most, 5)
        assert await expired(node.store("main"), 0.4, 2.51, 6.48, 8.51) == expected


@pytest.mark.parametrize("quality", ["unknown", "rtc", "ntp"])
async def test_events_of_a_clock_that_was_right_expire_on_time(tmp_path: Path, quality) -> None:
    clock = FakeClock(quality=quality)
    async with board(tmp_path, clock) as node:
        store = node.store("main")
        await record(store, clock, 5)
        clock.advance(60 * DAY_MS)
        clock.quality = "ntp"
        assert await expired(store, 0.5, 2.5) == [1, 3]


async def test_only_the_events_of_the_clock_that_was_behind_stay_longer(tmp_path: Path) -> None:
    clock = FakeClock()
    async with board(tmp_path, clock) as node:
        await record(node.store("main"), clock, 3)
    clock = FakeClock(quality="unknown")
    async with board(tmp_path, clock) as node:
        store = node.store("main")
        await record(store, clock, 3)
        clock.set_wall(day(65), "ntp")
        await record(store, clock, 3)
        assert await expired(store, 1.5, 30, 62.5, 66.5) == [2, 3, 4, 8]


async def test_a_senders_time_counts_unless_it_may_come_from_the_same_clock(tmp_path: Path) -> None:
    clock = FakeClock(quality="unknown")
    async with board(tmp_path, clock) as node:
        store = node.store("main")
        dates = {"imported": -10, "same-clock": -0.01, "right": 59}
        for stream_id, date in dates.items():
            await store.streams.append(stream_id, ANY_VERSION, [NewEvent("e", 0, occurred_at=day(date))] * 2)
        clock.set_wall(day(60), "ntp")
        found = [await expired(store, -9, 58, 61, stream_id=each) for each in dates]
        assert found == [[1, 1, 1], [0, 0, 1], [0, 0, 1]]


async def test_corrected_times_are_not_shifted_again(tmp_path: Path) -> None:
    clock = FakeClock(quality="unknown")
    async with board(tmp_path, clock) as node:
        store = node.store("main")
        await record(store, clock, 5)
        clock.set_wall(day(65), "ntp")
        await record(store, clock, 1)
        await store.corrections.add(Correction("drawer", 1, 5, 50 * DAY_MS * 1_000))
        assert await expired(store, 49, 52.5) == [0, 3]
