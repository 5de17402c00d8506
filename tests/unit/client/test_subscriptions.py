"""Subscriptions over HTTP: the requests, how responses are decoded, and which calls are retried."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from shoal.client import RetryPolicy, wire
from shoal.errors import (
    AlreadyExists,
    Forbidden,
    InvalidRequest,
    LeaseExpired,
    NotFound,
    OutcomeUnknown,
    ShoalError,
    Timeout,
    Unreachable,
)
from shoal.types import Subscription, SubscriptionOptions, SubscriptionStats
from tests.support.fakes.scripted_node import (
    ScriptedNode,
    Step,
    hang_up,
    json_response,
    never_respond,
    problem,
)
from tests.support.fixtures.clients import Clients

OPTIONS = {
    "ack_timeout_ms": 1_000,
    "max_in_flight": 10,
    "max_retries": 3,
    "backoff_ms": [1, 2],
    "strategy": "by_stream",
    "ordered": True,
    "ack_durability": "lazy",
    "checkpoint_interval_ms": 7,
    "consumer_timeout_ms": 8,
    "pool_size": 4,
    "retention_hold_max_ms": 9,
}
DOCUMENT = {
    "name": "sub",
    "type": "tags",
    "selector": {"all": ["a"]},
    "start_from": 5,
    "checkpoint": 6,
    "created": "2027-01-01T00:00:00.000001Z",
    **OPTIONS,
}
SUBSCRIPTION = Subscription(
    "sub",
    "tags",
    {"all": ["a"]},
    5,
    SubscriptionOptions(**(OPTIONS | {"backoff_ms": (1, 2)})),
    6,
    1_798_761_600_000_001,
)
FOUND = json_response(DOCUMENT)
CHECKPOINT = json_response({"checkpoint": 6})
MISSING = problem(404, "not-found", subscription="sub")
EVENT = {
    "stream_id": "s",
    "version": 3,
    "position": 9,
    "event_id": "id-1",
    "event_type": "e",
    "data": {"n": 1},
    "metadata": {"m": 1},
    "tags": ["t"],
    "epoch_us": 7,
    "timestamp": "1970-01-01T00:00:00.000007Z",
}
NOTHING = json_response({"events": []})


class Subscribers(Clients):
    """Test clients whose `connect` returns the subscriptions API."""

    def connect(self, *nodes: ScriptedNode | str, **options: Any) -> Any:
        return super().connect(*nodes, **options).subscriptions


@pytest.fixture
async def clients():
    made = Subscribers()
    yield made
    await made.close()


def sent(node: ScriptedNode) -> list[tuple[str, str, Any]]:
    """Returns the method, the path below `/subscriptions`, and the body or query of each request."""
    return [
        (
            seen.method,
            seen.path.removeprefix("/v1/stores/main/subscriptions"),
            json.loads(seen.body) if seen.body else dict(seen.query),
        )
        for seen in node.seen
    ]


# -- requests and responses --------------------------------------------------------------------------


async def test_definitions(clients):
    async with ScriptedNode(FOUND) as node:
        subscriptions = clients.connect(node)
        made = await subscriptions.create(
            "tags", {"all": ["a"]}, "a/b é", start_from="end", backoff_ms=(1, 2)
        )
        assert made == SUBSCRIPTION
        assert await subscriptions.create("all", None, "sub") == SUBSCRIPTION
        assert await subscriptions.update("sub", ordered=True, backoff_ms=[]) == SUBSCRIPTION
        assert await subscriptions.get("sub") == SUBSCRIPTION
        assert await subscriptions.get("tags", "sub") == SUBSCRIPTION
        assert await subscriptions.reset("sub", 5) == SUBSCRIPTION
        assert sent(node) == [
            (
                "PUT",
                "/a%2Fb%20%C3%A9",
                {"type": "tags", "selector": {"all": ["a"]}, "start_from": "end", "backoff_ms": [1, 2]},
            ),
            ("PUT", "/sub", {"type": "all", "selector": None}),
            ("PATCH", "/sub", {"ordered": True, "backoff_ms": []}),
            ("GET", "/sub", {}),
            ("GET", "/sub", {}),
            ("POST", "/sub/reset", {"to": 5}),
        ]


async def test_listing_and_deleting(clients):
    async with ScriptedNode(
        json_response({"subscriptions": [DOCUMENT]}),
        FOUND,
        json_response(None, 204),
        FOUND,
        json_response(None, 204),
    ) as node:
        subscriptions = clients.connect(node)
        assert await subscriptions.list() == [SUBSCRIPTION]
        await subscriptions.unsubscribe("sub")
        await subscriptions.unsubscribe("tags", "sub")
        assert sent(node) == [
            ("GET", "", {}),
            ("GET", "/sub", {}),
            ("DELETE", "/sub", {}),
            ("GET", "/sub", {}),
            ("DELETE", "/sub", {}),
        ]


async def test_a_subscription_of_another_type_is_not_found_and_not_deleted(clients):
    async with ScriptedNode(FOUND) as node:
        subscriptions = clients.connect(node)
        for call in (subscriptions.get("all", "sub"), subscriptions.unsubscribe("all", "sub")):
            with pytest.raises(NotFound, match="not of type 'all'"):
                await call
        assert not await subscriptions.exists("all", "sub")
        assert await subscriptions.exists("tags", "sub")
        assert {seen.method for seen in node.seen} == {"GET"}


async def test_delivery(clients):
    pulled = json_response({"events": [EVENT | {"lease": "l-1", "attempt": 2}]})
    async with ScriptedNode(pulled) as node:
        (event,) = await clients.connect(node).pull("sub", 5, 20, "me")
        assert sent(node) == [
            ("POST", "/sub/pull", {"count": 5, "wait_ms": 20, "consumer": "me", "busy_streams": []})
        ]
    assert (event.lease, event.attempt) == ("l-1", 2)
    assert (event.stream_id, event.version, event.position, event.epoch_us) == ("s", 3, 9, 7)
    assert (event.event_id, event.event_type, event.data) == ("id-1", "e", {"n": 1})
    assert (event.metadata, event.tags) == ({"m": 1}, ["t"])


async def test_settling(clients):
    async with ScriptedNode(CHECKPOINT) as node:
        subscriptions = clients.connect(node)
        for call in (
            subscriptions.ack("s", "sub", 3),
            subscriptions.ack_leases("sub", ["l-1", "l-2"]),
            subscriptions.ack_through("sub", 9),
            subscriptions.ack_events("sub", [("s", 3), ("t", 0)]),
            subscriptions.nack("sub", ["l-1"]),
            subscriptions.nack("sub", ["l-1"], "park", 0, "why"),
        ):
            assert await call == 6
        assert sent(node) == [
            ("POST", "/sub/ack", {"events": [{"stream_id": "s", "version": 3}]}),
            ("POST", "/sub/ack", {"leases": ["l-1", "l-2"]}),
            ("POST", "/sub/ack", {"position": 9}),
            (
                "POST",
                "/sub/ack",
                {"events": [{"stream_id": "s", "version": 3}, {"stream_id": "t", "version": 0}]},
            ),
            ("POST", "/sub/nack", {"leases": ["l-1"], "action": "retry"}),
            ("POST", "/sub/nack", {"leases": ["l-1"], "action": "park", "delay_ms": 0, "reason": "why"}),
        ]


async def test_leaving_parked_events_and_stats(clients):
    stats = SubscriptionStats("sub", 1, 9, 8, 2, 3, 4, 5, 6, ["me"], None)
    fields = {name: getattr(stats, name) for name in stats.__struct_fields__}
    parked = {"reason": "why", "attempts": 4, "replaying": True}
    page = {"events": [EVENT | parked], "next": 9}
    last = {"events": [], "next": None}
    script = [
        json_response(None, 204),
        json_response(page),
        json_response(last),
        json_response(page),
        json_response({"replayed": 2}),
        json_response({"replayed": 0}),
    ]
    async with ScriptedNode(*script, json_response(fields)) as node:
        subscriptions = clients.connect(node)
        await subscriptions.leave("sub", "me")
        (event,) = await subscriptions.parked("sub")
        assert (await subscriptions.parked_page("sub", 3, 1)).next == 9
        assert await subscriptions.replay_parked("sub") == 2
        assert await subscriptions.replay_parked("sub", 7) == 0
        assert await subscriptions.stats("sub") == stats
        assert sent(node) == [
            ("POST", "/sub/leave", {"consumer": "me"}),
            ("GET", "/sub/parked", {"after": "0", "limit": "10001"}),
            ("GET", "/sub/parked", {"after": "9", "limit": "10000"}),
            ("GET", "/sub/parked", {"after": "3", "limit": "1"}),
            ("POST", "/sub/parked/replay", {}),
            ("POST", "/sub/parked/replay", {"limit": "7"}),
            ("GET", "/sub/stats", {}),
        ]
    assert (event.position, event.reason, event.attempts, event.replaying) == (9, "why", 4, True)


async def test_a_consumer(clients):
    first = json_response({"events": [EVENT | {"lease": "l-1", "attempt": 1}]})
    async with ScriptedNode(FOUND, first, CHECKPOINT, CHECKPOINT, json_response(None, 204)) as node:
        subscribe = clients.connect(node).subscribe
        async with subscribe("tags", "a", "sub", consumer="me", start_from=3, pool_size=4) as consumer:
            event = await anext(consumer)
            await consumer.ack(event)
            await consumer.nack(event)
        assert sent(node) == [
            ("PUT", "/sub", {"type": "tags", "selector": "a", "start_from": 3, "pool_size": 4}),
            ("POST", "/sub/pull", {"count": 10, "wait_ms": 10_000, "consumer": "me", "busy_streams": []}),
            ("POST", "/sub/ack", {"leases": ["l-1"]}),
            ("POST", "/sub/nack", {"leases": ["l-1"], "action": "retry"}),
            ("POST", "/sub/leave", {"consumer": "me"}),
        ]


async def test_a_consumer_begins_its_next_keep_alive_before_the_last_one_ends(clients):
    """Keep-alive requests overlap, because a node can detect a consumer's crash only while one is open."""
    waits, overlapping = [], asyncio.Event()

    async def hold_open(request):
        waits.append((await request.json())["wait_ms"])
        if len(waits) == 3:
            overlapping.set()
        return await never_respond(request)

    async with ScriptedNode(FOUND) as node:
        node.attended = hold_open
        async with clients.connect(node).subscribe("tags", "a", "sub"), asyncio.timeout(5):
            await overlapping.wait()
    assert sorted(waits) == [0, 1_000, 30_000]


