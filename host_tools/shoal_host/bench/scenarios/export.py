"""Compares export with reading over HTTP, and import with appending in batches."""

from __future__ import annotations

import time
from collections.abc import Awaitable
from pathlib import Path
from typing import TYPE_CHECKING, Final

import shoal
from shoal.types import ANY_VERSION, EventFilter
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.processes import shoald
from shoal_host.bench.harness.rows import Ratio, Row, Spread, at_least
from shoal_host.bench.harness.workload import new_events
from shoal_host.local.cluster_layout import free_ports

if TYPE_CHECKING:
    from shoal.store.api import Store

_BATCH: Final = 1_000


async def rows(bench: Bench) -> list[Row]:
    """Move the events of one node to another node through a file."""
    events = bench.sizes.catch_up_events
    phases = await bench.run_phases(dict[str, float], move, events)
    found = []
    for name, baseline, against in (
        ("export", "read", "reading pages of 1,000"),
        ("import", "append", "appending batches of 1,000"),
    ):
        rate, other = (Spread.of(events / phase[key] for phase in phases) for key in (name, baseline))
        ratio = Ratio(
            Spread.of(phase[baseline] / phase[name] for phase in phases).median, against, other.median
        )
        target = at_least("half that rate", ratio.value, 0.5)
        found.append(
            Row(name, f"{name} {events:,} events over HTTP, .jsonl", "events/s", rate, ratio, (target,))
        )
    return found


async def move(directory: str, events: int) -> dict[str, float]:
    """Append, read, export and import the events, and return the seconds of each step. Runs in a child process."""
    root, ports = Path(directory), free_ports(2)
    async with (
        shoald(root / "source", ports[0]),
        shoald(root / "target", ports[1]),
        shoal.connect(f"http://127.0.0.1:{ports[0]}") as source,
        shoal.connect(f"http://127.0.0.1:{ports[1]}") as target,
    ):
        took_s = {"append": await _seconds(_append(source, events), events)}
        await _read(source)  # so that neither of the timed reads pays for cold caches
        return took_s | {
            "read": await _seconds(_read(source), events),
            "export": await _seconds(_export(source, root / "events.jsonl"), events),
            "import": await _seconds(_import(target, root / "events.jsonl"), events),
        }


async def _seconds(work: Awaitable[int], events: int) -> float:
    began = time.perf_counter()
    if (done := await work) != events:
        raise RuntimeError(f"{done} events were moved out of {events}")
    return time.perf_counter() - began


async def _append(store: Store, events: int) -> int:
    for start in range(0, events, _BATCH):
        await store.streams.append("stream", ANY_VERSION, new_events(start, min(_BATCH, events - start)))
    return events


async def _read(store: Store) -> int:
    seen, after = 0, 0
    while True:
        page = await store.streams.read_events(EventFilter(), after, _BATCH)
        seen, after = seen + len(page.events), page.next
        if after >= page.head:
            return seen


async def _export(store: Store, path: Path) -> int:
    from shoal.export_file import Writer
    from shoal.store.transfer.exporting import Export

    export = Export(store, EventFilter())
    writer = Writer(await export.start(), None)
    with path.open("wb") as file:
        async for items in export.pages():
            file.write(writer.encode(items))
        file.write(writer.end())
    return writer.events


async def _import(store: Store, path: Path) -> int:
    from shoal.export_file import Reader
    from shoal.store.transfer.importing import Import

    importing = Import(store)
    with path.open("rb") as file:
        await importing.run(Reader(file))
    return importing.stored
