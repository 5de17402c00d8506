"""Tests that an output to another shoal node delivers each event once and in order, despite crashes and outages."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, suppress
from itertools import count
from random import Random

import aiohttp
import pytest

from shoal.features.connectors.outputs import engine
from shoal_host.lab.proxy import Direction, Proxy
from tests.support.fakes.output_target import set_output, until_status
from tests.support.fixtures.http_node import HttpNode, running_node
from tests.support.processes.shoald import Shoald, all_events
from tests.support.released.cluster import cluster
from tests.support.simulation.seeds import FIRST_SEED, quick_first


@pytest.mark.parametrize(("sites", "rounds"), quick_first([(3, 8), (10, 60)]))
async def test_many_nodes_feed_one_while_links_are_cut(sites, rounds, tmp_path, monkeypatch):
    for name in ("OUTAGE_RETRY_S", "LINGER_S"):
        monkeypatch.setattr(engine, name, 0.005)
    random, numbers = Random(FIRST_SEED), count()
    async with AsyncExitStack() as stack:
        central = await stack.enter_async_context(running_node(tmp_path / "central"))
        links = []
        for site in range(sites):
            directions = Direction(), Direction()
            proxy = Proxy(*central.address, *directions)
            await proxy.start()
            stack.push_async_callback(proxy.close)
            node = await stack.enter_async_context(running_node(tmp_path / f"site{site}"))
            await set_output(node, f"shoal+http://{proxy.address}", prefix=f"{site}/")
            links.append((node, proxy, directions))
        for _ in range(rounds):
            for node, proxy, directions in links:
                # Cut one direction only. If it is the return path, a batch is stored but its response is lost.
                if random.random() < 0.4:
                    random.choice(directions).cut()
                elif random.random() < 0.6:
                    mend(proxy, directions)
                await node.append(random.choice("abc"), *(next(numbers) for _ in range(random.randint(1, 9))))
        for _, proxy, directions in links:
            mend(proxy, directions)
        for site, (node, _, _) in enumerate(links):
            await until_status(node, lag=0, parked=0)
            arrived = await all_events(central.session, central.url)
            assert kept([each for each in arrived if each["stream_id"].startswith(f"{site}/")]) == kept(
                await all_events(node.session, node.url)
            )


def mend(proxy: Proxy, directions: tuple[Direction, Direction]) -> None:
    proxy.drop()
    for direction in directions:
        direction.heal()


def kept(events: list[dict]) -> list[tuple]:
    return [
        (each["event_id"], each.get("clock_time", each["timestamp"]), each["version"], each["data"])
        for each in events
    ]


@pytest.mark.slow
async def test_the_leader_and_the_target_are_killed_at_random_moments(tmp_path):
    random, target = Random(FIRST_SEED), Shoald(tmp_path / "target")
    async with AsyncExitStack() as stack:
        stack.push_async_callback(target.close)
        await target.start()
        members = await stack.enter_async_context(cluster(tmp_path, None))
        session = await stack.enter_async_context(aiohttp.ClientSession())
        nodes = [HttpNode(member.url, session) for member in members]
        await set_output(nodes[0], f"shoal+{target.url}")

        async def write() -> None:
            for number in count():
                with suppress(aiohttp.ClientError):
                    await nodes[number % 3].append(f"s{number % 7}", *range(20))
                await asyncio.sleep(0.02)

        writing = asyncio.create_task(write())
        try:
            for turn in range(6):
                await asyncio.sleep(random.uniform(0.3, 1.2))
                leaders = [member.node for member in members if await member.get_json("/readyz?leader=true")]
                victim = leaders[0] if leaders and turn % 2 else target
                await victim.kill9()
                await victim.start()
        finally:
            writing.cancel()
            await asyncio.wait([writing])
        await nodes[0].append("last", 1)
        await until_status(nodes[0], lag=0, parked=0)
        sent = kept(await all_events(session, nodes[0].url))
        assert len(sent) > 100
        assert kept(await all_events(session, target.url)) == sent
