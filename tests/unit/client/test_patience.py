"""For how long a call keeps trying while its node is away."""

from __future__ import annotations

import pytest

from shoal.client import RetryPolicy
from shoal.errors import Unavailable
from shoal.types import ANY_VERSION, EventFilter, NewEvent
from tests.support.fakes.scripted_node import ScriptedNode, hang_up, json_response
from tests.support.fixtures.clients import Clients

CALLS = {
    "read": lambda store: store.streams.read("s"),
    "append": lambda store: store.streams.append("s", ANY_VERSION, [NewEvent("t", {})]),
    "tail": lambda store: anext(store.streams.tail(EventFilter(), 0)),
    "consumer": lambda store: store.subscriptions.subscribe("all", None, "own").__aenter__(),
}


@pytest.fixture
async def clients():
    made = Clients()
    yield made
    await made.close()


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize(
    ("options", "was_reached", "waited_ms"),
    [
        ({"timeout_ms": 20_000}, False, range(19_700, 20_001)),
        ({"timeout_ms": 20_000, "retry": RetryPolicy()}, True, range(2_000)),
        ({}, True, range(4_700, 5_001)),
        ({}, False, range(2_000)),
    ],
)
async def test_the_time_limit_decides_unless_attempts_are_counted(
    clients, call, options, was_reached, waited_ms
):
    async with ScriptedNode(hang_up) as node:
        node.channel = node.alive = hang_up
        store = clients.connect(node, **options)
        if was_reached:
            node.script.insert(0, json_response({"streams": [], "next": None}))
            await store.streams.list_page()
        node.cluster = hang_up
        with pytest.raises(Unavailable):
            await CALLS[call](store)
    assert sum(clients.pauses.ms) in waited_ms
