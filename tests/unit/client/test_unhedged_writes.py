"""A write whose late copy would undo a later write never goes to a second node, once the first may have got it."""

from __future__ import annotations

import asyncio

import pytest
from msgspec import to_builtins

from shoal.base.futures import cancel_and_wait
from shoal.client.calls import Request
from shoal.client.retry import Effect, RetryPolicy
from shoal.errors import Forbidden, OutcomeUnknown
from shoal.features.alarms.rules import AlarmRule, SilentCondition
from shoal.features.connectors.definitions import InputDefinition, OutputDefinition
from shoal_host.admin import cluster_client
from shoal_host.arguments.options import Target
from tests.support.fakes.cluster_views import cluster_view
from tests.support.fakes.scripted_node import ScriptedNode, hang_up, json_response, problem
from tests.support.fixtures.clients import Clients

REFUSED = problem(403, "forbidden")
CALLS = {
    "alarm": lambda store: store.alarms.set("quiet", AlarmRule(SilentCondition("barn"), for_ms=60_000)),
    "mute": lambda store: store.alarms.mute("quiet", 60_000),
    "unmute": lambda store: store.alarms.unmute("quiet"),
    "input": lambda store: store.inputs.set("home", InputDefinition("mqtt://127.0.0.1:1", ("#",))),
    "output": lambda store: store.outputs.set("central", OutputDefinition("shoal+http://127.0.0.1:1")),
    "leave": lambda store: store.subscriptions.leave("mails", "worker"),
}

each_call = pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)


@pytest.fixture
async def clients():
    made = Clients()
    yield made
    await made.close()


@each_call
async def test_a_lost_response_is_repeated_at_the_same_node_after_a_pause(clients, call):
    async with ScriptedNode(hang_up) as first, ScriptedNode(REFUSED) as second:
        with pytest.raises(OutcomeUnknown):
            await call(clients.connect(first, second, retry=RetryPolicy(attempts=2)))
    assert (len(first.seen), second.seen, len(clients.pauses.ms)) == (4, [], 3)


async def test_a_silent_node_gets_no_rival(clients):
    async def respond_late(request):
        await asyncio.sleep(0.1)
        return await json_response(None, 204)(request)

    async with ScriptedNode(respond_late) as first, ScriptedNode(REFUSED) as second:
        await CALLS["leave"](clients.connect(first, second, attempt_ms=5, timeout_ms=600_000))
    assert second.seen == []


@each_call
async def test_a_write_that_was_not_applied_goes_to_the_next_node(clients, call):
    async with ScriptedNode(problem(503, "no-leader")) as first, ScriptedNode(REFUSED) as second:
        with pytest.raises(Forbidden):
            await call(clients.connect(first, second))


async def test_a_command_stays_with_the_node_behind_a_gateway_that_has_lost_the_response():
    async with (
        ScriptedNode(json_response("", 504), json_response(None, 204)) as first,
        ScriptedNode(REFUSED) as second,
        cluster_client.open_cluster(Target((first.url, second.url), None, "main")) as client,
    ):
        await client.call(Request("DELETE", "/v1/stores/main/corrections/c", Effect.IDEMPOTENT))
    assert (len(first.seen), second.seen) == (2, [])


@pytest.mark.parametrize("lost", [hang_up, json_response("", 504)], ids=["connection", "gateway"])
@pytest.mark.parametrize("is_applied", [True, False])
async def test_a_change_of_members_whose_response_is_lost_is_looked_up_and_not_repeated(
    monkeypatch, lost, is_applied
):
    monkeypatch.setattr(cluster_client, "POLL_S", 0)
    view = cluster_view(members=[{"id": name} for name in ("a" if is_applied else "ab")])
    async with ScriptedNode(lost) as first, ScriptedNode(lost) as second:
        first.cluster = second.cluster = json_response(to_builtins(view))
        async with cluster_client.open_cluster(Target((first.url, second.url), None, "main")) as client:
            change = client.change("leave", {"node_id": "b"}, lambda now: len(now.members) == 1)
            (result,) = await asyncio.gather(change, return_exceptions=True)
    assert [each.path for each in first.seen + second.seen] == ["/v1/cluster/leave"]
    assert result == view if is_applied else result.outcome == "unknown"


async def test_a_consumer_with_a_generated_name_leaves_at_any_node(clients):
    async with ScriptedNode(hang_up) as first, ScriptedNode(json_response(None, 204)) as second:
        store = clients.connect(first, second, timeout_ms=600_000)
        requests = store.subscriptions._requests
        running = asyncio.create_task(requests.keep_alive("mails", "generated", is_unique=True))
        await asyncio.sleep(0)
        for _ in (first, second):  # Either node may be asked first.
            await store.subscriptions.leave("mails", "generated")
        await cancel_and_wait(running)
    assert (bool(first.seen), len(second.seen)) == (True, 2)
