"""Tests that a client sends the `Shoal-History` header, so that a restore can be detected."""

from __future__ import annotations

from contextlib import aclosing

import pytest

from shoal.errors import OtherHistory
from shoal.types import ANY_VERSION, Condition, EventFilter, NewEvent, Query, QueryItem, StreamWrite
from tests.support.fakes.scripted_node import ScriptedNode, event_stream, json_response, problem
from tests.support.fixtures.clients import Clients

PAGE = json_response({"events": [], "head": 9, "next": 9}, Shoal_History="before")
MANY = json_response({"position": 9, "results": [{"stream_id": "s", "first_version": 0, "version": 0}]})
SETTLED = json_response({"checkpoint": 9})
RESTORED = problem(409, "other-history", expected_history="before", actual_history="after", shared_through=5)
WRITES = [StreamWrite("s", ANY_VERSION, [NewEvent("e", 1)])]


@pytest.fixture
async def clients():
    made = Clients()
    yield made
    await made.close()


def sent(node: ScriptedNode) -> list[str | None]:
    """Returns the `Shoal-History` header of each request that the node received."""
    return [seen.headers.get("Shoal-History") for seen in node.seen]


async def test_reads_send_the_first_history_received(clients):
    later = json_response({"events": [], "head": 9, "next": 9}, Shoal_History="after")
    async with ScriptedNode(PAGE, later, later) as node:
        store = clients.connect(node)
        assert store.history == ""
        await store.streams.read_events(EventFilter())
        await store.streams.read_events(EventFilter(), 9)
        await store.streams.query(Query((QueryItem(),)), 9)
        assert store.history == "before"
        assert sent(node) == [None, "before", "before"]


async def test_every_write_sends_the_history(clients):
    query = Query((QueryItem(("x",)),))
    async with ScriptedNode(PAGE, MANY, MANY, MANY, SETTLED) as node:
        store = clients.connect(node)
        await store.streams.read_events(EventFilter())
        await store.streams.append_many(WRITES)
        await store.streams.append_many(WRITES, Condition(query))
        await store.streams.append_many(WRITES, Condition(query, 9))
        await store.subscriptions.ack_through("s", 9)
        await store.subscriptions.ack_leases("s", ["lease"])
        assert sent(node)[1:] == ["before"] * 5


async def test_a_reconnecting_tail_detects_that_its_store_was_restored(clients):
    caught_up = b'event: caught-up\nid: 9\ndata: {"position":9}\n\n'
    async with ScriptedNode(event_stream(caught_up, Shoal_History="before"), RESTORED) as node:
        async with aclosing(clients.connect(node).streams.tail(EventFilter(), 0)) as tail:
            await anext(tail)
            with pytest.raises(OtherHistory) as refused:
                await anext(tail)
        assert sent(node) == [None, "before"]
    assert refused.value.actual_history == "after"


async def test_a_consumer_learns_at_its_next_pull_that_its_store_was_restored(clients):
    subscription = {"name": "s", "type": "all", "selector": None, "start_from": "beginning", "checkpoint": 0}
    made = json_response(subscription | {"created": "2026-01-01T00:00:00Z"}, 201, Shoal_History="before")
    async with ScriptedNode(made, RESTORED) as node:
        consumer = clients.connect(node).subscriptions.subscribe("all", None, "s")
        with pytest.raises(OtherHistory):
            async with consumer:
                await anext(consumer)
        assert sent(node)[:2] == [None, "before"]


async def test_the_history_of_a_stored_position_goes_with_the_first_request(clients):
    async with ScriptedNode(RESTORED) as node:
        store = clients.connect(node)
        with pytest.raises(OtherHistory):
            await store.streams.read_events(EventFilter(), 9, history="before")
        with pytest.raises(OtherHistory):
            await anext(store.streams.tail(EventFilter(), 9, history="before"))
        assert sent(node) == ["before", "before"]


async def test_a_given_history_replaces_the_clients_own(clients):
    async with ScriptedNode(PAGE, RESTORED) as node:
        store = clients.connect(node)
        await store.streams.read_events(EventFilter())
        with pytest.raises(OtherHistory):
            await store.streams.query(Query((QueryItem(),)), 9, history="long before")
        assert sent(node) == [None, "long before"]


async def test_a_paged_read_keeps_the_history_of_its_first_page(clients):
    first = json_response({"events": [], "head": 9, "next": 4}, Shoal_History="after")
    again = problem(409, "other-history", expected_history="after", actual_history="last", shared_through=5)
    async with ScriptedNode(PAGE, RESTORED, first, again) as node:
        store = clients.connect(node)
        await store.streams.read_all()
        with pytest.raises(OtherHistory):
            await store.streams.read_all()
        assert sent(node) == [None, "before", "after", "after"]
