"""Routes for operators: liveness, readiness, metrics, info, health and stores, and the responses to unknown routes."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import pytest

import shoal
from shoal.errors import StorageError
from shoal.http import Connections, Service
from shoal.security.tokens import TokenFile
from shoal.testing.clock import FakeClock
from tests.support.fakes.memory_node import MemoryNode
from tests.support.fixtures.http_node import HttpNode, configured, running_node
from tests.support.fixtures.tokens import add, bearer

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def test_a_running_node_is_alive_and_ready(server: HttpNode) -> None:
    assert (await server.call("GET", "/livez")).json == {"status": "alive"}
    ready = await server.call("GET", "/readyz?leader=true&lag_ms=0")
    assert (ready.status, ready.json["role"]) == (200, "leader")


async def test_info_describes_the_node(shared_node: HttpNode) -> None:
    info = (await shared_node.call("GET", "/v1/info")).json
    assert info["version"] == shoal.__version__
    assert info["node"]["mode"] == "single"
    assert info["node"]["node_id"]
    assert "main" in info["stores"]
    assert info["limits"]["depth"] == 64
    assert info["peers"] == []


async def test_health_is_read_from_the_machine(shared_node: HttpNode) -> None:
    health = (await shared_node.call("GET", "/v1/health")).json
    assert health["level"] in {"ok", "elevated", "critical"}
    assert 0 < health["memory"]["available_bytes"] <= health["memory"]["total_bytes"]
    assert health["disk"]["total_bytes"] > 0
    assert health["process"]["rss_bytes"] > 0


async def test_metrics_count_what_happened(tmp_path: Path) -> None:
    async with running_node(tmp_path) as node:
        await node.append("s", 1, 2)
        await node.append("s?expected_version=9", 1)
        page = await node.call("GET", "/metrics")
        assert page.headers["Content-Type"].startswith("text/plain")
        lines = page.body.decode().splitlines()
        counted = [line for line in lines if line.startswith("shoal_events_appended_total")]
        assert sum(float(line.split()[-1]) for line in counted) == 2
        assert any(line.startswith("shoal_http_answers_total") and "409" in line for line in lines)


async def test_an_intact_node_passes_verification_and_a_changed_byte_is_found(tmp_path: Path) -> None:
    async with running_node(tmp_path) as node:
        await node.append("s", *range(3))
        await node.call("PUT", "/v1/streams/s/snapshots/1", {"data": {"n": 1}})
        found = (await node.call("POST", "/v1/verify")).json
        assert found["ok"] is True
        assert found["problems"] == []
        assert found["subscriptions"] == 0
        assert (found["stores"], found["streams"], found["events"], found["snapshots"]) == (1, 1, 3, 1)
        (database,) = (tmp_path / "db").glob("*/main-*.db")
        await change_an_event(database)
        found = (await node.call("POST", "/v1/verify")).json
        assert found["ok"] is False
        assert "version 1" in str(found["problems"]) or "position 2" in str(found["problems"])


async def change_an_event(database: Path) -> None:
    """Corrupts an event in the database, as a failing SD card might.

    Runs in a subprocess, because using both sqlite3 and apsw in one process breaks SQLite's file locking.
    """
    statement = "UPDATE event SET data = X'37' WHERE version = 1"
    script = f'import sqlite3\nwith sqlite3.connect({str(database)!r}) as connection: connection.execute("{statement}")'
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", script)
    assert await process.wait() == 0


async def test_stores_are_created_used_and_dropped(tmp_path: Path) -> None:
    async with running_node(tmp_path) as node:
        assert (await node.call("PUT", "/v1/stores/two")).status == 201
        assert (await node.call("PUT", "/v1/stores/two")).status == 200
        await node.append("s", 1)
        events = [{"event_type": "t", "data": 2}]
        made = await node.call("POST", "/v1/stores/two/streams/s", events)
        assert (made.status, made.json["position"]) == (201, 1)
        assert made.headers["Location"] == "/v1/stores/two/streams/s/0"
        assert (await node.call("GET", "/v1/stores/two/streams/s/0")).json["data"] == 2
        assert (await node.call("GET", "/v1/stores/main/streams/s/0")).json["data"] == 1
        listed = (await node.call("GET", "/v1/stores")).json
        assert listed == {"stores": [{"name": "main", "head": 1}, {"name": "two", "head": 1}]}
        assert (await node.call("GET", "/v1/stores/two")).json == {"name": "two", "head": 1}
        assert (await node.call("DELETE", "/v1/stores/two")).status == 204
        assert (await node.call("DELETE", "/v1/stores/two")).status == 204
        for path in ("/v1/stores/two", "/v1/stores/two/streams/s", "/v1/stores/two/events"):
            assert (await node.call("GET", path)).code == "not-found"
        assert (await node.call("PUT", "/v1/stores/two")).status == 201
        assert (await node.call("GET", "/v1/stores/two/streams/s")).code == "stream-not-found"


@pytest.mark.parametrize("name", ["", ".", "-a", "a%20b", "a%2Fb", "%C3%BC", "x" * 65, "%00"])
async def test_a_store_needs_a_plain_name(server: HttpNode, name: str) -> None:
    reply = await server.call("PUT", f"/v1/stores/{name}")
    assert (reply.status, reply.code, reply.json["pointer"]) == (400, "invalid-request", "store")
    assert (await server.call("GET", f"/v1/stores/{name}/events")).status == 400


async def test_the_number_of_stores_is_limited(tmp_path: Path) -> None:
    async with running_node(tmp_path, {"http.max_stores": 2}) as node:
        assert (await node.call("PUT", "/v1/stores/two")).status == 201
        assert (await node.call("PUT", "/v1/stores/three")).code == "invalid-request"
        assert (await node.call("PUT", "/v1/stores/two")).status == 200


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("GET", "/nothing"),
        ("GET", "/v1"),
        ("GET", "/v2/streams"),
        ("GET", "/v1/streams/a/b/c/d"),
        ("GET", "/v1/subscriptions/x/y"),
        ("PUT", "/v1/subscriptions/x/pull/y"),
        ("GET", "/v1/events/x/effects"),
        ("GET", "/livez/"),
    ],
)
async def test_an_unknown_path_is_404(shared_node: HttpNode, method: str, path: str) -> None:
    reply = await shared_node.call(method, path)
    assert (reply.status, reply.code) == (404, "not-found")


@pytest.mark.parametrize(
    ("method", "path", "allowed"),
    [
        ("PATCH", "/v1/streams/a", "DELETE, GET, HEAD, POST"),
        ("POST", "/livez", "GET, HEAD"),
        ("OPTIONS", "/v1/events", "GET, HEAD"),
        ("GET", "/v1/query", "POST"),
        ("PROPFIND", "/v1/events", "GET, HEAD"),
    ],
)
async def test_an_unsupported_method_is_405_with_the_allowed_methods(
    server: HttpNode, method: str, path: str, allowed: str
) -> None:
    reply = await server.call(method, path)
    assert (reply.status, reply.code, reply.headers["Allow"]) == (405, "invalid-request", allowed)


async def test_an_absolute_url_is_accepted_as_the_request_target(shared_node: HttpNode) -> None:
    """A client sends an absolute URL when it talks to a proxy (RFC 9112, section 3.2.2)."""
    response = await shared_node.raw(
        b"GET http://x/livez HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
    )
    assert b" 200 " in response.splitlines()[0]


class Counting(MemoryNode):
    """A node whose statistics may be read only on the event loop, where they are updated."""

    def stats(self) -> dict[str, float]:
        asyncio.get_running_loop()  # raises RuntimeError in any other thread
        return super().stats()


@asynccontextmanager
async def served(node: MemoryNode, data_dir: Path) -> AsyncIterator[tuple[Service, HttpNode]]:
    service = Service(node, configured(data_dir), TokenFile(data_dir), now_ms=lambda: 0)
    connections = Connections(service.handle, limit=9, header_timeout_s=9)
    server = await asyncio.get_running_loop().create_server(connections, "127.0.0.1", 0)
    async with aiohttp.ClientSession() as session:
        yield service, HttpNode("http://127.0.0.1:%d" % server.sockets[0].getsockname()[1], session)
    server.close()


async def test_metrics_are_read_on_the_event_loop(tmp_path: Path) -> None:
    """Reading metrics on another thread would fail if the event loop created a subscription at the same time."""
    async with served(Counting(FakeClock()), tmp_path) as (_, node):
        assert (await node.call("GET", "/metrics")).status == 200


async def test_metrics_use_the_requested_format(shared_node: HttpNode) -> None:
    """The Accept headers are those that Prometheus sends."""
    newest = "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.3,*/*;q=0.2"
    page = await shared_node.call("GET", "/metrics", headers={"Accept": newest})
    assert page.headers["Content-Type"].startswith("application/openmetrics-text;")
    assert page.body.endswith(b"# EOF\n")
    page = await shared_node.call(
        "GET", "/metrics", headers={"Accept": "text/plain;version=0.0.4;q=1,*/*;q=0.1"}
    )
    assert page.headers["Content-Type"].startswith("text/plain;")


async def test_metrics_reveal_no_names_to_a_limited_token(tmp_path: Path) -> None:
    admin, some = await add(tmp_path, "admin"), await add(tmp_path, "read", ["mine-*"])
    async with running_node(tmp_path) as node:
        await node.call("PUT", "/v1/stores/hidden", headers=bearer(admin))
        await node.call("PUT", "/v1/subscriptions/secret", {"type": "all"}, headers=bearer(admin))
        every, few = [
            (await node.call("GET", "/metrics", headers=bearer(token))).body for token in (admin, some)
        ]
        assert b"hidden" in every
        assert b"secret" in every
        assert b"shoal_is_leader" in few
        assert b"hidden" not in few
        assert b"secret" not in few


async def test_a_closing_or_failed_node_is_not_ready(tmp_path: Path) -> None:
    node = MemoryNode(FakeClock())
    async with served(node, tmp_path) as (service, server):
        assert (await server.call("GET", "/readyz")).status == 200
        node.failed.set_exception(StorageError("the disk is gone"))
        assert (await server.call("GET", "/readyz")).code == "storage-error"
        service.context.closing.set()
        leaving = await server.call("GET", "/readyz")
        assert (leaving.status, leaving.code) == (503, "shutting-down")
        assert (await server.call("GET", "/livez")).status == 200
    assert isinstance(node.failed.exception(), StorageError)
