"""A subscription keeps each stream's order unless it says otherwise, and no failure or batch defeats that."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import asdict

from shoal.errors import AlreadyExists, InvalidRequest, NotFound
from shoal.types import FailingEvent
from tests.support.fixtures.consumers import append, checkpoint, leases, nothing, positions, pull
from tests.support.waiting import eventually


async def fail(store, times: int) -> None:
    """Nack the subscription's next event that many times."""
    for _ in range(times):
        await store.subscriptions.nack("sub", leases(await pull(store, 1)), delay_ms=0)


@pytest.mark.parametrize(
    ("options", "ordered"),
    [
        ({}, True),
        ({"strategy": "by_stream"}, True),
        ({"strategy": "round_robin"}, False),
        ({"strategy": "round_robin", "ordered": True}, True),
        ({"ordered": False}, False),
    ],
)
async def test_the_default_is_chosen_once_and_later_programs_join_it(store, options, ordered):
    made = await store.subscriptions.create("all", None, "sub", **options)
    assert made.options.ordered == ordered
    assert await store.subscriptions.create("all", None, "sub") == made
    assert await store.subscriptions.create("all", None, "sub", **asdict(made.options)) == made
    with pytest.raises(AlreadyExists, match="different max_retries"):
        await store.subscriptions.create("all", None, "sub", max_retries=7)


@pytest.mark.parametrize(
    ("created", "changed", "parks"),
    [
        ({}, {}, False),
        ({"max_retries": 10}, {}, True),
        ({"ordered": False}, {}, True),
        ({}, {"ordered": False}, True),
        ({"ordered": False}, {"ordered": True}, False),
        ({"ordered": False, "max_retries": 10}, {"ordered": True}, True),
        ({"max_retries": 10}, {"max_retries": None}, False),
    ],
)
async def test_only_an_event_that_holds_up_its_stream_is_retried_without_end(store, created, changed, parks):
    await append(store, 1)
    await store.subscriptions.create("all", None, "sub", **created)
    await fail(store, 1)
    await store.subscriptions.update("sub", **changed)
    await fail(store, 10)
    assert positions(await store.subscriptions.parked("sub")) == [1] * parks
    assert await nothing(store) == parks


@pytest.mark.parametrize("workers", [1, 4])
async def test_handlers_that_fail_still_finish_each_stream_in_order(store, workers):
    handled = {"a": [], "b": [], "c": []}
    failures = dict.fromkeys([("a", 0), ("a", 3), ("b", 4)], 2)

    async def handle(event):
        await asyncio.sleep(0)
        if failures.get(key := (event.stream_id, event.version)):
            failures[key] -= 1
            raise ConnectionError("the database is down")
        handled[event.stream_id].append(event.version)
        if sum(map(len, handled.values())) == 15:
            consumer.stop()

    for stream_id in handled:
        await append(store, *range(5), stream_id=stream_id)
    subscribing = store.subscriptions.subscribe("all", None, "sub", pool_size=workers, backoff_ms=[1])
    async with asyncio.timeout(20), subscribing as consumer:
        await consumer.run(handle)
    assert [*handled.values()] == [[*range(5)]] * 3


@pytest.mark.parametrize("position", [None, 1])
@pytest.mark.parametrize("is_leased", [False, True])
async def test_a_skip_discards_the_failing_event_and_not_those_behind_it(store, position, is_leased):
    await append(store, 1, 2, 3)
    await store.subscriptions.create("all", None, "sub")
    await fail(store, 2)
    if is_leased:
        await pull(store, 3)
    assert await store.subscriptions.skip_parked("sub", position=2) == 0
    assert await store.subscriptions.skip_parked("sub", position=position) == 1
    assert await checkpoint(store) == 1
    assert positions(await pull(store, 2)) == [2, 3]


async def test_a_skip_of_everything_spares_an_event_that_has_failed_once(store):
    await append(store, 1)
    await store.subscriptions.create("all", None, "sub")
    await fail(store, 1)
    assert await store.subscriptions.skip_parked("sub") == 0
    assert await store.subscriptions.skip_parked("sub", position=1) == 1


async def test_a_replay_that_keeps_failing_can_be_skipped(store):
    await append(store, 1, 2)
    await store.subscriptions.create("all", None, "sub")
    await store.subscriptions.nack("sub", leases(await pull(store, 2))[:1], "park")
    await store.subscriptions.replay_parked("sub")
    assert await store.subscriptions.skip_parked("sub") == 0
    await fail(store, 2)
    assert await store.subscriptions.skip_parked("sub") == 1
    assert positions(await pull(store, 1)) == [2]


async def test_a_loop_gets_a_nacked_event_again_before_those_that_it_had_already_fetched(store):
    await append(store, *range(5))
    async with asyncio.timeout(20), store.subscriptions.subscribe("all", None, "sub") as consumer:
        await consumer.nack(await anext(consumer), delay_ms=10)
        assert [(await anext(consumer)).version for _ in range(5)] == [0, 1, 2, 3, 4]