async def test_unnamed_consumers_get_different_names(clients):
    async with ScriptedNode(FOUND) as node:
        for _ in range(2):
            async with clients.connect(node).subscribe("tags", "a", "sub"):
                pass
        first, second = (body["consumer"] for _, path, body in sent(node) if path == "/sub/leave")
    assert first != second


# -- validation in the client ------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["", ".", "..", "a\0b", "\ud800", 7])
async def test_names_that_a_url_cannot_carry_are_refused(clients, name):
    async with ScriptedNode(FOUND) as node:
        subscriptions = clients.connect(node)
        for call in (
            subscriptions.get(name),
            subscriptions.pull(name),
            subscriptions.create("all", None, name),
        ):
            with pytest.raises(InvalidRequest) as caught:
                await call
            assert caught.value.pointer == "name"
        assert node.seen == []


@pytest.mark.parametrize(
    "call",
    [
        lambda s: s.get(),
        lambda s: s.get("a", "b", "c"),
        lambda s: s.create("event_payload", {"n": b"\0"}, "sub"),
        lambda s: s.create("event_payload", {"n": float("nan")}, "sub"),
        lambda s: s.create("event_payload", object(), "sub"),
        lambda s: s.create("all", None, "sub", max_retries=object()),
        lambda s: s.pull("sub", "5"),
        lambda s: s.pull("sub", 5, 0.5),
        lambda s: s.ack_through("sub", None),
        lambda s: s.nack("sub", ["l"], delay_ms="1"),
        lambda s: s.nack("sub", ["l"], reason="\ud800"),
        lambda s: s.replay_parked("sub", "all"),
        lambda s: s.parked("sub", count="5"),
    ],
)
async def test_invalid_arguments_are_refused_before_anything_is_sent(clients, call):
    async with ScriptedNode(FOUND) as node:
        with pytest.raises(InvalidRequest):
            await call(clients.connect(node))
        assert node.seen == []


