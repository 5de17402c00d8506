"""Tests for the read options `consistency` and `wait_for`.

A read must wait once for the node to catch up (the read barrier), and then use only the node's local state.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import pytest

from shoal.errors import NoLeader
from shoal.http.protocol.connections import Connections
from shoal.http.protocol.params import ReadQuery
from shoal.http.service import Service
from shoal.security.tokens import TokenFile
from shoal.server.features import FEATURES
from shoal.testing.clock import FakeClock
from tests.support.fakes.memory_node import MemoryNode
from tests.support.fixtures.http_node import HttpNode, configured, running_node
from tests.support.routes import ROUTES

READS = sorted(
    {
        (route.method, route.path)
        for route in ROUTES
        if issubclass(route.query, ReadQuery)
        and not {"subscriptions", "subscription-stats", "retention"} & {*route.path.split("/")}
        and route.path
        not in {
            "/dashboard",
            "/counts",
            "/export/beginnings",
            "/export/omissions",
            "/export/removed",
            "/latest",
            "/overrides",
            "/series",
            "/related",
        }  # the in-memory test store cannot serve these routes; test_series_and_related.py covers them
        and not route.path.startswith(("/events/{event_id}/", "/correlations/"))  # these need SQLite too
    }
)
"""The read routes to test with each `consistency` value.

Subscriptions and retention policies offer no choice of consistency, so their routes are left out. So are the routes
that need SQLite.
"""
BODIES = {"/query": {"items": [{"types": ["t"]}]}}
QUERIES = {"/streams/{stream_id}/version_at": "&at=2200-01-01T00:00:00Z"}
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
    barrier, aggregate = store.read_barrier, store.aggregate

    async def read_barrier(consistency: str | None) -> None:
        seen.append(("barrier", consistency))
        await barrier(consistency)

    async def fold(*args: Any, **given: Any) -> Any:
        result = await aggregate(*args, **given)
        # Drop the reads that `aggregate` made internally.
        seen[1:] = [("aggregate", given.get("consistency"))]
        return result

    store.read_barrier, store.aggregate = read_barrier, fold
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


@pytest.mark.parametrize(("method", "path"), READS)
@pytest.mark.parametrize("consistency", ["local", "leader", "linearizable"])
async def test_every_read_starts_with_exactly_one_barrier(
    tmp_path: Path, method: str, path: str, consistency: str
) -> None:
    async with recorded_node(tmp_path) as recorded:
        reply = await read(recorded.http, method, path, f"consistency={consistency}")
        assert reply.status == 200
        first, *others = recorded.seen
        assert first == ("barrier", consistency)
        assert others
        assert {asked for name, asked in others if name != "sizes"} == {"local"}  # sizes are always local


async def test_reads_are_linearizable_by_default(tmp_path: Path) -> None:
    async with recorded_node(tmp_path) as recorded:
        await read(recorded.http, "GET", "/streams/{stream_id}", "limit=1")
        assert recorded.seen[0] == ("barrier", "linearizable")


async def test_an_ndjson_read_starts_with_the_barrier(tmp_path: Path) -> None:
    async with recorded_node(tmp_path) as recorded:
        headers = {"Accept": "application/x-ndjson"}
        path = "/streams/{stream_id}"
        reply = await read(recorded.http, "GET", path, "consistency=linearizable", headers=headers)
        assert reply.body.count(b"\n") == 2
        assert recorded.seen == [("barrier", "linearizable"), ("read_page", "local")]


@pytest.mark.parametrize(("method", "path"), READS)
async def test_every_read_fails_if_the_barrier_fails(tmp_path: Path, method: str, path: str) -> None:
    async with recorded_node(tmp_path) as recorded:

        async def nobody_leads(_consistency: str | None) -> None:
            raise NoLeader("nobody leads", leader=None)

        recorded.store.read_barrier = nobody_leads
        reply = await read(recorded.http, method, path, "consistency=leader")
        assert reply.status == 503
        assert method == "HEAD" or reply.code == "no-leader"
        assert "Retry-After" in reply.headers
        assert recorded.seen == []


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
