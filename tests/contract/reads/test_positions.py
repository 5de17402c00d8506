"""Tests that a store refuses invalid positions: those past its last event, and those from before a restore."""

from __future__ import annotations

from contextlib import aclosing

import pytest

from shoal.errors import InvalidRequest, OtherHistory
from shoal.types import ANY_VERSION, CaughtUp, Condition, EventFilter, NewEvent, Query, QueryItem, StreamWrite

ALL = EventFilter()
ONE = [StreamWrite("s", ANY_VERSION, [NewEvent("e", 1)])]
QUERY = Query((QueryItem(("other",)),))


async def tail(store, after: int, **history: str) -> object:
    async with aclosing(store.streams.tail(ALL, after, **history)) as items:
        return await anext(items)


CALLS = {
    "read_events": lambda store, after: store.streams.read_events(ALL, after),
    "read_all": lambda store, after: store.streams.read_all(after),
    "read_by_event_types": lambda store, after: store.streams.read_by_event_types(["e"], after=after),
    "query": lambda store, after: store.streams.query(QUERY, after),
    "backward": lambda store, after: store.streams.read_events(ALL, after + 1, direction="backward"),
    "tail": tail,
    "condition": lambda store, after: store.streams.append_many(ONE, Condition(QUERY, after)),
}
STORED = {
    "read_events": lambda store, history: store.streams.read_events(ALL, 1, history=history),
    "query": lambda store, history: store.streams.query(QUERY, 1, history=history),
    "tail": lambda store, history: tail(store, 1, history=history),
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
async def test_positions_up_to_the_head_are_accepted_and_later_ones_refused(store, call):
    await store.streams.append("s", ANY_VERSION, [NewEvent("e", n) for n in range(3)])
    with pytest.raises(InvalidRequest) as refused:
        await call(store, 4)
    assert refused.value.facts["head"] == 3
    await call(store, 3)


async def test_a_tail_after_the_head_has_caught_up(store):
    await store.streams.append("s", ANY_VERSION, [NewEvent("e", 1)])
    assert await tail(store, 1) == CaughtUp(1)


@pytest.mark.sampled
@pytest.mark.parametrize("call", STORED.values(), ids=STORED)
async def test_a_position_from_another_history_is_refused(store, call):
    await store.streams.append("s", ANY_VERSION, [NewEvent("e", 1)])
    await store.streams.read_all()
    assert store.history
    await call(store, store.history)
    with pytest.raises(OtherHistory) as refused:
        await call(store, "another")
    assert refused.value.expected_history == "another"
    assert refused.value.actual_history == store.history


@pytest.mark.sampled
@pytest.mark.parametrize(
    "call",
    [
        lambda subscriptions, position: subscriptions.create("all", None, "t", start_from=position),
        lambda subscriptions, position: subscriptions.reset("s", position),
        lambda subscriptions, position: subscriptions.ack_through("s", position),
        lambda subscriptions, position: subscriptions.parked("s", position),
    ],
    ids=["create", "reset", "ack_through", "parked"],
)
async def test_subscriptions_refuse_a_position_after_the_head(store, call):
    await store.streams.append("s", ANY_VERSION, [NewEvent("e", n) for n in range(3)])
    await store.subscriptions.create("all", None, "s")
    assert len(await store.subscriptions.pull("s")) == 3
    with pytest.raises(InvalidRequest) as refused:
        await call(store.subscriptions, 4)
    assert refused.value.facts["head"] == 3
    await call(store.subscriptions, 3)
