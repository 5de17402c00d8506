"""Breaks connections to a real NATS server while they are in use, on asyncio and on uvloop, which fail differently."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from itertools import count, product
from pathlib import Path
from typing import Any

import pytest
from nats import errors

from shoal.jetstream.client import CheckingClient
from shoal.jetstream.service import JetStreamNode
from tests.support.servers.jetstream_cluster import Replica, jetstream_cluster
from tests.support.servers.nats import shared_nats
from tests.support.servers.nats_connection import connected
from tests.support.waiting import eventually


@pytest.fixture(params=["asyncio", "uvloop"])
def runner(request: pytest.FixtureRequest) -> Iterator[asyncio.Runner]:
    module = pytest.importorskip(request.param, reason="this platform or Python does not install uvloop")
    shared_nats()
    with asyncio.Runner(loop_factory=module.new_event_loop) as made:
        yield made


def cut(client: CheckingClient) -> None:
    """Close the transport as the event loop does when it meets a reset. nats-py notices that a few turns later."""
    client._socket.close()


async def until_reconnected(client: CheckingClient, reconnects: int) -> None:
    await eventually(lambda: client.stats["reconnects"] > reconnects and client.is_connected)


@pytest.mark.slow
def test_a_call_on_a_broken_connection_raises_only_errors_of_the_library(runner: asyncio.Runner) -> None:
    async def check() -> None:
        async with connected(shared_nats().urls) as connection:
            client = connection.client
            calls = (
                lambda: client.publish("anything"),
                lambda: client.request("anything", timeout=0.05),
                lambda: client.subscribe("anything.else"),
                lambda: client.flush(0.05),
            )
            for call, turns in product(calls, range(3)):
                reconnects = client.stats["reconnects"]
                cut(client)
                await client.publish("waits.to.be.written")
                for _ in range(turns):
                    await asyncio.sleep(0)
                with suppress(errors.Error):
                    await call()
                await until_reconnected(client, reconnects)
            assert "error" not in await connection.api("INFO")

    runner.run(check())


def test_a_connection_that_breaks_during_the_login_is_tried_again(
    runner: asyncio.Runner, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check() -> None:
        async with connected(shared_nats().urls) as connection:
            client = connection.client
            prepare, logins = client._prepare_login, count()

            async def break_first_login(greeting: dict[str, Any]) -> None:
                await prepare(greeting)
                if not next(logins):
                    cut(client)
                    await asyncio.sleep(0)

            monkeypatch.setattr(client, "_prepare_login", break_first_login)
            cut(client)
            await until_reconnected(client, 0)
            assert next(logins) == 2

    runner.run(check())


async def test_requests_during_an_outage_leave_nothing_behind() -> None:
    async with connected(shared_nats().urls) as connection:
        client = connection.client
        await connection.api("INFO")
        await client.force_reconnect()
        for _ in range(3):
            with pytest.raises(errors.Error):
                await client.request("anything")
        await eventually(lambda: not client._resp_map)


@pytest.mark.slow
def test_nodes_keep_running_and_store_each_event_once(runner: asyncio.Runner, tmp_path: Path) -> None:
    acknowledged: list[int] = []
    numbers = count()

    async def keep_appending(replica: Replica, done: asyncio.Event) -> None:
        while not done.is_set():
            number = next(numbers)
            if (await replica.http.append("s", number)).status == 201:
                acknowledged.append(number)
            await asyncio.sleep(0.02)

    async def break_during_a_write(node: JetStreamNode) -> None:
        client = node._connection.client
        reconnects = client.stats["reconnects"]
        cut(client)
        await client.publish("waits.to.be.written")
        node.peers.announce()
        await until_reconnected(client, reconnects)
        before = len(acknowledged)
        await eventually(lambda: len(acknowledged) > before + 2 or has_failed())

    def has_failed() -> bool:
        return any(replica.node.node.failed.done() for replica in replicas)

    async def check() -> None:
        async with jetstream_cluster(tmp_path) as cluster, asyncio.TaskGroup() as group:
            replicas.extend(await cluster.grow(2))
            done = asyncio.Event()
            writers = [group.create_task(keep_appending(replica, done)) for replica in replicas]
            for replica in replicas * 3:
                await break_during_a_write(replica.node)
                assert not has_failed()
            done.set()
            await asyncio.gather(*writers)
            for replica in replicas:
                await eventually(lambda replica=replica: replica.node.why_unavailable() is None)
                stored = await replica.data()
                assert set(acknowledged) <= set(stored)
                assert len(set(stored)) == len(stored)

    replicas: list[Replica] = []
    runner.run(check())
