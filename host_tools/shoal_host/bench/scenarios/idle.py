"""Measures how often an idle node wakes, and what idle subscriptions cost in append throughput and memory."""

from __future__ import annotations

import asyncio
import gc
import math
import os
import statistics
import time
from pathlib import Path
from typing import Any, Final, NamedTuple

import shoal
from shoal.base.futures import cancel_and_wait
from shoal.store.local import LocalStore
from shoal.types import SubscriptionType
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.load import WRITERS, append_for
from shoal_host.bench.harness.processes import call, shoald
from shoal_host.bench.harness.rows import Row, compared, measured, timed
from shoal_host.bench.harness.workload import SENSORS, fill_in_turn, new_events
from shoal_host.bench.scenarios.footprint import resident_bytes

IDLE: Final = 1_000
_ROUNDS: Final = 8
_WAIT_MS: Final = 600_000
_PAUSE_S: Final = 0.15
"""How long appends run unmeasured after subscriptions are created, so that those reach the database first."""


class Idle(NamedTuple):
    """The measured cost of idle subscriptions.

    Each of the `pairs` holds the append rate with the subscriptions and the rate without them. `collecting` is the
    additional fraction of time spent in garbage collection. `more_bytes` is the additional memory.
    """

    pairs: list[tuple[float, float]]
    collecting: float
    more_bytes: int


async def wake_ups(bench: Bench) -> list[Row]:
    """Count how often the threads of an idle `shoald` wake, without and with a retention policy."""
    found: list[Row] = []
    with bench.scratch("idle") as directory:
        await call(int, fill_in_turn, str(directory / "data"), 100 * len(SENSORS))
        async with shoald(directory / "data") as node:
            for name, what in (
                ("idle", "wake-ups of an idle node"),
                ("idle-policy", "the same with a retention policy"),
            ):
                async with shoal.connect(node.url) as store:
                    await store.streams.list_page()
                    # Only the second pass has a policy.
                    if found:
                        await store.retention.set("room-*", max_age_ms=30 * 86_400_000, max_count=1_000)
                await asyncio.sleep(bench.sizes.quiet_s)
                before = _sleeps(node.pid)
                seconds = await timed(asyncio.sleep(bench.sizes.idle_s))
                woken = sum(count - before.get(thread, 0) for thread, count in _sleeps(node.pid).items())
                found.append(measured(name, what, "per second", [woken / seconds]))
    return found


def _sleeps(pid: int) -> dict[str, int]:
    """Map each thread of a process to the number of times that it has gone to sleep (see proc(5))."""
    return {
        thread.name: int(
            (thread / "status").read_text().partition("\nvoluntary_ctxt_switches:")[2].split()[0]
        )
        for thread in Path(f"/proc/{pid}/task").iterdir()
    }


async def idle(bench: Bench) -> list[Row]:
    """Compare the append rate of 64 writers on a store with 1,000 idle subscriptions and on a store without any."""
    pairs, collecting, more_bytes = await bench.run_job(Idle, idle_phases, bench.sizes.idle_pairs)
    ratios = [ours / other for ours, other in pairs]
    details = {"error_percent": _error_of_median(ratios) * 100, "collecting_percent": collecting * 100}
    what = f"64 writers, 1 event, with {IDLE:,} idle subscriptions"
    row = compared("subscription-idle", what, "events/s", pairs, "a store without", **details)
    what = f"RSS for {IDLE:,} idle subscriptions"
    memory = measured("subscription-idle-memory", what, "MB", [more_bytes / 1e6])
    return [row, memory]


def _error_of_median(values: list[float]) -> float:
    """Estimate the standard error of the median. A difference smaller than this error is not significant."""
    first, _, third = statistics.quantiles(values, n=4)
    # In a normal distribution, the quartiles lie 1.35 standard deviations apart, and the median's standard error is
    # 1.25 times that of the mean.
    return 1.25 * (third - first) / 1.35 / math.sqrt(len(values))


