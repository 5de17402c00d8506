"""Measures what idle subscriptions cost in append throughput and memory."""

from __future__ import annotations

import asyncio
import gc
import math
import os
import statistics
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec

from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.load import append_for
from shoal_host.bench.harness.rows import Ratio, Row, Spread, at_most
from shoal_host.bench.harness.workload import new_events
from shoal_host.bench.scenarios.footprint import resident_bytes

if TYPE_CHECKING:
    from shoal.store.local import LocalStore
    from shoal.types import SubscriptionType

IDLE: Final = 1_000
_WRITERS: Final = 64
_ROUNDS: Final = 8
_WAIT_MS: Final = 600_000
_MB: Final = 1_000_000
_PAUSE_S: Final = 0.15
"""How long to append before measuring resumes, so that the new subscriptions are written to the database first."""


class Idle(msgspec.Struct, frozen=True):
    """The results of the benchmark of idle subscriptions.

    - `alone`, `with_idle`: the append rates of a store without idle subscriptions and of a store with them.
    - `collecting_before`, `collecting`: the share of time in garbage collection, before and after subscribing.
    - `more_bytes`: the memory that the subscriptions added.
    """

    alone: list[float]
    with_idle: list[float]
    collecting_before: float
    collecting: float
    more_bytes: int


async def idle(bench: Bench) -> list[Row]:
    """Compare the append rate of 64 writers on a store with 1,000 idle subscriptions and on a store without any."""
    found = await bench.run_job(Idle, idle_phases, bench.sizes.idle_pairs)
    alone = Spread.of(found.alone)
    ratios = [with_idle / other for with_idle, other in zip(found.with_idle, found.alone, strict=True)]
    collecting = found.collecting - found.collecting_before
    slower = (1 - statistics.median(ratios) + collecting) * 100
    more = found.more_bytes / _MB
    details = {
        "slower_percent": slower,
        "error_percent": _error_of_median(ratios) * 100,
        "collecting_percent": collecting * 100,
        "alone_rate": alone,
    }
    ratio = Ratio(1 - slower / 100, f"a store without, in {len(ratios)} pairs of slices", alone.median)
    return [
        Row(
            "subscription-idle",
            f"64 writers, 1 event, with {IDLE:,} idle subscriptions",
            "events/s",
            Spread.of(found.with_idle),
            ratio,
            (at_most("5 % slower than without subscriptions", slower, 5),),
            details,
        ),
        Row(
            "subscription-idle-memory",
            f"RSS for {IDLE:,} idle subscriptions",
            "MB",
            Spread.of([more]),
            targets=(at_most("20 MB", more, 20),),
        ),
    ]


def _error_of_median(values: list[float]) -> float:
    """Estimate the standard error of the median. A difference smaller than this error is not significant."""
    first, _, third = statistics.quantiles(values, n=4)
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

    The stores share a process, so comparing them hides the garbage collection that the subscriptions cause. Time in the
    collector is therefore measured separately, before and after subscribing. Runs in a child process.
    """
    import shoal

    place, collector = Path(directory), Collector()
    async with (
        shoal.open(data_dir=place / "alone") as alone,
        shoal.open(data_dir=place / "beside") as with_idle,
    ):
        for store in (alone, with_idle):
            await append_for(store, _PAUSE_S, writers=_WRITERS, batch=1, prefix="warm")
        collecting_before = await _collecting(alone, collector, pairs)
        more, pulls = await _begin_measured(with_idle)
        for store in (alone, with_idle):
            await append_for(store, _PAUSE_S, writers=_WRITERS, batch=1, prefix="settle")
        rates: dict[LocalStore, list[float]] = {alone: [], with_idle: []}
        began_s, began = collector.seconds, time.perf_counter()
        for number in range(pairs):
            for store in (alone, with_idle) if number % 2 else (with_idle, alone):
                rates[store].append(await _slice_rate(store, f"slice-{number}"))
        collecting = (collector.seconds - began_s) / (time.perf_counter() - began)
        await _end(pulls)
    return Idle(rates[alone], rates[with_idle], collecting_before, collecting, more)


class Collector:
    """Measures the time that this process spends in the garbage collector."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self._began = 0.0
        gc.callbacks.append(self._on_collection)

    def _on_collection(self, phase: str, _: dict[str, int]) -> None:
        if phase == "start":
            self._began = time.perf_counter()
        else:
            self.seconds += time.perf_counter() - self._began


async def _collecting(store: LocalStore, collector: Collector, slices: int) -> float:
    began_s, began = collector.seconds, time.perf_counter()
    for number in range(slices):
        await _slice_rate(store, f"before-{number}")
    return (collector.seconds - began_s) / (time.perf_counter() - began)


async def _begin_measured(store: LocalStore) -> tuple[int, list[asyncio.Task[Any]]]:
    gc.collect()
    before = resident_bytes(os.getpid())
    pulls = await _begin(store)
    return resident_bytes(os.getpid()) - before, pulls


async def _slice_rate(store: LocalStore, prefix: str) -> float:
    """Return the events per second while each writer makes `_ROUNDS` appends."""

    async def write(stream_id: str) -> None:
        for number in range(_ROUNDS):
            await store.streams.append(stream_id, number - 1, new_events(number, 1))

    began = time.perf_counter()
    await asyncio.gather(*(write(f"{prefix}-{number}") for number in range(_WRITERS)))
    return _WRITERS * _ROUNDS / (time.perf_counter() - began)


async def _begin(store: LocalStore) -> list[asyncio.Task[Any]]:
    """Create all subscriptions, and start a waiting pull on each."""
    made = selections()
    subscriptions = store.subscriptions
    await asyncio.gather(
        *(
            subscriptions.create(kind, selector, f"idle-{number}", start_from="end")
            for number, (kind, selector) in enumerate(made)
        )
    )
    pulls = [
        asyncio.create_task(subscriptions.pull(f"idle-{number}", 100, _WAIT_MS, "consumer"))
        for number in range(len(made))
    ]
    await asyncio.sleep(0.05)
    return pulls


async def _end(pulls: list[asyncio.Task[Any]]) -> None:
    """Cancel the pulls. Raises RuntimeError if one of them has already returned."""
    if any(pull.done() for pull in pulls):
        raise RuntimeError("the pull of an idle subscription returned early")
    for pull in pulls:
        pull.cancel()
    await asyncio.gather(*pulls, return_exceptions=True)
