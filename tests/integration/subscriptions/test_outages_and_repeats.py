"""Consumers that stop while their node is away, and pulls that arrive twice."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest

import shoal
from shoal.errors import Unavailable
from tests.support.fixtures.http_node import running_node
from tests.support.waiting import eventually


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 4])
async def test_an_idle_consumer_stops_without_an_error_and_without_waiting_for_its_node(tmp_path, workers):
    async with AsyncExitStack() as serving:
        node, outages = await serving.enter_async_context(running_node(tmp_path)), []
        async with (
            shoal.connect(node.url, timeout_ms=3_600_000, on_tail=outages.append) as store,
            store.subscriptions.subscribe("all", None, "own", pool_size=workers) as consumer,
        ):
            running = asyncio.create_task(consumer.run(lambda _: asyncio.sleep(0)))
            await serving.aclose()
            await eventually(lambda: outages)
            consumer.stop()
            await running
    assert isinstance(outages[0], Unavailable)


@pytest.mark.slow
async def test_an_acknowledgement_that_cannot_be_sent_is_still_an_error(tmp_path):
    async with AsyncExitStack() as serving:
        node = await serving.enter_async_context(running_node(tmp_path))
        await node.append("s", 1)

        async def consume():
            async with (
                shoal.connect(node.url) as store,
                store.subscriptions.subscribe("all", None, "own") as consumer,
            ):
                event = await anext(consumer)
                await serving.aclose()
                consumer.stop()
                await consumer.ack(event)

        with pytest.raises(Unavailable):
            await consume()


async def test_a_repeated_pull_leases_no_other_events(tmp_path):
    async def pull(key):
        body = {"consumer": "c", "count": 9, "wait_ms": 0}
        reply = await node.call("POST", "/v1/subscriptions/own/pull", body, headers={"Shoal-Pull-Id": key})
        return {each["position"]: each["lease"] for each in reply.json["events"]}

    async with running_node(tmp_path) as node, shoal.connect(node.url) as store:
        await store.subscriptions.create("all", None, "own", ordered=False)
        assert await pull("a") == {}
        await node.append("s", 1, 2)
        first = await pull("a")
        assert [*first] == [1, 2]
        await node.append("s", 3)
        assert await pull("a") == first
        await store.subscriptions.ack_leases("own", [*first.values()])
        assert [*await pull("b")] == [3]
        await node.append("s", 4)
        assert await pull("a") == {}
        assert [*await pull("c")] == [4]
