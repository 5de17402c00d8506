"""Simulates ten years of a board with 50 sensors, a month of single readings and hourly roll-ups.

The store and its retention policy are real, and the clock is fake. The full rate would be 1.6 billion readings, so
the sensors report less often, and only on one day of each month until the last month, which is complete. A row of
roll-ups holds one day of one stream, so the days in between would only add more rows of the same size.

`make years` prints the measured sizes, and what they come to at the full rate.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple
from unittest.mock import patch

from shoal.config import Config
from shoal.model.machine.deleted_ids import KNOWN_IDS
from shoal.node.node import Dependencies, Node
from shoal.storage.series.summaries_db import FILE_BYTES
from shoal.store import retention
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NewEvent, StreamWrite
from shoal_host.bench.scenarios.roll_ups import selected, table_bytes
from shoal_host.bench.scenarios.wear import FakeTimeLoop
from tools.board_years import used_bytes, wait_for_background_tasks

HOUR_MS: Final = 3_600_000
DAY_MS: Final = 24 * HOUR_MS
FULL_INTERVAL_S: Final = 10
GOAL_BYTES: Final = 6_000_000_000


@dataclass(frozen=True)
class Plan:
    """The board, and the reduced rate at which it is simulated."""

    sensors: int = 50
    days: int = 3_650
    kept_days: int = 30
    interval_s: int = 900
    every_days: int = 30
    """Before the last `kept_days`, the sensors report on one in this many days."""


class Part(NamedTuple):
    """Some of the board's files: their measured size, how much they held, and how much they hold at the full rate."""

    name: str
    measured_bytes: int
    items: int = 1
    full_items: int = 1

    @property
    def full_bytes(self) -> float:
        """The size at the full rate."""
        return self.measured_bytes * self.full_items / self.items


def live(plan: Plan, data_dir: Path, on_day: Callable[[int, int], None]) -> list[Part]:
    """Simulate `plan`, and call `on_day` with the day and the readings so far.

    Raises AssertionError if a series over all years lacks a reading.
    """
    clock = FakeClock()
    # The hourly trials of roll-ups write nothing, and would take most of the time.
    without_trials = patch.object(retention, "TRIALS_S", inf)
    with without_trials, asyncio.Runner(loop_factory=lambda: FakeTimeLoop(clock)) as runner:
        return runner.run(_simulate(plan, data_dir, clock, on_day))


