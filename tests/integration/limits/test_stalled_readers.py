"""Tests for a client that stops reading a live event stream.

The node must not hold its events in memory or block other clients. The client must miss no events when it resumes.
"""

from __future__ import annotations

import asyncio
import gc
import io
import json
import socket
import tracemalloc
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from shoal.http import leader_proxy
from shoal.http.protocol import live_writer
from shoal.http.protocol.connections import Connection
from shoal.http.protocol.live_writer import LiveWriter
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.http_node import HttpNode, node_and_budget, running_node
from tests.support.waiting import containing, equal_to, eventually

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.slow]
SETTINGS = {"storage.segment_bytes": 16 * 1024 * 1024, "http.heartbeat_ms": 20}
STREAM, ALL, PUSH = "/v1/streams/s", "/v1/events", "/v1/subscriptions/jobs/events"


class Stalls:
    """Counts the streaming responses that are blocked because their client is not reading."""

    def __init__(self) -> None:
        self.count = 0
        self.changed = asyncio.Event()

    async def reach(self, count: int) -> None:
        async with asyncio.timeout(20):
            while self.count < count:
                self.changed.clear()
                await self.changed.wait()


@pytest.fixture
def stalls(monkeypatch: pytest.MonkeyPatch) -> Stalls:
    """Makes live responses drop their unsent events at once, and counts those that then wait on a full socket."""

    async def stays_full(_writer: LiveWriter) -> bool:
        return False

    monkeypatch.setattr(LiveWriter, "_becomes_writable", stays_full)
    found, writable = Stalls(), Connection.writable

    async def counted(connection: Connection) -> None:
        found.count += 1
        found.changed.set()
        try:
            await writable(connection)
        finally:
            found.count -= 1

    monkeypatch.setattr(Connection, "writable", counted)
    return found


@pytest.fixture
def traced() -> Iterator[None]:
    yield
    tracemalloc.stop()
    gc.enable()


async def fill(node: HttpNode, count: int, size: int) -> list[Any]:
    data = [[number, "x" * size] for number in range(count)]
    body = io.BytesIO(json.dumps([{"event_type": "t", "data": each} for each in data]).encode())
    reply = await node.call("POST", STREAM, headers={"Content-Type": "application/json"}, data=body)
    assert reply.status == 201
    return data


async def subscribe(node: HttpNode, name: str) -> None:
    reply = await node.call("PUT", f"/v1/subscriptions/{name}", {"type": "stream", "selector": "s"})
    assert reply.status == 201


@asynccontextmanager
async def asked(node: HttpNode, path: str) -> AsyncIterator[socket.socket]:
    """A socket that has requested a live response and reads nothing by itself. HTTP/1.0 avoids chunked encoding."""
    loop = asyncio.get_running_loop()
    with socket.socket() as sock:
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * 1024)
        await loop.sock_connect(sock, node.address)
        await loop.sock_sendall(
            sock, f"GET {path} HTTP/1.0\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n".encode()
        )
        yield sock


async def events_of(sock: socket.socket, count: int) -> list[dict[str, Any]]:
    """The next `count` events, or those that arrive whole before the connection ends."""
    reader, writer = await asyncio.open_connection(sock=sock.dup(), limit=2**23)
    events: list[dict[str, Any]] = []
    try:
        async with asyncio.timeout(20):
            while len(events) < count:
                line = await reader.readuntil(b"\n")
                if line.startswith(b'data: {"stream_id'):
                    events.append(json.loads(line.removeprefix(b"data: ")))
    except (asyncio.IncompleteReadError, ConnectionResetError):
        pass
    finally:
        writer.close()
    return events


@pytest.mark.parametrize("path", [STREAM, ALL, PUSH])
@pytest.mark.parametrize(("count", "size"), [(900, 1_000), (2, 1_000_000)])
async def test_dropped_events_arrive_whole_and_in_order(
    tmp_path: Path, stalls: Stalls, path: str, count: int, size: int
) -> None:
    async with running_node(tmp_path, SETTINGS) as node:
        data = await fill(node, count, size)
        await subscribe(node, "jobs")
        async with asked(node, f"{path}?prefetch=1000" if path == PUSH else path) as sock:
            await stalls.reach(1)
            events = await events_of(sock, count)
            assert [event["data"] for event in events] == data
            if path == PUSH:
                leases = [event["lease"] for event in events]
                acked = await node.call("POST", "/v1/subscriptions/jobs/ack", {"leases": leases})
                assert acked.json == {"checkpoint": count}


