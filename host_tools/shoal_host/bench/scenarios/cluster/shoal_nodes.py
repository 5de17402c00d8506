"""Runs a three-node `shoald` cluster on loopback, and generates load on it through `shoal.connect`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import shoal
from shoal.errors import ShoalError
from shoal_host.bench.harness.load import WRITERS, Load, drive
from shoal_host.bench.harness.processes import JobFailed, on_best_loop
from shoal_host.bench.harness.workload import writer
from shoal_host.local.children import discard
from shoal_host.local.cluster import LocalCluster
from shoal_host.local.cluster_layout import Options, Place, cluster_options, places_on_free_ports


async def places(directory: Path) -> list[Place]:
    """Choose free ports, and directories below `directory`, for three nodes."""
    return await asyncio.to_thread(places_on_free_ports, directory, ("n1", "n2", "n3"))


@asynccontextmanager
async def running_cluster(
    layout: list[Place], options: Options = cluster_options
) -> AsyncIterator[LocalCluster]:
    """Start the nodes, wait for a leader, and stop the nodes when the `with` block ends. Raises JobFailed."""
    running = LocalCluster(layout, discard, options)
    try:
        await running.start()
        await running.until_leader_elected()
        yield running
    except ShoalError as error:
        raise JobFailed(" ".join(str(error).split())) from error
    finally:
        await running.stop()


def ports_of(layout: list[Place]) -> list[int]:
    """The HTTP ports of the nodes."""
    return [int(place.listen.rpartition(":")[2]) for place in layout]


@on_best_loop
async def run_connect(ports: list[int], clients: int, seconds: float, prefix: str) -> Load:
    """Spread the writers over `clients` shoal clients, each given one node's URL. Runs in a child process."""
    async with AsyncExitStack() as stack:
        urls = [f"http://127.0.0.1:{ports[number % len(ports)]}" for number in range(clients)]
        stores = [await stack.enter_async_context(shoal.connect(url)) for url in urls]
        return await drive([writer(stores[at % clients], f"{prefix}-{at}") for at in range(WRITERS)], seconds)
