"""A handler that hangs blocks only its worker and its stream, and each process chooses its number of workers."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest

from shoal.base.futures import cancel_and_wait
from shoal.errors import AlreadyExists
from tests.support.fixtures.consumers import append, checkpoint, leases, positions, pull


@asynccontextmanager
async def running(store, handler, **options):
    async with asyncio.timeout(30), store.subscriptions.subscribe("all", None, "sub", **options) as consumer:
        task = asyncio.create_task(consumer.run(handler))
        try:
            yield
        finally:
            await cancel_and_wait(task)


@pytest.mark.parametrize("options", [{}, {"ordered": True}, {"strategy": "by_stream"}])
async def test_a_hung_stream_with_a_long_backlog_does_not_starve_the_others(store, options):
    seen, gate = [], asyncio.Event()

    async def handle(event) -> None:
        if event.stream_id == "hung":
            seen.append((event.data, event.attempt))
            await gate.wait()

    await append(store, *range(30), stream_id="hung")
    await append(store, 1, 2, 3, stream_id="other")
    async with running(store, handle, pool_size=2, max_in_flight=10, **options):
        await store.subscriptions.wait_for("sub", 33, stream_id="other")
        assert seen == [(0, 1)]
        gate.set()
        await store.subscriptions.wait_for("sub", 33)
    assert seen == [(number, 1) for number in range(30)]


@pytest.mark.parametrize("max_in_flight", [4, 8])
async def test_hung_streams_leave_a_lease_for_each_idle_worker(store, max_in_flight):
    async def handle(event) -> None:
        if event.stream_id != "other":
            await asyncio.Event().wait()

    for stream_id in ("a", "b", "c", "other"):
        await append(store, *range(8), stream_id=stream_id)
    async with running(store, handle, pool_size=4, max_in_flight=max_in_flight):
        await store.subscriptions.wait_for("sub", 32, 5_000, stream_id="other")


@pytest.mark.slow
async def test_a_backlog_keeps_its_order_when_the_checkpoint_passes_it(store):
    await store.subscriptions.create("all", None, "sub", max_in_flight=5_000)
    for stream_id in ("busy", "other", "other", "other", "busy", "busy"):
        await append(store, *range(800), stream_id=stream_id)
    others = []
    while events := await store.subscriptions.pull("sub", 800, busy_streams=["busy"]):
        others += leases(events)
    assert positions(await pull(store, 1)) == [1]
    for start in range(0, 2_400, 100):
        await store.subscriptions.ack_leases("sub", others[start : start + 100])
    assert await checkpoint(store) > 800
    assert positions(await pull(store, 799)) == [*range(2, 801)]


@pytest.mark.parametrize("change", [{"max_retries": 3}, {"ordered": True}])
async def test_the_events_of_a_busy_stream_go_to_another_consumer(store, change):
    await store.subscriptions.create("all", None, "sub", strategy="round_robin")
    await append(store, 1)
    assert await store.subscriptions.pull("sub", busy_streams=["s"]) == []
    await store.subscriptions.update("sub", **change)
    assert positions(await pull(store, 1, "another")) == [1]


async def test_a_consumer_uses_its_own_pool_size_and_leaves_the_stored_one(store):
    await store.subscriptions.create("all", None, "sub", pool_size=1)
    for stream_id in "abc":
        await append(store, 1, stream_id=stream_id)
    together = asyncio.Barrier(3)
    async with running(store, lambda event: together.wait(), pool_size=3):
        await store.subscriptions.wait_for("sub", 3)
    assert (await store.subscriptions.get("sub")).options.pool_size == 1


async def test_another_pool_size_excuses_no_other_difference(store):
    await store.subscriptions.create("stream", "a", "sub")
    await store.subscriptions.subscribe("stream", "b", "sub", {"pool_size": 2}, any_selector=True)
    with pytest.raises(AlreadyExists, match="different ordered;"):
        await store.subscriptions.subscribe("stream", "a", "sub", pool_size=2, ordered=False)
