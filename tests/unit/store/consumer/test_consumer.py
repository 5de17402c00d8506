"""Tests for a consumer: fetching events, sending acks, and handling errors and shutdown.

The consumer in the client loses no event and returns none that another consumer holds.
"""

from __future__ import annotations

import asyncio

import pytest

from shoal.errors import LeaseExpired, NotFound, ShuttingDown, Timeout, TooBusy, Unreachable
from shoal.store.consumer.consumer import BatchSizer, unique_consumer_name
from shoal.types import SubscriptionOptions
from tests.support.fakes.scripted_consumer import ScriptedSubscriptions, batch, delivered


async def take(consumer, count: int) -> list:
    async with asyncio.timeout(5):
        return [await anext(consumer) for _ in range(count)]


async def run_ready_tasks() -> None:
    """Lets every task run until it blocks."""
    for _ in range(10):
        await asyncio.sleep(0)


# -- iterating ---------------------------------------------------------------------------------------


async def test_entering_creates_the_subscription_and_iterating_yields_the_pulled_events():
    subscriptions = ScriptedSubscriptions(batch(1, 2), [], batch(3))
    async with subscriptions.consumer() as consumer:
        assert [event.version for event in await take(consumer, 3)] == [1, 2, 3]
    assert [call[0] for call in subscriptions.calls] == ["create", "pull", "pull", "pull", "leave"]


async def test_a_consumer_is_entered_once_and_used_by_one_task():
    subscriptions = ScriptedSubscriptions(batch(1))
    consumer = subscriptions.consumer()
    with pytest.raises(RuntimeError, match="enter the consumer first"):
        await anext(consumer)
    async with consumer:
        event = await anext(consumer)
        with pytest.raises(RuntimeError, match="entered once"):
            await consumer.__aenter__()
        other = asyncio.create_task(anext(consumer))
        await run_ready_tasks()
        for call in (anext(consumer), consumer.run(lambda _: run_ready_tasks())):
            with pytest.raises(RuntimeError, match="another task"):
                await call
        other.cancel()
    for call in (anext(consumer), consumer.run(lambda _: run_ready_tasks())):
        with pytest.raises(RuntimeError, match="was left"):
            await call
    for call in (consumer.ack(event), consumer.nack(event)):
        with pytest.raises(RuntimeError, match="was left"):
            await call
    with pytest.raises(RuntimeError, match="entered once"):
        await consumer.__aenter__()


async def test_a_cancelled_wait_loses_nothing_and_pulls_once():
    subscriptions = ScriptedSubscriptions()
    async with subscriptions.consumer() as consumer:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.001):
                await anext(consumer)
        subscriptions.give(batch(1))
        assert [event.version for event in await take(consumer, 1)] == [1]
        assert len(subscriptions.asked("pull")) == 1


async def test_a_pull_error_is_raised_and_iteration_continues():
    subscriptions = ScriptedSubscriptions(Timeout("slow"), batch(1))
    async with subscriptions.consumer() as consumer:
        with pytest.raises(Timeout):
            await anext(consumer)
        assert [event.version for event in await take(consumer, 1)] == [1]


async def test_overdue_leases_are_extended_and_lost_ones_are_not_yielded():
    subscriptions = ScriptedSubscriptions(batch(1, 2, 3, 4), batch(5), ack_timeout_ms=1_000)
    subscriptions.extend_responses = [LeaseExpired("one is gone", leases=["l3"])]
    async with subscriptions.consumer() as consumer:
        await take(consumer, 1)
        subscriptions.now_ms += 999
        await take(consumer, 1)
        assert subscriptions.asked("extend") == []
        subscriptions.now_ms += 1
        assert [event.version for event in await take(consumer, 2)] == [4, 5]
    assert subscriptions.asked("extend") == [["l3", "l4"], ["l4"]]


async def test_a_consumer_that_acks_in_time_does_not_extend_its_leases():
    subscriptions = ScriptedSubscriptions(batch(1, 2, 3), ack_timeout_ms=1_000)
    async with subscriptions.consumer() as consumer:
        for _ in range(3):
            (event,) = await take(consumer, 1)
            subscriptions.now_ms += 900
            await consumer.ack(event)
    assert subscriptions.asked("extend") == []


