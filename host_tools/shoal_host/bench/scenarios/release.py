"""Compares this version with an earlier release, by running the same jobs with each one's `shoal` package."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, Final

import shoal
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.load import append_for, drive
from shoal_host.bench.harness.processes import Environ, JobFailed, call, on_best_loop, shoald, with_release
from shoal_host.bench.harness.rows import Row, compared, measured
from shoal_host.bench.harness.workload import Append, fill, writer
from shoal_host.bench.scenarios.reads import STREAM, read_whole

COUNTED_APPENDS: Final = 1_280


async def rows(bench: Bench) -> list[Row]:
    """Measure embedded appends and HTTP reads, and compare them with the release given by --release, if any.

    The rates vary with the machine's load. The counts of Python calls hardly do, so they show a small regression.
    """
    versions: list[Environ] = [None]
    with bench.scratch("release") as directory:
        if bench.release is not None:
            versions.append(with_release(bench.release, directory))
            if not Path(await call(str, package_file, environ=versions[1])).is_relative_to(directory):
                raise JobFailed(f"Python finds no package shoal in {bench.release}: correct --release")
        row = partial(_row, bench, versions)
        events = bench.sizes.read_events
        seconds = bench.sizes.phase_s
        reading = f"read {events:,} events over HTTP in pages of 1,000"
        return [
            await row("append-64", "64 embedded writers", "events/s", append_rate, seconds),
            await row("read-http", reading, "events/s", read_rate, seconds, events),
            await row("calls-1", "Python calls of a lone append", "calls", append_calls, 1),
            await row("calls-64", "Python calls of an append among 64 writers", "calls", append_calls, 64),
        ]


async def _row(
    bench: Bench,
    versions: list[Environ],
    name: str,
    what: str,
    unit: str,
    job: Callable[..., Any],
    *arguments: float,
) -> Row:
    figures = [
        [await bench.run_job(float, job, *arguments, environ=each) for each in versions]
        for _ in range(bench.sizes.phases)
    ]
    if bench.release is None:
        return measured(f"release-{name}", what, unit, (figure for (figure,) in figures))
    return compared(f"release-{name}", what, unit, figures, f"release {bench.release.name}")


def package_file() -> str:
    """Return the file from which `shoal` was imported. Runs in a child process."""
    return shoal.__file__


async def append_rate(directory: str, seconds: float) -> float:
    """Return how many events per second 64 concurrent writers append to an embedded store. Runs in a child process."""
    async with shoal.open(data_dir=Path(directory)) as store:
        return (await append_for(store, seconds, 64, 1, "stream")).rate


async def append_calls(directory: str, writers: int) -> float:
    """Return the Python calls on all threads for each append, including its rows. Runs in a child process."""
    calls = count()  # Unlike `+=`, its `next` is atomic.

    def profile(_frame: object, event: str, _argument: object) -> None:
        if event == "call":
            next(calls)

    async def repeat(append: Append, times: int) -> None:
        for _ in range(times):
            await append()

    threading.setprofile(profile)
    sys.setprofile(profile)
    async with shoal.open(data_dir=Path(directory)) as store:
        appends = [writer(store, f"stream-{number}") for number in range(writers)]
        await asyncio.gather(*(append() for append in appends))  # The first append to a stream costs more.
        before = next(calls)
        await asyncio.gather(*(repeat(append, COUNTED_APPENDS // writers) for append in appends))
    return (next(calls) - before) / COUNTED_APPENDS  # after the close, by which SQLite has all events


@on_best_loop
async def read_rate(directory: str, seconds: float, events: int) -> float:
    """Return the events per second that `shoal.connect` reads from a node's database. Runs in a child process."""
    data_dir = Path(directory, "data")
    async with shoal.open(data_dir=data_dir) as local:
        await fill(local, STREAM, events)
    async with shoald(data_dir) as node, shoal.connect(node.url) as store:
        return (await drive([lambda: read_whole(store, events, touch=False)], seconds)).rate * events
