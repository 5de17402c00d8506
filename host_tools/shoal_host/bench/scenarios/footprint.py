"""Measures the memory of `shoald`, and the time from process start to the first durable append."""

from __future__ import annotations

import asyncio
from pathlib import Path
from tempfile import mkdtemp
from typing import Final

from shoal_host.bench.harness import load
from shoal_host.bench.harness.bench import Bench, Large
from shoal_host.bench.harness.processes import call, first_line_after_s, shoald
from shoal_host.bench.harness.rows import Row, compared, measured
from shoal_host.bench.scenarios.reads import LONG_STREAM

_MB: Final = 1_000_000
_PAUSE_S: Final = 1.0


async def build_large(bench: Bench) -> Large:
    """Start `shoald`, fill a large store over HTTP, and measure the process's memory before and after."""
    data_dir = Path(mkdtemp(prefix="large-", dir=bench.directory), "data")
    sizes = bench.sizes
    arguments = (sizes.large_events, sizes.rare_events, LONG_STREAM, sizes.long_stream_events)
    async with shoald(data_dir) as node:
        await asyncio.sleep(_PAUSE_S)
        idle = resident_bytes(node.pid)
        took_s = await call(float, load.fill_by_http, node.port, *arguments)
        await asyncio.sleep(_PAUSE_S)
        full = resident_bytes(node.pid)
        peak = resident_bytes(node.pid, "VmHWM")
    return Large(data_dir, sizes.large_events, took_s, idle, full, peak)


def resident_bytes(pid: int, field: str = "VmRSS") -> int:
    """Return the resident memory of a process, in bytes (see proc(5)). Pass `field="VmHWM"` for the peak."""
    for line in Path(f"/proc/{pid}/status").read_text(encoding="ascii", errors="replace").splitlines():
        name, _, value = line.partition(":")
        if name == field:
            return int(value.split()[0]) * 1024
    raise RuntimeError(f"/proc/{pid}/status has no {field}")


async def resident(bench: Bench) -> list[Row]:
    """Measure the RSS of shoald when idle and after many events."""
    large = await bench.large()
    idle = large.idle_bytes / _MB
    full = large.full_bytes / _MB
    details = {"peak_mb": large.peak_bytes / _MB, "append_rate": large.events / large.seconds}
    what = f"RSS of shoald after {large.events:,} events"
    filled = compared("memory-full", what, "MB", [(full, idle)], "idle", **details)
    return [measured("memory-idle", "RSS of shoald, idle", "MB", [idle]), filled]


async def first_append(bench: Bench) -> list[Row]:
    """Measure the time from process start to the first append, both for a new store and for a large store."""
    large = await bench.large()
    empty = []
    again = []
    for _ in range(bench.sizes.starts):
        with bench.scratch("start") as directory:
            new_s = await _start(directory / "data")
        empty.append((new_s, await first_line_after_s("-c", "print()")))
        again.append((await _start(large.data_dir), new_s))
    first = compared(
        "start", "start of the process to its first append, durable", "s", empty, "Python starting"
    )
    what = f"the same on a store of {large.events:,} events"
    reopened = compared("start-large", what, "s", again, "an empty directory")
    return [first, reopened]


async def _start(data_dir: Path) -> float:
    return await first_line_after_s("-m", "shoal_host.bench.first_append", str(data_dir))
