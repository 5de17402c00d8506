"""Changing the selector of a subscription, which keeps its progress."""

from __future__ import annotations

import asyncio

import pytest

from shoal.errors import AlreadyExists, EventParked, InvalidRequest, Timeout
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.consumers import SHORT_MS, append, known, leases, nothing, positions, pull
from tests.support.waiting import eventually

BOTH = ["new", "old"]


async def prepared(store, types: str, selector="old", **options) -> None:
    """Appends one event for each word of `types`, and creates the subscription `sub`."""
    # A pull stops where the database ends and memory begins, and an ordered stream then waits for acks. One append is
    # never split there.
    await store.streams.append("s", ANY_VERSION, [NewEvent(event_type, 0) for event_type in types.split()])
    await store.subscriptions.create("event_type", selector, "sub", **options)


async def test_the_advice_of_the_refusal_keeps_the_progress(store):
    await prepared(store, "old old old new")
    await store.subscriptions.ack_leases("sub", leases(await pull(store, 3))[:2])
    await store.subscriptions.leave("sub", "default")
    with pytest.raises(AlreadyExists, match=r"call `subscriptions.update\('sub', selector=...\)`"):
        await store.subscriptions.create("event_type", BOTH, "sub")
    assert (await store.subscriptions.stats("sub")).lag == 1
    changed = await store.subscriptions.update("sub", selector=BOTH, max_retries=3)
    assert (changed.selector, changed.checkpoint, changed.options.max_retries) == (BOTH, 2, 3)
    assert await store.subscriptions.create("event_type", BOTH, "sub") == changed
    assert (await store.subscriptions.stats("sub")).lag == 2
    assert positions(await pull(store, 2)) == [3, 4]


@pytest.mark.sampled
@pytest.mark.parametrize("durability", ["durable", "lazy"])
async def test_leases_and_acks_beyond_the_checkpoint_stay_and_the_gaps_are_filled(store, durability):
    await prepared(store, "old new old new old", ack_durability=durability)
    first, third, fifth = leases(await pull(store, 3))
    await store.subscriptions.ack_leases("sub", [third])
    await store.subscriptions.update("sub", selector=BOTH)
    await store.subscriptions.ack_leases("sub", [first, fifth])
    with pytest.raises(Timeout):
        await store.subscriptions.wait_for("sub", 5, timeout_ms=SHORT_MS)
    added = await pull(store, 2)
    assert positions(added) == [2, 4]
    await store.subscriptions.ack_leases("sub", leases(added))
    assert await nothing(store)
    await store.subscriptions.wait_for("sub", 5)


@pytest.mark.parametrize("most", [1, 10])
async def test_an_ordered_stream_gets_the_added_events_in_their_places(store, most):
    await prepared(store, "old new old new old", ordered=True)
    await store.subscriptions.nack("sub", leases(await pull(store, 3))[:1], delay_ms=0)
    await store.subscriptions.update("sub", selector=BOTH)
    seen = []
    while len(seen) < 5:
        events = await store.subscriptions.pull("sub", most)
        assert events
        seen += [(event.position, event.attempt) for event in events]
        await store.subscriptions.ack_leases("sub", leases(events))
    assert seen == [(1, 2), (2, 1), (3, 2), (4, 1), (5, 2)]


async def test_a_retry_keeps_its_delay(store):
    await prepared(store, "old new", ordered=False)
    await store.subscriptions.nack("sub", leases(await pull(store, 1)), delay_ms=60_000)
    await store.subscriptions.update("sub", selector=BOTH)
    assert positions(await pull(store, 1)) == [2]
    assert await nothing(store)


async def test_events_that_no_longer_match_are_not_retried_or_replayed(store):
    await prepared(store, "old old old new new", BOTH, ordered=False)
    retried, parked, in_flight, kept, _ = leases(await pull(store, 5))
    await store.subscriptions.nack("sub", [retried], delay_ms=0)
    await store.subscriptions.nack("sub", [parked, kept], "park")
    await store.subscriptions.update("sub", selector="new")
    await store.subscriptions.ack_leases("sub", [in_flight])
    assert (await store.subscriptions.stats("sub")).lag == 1
    assert positions(await store.subscriptions.parked("sub")) == [2, 4]
    await store.subscriptions.replay_parked("sub")
    assert positions(await pull(store, 1)) == [4]
    assert await nothing(store)
    await eventually(
        lambda: store.subscriptions.stats("sub"), lambda found: (found.lag, found.parked) == (2, 0)
    )


async def test_a_parked_event_holds_back_the_added_events_of_its_stream(store):
    await prepared(store, "old", ordered=True)
    await store.subscriptions.nack("sub", leases(await pull(store, 1)), "park")
    await append(store, 0, event_type="new")
    await store.subscriptions.update("sub", selector=BOTH)
    assert await nothing(store)
    with pytest.raises(EventParked):
        await store.subscriptions.wait_for("sub", 2)
    await store.subscriptions.replay_parked("sub")
    assert positions(await pull(store, 2)) == [1, 2]


async def test_a_waiting_consumer_gets_what_it_had_read_past(store):
    await prepared(store, "")
    waiting = asyncio.create_task(pull(store, 1))
    await known(store, "default")
    await append(store, 0, event_type="new")
    await store.subscriptions.wait_for("sub", 1)
    await store.subscriptions.update("sub", selector=BOTH)
    assert positions(await waiting) == [1]


async def test_old_and_new_workers_can_start_until_the_selector_is_changed(store, caplog):
    await prepared(store, "old new")
    subscriptions = store.subscriptions
    assert (await subscriptions.create("event_type", BOTH, "sub", any_selector=True)).selector == "old"
    assert "exists with a different selector; to change" in caplog.text
    async with subscriptions.subscribe("event_type", BOTH, "sub", {}, any_selector=True) as worker:
        await subscriptions.subscribe("event_type", "old", "sub")
        first = await anext(worker)
        await subscriptions.update("sub", selector=BOTH)
        await worker.ack(first)
        assert (await anext(worker)).event_type == "new"
    with pytest.raises(AlreadyExists):
        await subscriptions.subscribe("event_type", "old", "sub")
    await subscriptions.subscribe("event_type", "old", "sub", any_selector=True)
    assert (await subscriptions.get("sub")).selector == BOTH


async def test_any_selector_creates_a_missing_subscription_and_excuses_nothing_else(store):
    assert (await store.subscriptions.create("event_type", BOTH, "sub", any_selector=True)).selector == BOTH
    for kind, options in (("stream", {}), ("event_type", {"ordered": False})):
        with pytest.raises(AlreadyExists):
            await store.subscriptions.subscribe(kind, "old", "sub", any_selector=True, **options)


@pytest.mark.parametrize(
    "fields",
    [{"selector": None}, {"selector": []}, {"selector": {"a": 1}}, {"selector": "s", "type": "stream"}],
)
async def test_the_type_stays_and_a_refused_change_changes_nothing(store, fields):
    created = await store.subscriptions.create("event_type", "old", "sub")
    with pytest.raises(InvalidRequest):
        await store.subscriptions.update("sub", max_retries=1, **fields)
    assert await store.subscriptions.get("sub") == created


async def test_unprocessed_events_are_held_for_the_new_selector_only(store):
    for stream_id in ("a", "b"):
        await append(store, 1, 2, 3, stream_id=stream_id)
    await store.subscriptions.create("stream", "a", "sub")
    await store.subscriptions.update("sub", selector="b")
    for stream_id, held_by in (("a", []), ("b", ["sub"])):
        done = await store.streams.scavenge(stream_id, before_version=2, require_snapshot=False)
        assert done.held_by == held_by