@pytest.mark.usefixtures("traced")
async def test_stalled_readers_hold_no_events_and_delay_nobody(tmp_path: Path, stalls: Stalls) -> None:
    async with running_node(tmp_path, SETTINGS) as node:
        data = await fill(node, 2, 2_000_000)
    # Restart, so that the events are no longer cached in memory. Each reader then loads its own copy from SQLite.
    async with running_node(tmp_path, SETTINGS) as node, AsyncExitStack() as stack:
        for number in range(4):
            await subscribe(node, f"jobs{number}")
        tracemalloc.start()
        for number in range(4):
            for path in (STREAM, ALL, f"/v1/subscriptions/jobs{number}/events"):
                await stack.enter_async_context(asked(node, path))
        await stalls.reach(12)
        assert tracemalloc.get_traced_memory()[0] < 4_000_000
        async with asked(node, STREAM) as sock:
            assert [event["data"] for event in await events_of(sock, 2)] == data


@pytest.mark.parametrize("path", [STREAM, ALL, PUSH])
async def test_an_event_that_is_deleted_while_half_sent_ends_the_connection(
    tmp_path: Path, stalls: Stalls, path: str
) -> None:
    """If the connection stayed open, the client would get half of the deleted event and part of another."""
    async with running_node(tmp_path, SETTINGS) as node:
        await fill(node, 1, 2_000_000)
        await subscribe(node, "jobs")
        async with asked(node, path) as sock:
            await stalls.reach(1)
            assert (await node.call("DELETE", f"{STREAM}?force=true")).status == 204
            await fill(node, 1, 2_000_000)
            assert await events_of(sock, 1) == []


async def test_events_wait_for_a_stalled_reader_only_briefly(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(live_writer, "HOLD_S", 0.3)
    async with node_and_budget(tmp_path, SETTINGS) as (node, budget):
        await fill(node, 1, 3_000_000)
        await eventually(lambda: budget.used, equal_to(0))
        async with asked(node, STREAM):
            await eventually(lambda: 3_000_000 < budget.used < 3_100_000)
            await eventually(lambda: budget.used, equal_to(0))


@pytest.mark.usefixtures("traced")
async def test_a_pull_whose_client_leaves_frees_its_response_without_a_garbage_collection(
    tmp_path: Path,
) -> None:
    async with running_node(tmp_path, SETTINGS | {"limits.event_bytes": 9_000_000}) as node:
        await fill(node, 1, 8_000_000)
        await subscribe(node, "jobs")
        gc.disable()
        tracemalloc.start()
        async with node.session.post(
            f"{node.url}/v1/subscriptions/jobs/pull", json={"count": 10_000}
        ) as response:
            assert (response.content_length or 0) > 8_000_000
            response.close()
        await eventually(lambda: tracemalloc.get_traced_memory()[0] < 4_000_000)


async def test_a_follower_limits_the_number_of_stalled_responses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(leader_proxy, "STALLED_BYTES", 40_000_000)
    monkeypatch.setattr(leader_proxy, "STALLED_AFTER_S", 0.05)
    async with in_process_cluster(tmp_path, monkeypatch) as cluster, AsyncExitStack() as stack:
        leader = await cluster.grow(2)
        for _ in range(8):
            await fill(leader.http, 1, 100_000)
        sockets = []
        for name in ("one", "two"):
            await subscribe(leader.http, name)
            path = f"/v1/subscriptions/{name}/events"
            sockets.append(await stack.enter_async_context(asked(cluster.up["n2"].http, path)))
        await eventually(lambda: caplog.text, containing("does not read its response"))
        counts = sorted([len(await events_of(sock, 8)) for sock in sockets])
        assert counts[0] < counts[1] == 8
