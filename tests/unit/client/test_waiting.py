"""Many calls at once: whoever waits for events is in nobody's way, and what was never sent is told as that."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from shoal.client import RetryPolicy
from shoal.client.transport import CALLS_AT_ONCE
from shoal.errors import OutcomeUnknown, Timeout, Unreachable
from shoal.types import ANY_VERSION, EventFilter, NewEvent
from tests.support.fakes.scripted_node import ScriptedBoard, answer, event_stream, say_nothing
from tests.support.fixtures.clients import Clients
from tests.support.fixtures.peers import until

STORED = answer({"stream_id": "s", "first_version": 0, "version": 0, "position": 1, "duplicate": False}, 201)
EVENT = NewEvent("happened", {"n": 1})
MANY = CALLS_AT_ONCE + 5


@pytest.fixture
async def clients():
    made = Clients()
    yield made
    await made.close()


@pytest.fixture
def deaf_url() -> Iterator[str]:
    """Where nobody takes a connection: the queue of those that wait for that is full."""
    with ExitStack() as stack:
        deaf = stack.enter_context(socket.socket())
        deaf.bind(("127.0.0.1", 0))
        deaf.listen(0)
        for _ in range(2):
            waiting = stack.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(deaf.getsockname())
        yield f"http://127.0.0.1:{deaf.getsockname()[1]}"


async def serving(request):
    """A board whose store has nothing new: tails and pulls wait, all else is answered."""
    if request.path.endswith("/pull"):
        return await say_nothing(request)
    if "text/event-stream" in request.headers.get("Accept", ""):
        return await event_stream(hang=True)(request)
    return await STORED(request)


@pytest.mark.parametrize("waiting", ["tails", "pulls"])
async def test_whoever_waits_for_events_keeps_nobody_from_appending(clients, waiting):
    async with ScriptedBoard(serving) as board:
        store = clients.connect(board)
        if waiting == "tails":
            calls = [anext(store.streams.tail(EventFilter(), 0)) for _ in range(MANY)]
        else:
            calls = [store.subscriptions.pull("sub", wait_ms=60_000, consumer=str(n)) for n in range(MANY)]
        tasks = [asyncio.ensure_future(call) for call in calls]
        await until(lambda: len(board.seen) == MANY)
        assert await store.streams.append("s", ANY_VERSION, [EVENT]) == 0
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def test_of_other_calls_only_so_many_are_sent_at_once_and_the_rest_is_certainly_not_applied(clients):
    async with ScriptedBoard(say_nothing) as board:
        store = clients.connect(board, timeout_ms=500, retry=RetryPolicy(attempts=1))
        ends = await asyncio.gather(
            *(store.streams.append("s", ANY_VERSION, [EVENT]) for _ in range(MANY)), return_exceptions=True
        )
        sent = len(board.seen)
    unsent = [end for end in ends if isinstance(end, Timeout) and end.outcome == "not-applied"]
    assert sent == sum(isinstance(end, OutcomeUnknown) for end in ends) <= CALLS_AT_ONCE
    assert len(unsent) == MANY - sent


async def test_what_no_board_could_be_sent_is_not_applied(clients, deaf_url):
    """Although each was given up before it had a connection, and another one asked."""
    other_url = deaf_url.replace("127.0.0.1", "localhost")
    store = clients.connect(deaf_url, other_url, attempt_ms=20, timeout_ms=200, retry=RetryPolicy(attempts=1))
    with pytest.raises((Timeout, Unreachable)) as caught:
        await store.streams.append("s", ANY_VERSION, [EVENT])
    assert caught.value.outcome == "not-applied"


async def test_a_name_that_is_looked_up_for_too_long_was_sent_nothing(clients, monkeypatch):
    async def look_up(*_: object, **__: object) -> object:
        return await asyncio.Event().wait()

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", look_up)
    store = clients.connect("http://board.invalid", timeout_ms=50, retry=RetryPolicy(attempts=1))
    with pytest.raises(Timeout) as caught:
        await store.streams.append("s", ANY_VERSION, [EVENT])
    assert caught.value.outcome == "not-applied"


async def test_many_silent_tails_cost_a_board_one_question_at_a_time(clients):
    asked = 0

    async def alive(request):
        nonlocal asked
        asked += 1
        return await answer({"status": "alive"})(request)

    async with ScriptedBoard(serving) as board, ScriptedBoard(serving) as other:
        board.alive = other.alive = alive
        store = clients.connect(board, other, attempt_ms=50)
        tails = [asyncio.ensure_future(anext(store.streams.tail(EventFilter(), 0))) for _ in range(20)]
        await until(lambda: asked)
        began = asyncio.get_running_loop().time()
        await until(lambda: asked >= 6)
        assert asyncio.get_running_loop().time() - began > 0.09  # two boards, each once in 50 ms
        for tail in tails:
            tail.cancel()
        await asyncio.gather(*tails, return_exceptions=True)
