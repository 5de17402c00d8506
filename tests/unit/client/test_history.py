"""A client keeps the history of the positions that it holds, and sends it back with them."""

from __future__ import annotations

from contextlib import aclosing

import pytest

from shoal.errors import OtherHistory
from shoal.types import ANY_VERSION, Condition, EventFilter, NewEvent, Query, QueryItem, StreamWrite
from tests.support.fakes.scripted_node import ScriptedBoard, answer, event_stream, problem
from tests.support.fixtures.clients import Clients

PAGE = answer({"events": [], "head": 9, "next": 9}, Shoal_History="before")
MANY = answer({"position": 9, "results": [{"stream_id": "s", "first_version": 0, "version": 0}]})
SETTLED = answer({"checkpoint": 9})
RESTORED = problem(409, "other-history", expected_history="before", actual_history="after")
WRITES = [StreamWrite("s", ANY_VERSION, [NewEvent("e", 1)])]


@pytest.fixture
async def clients():
    made = Clients()
    yield made
    await made.close()


def sent(board: ScriptedBoard) -> list[str | None]:
    """The history in each request."""
    return [seen.headers.get("Shoal-History") for seen in board.seen]


async def test_the_first_history_is_sent_back_by_what_reads(clients):
    later = answer({"events": [], "head": 9, "next": 9}, Shoal_History="after")
    async with ScriptedBoard(PAGE, later, later) as board:
        store = clients.connect(board)
        assert store.history == ""
        await store.streams.read_events(EventFilter())
        await store.streams.read_events(EventFilter(), 9)
        await store.streams.query(Query((QueryItem(),)), 9)
        assert store.history == "before"
        assert sent(board) == [None, "before", "before"]


async def test_what_names_a_position_or_a_lease_sends_it_and_no_other_write(clients):
    query = Query((QueryItem(("x",)),))
    async with ScriptedBoard(PAGE, MANY, MANY, MANY, SETTLED) as board:
        store = clients.connect(board)
        await store.streams.read_events(EventFilter())
        await store.streams.append_many(WRITES)
        await store.streams.append_many(WRITES, Condition(query))
        await store.streams.append_many(WRITES, Condition(query, 9))
        await store.subscriptions.ack_through("s", 9)
        await store.subscriptions.ack_leases("s", ["lease"])
        assert sent(board)[1:] == [None, None, "before", "before", "before"]


async def test_a_tail_that_connects_again_learns_that_its_store_was_restored(clients):
    caught_up = b'event: caught-up\nid: 9\ndata: {"position":9}\n\n'
    async with ScriptedBoard(event_stream(caught_up, Shoal_History="before"), RESTORED) as board:
        async with aclosing(clients.connect(board).streams.tail(EventFilter(), 0)) as tail:
            await anext(tail)
            with pytest.raises(OtherHistory) as refused:
                await anext(tail)
        assert sent(board) == [None, "before"]
    assert refused.value.actual_history == "after"


async def test_a_consumer_learns_at_its_next_pull_that_its_store_was_restored(clients):
    subscription = {"name": "s", "type": "all", "selector": None, "start_from": "beginning", "checkpoint": 0}
    made = answer(subscription | {"created": "2026-01-01T00:00:00Z"}, 201, Shoal_History="before")
    async with ScriptedBoard(made, RESTORED) as board:
        consumer = clients.connect(board).subscriptions.subscribe("all", None, "s")
        with pytest.raises(OtherHistory):
            async with consumer:
                await anext(consumer)
        assert sent(board)[:2] == [None, "before"]


async def test_the_history_of_a_stored_position_goes_with_the_first_request(clients):
    async with ScriptedBoard(RESTORED) as board:
        store = clients.connect(board)
        with pytest.raises(OtherHistory):
            await store.streams.read_events(EventFilter(), 9, history="before")
        with pytest.raises(OtherHistory):
            await anext(store.streams.tail(EventFilter(), 9, history="before"))
        assert sent(board) == ["before", "before"]


async def test_a_client_of_one_history_takes_no_position_of_another(clients):
    async with ScriptedBoard(PAGE) as board:
        store = clients.connect(board)
        await store.streams.read_events(EventFilter())
        with pytest.raises(OtherHistory):
            await store.streams.query(Query((QueryItem(),)), 9, history="long before")
        assert len(board.seen) == 1
