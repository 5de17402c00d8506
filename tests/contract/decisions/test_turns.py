"""After a conflict, the calls of one store take turns."""

import asyncio
import gc
from contextlib import asynccontextmanager

import pytest

from shoal import ANY_VERSION, Query, QueryItem
from shoal.errors import WrongExpectedVersion
from shoal.store.common import turns
from tests.support.bank import ONE, Account, OverdrawnError, book
from tests.support.waiting import TIMEOUT_S, at_least, equal_to, eventually

BANK = Query((QueryItem(tags=("bank",)),))


def overtaken_once(store, then=None, stream_id="a"):
    """Return a decision whose first attempt meets a conflict, and whose later ones await `then`."""

    async def decision(_):
        decision.calls += 1
        if decision.calls == 1:
            await store.streams.append(stream_id, ANY_VERSION, [ONE])
        elif then is not None:
            await then()
        return [ONE]

    decision.calls = 0
    return decision


@asynccontextmanager
async def holding_the_turn(store):
    done = asyncio.Event()
    decision = overtaken_once(store, done.wait)
    holder = asyncio.create_task(store.decide("a", Account, decision))
    await eventually(lambda: decision.calls, equal_to(2))
    try:
        yield holder
    finally:
        done.set()
        await asyncio.wait([holder])


@pytest.mark.parametrize("by", ["stream", "query", "own query"])
async def test_each_of_many_simultaneous_orders_is_decided_at_most_twice(store, by):
    seen = []

    def order(number):
        own = Query((*BANK.items, QueryItem(tags=(f"customer-{number}",))))
        query = {"stream": None, "query": BANK, "own query": own}[by]
        stream_id = f"order-{number}" if by == "query" else "a"
        return store.decide(stream_id, Account, decision, query=query)

    async def decision(account):
        seen.append(account.cents)
        await eventually(lambda: len(seen), at_least(12))  # All first attempts run at once.
        return [ONE]

    await asyncio.gather(*map(order, range(12)))
    assert await store.load(BANK, Account) == Account(12)
    assert seen == [0] * 12 + [*range(1, 12)]
    gc.collect()
    await eventually(lambda: not turns._LOCKS)


async def test_a_turn_delays_neither_first_attempts_nor_other_streams(store):
    async with holding_the_turn(store), asyncio.timeout(TIMEOUT_S):
        assert await book(store, 1) == 1
        assert await store.decide("b", Account, overtaken_once(store, stream_id="b")) == 1


async def test_a_waiting_call_raises_its_conflict_at_the_timeout(store):
    async with holding_the_turn(store):
        decision = overtaken_once(store)
        with pytest.raises(WrongExpectedVersion) as raised:
            await store.decide("a", Account, decision, timeout_ms=100)
    assert (decision.calls, raised.value.__notes__) == (
        1,
        ["other writers were faster for 100 ms, and nothing was stored"],
    )


async def test_the_queue_continues_after_cancellations_and_refusals(store):
    async def refuse():
        raise OverdrawnError

    async with holding_the_turn(store) as holder:
        decisions = [overtaken_once(store), overtaken_once(store, refuse), overtaken_once(store)]
        calls = [asyncio.create_task(store.decide("a", Account, each)) for each in decisions]
        await eventually(lambda: any(len(lock._waiters or ()) == 3 for lock in turns._LOCKS.values()))
        calls[0].cancel()
        holder.cancel()
        results = await asyncio.gather(*calls, return_exceptions=True)
    assert [type(each).__name__ for each in results] == ["CancelledError", "OverdrawnError", "Appended"]


async def test_a_decision_that_has_the_turn_may_call_decide(store):
    inner = overtaken_once(store)

    async def nested():
        if not inner.calls:
            await asyncio.create_task(store.decide("a", Account, inner, timeout_ms=2_000))

    assert await store.decide("a", Account, overtaken_once(store, nested)) == 3
