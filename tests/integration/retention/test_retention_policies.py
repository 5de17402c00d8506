"""Tests that the leader applies retention policies automatically, and that a wrong clock deletes no events."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from shoal.model.time.corrections import Correction
from shoal.model.time.steady_time import STEADY_MS
from shoal.node.node import Dependencies, Node
from shoal.store import retention
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, MAX_VERSION, NewEvent
from tests.support.fixtures.nodes import events, opened, small
from tests.support.waiting import eventually

DAY_MS = 86_400_000


@pytest.fixture(autouse=True)
def _often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "INTERVAL_S", 0.01)


async def until_first(node: Node, version: int, stream: str = "s") -> None:
    """Waits until the stream begins at this version or a later one."""
    await eventually(
        lambda: node.store("main").streams.read(stream, 0, 1), lambda found: found[0].version >= version
    )
    assert not node.failed.done()


async def evaluations(node: Node, count: int = 3) -> None:
    """Waits until the policies have been evaluated `count` more times."""
    left, policies, done = [count], node.store("main").retention, asyncio.Event()
    evaluate = type(policies).enforce

    async def counting() -> None:
        await evaluate(policies)
        left[0] -= 1
        if left[0] <= 0:
            done.set()

    policies.enforce = counting  # type: ignore[method-assign]
    async with asyncio.timeout(20):
        await done.wait()


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["max_count", "max_bytes"])
async def test_streams_stay_within_their_limit_also_after_a_restart(tmp_path: Path, limit: str) -> None:
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        await store.streams.append("s", ANY_VERSION, events(3_000))
        await store.streams.append("other", ANY_VERSION, events(30))
        every_bytes = (
            await store.streams.scavenge("s", keep_versions=1, require_snapshot=False, dry_run=True)
        ).bytes
        most: dict[str, Any] = {limit: 1_000 if limit == "max_count" else every_bytes // 3}
        plan = await store.retention.set("s", **most)
        assert plan.events == pytest.approx(2_000, abs=30)
        await until_first(node, plan.events)
        assert len(await store.streams.read("other")) == 30
        policies = await store.retention.list()
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        assert await store.retention.list() == policies
        await store.streams.append("s", ANY_VERSION, events(500))
        await until_first(node, plan.events + 400)
        assert (await node.verify()).problems == []


@pytest.mark.parametrize(
    "disturb",
    [
        lambda clock: clock.set_wall(clock.epoch_ms() * 1000, "rtc"),
        lambda clock: clock.set_wall((clock.epoch_ms() + 400 * DAY_MS) * 1000),
    ],
    ids=["not synchronised", "a jump"],
)
async def test_age_counts_only_after_a_day_of_synchronised_time_without_a_jump(
    tmp_path: Path, disturb: Callable[[FakeClock], None]
) -> None:
    clock = FakeClock()
    async with opened(small(tmp_path), Dependencies(clock=clock)) as node:
        store = node.store("main")
        await store.streams.append("s", ANY_VERSION, events(20))
        assert not (await store.retention.set("s", max_age_ms=3_600_000)).age_counts
        await evaluations(node)
        clock.advance(STEADY_MS - 1_000)
        await evaluations(node)
        disturb(clock)
        await evaluations(node)
        clock.quality = "ntp"
        await evaluations(node)
        clock.advance(STEADY_MS - 1_000)
        await evaluations(node)
        assert len(await store.streams.read("s")) == 20
        clock.advance(1_000)
        assert (await store.retention.get("s")).age_counts
        await until_first(node, 19)


async def test_events_are_removed_by_age_once_the_clock_is_trusted(tmp_path: Path) -> None:
    clock = FakeClock()
    async with opened(small(tmp_path), Dependencies(clock=clock)) as node:
        store = node.store("main")
        await store.retention.set("s", max_age_ms=2 * DAY_MS)
        await evaluations(node)
        for _ in range(4):
            await store.streams.append("s", ANY_VERSION, events(10))
            clock.advance(DAY_MS)
        await until_first(node, 20)
        await evaluations(node)
        assert len(await store.streams.read("s", allow_removed=True)) == 20


async def test_age_is_counted_from_the_corrected_time(tmp_path: Path) -> None:
    clock = FakeClock()
    async with opened(small(tmp_path), Dependencies(clock=clock)) as node:
        store = node.store("main")
        await store.streams.append("s", ANY_VERSION, events(20))
        clock.set_wall((clock.epoch_ms() + 365 * DAY_MS) * 1000)
        await store.corrections.add(Correction("a-year-behind", 6, 20, 365 * DAY_MS * 1000))
        await store.retention.set("s", max_age_ms=90 * DAY_MS)
        clock.advance(STEADY_MS)
        await until_first(node, 5)
        await evaluations(node)
        assert len(await store.streams.read("s", allow_removed=True)) == 15


async def test_events_still_age_after_the_clock_was_far_ahead(tmp_path: Path) -> None:
    clock = FakeClock()
    right_ms = clock.epoch_ms()
    clock.set_wall((right_ms + 400 * DAY_MS) * 1000)
    async with opened(small(tmp_path), Dependencies(clock=clock)) as node:
        store = node.store("main")
        await store.streams.append("other", ANY_VERSION, events(1))
        clock.set_wall(right_ms * 1000)
        await store.streams.append("s", ANY_VERSION, events(20))
        await store.retention.set("s", max_age_ms=MAX_VERSION)
        clock.advance(2 * DAY_MS)
        assert (await store.retention.get("s")).events == 0
        await store.retention.set("s", max_age_ms=DAY_MS)
        await evaluations(node)
        assert len(await store.streams.read("s", allow_removed=True)) == 1


async def test_a_node_that_is_off_for_longer_than_the_age_limit_keeps_its_totals(tmp_path: Path) -> None:
    clock = FakeClock()
    async with opened(small(tmp_path), Dependencies(clock=clock)) as node:
        store = node.store("main")
        await store.streams.append("s", ANY_VERSION, [NewEvent("e", {"n": {"$sum": 1}}) for _ in range(20)])
        await store.snapshots.save("s", 9, (await store.aggregate("s", at=9, finalize=False)).state)
        await store.retention.set("s", max_age_ms=90 * DAY_MS)
        clock.advance(100 * DAY_MS)
        await until_first(node, 10)
        await evaluations(node)
        assert (await store.aggregate("s")).state == {"n": 20}


async def test_a_stalled_subscription_holds_events_only_up_to_its_hold_limit(
    tmp_path: Path,
) -> None:
    clock = FakeClock()
    async with opened(small(tmp_path), Dependencies(clock=clock)) as node:
        store = node.store("main")
        await store.subscriptions.create("stream", "s", "mail", retention_hold_max_ms=DAY_MS)
        await store.retention.set("s", max_count=1_000)
        await evaluations(node, 1)  # Let retention run once, so that it starts monitoring the clock.
        for _ in range(3):
            await store.streams.append("s", ANY_VERSION, events(10))
            clock.advance(DAY_MS - 1_000)
        await store.streams.append("s", ANY_VERSION, events(1))
        await store.retention.set("s", max_count=1)
        await until_first(node, 20)
        await evaluations(node)
        assert len(await store.streams.read("s", allow_removed=True)) == 11
        assert [event.data for event in await store.streams.read("$retention")] == [
            {"subscription": "mail", "stream_id": "s", "first_version": 0, "last_version": 19}
        ]


async def test_correcting_the_clock_removes_no_events_that_a_subscription_holds(tmp_path: Path) -> None:
    clock = FakeClock(quality="unknown")
    async with opened(small(tmp_path), Dependencies(clock=clock)) as node:
        store = node.store("main")
        await store.subscriptions.create("stream", "s", "mail")
        await store.streams.append("s", ANY_VERSION, events(10))
        clock.set_wall((clock.epoch_ms() + 400 * DAY_MS) * 1000, "ntp")
        await store.streams.append("s", ANY_VERSION, events(10))
        done = await store.streams.scavenge("s", keep_versions=1, require_snapshot=False)
        assert (done.events, done.held_by) == (0, ["mail"])


async def test_a_new_policy_reports_what_it_removes_however_quickly_that_goes(tmp_path, monkeypatch):
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        await store.streams.append("s", ANY_VERSION, events(10))
        plan = store.retention._planner.plan

        async def late_plan(*arguments):
            if await store.retention.list():
                await until_first(node, 8)
            return await plan(*arguments)

        monkeypatch.setattr(store.retention._planner, "plan", late_plan)
        assert (await store.retention.set("s", max_count=2)).events == 8


async def test_the_record_of_losses_can_have_a_limit_too(tmp_path: Path) -> None:
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        await store.subscriptions.create("stream", "s", "mail")
        await store.streams.append("s", ANY_VERSION, events(10))
        for before in range(1, 9):
            await store.streams.scavenge("s", before_version=before, require_snapshot=False, force=True)
        plan = await store.retention.set("$retention", max_count=2)
        assert (plan.streams, plan.events) == (1, 6)
        await until_first(node, 6, "$retention")
        assert len(await store.streams.read("$retention", allow_removed=True)) == 2
