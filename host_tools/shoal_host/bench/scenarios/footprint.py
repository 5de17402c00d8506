"""Measures the memory of `shoald`, and the time from process start to the first durable append."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final

from shoal.config import Config
from shoal_host.bench.harness import load
from shoal_host.bench.harness.bench import Bench, Large
from shoal_host.bench.harness.processes import call, first_line_after_s, shoald
from shoal_host.bench.harness.rows import Ratio, Row, Spread, at_most
from shoal_host.bench.scenarios.reads import LONG_STREAM
from shoal_host.local.cluster_layout import free_port

_MB: Final = 1_000_000
_PAUSE_S: Final = 1.0
_IDLE_LIMIT_MB: Final = 60


async def build_large(bench: Bench) -> Large:
    """Build the large store through a new `shoald`, and measure that process's memory before and after appending."""
    directory, sizes = bench.fresh("large"), bench.sizes
    port = free_port()
    arguments = (sizes.large_events, sizes.rare_events, LONG_STREAM, sizes.long_stream_events)
    async with shoald(directory / "data", port) as pid:
        await asyncio.sleep(_PAUSE_S)
        idle = resident_bytes(pid)
        took_s = await call(float, load.fill_by_http, port, *arguments)
        await asyncio.sleep(_PAUSE_S)
        full, peak = resident_bytes(pid), resident_bytes(pid, "VmHWM")
    return Large(directory / "data", sizes.large_events, took_s, idle, full, peak)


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
    idle, full = large.idle_bytes / _MB, large.full_bytes / _MB
    cache = Config().storage.cache_bytes / _MB
    limit = 1.3 * idle + cache
    return [
        Row(
            "memory-idle",
            "RSS of shoald, idle",
            "MB",
            Spread.of([idle]),
            targets=(at_most(f"{_IDLE_LIMIT_MB} MB", idle, _IDLE_LIMIT_MB),),
        ),
        Row(
            "memory-full",
            f"RSS of shoald after {large.events:,} events",
            "MB",
            Spread.of([full]),
            Ratio(full / idle, "idle", idle),
            (at_most(f"1.3x idle + {cache:.1f} MB cache = {limit:.1f} MB", full, limit),),
            {"peak_mb": large.peak_bytes / _MB, "append_rate": large.events / large.seconds},
        ),
    ]


async def first_append(bench: Bench) -> list[Row]:
    """Measure the time to the first append, alternating between an empty directory and the large store."""
    large = await bench.large()
    bare: list[float] = []
    new: list[float] = []
    again: list[float] = []
    for _ in range(bench.sizes.starts):
        directory = bench.fresh("start")
        bare.append(await first_line_after_s("-c", "print()"))
        new.append(await _start(directory / "data"))
        again.append(await _start(large.data_dir))
        bench.done_with(directory)
    python = Spread.of(bare)
    first, reopened = Spread.of(new), Spread.of(again)
    return [
        Row(
            "start",
            "start of the process to its first append, durable",
            "s",
            first,
            Ratio(first.median / python.median, "Python starting", python.median),
            (at_most("0.6 s", first.median, 0.6),),
        ),
        Row(
            "start-large",
            f"the same on a store of {large.events:,} events",
            "s",
            reopened,
            Ratio(reopened.median / first.median, "an empty directory", first.median),
            (at_most("within 0.2 s of an empty directory", reopened.median - first.median, 0.2),),
        ),
    ]


async def _start(data_dir: Path) -> float:
    return await first_line_after_s("-m", "shoal_host.bench.first_append", str(data_dir))
