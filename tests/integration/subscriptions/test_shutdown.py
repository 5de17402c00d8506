"""Tests when acks are stored, what happens to leases at shutdown, and what lag a subscription reports."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from shoal.errors import ShuttingDown
from shoal.model.delivery import delivery as delivery_module
from shoal.store.subscriptions import progress as progress_module
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.nodes import commit, opened, small
from tests.support.fixtures.subscribed_node import LONG_MS, append, leases, places

NEVER_MS = 3_600_000
LAZY: dict[str, Any] = {"ack_durability": "lazy", "checkpoint_interval_ms": NEVER_MS}


@pytest.fixture
async def node(tmp_path):
    async with opened(small(tmp_path)) as running:
        yield running


@pytest.fixture
def subscriptions(node):
    return node.store("main").subscriptions


@pytest.mark.parametrize("options", [{"strategy": "by_stream"}, {"strategy": "round_robin", "ordered": True}])
@pytest.mark.parametrize("wait_ms", [0, LONG_MS])
async def test_a_lazy_ack_is_stored_when_a_consumer_waits_for_it(node, subscriptions, options, wait_ms):
    """A consumer can get a stream's next event only after the previous consumer's ack is stored."""
    await append(node, 2)
    await subscriptions.create("all", None, "sub", **LAZY, **options)
    found = await subscriptions.pull("sub", 1, 0, "one")
    assert await subscriptions.ack_leases("sub", leases(found)) == 0
    again = await subscriptions.pull("sub", 1, wait_ms, "two")
    # Event 2 is delivered only once the ack is stored, and a pull with `wait_ms` 0 does not wait for that.
    while not again:
        await asyncio.sleep(0)
        again = await subscriptions.pull("sub", 1, wait_ms, "two")
    assert places(again) == [2]
    assert (await subscriptions.get("sub")).checkpoint == 1


async def test_a_pull_by_a_standby_does_not_flush_lazy_acks(node, subscriptions):
    await append(node, 2)
    await subscriptions.create("all", None, "sub", **LAZY, ordered=True)
    await subscriptions.nack(
        "sub", leases(await subscriptions.pull("sub", 1, 0, "active")), delay_ms=NEVER_MS
    )
    settling = subscriptions._dispatchers["sub"].writer
    assert await subscriptions.pull("sub", 1, 0, "standby") == []
    assert settling.requested is None
    assert await subscriptions.pull("sub", 1, 0, "active") == []
    assert settling.requested is not None


async def test_a_lazy_ack_is_stored_when_the_delivery_window_is_full(node, subscriptions, monkeypatch):
    monkeypatch.setattr(delivery_module, "AHEAD_ITEMS", 2)
    await append(node, 10)
    await subscriptions.create("all", None, "sub", **LAZY, max_in_flight=1)
    seen: list[int] = []
    while len(seen) < 10:
        found = await subscriptions.pull("sub", 1, LONG_MS)
        seen += places(found)
        await subscriptions.ack_leases("sub", leases(found))
    assert seen == list(range(1, 11))
    assert 0 < (await subscriptions.get("sub")).checkpoint < 10


async def test_a_lazy_ack_is_deferred_while_it_blocks_no_consumer(node, subscriptions):
    await subscriptions.create("all", None, "sub", **LAZY, ordered=True)
    for _ in range(10):
        await append(node)
        await subscriptions.ack_leases("sub", leases(await subscriptions.pull("sub", 10)))
        assert await subscriptions.pull("sub", 10) == []
    assert (await subscriptions.get("sub")).checkpoint == 0


async def test_leases_that_are_open_when_a_store_closes_do_not_count_as_failures(tmp_path):
    """Repeated clean shutdowns use up no retries. Only a crash counts as a failed delivery attempt."""
    async with opened(small(tmp_path)) as node:
        await append(node, 3)
        await node.store("main").subscriptions.create("all", None, "sub", max_retries=0)
    for _ in range(4):
        async with opened(small(tmp_path)) as node:
            subscriptions = node.store("main").subscriptions
            # The pull returns only one event: a last delivery attempt gets its own batch, and `max_retries` is 0.
            assert places(await subscriptions.pull("sub", 10, 0, "one")) == [1]
            waiting = asyncio.create_task(subscriptions.pull("sub", 10, LONG_MS, "one"))
            await asyncio.sleep(0)
        with pytest.raises(ShuttingDown):
            await waiting
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        assert store._context.memory.subscriptions["sub"].attempts == ()
        assert await store.subscriptions.parked("sub") == []
        assert (await store.subscriptions.stats("sub")).first_waiting is None


async def test_events_read_while_the_store_closes_are_not_delivered(node, subscriptions, monkeypatch):
    await append(node, 1)
    await subscriptions.create("all", None, "sub")
    await subscriptions.nack("sub", leases(await subscriptions.pull("sub")), delay_ms=0)
    read = subscriptions._context.read_applied

    async def closing(*arguments: Any) -> Any:
        found = await read(*arguments)
        await subscriptions._dispatchers["sub"].close()
        return found

    monkeypatch.setattr(subscriptions._context, "read_applied", closing)
    with pytest.raises(ShuttingDown):
        await subscriptions.pull("sub")


@pytest.mark.parametrize("stored", [False, True])
async def test_stats_without_a_consumer_scan_a_limited_number_of_positions_per_call(
    node, subscriptions, monkeypatch, stored
):
    """Each `stats` call continues counting the lag, and the metrics report the most recent count."""
    monkeypatch.setattr(progress_module, "SCAN_LIMIT", 100)
    await append(node, 250)
    await subscriptions.create("event_payload", {"n": -1}, "sub")
    if stored:
        await commit(node)

    async def lags() -> tuple[int, float]:
        return (await subscriptions.stats("sub")).lag, node.stats()["subscription_lag:main:sub"]

    assert node.stats()["subscription_lag:main:sub"] == 250
    assert [await lags() for _ in range(4)] == [(150, 150), (50, 50), (0, 0), (0, 0)]
    await node.store("main").streams.append("s", ANY_VERSION, [NewEvent("e", {"n": -1})])
    await append(node, 10)
    assert await lags() == await lags() == (1, 1)
    found = await subscriptions.pull("sub")
    await subscriptions.ack_leases("sub", leases(found))
    await subscriptions.leave("sub", "default")
    assert await lags() == (0, 0)
    subscriptions._drop_idle()
    assert not subscriptions._dispatchers
    assert node.stats()["subscription_lag:main:sub"] == 0
    await subscriptions.reset("sub", "beginning")
    assert await lags() == (161, 161)
    assert (await subscriptions.stats("sub")).uncounted == 61