# -- errors and retries ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("step", "error", "facts"),
    [
        (problem(409, "already-exists", differs=["type"]), AlreadyExists, {"differs": ["type"]}),
        (problem(409, "lease-expired", leases=["l-1"]), LeaseExpired, {"leases": ["l-1"]}),
        (MISSING, NotFound, {"subscription": "sub"}),
    ],
)
async def test_errors_come_back_with_their_facts(clients, step, error, facts):
    async with ScriptedNode(step) as node:
        with pytest.raises(error) as caught:
            await clients.connect(node).ack_leases("sub", ["l-1"])
    assert caught.value.facts.items() >= facts.items()


async def test_a_missing_store_is_not_mistaken_for_a_missing_subscription(clients):
    async with ScriptedNode(MISSING, problem(404, "not-found")) as node:
        subscriptions = clients.connect(node)
        assert not await subscriptions.exists("sub")
        with pytest.raises(NotFound):
            await subscriptions.exists("sub")


REPEATED = {
    "create": (lambda s: s.create("all", None, "sub"), FOUND),
    "get": (lambda s: s.get("sub"), FOUND),
    "pull": (lambda s: s.pull("sub"), NOTHING),
    "ack": (lambda s: s.ack("s", "sub", 1), CHECKPOINT),
    "ack_leases": (lambda s: s.ack_leases("sub", ["l"]), CHECKPOINT),
    "nack": (lambda s: s.nack("sub", ["l"]), CHECKPOINT),
    "leave": (lambda s: s.leave("sub", "me"), json_response(None, 204)),
    "parked": (lambda s: s.parked("sub"), json_response({"events": [], "next": None})),
}
ONCE = {
    "update": (lambda s: s.update("sub", ordered=True), FOUND),
    "replay_parked": (lambda s: s.replay_parked("sub"), json_response({"replayed": 1})),
    "reset": (lambda s: s.reset("sub", "end"), FOUND),
}


