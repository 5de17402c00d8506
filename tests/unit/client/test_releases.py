"""The client sends no call to a node whose release is too old, and asks each node for its release only once."""

from __future__ import annotations

import asyncio

import pytest

import shoal
from shoal.client.releases import any_release
from shoal.errors import OutdatedNode
from shoal.gateway import Gateway
from shoal.types import ANY_VERSION, EventFilter, NewEvent
from tests.support.fakes.scripted_node import ScriptedNode, json_response

STREAMS = json_response({"streams": [], "next": None})
CALLS = {
    "read": lambda store: store.streams.read("s"),
    "append": lambda store: store.streams.append("s", ANY_VERSION, [NewEvent("t", {})]),
    "delete": lambda store: store.streams.delete("s"),
    "tail": lambda store: anext(store.streams.tail(EventFilter(), 0)),
    "consumer": lambda store: store.subscriptions.subscribe("all", None, "own").__aenter__(),
}


def of_release(leader_level=0, **release):
    members = [{"id": "a"}, {"id": "b", "latest_level": leader_level}]
    return json_response({"cluster_id": "reef", "node_id": "a", "leader": "b", "members": members, **release})


OLD = of_release(version="0.9.0", latest_level=8)
CURRENT = of_release(version="0.10.0", latest_level=9)


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("addresses", [1, 2])
async def test_no_call_reaches_an_old_node(call, addresses):
    async with ScriptedNode(STREAMS) as node, ScriptedNode(STREAMS) as other:
        node.cluster = other.cluster = OLD
        async with shoal.connect(*[node.url, other.url][:addresses]) as store:
            with pytest.raises(
                OutdatedNode, match=r"runs shoal 0\.9\.0, .* 0\.10 or later: .*upgrade"
            ) as raised:
                await CALLS[call](store)
    assert (node.seen + other.seen, raised.value.outcome) == ([], "not-applied")


@pytest.mark.parametrize(
    ("view", "said"),
    [
        (of_release(), "runs a release before 0.10"),
        (of_release(8, version="0.10.0", latest_level=9), "b, the leader of"),
    ],
    ids=["states no release", "old leader"],
)
async def test_the_message_says_what_is_known(view, said):
    async with ScriptedNode(STREAMS) as node, shoal.connect(node.url) as store:
        node.cluster = view
        with pytest.raises(OutdatedNode, match=said):
            await store.streams.list_page()


async def test_an_upgrade_is_noticed_at_once_and_later_calls_ask_no_more():
    async with ScriptedNode(STREAMS) as node, shoal.connect(node.url) as store:
        node.cluster = OLD
        with pytest.raises(OutdatedNode):
            await store.streams.list_page()
        node.cluster = CURRENT
        for _ in range(3):
            await store.streams.list_page()
    assert (node.asked_for_members, len(node.seen)) == (2, 3)


async def test_the_blocking_client_and_the_gateway_refuse_too():
    def read_blocking(url):
        with shoal.sync.connect(url) as store:
            store.streams.read("s")

    async with ScriptedNode(STREAMS) as node, Gateway(node.url) as gateway:
        node.cluster = OLD
        with pytest.raises(OutdatedNode):
            await asyncio.to_thread(read_blocking, node.url)
        with pytest.raises(OutdatedNode):
            await gateway.get_version("main", "s")


async def test_an_old_node_is_accepted_only_within_any_release():
    async with ScriptedNode(STREAMS) as node, shoal.connect(node.url) as store:
        node.cluster = OLD
        with any_release():
            await store.streams.list_page()
        with pytest.raises(OutdatedNode):
            await store.streams.list_page()
    assert len(node.seen) == 1
