"""Tests that retention by age copes with restarts and wrong clocks, and reports why a removal is delayed."""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from pathlib import Path

import pytest

from shoal.node.node import Dependencies
from shoal.storage.disk.workers import run_job
from shoal.storage.tables import time_index
from shoal.system.node_files import CLOCK_FILE
from shoal.testing.clock import START_US, FakeClock
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.nodes import commit, events, image, opened, small

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
DAY_US = DAY_MS * 1_000


def dated(*days: float) -> list[NewEvent]:
    """Events that occurred the given numbers of days after the clock's start."""
    return [NewEvent("e", 0, occurred_at=START_US + round(day * DAY_US)) for day in days]


async def after_a_night(data_dir: Path, ahead_ms: int) -> int:
    """Starts a node, lets it run for 23 hours, and returns the number of events that retention would then remove."""
    clock = FakeClock(START_US + (DAY_MS + ahead_ms) * 1_000)
    async with opened(small(data_dir), Dependencies(clock=clock)) as node:
        clock.advance(23 * HOUR_MS)
        return (await node.store("main").retention.get("s")).events


async def test_age_counts_across_a_restart_and_a_power_cut_but_not_with_a_wrong_clock(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    clock = FakeClock()
    async with opened(small(tmp_path / "data"), Dependencies(clock=clock)) as node:
        store = node.store("main")
        await store.streams.append("s", ANY_VERSION, dated(-100, -100, -1, 0))
        clock.advance(23 * HOUR_MS)
        (note,) = (await store.retention.set("s", max_age_ms=30 * DAY_MS)).notes
        assert "begins in 1 hour of" in note
        await commit(node)
        cut = await run_job(node.helper, partial(image, tmp_path / "data", tmp_path / "cut"))
    wrong = await asyncio.to_thread(image, tmp_path / "data", tmp_path / "wrong")
    damaged = await asyncio.to_thread(image, tmp_path / "data", tmp_path / "damaged")
    await asyncio.to_thread((damaged / CLOCK_FILE).write_bytes, b'{"wall_us": \xff')
    assert await after_a_night(tmp_path / "data", 0) == 2
    assert await after_a_night(cut, 0) == 2
    assert await after_a_night(wrong, 5 * 365 * DAY_MS) == 0
    assert await after_a_night(damaged, 0) == 0
    assert "removal by age waits for 24 hours" in caplog.text


async def test_an_event_time_in_the_future_does_not_block_removal(tmp_path: Path) -> None:
    clock = FakeClock()
    async with opened(small(tmp_path), Dependencies(clock=clock)) as node:
        store = node.store("main")
        await store.streams.append("s", ANY_VERSION, dated(-1, 26_000, 20, -1))
        dry = await store.streams.scavenge(
            "s", before=START_US + DAY_US, require_snapshot=False, dry_run=True
        )
        # The first two events would be removed: day 26,000 is implausible, so it does not protect its event. Day 20 is
        # plausible, so removal stops there.
        assert dry.events == 2
        clock.advance(31 * DAY_MS)
        await store.streams.append("s", ANY_VERSION, dated(26_000, -1, -1))
        plan = await store.retention.set("s", max_age_ms=30 * DAY_MS)
        assert plan.events == 4
        assert "come after version 4" in plan.notes[0]
        assert (
            await store.streams.scavenge("s", before=START_US + DAY_US, require_snapshot=False)
        ).events == 4


@pytest.mark.parametrize("quality", ["unknown", "rtc", "ntp"])
async def test_a_clock_that_was_behind_does_not_age_events_with_correct_sender_timestamps(
    tmp_path: Path, quality
) -> None:
    clock = FakeClock(quality=quality)
    async with opened(small(tmp_path), Dependencies(clock=clock)) as node:
        store = node.store("main")
        await store.streams.append("s", ANY_VERSION, dated(400, 400, 400))
        before = START_US + 370 * DAY_US
        assert (await store.streams.scavenge("s", before=before, require_snapshot=False)).events == 0
        clock.set_wall(START_US + 400 * DAY_US, "ntp")
        await store.retention.set("s", max_age_ms=30 * DAY_MS)
        clock.advance(2 * DAY_MS)
        plan = await store.retention.get("s")
        assert (plan.age_counts, plan.events) == (True, 0)


async def test_recent_events_are_found_after_many_blocks_of_mixed_times(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time_index, "SCAN_POSITIONS", 10)
    async with opened(small(tmp_path)) as node:
        streams = node.store("main").streams
        await streams.append("s", ANY_VERSION, dated(*[-100] * 35, *[-1] * 5))
        await commit(node)
        assert len(await streams.read("s", since=START_US - 2 * DAY_US)) == 5
        assert len(await streams.read("s", None, 100, "backward", until=START_US - 2 * DAY_US)) == 35
        assert (
            await streams.scavenge("s", before=START_US - 2 * DAY_US, require_snapshot=False)
        ).events == 35


async def test_a_plan_explains_why_old_events_are_kept(tmp_path: Path) -> None:
    clock = FakeClock()
    async with opened(small(tmp_path), Dependencies(clock=clock)) as node:
        store = node.store("main")
        await store.subscriptions.create("stream", "held", "mail")
        for stream in ("covered", "free", "held"):
            await store.streams.append(stream, ANY_VERSION, events(5))
        await store.snapshots.save("covered", 1, {})
        clock.advance(2 * DAY_MS)
        covered, held = (await store.retention.set("*", max_age_ms=DAY_MS)).notes
        assert "'covered' stay because its latest snapshot" in covered
        assert "'held' stay because subscription 'mail' has not processed them" in held


async def test_an_unsynchronised_clock_is_logged_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with opened(small(tmp_path), Dependencies(clock=FakeClock(quality="rtc"))) as node:
        retention = node.store("main").retention
        (note,) = (await retention.set("s", max_age_ms=DAY_MS)).notes
        retention._log_wait()
        retention._log_wait()
    assert "not synchronised" in note
    assert [each.levelno for each in caplog.records if note in each.getMessage()] == [logging.WARNING]


async def test_a_plan_says_that_an_expired_last_event_stays(tmp_path: Path) -> None:
    clock = FakeClock()
    async with opened(small(tmp_path), Dependencies(clock=clock)) as node:
        store = node.store("main")
        for stream_id, days in (("s-1", -100), ("s-2", 0), ("s-3", -100), ("t", -100)):
            await store.streams.append(stream_id, ANY_VERSION, dated(days))
        clock.advance(DAY_MS)
        plan = await store.retention.set("s-*", max_age_ms=30 * DAY_MS)
        (remark,) = plan.remarks
        assert "'s-1' stay because a policy never removes the last event" in remark
        assert "likewise in 1 more stream" in remark
        assert plan.notes == store.retention.findings() == []