@pytest.mark.parametrize(("call", "done"), REPEATED.values(), ids=REPEATED)
async def test_an_idempotent_call_is_resent_unchanged(clients, call, done: Step):
    async with ScriptedNode(hang_up, done) as node:
        await call(clients.connect(node))
        assert node.seen[0].body == node.seen[1].body


@pytest.mark.parametrize(("call", "done"), ONCE.values(), ids=ONCE)
async def test_a_call_that_is_not_idempotent_is_not_resent(clients, call, done: Step):
    async with ScriptedNode(hang_up, done) as node:
        with pytest.raises(OutcomeUnknown) as caught:
            await call(clients.connect(node))
        assert len(node.seen) == 1
    assert caught.value.outcome == "unknown"


async def test_a_delete_succeeds_if_its_retry_after_a_lost_response_finds_nothing(clients):
    async with ScriptedNode(FOUND, hang_up, MISSING) as node:
        await clients.connect(node).unsubscribe("sub")
        assert len(node.seen) == 3


@pytest.mark.parametrize("before", [[], [problem(429, "too-busy")]])
async def test_deleting_a_missing_subscription_raises_not_found(clients, before):
    async with ScriptedNode(*before, MISSING) as node:
        with pytest.raises(NotFound):
            await clients.connect(node).unsubscribe("sub")


# -- long polls --------------------------------------------------------------------------------------


