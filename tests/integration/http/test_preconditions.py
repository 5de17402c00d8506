"""Every route honours or refuses `If-Match` and `If-None-Match`, and every GET route also supports HEAD."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from shoal.http.protocol.context import HISTORY
from shoal.http.protocol.preconditions import MATCH, NONE_MATCH
from tests.support.fakes.served_subscriptions import Served, subscription_node
from tests.support.fixtures.http_node import HttpNode
from tests.support.routes import ROUTES

pytestmark = pytest.mark.asyncio(loop_scope="module")

IDS = {
    "site": "k1",
    "token_id": "0",
    "device": "pump",
    "log": "0" * 16,
    "target": "default",
    "file": "log.py",
    "stream_id": "s",
    "version": "0",
    "event_id": "id",
    "id": "c",
    "name": "s",
    "store": "main",
    "correction": "c",
    "service": "store",
    "sha256": "0" * 64,
}
REFUSING = [route for route in ROUTES if route.method not in {"GET", "HEAD"} and MATCH not in route.headers]
READING = [route for route in ROUTES if route.method == "GET"]
CBOR = {"Accept": "application/cbor"}


def named(route: Any) -> str:
    return f"{route.method} {route.path}"


def path_of(route: Any) -> str:
    return route.paths()[0].format(**IDS)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def served(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Served]:
    """One node for all tests. No test changes anything that another test reads."""
    async with subscription_node(tmp_path_factory.mktemp("served"), {}) as made:
        assert (
            await made.http.append("s", {"event_type": "t", "data": 1, "event_id": "id"}, 2)
        ).status == 201
        yield made


@pytest.mark.parametrize("header", [{MATCH: '"7"'}, {MATCH: "*"}, {NONE_MATCH: "*"}])
@pytest.mark.parametrize("route", REFUSING, ids=named)
async def test_a_route_that_honours_no_condition_refuses_it(
    served: Served, route: Any, header: dict[str, str]
) -> None:
    node = served.http
    served.subscriptions.calls.clear()
    refused = await node.call(route.method, path_of(route), headers=header)
    assert (refused.status, refused.code) == (400, "invalid-request")
    assert refused.json["pointer"] == next(iter(header))
    assert served.subscriptions.calls == []
    assert (await node.call("GET", "/v1/streams/s")).json["version"] == 1


@pytest.mark.parametrize("header", ["If-Unmodified-Since", "Content-Range", "Idempotency-Key"])
async def test_unsupported_headers_are_refused_only_by_writes(served: Served, header: str) -> None:
    for method in ("POST", "DELETE"):
        refused = await served.http.call(method, "/v1/streams/s", [], headers={header: "x"})
        assert (refused.code, refused.json["pointer"]) == ("invalid-request", header)
    assert (await served.http.call("GET", "/v1/streams/s", headers={header: "x"})).status == 200


@pytest.mark.parametrize(
    ("headers", "query", "status"),
    [
        ({MATCH: '"0"'}, "", 412),
        ({MATCH: '"2"'}, "?hard=true", 412),
        ({NONE_MATCH: "*"}, "", 412),
        ({MATCH: "1"}, "", 400),
        ({MATCH: 'W/"1"'}, "", 400),
        ({MATCH: '"1"'}, "?expected_version=1", 400),
        ({}, "?expected_version=0", 409),
        ({}, "?expected_version=-3", 400),
        ({MATCH: '"1"'}, "", 204),
        ({MATCH: "*"}, "?hard=true", 204),
    ],
)
async def test_a_stream_is_deleted_only_at_the_version_that_is_expected(
    server: HttpNode, headers: dict[str, str], query: str, status: int
) -> None:
    await server.append("s", 1, 2)
    reply = await server.call("DELETE", f"/v1/streams/s{query}", headers=headers)
    assert reply.status == status
    if status in {409, 412}:
        assert (reply.code, reply.json["actual_version"]) == ("wrong-expected-version", 1)
    left = await server.call("GET", "/v1/streams/s")
    assert (left.status == 200) is (status != 204)


@pytest.mark.parametrize(
    ("expected", "status"), [({"s": -1}, 200), ({"s": 0}, 409), ({"s": -3}, 400), ({"other": -3}, 400)]
)
async def test_an_import_checks_its_expected_versions(server, expected, status):
    events = [{"stream_id": "s", "event_id": "e", "event_type": "t", "data": 1, "occurred_at": 0}]
    reply = await server.call("POST", "/v1/import", {"events": events, "expected_versions": expected})
    assert reply.status == status
    assert ((await server.call("GET", "/v1/streams/s")).status == 200) is (status == 200)


async def test_a_missing_stream_matches_no_version(server: HttpNode) -> None:
    for condition in ('"0"', "*"):
        assert (await server.call("DELETE", "/v1/streams/s", headers={MATCH: condition})).status == 412
    assert (await server.call("DELETE", "/v1/streams/s", headers={NONE_MATCH: "*"})).status == 204


@pytest.mark.parametrize("accept", ["application/json", "application/cbor", "application/x-ndjson"])
@pytest.mark.parametrize("method", ["GET", "HEAD"])
async def test_an_unchanged_stream_is_304_without_a_body(server: HttpNode, method: str, accept: str) -> None:
    await server.append("s", 1, 2)
    whole = await server.call(method, "/v1/streams/s", headers={"Accept": accept})
    etag = whole.headers["ETag"]
    for known in (etag, f"W/{etag}", f'"0", {etag}', "*"):
        same = await server.call(method, "/v1/streams/s", headers={"Accept": accept, NONE_MATCH: known})
        assert (same.status, same.body, same.headers["ETag"]) == (304, b"", etag)
        assert same.headers[HISTORY] == whole.headers[HISTORY]
        assert same.headers["Vary"] == "Accept"
    await server.append("s", 3)
    for header in ({NONE_MATCH: etag}, {MATCH: '"2"'}, {MATCH: "*"}):
        changed = await server.call(method, "/v1/streams/s", headers={"Accept": accept, **header})
        assert (changed.status, changed.headers["ETag"]) == (200, '"2"')
    for header, status in (({MATCH: etag}, 412), ({NONE_MATCH: "2"}, 400), ({MATCH: "x"}, 400)):
        assert (await server.call(method, "/v1/streams/s", headers=header)).status == status
    assert (await server.call(method, "/v1/streams/none", headers={NONE_MATCH: "*"})).status == 404


async def test_a_route_without_an_etag_ignores_if_none_match_and_refuses_other_conditions(
    server: HttpNode,
) -> None:
    await server.append("s", 1)
    for path in ("/v1/events", "/v1/streams/s/0", "/v1/streams"):
        assert (await server.call("GET", path, headers={NONE_MATCH: '"0"'})).status == 200
        for header in ({NONE_MATCH: "*"}, {MATCH: '"0"'}):
            assert (await server.call("GET", path, headers=header)).code == "invalid-request"
    live = {"Accept": "text/event-stream", MATCH: '"0"'}
    assert (await server.call("GET", "/v1/streams/s", headers=live)).code == "invalid-request"


@pytest.mark.parametrize("route", READING, ids=named)
async def test_every_get_route_supports_head_without_side_effects(served: Served, route: Any) -> None:
    node, path = served.http, path_of(route)
    served.subscriptions.calls.clear()
    live = route.offers == ("text/event-stream",)
    if not live and path != "/v1/backup":
        whole = await node.call("GET", path)
        head = await node.call("HEAD", path)
        assert (head.status, head.body) == (whole.status, b"")
        for name in (HISTORY, "Shoal-Position", "ETag", "Vary"):
            assert head.headers.get(name) == whole.headers.get(name)
    # Skip `/streams/{stream_id}`, which has its own HEAD handler.
    if "text/event-stream" in route.offers and route.path != "/streams/{stream_id}":
        head = await node.call("HEAD", path, headers={"Accept": "text/event-stream"})
        assert (head.status, head.body) == (200, b"")
        assert head.headers["Content-Type"].startswith("text/event-stream")
        assert head.headers[HISTORY] == served.service.context.node.store("main").history
    assert [call for call in served.subscriptions.calls if call[0] == "push"] == []


@pytest.mark.parametrize("route", [route for route in ROUTES if len(route.offers) > 1], ids=named)
async def test_a_negotiated_response_has_vary_accept(served: Served, route: Any) -> None:
    """Errors have the header too, so that a cache never serves one format to a client that requested another."""
    served.subscriptions.events = []
    # The in-memory test store cannot serve these two routes. Ask them to wait for a future position, so that they time
    # out before they read anything.
    query = "?wait_for=9&wait_ms=0" if named(route) in {"GET /latest", "GET /dashboard"} else ""
    reply = await served.http.call(route.method, path_of(route) + query, headers=CBOR)
    assert reply.headers["Vary"] == "Accept"


async def test_an_append_response_has_vary_accept(server: HttpNode) -> None:
    assert (await server.append("s", 1)).headers["Vary"] == "Accept"


@pytest.mark.parametrize("accept", ["application/json", "application/cbor", "application/x-ndjson"])
async def test_caches_may_not_keep_a_page_whose_etag_outlives_its_events(
    server: HttpNode, accept: str
) -> None:
    """Removing old events does not change the ETag. A caching browser would get 304 and keep showing those events."""
    await server.append("s", 1, 2)
    page = await server.call("GET", "/v1/streams/s", headers={"Accept": accept})
    assert page.headers.get("Cache-Control") == "no-store"
