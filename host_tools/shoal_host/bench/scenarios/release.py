"""Compares this version with an earlier release, by running the same jobs with each one's `shoal` package."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import shoal
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.load import append_for, drive
from shoal_host.bench.harness.processes import Environ, JobFailed, call, on_best_loop, shoald, with_release
from shoal_host.bench.harness.rows import Row, compared, measured
from shoal_host.bench.harness.workload import fill
from shoal_host.bench.scenarios.reads import STREAM, read_whole


async def rows(bench: Bench) -> list[Row]:
    """Measure embedded appends and HTTP reads, and compare them with the release given by --release, if any."""
    versions: list[Environ] = [None]
    with bench.scratch("release") as directory:
        if bench.release is not None:
            versions.append(with_release(bench.release, directory))
            if not Path(await call(str, package_file, environ=versions[1])).is_relative_to(directory):
                raise JobFailed(f"Python finds no package shoal in {bench.release}: correct --release")
        events = bench.sizes.read_events
        reading = f"read {events:,} events over HTTP in pages of 1,000"
        return [
            await _row(bench, versions, "release-append-64", "64 embedded writers", append_rate),
            await _row(bench, versions, "release-read-http", reading, read_rate, events),
        ]


async def _row(
    bench: Bench, versions: list[Environ], name: str, what: str, job: Callable[..., Any], *arguments: int
) -> Row:
    rates = [
        [await bench.run_job(float, job, bench.sizes.phase_s, *arguments, environ=each) for each in versions]
        for _ in range(bench.sizes.phases)
    ]
    if bench.release is None:
        return measured(name, what, "events/s", (rate for (rate,) in rates))
    return compared(name, what, "events/s", rates, f"release {bench.release.name}")


def package_file() -> str:
    """Return the file from which `shoal` was imported. Runs in a child process."""
    return shoal.__file__


async def append_rate(directory: str, seconds: float) -> float:
    """Return how many events per second 64 concurrent writers append to an embedded store. Runs in a child process."""
    async with shoal.open(data_dir=Path(directory)) as store:
        return (await append_for(store, seconds, 64, 1, "stream")).rate


@on_best_loop
async def read_rate(directory: str, seconds: float, events: int) -> float:
    """Return the events per second that `shoal.connect` reads from a node's database. Runs in a child process."""
    data_dir = Path(directory, "data")
    async with shoal.open(data_dir=data_dir) as local:
        await fill(local, STREAM, events)
    async with shoald(data_dir) as node, shoal.connect(node.url) as store:
        return (await drive([lambda: read_whole(store, events, touch=False)], seconds)).rate * events
