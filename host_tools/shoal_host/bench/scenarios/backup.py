"""Compares backing up the large store with copying its files, and measures what backups cost a running node."""

from __future__ import annotations

import asyncio
import http.client
import os
import shutil
import time
from pathlib import Path
from typing import Final

import msgspec

from shoal.config import Config
from shoal.node.node import Node
from shoal.storage.backups.directory import BackupDirectory
from shoal.storage.backups.keeper import Keeper
from shoal_host.bench.harness import load
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.processes import call, shoald
from shoal_host.bench.harness.rows import Row, compared
from shoal_host.bench.harness.workload import fill
from shoal_host.bench.scenarios.wear import written

_READINGS_A_MINUTE: Final = 300
_CONNECTIONS: Final = 8
_SLOW_BYTES_S: Final = 1_000_000
_READERS: Final = ("alone", "fast", "slow")
_PIECE_BYTES: Final = 1024 * 1024


class Saved(msgspec.Struct, frozen=True):
    """The size of a file, and the time taken to write and sync it."""

    size: int
    seconds: float


def save(directory: str, port: int) -> Saved:
    """Download a full backup into the file `backup`. Runs in a child process."""
    began = time.perf_counter()
    connection = http.client.HTTPConnection("127.0.0.1", port)
    connection.request("GET", "/v1/backup")
    with Path(directory, "backup").open("wb") as file:
        shutil.copyfileobj(connection.getresponse(), file, _PIECE_BYTES)
        os.fsync(file.fileno())
        return Saved(file.tell(), time.perf_counter() - began)


def copy(directory: str, databases: str) -> Saved:
    """Concatenate the database files into one file, as a baseline. Runs in a child process."""
    began = time.perf_counter()
    with Path(directory, "backup").open("wb") as file:
        for each in sorted(Path(databases).rglob("*")):
            if each.is_file():
                with each.open("rb") as source:
                    shutil.copyfileobj(source, file, _PIECE_BYTES)
        os.fsync(file.fileno())
        return Saved(file.tell(), time.perf_counter() - began)


def read_backups(port: int, seconds: float, bytes_s: int | None) -> int:
    """Download backups for `seconds`, at up to `bytes_s` bytes a second. Returns the bytes received.

    Runs in a child process.
    """
    end = time.perf_counter() + seconds
    count = 0
    while time.perf_counter() < end:
        connection = http.client.HTTPConnection("127.0.0.1", port)
        connection.request("GET", "/v1/backup")
        response = connection.getresponse()
        while time.perf_counter() < end and (piece := response.read1(_PIECE_BYTES)):
            count += len(piece)
            if bytes_s is not None:
                time.sleep(len(piece) / bytes_s)
        connection.close()
    return count


async def rows(bench: Bench) -> list[Row]:
    """Compare the speed of a backup with that of a plain file copy.

    Also measure append latency in three cases: with no backup, during a fast download, and during a slow download.
    """
    large = await bench.large()
    sizes = bench.sizes
    async with shoald(large.data_dir) as node:
        await call(load.Load, load.run_load, [node.port], _CONNECTIONS, 0.3, "backup-warm")
        # Each pair has a download of a backup and its baseline, a plain copy of the databases.
        copies = [
            (
                await bench.run_job(Saved, save, node.port),
                await bench.run_job(Saved, copy, str(large.data_dir / "db")),
            )
            for _ in range(sizes.phases)
        ]
        # Each turn maps the three cases to their p99 in ms. The number of turns has no size of its own, and borrows
        # `idle_pairs`: a full run has 12 turns, and a quick one 3.
        turns = [
            {
                name: await _p99_s(node.port, sizes.phase_s, f"backup-{name}-{turn}", name) * 1000
                for name in _READERS
            }
            for turn in range(max(sizes.phases, sizes.idle_pairs // 10))
        ]
    speeds = [[each.size / each.seconds / 1e6 for each in pair] for pair in copies]
    what = f"a backup of {large.events:,} events"
    against = "copying the files of the databases"
    found = [compared("backup", what, "MB/s", speeds, against, bytes=copies[-1][0].size)]
    for name in _READERS[1:]:
        what = f"p99 of an append while a {name} reader takes backups"
        pairs = [(turn[name], turn["alone"]) for turn in turns]
        found.append(compared(f"backup-appends-{name}", what, "ms", pairs, "without"))
    return found


async def _p99_s(port: int, seconds: float, stream: str, name: str) -> float:
    """Return the p99 latency of appends during a backup. `name` is "fast", "slow" or "alone" (no backup)."""
    appending = call(load.Load, load.run_load, [port], _CONNECTIONS, seconds, stream)
    if name == "alone":
        return (await appending).p99_s
    pace = _SLOW_BYTES_S if name == "slow" else None
    found, _ = await asyncio.gather(appending, call(int, read_backups, port, seconds, pace))
    return found.p99_s


class Minute(msgspec.Struct, frozen=True):
    """The cost of a minute of readings, and of the round that then adds them to a directory of backups.

    The sizes are bytes written. `idle_bytes` is for a further round, which finds nothing new.
    """

    readings_bytes: int
    round_bytes: int
    idle_bytes: int
    round_ms: float


async def minutes(directory: str, events: int, count: int) -> list[Minute]:
    """Back up `count` minutes of a store that has `events` events and 1% as many snapshots. Runs in a child process."""
    path = Path(directory)
    found = []
    async with await Node.open(Config(data_dir=path / "data")) as node:
        store = node.store("main")
        worker = node.dependencies.workers("keeper", 1)
        await fill(store, "old", events)
        for version in range(events // 100):
            await store.snapshots.save("old", version, {"sum": version})
        # `path.stat` serves as the check that the backup disk is present, and the lambda ignores the progress.
        disk = BackupDirectory(path, path.stat, lambda _: None, node.dependencies.files)
        # `keeper.add` stores whatever the directory lacks. Its first call backs up the old events, and is not measured.
        keeper = Keeper(disk, node.jobs.backups.source, worker, now_us=lambda: 0, warn=lambda _: None)
        await keeper.add()
        for minute in range(count):
            # `written` is the running total of the bytes that this process has written to disk.
            before = written()
            await fill(store, f"minute-{minute}", _READINGS_A_MINUTE, batch=1)
            recorded = written()
            began = time.perf_counter()
            await keeper.add()
            kept = written()
            ms = (time.perf_counter() - began) * 1_000
            await keeper.add()
            found.append(Minute(recorded - before, kept - recorded, written() - kept, ms))
        await asyncio.to_thread(worker.close)
    return found


async def round_rows(bench: Bench) -> list[Row]:
    """Measure a round of a directory of backups at five readings a second. Writes to all disks count."""
    events = bench.sizes.large_events // 5
    small, large = [
        await bench.run_job(list[Minute], minutes, each, bench.sizes.phases) for each in (0, events)
    ]
    sizes = [(each.round_bytes, max(1, each.readings_bytes)) for each in large]
    times = [(one.round_ms, other.round_ms) for one, other in zip(large, small, strict=True)]
    idle = max(each.idle_bytes for each in large)
    return [
        compared(
            "backup-round-bytes",
            "written for a minute's round",
            "bytes",
            sizes,
            "its 300 appends",
            idle_bytes=idle,
        ),
        compared("backup-round-time", f"a round after {events:,} events", "ms", times, "in an empty store"),
    ]
