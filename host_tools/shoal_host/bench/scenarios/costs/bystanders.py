"""Measures what tails, subscriptions and alarms add to a write that does not concern them."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

import aiohttp

import shoal
from shoal.store.api import Store
from shoal.types import ANY_VERSION, NewEvent, StreamWrite
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.meters import spent_ms, until_idle
from shoal_host.bench.harness.processes import Node, shoald
from shoal_host.bench.harness.rows import Row, compared
from shoal_host.bench.harness.workload import writer
from shoal_host.bench.scenarios.costs.orders import ORDER_EVENTS, fill_orders, order_id

_MANY: Final = 500
_WRITES: Final = 100
_SENSORS: Final = 250
_HISTORY: Final = 40
_CHECKED_S: Final = 1.2
"""An alarm has looked at new readings after this time."""
_ROWS: Final = {
    "tails": (f"an append beside {_MANY} idle tails", "no tails"),
    "subscriptions": (f"a delete beside {_MANY} subscriptions that are behind", "no subscriptions"),
    "alarm": (f"a reading from each of {_SENSORS} sensors under an `unchanged` alarm, after a cut", "no cut"),
}


async def rows(bench: Bench) -> list[Row]:
    """Measure the node's CPU time for each write."""
    phases = await bench.run_phases(dict[str, tuple[float, float]], costs_ms)
    return [
        compared(f"bystanders-{name}", f"CPU time of {what}", "ms", [each[name] for each in phases], against)
        for name, (what, against) in _ROWS.items()
    ]


async def costs_ms(directory: str) -> dict[str, tuple[float, float]]:
    """Return the cost of each write with its bystanders, and without them. Runs in a child process."""
    data_dir = Path(directory, "data")
    await fill_orders(data_dir, ORDER_EVENTS * (_MANY + 3 * _WRITES))
    async with shoald(data_dir) as node, shoal.connect(node.url) as store:
        return {
            "tails": await _appends(node, store),
            "alarm": await _readings(node, store),
            "subscriptions": await _deletes(node, store),
        }


async def _appends(node: Node, store: Store) -> tuple[float, float]:
    append = writer(store, "busy")

    async def repeat() -> None:
        for _ in range(_WRITES):
            await append()

    await repeat()
    alone = await spent_ms(node, repeat())
    async with AsyncExitStack() as stack:
        session = aiohttp.ClientSession(
            node.url, connector=aiohttp.TCPConnector(limit=0), raise_for_status=True
        )
        await stack.enter_async_context(session)
        for number in range(_MANY):
            path = f"/v1/streams/quiet-{number}" if number % 2 else f"/v1/events?tags=user:{number}"
            tail = await stack.enter_async_context(session.get(path, headers={"Accept": "text/event-stream"}))
            await tail.content.readuntil(b"caught-up")
        return await spent_ms(node, repeat()) / _WRITES, alone / _WRITES


async def _deletes(node: Node, store: Store) -> tuple[float, float]:
    async def delete(turn: int) -> None:
        for number in range(_WRITES):
            await store.streams.delete(order_id(_MANY + turn * _WRITES + number))

    await delete(0)
    alone = await spent_ms(node, delete(1))
    for number in range(_MANY):
        await store.subscriptions.create("tags", [f"customer:{number}"], f"customer-{number}")
    return await spent_ms(node, delete(2)) / _WRITES, alone / _WRITES


async def _readings(node: Node, store: Store) -> tuple[float, float]:
    async def report() -> None:
        reading = [NewEvent("measured", {"level": 5.5})]
        await store.streams.append_many(
            [StreamWrite(f"tank-{n}", ANY_VERSION, reading) for n in range(_SENSORS)]
        )

    async def judged() -> None:
        await report()
        await asyncio.sleep(_CHECKED_S)
        await until_idle(node, _CHECKED_S)

    async def after_cut() -> None:
        await store.streams.scavenge("tank-0", keep_versions=_HISTORY, require_snapshot=False)
        await judged()

    for _ in range(_HISTORY):
        await report()
    condition = {"kind": "unchanged", "stream": "tank-*", "field": "level"}
    async with aiohttp.ClientSession(node.url, raise_for_status=True) as session:
        rule = {"condition": condition, "for_ms": 36_000_000, "notify": ["none"]}
        (await session.put("/v1/alarms/tanks", json=rule)).release()
        await judged()
        await judged()
        without = await spent_ms(node, judged())
        cost = await spent_ms(node, after_cut())
        (await session.delete("/v1/alarms/tanks")).release()
    return cost, without
