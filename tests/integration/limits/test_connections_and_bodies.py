"""Tests that slow clients, too many clients, large bodies and invalid HTTP cannot hang the node or store anything."""

from __future__ import annotations

import asyncio
import time
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from aiohttp import web

from shoal.http.protocol.connections import Connection, Connections
from tests.support.fixtures.http_node import HttpNode, running_node

pytestmark = pytest.mark.asyncio(loop_scope="module")

DEADLINES = {"http.header_timeout_ms": 150, "http.body_timeout_ms": 150}
HEAD = b"POST /v1/streams/s HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
EVENT = b'[{"event_type":"t","data":1}]'


async def nothing_stored(node: HttpNode) -> bool:
    """Whether the store is still empty and the node still responds."""
    reply = await node.call("GET", "/v1/events")
    return reply.status == 200 and reply.json["head"] == 0


@pytest.mark.parametrize(
    "sent",
    [b"", b"G", b"GET /livez HTTP/1.1\r\nHost: localhost\r\n", HEAD + b"X: 1\r\n", b"\r\n\r\n"],
)
async def test_headers_that_do_not_arrive_in_time_close_the_connection(tmp_path: Path, sent: bytes) -> None:
    async with running_node(tmp_path, DEADLINES) as node:
        began = time.monotonic()
        assert await asyncio.wait_for(node.raw(sent), 5) == b""
        assert time.monotonic() - began >= 0.1
        assert await nothing_stored(node)


async def test_headers_sent_byte_by_byte_have_one_deadline(tmp_path: Path) -> None:
    """Each byte arrives in time, but the headers as a whole take too long."""
    async with running_node(tmp_path, DEADLINES) as node:
        reader, writer = await asyncio.open_connection(*node.address)
        closed = asyncio.create_task(reader.read())
        # These are valid but unfinished headers, so only the deadline can close the connection before the last byte.
        for byte in HEAD + b"X-Slow: " + b"x" * 100:
            writer.write(bytes((byte,)))
            done, _ = await asyncio.wait({closed}, timeout=0.01)
            if done:
                break
        assert closed.done()
        writer.close()


async def test_a_second_request_has_its_own_deadline(tmp_path: Path) -> None:
    """The header timeout starts when a request begins, so a connection may stay idle for longer between requests."""
    async with running_node(tmp_path, DEADLINES) as node:
        reader, writer = await asyncio.open_connection(*node.address)
        for _ in range(2):
            writer.write(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert b" 200 " in await reader.readuntil(b'"alive"}')
            closing = asyncio.create_task(reader.read(1))
            assert not (await asyncio.wait({closing}, timeout=0.3))[0]
            closing.cancel()
            await asyncio.wait({closing})
        writer.write(b"GET /livez HT")
        assert await asyncio.wait_for(reader.read(), 5) == b""
        writer.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    "sent",
    [
        HEAD + b"Content-Length: 100\r\n\r\n" + EVENT,
        HEAD + b"Content-Length: 29\r\n\r\n" + EVENT[:-1],
        HEAD + b"Transfer-Encoding: chunked\r\n\r\n" + b"5\r\n[{",
        HEAD + b"Transfer-Encoding: chunked\r\n\r\n" + b"1d\r\n" + EVENT + b"\r\n",
    ],
)
async def test_a_half_sent_body_times_out_and_nothing_is_stored(tmp_path: Path, sent: bytes) -> None:
    async with running_node(tmp_path, DEADLINES) as node:
        raw_response = await asyncio.wait_for(node.raw(sent), 10)
        assert b" 408 " in raw_response.splitlines()[0]
        assert b"invalid-request" in raw_response
        assert await nothing_stored(node)


async def test_a_client_that_disconnects_in_the_middle_of_its_body_stores_nothing(tmp_path: Path) -> None:
    async with running_node(tmp_path) as node:
        _, writer = await asyncio.open_connection(*node.address)
        writer.write(HEAD + b"Content-Length: 29\r\n\r\n" + EVENT[:-1])
        await writer.drain()
        writer.transport.abort()
        assert await nothing_stored(node)


