"""Measures what it costs to remove many old events and reclaim their space: in appends' latency, and in bytes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable
from pathlib import Path
from typing import Final

from shoal.config import Config, StoreConfig
from shoal.node.node import Node
from shoal.storage.engine.writer import needs_more_commits
from shoal.store.local import LocalStore
from shoal.types import ANY_VERSION
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.processes import JobFailed, call
from shoal_host.bench.harness.rows import Row, check_count, compared, percentile, timed
from shoal_host.bench.harness.workload import SENSORS, fill, fill_in_turn, new_events
from shoal_host.bench.scenarios.wear import written

_STORE: Final = "main"
_PAUSE_S: Final = 0.005
"""The pause between appends. Without a pause, fast appends would be so numerous that p99 would hide the slow ones."""
_POLL_S: Final = 1.0
_TIMEOUT_S: Final = 1_800


async def rows(bench: Bench) -> list[Row]:
    """Measure the p99 append latency while many old events are removed, and compare it with before and after."""
    return [await bench.run_job(Row, measure, bench.sizes.large_events // 2, 4 * bench.sizes.phase_s)]


async def bytes_written(bench: Bench) -> list[Row]:
    """Measure the bytes written to remove half of the events of interleaved streams."""
    events = bench.sizes.sensor_events
    with bench.scratch("removal-wear") as directory:
        size = await call(int, fill_in_turn, str(directory), events)
        wrote = await call(int, remove_half, str(directory), events)
    if not wrote:
        raise JobFailed("the kernel counts no writes on this file system: pass a --data-dir on a disk")
    what = f"written to remove half of {events:,} events of {len(SENSORS)} interleaved streams"
    return [compared("removal-wear", what, "MB", [(wrote / 1e6, size / 1e6)], "the size of the store")]


async def remove_half(data_dir: str, events: int) -> int:
    """Return the bytes written until half of each stream is gone and the file has shrunk. Runs in a child process."""
    before = written()
    async with await Node.open(Config(data_dir=Path(data_dir), node_id="n1")) as node:
        kept = events // len(SENSORS) // 2
        done = await node.store(_STORE).streams.scavenge_matching(
            "room-*", keep_versions=kept, require_snapshot=False
        )
        check_count("removed", sum(each.events for each in done.streams), events - kept * len(SENSORS))
        # Have SQLite commit the removal, and then wait until the space is reclaimed.
        await node.hold()
        async with asyncio.timeout(_TIMEOUT_S):
            while node.engine.stores[_STORE].reclaimer.waiting or needs_more_commits(node.engine):  # noqa: ASYNC110 - another thread does the work
                await asyncio.sleep(_POLL_S)
    return written() - before


async def measure(directory: str, events: int, alone_s: float) -> Row:
    """Fill a stream and remove its events, while one writer appends to another stream. Runs in a child process."""
    config = Config(data_dir=Path(directory) / "data", stores=(StoreConfig(_STORE),))
    async with await Node.open(config) as node:
        await fill(node.store(_STORE), "old", events + 1)
    async with await Node.open(config) as node:
        store = node.store(_STORE)
        alone = await _append_during(store, asyncio.sleep(alone_s))
        before = _file_bytes(node)
        began = time.perf_counter()
        during = await _append_during(store, _remove(node))
        after = _file_bytes(node)
        seconds = time.perf_counter() - began
        alone += await _append_during(store, asyncio.sleep(alone_s))
    what = f"p99 of an append while {events:,} events are removed"
    pairs = [(percentile(during, 99) * 1000, percentile(alone, 99) * 1000)]
    details = {"seconds": seconds, "bytes_before": before, "bytes_after": after, "longest_s": max(during)}
    return compared("removal", what, "ms", pairs, "without", **details)


async def _append_during(store: LocalStore, work: Awaitable[None]) -> list[float]:
    """Append until `work` is done, and return the latency of each append."""
    working = asyncio.ensure_future(work)
    took: list[float] = []
    while not working.done():
        took.append(await timed(store.streams.append("new", ANY_VERSION, new_events(len(took), 1))))
        await asyncio.sleep(_PAUSE_S)
    await working
    return took


async def _remove(node: Node) -> None:
    """Remove the old events, and wait until the database file has at least halved and has stopped shrinking."""
    full = last = _file_bytes(node)
    await node.store(_STORE).streams.scavenge("old", keep_versions=1, require_snapshot=False)
    async with asyncio.timeout(_TIMEOUT_S):
        while (size := _file_bytes(node)) > full / 2 or size < last:
            last = size
            await asyncio.sleep(_POLL_S)


def _file_bytes(node: Node) -> float:
    return node.stats()[f"database_bytes:{_STORE}"]
