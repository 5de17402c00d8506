"""Simulates years of one board on a fake clock, with the real store and the agent's readings and summaries.

`make years DAYS=730` prints the size of the files and the bytes written per day, month by month. Readings are stored in
batches, because storing two years of them one by one would take days. The first hour of each month is stored one
by one, as on a board. The bytes written in that hour (`/proc/self/io`), times 24, give the daily wear of the card.
Two years at one reading a second take about half a day. `INTERVAL=60` covers the same months with fewer readings.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import msgspec

import shoal
from shoal.aggregator import finalize
from shoal.base.ids import EventIds, unpack
from shoal.node.node import Dependencies
from shoal.observe.metrics import bytes_written
from shoal.store import retention
from shoal.store.api import Store
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NewEvent
from shoal_device.monitor import Settings
from shoal_device.readings import COUNTERS, MEASURED, Reading, Space, measured
from shoal_device.retention import KEPT_BYTES, MARK
from shoal_device.summaries import POLL_S, Summaries, minutes_stream
from shoal_host.bench.scenarios.wear import FakeTimeLoop

HOUR_S: Final = 3_600
AT_ONCE: Final = 900
"""The number of readings per append.

Retention deletes only a limited number of old rows between two appends. With much larger appends, it could not keep up.
"""
STREAM: Final = Settings("n1").stream_id


@dataclass(frozen=True)
class Plan:
    """The length of the simulation and the interval between readings."""

    days: int = 730
    interval_s: int = 1
    month_days: int = 30
    kept_bytes: int = KEPT_BYTES
    """The retention limit of each stream."""


@dataclass(frozen=True)
class Month:
    """The simulated board's event counts and disk usage at the end of one month."""

    day: int
    readings: int
    readings_kept: int
    minutes_kept: int
    files_bytes: int
    written_a_day: int


