"""Tests for client calls that wait.

A call that waits for new events must not block other calls. A call that was never sent reports "not-applied".
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from shoal.client import RetryPolicy
from shoal.client.calls import Slots
from shoal.client.transport import MAX_CONCURRENT_CALLS
from shoal.errors import OutcomeUnknown, Timeout, Unreachable
from shoal.types import ANY_VERSION, EventFilter, NewEvent, StreamWrite
from tests.support.fakes.scripted_node import ScriptedNode, event_stream, json_response, never_respond
from tests.support.fixtures.clients import Clients
from tests.support.waiting import at_least, equal_to, eventually

STORED = json_response(
    {"stream_id": "s", "first_version": 0, "version": 0, "position": 1, "duplicate": False}, 201
)
EVENT = NewEvent("happened", {"n": 1})
MANY = MAX_CONCURRENT_CALLS + 5


@pytest.fixture
async def clients():
    made = Clients()
    yield made
    await made.close()


@pytest.fixture
def backlogged_url() -> Iterator[str]:
    """A URL at which connecting hangs, because the listening socket's backlog is full."""
    with ExitStack() as stack:
        listener = stack.enter_context(socket.socket())
        listener.bind(("127.0.0.1", 0))
        listener.listen(0)
        for _ in range(2):
            waiting = stack.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(listener.getsockname())
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"


async def serving(request):
    """Acts as a node that has no new events: live reads and pulls hang, and other requests get a response."""
    if request.path.endswith("/pull"):
        return await never_respond(request)
    if "text/event-stream" in request.headers.get("Accept", ""):
        return await event_stream(hang=True)(request)
    return await STORED(request)


@pytest.mark.parametrize("waiting", ["tails", "pulls"])
async def test_waiting_tails_and_pulls_do_not_block_appends(clients, waiting):
    async with ScriptedNode(serving) as node:
        store = clients.connect(node)
        if waiting == "tails":
            calls = [anext(store.streams.tail(EventFilter(), 0)) for _ in range(MANY)]
        else:
            calls = [store.subscriptions.pull("sub", wait_ms=60_000, consumer=str(n)) for n in range(MANY)]
        tasks = [asyncio.ensure_future(call) for call in calls]
        await eventually(lambda: len(node.seen), equal_to(MANY))
        assert await store.streams.append("s", ANY_VERSION, [EVENT]) == 0
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def test_concurrent_calls_are_limited_and_unsent_ones_are_not_applied(clients):
    async with ScriptedNode(never_respond) as node:
        # The calls in flight keep retrying until the test advances the fake clock past their timeout.
        store = clients.connect(node, timeout_ms=300, retry=RetryPolicy(attempts=1_000, base_ms=0))
        writes = [StreamWrite("s", ANY_VERSION, [EVENT])]
        calls = [asyncio.create_task(store.streams.append_many(writes)) for _ in range(MANY)]
        unsent = await asyncio.gather(*calls[MAX_CONCURRENT_CALLS:], return_exceptions=True)
        await eventually(lambda: len({seen.body for seen in node.seen}), at_least(MAX_CONCURRENT_CALLS))
        clients.clock.advance(300)
        sent = await asyncio.gather(*calls[:MAX_CONCURRENT_CALLS], return_exceptions=True)
    assert len({seen.body for seen in node.seen}) == MAX_CONCURRENT_CALLS
    assert {type(error) for error in sent} == {OutcomeUnknown}
    assert {(type(error), error.outcome) for error in unsent} == {(Timeout, "not-applied")}


async def test_a_call_that_could_not_connect_to_any_node_is_not_applied(clients, backlogged_url):
    """Each attempt times out while it is connecting, and the client then tries the other node."""
    other_url = backlogged_url.replace("127.0.0.1", "localhost")
    store = clients.connect(
        backlogged_url, other_url, attempt_ms=20, timeout_ms=200, retry=RetryPolicy(attempts=1)
    )
    with pytest.raises((Timeout, Unreachable)) as caught:
        await store.streams.append("s", ANY_VERSION, [EVENT])
    assert caught.value.outcome == "not-applied"


async def test_a_call_that_times_out_in_the_dns_lookup_is_not_applied(clients, monkeypatch):
    async def look_up(*_: object, **__: object) -> object:
        return await asyncio.Event().wait()

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", look_up)
    store = clients.connect("http://board.invalid", timeout_ms=50, retry=RetryPolicy(attempts=1))
    with pytest.raises(Timeout) as caught:
        await store.streams.append("s", ANY_VERSION, [EVENT])
    assert caught.value.outcome == "not-applied"


async def test_idle_tails_share_one_liveness_probe_per_node(clients):
    probes = 0

    async def alive(request):
        nonlocal probes
        probes += 1
        return await json_response({"status": "alive"})(request)

    async with ScriptedNode(serving) as node, ScriptedNode(serving) as other:
        node.alive = other.alive = alive
        store = clients.connect(node, other, attempt_ms=50)
        tails = [asyncio.ensure_future(anext(store.streams.tail(EventFilter(), 0))) for _ in range(20)]
        await eventually(lambda: probes)
        began = asyncio.get_running_loop().time()
        await eventually(lambda: probes, at_least(6))
        # Each of the two nodes is probed once in 50 ms.
        assert asyncio.get_running_loop().time() - began > 0.09
        for tail in tails:
            tail.cancel()
        await asyncio.gather(*tails, return_exceptions=True)


@pytest.mark.parametrize("is_its_turn", [False, True])
async def test_a_call_that_is_cancelled_while_it_waits_takes_no_slot_along(clients, is_its_turn):
    transport = clients.connect("http://127.0.0.1:1")._transport
    slots = Slots(1, transport.options)
    assert slots.take()
    first, second = (
        asyncio.create_task(slots.wait(clients.clock.monotonic_ms(), transport.traffic)) for _ in range(2)
    )
    await asyncio.sleep(0)
    for step in (slots.release, first.cancel)[:: 1 if is_its_turn else -1]:
        step()
    await second
    assert (first.cancelled(), slots.take()) == (True, False)
    slots.release()
    assert (slots.take(), slots.take()) == (True, False)