async def test_extend_renews_the_lease_or_raises_lease_expired():
    subscriptions = ScriptedSubscriptions(batch(1))
    subscriptions.extend_responses = [None, LeaseExpired("gone", leases=["l1"])]
    async with subscriptions.consumer() as consumer:
        (event,) = await take(consumer, 1)
        await consumer.extend(event)
        with pytest.raises(LeaseExpired, match="delivered again"):
            await consumer.extend(event)


async def test_events_are_pulled_again_if_the_node_cannot_extend_leases():
    subscriptions = ScriptedSubscriptions(batch(1, 2), batch(2), ack_timeout_ms=1_000)
    subscriptions.extend_responses = [NotFound("no such route")]
    async with subscriptions.consumer() as consumer:
        await take(consumer, 1)
        subscriptions.now_ms += 1_000
        await take(consumer, 1)
        assert len(subscriptions.asked("pull")) == 2


async def test_generated_consumer_names_are_unique():
    assert unique_consumer_name() != unique_consumer_name()


# -- batch size --------------------------------------------------------------------------------------


def pace(**options: int) -> BatchSizer:
    return BatchSizer(SubscriptionOptions(**{"ack_timeout_ms": 1_000, **options}))


@pytest.mark.parametrize(
    ("got", "took_ms", "count"),
    [
        (32, 100, 64),  # handling took at most a tenth of the ack timeout, so the batch size doubles
        (32, 101, 32),
        (32, 250, 32),
        (32, 251, 16),  # handling took over a quarter of the ack timeout, so the batch size halves
        (31, 0, 32),  # fewer events arrived than requested, so the batch size stays the same
        (1, 7, 32),
        # At 8 ms per event, a full batch of 32 would take over a quarter of the ack timeout, so the batch size halves.
        (1, 8, 16),
        (0, 9_999, 32),
    ],
)
def test_the_batch_grows_for_a_fast_consumer_and_shrinks_for_a_slow_one(got, took_ms, count):
    measured = pace()
    measured.fetched(got, 5_000)
    measured.consumed(5_000 + took_ms)
    assert measured.count == count
    measured.consumed(99_000)  # a second `consumed` without a `fetched` in between has no effect
    assert measured.count == count


def test_a_short_consumer_timeout_also_shrinks_the_batch():
    measured = pace(consumer_timeout_ms=400)
    measured.fetched(32, 0)
    measured.consumed(101)
    assert measured.count == 16
    assert not measured.may_have_expired(401)  # leases stay valid even after the consumer timeout


def test_the_batch_size_stays_within_its_limits():
    quick, few, slow, pool = pace(), pace(max_in_flight=40), pace(), pace()
    wide = pace(max_in_flight=2)
    pool.least = wide.least = 4
    for _ in range(10):
        for measured, took_ms in ((quick, 0), (few, 0), (slow, 900), (pool, 900), (wide, 900)):
            measured.fetched(measured.count, 0)
            measured.consumed(took_ms)
    assert (quick.count, few.count, slow.count, pool.count) == (1_000, 40, 1, 4)
    assert (wide.count, pace(max_in_flight=5).count) == (2, 5)


async def test_the_size_of_a_pull_follows_the_speed_of_the_consumer():
    subscriptions = ScriptedSubscriptions(
        batch(*range(32)), batch(*range(64)), batch(1), ack_timeout_ms=1_000
    )
    async with subscriptions.consumer() as consumer:
        await take(consumer, 32 + 64)
        subscriptions.now_ms += 300
        await take(consumer, 1)
    assert subscriptions.asked("pull") == [32, 64, 32]


# -- when acks are sent ------------------------------------------------------------------------------


async def test_acks_are_sent_together_when_the_last_event_of_a_batch_is_acked():
    subscriptions = ScriptedSubscriptions(batch(1, 2, 3))
    async with subscriptions.consumer() as consumer:
        events = await take(consumer, 3)
        await consumer.ack(events[0])
        await consumer.ack(events[1])
        assert subscriptions.asked("ack") == []
        await consumer.ack(events[2])
        assert subscriptions.asked("ack") == [["l1", "l2", "l3"]]


