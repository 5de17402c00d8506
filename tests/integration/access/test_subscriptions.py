"""Access to subscriptions on every route, by role and for tokens that are limited to some streams."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from shoal.errors import NotFound
from shoal.http.routes.store.subscriptions import ROUTES
from tests.support.fakes.served_subscriptions import Served, stored, subscription_node
from tests.support.fixtures.http_node import Reply
from tests.support.fixtures.tokens import add, bearer

USES: list[tuple[str, str, Any, str]] = [
    ("GET", "", None, "read"),
    ("PATCH", "", {"max_retries": 1}, "append"),
    ("DELETE", "", None, "append"),
    ("POST", "/pull", {}, "consume"),
    ("GET", "/events", None, "consume"),
    ("POST", "/ack", {"leases": ["a"]}, "consume"),
    ("POST", "/nack", {"leases": ["a"]}, "consume"),
    ("POST", "/extend", {"leases": ["a"]}, "consume"),
    ("POST", "/attend", {"consumer": "c"}, "consume"),
    ("POST", "/leave", {"consumer": "c"}, "consume"),
    ("GET", "/parked", None, "read"),
    ("GET", "/failing", None, "read"),
    ("POST", "/parked/replay", None, "append"),
    ("POST", "/parked/skip", None, "append"),
    ("POST", "/reset", {"to": "end"}, "append"),
    ("GET", "/stats", None, "read"),
    ("POST", "/wait", {"position": 1}, "read"),
]
"""Every route of an existing subscription, and the role that it requires."""
RANK = {"read": 1, "consume": 2, "append": 3, "admin": 4}
FOREIGN = [
    stored("foreign", "stream", "secret"),
    stored("foreign", "all", None),
    stored("foreign", "event_type", "pub-1"),
    stored("foreign", "event_pattern", {"stream_id": "pub-1"}),
    stored("foreign", "tags", ["pub-1"]),
    stored("foreign", "event_payload", {"a": 1}),
]


class Guarded:
    """A test node that requires access tokens. `call` sends a request with the token of the given name."""

    def __init__(self, served: Served, texts: dict[str, str]) -> None:
        self.subscriptions = served.subscriptions
        self._board = served.http
        self._texts = texts

    async def call(
        self, token: str, method: str, below: str, body: Any = None, path: str = "/v1/subscriptions"
    ) -> Reply:
        """Sends a request.

        The fake reports the subscription as deleted, so that a streaming (push) request ends at once.
        """
        self.subscriptions.batches.put_nowait(NotFound("deleted"))
        return await self._board.call(method, f"{path}{below}", body, headers=bearer(self._texts[token]))


@pytest_asyncio.fixture
async def guarded(tmp_path: Path) -> AsyncIterator[Guarded]:
    texts = {role: await add(tmp_path, role) for role in RANK}
    texts["pub"] = await add(tmp_path, "append", ["pub-*", "log"])
    async with subscription_node(tmp_path) as served:
        served.subscriptions.stored["own"] = stored("own", "stream", "pub-1")
        yield Guarded(served, texts)


async def test_statistics_list_only_the_subscriptions_that_the_token_may_use(guarded: Guarded) -> None:
    guarded.subscriptions.stored["foreign"] = FOREIGN[0]
    for token, names in (("read", ["s", "own", "foreign"]), ("pub", ["own"])):
        reply = await guarded.call(token, "GET", "", path="/v1/subscription-stats")
        assert [each["name"] for each in reply.json["subscriptions"]] == names


def test_these_tests_cover_every_route() -> None:
    used = {(method, "/subscriptions/{name}" + below) for method, below, _, _ in USES}
    others = {("GET", "/subscriptions"), ("GET", "/subscription-stats"), ("PUT", "/subscriptions/{name}")}
    assert {(route.method, route.path) for route in ROUTES} == used | others


async def test_each_route_requires_its_role(guarded: Guarded) -> None:
    everything = [
        ("GET", "", None, "read"),
        ("PUT", "/own", {"type": "all"}, "append"),
        *((method, f"/own{below}", body, role) for method, below, body, role in USES),
    ]
    for role, rank in RANK.items():
        for method, path, body, needed in everything:
            reply = await guarded.call(role, method, path, body)
            assert (reply.status == 403) is (rank < RANK[needed]), (role, method, path, reply)
            assert reply.status == 403 or reply.status < 300 or path == "/own/events", reply


@pytest.mark.parametrize("foreign", FOREIGN, ids=lambda each: each.type)
async def test_a_limited_token_cannot_use_other_subscriptions(guarded: Guarded, foreign: Any) -> None:
    """The request is refused with 403 before it reaches the store."""
    guarded.subscriptions.stored["foreign"] = foreign
    for method, below, body, _ in USES:
        reply = await guarded.call("pub", method, f"/foreign{below}", body)
        assert (reply.status, reply.code) == (403, "forbidden"), below
        assert "pub-*, log" in reply.json["detail"]
    assert guarded.subscriptions.calls == []


async def test_a_limited_token_can_use_subscriptions_to_its_streams(guarded: Guarded) -> None:
    for method, below, body, _ in USES:
        reply = await guarded.call("pub", method, f"/own{below}", body)
        assert reply.status < 300 or (below, reply.status) == ("/events", 404), (below, reply)
    # One route only reads the subscription's definition, which the fake does not record as a call.
    assert len(guarded.subscriptions.calls) == len(USES) - 1
    for method, below, body, _ in USES:
        assert (await guarded.call("pub", method, f"/none{below}", body)).code == "not-found"


@pytest.mark.parametrize(
    ("body", "own"),
    [
        ({"type": "stream", "selector": "pub-7"}, True),
        ({"type": "stream", "selector": "log"}, True),
        ({"type": "stream", "selector": "secret"}, False),
        ({"type": "stream", "selector": ["pub-7"]}, False),
        ({"type": "stream"}, False),
        ({"type": "all"}, False),
        ({"type": "event_type", "selector": "log"}, False),
        ({"type": "event_pattern", "selector": {"stream_id": "log"}}, False),
        ({"type": "event_payload", "selector": {}}, False),
        ({"type": "tags", "selector": ["log"]}, False),
    ],
)
async def test_a_limited_token_can_create_subscriptions_only_to_its_streams(
    guarded: Guarded, body: dict[str, Any], own: bool
) -> None:
    reply = await guarded.call("pub", "PUT", "/new", body)
    if own:
        assert reply.status == 201
    else:
        assert (reply.status, reply.code) == (403, "forbidden")
        assert guarded.subscriptions.calls == []


async def test_a_listing_has_what_the_token_may_use(guarded: Guarded) -> None:
    for index, foreign in enumerate(FOREIGN):
        guarded.subscriptions.stored[f"foreign-{index}"] = foreign
    listed = (await guarded.call("pub", "GET", "")).json["subscriptions"]
    assert [each["name"] for each in listed] == ["own"]
    assert len((await guarded.call("read", "GET", "")).json["subscriptions"]) == len(FOREIGN) + 2


async def test_a_limited_token_sees_no_failing_event_of_another_stream(guarded: Guarded) -> None:
    for token, streams in (("read", ["pub-1", "secret"]), ("pub", ["pub-1"])):
        listed = (await guarded.call(token, "GET", "/own/failing")).json["events"]
        assert [each["stream_id"] for each in listed] == streams
