"""Tests that the client's live event feed resumes after a broken connection, without gaps or duplicates."""

from __future__ import annotations

import json
from contextlib import aclosing

import pytest

from shoal.client import RemoteStore, RetryPolicy, connect
from shoal.errors import InvalidRequest, ShoalError, StreamTombstoned, Unauthorized, Unreachable
from shoal.testing.clock import FakeClock
from shoal.types import CaughtUp, Event, EventFilter, Query, QueryItem
from tests.support.fakes.scripted_node import (
    Pauses,
    ScriptedNode,
    event_stream,
    hang_up,
    json_response,
    problem,
)

CAUGHT_UP = b'event: caught-up\nid: 2\ndata: {"position":2}\n\n'
EVERYTHING = EventFilter()


def event(position: int, event_type: str = "e") -> bytes:
    fields = {"stream_id": "s", "version": 0, "position": position, "event_id": "x", "epoch_us": 1, "data": 1}
    return b"id: %d\ndata: %b\n\n" % (position, json.dumps(fields | {"event_type": event_type}).encode())


def client(*nodes: ScriptedNode, **options: object) -> tuple[RemoteStore, Pauses]:
    clock = FakeClock()
    pauses = Pauses(clock)
    given = {"clock": clock, "sleep": pauses, "random": lambda: 1.0} | options
    return connect(*(node.url for node in nodes), **given), pauses


async def take(store: RemoteStore, count: int, *args: object, **options: object) -> list[int | str]:
    """Returns the first `count` items of a tail, each as a position or as the text `caught up`."""
    found: list[int | str] = []
    async with aclosing(store.streams.tail(*args, **options)) as tail:
        async for item in tail:
            found.append("caught up" if isinstance(item, CaughtUp) else item.position)
            if len(found) == count:
                break
    return found


async def test_catch_up_then_live_in_order():
    async with ScriptedNode(event_stream(event(1) + event(2), CAUGHT_UP, event(3), hang=True)) as node:
        store, _ = client(node)
        async with store:
            assert await take(store, 4, EVERYTHING, 0) == [1, 2, "caught up", 3]
        assert node.seen[0].path == "/v1/stores/main/events"
        assert node.seen[0].headers["Last-Event-ID"] == "0"
        assert node.seen[0].headers["Accept"] == "text/event-stream"


async def test_a_broken_stream_is_resumed_after_the_last_event_and_overlap_is_dropped():
    first = event_stream(event(1), CAUGHT_UP, event(3))
    again = event_stream(event(3) + event(4), CAUGHT_UP.replace(b"2", b"4"), event(5), hang=True)
    async with ScriptedNode(first, hang_up, again) as node:
        store, pauses = client(node)
        async with store:
            assert await take(store, 5, EVERYTHING, 0) == [1, "caught up", 3, 4, 5]
        assert [seen.headers["Last-Event-ID"] for seen in node.seen] == ["0", "3", "3"]
    assert pauses.ms == [100, 200]


async def test_half_a_message_is_not_delivered():
    async with ScriptedNode(event_stream(event(1)[:-1]), event_stream(event(1), hang=True)) as node:
        store, _ = client(node)
        async with store:
            assert await take(store, 1, EVERYTHING, 0) == [1]
        assert node.seen[1].headers["Last-Event-ID"] == "0"


async def test_caught_up_advances_the_resume_position():
    async with ScriptedNode(event_stream(CAUGHT_UP), event_stream(event(3), hang=True)) as node:
        store, _ = client(node)
        async with store:
            assert await take(store, 2, EVERYTHING, 0) == ["caught up", 3]
        assert node.seen[1].headers["Last-Event-ID"] == "2"


async def test_a_tail_reconnects_after_the_heartbeat_timeout():
    async with ScriptedNode(event_stream(event(1), hang=True), event_stream(event(2), hang=True)) as node:
        store, _ = client(node, heartbeat_timeout_ms=500)
        async with store:
            assert await take(store, 2, EVERYTHING, 0) == [1, 2]
        assert node.seen[1].headers["Last-Event-ID"] == "1"


