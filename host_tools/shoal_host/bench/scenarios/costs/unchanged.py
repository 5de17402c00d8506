"""Measures two questions whose answer is that nothing has changed, or that nothing is due."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import aiohttp
import psutil

import shoal
from shoal.config import Config, StorageConfig
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.meters import spent_ms
from shoal_host.bench.harness.processes import shoald
from shoal_host.bench.harness.rows import Row, compared
from shoal_host.bench.harness.workload import COMMON_TYPE, SENSORS, payload
from shoal_host.bench.scenarios.costs.orders import ORDER_EVENTS, fill_orders

_READINGS: Final = 100
_REQUESTS: Final = 20


async def rows(bench: Bench) -> list[Row]:
    """Measure repeated latest values, and the setting of a policy that removes nothing."""
    orders = bench.sizes.catch_up_events // ORDER_EVENTS
    latest = await bench.run_phases(tuple[float, float], latest_ms)
    read = await bench.run_job(tuple[float, float], policy_bytes, orders)
    values = f"CPU time of the latest values of {len(SENSORS)} sensors, repeated"
    policy = f"read to set a policy over {orders:,} orders, with a small cache"
    return [
        compared("unchanged-latest", values, "ms", latest, "a list of their streams"),
        compared("unchanged-policy", policy, "bytes/order", [read], "the size of an order"),
    ]


async def latest_ms(directory: str) -> tuple[float, float]:
    """Return the node's CPU time for the latest values, and for a list of the streams. Runs in a child process."""

    async def get(path: str) -> None:
        for _ in range(_REQUESTS):
            async with session.get(path) as response:
                await response.read()

    async with (
        shoald(Path(directory, "data")) as node,
        shoal.connect(node.url) as store,
        aiohttp.ClientSession(node.url, raise_for_status=True) as session,
    ):
        readings = [shoal.NewEvent(COMMON_TYPE, payload(number)) for number in range(_READINGS)]
        await store.streams.append_many(
            [shoal.StreamWrite(name, shoal.NO_STREAM, readings) for name in SENSORS]
        )
        await get("/v1/latest")
        values = await spent_ms(node, get("/v1/latest"))
        return values / _REQUESTS, await spent_ms(node, get("/v1/streams")) / _REQUESTS


async def policy_bytes(directory: str, orders: int) -> tuple[float, float]:
    """Return the bytes that are read for each order, and those that it takes. Runs in a child process."""
    data_dir = Path(directory)
    await fill_orders(data_dir, orders * ORDER_EVENTS)
    config = Config(storage=StorageConfig(cache_bytes=256 * 1024))
    async with shoal.open(data_dir=data_dir, config=config) as store:
        store.retention.stop_timer()
        before = psutil.Process().io_counters().read_chars
        await store.retention.set("order-*", max_age_ms=86_400_000, max_count=100, max_bytes=1_000_000)
        read = psutil.Process().io_counters().read_chars - before
    return read / orders, _database_bytes(data_dir) / orders


def _database_bytes(data_dir: Path) -> int:
    (path,) = data_dir.glob("db/g*/main-*.db")
    return path.stat().st_size
