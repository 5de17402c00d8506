"""Stores that are called from another event loop, whose waits are cancelled, or that are dropped without `close`."""

from __future__ import annotations

import asyncio
import gc
import threading

import psutil
import pytest

import shoal
import shoal.sync
from shoal import ANY_VERSION, EventFilter, NewEvent
from shoal.errors import DataDirLocked, InvalidRequest
from shoal.gateway import Gateway
from shoal.store.common import tails
from tests.support.fixtures.http_node import running_node
from tests.support.waiting import eventually

EVENT = [NewEvent("happened", 1)]
PARTS = {
    "streams": lambda store: store.streams,
    "method": lambda store: store.snapshots.load,
    "retention": lambda store: store.retention,
    "tail": lambda store: store.streams.tail(EventFilter()),
    "consumer": lambda store: store.subscriptions.subscribe("stream", "s", "ledger"),
}


@pytest.fixture
async def url(tmp_path):
    async with running_node(tmp_path / "board") as node:
        yield node.url


@pytest.fixture(params=["embedded", "remote"])
async def store(request, url, tmp_path):
    async with (
        shoal.open(data_dir=tmp_path / "own") if request.param == "embedded" else shoal.connect(url) as opened
    ):
        await opened.streams.append("s", ANY_VERSION, EVENT)
        yield opened


async def refused_on_another_loop(call):
    with pytest.raises(InvalidRequest, match="another event loop") as refusal:
        await asyncio.to_thread(asyncio.run, asyncio.wait_for(call, 10))
    assert refusal.value.outcome == "not-applied"


def connections_to(url):
    port = int(url.rpartition(":")[2])
    return [each for each in psutil.Process().net_connections() if each.raddr and each.raddr.port == port]


async def test_calls_from_another_loop_change_nothing(store):
    async with store.subscriptions.subscribe("stream", "s", "ledger") as consumer:
        event = await anext(consumer)
        for call in (
            store.streams.append("s", ANY_VERSION, EVENT),
            store.streams.delete("s"),
            store.streams.read("s"),
            store.snapshots.save("s", 0, {}),
            store.subscriptions.ack_leases("ledger", [event.lease]),
            store.subscriptions.unsubscribe("ledger"),
            store.retention.set("s", max_count=1),
            anext(store.streams.tail(EventFilter())),
            consumer.ack(event),
            store.close(),
        ):
            await refused_on_another_loop(call)
    assert await store.streams.append("s", 0, EVENT) == 1
    assert (await store.subscriptions.stats("ledger")).lag == 2


async def test_a_gateway_refuses_another_loop_and_keeps_serving(url):
    delivered = asyncio.Queue()
    async with Gateway(url) as gateway:
        await gateway.save_subscription("main", "stream", "s", "ledger", subscriber=delivered)
        await refused_on_another_loop(gateway.append_events("main", "s", EVENT))
        await refused_on_another_loop(gateway.close())
        await gateway.append_events("main", "s", -1, EVENT)
        assert (await delivered.get()).version == 0


async def test_a_tail_misses_nothing_wherever_its_waits_are_cancelled(store):
    tail, versions = store.streams.tail(EventFilter(), 0), []
    for turns in range(30):
        waiting = asyncio.ensure_future(anext(tail))
        for _ in range(turns % 10):
            await asyncio.sleep(0)
        waiting.cancel()
        await asyncio.wait([waiting])
        if not waiting.cancelled():
            versions.append(getattr(waiting.result(), "version", None))
        if turns % 3 == 0:
            await store.streams.append("s", ANY_VERSION, EVENT)
    while 10 not in versions:
        versions.append(getattr(await anext(tail), "version", None))
    await tail.aclose()
    assert [version for version in versions if version is not None] == list(range(11))


async def test_a_dropped_tail_stops_reading(store):
    def readers():
        # The task that closes an asynchronous generator has no code.
        codes = (getattr(task.get_coro(), "cr_code", None) for task in asyncio.all_tasks())
        return [code for code in codes if code is tails._serve.__code__]

    tail = store.streams.tail(EventFilter())
    await anext(tail)
    assert readers()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(anext(tail), 0.01)
    del tail
    gc.collect()
    await eventually(lambda: not readers())


@pytest.mark.sampled
@pytest.mark.parametrize("part", PARTS.values(), ids=PARTS)
def test_a_blocking_store_is_closed_with_its_last_part(tmp_path, part):
    kept = part(shoal.sync.open(data_dir=tmp_path))
    with pytest.raises(DataDirLocked):
        shoal.sync.open(data_dir=tmp_path)
    del kept
    shoal.sync.open(data_dir=tmp_path).close()


@pytest.mark.slow
@pytest.mark.parametrize("part", PARTS.values(), ids=PARTS)
async def test_an_awaited_store_is_closed_with_its_last_part(tmp_path, part):
    store = await shoal.open(data_dir=tmp_path)
    await store.streams.append("s", ANY_VERSION, EVENT)
    async with store.subscriptions.subscribe("stream", "s", "ledger") as consumer:
        await consumer.ack(await anext(consumer))
    kept, original = part(store), store.on_close.__self__.store("main")
    del store, consumer
    gc.collect()
    with pytest.raises(DataDirLocked):
        await shoal.open(data_dir=tmp_path)
    assert original._closing is None
    del kept
    gc.collect()
    await eventually(lambda: original._closing is not None)
    await original._closing
    await (await shoal.open(data_dir=tmp_path)).close()


@pytest.mark.slow
async def test_dropped_clients_leave_no_thread_and_no_connection(url):
    await shoal.connect(url).streams.append("s", ANY_VERSION, EVENT)
    before = set(threading.enumerate())
    await asyncio.to_thread(lambda: shoal.sync.connect(url).streams.append("s", 0, EVENT))
    await eventually(lambda: all(each.name != "shoal.sync" for each in set(threading.enumerate()) - before))
    async with asyncio.timeout(10):
        while await asyncio.to_thread(connections_to, url):
            gc.collect()
