"""Tests that no acknowledged event is lost if nodes fail during JetStream log compaction.

The tests kill node processes that are copying their databases to NATS. They also pause nodes while old log entries are
purged.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
from functools import partial
from pathlib import Path
from random import Random

import nats
import pytest

import shoal
from shoal.errors import Unavailable
from shoal.jetstream.names import Names
from shoal.types import ANY_VERSION, NewEvent
from shoal_host.local.cluster import LocalCluster
from shoal_host.local.cluster_layout import places_on_free_ports
from tests.support.servers.nats import nats_servers
from tests.support.simulation.seeds import FIRST_SEED
from tests.support.waiting import eventually

KILLS = 3


async def write(urls: list[str], acknowledged: list[int]) -> None:
    """Append until cancelled. An append that fails is not repeated."""
    async with shoal.connect(*urls) as store:
        for number in range(10**9):
            try:
                await store.streams.append("s", ANY_VERSION, [NewEvent("e", [number, "x" * 5_000])])
            except Unavailable:
                continue
            acknowledged.append(number)
            await asyncio.sleep(0.01)


async def until_purged(urls: list[str]) -> None:
    """Wait until the log has lost its next entry. The nodes' own lines about copies are rate limited."""
    async with await nats.connect([*urls]) as client:
        info = partial(client.jsm(timeout=1).stream_info, Names("default").stream)
        # Without a leader, a server may respond with an outdated state.
        before = await eventually(info, lambda found: found.cluster.leader, ignoring=nats.errors.Error)
        following = before.state.last_seq + 1
        await eventually(info, lambda found: found.state.first_seq > following, ignoring=nats.errors.Error)


@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_nodes_that_are_killed_while_they_copy_come_back_with_everything(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SHOAL_NATS_COPY_AFTER_BYTES", "1")
    random, lines, acknowledged = Random(FIRST_SEED), list[str](), list[int]()
    places = await asyncio.to_thread(places_on_free_ports, tmp_path, ["n1", "n2", "n3"])

    def logged(words: str) -> int:
        return sum(words in line for line in lines)

    with nats_servers(tmp_path / "nats", 3) as servers:
        cluster = LocalCluster(places, lines.append, servers.node_options)
        await cluster.start()
        writing = asyncio.ensure_future(write([place.url for place in places], acknowledged))
        try:
            for _ in range(KILLS):
                leader = int((await cluster.until_leader_elected())[1:]) - 1
                await eventually((places[leader].data_dir / "copy").exists)
                await asyncio.sleep(random.uniform(0, 0.4))
                await cluster.kill(leader)
                shutil.rmtree(places[leader].data_dir)
                await cluster.restart(leader)

            paused = cluster.nodes[int((await cluster.until_leader_elected())[1:]) % 3].child.process.pid
            os.kill(paused, signal.SIGSTOP)
            servers.kill()  # Restart NATS to discard the entries that it buffers for the paused node.
            servers.start()
            downloads = logged("downloading the databases")
            await until_purged(servers.urls)
            os.kill(paused, signal.SIGCONT)
            assert not writing.done()
            writing.cancel()
            await asyncio.wait({writing})

            await eventually(lambda: logged("downloading the databases") > downloads)
            await cluster.until_leader_elected()
            for place in places:
                async with shoal.connect(place.url, timeout_ms=30_000) as store:
                    read = await store.streams.read("s", count=10_000, consistency="linearizable")
                assert {event.data[0] for event in read} >= set(acknowledged) != set()
        finally:
            writing.cancel()
            await cluster.stop()
            print(*lines, sep="\n")  # noqa: T201 - pytest shows the logs after a failure