async def test_acks_are_sent_when_256_are_buffered():
    subscriptions = ScriptedSubscriptions(batch(*range(300)))
    async with subscriptions.consumer() as consumer:
        for event in await take(consumer, 299):
            await consumer.ack(event)
        assert [len(leases) for leases in subscriptions.asked("ack")] == [256]


async def test_a_fast_consumer_sends_the_acks_of_a_large_batch_together():
    sizes = [32, 64, 128, 256, 512]
    subscriptions = ScriptedSubscriptions(*(batch(*range(size, 2 * size)) for size in sizes))
    async with subscriptions.consumer() as consumer:
        for _ in range(sum(sizes)):
            await consumer.ack(await anext(consumer))
        assert [len(leases) for leases in subscriptions.asked("ack")] == sizes


async def test_the_ack_of_a_slow_event_is_sent_at_once():
    subscriptions = ScriptedSubscriptions(batch(1, 2, 3, 4))
    async with subscriptions.consumer() as consumer:
        first, second, third = await take(consumer, 3)
        subscriptions.now_ms += 99
        await consumer.ack(first)
        assert subscriptions.asked("ack") == []
        subscriptions.now_ms += 1
        await consumer.ack(second)
        assert subscriptions.asked("ack") == [["l1", "l2"]]
        await consumer.ack(third)
        assert subscriptions.asked("ack") == [["l1", "l2"]]
        subscriptions.now_ms += 100
        await take(consumer, 1)
        assert subscriptions.asked("ack") == [["l1", "l2"], ["l3"]]


async def test_time_spent_waiting_for_events_does_not_flush_acks():
    subscriptions = ScriptedSubscriptions()
    async with subscriptions.consumer() as consumer:
        waiting = asyncio.create_task(anext(consumer))
        await run_ready_tasks()
        subscriptions.now_ms += 5_000
        subscriptions.give(batch(1, 2))
        await consumer.ack(await waiting)
        assert subscriptions.asked("ack") == []


async def test_the_ack_of_a_redelivered_event_is_sent_at_once():
    subscriptions = ScriptedSubscriptions(batch(1, 2, attempt=2))
    async with subscriptions.consumer() as consumer:
        await consumer.ack(await anext(consumer))
        assert subscriptions.asked("ack") == [["l1"]]


async def test_acks_are_sent_at_once_while_a_pull_is_waiting():
    subscriptions = ScriptedSubscriptions(batch(1, 2))
    async with subscriptions.consumer() as consumer:
        first, _second = await take(consumer, 2)
        waiting = asyncio.create_task(anext(consumer))
        await run_ready_tasks()
        await consumer.ack(first)
        assert subscriptions.asked("ack") == [["l1"]]
        waiting.cancel()


async def test_acks_are_flushed_before_a_pull_before_a_nack_and_on_exit():
    subscriptions = ScriptedSubscriptions(batch(1, 2), batch(3, 4), batch(5, 6))
    async with subscriptions.consumer() as consumer:
        first, _second = await take(consumer, 2)
        await consumer.ack(first)
        third, fourth = await take(consumer, 2)
        await consumer.ack(third)
        await consumer.nack(fourth, "park", 7, "why")
        await consumer.ack(await anext(consumer))
    kinds = [(call[0], call[1]) for call in subscriptions.calls[1:]]
    assert kinds == [
        ("pull", 32),
        ("ack", ["l1"]),
        ("pull", 32),
        ("ack", ["l3"]),
        ("nack", ["l4"]),
        ("pull", 32),
        ("ack", ["l5"]),
        ("leave", "me"),
    ]
    assert subscriptions.asked("nack") == [[["l4"], "park", 7, "why"]]


async def test_flush_sends_buffered_acks_once():
    subscriptions = ScriptedSubscriptions(batch(1, 2, 3))
    async with subscriptions.consumer() as consumer:
        first, second = await take(consumer, 2)
        await consumer.ack(first)
        await consumer.ack(second)
        await asyncio.gather(consumer.flush(), consumer.flush())
    assert subscriptions.asked("ack") == [["l1", "l2"]]


# -- ack errors --------------------------------------------------------------------------------------


