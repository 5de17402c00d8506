"""Tests the header `Shoal-History`, an id that changes when a store's positions may be reused, as after a restore.

Every response about a store has the header, and a request with a different id is refused.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from shoal.http.protocol.context import HISTORY
from tests.support.fakes.served_subscriptions import Served, subscription_node
from tests.support.routes import ROUTES

STORE_ROUTES = [route for route in ROUTES if route.of_store]
REQUIRED = {
    "/streams/{stream_id}/version_at": "?at=1",
    "/scavenge": "?pattern=s",
    "/series": "?field=n",
    "/overrides": "?stream=s",
    # The in-memory store does not implement the next two routes. Waiting for a future position makes each request time
    # out before it reaches the missing code.
    "/latest": "?wait_for=9&wait_ms=0",
    "/dashboard": "?wait_for=9&wait_ms=0",
}
IDS = {
    "site": "k1",
    "stream_id": "orders",
    "version": "0",
    "event_id": "id",
    "id": "c",
    "name": "s",
    "correction": "c",
}


def path_of(route: Any) -> str:
    query = "" if route.method == "PUT" else REQUIRED.get(route.path, "")
    return f"/v1{route.path}{query}".format(**IDS)


@pytest_asyncio.fixture
async def served(tmp_path: Path) -> AsyncIterator[Served]:
    async with subscription_node(tmp_path, {"http.heartbeat_ms": 100}) as made:
        assert (await made.http.append("orders", 1, 2)).status == 201
        yield made


def history_of(served: Served) -> str:
    return served.service.context.node.store("main").history


@pytest.mark.sampled
@pytest.mark.parametrize("route", STORE_ROUTES, ids=lambda route: f"{route.method} {route.path}")
async def test_every_response_names_the_history_and_every_route_refuses_another(
    served: Served, route: Any
) -> None:
    """A wrong history id in the `Shoal-History` header is refused before the rest of the request is validated."""
    node = served.http
    served.subscriptions.events = []
    response = await node.call(route.method, path_of(route), headers={"Accept": "application/json"})
    assert response.headers[HISTORY] == history_of(served)
    refused = await node.call(route.method, path_of(route), headers={HISTORY: "before"})
    assert refused.status == 409
    if route.method != "HEAD":
        assert refused.code == "other-history"
        problem = refused.json
        assert (problem["expected_history"], problem["actual_history"]) == ("before", history_of(served))


@pytest.mark.parametrize("path", ["/v1/events", "/v1/subscriptions/s/parked", "/v1/subscriptions/s/events"])
async def test_the_history_can_be_given_in_the_query(served: Served, path: str) -> None:
    headers = {"Accept": "text/event-stream, application/json"}
    refused = await served.http.call("GET", f"{path}?history=before", headers=headers)
    assert (refused.status, refused.code) == (409, "other-history")
    headers[HISTORY] = history_of(served)
    refused = await served.http.call("GET", f"{path}?history=before", headers=headers)
    assert refused.code == "other-history"


async def test_live_responses_name_the_history(served: Served) -> None:
    for path in ("/v1/events", "/v1/streams/orders", "/v1/subscriptions/s/events"):
        url, headers = served.http.url + path, {"Accept": "text/event-stream", HISTORY: history_of(served)}
        async with served.http.session.get(url, headers=headers) as response:
            assert (response.status, response.headers[HISTORY]) == (200, history_of(served))


async def test_a_tail_ends_when_its_store_begins_another_history(served: Served) -> None:
    """Recovering a node changes its store's history id, so a client that is following live events is disconnected."""
    async with served.http.session.get(
        f"{served.http.url}/v1/events", headers={"Accept": "text/event-stream"}
    ) as response:
        await response.content.readuntil(b"caught-up")
        store: Any = served.service.context.node.store("main")
        store.history = "after"
        async with asyncio.timeout(10):
            await response.content.read()


@pytest.mark.parametrize(
    ("method", "path", "body", "headers", "pointer"),
    [
        ("GET", "/v1/events?after=3", None, {}, "after"),
        ("GET", "/v1/events?after=4&direction=backward", None, {}, "after"),
        ("GET", "/v1/events?after=3", None, {"Accept": "text/event-stream"}, "after"),
        ("GET", "/v1/events", None, {"Accept": "text/event-stream", "Last-Event-ID": "3"}, "Last-Event-ID"),
        ("GET", "/v1/streams/orders", None, {"Last-Event-ID": "3"}, "Last-Event-ID"),
        ("POST", "/v1/query", {"items": [{"types": ["t"]}], "after": 3}, {}, "/after"),
        (
            "POST",
            "/v1/append",
            {
                "writes": [{"stream_id": "s", "events": [{"event_type": "t", "data": 1}]}],
                "condition": {"query": {"items": [{"types": ["x"]}]}, "after": 3},
            },
            {},
            "/condition/after",
        ),
    ],
)
async def test_a_position_after_the_head_is_refused_with_the_head_position(
    served: Served, method: str, path: str, body: Any, headers: dict[str, str], pointer: str
) -> None:
    refused = await served.http.call(method, path, body, headers=headers)
    assert (refused.status, refused.code) == (400, "invalid-request")
    assert (refused.json["head"], refused.json["pointer"]) == (2, pointer)
