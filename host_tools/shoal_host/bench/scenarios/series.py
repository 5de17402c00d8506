"""Checks that an exact (unsampled) time series query does not become much slower as the stream grows."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Final

from shoal.config import Config
from shoal.model.series.series import Fields, SeriesQuery
from shoal.node.node import Node
from shoal.store.common.ports import Scope
from shoal.types import ANY_VERSION, NewEvent
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.rows import Ratio, Row, Spread

_BATCH: Final = 100
_REPEATS: Final = 15
_START_US: Final = 1_700_000_000_000_000
_SPIKE: Final = 1_000.0
"""The value of one reading in each stream. An exact series must have it as its maximum."""


async def repeated(bench: Bench) -> list[Row]:
    """Compare the latency of repeated time series queries on a large stream and on one a tenth of its size."""
    events = bench.sizes.large_events
    small, large = map(Spread.of, await bench.run_job(list[list[float]], series_ms, events))
    ratio = Ratio(large.median / small.median, f"over {events // 10:,}", small.median)
    what = f"an exact series over {events:,} events, asked for again"
    return [Row("series", what, "ms", large, ratio)]


async def series_ms(directory: str, events: int) -> list[list[float]]:
    """Fill a short and a long stream, and measure time series queries on them alternately. Runs in a child process."""
    sizes = (events // 10, events)
    queries = [SeriesQuery(None, f"sensor-{size}", Fields(("celsius",)), None, None, 200) for size in sizes]
    found: list[list[float]] = [[], []]
    async with await Node.open(Config(data_dir=Path(directory), telemetry_handlers=())) as node:
        store = node.store("main")
        for size in sizes:
            for start in range(0, size, _BATCH):
                batch = [_reading(n, size // 3) for n in range(start, min(size, start + _BATCH))]
                await store.streams.append(f"sensor-{size}", ANY_VERSION, batch)
        # Have SQLite commit all events, and then wait until the node can answer without sampling.
        await node.hold()
        for query in queries:
            while (await store.scans.series(query, Scope())).sampled:  # noqa: ASYNC110 - polls like the web page
                await asyncio.sleep(1)
        for query, size, took_ms in [*zip(queries, sizes, found, strict=True)] * _REPEATS:
            began = time.perf_counter()
            points = (await store.scans.series(query, Scope())).points.values()
            took_ms.append((time.perf_counter() - began) * 1000)
            if (sum(each.events for each in points), max(each.maximum for each in points)) != (size, _SPIKE):
                raise RuntimeError(f"the series over {size:,} events is not exact")
    return found


def _reading(number: int, spike_at: int) -> NewEvent:
    # Multiplying by a prime scatters the other values between 0 and 40.
    celsius = _SPIKE if number == spike_at else number * 7_919 % 400 / 10
    return NewEvent("measured", {"celsius": celsius}, occurred_at=_START_US + number * 10_000_000)