async def test_a_long_poll_adds_its_wait_to_the_timeout(clients):
    async with ScriptedNode(never_respond) as node:
        subscriptions = clients.connect(node, timeout_ms=30, retry=RetryPolicy(attempts=1))
        with pytest.raises(Timeout, match="did not respond within 80 ms"):
            await subscriptions.pull("sub", wait_ms=50)
        with pytest.raises(Timeout, match="did not respond within 30 ms"):
            await subscriptions.pull("sub")


async def test_a_long_poll_gets_its_full_wait_on_the_next_node_after_one_hangs(clients):
    async def hang(request):
        clients.clock.advance(1_000 + 2_500)  # the poll's wait plus the timeout of one attempt
        return await hang_up(request)

    async with ScriptedNode(hang) as stuck, ScriptedNode(NOTHING) as healthy:
        subscriptions = clients.connect(stuck, healthy, timeout_ms=5_000)
        assert await subscriptions.pull("sub", wait_ms=1_000) == []
        assert stuck.seen[0].body == healthy.seen[0].body


async def test_a_long_poll_is_not_retried_after_its_deadline(clients):
    async def hang(request):
        clients.clock.advance(10_000 + 5_000)
        return await hang_up(request)

    async with ScriptedNode(hang) as node:
        with pytest.raises(ShoalError):
            await clients.connect(node).pull("sub", wait_ms=10_000)
        assert len(node.seen) == 1


async def test_a_consumer_waits_for_an_unavailable_node_and_reports_it_once(clients, caplog):
    reported: list[ShoalError | None] = []
    came = json_response({"events": [EVENT | {"lease": "l-1", "attempt": 1}]})
    script = [
        FOUND,
        hang_up,
        hang_up,
        problem(503, "shutting-down"),
        came,
        CHECKPOINT,
        json_response(None, 204),
    ]
    async with ScriptedNode(*script) as node:
        subscriptions = clients.connect(node, retry=RetryPolicy(attempts=1), on_tail=reported.append)
        async with subscriptions.subscribe("all", None, "sub") as consumer:
            await consumer.ack(await anext(consumer))
        assert [path for _, path, _ in sent(node)][1:5] == ["/sub/pull"] * 4
    assert [type(error) for error in reported] == [Unreachable, type(None)]
    assert clients.pauses.ms == [100, 200, 400]
    assert caplog.text.count("has lost its node") == caplog.text.count("has reached a node again") == 1


async def test_a_read_only_token_can_use_an_existing_subscription(clients):
    refused = problem(403, "forbidden")
    came = json_response({"events": [EVENT | {"lease": "l-1", "attempt": 1}]})
    async with ScriptedNode(refused, FOUND, came, CHECKPOINT, json_response(None, 204)) as node:
        subscriptions = clients.connect(node)
        async with subscriptions.subscribe("tags", {"all": ["a"]}, "sub", ordered=True) as consumer:
            await consumer.ack(await anext(consumer))
    for given, options in ((["a", "b"], {}), ({"all": ["a"]}, {"ordered": False})):
        async with ScriptedNode(refused, FOUND) as node:
            with pytest.raises(AlreadyExists):
                async with clients.connect(node).subscribe("tags", given, "sub", **options):
                    pass
    async with ScriptedNode(refused, MISSING) as node:
        with pytest.raises(Forbidden):
            async with clients.connect(node).subscribe("tags", {"all": ["a"]}, "sub"):
                pass


def test_an_option_from_a_later_release_is_ignored() -> None:
    """Nodes are upgraded before their clients, so a client must tolerate fields that it does not know."""
    document = json.dumps({**DOCUMENT, "of_a_later_release": True}).encode()
    assert wire.decode(document, wire.ReadSubscription).subscription() == SUBSCRIPTION


async def test_a_wait_outlasts_more_failures_than_a_call_retries(clients):
    script = [hang_up, hang_up, json_response({"processed": False}), json_response({"processed": True})]
    async with ScriptedNode(*script) as node:
        await clients.connect(node, retry=RetryPolicy(attempts=1)).wait_for("sub", 7)
        assert [(path, body["position"]) for _, path, body in sent(node)] == [("/sub/wait", 7)] * 4
    assert clients.pauses.ms == [100, 100]
