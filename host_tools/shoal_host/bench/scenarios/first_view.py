"""Measures the first latest values and charts of interleaved streams, as after an upgrade or a restore."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final, NamedTuple

import aiohttp
import psutil

from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.processes import call, shoald, with_release
from shoal_host.bench.harness.rows import Row, check_count, compared
from shoal_host.bench.harness.workload import SENSORS, fill_in_turn

_FIELDS: Final = ("celsius", "humidity_percent", "pressure_hpa", "battery_percent")
_POLL_S: Final = 1.0
_TICK_S: Final = 0.01
"""The resolution of a process's CPU time."""


class Cost(NamedTuple):
    """What a node has spent, background work included."""

    cpu_s: float
    read_bytes: int


async def rows(bench: Bench) -> list[Row]:
    """Compare the costs with those of a store a tenth of the size, and with the release given by --release, if any."""
    events = 2 * bench.sizes.large_events
    with bench.scratch("first-view") as directory:
        environ = with_release(bench.release, directory) if bench.release else None
        large = str(directory / "large")
        small = str(directory / "small")
        # The release writes the store and reads it first, because it may not open one that this version has opened.
        size = await call(int, fill_in_turn, large, events, environ=environ)
        await call(int, fill_in_turn, small, events // 10)
        old = await call(list[Cost], first_costs, large, events, environ=environ) if environ else []
        latest, charts = await call(list[Cost], first_costs, large, events)
        fewer, _ = await call(list[Cost], first_costs, small, events // 10)
    of = f"of {len(SENSORS)} streams with {events:,} events"
    values = f"CPU time of the first latest values {of}"
    fields = f"the first charts of {len(_FIELDS)} fields {of}"
    read = [(charts.read_bytes / 1e6, size / 1e6)]
    found = [
        compared("first-latest", values, "s", [(latest.cpu_s, fewer.cpu_s)], f"with {events // 10:,}"),
        compared("first-charts-read", f"read for {fields}", "MB", read, "the size of the store"),
    ]
    if bench.release is not None and not old:
        bench.log(f"release {bench.release.name} has no latest values: compare with 0c4588e or a later one")
    elif bench.release is not None:
        release = f"release {bench.release.name}"
        found += [
            compared("first-latest-release", values, "s", [(latest.cpu_s, old[0].cpu_s)], release),
            compared(
                "first-charts-release", f"CPU time of {fields}", "s", [(charts.cpu_s, old[1].cpu_s)], release
            ),
        ]
    return found


async def first_costs(data_dir: str, events: int) -> list[Cost]:
    """Return the costs of complete latest values and of exact charts, if the node has both. Runs in a child process."""

    async def get(path: str, is_final: Callable[[Any], bool], **query: str) -> Any:
        while True:
            async with session.get(f"{node.url}/v1/{path}", params=query) as response:
                if is_final(found := await response.json()):
                    return found
            await asyncio.sleep(_POLL_S)

    async def charts() -> None:
        for name in SENSORS:
            for field in _FIELDS:
                found = await get("series", lambda each: not each["sampled"], stream=name, field=field)
                check_count("charted", sum(each["count"] for each in found["points"]), events // len(SENSORS))

    def spent() -> Cost:
        process = psutil.Process(node.pid)
        return Cost(sum(process.cpu_times()[:2]), process.io_counters().read_chars)

    async def cost(work: Awaitable[object]) -> Cost:
        before = spent()
        await work
        after = spent()
        return Cost(max(_TICK_S, after.cpu_s - before.cpu_s), after.read_bytes - before.read_bytes)

    if await asyncio.to_thread((cache := Path(data_dir, "summaries")).exists):
        await asyncio.to_thread(shutil.rmtree, cache)
    async with shoald(Path(data_dir)) as node, aiohttp.ClientSession(raise_for_status=True) as session:
        async with session.get(f"{node.url}/v1/latest?prefix=none", raise_for_status=False) as response:
            if response.status == HTTPStatus.NOT_FOUND:
                return []
        latest = get("latest", lambda found: not any(each.get("incomplete") for each in found["streams"]))
        return [await cost(latest), await cost(charts())]
