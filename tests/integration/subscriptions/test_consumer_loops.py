"""Tests for consumer loops on a real store: event order after a failure, slow or invalid handlers, and resets."""

from __future__ import annotations

import asyncio

import pytest

import shoal
from shoal import sync
from shoal.errors import LeaseExpired, NotFound
from shoal.types import NO_STREAM, NewEvent
from tests.support.fixtures.consumers import append, checkpoint, leases, positions, pull
from tests.support.waiting import TIMEOUT_S


@pytest.fixture
async def store(tmp_path):
    async with shoal.open(data_dir=tmp_path) as opened:
        yield opened


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("ordered", "action", "expected"),
    [(True, "retry", [3, 1, 2]), (True, "park", [3]), (True, "skip", [2, 3]), (False, "retry", [2, 3, 1])],
)
async def test_a_failed_event_holds_back_the_fetched_events_of_its_stream(store, ordered, action, expected):
    await append(store, 1, 2)
    await append(store, 3, stream_id="other")
    async with store.subscriptions.subscribe("all", None, "sub", ordered=ordered) as consumer:
        await consumer.nack(await anext(consumer), action, delay_ms=0)
        for position in expected:
            event = await anext(consumer)
            assert event.position == position
            await consumer.ack(event)
    assert await checkpoint(store) == 3


async def test_extending_a_lease_sends_the_acks_of_earlier_events(store):
    await append(store, 1, 2, 3)
    async with store.subscriptions.subscribe("all", None, "sub") as consumer:
        await consumer.ack(await anext(consumer))
        await consumer.extend(await anext(consumer))
        assert await checkpoint(store) == 1


@pytest.mark.sampled
@pytest.mark.parametrize(("change", "error"), [("reset", LeaseExpired), ("delete", NotFound)])
@pytest.mark.parametrize("call", ["ack_leases", "nack"])
async def test_an_ack_that_a_reset_overtakes_has_only_lost_its_lease(store, monkeypatch, call, change, error):
    subscriptions = store.subscriptions
    await append(store, 1)
    await subscriptions.create("all", None, "sub")
    events = await pull(store, 1)
    submit, settling = subscriptions._submit, []

    async def submit_before_the_ack(command):
        settling.append(asyncio.create_task(getattr(subscriptions, call)("sub", leases(events))))
        return await submit(command)

    monkeypatch.setattr(subscriptions, "_submit", submit_before_the_ack)
    await (subscriptions.reset("sub", 0) if change == "reset" else subscriptions.unsubscribe("sub"))
    with pytest.raises(error):
        await settling[0]
    if change == "reset":
        assert positions(await pull(store, 1)) == [1]


@pytest.mark.parametrize(("handler", "max_work_ms"), [(None, 1), (asyncio.sleep, None), (asyncio.sleep, "5")])
async def test_run_refuses_wrong_arguments_before_it_takes_an_event(store, handler, max_work_ms):
    await append(store, 1)
    async with store.subscriptions.subscribe("all", None, "sub") as consumer:
        with pytest.raises(TypeError, match="must be a"):
            await asyncio.wait_for(consumer.run(handler, max_work_ms=max_work_ms), TIMEOUT_S)
    assert (await store.subscriptions.stats("sub")).delivered == 0


def test_a_blocking_handler_that_returns_a_coroutine_acknowledges_nothing(tmp_path):
    def handler(event):
        if event.version:
            pytest.fail("the first event was taken as handled")
        return asyncio.sleep(0)

    with sync.open(data_dir=tmp_path) as store:
        store.streams.append("s", NO_STREAM, [NewEvent("e", 1), NewEvent("e", 2)])
        for wrong in (handler, None):
            with (
                pytest.raises(TypeError, match="plain function"),
                store.subscriptions.subscribe("all", None, "sub") as consumer,
            ):
                consumer.run(wrong)
        assert store.subscriptions.get("sub").checkpoint == 0
