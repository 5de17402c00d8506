"""Tests real nodes on a real NATS server: a paused leader, and the documented recovery from a lost NATS stream."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest

import shoal
from shoal.errors import Unavailable
from shoal.types import ANY_VERSION, NewEvent
from shoal_host.local.cluster import LocalCluster
from shoal_host.local.cluster_layout import places_on_free_ports
from shoal_host.local.nats_servers import NatsServers
from tests.support.fixtures.backups import back_up
from tests.support.fixtures.cli import run
from tests.support.fixtures.nodes import opened, small
from tests.support.servers.nats import nats_servers

pytestmark = pytest.mark.slow


async def append(url: str, number: int) -> None:
    async with shoal.connect(url, timeout_ms=30_000) as store:
        await store.streams.append("s", ANY_VERSION, [NewEvent("e", number)])


async def numbers(url: str) -> list[object]:
    async with shoal.connect(url, timeout_ms=30_000) as store:
        return [event.data for event in await store.streams.read("s", consistency="linearizable")]


@pytest.fixture
async def running(tmp_path: Path) -> AsyncIterator[tuple[LocalCluster, NatsServers]]:
    places = await asyncio.to_thread(places_on_free_ports, tmp_path, ["n1", "n2"])
    with nats_servers(tmp_path / "nats", 1) as servers:
        cluster = LocalCluster(places, print, servers.node_options)
        await cluster.start()
        try:
            yield cluster, servers
        finally:
            await cluster.stop()


async def test_a_paused_leader_serves_no_stale_read_when_it_resumes(
    running: tuple[LocalCluster, NatsServers],
) -> None:
    cluster, servers = running
    leader = int((await cluster.until_leader_elected())[1:]) - 1
    old, new = cluster.places[leader].url, cluster.places[1 - leader].url
    pid = cluster.nodes[leader].child.process.pid
    await append(old, 0)
    async with shoal.connect(old, timeout_ms=30_000) as store, shoal.connect(new) as other:
        await store.streams.read("s")
        os.kill(pid, signal.SIGSTOP)
        # Break the paused node's NATS connection, so that it cannot learn of the new leader before it handles the
        # reads.
        servers.kill()
        servers.start()
        while True:  # retry until the second node has become the leader
            with suppress(Unavailable):
                await other.streams.read("s", consistency="linearizable")
                break
        await append(new, 1)
        reads = asyncio.gather(*(store.streams.read("s", consistency=c) for c in ("linearizable", "leader")))
        await asyncio.sleep(0.2)  # the requests now wait in the paused node's sockets
        os.kill(pid, signal.SIGCONT)
        assert [[event.data for event in read] for read in await reads] == [[0, 1], [0, 1]]


async def test_a_lost_stream_is_restored_from_a_cache(
    running: tuple[LocalCluster, NatsServers], tmp_path: Path
) -> None:
    cluster, servers = running
    await cluster.until_leader_elected()
    await append(cluster.places[0].url, 0)
    outlasting = shoal.connect(cluster.places[0].url, timeout_ms=30_000)
    assert len(await outlasting.streams.read_all()) == 1
    await cluster.stop()
    servers.kill()
    shutil.rmtree(servers.servers[0].directory)
    servers.start()
    await asyncio.to_thread(servers.wait_ready)

    copy = shutil.copytree(cluster.places[0].data_dir, tmp_path / "rescued")
    cluster_id = (copy / "CACHE").read_text().strip()
    (copy / "CACHE").unlink()
    async with opened(small(copy)) as node:
        await back_up(node, tmp_path / "backup")
    options = (*servers.options, "--cluster-id", cluster_id)
    result = await asyncio.to_thread(run, "restore", str(tmp_path / "backup"), *options)
    assert result.exit_code == 0, result.output

    for place in cluster.places:
        shutil.rmtree(place.data_dir)
    await cluster.start()
    await cluster.until_leader_elected()
    await append(cluster.places[0].url, 1)
    assert await numbers(cluster.places[1].url) == [0, 1]
    async with outlasting:
        assert len(await outlasting.streams.read_all()) == 2
