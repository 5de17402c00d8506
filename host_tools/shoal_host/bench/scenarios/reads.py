"""Checks that reads and appends do not become slower as a store grows."""

from __future__ import annotations

import time
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, Final

import shoal
from shoal.store.api import Store
from shoal.types import ANY_VERSION, NewEvent, decode_payload
from shoal_host.bench.harness.bench import PHASES, Bench
from shoal_host.bench.harness.load import drive
from shoal_host.bench.harness.processes import call
from shoal_host.bench.harness.rows import Row, check_count, compared, percentile, timed
from shoal_host.bench.harness.workload import RARE_TYPE, Append, fill, mixed_type, payload, writer

LONG_STREAM: Final = "long"
STREAM: Final = "stream"
_PAGE: Final = 1_000
_DATA: Final = 8
"""The index of the column `data` in the table `event`."""


async def pages(bench: Bench) -> list[Row]:
    """Read a stream in pages of 1,000, with and without accessing `data`."""
    events = bench.sizes.read_events
    phases = await bench.run_job(list[list[float]], read_phases, events, bench.sizes.phase_s / 3)
    what = f"read {events:,} events of a stream in pages of 1,000, data"
    against = "raw apsw reading the same rows"
    plain, touched, raw, decoded = zip(*phases, strict=True)
    return [
        compared(name, f"{what} {touch}", "events/s", zip(rates, base, strict=True), against + more)
        for name, touch, rates, base, more in (
            ("read-pages", "not touched", plain, raw, ""),
            ("read-pages-data", "touched", touched, decoded, " and decoding their JSON"),
        )
    ]


async def read_phases(directory: str, events: int, seconds: float) -> list[list[float]]:
    """Measure four read rates in each phase. Runs in a child process.

    The rates are for reading events without and with their `data`, and then for the same from SQLite directly.
    """
    from shoal.storage.tables.database import open_connection

    async def read_rows(*, touch: bool) -> None:
        sql = "SELECT * FROM event WHERE stream=1 AND version>=? ORDER BY version LIMIT ?"
        found = 0
        for at in range(0, events, _PAGE):
            page: list[Any] = connection.execute(sql, (at, _PAGE)).fetchall()
            found += len([decode_payload(row[_DATA], None) for row in page] if touch else page)
        check_count("read", found, events)

    # Close and reopen the store after filling it, so that the reads come from the database file.
    async with shoal.open(data_dir=Path(directory)) as store:
        await fill(store, STREAM, events)
    async with shoal.open(data_dir=Path(directory)) as store:
        path = _database(Path(directory))
        with closing(open_connection(path, cache_bytes=8 * 1024 * 1024, read_only=True)) as connection:
            reads: list[Append] = [partial(read_whole, store, events, touch=touch) for touch in (False, True)]
            reads += [partial(read_rows, touch=touch) for touch in (False, True)]
            return [[(await drive([read], seconds)).rate * events for read in reads] for _ in range(PHASES)]


def _database(directory: Path) -> Path:
    (path,) = (path for path in directory.glob("db/*/*.db") if path.name != "catalog.db")
    return path


async def read_whole(store: Store, events: int, *, touch: bool) -> None:
    """Read all of `STREAM` in pages, and access each event's `data` if `touch` is set."""
    seen = 0
    for start in range(0, events, _PAGE):
        page = await store.streams.read(STREAM, start, _PAGE)
        seen += len([event.data for event in page]) if touch else len(page)
    check_count("read", seen, events)


async def by_type(bench: Bench) -> list[Row]:
    """Read the events of one type from a small store and from a large one."""
    large = await bench.large()
    small = bench.sizes.small_events
    rare = bench.sizes.rare_events
    pairs = await bench.run_job(list[list[float]], type_phases, str(large.data_dir), small, rare)
    what = f"read {rare:,} events of a type among {large.events:,}"
    return [compared("read-type", what, "ms", pairs, f"among {small:,}")]


async def type_phases(directory: str, large: str, events: int, rare: int) -> list[list[float]]:
    """Compare the time of a read by event type in a new, small store and in the existing store `large`.

    Runs in a child process.
    """

    async def read(store: Store) -> None:
        check_count("read", len(await store.streams.read_by_event_types([RARE_TYPE], rare)), rare)

    async with shoal.open(data_dir=Path(directory)) as store:
        for start in range(0, events, _PAGE):
            numbers = range(start, min(start + _PAGE, events))
            block = [NewEvent(mixed_type(at, events // rare), payload(at)) for at in numbers]
            await store.streams.append(f"stream-{start // _PAGE % 10}", ANY_VERSION, block)
    async with shoal.open(data_dir=Path(large)) as many, shoal.open(data_dir=Path(directory)) as few:
        _warm_up, *pairs = [
            [await timed(read(each)) * 1000 for each in (many, few)] for _ in range(2 * PHASES + 1)
        ]
    return pairs


async def long_stream(bench: Bench) -> list[Row]:
    """Compare appends to a long stream with appends to a new stream."""
    large = await bench.large()
    sizes = bench.sizes
    pairs = await call(list[list[float]], long_phases, str(large.data_dir), sizes.long_appends)
    what = f"append to a stream of {sizes.long_stream_events:,} events: p99"
    return [compared("append-long-stream", what, "ms", pairs, "p99 of a new stream")]


async def long_phases(directory: str, appends: int) -> list[list[float]]:
    """Measure the p99 latency of appends to a long stream and to a new stream. Runs in a child process.

    Returns one pair of latencies, in ms, for each repetition.
    """
    pairs = []
    async with shoal.open(data_dir=Path(directory)) as store:
        to_long = writer(store, LONG_STREAM, version=await store.streams.get_version(LONG_STREAM))
        for _ in range(PHASES):
            took: dict[Append, list[float]] = {to_long: [], writer(store, f"new-{time.time_ns()}"): []}
            for number in range(appends):
                # Alternate which stream is appended to first, so that periodic work such as SQLite commits affects both
                # equally.
                for append in reversed(took) if number % 2 else took:
                    took[append].append(await timed(append()))
            pairs.append([percentile(each, 99) * 1000 for each in took.values()])
    return pairs
