"""Tests waiting until a subscription has processed the events up to a position."""

from __future__ import annotations

import asyncio

import pytest

from shoal.errors import EventParked, InvalidRequest, NotFound, SubscriptionWarning, Timeout
from tests.support.fixtures.consumers import LONG_MS, SHORT_MS, append, leases, pull


async def prepared(store, count: int = 3, **options) -> None:
    """Appends `count` events that the subscription `sub` selects, and then one that it does not."""
    await append(store, *range(count))
    await append(store, 0, stream_id="other")
    await store.subscriptions.create("stream", "s", "sub", **options)


async def waiting(store, position: int) -> asyncio.Task[None]:
    """Starts a wait, and checks that it neither returns nor fails yet."""
    task = asyncio.create_task(store.subscriptions.wait_for("sub", position, timeout_ms=LONG_MS))
    with pytest.raises(Timeout, match="check that its consumer is running"):
        await store.subscriptions.wait_for("sub", position, timeout_ms=SHORT_MS)
    assert not task.done()
    return task


@pytest.mark.sampled
@pytest.mark.parametrize("durability", ["durable", "lazy"])
async def test_the_wait_ends_with_the_last_ack_although_the_last_event_does_not_match(store, durability):
    await prepared(store, ack_durability=durability, checkpoint_interval_ms=60_000)
    first, second, third = leases(await pull(store, 3))
    await store.subscriptions.ack_leases("sub", [first, third])
    await store.subscriptions.wait_for("sub", 1, timeout_ms=0)
    task = await waiting(store, 4)
    await store.subscriptions.ack_leases("sub", [second])
    await task


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "selector"), [("stream", "none"), ("event_type", "none"), ("event_payload", {"a": 1})]
)
async def test_a_subscription_without_matching_events_needs_no_consumer(store, kind, selector):
    await store.subscriptions.create(kind, selector, "sub")
    await store.subscriptions.wait_for("sub", 0, timeout_ms=0)
    await append(store, 1, 2)
    await store.subscriptions.wait_for("sub", 2, timeout_ms=0)


async def test_an_event_that_waits_for_its_retry_is_not_processed(store):
    await prepared(store, 2)
    first, second = leases(await pull(store, 2))
    await store.subscriptions.nack("sub", [first], delay_ms=0)
    await store.subscriptions.ack_leases("sub", [second])
    with pytest.raises(Timeout, match="failed event awaits its retry"):
        await store.subscriptions.wait_for("sub", 2, timeout_ms=SHORT_MS)
    task = await waiting(store, 2)
    await store.subscriptions.nack("sub", leases(await pull(store, 1)), "skip")
    await task


async def test_a_parked_event_fails_the_wait_at_once_until_it_is_replayed(store):
    await prepared(store, ordered=False)
    first, second, third = leases(await pull(store, 3))
    task = await waiting(store, 3)
    await store.subscriptions.nack("sub", [second], "park", reason="no stock")
    with pytest.raises(EventParked, match="replay") as raised:
        await task
    assert (raised.value.position, raised.value.reason) == (2, "no stock")
    await store.subscriptions.ack_leases("sub", [first, third])
    await store.subscriptions.wait_for("sub", 1, timeout_ms=0)
    with pytest.raises(EventParked):
        await store.subscriptions.wait_for("sub", 4)
    await store.subscriptions.replay_parked("sub")
    task = await waiting(store, 4)
    await store.subscriptions.ack_leases("sub", leases(await pull(store, 1)))
    await task


async def test_a_reset_makes_the_wait_start_over(store):
    await prepared(store, 2)
    await store.subscriptions.ack_leases("sub", leases(await pull(store, 2))[:1])
    await store.subscriptions.wait_for("sub", 1)
    await store.subscriptions.reset("sub", "beginning")
    task = await waiting(store, 1)
    await store.subscriptions.reset("sub", "end")
    await task


async def test_deleted_events_are_not_waited_for(store):
    await prepared(store)
    task = await waiting(store, 4)
    await store.streams.delete("s", force=True)
    await task


async def test_deleting_the_subscription_ends_the_wait(store):
    await prepared(store)
    task = await waiting(store, 4)
    await store.subscriptions.unsubscribe("sub")
    with pytest.raises(NotFound, match="'sub' does not exist"):
        await task


@pytest.mark.sampled
@pytest.mark.parametrize(("position", "timeout_ms"), [(5, LONG_MS), (-1, 0), (True, 0), (1, -1), (1, 0.5)])
async def test_a_position_beyond_the_store_and_invalid_numbers_are_refused(store, position, timeout_ms):
    await prepared(store)
    with pytest.raises(InvalidRequest):
        await store.subscriptions.wait_for("sub", position, timeout_ms=timeout_ms)


@pytest.mark.sampled
@pytest.mark.parametrize("failure", ["park", "retry", "replay", "none"])
async def test_a_wait_for_one_stream_ignores_what_happens_to_the_others(store, failure):
    await store.subscriptions.create("event_type", "e", "sub")
    await append(store, 0, stream_id="other")
    await append(store, 0, 1)
    await append(store, 0, event_type="not selected")
    await append(store, 0)
    other, first, second, _later = leases(await pull(store, 4))
    if failure != "none":
        await store.subscriptions.nack("sub", [other], "retry" if failure == "retry" else "park", 60_000)
    if failure == "replay":
        await store.subscriptions.replay_parked("sub")
    await store.subscriptions.ack_leases("sub", [second])
    task = asyncio.create_task(store.subscriptions.wait_for("sub", 4, LONG_MS, stream_id="s"))
    with pytest.raises(Timeout):
        await store.subscriptions.wait_for("sub", 4, SHORT_MS, stream_id="s")
    assert not task.done()
    await store.subscriptions.ack_leases("sub", [first])
    await task
    with pytest.warns(SubscriptionWarning, match="never existed"):
        await store.subscriptions.wait_for("sub", 5, 0, stream_id="without events")
    with pytest.raises(EventParked if failure == "park" else Timeout):
        await store.subscriptions.wait_for("sub", 4, 0, stream_id="other")


async def test_a_wait_for_one_stream_follows_its_replay_a_reset_and_its_deletion(store):
    await prepared(store, 1)
    await store.subscriptions.nack("sub", leases(await pull(store, 1)), "park")
    await store.subscriptions.replay_parked("sub")
    task = asyncio.create_task(store.subscriptions.wait_for("sub", 2, LONG_MS, stream_id="s"))
    for _ in range(2):
        with pytest.raises(Timeout):
            await store.subscriptions.wait_for("sub", 2, SHORT_MS, stream_id="s")
        assert not task.done()
        await store.subscriptions.reset("sub", "beginning")
    await store.streams.delete("s", force=True)
    await task


@pytest.mark.parametrize("stream_id", ["", 7, "a\0"])
async def test_an_invalid_stream_is_refused(store, stream_id):
    await prepared(store)
    with pytest.raises(InvalidRequest):
        await store.subscriptions.wait_for("sub", 1, stream_id=stream_id)