class Readings:
    """Repeats one hour of the agent's readings with new timestamps, and tracks their expected aggregate."""

    def __init__(self, clock: FakeClock, interval_s: int) -> None:
        self._clock = clock
        self._interval_ms = interval_s * 1000
        self._ids = EventIds(now_ms=clock.epoch_ms)
        self._hour = [_measured(number) for number in range(HOUR_S // interval_s)]
        self._json = [msgspec.json.encode(data) for data in self._hour]
        self._totals = Counter[str]()
        self.count = 0

    def take(self, count: int) -> list[NewEvent]:
        """Return the next `count` readings, and advance the fake clock by the time that they span."""
        return [self._next() for _ in range(count)]

    def _next(self) -> NewEvent:
        self._clock.advance(self._interval_ms)
        at = self.count % len(self._hour)
        self.count += 1
        if at == 0:
            self._totals.update(self._growth(len(self._hour)) if self.count > 1 else {})
        written = self._json[at].replace(b":0,", b":%d," % self._clock.wall().epoch_us, 1)
        return NewEvent(MEASURED, msgspec.Raw(written), event_id=unpack(self._ids.take(1)[0]))

    def _growth(self, count: int) -> dict[str, int]:
        return {name: sum(data[name]["$sum"] for data in self._hour[:count]) for name in COUNTERS}

    def state(self) -> dict[str, Any]:
        """The expected aggregate of all readings so far."""
        at = (self.count - 1) % len(self._hour)
        totals = self._totals + Counter(self._growth(at + 1))
        last = finalize(self._hour[at]) | {"measured_epoch_us": self._clock.wall().epoch_us}
        return last | {name: totals[name] for name in COUNTERS} | {"measurements": self.count}


def _measured(number: int) -> dict[str, Any]:
    before = _reading(0)
    return measured(_reading(number), before, 0)


def _reading(number: int) -> Reading:
    """A reading of a Raspberry Pi with a 16 GB card."""
    return Reading(
        cpu_percent=number % 200 / 2,
        load_1m=number % 90 / 100,
        load_5m=0.42,
        load_15m=0.37,
        memory_total_bytes=4_000_000_000,
        memory_available_bytes=2_500_000_000 - number * 4096,
        disks={
            "/": Space(15_600_000_000, 5_100_000_000, 9_700_000_000),
            "/boot/firmware": Space(530_000_000, 70_000_000, 460_000_000),
        },
        disk_read_bytes=number % 7 * 4096,
        disk_written_bytes=number % 50 * 8192,
        network_received_bytes=number * 100,
        network_sent_bytes=number * 70,
        temperatures_celsius={"cpu_thermal": 45 + number % 300 / 10},
        processes=120 + number % 9,
    )


def live(plan: Plan, data_dir: Path, on_month: Callable[[Month], None]) -> None:
    """Simulate `plan`, and call `on_month` after each month. Raises AssertionError if a total is wrong."""
    clock = FakeClock()
    # The hourly trials of roll-ups write nothing, and would take most of the time.
    monthly_trials = patch.object(retention, "TRIALS_S", plan.month_days * 24 * HOUR_S)
    with monthly_trials, asyncio.Runner(loop_factory=lambda: FakeTimeLoop(clock)) as runner:
        runner.run(_simulate(plan, data_dir, clock, on_month))


async def _simulate(plan: Plan, data_dir: Path, clock: FakeClock, on_month: Callable[[Month], None]) -> None:
    readings = Readings(clock, plan.interval_s)
    async with shoal.open(data_dir=data_dir, means=Dependencies(clock=clock)) as store:
        summaries = Summaries(store, STREAM, sleep=_never, report=_fail, kept_bytes=plan.kept_bytes)
        lasting = asyncio.all_tasks()
        for day in range(plan.days):
            if day % plan.month_days == 0:
                written_a_day = await _one_by_one(store, readings, summaries, plan.interval_s, lasting) * 24
            left = (23 if day % plan.month_days == 0 else 24) * HOUR_S // plan.interval_s
            while left:
                count = min(left, HOUR_S // plan.interval_s, AT_ONCE)
                left -= count
                await store.streams.append(STREAM, ANY_VERSION, readings.take(count))
                while await summaries.poll():
                    pass
                await wait_for_background_tasks(lasting)
            if (day + 1) % plan.month_days == 0 or day + 1 == plan.days:
                on_month(await _month(store, readings, day + 1, data_dir, written_a_day))


async def wait_for_background_tasks(lasting: set[asyncio.Task[Any]]) -> None:
    """Wait for the store's background tasks to finish before the next jump of the clock makes them time out."""
    for _ in range(2):  # Due timers run after the tasks that were already waiting.
        await asyncio.sleep(0)
    while working := asyncio.all_tasks() - lasting:
        await asyncio.wait(working)


async def _one_by_one(
    store: Store, readings: Readings, summaries: Summaries, interval_s: int, lasting: set[asyncio.Task[Any]]
) -> int:
    """Store an hour of readings and summaries as a board does. Returns the bytes that reached the disk."""
    before = bytes_written() or 0
    for passed_s in range(interval_s, HOUR_S + 1, interval_s):
        await store.streams.append(STREAM, ANY_VERSION, readings.take(1))
        if passed_s % POLL_S < interval_s:
            await summaries.poll()
        await wait_for_background_tasks(lasting)
    return (bytes_written() or 0) - before


async def _month(store: Store, readings: Readings, day: int, data_dir: Path, written_a_day: int) -> Month:
    """After a simulated month, check the aggregated readings, and report event counts and disk usage."""
    folded = await store.aggregate(STREAM)
    expected = readings.state()
    del folded.state[MARK]
    # Versions start at 0, but the stream has one extra marker event, so its version equals the number of readings.
    assert folded.version == readings.count, (folded.version, readings.count)
    assert folded.state == expected, (folded.state, expected)
    thin = await store.aggregate(minutes_stream(STREAM))
    until = await store.aggregate(STREAM, at=thin.state["through_version"])
    for name in ("measurements", *COUNTERS):
        assert thin.state[name] == until.state[name], name
    # The built-in policy keeps roll-ups, so a chart still counts every reading.
    charted = await store.series(STREAM, "cpu_percent", every="1mo")
    assert sum(point.count for point in charted.points) == readings.count
    kept = [(await store.streams.read(each, 0, 1))[0].version for each in (STREAM, minutes_stream(STREAM))]
    return Month(
        day,
        readings.count,
        folded.version + 1 - kept[0],
        thin.version + 1 - kept[1],
        used_bytes(data_dir),
        written_a_day,
    )


def used_bytes(data_dir: Path) -> int:
    """The disk space that the files use."""
    return sum(path.stat().st_blocks * 512 for path in data_dir.rglob("*") if path.is_file())


async def _never(seconds: float) -> None:
    raise AssertionError("the simulation polls the summaries itself, so they must not sleep")


def _fail(line: str) -> None:
    raise AssertionError(line)


def main() -> None:
    """Print a line per month."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--days", type=int, default=Plan.days)
    parser.add_argument("--interval", type=int, default=Plan.interval_s, help="seconds between readings")
    parser.add_argument(
        "--kept-bytes", type=int, default=Plan.kept_bytes, help="what retention leaves of each stream"
    )
    parser.add_argument("--month-days", type=int, default=Plan.month_days, help="days between two lines")
    options = parser.parse_args()

    plan = Plan(options.days, options.interval, options.month_days, options.kept_bytes)

    def show(month: Month) -> None:
        sys.stdout.write(
            f"{month.day:5} {month.readings:12,} {month.readings_kept:12,} {month.minutes_kept:12,} "
            f"{month.files_bytes / 1e6:10,.0f} {month.written_a_day / 1e6:14,.0f}\n"
        )
        sys.stdout.flush()

    sys.stdout.write("  day     readings         kept minutes kept   files MB written MB/day\n")
    with tempfile.TemporaryDirectory(prefix="shoal-years-", dir=Path.cwd()) as place:
        live(plan, Path(place) / "data", show)


if __name__ == "__main__":
    main()
