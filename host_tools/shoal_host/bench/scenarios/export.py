"""Compares export with reading over HTTP, and import with appending in batches."""

from __future__ import annotations

import time
from collections.abc import Awaitable
from pathlib import Path
from typing import Final

import shoal
from shoal.store.api import Store
from shoal.store.transfer.export_file import Reader, Writer
from shoal.store.transfer.exporting import Export
from shoal.store.transfer.importing import Import
from shoal.types import EventFilter
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.processes import shoald
from shoal_host.bench.harness.rows import Row, check_count, compared, timed
from shoal_host.bench.harness.workload import fill

_BATCH: Final = 1_000


async def rows(bench: Bench) -> list[Row]:
    """Measure how fast events are exported from one node to a file, and imported into another node."""
    events = bench.sizes.catch_up_events
    phases = await bench.run_phases(dict[str, float], move, events)
    found = []
    for name, baseline, against in (
        ("export", "read", "reading pages of 1,000"),
        ("import", "append", "appending batches of 1,000"),
    ):
        pairs = [(events / phase[name], events / phase[baseline]) for phase in phases]
        what = f"{name} {events:,} events over HTTP, .jsonl"
        found.append(compared(name, what, "events/s", pairs, against))
    return found


async def move(directory: str, events: int) -> dict[str, float]:
    """Append, read, export and import the events, and return the seconds of each step. Runs in a child process."""
    root = Path(directory)
    async with (
        shoald(root / "source") as first,
        shoald(root / "target") as second,
        shoal.connect(first.url) as source,
        shoal.connect(second.url) as target,
    ):
        took_s = {"append": await timed(fill(source, "stream", events))}
        await _read(source)  # warm the caches, so that the timed read and the export are comparable
        return took_s | {
            "read": await _seconds(_read(source), events),
            "export": await _seconds(_export(source, root / "events.jsonl"), events),
            "import": await _seconds(_import(target, root / "events.jsonl"), events),
        }


async def _seconds(work: Awaitable[int], events: int) -> float:
    began = time.perf_counter()
    check_count("moved", await work, events)
    return time.perf_counter() - began


async def _read(store: Store) -> int:
    seen = 0
    after = 0
    while True:
        page = await store.streams.read_events(EventFilter(), after, _BATCH)
        seen = seen + len(page.events)
        after = page.next
        if after >= page.head:
            return seen


async def _export(store: Store, path: Path) -> int:
    export = Export(store, EventFilter())
    writer = Writer(await export.start(), None)
    with path.open("wb") as file:
        async for items in export.pages():
            file.write(writer.encode(items))
        file.write(writer.end())
    return writer.events


async def _import(store: Store, path: Path) -> int:
    importing = Import(store)
    with path.open("rb") as file:
        await importing.run(Reader(file))
    return importing.stored
