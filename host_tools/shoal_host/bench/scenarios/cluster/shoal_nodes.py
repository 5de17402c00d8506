"""A three-node `shoald` cluster on loopback, with loads over plain HTTP and through `shoal.connect`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING

from shoal.errors import ShoalError
from shoal.types import NO_STREAM
from shoal_host.bench.harness.load import Append, Load, drive
from shoal_host.bench.harness.processes import JobFailed, on_best_loop
from shoal_host.bench.harness.workload import new_events
from shoal_host.local.children import discard
from shoal_host.local.cluster_layout import Place, places_on_free_ports

if TYPE_CHECKING:
    from shoal.client import RemoteStore
    from shoal_host.local.cluster import LocalCluster


async def places(directory: Path) -> list[Place]:
    """Lay out three nodes below `directory`."""
    return await asyncio.to_thread(places_on_free_ports, directory, ("n1", "n2", "n3"))


@asynccontextmanager
async def boards(where: list[Place]) -> AsyncIterator[LocalCluster]:
    """Run the boards, with an elected leader and their store, for the duration of the block. Raises JobFailed."""
    from shoal_host.local.cluster import LocalCluster

    running = LocalCluster(where, discard)
    try:
        await running.start()
        await running.until_led()
        yield running
    except ShoalError as error:
        raise JobFailed(" ".join(str(error).split())) from error
    finally:
        await running.stop()


def ports_of(where: list[Place]) -> list[int]:
    """Where HTTP listens."""
    return [int(place.listen.rpartition(":")[2]) for place in where]


@on_best_loop
async def run_connect(urls: list[str], clients: int, seconds: float, prefix: str) -> Load:
    """Job: a `shoal.connect` for each writer, each given one board, appends to a stream of its own."""
    import shoal

    async with AsyncExitStack() as stack:
        stores = [
            await stack.enter_async_context(shoal.connect(urls[number % len(urls)]))
            for number in range(clients)
        ]
        return await drive([writer(store, f"{prefix}-{at}") for at, store in enumerate(stores)], seconds)


def writer(store: RemoteStore, stream_id: str, answered: Callable[[], None] | None = None) -> Append:
    """Appends single events, each with the version that the last answer gave."""
    numbers, version = count(), NO_STREAM

    async def append() -> None:
        nonlocal version
        version = int(await store.streams.append(stream_id, version, new_events(next(numbers), 1)))
        if answered is not None:
            answered()

    return append