async def test_another_node_takes_over_at_once():
    async with (
        ScriptedNode(event_stream(event(1))) as one,
        ScriptedNode(event_stream(event(2), hang=True)) as two,
    ):
        store, pauses = client(one, two)
        async with store:
            assert await take(store, 2, EVERYTHING, 0) == [1, 2]
    assert pauses.ms == []


async def test_a_tail_without_a_position_fetches_the_head_first():
    page = json_response({"events": [], "head": 7, "next": 7})
    async with ScriptedNode(page, event_stream(event(8), hang=True)) as node:
        store, _ = client(node)
        async with store:
            assert await take(store, 1, EVERYTHING) == [8]
        assert node.seen[1].headers["Last-Event-ID"] == "7"


async def test_a_filter_that_query_parameters_cannot_express_is_applied_by_the_client():
    events = event(1, "x,y") + event(2, "other") + event(3, "x,y")
    query = EventFilter(query=Query((QueryItem(("x,y",)),)))
    for selection in (query, EventFilter(types=("x,y",))):
        async with ScriptedNode(event_stream(events, hang=True)) as node:
            store, _ = client(node)
            async with store:
                assert await take(store, 2, selection, 0) == [1, 3]
            assert not node.seen[0].query


async def test_one_stream_is_followed_by_its_own_path():
    async with ScriptedNode(event_stream(event(1) + event(2, "x"), hang=True)) as node:
        store, _ = client(node)
        async with store:
            assert await take(store, 1, EventFilter(types=("x",)), 0, stream_id="a/b") == [2]
        assert node.seen[0].path == "/v1/stores/main/streams/a%2Fb"


async def test_data_is_decoded_on_access():
    async with ScriptedNode(event_stream(event(1), hang=True)) as node:
        store, _ = client(node)
        async with store, aclosing(store.streams.tail(EVERYTHING, 0)) as tail:
            first = await anext(tail)
    assert isinstance(first, Event)
    assert (first.data_raw, first.data) == (b"1", 1)


async def test_a_refusal_on_reconnecting_ends_the_tail():
    gone = problem(410, "stream-tombstoned", stream_id="s")
    async with ScriptedNode(event_stream(event(1)), gone) as node:
        store, _ = client(node)
        async with store:
            with pytest.raises(StreamTombstoned):
                await take(store, 2, EVERYTHING, 0, stream_id="s")


async def test_a_refusal_at_the_beginning_is_raised():
    async with ScriptedNode(problem(401, "unauthorized")) as node:
        store, _ = client(node)
        async with store:
            with pytest.raises(Unauthorized):
                await take(store, 1, EVERYTHING, 0)


async def test_a_tail_gives_up_on_a_node_that_never_responded():
    async with ScriptedNode(hang_up) as node:
        store, pauses = client(node, retry=RetryPolicy(attempts=3, base_ms=10))
        async with store:
            with pytest.raises(Unreachable):
                await take(store, 1, EVERYTHING, 0)
        assert len(node.seen) == 3
    assert pauses.ms == [10, 20]


async def test_a_disconnect_and_a_reconnect_are_each_reported_once():
    reported: list[ShoalError | None] = []
    again = event_stream(event(2), hang=True)
    async with ScriptedNode(event_stream(event(1)), hang_up, hang_up, again) as node:
        store, _ = client(node, on_tail=reported.append)
        async with store:
            assert await take(store, 2, EVERYTHING, 0) == [1, 2]
    lost, found = reported
    assert isinstance(lost, Unreachable)
    assert found is None


@pytest.mark.parametrize("stream_id", [None, "s"])
async def test_a_value_that_is_not_a_filter_is_refused_before_anything_is_sent(stream_id: str | None):
    store = connect("http://127.0.0.1:1")
    async with store:
        for ask in (
            store.streams.read_events,
            lambda given: anext(store.streams.tail(given, None, stream_id)),
        ):
            with pytest.raises(InvalidRequest, match="selection must be an EventFilter, not str") as caught:
                await ask("z")
            assert caught.value.pointer == "selection"
