"""A lost lease ends a consumer's loop only if the program's own work has outlasted it."""

from __future__ import annotations

import pytest

from shoal.errors import LeaseExpired, NoLeader, OutcomeUnknown, Unreachable
from shoal.store.consumer import acks
from tests.support.fakes.scripted_consumer import ScriptedSubscriptions, batch

TIMEOUT_MS = 30_000


def losing(*batches) -> ScriptedSubscriptions:
    """Subscriptions that refuse the first ack and the first nack."""
    scripted = ScriptedSubscriptions(*batches)
    scripted.ack_responses, scripted.nack_responses = [LeaseExpired()], [LeaseExpired()]
    return scripted


async def by_ack(scripted, consumer, event, work_ms):
    scripted.now_ms += work_ms
    await consumer.ack(event)


async def by_nack(scripted, consumer, event, work_ms):
    scripted.now_ms += work_ms
    await consumer.nack(event)


async def by_iteration(scripted, consumer, event, work_ms):
    await consumer.ack(event)
    scripted.now_ms += work_ms
    await anext(consumer)


async def by_the_end_of_the_block(scripted, consumer, event, work_ms):
    await consumer.ack(event)
    scripted.now_ms += work_ms


WAYS = pytest.mark.parametrize("settle", [by_ack, by_nack, by_iteration, by_the_end_of_the_block])


async def work(scripted, settle, work_ms):
    async with scripted.consumer() as consumer:
        await settle(scripted, consumer, await anext(consumer), work_ms)
    return consumer


@WAYS
async def test_an_early_loss_is_logged_and_raised_only_by_the_next_flush(settle, caplog):
    consumer = await work(losing(batch(1, 2)), settle, TIMEOUT_MS - 1)
    assert caplog.text.count("the lease on s@1 has expired") == 1
    with pytest.raises(LeaseExpired) as caught:
        await consumer.flush()
    assert caught.value.facts["leases"] == ["l1"]
    await consumer.flush()


@WAYS
async def test_work_that_outlasts_the_lease_raises(settle):
    with pytest.raises(LeaseExpired, match="outlasted ack_timeout_ms"):
        await work(losing(batch(1, 2)), settle, TIMEOUT_MS)


async def test_an_outage_is_not_the_programs_work(monkeypatch):
    scripted = ScriptedSubscriptions(batch(1, 2))
    scripted.ack_responses = [NoLeader(), LeaseExpired(), LeaseExpired()]

    async def pause(error):
        scripted.now_ms += 2 * TIMEOUT_MS if error else 0

    monkeypatch.setattr(scripted, "endure", pause)
    async with scripted.consumer(enduring=True) as consumer:
        first, second = await anext(consumer), await anext(consumer)
        await consumer.ack(second)
        await consumer.ack(first)
    assert scripted.asked("ack") == [["l2"], ["l2"], ["l1"]]


async def test_the_work_on_earlier_events_of_the_batch_does_not_count():
    scripted = ScriptedSubscriptions(batch(1, 2))
    scripted.ack_responses = [None, LeaseExpired()]
    async with scripted.consumer() as consumer:
        for _ in range(2):
            await by_ack(scripted, consumer, await anext(consumer), TIMEOUT_MS - 1)
    assert scripted.asked("ack") == [["l1"], ["l2"]]


async def test_an_extension_gives_the_work_more_time():
    async def extend_and_ack(scripted, consumer, event, work_ms):
        scripted.now_ms += work_ms
        await consumer.extend(event)
        await by_ack(scripted, consumer, event, work_ms)

    consumer = await work(losing(batch(1)), extend_and_ack, TIMEOUT_MS - 1)
    with pytest.raises(LeaseExpired):
        await consumer.flush()


async def test_what_is_remembered_has_a_limit(monkeypatch):
    monkeypatch.setattr(acks, "REMEMBERED_LEASES", 2)
    scripted = ScriptedSubscriptions(*map(batch, range(1, 11)))
    scripted.ack_responses = [LeaseExpired()] * 5
    async with scripted.consumer() as consumer:
        for _ in range(5):
            await consumer.ack(await anext(consumer))
            await anext(consumer)
        assert len(consumer._lost._held_since_ms) == 3
        with pytest.raises(LeaseExpired) as caught:
            await consumer.flush()
    assert caught.value.facts["leases"] == ["l7", "l9"]


@pytest.mark.parametrize(
    ("error", "waits"),
    [
        (NoLeader(), True),
        (OutcomeUnknown(last="timeout"), True),
        (OutcomeUnknown(last="unreachable"), False),
        (Unreachable(), False),
    ],
)
async def test_a_consumer_that_starts_waits_for_a_leader_but_not_for_a_wrong_address(
    error, waits, monkeypatch
):
    scripted, errors = ScriptedSubscriptions(), [error]
    create = scripted.create

    async def fail_once():
        if errors:
            raise errors.pop()
        return await create()

    monkeypatch.setattr(scripted, "create", fail_once)
    entering = scripted.consumer(enduring=True).__aenter__()
    if waits:
        await entering
        assert scripted.endured == [error, None]
    else:
        with pytest.raises(type(error)):
            await entering
