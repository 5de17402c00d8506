"""The active consumer keeps its turn across a change of leader, through the public client."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from types import SimpleNamespace

import pytest

import shoal
from shoal.base.futures import cancel_and_wait
from shoal.client.http_messages import Response
from shoal.client.subscriptions.consumer_requests import ConsumerRequests, _Known
from shoal.errors import AlreadyExists
from shoal.model.capabilities import ACTIVE_CONSUMER
from shoal.model.delivery import consumers
from shoal.testing.clock import FakeClock
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.consumers import append
from tests.support.fixtures.http_node import running_node
from tests.support.waiting import containing, eventually

ONE = "/v1/subscriptions/s"
ACTIVE = "küche 100%"


@pytest.fixture
async def cluster(tmp_path, monkeypatch):
    async with in_process_cluster(tmp_path, monkeypatch) as made:
        yield made


def connect(cluster):
    return shoal.connect(*(member.http.url for member in cluster.up.values()), timeout_ms=30_000)


@asynccontextmanager
async def busy_consumer_and_standby(cluster):
    """Yield the store, the active consumer with its event in progress, and the standby's wait for its first event."""
    async with AsyncExitStack() as stack:
        stores = [await stack.enter_async_context(connect(cluster)) for _ in range(2)]
        await append(stores[0], 1)
        active, standby = (
            store.subscriptions.subscribe("all", None, "s", consumer=name, ordered=True)
            for store, name in zip(stores, (ACTIVE, "standby"), strict=True)
        )
        event = await anext(await stack.enter_async_context(active))
        waiting = asyncio.create_task(anext(await stack.enter_async_context(standby)))
        stack.push_async_callback(cancel_and_wait, waiting)
        known = stores[1].subscriptions._requests._running
        await eventually(lambda: known and known["s", "standby"].headers)
        yield stores[0], active, event, waiting


@pytest.mark.sampled
@pytest.mark.parametrize("how", ["stop", "transfer"])
async def test_a_busy_consumer_keeps_its_turn(cluster, how):
    leader = await cluster.grow()
    async with busy_consumer_and_standby(cluster) as (store, active, event, standby):
        await (cluster.stop("n1") if how == "stop" else leader.change("transfer-leader", node_id="n2"))
        await append(store, 2)
        stats = await eventually(
            lambda: store.subscriptions.stats("s"), lambda stats: "standby" in stats.consumers
        )
        assert stats.consumers == [ACTIVE, "standby"]
        await active.ack(event)
        await active.flush()
        assert (await anext(active)).position == 2
        assert not standby.done()


@pytest.mark.slow
async def test_the_standby_takes_over_from_a_consumer_that_does_not_return(cluster, monkeypatch):
    monkeypatch.setattr(consumers, "RETURN_MS", 300)
    await cluster.grow()
    async with busy_consumer_and_standby(cluster) as (_, active, _, standby):
        await cluster.stop("n1")
        await cancel_and_wait(active._keep_alive_task)
        assert (await asyncio.wait_for(standby, 20)).position == 1


@pytest.mark.slow
async def test_a_follower_forwards_what_the_standby_remembers_and_keep_alives_end_with_the_leadership(
    cluster,
):
    leader = await cluster.grow()
    await leader.http.call("PUT", ONE, {"type": "all"})
    await leader.http.append("orders", 1)
    attending = asyncio.create_task(
        leader.http.call("POST", f"{ONE}/attend", {"consumer": "a", "wait_ms": 60_000})
    )
    await eventually(lambda: leader.node.node.store("main").subscriptions._dispatchers, containing("s"))
    await leader.change("transfer-leader", node_id="n2")
    assert (await asyncio.wait_for(attending, 20)).json == {"active": None}
    await cluster.leader()
    pulled = await leader.http.call("POST", f"{ONE}/pull", {"consumer": "b"}, headers={ACTIVE_CONSUMER: "a"})
    assert pulled.json == {"events": []}


@pytest.mark.slow
@pytest.mark.parametrize(("through", "active"), [("n2", "a"), ("n1", None)])
async def test_only_a_direct_keep_alive_that_breaks_proves_an_exit(cluster, monkeypatch, through, active):
    monkeypatch.setattr("shoal.store.subscriptions.keep_alives.DOUBT_S", 60)
    leader = await cluster.grow()
    await leader.http.call("PUT", ONE, {"type": "all"})
    await leader.http.call("POST", f"{ONE}/pull", {"consumer": "a"})
    body = {"consumer": "a", "wait_ms": 60_000}
    attending = asyncio.create_task(cluster.up[through].http.call("POST", f"{ONE}/attend", body))
    dispatcher = leader.node.node.store("main").subscriptions._dispatchers["s"]
    await eventually(lambda: dispatcher._keep_alives.open)
    await cancel_and_wait(attending)
    await eventually(lambda: not dispatcher._keep_alives.open)
    assert dispatcher.delivery.consumers.active() == active


@pytest.mark.slow
async def test_two_programs_with_one_name_are_told(cluster):
    async def consume():
        async with (
            connect(cluster) as store,
            store.subscriptions.subscribe("all", None, "s", consumer="me") as one,
        ):
            await anext(one)

    await cluster.grow()
    both = [asyncio.create_task(consume()) for _ in range(2)]
    done, _ = await asyncio.wait(both, timeout=20, return_when=asyncio.FIRST_COMPLETED)
    await cancel_and_wait(*both)
    assert [type(each.exception()) for each in done] == [AlreadyExists]


@pytest.mark.slow
async def test_a_single_node_does_not_wait_for_a_former_consumer(tmp_path):
    async with running_node(tmp_path) as node:
        await node.call("PUT", ONE, {"type": "all"})
        await node.append("orders", 1)
    async with running_node(tmp_path) as node:
        assert (await node.call("POST", f"{ONE}/pull", {}, headers={ACTIVE_CONSUMER: "%00"})).status == 400
        pulled = await node.call("POST", f"{ONE}/pull", {"consumer": "b"}, headers={ACTIVE_CONSUMER: "a"})
    assert len(pulled.json["events"]) == 1


async def test_a_pull_that_is_retried_names_the_consumer_that_was_seen_while_it_waited():
    async def call(request):
        known.see_active("other")
        assert request.headers[ACTIVE_CONSUMER] == "other"
        return Response(200, {}, b'{"events": []}')

    requests = ConsumerRequests(
        SimpleNamespace(call=call, traffic=None, options=SimpleNamespace(clock=FakeClock(), attempt_ms=1))
    )
    known = requests._running["s", "standby"] = _Known()
    assert await requests.pull("s", {"consumer": "standby", "wait_ms": 0}) == []
