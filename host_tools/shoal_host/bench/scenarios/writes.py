"""Measures appends to an embedded store with one writer, with many writers, and in batches."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import msgspec

import shoal
from shoal.storage.tables.database import open_connection
from shoal.storage.tables.schema import STORE_MIGRATIONS, migrate
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.load import Load, append_for
from shoal_host.bench.harness.probe import Disk, mean_disk, probe_disk
from shoal_host.bench.harness.processes import Loop, best_loop, run_on
from shoal_host.bench.harness.rows import Row, compared, latency_details
from shoal_host.bench.harness.workload import payload_json

_COMMIT_ROWS: Final = 5_000
_COLUMNS: Final = ("position", "stream", "version", "type", "event_id", "own_id", "epoch_us", "data", "chain")


class Phase(msgspec.Struct, frozen=True):
    """The result of one timed run of appends.

    `disk` is the disk's speed, measured before and after the run. `sustained` is the events per second if the time to
    close the store is counted too.
    """

    load: Load
    disk: Disk
    sustained: float = 0


def append_phase(
    directory: str, writers: int, batch: int, seconds: float, probe_s: float, loop: Loop = "asyncio"
) -> Phase:
    """Append to a new store for `seconds`. Runs in a child process."""

    async def append() -> tuple[Load, float]:
        async with shoal.open(data_dir=Path(directory, "data")) as store:
            done = await append_for(store, seconds, writers, batch, "stream")
            closing = time.perf_counter()
        events = done.requests * batch
        return done, events / (events / done.rate + time.perf_counter() - closing)

    before = probe_disk(Path(directory), probe_s)
    done, sustained = run_on(loop, append())
    return Phase(done, mean_disk(before, probe_disk(Path(directory), probe_s)), sustained)


def rate_row(name: str, what: str, found: list[Phase], unit: str = "events/s", **details: Any) -> Row:
    """Build a row that compares the rate of each phase with the rate of fdatasync."""
    pairs = [(phase.load.rate, phase.disk.rate) for phase in found]
    details |= latency_details([phase.load for phase in found])
    return compared(name, what, unit, pairs, "fdatasync rate", **details)


async def one_writer(bench: Bench) -> list[Row]:
    """Measure the append latency of one writer, with one event per append."""
    found = await bench.run_phases(Phase, append_phase, 1, 1, bench.sizes.phase_s, bench.sizes.probe_s)
    row = rate_row("append-1", "1 writer, 1 event per append: p50", found, "ms")
    return [msgspec.structs.replace(row, value=row.details["p50_ms"])]


async def many_writers(bench: Bench) -> list[Row]:
    """Measure the throughput of 64 writers, with one event per append."""
    arguments = (64, 1, bench.sizes.phase_s, bench.sizes.probe_s)
    found = await bench.run_phases(Phase, append_phase, *arguments)
    rows = [rate_row("append-64", "64 writers, 1 event", found)]
    if best_loop() == "uvloop":
        found = await bench.run_phases(Phase, append_phase, *arguments, "uvloop")
        rows.append(rate_row("append-64-uvloop", "the same on uvloop", found))
    return rows


async def batched(batch: int, bench: Bench) -> list[Row]:
    """Compare the rate of batched appends from one writer with the rate of raw SQLite inserts.

    Both rates include the time for SQLite's commits.
    """
    pairs = []
    seconds = bench.sizes.phase_s
    for _ in range(bench.sizes.phases):
        ours = await bench.run_job(Phase, append_phase, 1, batch, seconds, 0)
        pairs.append((ours.sustained, await bench.run_job(float, raw_phase, seconds)))
    name = f"append-batch-{batch}"
    what = f"1 writer, {batch:,} events per append"
    return [compared(name, what, "events/s", pairs, "raw apsw, same rows and indexes")]


def raw_phase(directory: str, seconds: float) -> float:
    """Measure how many rows per second plain SQL can insert into a store's tables, 5,000 per transaction.

    The result is an upper bound for the store's own write rate. The measured time includes WAL checkpoints, but not
    building the rows. Runs in a child process.
    """
    connection = open_connection(Path(directory) / "raw.db", cache_bytes=8 * 1024 * 1024)
    migrate(connection, STORE_MIGRATIONS, "raw.db")
    connection.execute("PRAGMA wal_autocheckpoint=1000")
    values = f"({','.join('?' * len(_COLUMNS))})"
    insert = f"INSERT INTO event ({','.join(_COLUMNS)}) VALUES {values}"  # noqa: S608 - made of constants
    took = 0.0
    done = 0
    transactions = raw_rows()
    while took < seconds:
        rows = next(transactions)
        began = time.perf_counter()
        connection.execute("BEGIN")
        connection.executemany(insert, rows)
        connection.execute("COMMIT")
        took += time.perf_counter() - began
        done += len(rows)
    began = time.perf_counter()
    connection.wal_checkpoint()
    connection.close()
    return done / (took + time.perf_counter() - began)


def raw_rows() -> Iterator[list[tuple[Any, ...]]]:
    """Generate the rows of one stream in the store's format, with time-ordered ids, 5,000 at a time."""
    position = 0
    while True:
        noise = os.urandom(32 * _COMMIT_ROWS)
        rows = []
        for at in range(0, len(noise), 32):
            position += 1
            event_id = position.to_bytes(6, "big") + noise[at : at + 10]
            data = payload_json(position)
            link = noise[at : at + 32]
            rows.append((position, 1, position - 1, 1, event_id, 0, position, data, link))
        yield rows