async def test_expired_leases_are_reported_and_the_others_are_settled():
    subscriptions = ScriptedSubscriptions(batch(1, 2, 3))
    subscriptions.ack_responses = [LeaseExpired(leases=["l2"]), LeaseExpired(leases=["l3"])]
    async with subscriptions.consumer() as consumer:
        events = await take(consumer, 3)
        await consumer.ack(events[0])
        await consumer.ack(events[1])
        await consumer.ack(events[2])
        with pytest.raises(LeaseExpired) as caught:
            await consumer.flush()
        assert caught.value.facts["leases"] == ["l2", "l3"]
        assert subscriptions.asked("ack") == [["l1", "l2", "l3"], ["l1", "l3"], ["l1"]]
    assert len(subscriptions.asked("ack")) == 3


@pytest.mark.parametrize("facts", [{}, {"leases": ["of somebody else"]}])
async def test_all_leases_count_as_expired_if_the_error_names_none_of_them(facts):
    subscriptions = ScriptedSubscriptions(batch(1))
    subscriptions.ack_responses = [LeaseExpired(**facts)]
    async with subscriptions.consumer() as consumer:
        await consumer.ack(await anext(consumer))
        with pytest.raises(LeaseExpired) as caught:
            await consumer.flush()
        assert caught.value.facts["leases"] == ["l1"]


async def test_failed_acks_are_resent_and_expired_leases_are_still_reported():
    subscriptions = ScriptedSubscriptions(batch(1, 2, 3))
    subscriptions.ack_responses = [LeaseExpired(leases=["l1"]), Timeout(outcome="unknown"), None]
    async with subscriptions.consumer() as consumer:
        first, second, third = await take(consumer, 3)
        await consumer.ack(first)
        await consumer.ack(second)
        with pytest.raises(Timeout):
            await consumer.ack(third)
        with pytest.raises(LeaseExpired) as caught:
            await consumer.flush()
        assert caught.value.facts["leases"] == ["l1"]
    assert subscriptions.asked("ack") == [["l1", "l2", "l3"], ["l2", "l3"], ["l2", "l3"]]


async def test_a_nack_is_sent_even_if_earlier_acks_have_expired():
    subscriptions = ScriptedSubscriptions(batch(1, 2, 3))
    subscriptions.ack_responses = [LeaseExpired(leases=["l1"])]
    async with subscriptions.consumer() as consumer:
        first, second = await take(consumer, 2)
        await consumer.ack(first)
        subscriptions.now_ms += subscriptions.options.ack_timeout_ms
        with pytest.raises(LeaseExpired):
            await consumer.nack(second)
    assert subscriptions.asked("nack") == [[["l2"], "retry", None, ""]]


# -- exiting -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("gone", [NotFound("deleted"), ShuttingDown("closing")])
async def test_exit_ignores_a_deleted_subscription_or_a_closed_store(gone):
    subscriptions = ScriptedSubscriptions(batch(1, 2))
    async with subscriptions.consumer() as consumer:
        await consumer.ack(await anext(consumer))
        subscriptions.ack_responses, subscriptions.leave_responses = [gone], [gone]
    assert subscriptions.asked("ack") == [["l1"]]
    assert subscriptions.asked("leave") == ["me"]


async def test_exit_raises_other_errors_and_still_leaves_the_subscription():
    subscriptions = ScriptedSubscriptions(batch(1, 2))
    with pytest.raises(LeaseExpired):
        async with subscriptions.consumer() as consumer:
            await consumer.ack(await anext(consumer))
            subscriptions.now_ms += subscriptions.options.ack_timeout_ms
            subscriptions.ack_responses = [LeaseExpired(leases=["l1"])]
    assert subscriptions.asked("leave") == ["me"]


async def test_errors_on_exit_do_not_mask_the_exception_of_the_body():
    subscriptions = ScriptedSubscriptions(batch(1, 2))
    subscriptions.ack_responses, subscriptions.leave_responses = [TooBusy("now")], [TooBusy("still")]
    with pytest.raises(ValueError, match="mine"):
        async with subscriptions.consumer() as consumer:
            await consumer.ack(await anext(consumer))
            raise ValueError("mine")
    assert [call[0] for call in subscriptions.calls[-2:]] == ["ack", "leave"]


