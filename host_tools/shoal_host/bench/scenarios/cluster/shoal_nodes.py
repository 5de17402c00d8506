"""Runs a three-node `shoald` cluster on loopback, and generates load on it through `shoal.connect`."""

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
from shoal_host.local.cluster_layout import Options, Place, cluster_options, places_on_free_ports

if TYPE_CHECKING:
    from shoal.client import RemoteStore
    from shoal_host.local.cluster import LocalCluster


async def places(directory: Path) -> list[Place]:
    """Choose free ports, and directories below `directory`, for three nodes."""
    return await asyncio.to_thread(places_on_free_ports, directory, ("n1", "n2", "n3"))


@asynccontextmanager
async def running_cluster(
    layout: list[Place], options: Options = cluster_options
) -> AsyncIterator[LocalCluster]:
    """Start the nodes, wait for a leader, and stop the nodes when the `with` block ends. Raises JobFailed."""
    from shoal_host.local.cluster import LocalCluster

    running = LocalCluster(layout, discard, options)
    try:
        await running.start()
        await running.until_led()
        yield running
    except ShoalError as error:
        raise JobFailed(" ".join(str(error).split())) from error
    finally:
        await running.stop()


def ports_of(layout: list[Place]) -> list[int]:
    """The HTTP ports of the nodes."""
    return [int(place.listen.rpartition(":")[2]) for place in layout]


@on_best_loop
async def run_connect(urls: list[str], clients: int, seconds: float, prefix: str) -> Load:
    """Generate append load through `shoal.connect`, with one node and one stream per writer.

    Runs in a child process.
    """
    import shoal

    async with AsyncExitStack() as stack:
        stores = [
            await stack.enter_async_context(shoal.connect(urls[number % len(urls)]))
            for number in range(clients)
        ]
        return await drive([writer(store, f"{prefix}-{at}") for at, store in enumerate(stores)], seconds)


def writer(store: RemoteStore, stream_id: str, on_ack: Callable[[], None] | None = None) -> Append:
    """Return a function that appends one event, with the previous append's result as the expected version."""
    numbers, version = count(), NO_STREAM

    async def append() -> None:
        nonlocal version
        version = int(await store.streams.append(stream_id, version, new_events(next(numbers), 1)))
        if on_ack is not None:
            on_ack()

    return append
