"""Measures appends while many old events are removed and their disk space is reclaimed."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable
from pathlib import Path
from typing import Final

from shoal.config import Config, StoreConfig
from shoal.node.node import Node
from shoal.store.local import LocalStore
from shoal.types import ANY_VERSION
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.rows import Row, compared, percentile, timed
from shoal_host.bench.harness.workload import fill, new_events

_STORE: Final = "main"
_PAUSE_S: Final = 0.005
"""The pause between appends. Without a pause, fast appends would be so numerous that p99 would hide the slow ones."""
_POLL_S: Final = 1.0
_TIMEOUT_S: Final = 1_800


async def rows(bench: Bench) -> list[Row]:
    """Measure the p99 append latency while many old events are removed, and compare it with before and after."""
    return [await bench.run_job(Row, measure, bench.sizes.large_events // 2, 4 * bench.sizes.phase_s)]


async def measure(directory: str, events: int, alone_s: float) -> Row:
    """Fill a stream and remove its events, while one writer appends to another stream. Runs in a child process."""
    config = Config(data_dir=Path(directory) / "data", stores=(StoreConfig(_STORE),))
    async with await Node.open(config) as node:
        await fill(node.store(_STORE), "old", events + 1)
    async with await Node.open(config) as node:
        store = node.store(_STORE)
        alone = await _append_during(store, asyncio.sleep(alone_s))
        before, began = _file_bytes(node), time.perf_counter()
        during = await _append_during(store, _remove(node))
        after, seconds = _file_bytes(node), time.perf_counter() - began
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