async def test_a_new_consumer_gets_other_streams_while_an_earlier_one_holds_its_events(store):
    await append(store, 1, 2)
    await store.subscriptions.create("all", None, "sub", strategy="by_stream")
    await pull(store, 1, "first", most=1)
    await append(store, 3, stream_id="other")
    assert positions(await store.subscriptions.pull("sub", 9, 0, "second")) == [3]


async def test_a_loop_can_acknowledge_more_events_together_than_one_pull_brings(store):
    await append(store, *range(150))
    async with asyncio.timeout(20), store.subscriptions.subscribe("all", None, "sub") as consumer:
        for first in (1, 76):
            held = [await anext(consumer) for _ in range(75)]
            assert positions(held) == [*range(first, first + 75)]
            for event in held:
                await consumer.ack(event)
    assert await checkpoint(store) == 150


async def test_a_nack_takes_back_the_events_of_later_pulls(store):
    await append(store, 1, 2, 3, 4)
    await store.subscriptions.create("all", None, "sub")
    first, *_ = await pull(store, 3, most=1)
    await store.subscriptions.nack("sub", [first.lease], delay_ms=0)
    assert positions(await pull(store, 4, most=1)) == [1, 2, 3, 4]


async def test_a_pull_that_overlaps_a_nack_brings_no_later_event_first(store):
    await append(store, 1)
    async with asyncio.timeout(20), store.subscriptions.subscribe("all", None, "sub") as consumer:
        first = await anext(consumer)
        with pytest.raises(TimeoutError):  # The pull continues in the background.
            await asyncio.wait_for(anext(consumer), 0.01)
        await append(store, 2)
        await eventually(lambda: store.subscriptions.stats("sub"), lambda stats: stats.in_flight == 2)
        await consumer.nack(first, delay_ms=0)
        assert positions([await anext(consumer), await anext(consumer)]) == [1, 2]


@pytest.mark.parametrize("strategy", ["round_robin", "by_stream"])
async def test_consumers_that_share_the_events_cannot_acknowledge_by_position(store, strategy):
    await append(store, 1)
    await store.subscriptions.create("all", None, "sub", strategy=strategy)
    held = await pull(store, 1)
    with pytest.raises(InvalidRequest, match="ack_leases"):
        await store.subscriptions.ack_through("sub", 1)
    assert await checkpoint(store) == 0
    assert await store.subscriptions.ack_leases("sub", leases(held)) == 1


async def test_a_late_acknowledgement_by_position_does_not_settle_what_its_sender_has_nacked(store):
    await append(store, 1)
    await append(store, 2, stream_id="other")
    await store.subscriptions.create("all", None, "sub")
    await store.subscriptions.nack("sub", leases(await pull(store, 2, "first"))[:1], delay_ms=0)
    await store.subscriptions.ack_through("sub", 2)
    await store.subscriptions.leave("sub", "first")
    held = await pull(store, 1, "second")
    with pytest.raises(InvalidRequest, match="taken over"):
        await store.subscriptions.ack_through("sub", 2)
    assert await checkpoint(store) == 0
    assert await store.subscriptions.ack_leases("sub", leases(held)) == 2


async def test_a_longer_pause_is_kept_through_other_changes(store):
    made = await store.subscriptions.create("event_type", "a", "sub", stall_after_ms=600_000)
    assert made.options.stall_after_ms == 600_000
    assert (await store.subscriptions.update("sub", pool_size=2)).options.stall_after_ms == 600_000
    changed = await store.subscriptions.update("sub", selector="b", stall_after_ms=700_000)
    assert (changed.selector, changed.options.stall_after_ms) == ("b", 700_000)
    with pytest.raises(AlreadyExists, match="different stall_after_ms"):
        await store.subscriptions.create("event_type", "b", "sub", stall_after_ms=600_000)


@pytest.mark.parametrize("options", [{}, {"max_retries": 9}])
async def test_events_that_keep_failing_are_listed_and_can_be_skipped(store, options):
    await store.subscriptions.create("all", None, "sub", **options)
    for stream_id, failures in (("a", 3), ("b", 1), ("c", 2)):
        await append(store, 1, stream_id=stream_id)
        for left in reversed(range(failures)):
            delay_ms = 0 if left else 3_600_000
            await store.subscriptions.nack(
                "sub", leases(await pull(store, 1)), "retry", delay_ms, f"no {left}"
            )
    listed = [FailingEvent(1, "a", 0, 3, "no 0"), FailingEvent(3, "c", 0, 2, "no 0")]
    assert await store.subscriptions.failing("sub") == listed
    assert await store.subscriptions.failing("sub", count=1) == listed[:1]
    assert await store.subscriptions.failing("sub", after=1) == listed[1:]
    assert await store.subscriptions.skip_parked("sub", position=1) == 1
    assert await store.subscriptions.failing("sub") == listed[1:]
    with pytest.raises(NotFound):
        await store.subscriptions.failing("other")
