"""Consumer timeouts on a real node: slow consumers stay active, while frozen and disconnected ones are removed."""

from __future__ import annotations

import asyncio
import logging
from contextlib import aclosing
from typing import Any

import pytest

from shoal.base.futures import cancel_and_wait
from shoal.errors import AlreadyExists, LeaseExpired
from shoal.node.node import Dependencies
from shoal.testing.clock import FakeClock
from tests.support.fixtures.nodes import opened, small
from tests.support.fixtures.subscribed_node import LONG_MS, append, leases, places
from tests.support.waiting import equal_to, eventually


@pytest.fixture
def clock():
    return FakeClock()


@pytest.fixture
async def node(tmp_path, clock):
    async with opened(small(tmp_path), Dependencies(clock=clock)) as running:
        yield running


@pytest.fixture
def subscriptions(node):
    return node.store("main").subscriptions


def later(subscriptions: Any, clock: Any, more_ms: int) -> None:
    clock.advance(more_ms)
    subscriptions._dispatchers["sub"]._tick()


async def test_a_standby_takes_over_from_a_frozen_push(node, subscriptions, clock, caplog):
    """A standby consumer takes over from one whose push connection stays open but which never acks."""
    caplog.set_level(logging.INFO, "shoal.store.subscriptions.dispatcher")
    await append(node)
    await subscriptions.create("all", None, "sub", ack_timeout_ms=20_000, consumer_timeout_ms=10_000)
    async with aclosing(subscriptions.push("sub", "frozen")) as frozen:
        batch = await anext(frozen)
        more = asyncio.create_task(anext(frozen))
        standby = asyncio.create_task(subscriptions.pull("sub", 10, LONG_MS, "standby"))
        await eventually(lambda: len(subscriptions._dispatchers["sub"]._calls.waiting), equal_to(2))
        with pytest.raises(AlreadyExists):  # the consumer is still connected
            await anext(subscriptions.push("sub", "frozen"))
        later(subscriptions, clock, 20_000)
        later(subscriptions, clock, 9_999)
        assert (await subscriptions.stats("sub")).consumers == ["frozen", "standby"]
        later(subscriptions, clock, 1)
        found = await standby
        assert (places(found), found[0].attempt) == ([1], 2)
        with pytest.raises(LeaseExpired, match="Reconnect"):
            await more
        with pytest.raises(LeaseExpired):
            await subscriptions.ack_leases("sub", leases(batch))
        assert await subscriptions.pull("sub", 10, 0, "frozen") == []
    messages = [
        record.getMessage()
        for record in caplog.records
        if record.name == "shoal.store.subscriptions.dispatcher"
    ]
    assert (
        len(
            [
                text
                for text in messages
                if "'frozen' has not acked s@0" in text and "raise ack_timeout_ms" in text
            ]
        )
        == 1
    )
    assert (
        len([text for text in messages if "'standby' waits until the active consumer 'frozen'" in text]) == 1
    )


async def test_a_consumer_whose_last_connection_ended_is_removed_at_once(node, subscriptions):
    await append(node, 2)
    await subscriptions.create("all", None, "sub")
    keep_alives = [asyncio.create_task(subscriptions.keep_alive("sub", "me", LONG_MS)) for _ in range(2)]
    assert places(await subscriptions.pull("sub", 1, 0, "me")) == [1]
    standby = asyncio.create_task(subscriptions.pull("sub", 10, LONG_MS, "next"))
    await eventually(lambda: subscriptions._dispatchers["sub"]._calls.waiting)
    assert await subscriptions.keep_alive("sub", "next", 0) == "me"
    for task in keep_alives:
        assert not standby.done()
        task.cancel()
        await asyncio.wait([task])
    assert places(await standby) == [1, 2]


@pytest.mark.parametrize("then", ["returns", "stays away", "is replaced"])
async def test_a_consumer_whose_connection_a_node_has_ended_may_return(
    node, subscriptions, monkeypatch, then
):
    monkeypatch.setattr(
        "shoal.store.subscriptions.keep_alives.DOUBT_S", 60 if then == "is replaced" else 0.02
    )
    await subscriptions.create("all", None, "sub")
    await subscriptions.pull("sub", 1, 0, "me")
    forwarded = asyncio.create_task(subscriptions.keep_alive("sub", "me", LONG_MS, "me", lambda: False))
    await eventually(lambda: subscriptions._dispatchers["sub"]._keep_alives.open)
    await cancel_and_wait(forwarded)
    assert await subscriptions.keep_alive("sub", "standby", 0, "me") == "me"
    caller, former = {"returns": ("me", "me"), "stays away": ("standby", "me"), "is replaced": ("new", "")}[
        then
    ]
    assert await subscriptions.keep_alive("sub", caller, 50, former) == ("me" if then == "returns" else None)


async def test_an_abandoned_pull_does_not_remove_a_consumer_that_sends_keep_alives(node, subscriptions):
    await subscriptions.create("all", None, "sub")
    pulling = asyncio.create_task(subscriptions.pull("sub", 1, LONG_MS, "me", former="me"))
    await eventually(
        lambda: "sub" in subscriptions._dispatchers and subscriptions._dispatchers["sub"]._calls.waiting
    )
    await cancel_and_wait(pulling)
    assert await subscriptions.keep_alive("sub", "me", 0, "me") == "me"


async def test_a_consumer_without_leases_that_stops_waiting_is_removed_at_once(node, subscriptions):
    await subscriptions.create("all", None, "sub")
    stopped = asyncio.create_task(subscriptions.pull("sub", 1, LONG_MS, "me"))
    await eventually(lambda: subscriptions._wakeups._count)
    stopped.cancel()
    await asyncio.wait([stopped])
    await append(node)
    assert places(await subscriptions.pull("sub", 10, 0, "next")) == [1]


async def test_a_slow_push_continues_and_its_acks_count(node, subscriptions, clock):
    await append(node, 3)
    await subscriptions.create(
        "all", None, "sub", ack_timeout_ms=1_000, consumer_timeout_ms=10_000, max_retries=0
    )
    async with aclosing(subscriptions.push("sub", "slow", 3)) as slow:
        batch = await anext(slow)
        await append(node)
        more = asyncio.create_task(anext(slow))
        for event in batch:
            later(subscriptions, clock, 5_000)
            assert not more.done()
            await subscriptions.ack_leases("sub", [event.lease])
            if event is batch[0]:
                assert places(await more) == [4]
                await append(node)
                more = asyncio.create_task(anext(slow))
                await asyncio.sleep(0)
            else:
                break
        assert places(await more) == [5]
        assert (await subscriptions.stats("sub")).redeliveries == 0


async def test_extending_a_lease_keeps_the_consumer_alive(node, subscriptions, clock):
    await append(node, 2)
    await subscriptions.create("all", None, "sub", ack_timeout_ms=1_000, consumer_timeout_ms=1_000)
    async with aclosing(subscriptions.push("sub", "me", 5)) as pushed:
        batch = await anext(pushed)
        more = asyncio.create_task(anext(pushed))
        later(subscriptions, clock, 1_000)
        await append(node)
        for _ in range(5):
            later(subscriptions, clock, 900)
            assert await subscriptions.extend("sub", leases(batch[:1])) == 0
        assert places(await more) == [3]
        assert await subscriptions.ack_leases("sub", leases(batch)) == 2
