"""Compares reads whose filters select every event with reads that have no filter."""

from __future__ import annotations

import time
from collections.abc import Awaitable
from pathlib import Path
from typing import Final
from uuid import uuid4

from msgspec.structs import replace

import shoal
from shoal.store.api import Store
from shoal.store.common.imports import Batch, OriginalVersion, Removals
from shoal.types import EventFilter, SubscriptionType
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.rows import Row, check_count, compared
from shoal_host.bench.harness.workload import fill
from shoal_host.bench.scenarios.costs.orders import SHOPS, TYPES, fill_orders

_GAP: Final = 300_000_000
_ROWS: Final = {
    "types": ("a read of 60 types", "a read of all"),
    "tags": ("a read of any of 60 tags", "a read of all"),
    "pattern": ("a read of order-* in pages of 100", "no pattern"),
    "subscription": ("a subscription to 60 types", "a subscription to all"),
    "gap": (f"a read by pattern across {_GAP:,} skipped positions", "no pattern"),
}


async def rows(bench: Bench) -> list[Row]:
    """Measure each filter in an embedded store."""
    phases = await bench.run_phases(dict[str, tuple[float, float]], costs_us, bench.sizes.catch_up_events)
    return [
        compared(
            f"filter-{name}", f"CPU time of {what}", "µs/event", [each[name] for each in phases], against
        )
        for name, (what, against) in _ROWS.items()
    ]


async def costs_us(directory: str, events: int) -> dict[str, tuple[float, float]]:
    """Return the CPU time for each event, with each filter and without it. Runs in a child process."""

    async def cost(work: Awaitable[int]) -> float:
        began = time.process_time()
        check_count("read", await work, events)
        return (time.process_time() - began) * 1e6 / events

    async def pair(store: Store, selection: EventFilter, page: int) -> tuple[float, float]:
        return await cost(_read(store, selection, page)), await cost(_read(store, EventFilter(), page))

    await fill_orders(Path(directory, "orders"), events)
    async with shoal.open(data_dir=Path(directory, "orders")) as store:
        await _read(store, EventFilter(), 1_000)  # This warms the caches.
        costs = {
            "types": await pair(store, EventFilter(types=TYPES), 1_000),
            "tags": await pair(store, EventFilter(tags=SHOPS), 1_000),
            "pattern": await pair(store, EventFilter(stream_pattern="order-*"), 100),
            "subscription": (
                await cost(_consume(store, "event_type", [*TYPES])),
                await cost(_consume(store, "all", None)),
            ),
        }
    async with shoal.open(data_dir=Path(directory, "imported")) as store:
        await fill(store, "air-1", events // 2)
        last = await store.streams.read_event("air-1", 0)
        removals = Removals({"air-2": OriginalVersion(_GAP, shortened=True)})
        await store.imports.append_batch(Batch([replace(last, stream_id="air-2")], removals=removals))
        await fill(store, "air-3", events - events // 2 - 1)
    async with shoal.open(data_dir=Path(directory, "imported")) as store:
        return costs | {"gap": await pair(store, EventFilter(stream_pattern="air-*"), 1_000)}


async def _read(store: Store, selection: EventFilter, count: int) -> int:
    seen = after = 0
    while True:
        page = await store.streams.read_events(selection, after, count, allow_removed=True)
        seen += len(page.events)
        after = page.next
        if after >= page.head:
            return seen


async def _consume(store: Store, kind: SubscriptionType, selector: list[str] | None) -> int:
    name = uuid4().hex
    await store.subscriptions.create(kind, selector, name)
    seen = 0
    while batch := await store.subscriptions.pull(name, 100):
        await store.subscriptions.ack_leases(name, [each.lease for each in batch])
        seen += len(batch)
    return seen