async def _simulate(
    plan: Plan, data_dir: Path, clock: FakeClock, on_day: Callable[[int, int], None]
) -> list[Part]:
    random = Random(0)
    start_ms = clock.epoch_ms()
    readings = peak_journal = 0
    config = Config(data_dir=data_dir, telemetry_handlers=())
    async with await Node.open(config, dependencies=Dependencies(clock=clock)) as node:
        store = node.store("main")
        lasting = asyncio.all_tasks()
        await store.retention.set("air-*", max_age_ms=plan.kept_days * DAY_MS, roll_up_ms=HOUR_MS)
        last_month = plan.days - plan.kept_days
        for day in (*range(0, last_month, plan.every_days), *range(last_month, plan.days)):
            await _advance(clock, start_ms + day * DAY_MS - clock.epoch_ms(), lasting)
            for _ in range(DAY_MS // 1_000 // plan.interval_s):
                await store.streams.append_many([_reading(sensor, random) for sensor in range(plan.sensors)])
                readings += plan.sensors
                await _advance(clock, plan.interval_s * 1_000, lasting)
            peak_journal = max(peak_journal, used_bytes(data_dir / "journal"))
            on_day(day + 1, readings)
        for _ in range(10):  # The rows of removed events wait a while for those of other streams.
            clock.advance(60_000)
            await node.hold()
            await wait_for_background_tasks(lasting)
        charted = await store.series("air-0", "celsius", every="1mo")
        assert sum(point.count for point in charted.points) * plan.sensors == readings
        kept = 0
        for sensor in range(plan.sensors):
            [first] = await store.streams.read(f"air-{sensor}", 0, 1)
            kept += readings // plan.sensors - first.version
        return _parts(plan, data_dir, kept, readings - kept, peak_journal)


async def _advance(clock: FakeClock, by_ms: int, lasting: set[asyncio.Task[Any]]) -> None:
    """Advance the clock, and finish the work that falls due. The next jump would make its reads time out."""
    clock.advance(by_ms)
    await wait_for_background_tasks(lasting)


def _reading(sensor: int, random: Random) -> StreamWrite:
    """Return a reading of four fields, which is about 84 bytes of JSON."""
    data = {
        "celsius": round(random.gauss(21, 2), 2),
        "humidity_percent": round(random.gauss(45, 5), 2),
        "pressure_hpa": round(random.gauss(1_010, 5), 2),
        "battery_v": round(random.gauss(2.9, 0.05), 3),
    }
    return StreamWrite(f"air-{sensor}", ANY_VERSION, [NewEvent("measured", data)])


def _parts(plan: Plan, data_dir: Path, kept: int, removed: int, peak_journal: int) -> list[Part]:
    tables = table_bytes(data_dir)
    events, roll_ups, ids = (tables[name] for name in ("event", "roll_up", "deleted_id"))
    full_events = plan.sensors * plan.kept_days * DAY_MS // 1_000 // FULL_INTERVAL_S
    hours = removed * plan.interval_s * 1_000 // HOUR_MS
    [(known_ids,)] = selected(data_dir, "SELECT count(*) FROM deleted_id")
    rest = used_bytes(data_dir) - events - roll_ups - ids - used_bytes(data_dir / "journal")
    return [
        Part("single readings", events, kept, full_events),
        Part("rolled-up hours", roll_ups, hours, plan.sensors * (plan.days - plan.kept_days) * 24),
        Part("ids of removed events", ids, known_ids, KNOWN_IDS),
        Part("journal, at its largest", peak_journal),
        Part("reserve, WAL and the rest", rest),
    ]


def report(parts: list[Part]) -> tuple[list[str], bool]:
    """Return the lines of a table, and whether the board meets the goal."""
    lines = [f"{'':28}{'measured':>12}{'MB':>8}{'bytes each':>12}{'full rate':>14}{'MB':>8}"]
    for part in parts:
        items, each, full = (
            "" if part.full_items == 1 else f"{number:,.0f}"
            for number in (part.items, part.measured_bytes / part.items, part.full_items)
        )
        measured_mb = part.measured_bytes / 1e6
        full_mb = part.full_bytes / 1e6
        lines.append(f"{part.name:28}{items:>12}{measured_mb:8,.0f}{each:>12}{full:>14}{full_mb:8,.0f}")
    total = sum(part.full_bytes for part in parts) + FILE_BYTES
    is_met = total < GOAL_BYTES
    lines += [
        f"{'summaries for charts, at their limit':74}{FILE_BYTES / 1e6:8,.0f}",
        f"{'total':40}{sum(part.measured_bytes for part in parts) / 1e6:8,.0f}{total / 1e6:34,.0f}",
        f"The goal of less than {GOAL_BYTES / 1e9:g} GB is {'met' if is_met else 'missed'}.",
    ]
    return lines, is_met


def main() -> int:
    """Print the progress and the sizes. The exit code is 1 if the goal is missed."""
    plan = Plan()
    shown = 0

    def show(day: int, readings: int) -> None:
        nonlocal shown
        if readings - shown >= 20_000 or day == plan.days:
            sys.stdout.write(f"day {day:5,} of {plan.days:,}: {readings:9,} readings\n")
            sys.stdout.flush()
            shown = readings

    with tempfile.TemporaryDirectory(prefix="shoal-years-", dir=Path.cwd()) as place:
        lines, is_met = report(live(plan, Path(place) / "data", show))
    sys.stdout.write("\n".join(["", *lines, ""]))
    return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main())