@pytest.mark.sampled
@pytest.mark.parametrize(
    "sent",
    [
        b"nonsense\r\n\r\n",
        b"GET / HTTP/9.9\r\n\r\n",
        b"GET /livez HTTP/1.1\r\nbad header\r\n\r\n",
        b"GET /livez HTTP/1.1\r\nHost: localhost\r\nX: " + b"y" * 9000 + b"\r\n\r\n",
        b"GET /" + b"y" * 20_000 + b" HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"GET /livez HTTP/1.1\r\nHost: localhost\r\n" + b"X: y\r\n" * 200 + b"\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc",
        HEAD + b"Content-Length: x\r\n\r\n",
        HEAD + b"Content-Length: 3\r\nContent-Length: 4\r\n\r\nabc",
        HEAD + b"Content-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    ],
)
async def test_invalid_http_gets_a_problem_document_and_is_closed(tmp_path: Path, sent: bytes) -> None:
    async with running_node(tmp_path) as node:
        raw_response = await asyncio.wait_for(node.raw(sent), 5)
        assert raw_response.startswith((b"HTTP/1.1 400 ", b"HTTP/1.0 400 "))
        assert b"application/problem+json" in raw_response
        assert await nothing_stored(node)


async def test_a_body_over_the_limit_is_refused_before_it_is_read(tmp_path: Path) -> None:
    """The limit applies to Content-Length or, without that header, to the bytes as they arrive."""
    async with running_node(tmp_path, {"limits.body_bytes": 1024, "limits.event_bytes": 512}) as node:
        with_length = await node.raw(HEAD + b"Content-Length: 999999999\r\n\r\n", until_closed=False)
        assert b" 413 " in with_length.splitlines()[0]
        body = b"".join(b"80\r\n" + b" " * 128 + b"\r\n" for _ in range(20))
        chunked = await node.raw(
            HEAD + b"Transfer-Encoding: chunked\r\n\r\n" + body + b"0\r\n\r\n", until_closed=False
        )
        assert b" 413 " in chunked.splitlines()[0]
        exact = EVENT + b" " * (1024 - len(EVENT))
        assert (await node.call("POST", "/v1/streams/s", exact + b" ")).code == "body-too-large"
        assert (await node.call("POST", "/v1/streams/s", exact)).status == 201


@pytest.mark.parametrize(
    ("limit", "value", "events"),
    [
        ("limits.events_per_append", 2, [1, 2, 3]),
        ("limits.event_bytes", 10, ["x" * 20]),
    ],
)
async def test_events_over_a_limit_are_413(
    tmp_path: Path, limit: str, value: int, events: list[object]
) -> None:
    async with running_node(tmp_path, {limit: value}) as node:
        reply = await node.append("s", *events)
        assert (reply.status, reply.code) == (413, "body-too-large")
        assert await nothing_stored(node)


async def test_a_body_without_a_length_is_cut_off_while_it_arrives(tmp_path: Path) -> None:
    """The client never finishes the body, so the node must refuse it as soon as it exceeds the size limit."""
    async with running_node(tmp_path, {"limits.body_bytes": 1024, "limits.event_bytes": 512}) as node:
        reader, writer = await asyncio.open_connection(*node.address)
        writer.write(HEAD + b"Expect: 100-continue\r\nTransfer-Encoding: chunked\r\n\r\n")
        assert b" 100 " in await reader.readuntil(b"\r\n\r\n")
        writer.write((b"80\r\n" + b" " * 128 + b"\r\n") * 9)
        raw_response = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), 5)
        assert b" 413 " in raw_response.splitlines()[0]
        writer.close()
        assert await nothing_stored(node)


async def test_expect_100_continue_is_supported(tmp_path: Path) -> None:
    """Clients such as curl send this header with large bodies."""
    async with running_node(tmp_path, {"limits.body_bytes": 1024, "limits.event_bytes": 512}) as node:
        reader, writer = await asyncio.open_connection(*node.address)
        writer.write(HEAD + b"Expect: 100-continue\r\nContent-Length: 29\r\n\r\n")
        assert b" 100 " in await reader.readuntil(b"\r\n\r\n")
        writer.write(EVENT)
        assert b" 201 " in await reader.readuntil(b"\r\n\r\n")
        writer.close()
        refused = HEAD + b"Expect: 100-continue\r\nContent-Length: 99999\r\n\r\n"
        assert b" 413 " in (await node.raw(refused, until_closed=False)).splitlines()[0]


async def test_connections_over_the_limit_get_503(tmp_path: Path) -> None:
    """A connection over the limit gets a 503 and is closed. Once another one closes, there is room again."""
    async with running_node(tmp_path, {"http.max_connections": 3}) as node, AsyncExitStack() as held:
        connections = [await asyncio.open_connection(*node.address) for _ in range(3)]
        for _, writer in connections:
            held.callback(writer.close)
        for reader, writer in connections:
            writer.write(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
            await reader.readuntil(b'"alive"}')
        reader, writer = await asyncio.open_connection(*node.address)
        raw_response = await asyncio.wait_for(reader.read(), 5)
        writer.close()
        assert raw_response.startswith(b"HTTP/1.1 503 ")
        assert b'"code":"unavailable"' in raw_response
        connections[0][1].close()
        await connections[0][1].wait_closed()
        assert b" 200 " in await node.raw(
            b"GET /livez HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
        )


class Watched(Connections):
    """Sets an event when a connection has closed."""

    gone: asyncio.Event

    def connection_lost(self, handler: web.RequestHandler, exc: BaseException | None = None) -> None:
        super().connection_lost(handler, exc)
        self.gone.set()


@pytest.mark.sampled
@pytest.mark.parametrize("live", [False, True])
@pytest.mark.parametrize("before", [b"", b"GET /live HTTP/1.1\r\nHost: localhost\r\n\r\n"])
async def test_an_unread_response_is_aborted_unless_it_is_a_live_tail(live: bool, before: bytes) -> None:
    """The node aborts a response that the client stops reading, so that the response does not stay in memory.

    A live tail is exempt. The exemption does not carry over to later responses on the same connection.
    """

    async def respond(request: web.BaseRequest) -> web.StreamResponse:
        size = 1 if request.path == "/live" else 30_000_000
        if not live and size > 1:
            return web.Response(body=b"x" * size)
        assert isinstance(request.protocol, Connection)
        request.protocol.set_live()
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(b"x" * size)
        return response

    connections = Watched(respond, limit=5, header_timeout_s=10, stall_s=0.05)
    connections.gone = asyncio.Event()
    server = await asyncio.get_running_loop().create_server(connections, "127.0.0.1", 0)
    _, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
    writer.write(before + b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
    given_up = asyncio.create_task(connections.gone.wait())
    done, _ = await asyncio.wait({given_up}, timeout=0.5 if live else 5)
    assert bool(done) is not live
    writer.transport.abort()
    await given_up
    server.close()