def selections() -> list[tuple[SubscriptionType, Any]]:
    """Return the type and selector of 1,000 subscriptions that match none of the appended events."""
    return [
        *(("stream", f"quiet-{number}") for number in range(500)),
        *(("event_type", f"quiet-type-{number}") for number in range(300)),
        *(("tags", [f"quiet-tag-{number}"]) for number in range(100)),
        *(("event_pattern", f"quiet-pattern-{number}-*") for number in range(100)),
    ]


async def idle_phases(directory: str, pairs: int) -> Idle:
    """Append alternately to two stores, one with idle subscriptions and one without.

    Both stores share one child process, so extra garbage collection would slow both and not show in the comparison.
    Garbage collection time is therefore measured separately, before and after the subscriptions are created.
    """
    place = Path(directory)
    collector = Collector()
    async with (
        shoal.open(data_dir=place / "alone") as alone,
        shoal.open(data_dir=place / "beside") as with_idle,
    ):
        for store in (alone, with_idle):
            await append_for(store, _PAUSE_S, writers=WRITERS, batch=1, prefix="warm")
        collector.restart()
        for number in range(pairs):
            await _slice_rate(alone, f"before-{number}")
        collecting_before = collector.share()
        gc.collect()
        before = resident_bytes(os.getpid())
        pulls = await _begin(with_idle)
        more = resident_bytes(os.getpid()) - before
        for store in (alone, with_idle):
            await append_for(store, _PAUSE_S, writers=WRITERS, batch=1, prefix="settle")
        rates: dict[LocalStore, list[float]] = {alone: [], with_idle: []}
        collector.restart()
        for number in range(pairs):
            for store in (alone, with_idle) if number % 2 else (with_idle, alone):
                rates[store].append(await _slice_rate(store, f"slice-{number}"))
        collecting = collector.share()
        await _end(pulls)
    return Idle(list(zip(rates[with_idle], rates[alone], strict=True)), collecting - collecting_before, more)


class Collector:
    """Measures the time that this process spends in the garbage collector."""

    def __init__(self) -> None:
        self._seconds = self._began = self._since = 0.0
        gc.callbacks.append(self._on_collection)

    def restart(self) -> None:
        """Begin a new measurement."""
        self._seconds = 0.0
        self._since = time.perf_counter()

    def share(self) -> float:
        """Return the fraction of the time since `restart` that was spent in garbage collection."""
        return self._seconds / (time.perf_counter() - self._since)

    def _on_collection(self, phase: str, _: dict[str, int]) -> None:
        if phase == "start":
            self._began = time.perf_counter()
        else:
            self._seconds += time.perf_counter() - self._began


async def _slice_rate(store: LocalStore, prefix: str) -> float:
    """Let all writers make `_ROUNDS` appends concurrently, and return the total events per second."""

    async def write(stream_id: str) -> None:
        for number in range(_ROUNDS):
            await store.streams.append(stream_id, number - 1, new_events(number, 1))

    writes = (write(f"{prefix}-{number}") for number in range(WRITERS))
    return WRITERS * _ROUNDS / await timed(asyncio.gather(*writes))


async def _begin(store: LocalStore) -> list[asyncio.Task[Any]]:
    """Create all subscriptions, and start a waiting pull on each."""
    named = {f"idle-{number}": each for number, each in enumerate(selections())}
    calls = store.subscriptions
    await asyncio.gather(
        *(calls.create(*selection, name, start_from="end") for name, selection in named.items())
    )
    pulls = [asyncio.create_task(calls.pull(name, 100, _WAIT_MS, "consumer")) for name in named]
    await asyncio.sleep(0.05)
    return pulls


async def _end(pulls: list[asyncio.Task[Any]]) -> None:
    """Cancel the tasks that wait for subscription events. Raises RuntimeError if one has already finished."""
    if any(pull.done() for pull in pulls):
        raise RuntimeError("the pull of an idle subscription returned early")
    await cancel_and_wait(*pulls)
