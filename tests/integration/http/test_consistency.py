"""Tests for the read options `consistency` and `wait_for`.

A read must wait once for the node to catch up (the read barrier), and then use only the node's local state.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from contextvars import ContextVar
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import pytest
import pytest_asyncio

from shoal.errors import NoLeader
from shoal.http.protocol.connections import Connections
from shoal.http.protocol.routing import Route
from shoal.http.service import Service
from shoal.security.tokens import TokenFile
from shoal.server.features import FEATURES
from shoal.store.pipeline.context import StoreContext
from shoal.testing.clock import FakeClock
from tests.support.fakes.memory_node import MemoryNode
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.http_node import HttpNode, Reply, configured, running_node
from tests.support.routes import ROUTES
from tests.support.waiting import eventually

READS = [route for route in ROUTES if "consistency" in route.query.__struct_fields__]
"""Every route that takes `consistency`. A new one fails until `ask` can send a request that succeeds."""
IDS = {"site": "k1", "stream_id": "s", "version": "0", "event_id": "e", "id": "c", "name": "n"}
BODIES = {
    "/query": {"items": [{"types": ["t"]}]},
    "/export/beginnings": {"streams": [{"stream_id": "s", "version": 0, "through": 1}]},
}
QUERIES = {
    "/streams/{stream_id}/version_at": "&at=2200-01-01T00:00:00Z",
    "/series": "&stream=s&field=v",
    "/related": "&correlation_id=c",
    "/overrides": "&stream=s",
}
UNRECORDED = {"append_proposed", "save_encoded", "tail"}


class Recorder:
    """Forwards calls, and records the name and the requested consistency of each."""

    def __init__(self, part: Any, seen: list[tuple[str, str | None]]) -> None:
        self._part = part
        self._seen = seen

    def __getattr__(self, name: str) -> Callable[..., Any]:
        def call(*args: Any, **given: Any) -> Any:
            if name not in UNRECORDED:
                self._seen.append((name, given.get("consistency")))
            return getattr(self._part, name)(*args, **given)

        return call


class Recorded(NamedTuple):
    """A node, and the calls that its store received."""

    http: HttpNode
    node: Any
    store: Any
    seen: list[tuple[str, str | None]]


@asynccontextmanager
async def recorded_node(data_dir: Path) -> AsyncIterator[Recorded]:
    node = MemoryNode(FakeClock())
    store: Any = node.store("main")
    seen: list[tuple[str, str | None]] = []
    barrier = store.read_barrier

    async def read_barrier(consistency: str | None) -> None:
        seen.append(("barrier", consistency))
        await barrier(consistency)

    store.read_barrier = read_barrier
    store.streams, store.snapshots = Recorder(store.streams, seen), Recorder(store.snapshots, seen)
    service = Service(node, configured(data_dir), TokenFile(data_dir), now_ms=lambda: 0, features=FEATURES)
    connections = Connections(service.handle, limit=9, header_timeout_s=9)
    server = await asyncio.get_running_loop().create_server(connections, "127.0.0.1", 0)
    with closing(server):
        async with aiohttp.ClientSession() as session:
            http = HttpNode("http://127.0.0.1:%d" % server.sockets[0].getsockname()[1], session)
            assert (await http.append("s", {"event_type": "t", "data": 1, "event_id": "e"})).status == 201
            assert (await http.call("PUT", "/v1/streams/s/snapshots/0", {"data": {}})).status == 204
            seen.clear()
            yield Recorded(http, node, store, seen)
        await connections.shutdown()


async def read(node: HttpNode, method: str, path: str, query: str, **settings: Any) -> Any:
    ids = {"stream_id": "s", "version": "0", "event_id": "e"}
    query += QUERIES.get(path, "")
    return await node.call(method, f"/v1{path.format(**ids)}?{query}", BODIES.get(path), **settings)


async def ask(node: HttpNode, route: Route[Any], consistency: str | None) -> Reply:
    query = ("" if consistency is None else f"consistency={consistency}") + QUERIES.get(route.path, "")
    return await node.call(route.method, f"{route.paths()[0].format(**IDS)}?{query}", BODIES.get(route.path))


async def fill(node: HttpNode) -> None:
    """Store something for each of `READS`."""
    cause = {"event_type": "t", "data": {"v": 1}, "event_id": "d"}
    event = cause | {"event_id": "e", "metadata": {"correlation_id": "c", "causation_id": "d"}}
    for method, path, body in (
        ("POST", "/v1/streams/s", [cause, event]),
        ("PUT", "/v1/streams/s/snapshots/0", {"data": {}}),
        ("PUT", "/v1/subscriptions/n", {"type": "all"}),
        ("PUT", "/v1/retention/n", {"pattern": "s", "max_count": 9}),
    ):
        reply = await node.call(method, path, body)
        assert reply.status < 300, reply.body


def named(route: Route[Any]) -> str:
    return f"{route.method} {route.path}"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def real(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[tuple[HttpNode, list[str]]]:
    """A real node, and the consistencies other than `local` that requests have asked of its store."""
    asked: list[str] = []
    in_request = ContextVar("in_request", default=False)
    handle, needs_no_barrier = Service.handle, StoreContext._needs_no_barrier

    async def marking(*args: Any, **named: Any) -> Any:
        in_request.set(True)
        return await handle(*args, **named)

    def noting(context: StoreContext, consistency: Any) -> bool:
        if in_request.get() and consistency != "local":
            asked.append(consistency or "linearizable")
        return needs_no_barrier(context, consistency)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Service, "handle", marking)
        patch.setattr(StoreContext, "_needs_no_barrier", noting)
        async with running_node(tmp_path_factory.mktemp("real")) as node:
            await fill(node)
            yield node, asked


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize("route", READS, ids=named)
async def test_every_read_waits_once_and_only_for_its_consistency(real: Any, route: Route[Any]) -> None:
    node, asked = real
    for consistency in ("local", "leader", "linearizable", None):
        asked.clear()
        reply = await ask(node, route, consistency)
        assert reply.status == 200, reply.body
        assert asked == ([] if consistency == "local" else [consistency or "linearizable"])


@pytest.mark.asyncio(loop_scope="module")
async def test_no_other_route_ignores_a_consistency(real: Any) -> None:
    ids = defaultdict(lambda: "main")
    for route in ROUTES:
        if route.method == "GET" and route not in READS:
            reply = await real[0].call("GET", f"{route.paths()[0].format_map(ids)}?consistency=local")
            assert (reply.code, reply.json["pointer"]) == ("invalid-request", "consistency"), route.path


@pytest.mark.slow
async def test_without_a_leader_every_read_fails_unless_it_is_local(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shoal.node.leadership.PATIENCE_MS", 0)
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        await cluster.grow(2)
        follower = cluster.up["n2"]
        await fill(follower.http)
        assert (await follower.http.call("GET", "/v1/events")).status == 200
        await cluster.stop("n1")
        await eventually(lambda: follower.node.node.leadership.leader is None)
        for route in READS:
            replies = [await ask(follower.http, route, each) for each in ("local", "leader", "linearizable")]
            # Only the leader has what a route with `by_leader` shows.
            expected = [503 if route.by_leader else 200, 503, 503]
            assert [reply.status for reply in replies] == expected, named(route)
            assert "Retry-After" in replies[-1].headers


async def test_an_ndjson_read_starts_with_the_barrier(tmp_path: Path) -> None:
    async with recorded_node(tmp_path) as recorded:
        headers = {"Accept": "application/x-ndjson"}
        path = "/streams/{stream_id}"
        reply = await read(recorded.http, "GET", path, "consistency=linearizable", headers=headers)
        assert reply.body.count(b"\n") == 2
        assert recorded.seen == [("barrier", "linearizable"), ("read_page", "local")]


async def test_a_position_is_waited_for_before_the_leader_is_asked(tmp_path: Path) -> None:
    async with recorded_node(tmp_path) as recorded:
        reply = await read(recorded.http, "GET", "/events", "wait_for=2&wait_ms=1&consistency=leader")
        assert (reply.status, reply.code) == (503, "timeout")
        assert recorded.seen == []
        waiting = asyncio.create_task(read(recorded.http, "GET", "/events", "wait_for=2&consistency=leader"))
        await recorded.http.append("s", 2)
        assert len((await waiting).json["events"]) == 2


async def test_a_live_response_starts_with_the_barrier(tmp_path: Path) -> None:
    async with recorded_node(tmp_path) as recorded:
        for more in ("", "&from=1"):
            recorded.seen.clear()
            url = f"{recorded.http.url}/v1/streams/s?consistency=linearizable{more}"
            async with recorded.http.session.get(url, headers={"Accept": "text/event-stream"}) as response:
                assert response.status == 200
            assert recorded.seen[0] == ("barrier", "linearizable")
            assert {asked for _, asked in recorded.seen[1:]} == {"local"}


async def test_a_missing_stream_is_looked_up_after_a_single_barrier(tmp_path: Path) -> None:
    async with recorded_node(tmp_path) as recorded:
        assert (await recorded.http.call("HEAD", "/v1/streams/missing?consistency=leader")).status == 404
        assert recorded.seen == [("barrier", "leader"), ("get_version", "local"), ("read_page", "local")]


STORE_ROUTES = [
    ("GET", "/new"),
    ("GET", "/new/streams/s"),
    ("GET", "/new/events?consistency=linearizable"),
    ("POST", "/new/streams/s"),
    ("PUT", "/new/subscriptions/q"),
    ("DELETE", "/new"),
]


@pytest.mark.parametrize(("method", "path"), STORE_ROUTES)
async def test_a_locally_unknown_store_is_looked_up_at_the_leader(
    tmp_path: Path, method: str, path: str
) -> None:
    async with recorded_node(tmp_path) as recorded:
        lookups: list[str] = []

        async def comes(name: str) -> None:
            lookups.append(name)
            store = await recorded.node.create_store(name)
            await store.streams.append("s", -1, [])

        async def nobody_leads(_name: str) -> None:
            raise NoLeader("nobody leads")

        recorded.node.await_store = nobody_leads
        reply = await recorded.http.call(method, f"/v1/stores{path}")
        assert (reply.status, reply.code) == (503, "no-leader")
        recorded.node.await_store = comes
        reply = await recorded.http.call(method, f"/v1/stores{path}")
        assert lookups == ["new"]
        assert reply.status < 300 or "store" not in reply.json
        assert (await recorded.http.call("GET", "/v1/stores/other/streams?consistency=local")).status == 404
        assert lookups == ["new"]


async def test_an_invalid_consistency_is_refused_with_the_valid_values(tmp_path: Path) -> None:
    async with running_node(tmp_path) as node:
        refused = await node.call("GET", "/v1/streams/s?consistency=exact")
        assert (refused.code, refused.json["pointer"]) == ("invalid-request", "consistency")
        assert "it is one of leader, linearizable, local" in refused.json["detail"]
