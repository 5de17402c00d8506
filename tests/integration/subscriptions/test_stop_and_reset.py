"""A consumer can be stopped from anywhere, and drops what it has fetched once it learns of a reset."""

from __future__ import annotations

import asyncio
import signal
import threading
from contextlib import suppress

import pytest

import shoal
import shoal.sync
from shoal import NO_STREAM, NewEvent
from shoal.errors import LeaseExpired
from tests.support.fixtures.http_node import running_node

EVENTS = [NewEvent("paid", number) for number in range(20)]


@pytest.fixture(params=["embedded", "remote"])
async def store(request, tmp_path):
    if request.param == "embedded":
        async with shoal.open(data_dir=tmp_path) as opened:
            await opened.streams.append("account", NO_STREAM, EVENTS)
            yield opened
    else:
        async with running_node(tmp_path) as node, shoal.connect(node.url) as opened:
            await opened.streams.append("account", NO_STREAM, EVENTS)
            yield opened


def ledger(store):
    consumer = store.subscriptions.subscribe("stream", "account", "ledger")
    consumer._resets = int  # as if another process made the resets, so that only a refused lease reveals them
    return consumer


async def test_stop_lets_the_handler_finish_and_sends_its_ack(store):
    seen = []

    async def handle(event):
        if event.version == 3:
            consumer.stop()
            await asyncio.sleep(0)
        seen.append(event.version)

    async with ledger(store) as consumer:
        await consumer.run(handle)
        assert (await store.subscriptions.stats("ledger")).lag == 16
    assert seen == [0, 1, 2, 3]
    async with ledger(store) as successor:
        assert (await anext(successor)).version == 4


async def test_another_thread_stops_a_consumer_that_waits_for_events(store):
    async with asyncio.timeout(8), ledger(store) as consumer:
        async for event in consumer:
            await consumer.ack(event)
            if event.version == 19:
                threading.Timer(0.05, consumer.stop).start()
    assert (await store.subscriptions.stats("ledger")).lag == 0


def test_a_signal_handler_stops_a_blocking_run_after_the_current_event(tmp_path):
    seen = []

    def handle(event):
        signal.raise_signal(signal.SIGUSR1)
        seen.append(event)

    with shoal.sync.open(data_dir=tmp_path) as store:
        for number in range(8):
            store.streams.append(f"account-{number}", NO_STREAM, EVENTS[:1])
        with store.subscriptions.subscribe("event_type", "paid", "ledger", pool_size=4) as consumer:
            before = signal.signal(signal.SIGUSR1, lambda *_: consumer.stop())
            try:
                consumer.run(handle)
            finally:
                signal.signal(signal.SIGUSR1, before)
            assert (len(seen), store.subscriptions.stats("ledger").lag) == (1, 7)
            assert list(consumer) == []


@pytest.mark.sampled
@pytest.mark.parametrize("fails", [False, True], ids=["ack", "nack"])
async def test_run_starts_over_once_it_learns_of_a_reset(store, monkeypatch, fails):
    monkeypatch.setattr("shoal.store.consumer.acks.ACK_AFTER_MS", 0)
    seen = []

    async def handle(event):
        seen.append(event.version)
        if len(seen) == 5:
            await store.subscriptions.reset("ledger", "beginning")
            if fails:
                raise ValueError("the table is gone")
        if event.version == 19:
            consumer.stop()

    async with ledger(store) as consumer:
        await consumer.run(handle)
    assert seen == [*range(5), *range(20)]


@pytest.mark.sampled
@pytest.mark.parametrize("call", ["ack", "nack", "extend"])
async def test_an_iteration_starts_over_once_it_learns_of_a_reset(store, call):
    async with ledger(store) as consumer:
        event = await anext(consumer)
        await store.subscriptions.reset("ledger", "beginning")
        with suppress(LeaseExpired):
            await getattr(consumer, call)(event)
            await consumer.flush()
        assert (await anext(consumer)).version == 0
