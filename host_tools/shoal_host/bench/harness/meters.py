"""Measures the CPU time and the memory that a node or a command spends."""

from __future__ import annotations

import asyncio
import sys
from asyncio.subprocess import PIPE
from collections.abc import Awaitable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from shoal_host.bench.harness.processes import JobFailed, Node
from shoal_host.local.children import spawn

_CHUNK_BYTES: Final = 1024 * 1024
_IDLE_SHARE: Final = 0.02
"""A node counts as idle while it takes at most this share of a core."""


class Command(NamedTuple):
    """What a command has spent. The peak is sampled whenever it prints."""

    cpu_ms: float
    peak_bytes: int


def cpu_ms(node: Node) -> float:
    """Return the node's CPU time. It adds up the threads' `schedstat` files, because those count nanoseconds."""
    threads = Path(f"/proc/{node.pid}/task").glob("*/schedstat")
    return sum(int(each.read_bytes().split()[0]) for each in threads) / 1e6


async def spent_ms(node: Node, work: Awaitable[object]) -> float:
    """Return the CPU time that the node spends while `work` is awaited."""
    before = cpu_ms(node)
    await work
    return cpu_ms(node) - before


async def until_idle(node: Node, seconds: float) -> None:
    """Wait until the node has been idle for so long."""
    while await spent_ms(node, asyncio.sleep(seconds)) > _IDLE_SHARE * 1_000 * seconds:
        pass


async def command(*arguments: object) -> Command:
    """Run `shoal` with a pipe as its output. No other child process may end meanwhile. Raises JobFailed."""
    before = _children_ms()
    process = await spawn(sys.executable, "-m", "shoal_host.cli", *map(str, arguments), stdout=PIPE)
    if process.stdout is None or process.stderr is None:
        raise RuntimeError("the process has no pipes")
    errors = asyncio.create_task(process.stderr.read())
    peak = 0
    while await process.stdout.read(_CHUNK_BYTES):
        with suppress(psutil.NoSuchProcess):  # It has printed the last of its output.
            peak = max(peak, psutil.Process(process.pid).memory_info().rss)
    message = (await errors).decode().strip()
    if await process.wait():
        raise JobFailed(f"shoal {arguments[0]}: {message}")
    return Command(_children_ms() - before, peak)


def _children_ms() -> float:
    import resource  # Windows lacks it, and imports this module for --help

    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return 1_000 * (usage.ru_utime + usage.ru_stime)
