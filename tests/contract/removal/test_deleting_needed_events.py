"""A delete waits for the subscriptions that need its events, and is refused if they do not get them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from shoal.base.futures import cancel_and_wait
from shoal.errors import EventsNeeded, WrongExpectedVersion
from shoal.store.streams import streams as local_streams
from shoal.store.streams.delete_waits import DeleteWait
from shoal.types import ANY_VERSION, NewEvent
from tests.support.waiting import eventually

PAID = NewEvent("paid", {"cents": 990}, tags=["money"])
SHIPPED = NewEvent("shipped", {})


@pytest.fixture
def waits(monkeypatch):
    """Returns a function that ends the time of all deletes, which otherwise never end."""
    monkeypatch.setattr(DeleteWait, "is_over", False)
    return lambda: monkeypatch.setattr(DeleteWait, "is_over", True)


@asynccontextmanager
async def waiting_delete(store, monkeypatch) -> AsyncIterator[asyncio.Task[None]]:
    """Begins to delete `order`, and yields once the delete has found that it must wait."""
    looks = []

    class Watched(DeleteWait):
        async def checked_head(self):
            looks.append(None)
            return await super().checked_head()

    monkeypatch.setattr(local_streams, "DeleteWait", Watched)
    deleting = asyncio.create_task(store.streams.delete("order"))
    try:
        await eventually(lambda: len(looks) > 1)
        yield deleting
    finally:
        if not deleting.done():
            await cancel_and_wait(deleting)


async def order(store, *events: NewEvent, **options) -> None:
    await store.subscriptions.create("event_type", "paid", "invoices", **options)
    await store.streams.append("order", ANY_VERSION, events or [PAID, SHIPPED])


async def process(store, name: str = "invoices", count: int = 1_000) -> list[int]:
    events = await store.subscriptions.pull(name, count, 5_000)
    await store.subscriptions.ack_leases(name, [each.lease for each in events])
    return [each.version for each in events]


async def test_a_refusal_names_all_that_need_the_events_and_its_advice_works(store, waits):
    waits()
    await store.subscriptions.create("event_payload", {"cents": 990}, "audit")
    await store.subscriptions.create("event_payload", {"cents": 1}, "pennies")
    await store.subscriptions.create("tags", ["other"], "tagged")
    await order(store)
    with pytest.raises(
        EventsNeeded, match=r"subscription 'audit', subscription 'invoices'\. .*force"
    ) as caught:
        await store.streams.delete("order", expected_version=1)
    error = caught.value
    assert (error.stream_id, error.subscriptions, error.outputs) == ("order", ["audit", "invoices"], [])
    assert (error.retryable, error.outcome) == (False, "not-applied")
    assert await process(store) == await process(store, "audit") == [0]
    await store.streams.delete("order", expected_version=1)
    assert await store.streams.list_streams() == []
    assert not await store.streams.exists("$retention")


async def test_a_delete_waits_also_for_an_event_that_comes_meanwhile(store, waits, monkeypatch):
    await store.subscriptions.create("event_type", "returned", "refunds")
    await order(store)
    async with waiting_delete(store, monkeypatch) as deleting:
        await store.streams.append("order", 1, [NewEvent("returned", {})])
        assert await process(store) == [0]
        waits()
        with pytest.raises(EventsNeeded) as caught:
            await deleting
    assert caught.value.subscriptions == ["refunds"]


@pytest.mark.slow
@pytest.mark.usefixtures("waits")
@pytest.mark.parametrize("count", [1, 2_500])
async def test_a_delete_goes_on_when_the_consumer_has_caught_up(store, monkeypatch, count):
    await order(store, *[PAID] * count)
    async with waiting_delete(store, monkeypatch) as deleting:
        got: list[int] = []
        while len(got) < count:
            events = await store.subscriptions.pull("invoices", 1_000, 5_000)
            assert events
            got += [each.version for each in events]
            await store.subscriptions.ack_leases("invoices", [each.lease for each in events])
        await deleting
    assert not await store.streams.exists("order")


@pytest.mark.usefixtures("waits")
async def test_a_parked_event_refuses_at_once_and_a_replayed_one_is_waited_for(store, monkeypatch):
    await order(store)
    (event,) = await store.subscriptions.pull("invoices", 1, 5_000)
    await store.subscriptions.nack("invoices", [event.lease], "park")
    with pytest.raises(EventsNeeded, match=r"'invoices' \(parked\)\. Replay or skip"):
        await store.streams.delete("order")
    await store.subscriptions.replay_parked("invoices")
    async with waiting_delete(store, monkeypatch) as deleting:
        assert await process(store) == [0]
        await deleting


@pytest.mark.usefixtures("waits")
async def test_a_parked_event_counts_although_a_new_selector_leaves_it_out(store):
    await order(store)
    (event,) = await store.subscriptions.pull("invoices", 1, 5_000)
    await store.subscriptions.nack("invoices", [event.lease], "park")
    await store.subscriptions.update("invoices", selector="returned", force=True)
    with pytest.raises(EventsNeeded, match="parked"):
        await store.streams.delete("order")
    await store.subscriptions.skip_parked("invoices")
    await store.streams.delete("order")


@pytest.mark.usefixtures("waits")
async def test_a_wrong_version_is_refused_at_once(store):
    await order(store)
    with pytest.raises(WrongExpectedVersion):
        await store.streams.delete("order", expected_version=0)


@pytest.mark.usefixtures("waits")
async def test_a_leased_event_is_not_waited_for(store):
    await order(store)
    assert await store.subscriptions.pull("invoices", 1, 5_000)
    await store.streams.delete("order")
    assert not await store.streams.exists("order")


@pytest.mark.usefixtures("waits")
@pytest.mark.parametrize("how", ["force", "hard"])
async def test_force_and_an_erasure_do_not_wait_and_end_the_wait_of_others(store, monkeypatch, how):
    await order(store)
    async with waiting_delete(store, monkeypatch) as deleting:
        await store.streams.delete("order", **{how: True})
        await deleting
    (record,) = await store.streams.read("$retention")
    assert record.data["subscription"] == "invoices"


@pytest.mark.usefixtures("waits")
@pytest.mark.parametrize("kind", ["loop", "pool"])
async def test_a_handler_does_not_wait_for_its_own_subscription(store, kind):
    await order(store, PAID, PAID, PAID, max_in_flight=1)
    async with store.subscriptions.subscribe("event_type", "paid", "invoices") as consumer:

        async def handle(event) -> None:
            await asyncio.gather(store.streams.delete(event.stream_id))
            consumer.stop()

        if kind == "pool":
            await consumer.run(handle)
        else:
            await handle(await anext(consumer))
    assert not await store.streams.exists("order")


async def test_a_handler_waits_for_others_and_is_no_handler_afterwards(store, waits):
    waits()
    await store.subscriptions.create("stream", "order", "mail")
    await order(store, PAID, PAID, max_in_flight=1)
    async with store.subscriptions.subscribe("event_type", "paid", "invoices") as consumer:
        await anext(consumer)
        with pytest.raises(EventsNeeded, match=r"by subscription 'mail'\."):
            await store.streams.delete("order")
    with pytest.raises(EventsNeeded, match="'invoices'"):
        await store.streams.delete("order")


@pytest.mark.slow
@pytest.mark.usefixtures("waits")
async def test_steady_appends_that_nobody_selects_do_not_hold_up_a_delete(store):
    await order(store, SHIPPED)

    async def ship() -> None:
        while not deleting.done():
            await store.streams.append("order", ANY_VERSION, [SHIPPED])

    deleting = asyncio.create_task(store.streams.delete("order"))
    await asyncio.gather(deleting, *(ship() for _ in range(4)))
    await store.streams.append("order", ANY_VERSION, [SHIPPED])
    assert (await store.streams.read("order", None, 1))[0].version > 0


@pytest.mark.slow
async def test_no_append_slips_in_between_the_check_and_the_delete(store, waits):
    waits()
    await store.subscriptions.create("event_type", "paid", "invoices")

    async def pay(stream_id: str, turns: int) -> None:
        for _ in range(turns):
            await asyncio.sleep(0)
        await store.streams.append(stream_id, ANY_VERSION, [PAID])

    for turns in range(40):
        await store.streams.append(stream_id := f"order-{turns}", ANY_VERSION, [SHIPPED])
        outcome, _ = await asyncio.gather(
            store.streams.delete(stream_id), pay(stream_id, turns), return_exceptions=True
        )
        assert outcome is None or isinstance(outcome, EventsNeeded)
        assert (await store.streams.read(stream_id))[-1].event_type == "paid"