async def test_leaving_cancels_a_waiting_pull():
    subscriptions = ScriptedSubscriptions()
    async with subscriptions.consumer() as consumer:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.001):
                await anext(consumer)
        assert [task for task in asyncio.all_tasks() if task.get_name() == "pull sub"]
    assert not [task for task in asyncio.all_tasks() if task.get_name() == "pull sub"]
    assert subscriptions.asked("leave") == ["me"]


async def test_an_event_that_was_not_acked_is_not_acked_by_leaving():
    subscriptions = ScriptedSubscriptions([delivered(1), delivered(2)])
    async with subscriptions.consumer() as consumer:
        await anext(consumer)
    assert subscriptions.asked("ack") == []


# -- an unavailable store ----------------------------------------------------------------------------


async def test_transient_errors_are_retried_and_reported():
    away, busy, full = Unreachable("gone"), TooBusy("now"), ShuttingDown("restarting")
    subscriptions = ScriptedSubscriptions(away, full, batch(1, 2))
    subscriptions.ack_responses = [busy, Timeout("lost", outcome="unknown"), None]
    subscriptions.nack_responses = [away, None]
    async with subscriptions.consumer(enduring=True) as consumer:
        first, second = await take(consumer, 2)
        assert subscriptions.endured[:4] == [None, away, full, None]
        await consumer.ack(first)
        await consumer.flush()
        assert subscriptions.asked("ack") == [["l1"]] * 3
        await consumer.nack(second)
        assert len(subscriptions.asked("nack")) == 2
    assert [type(error) for error in subscriptions.endured[4:]] == [
        TooBusy,
        Timeout,
        type(None),
        Unreachable,
        type(None),
    ]


async def test_permanent_errors_and_errors_on_exit_are_not_retried():
    subscriptions = ScriptedSubscriptions(NotFound("deleted"), batch(1))
    subscriptions.ack_responses = [Unreachable("gone"), None]
    consumer = subscriptions.consumer(enduring=True)
    with pytest.raises(Unreachable):
        async with consumer:
            with pytest.raises(NotFound):
                await anext(consumer)
            consumer._acks.add(delivered(1))  # sending this ack on exit fails, and must not be retried
    assert subscriptions.asked("leave") == ["me"]


async def test_an_exception_in_the_body_nacks_only_the_current_event():
    subscriptions = ScriptedSubscriptions(batch(1, 2, 3))
    with pytest.raises(ZeroDivisionError):
        async with subscriptions.consumer() as consumer:
            await consumer.ack(await anext(consumer))
            await anext(consumer)
            1 / 0  # noqa: B018
    assert subscriptions.asked("ack") == [["l1"]]
    assert [(leases, action) for leases, action, *_ in subscriptions.asked("nack")] == [(["l2"], "retry")]
    assert "ZeroDivisionError" in subscriptions.asked("nack")[0][3]


async def test_the_failed_event_is_nacked_even_if_an_earlier_ack_came_too_late():
    subscriptions = ScriptedSubscriptions(batch(1, 2, 3))
    subscriptions.ack_responses = [LeaseExpired(leases=["l1"])]
    with pytest.raises(ValueError, match="mine"):
        async with subscriptions.consumer() as consumer:
            await consumer.ack(await anext(consumer))
            await anext(consumer)
            raise ValueError("mine")
    assert [call[:2] for call in subscriptions.calls[-3:]] == [
        ("ack", ["l1"]),
        ("nack", ["l2"]),
        ("leave", "me"),
    ]


async def test_nothing_is_nacked_on_cancellation_or_when_all_events_are_settled():
    for end in (asyncio.CancelledError, KeyboardInterrupt):
        subscriptions = ScriptedSubscriptions(batch(1, 2))
        with pytest.raises(end):
            async with subscriptions.consumer() as consumer:
                await anext(consumer)
                raise end
        assert subscriptions.asked("nack") == []
    subscriptions = ScriptedSubscriptions(batch(1, 2))
    with pytest.raises(ZeroDivisionError):
        async with subscriptions.consumer() as consumer:
            await consumer.ack(await anext(consumer))
            1 / 0  # noqa: B018
    assert subscriptions.asked("nack") == []
