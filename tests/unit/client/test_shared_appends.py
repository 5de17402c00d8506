"""Tests that the client combines concurrent appends into one request.

Each append must still succeed, fail, be retried or be cancelled independently.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter

import pytest

from shoal.client import shared_appends
from shoal.client.retry import RetryPolicy
from shoal.client.shared_appends import APPENDS_PER_REQUEST, BYTES_PER_REQUEST, REFUSED_MS, SHAREABLE_BYTES
from shoal.errors import InternalError, OutcomeUnknown, ShuttingDown, Timeout, Unreachable
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fakes.scripted_node import ScriptedNode, hang_up, json_response, never_respond, problem
from tests.support.fixtures.clients import Clients
from tests.support.waiting import until

pytestmark = pytest.mark.asyncio

ONCE = RetryPolicy(attempts=1)
HEDGING = {"attempt_ms": 20, "timeout_ms": 600_000}
SHARED = "appends"


@pytest.fixture
async def clients():
    made = Clients()
    yield made
    await made.close()


def stored(stream_id):
    return {"stream_id": stream_id, "first_version": 0, "version": 0, "position": 1, "duplicate": False}


def storing(**problems):
    """Return a fake handler that accepts appends.

    In a request that combines several appends, each stream named in `problems` gets its given error instead.
    """

    async def step(request):
        if request.url.name != SHARED:
            return await json_response(stored(request.url.name), 201)(request)
        names = [each["stream_id"] for each in (await request.json())["appends"]]
        outcomes = [{"problem": problems[n]} if n in problems else {"appended": stored(n)} for n in names]
        return await json_response({"outcomes": outcomes})(request)

    return step


def held(released, step):
    async def holding(request):
        await released.wait()
        return await step(request)

    return holding


def start(store, names, data=1):
    return [asyncio.create_task(store.streams.append(n, ANY_VERSION, [NewEvent("t", data)])) for n in names]


def results(tasks):
    return asyncio.gather(*tasks, return_exceptions=True)


async def streams_of(tasks):
    return "".join(each.stream_id for each in await asyncio.gather(*tasks))


def targets(node):
    return [seen.path.rpartition("/")[2] for seen in node.seen]


def appends_in(seen):
    return json.loads(seen.body)["appends"]


async def test_concurrent_appends_share_a_request_and_a_lone_one_does_not(clients):
    async with ScriptedNode(storing()) as node:
        store = clients.connect(node)
        assert await streams_of(start(store, "abc")) == "abc"
        assert await streams_of(start(store, "d")) == "d"
    assert targets(node) == [SHARED, "d"]
    assert [each["stream_id"] for each in appends_in(node.seen[0])] == ["a", "b", "c"]


async def test_an_append_does_not_wait_for_the_response_to_others(clients):
    async with ScriptedNode(never_respond, storing()) as node:
        store = clients.connect(node)
        stuck = start(store, "ab")
        await until(lambda: node.seen)
        assert await streams_of(start(store, "c")) == "c"
        assert not any(task.done() for task in stuck)
        await store.close()
        assert all(isinstance(error, OutcomeUnknown) for error in await results(stuck))


async def test_requests_are_limited_in_appends_and_bytes(clients):
    async with ScriptedNode(storing()) as node:
        store = clients.connect(node)
        await asyncio.gather(*start(store, "a" * (APPENDS_PER_REQUEST + 2)))
        assert sorted(len(appends_in(seen)) for seen in node.seen) == [2, APPENDS_PER_REQUEST]
        node.seen.clear()
        await asyncio.gather(*start(store, "a" * 20, "x" * 10_000), *start(store, "b", "x" * SHAREABLE_BYTES))
    assert sorted(targets(node)) == [SHARED, SHARED, "b"]
    assert max(len(seen.body) for seen in node.seen) < BYTES_PER_REQUEST


async def test_only_the_append_that_may_succeed_later_is_retried_with_its_event_ids(clients):
    busy = {"code": "too-busy", "outcome": "not-applied", "retry_after_ms": 700}
    async with ScriptedNode(storing(b=busy, c={"code": "forbidden"})) as node:
        first, second, third = await results(start(clients.connect(node), "abc"))
    assert (first.stream_id, second.stream_id, third.code) == ("a", "b", "forbidden")
    assert targets(node) == [SHARED, "b"]
    assert json.loads(node.seen[1].body)["events"] == appends_in(node.seen[0])[1]["events"]
    assert clients.pauses.ms == [700]


async def test_after_a_lost_response_each_error_names_its_own_event_ids(clients):
    async with ScriptedNode(hang_up) as node:
        errors = await results(start(clients.connect(node, retry=ONCE), "ab"))
    assert [type(error) for error in errors] == [OutcomeUnknown] * 2
    sent = [[each["events"][0]["event_id"]] for each in appends_in(node.seen[0])]
    assert [error.facts["event_ids"] for error in errors] == sent
    assert targets(node) == [SHARED]


async def test_a_refused_retry_does_not_hide_that_the_shared_request_may_have_been_applied(clients):
    async with ScriptedNode(hang_up, problem(403, "forbidden")) as node:
        errors = await results(start(clients.connect(node), "ab"))
    assert [(error.code, error.outcome) for error in errors] == [("forbidden", "unknown")] * 2


async def test_appends_that_reached_no_node_are_not_applied(clients):
    async with ScriptedNode(hang_up) as node:
        store = clients.connect(node, retry=ONCE)
    errors = await results(start(store, "ab"))
    assert [(type(error), error.outcome) for error in errors] == [(Unreachable, "not-applied")] * 2
    assert errors[0] is not errors[1]
    await store.close()
    assert [type(error) for error in await results(start(store, "ab"))] == [ShuttingDown] * 2


async def test_retries_have_only_the_time_that_the_shared_request_left(clients):
    async def slow(request):
        clients.clock.advance(5_000)
        return await hang_up(request)

    async with ScriptedNode(slow, storing()) as node:
        errors = await results(start(clients.connect(node, timeout_ms=5_000), "ab"))
    assert [type(error) for error in errors] == [OutcomeUnknown] * 2
    assert targets(node) == [SHARED]


@pytest.mark.parametrize("outcomes", [[], [{}, {}], [{"appended": stored("a")}], "text"])
async def test_a_malformed_response_acknowledges_nothing(clients, outcomes):
    async with ScriptedNode(json_response({"outcomes": outcomes})) as node:
        errors = await results(start(clients.connect(node), "ab"))
    assert [(type(error), error.outcome) for error in errors] == [(InternalError, "unknown")] * 2


async def test_appends_go_to_another_node_if_the_first_hangs(clients):
    async with ScriptedNode(never_respond) as hanging, ScriptedNode(storing()) as other:
        assert await streams_of(start(clients.connect(hanging, other, **HEDGING), "ab")) == "ab"
        await until(lambda: not any(task.get_name() == "shared appends" for task in asyncio.all_tasks()))
    assert sorted(targets(other)) == ["a", "b"]


async def test_a_late_response_still_counts(clients):
    released = asyncio.Event()
    async with ScriptedNode(held(released, storing())) as slow, ScriptedNode(never_respond) as other:
        tasks = start(clients.connect(slow, other, **HEDGING), "ab")
        await until(lambda: len(other.seen) == 2)
        released.set()
        assert await streams_of(tasks) == "ab"


async def test_a_late_refusal_by_an_older_node_fails_no_append(clients):
    released = asyncio.Event()
    refusing = held(released, problem(404, "not-found"))
    async with ScriptedNode(refusing, storing()) as old, ScriptedNode(never_respond) as other:
        tasks = start(clients.connect(old, other, **HEDGING), "ab")
        await until(lambda: old.seen and len(other.seen) == 2)
        released.set()
        assert await streams_of(tasks) == "ab"


async def test_an_older_node_gets_single_requests_until_it_may_have_been_updated(clients):
    async with ScriptedNode(problem(404, "not-found"), storing()) as node:
        store = clients.connect(node, retry=ONCE)
        for names in ("ab", "cd"):
            assert await streams_of(start(store, names)) == names
        assert sorted(targets(node)) == ["a", SHARED, "b", "c", "d"]
        clients.clock.advance(REFUSED_MS)
        assert await streams_of(start(store, "ef")) == "ef"
    assert targets(node)[5:] == [SHARED]


@pytest.mark.parametrize("cancelled", [0, 1])
async def test_an_append_that_is_cancelled_before_the_request_is_not_sent(clients, cancelled):
    async with ScriptedNode(storing()) as node:
        tasks = start(clients.connect(node), "abc")
        asyncio.get_running_loop().call_soon(tasks.pop(cancelled).cancel)
        left = await streams_of(tasks)
    assert [each["stream_id"] for each in appends_in(node.seen[0])] == list(left)


async def test_a_cancelled_append_is_not_retried_and_the_others_continue(clients):
    released = asyncio.Event()
    async with ScriptedNode(held(released, hang_up), storing()) as node:
        first, *others = start(clients.connect(node), "abc")
        await until(lambda: node.seen)
        first.cancel()
        released.set()
        assert await streams_of(others) == "bc"
    assert sorted(targets(node)) == [SHARED, "b", "c"]


async def test_appends_beyond_the_limit_wait_and_are_not_applied_if_they_time_out(clients, monkeypatch):
    monkeypatch.setattr(shared_appends, "MAX_CONCURRENT_APPENDS", 2)
    async with ScriptedNode(storing(), storing(), hang_up) as node:
        assert await streams_of(start(clients.connect(node), "abcd")) == "abcd"
        assert [len(appends_in(seen)) for seen in node.seen] == [2, 2]
        store = clients.connect(node, timeout_ms=200, sleep=lambda _: asyncio.Event().wait())
        *pausing, waiting = start(store, "efg")
        (error,) = await results([waiting])
        assert (type(error), error.outcome) == (Timeout, "not-applied")
        for task in pausing:
            task.cancel()
        await results(pausing)


async def test_appends_are_sent_alone_while_too_many_shared_requests_are_in_flight(clients, monkeypatch):
    monkeypatch.setattr(shared_appends, "MAX_SHARED_REQUESTS", 1)
    async with ScriptedNode(storing()) as node:
        await asyncio.gather(*start(clients.connect(node), "a" * (APPENDS_PER_REQUEST + 2)))
    assert Counter(targets(node)) == {SHARED: 1, "a": 2}
