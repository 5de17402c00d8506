"""Measures the bytes written to disk per event, which determine flash wear."""

from __future__ import annotations

import asyncio
import os
import selectors
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import msgspec

import shoal
from shoal.config import Config
from shoal.node.node import Dependencies, Node
from shoal.observe.metrics import bytes_written
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.probe import Device
from shoal_host.bench.harness.processes import JobFailed, call
from shoal_host.bench.harness.rows import Row, compared
from shoal_host.bench.harness.workload import fill, new_events, payload_json

_STREAMS: Final = 10


class Wear(msgspec.Struct, frozen=True):
    """The bytes that a process wrote between opening and closing the store, and the size of the payloads."""

    events: int
    written_bytes: int
    event_bytes: int

    @property
    def per_event(self) -> float:
        """Bytes to disk per event."""
        return self.written_bytes / self.events


async def batches(bench: Bench) -> list[Row]:
    """Measure the bytes written per event with batch sizes 1 and 50."""
    rows = []
    for batch, events in ((1, bench.sizes.wear_single), (50, bench.sizes.wear_batched)):
        what = f"bytes to disk per 200-byte event, batch {batch}"
        rows.append(await _row(bench, f"wear-{batch}", what, events, batch, append_counting, batch))
    return rows


async def slowly(bench: Bench) -> list[Row]:
    """Measure the bytes written at a low rate: one append and one read per second, spread over 10 streams."""
    seconds = bench.sizes.slow_s
    what = f"the same, 1 event and 1 poll a second for {seconds / 3600:g} h, 10 streams (fake clock)"
    return [await _row(bench, "wear-slow", what, seconds, 1, append_slowly)]


async def _row(
    bench: Bench, name: str, what: str, events: int, batch: int, job: Callable[..., Any], *more: int
) -> Row:
    # Stop counting disk writes before the directory is deleted, because the deletion also writes to the disk.
    with bench.scratch(name) as directory, Device(directory).counting(bench.sizes.quiet_s) as counted:
        found = await call(Wear, job, str(directory), events, *more)
    plain = await bench.run_job(int, sqlite_counting, events, batch)
    if not plain:
        raise JobFailed(
            "the kernel counts no writes on this file system, as on tmpfs: pass a --data-dir on a disk"
        )
    details = {"written_per_payload_byte": found.written_bytes / found.event_bytes, **counted.details(events)}
    against = "SQLite alone (WAL, FULL, two unique indexes)"
    return compared(name, what, "bytes", [(found.per_event, plain / events)], against, **details)


async def append_counting(data_dir: str, events: int, batch: int) -> Wear:
    """Append batches to one stream, and count the bytes written between opening and closing the store.

    Runs in a child process.
    """
    before = written()
    async with await Node.open(Config(data_dir=Path(data_dir))) as node:
        await fill(node.store("main"), "stream", events, batch=batch)
        event_bytes = int(node.stats()["event_bytes_total"])
    return Wear(events, written() - before, event_bytes)


def written() -> int:
    """Return the bytes that this process has written to disk, as in the metric `shoal_bytes_written_total`."""
    found = bytes_written()
    if found is None:
        raise RuntimeError("/proc/self/io cannot be read here, so bytes written are not known")
    return found


def sqlite_counting(directory: str, events: int, batch: int) -> int:
    """Insert events into a plain SQLite table with a durable commit per batch, and return the bytes written.

    Runs in a child process.
    """
    import apsw

    before = written()
    connection = apsw.Connection(str(Path(directory) / "alone.db"))
    for statement in (
        "PRAGMA journal_mode=WAL",
        "PRAGMA synchronous=FULL",
        "PRAGMA wal_autocheckpoint=1000",
        "CREATE TABLE event (stream TEXT, version INTEGER, id BLOB, type TEXT, data BLOB)",
        "CREATE UNIQUE INDEX by_stream ON event (stream, version)",
        "CREATE UNIQUE INDEX by_id ON event (id)",
    ):
        connection.execute(statement)
    for start in range(0, events, batch):
        rows = [
            ("stream", at, at.to_bytes(6, "big") + os.urandom(10), "reading-taken", payload_json(at))
            for at in range(start, start + batch)
        ]
        with connection:
            connection.executemany("INSERT INTO event VALUES (?,?,?,?,?)", rows)
    connection.close()
    return written() - before


class FakeTimeLoop(asyncio.SelectorEventLoop):
    """An event loop whose timers follow a FakeClock, so that time passes only when the clock is advanced."""

    def __init__(self, clock: FakeClock) -> None:
        self._fake = clock
        super().__init__(selectors.DefaultSelector())

    def time(self) -> float:
        """Seconds of the fake clock."""
        return self._fake.monotonic_ms() / 1000


def append_slowly(data_dir: str, seconds: int) -> Wear:
    """Measure disk writes while events are appended slowly for `seconds` of simulated time.

    The store is real, but its clock is fake and skips the idle time. Runs in a child process.
    """
    clock = FakeClock()
    before = written()
    with asyncio.Runner(loop_factory=lambda: FakeTimeLoop(clock)) as runner:
        event_bytes = runner.run(_append_slowly(Path(data_dir), seconds, clock))
    return Wear(seconds, written() - before, event_bytes)


async def _append_slowly(data_dir: Path, seconds: int, clock: FakeClock) -> int:
    """Append and read one event per simulated second, and return the payload bytes read."""
    event_bytes = 0
    async with shoal.open(data_dir=data_dir, means=Dependencies(clock=clock)) as store:
        for second in range(seconds):
            clock.advance(1_000)
            await store.streams.append(f"stream-{second % _STREAMS}", ANY_VERSION, new_events(second, 1))
            (event,) = await store.streams.read_all(second)
            event_bytes += len(event.data_raw)
    return event_bytes
