"""Tests that the fast path for common appends behaves exactly like the ordinary HTTP handler."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import http_parser, web, web_protocol

from shoal.http import service
from shoal.http.protocol import connections
from shoal.http.protocol.connections import Connections, Shortcut
from shoal.http.routes.store import append
from shoal.server.shoald import Shoald
from tests.support.fixtures import tokens
from tests.support.fixtures.http_node import HttpNode, configured, running_node
from tests.support.shortcut import disable_shortcut
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio(loop_scope="module")

EVENT = b'[{"event_type":"t","data":1}]'
WITH_ID = b'[{"event_type":"t","data":1,"event_id":"a"}]'
JSON = "Host: localhost\r\nContent-Type: application/json\r\n"
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"

CASES = [
    # Each case: request path, headers, body, expected status, and whether the append fast path reads the body.
    ("s?expected_version=-1", JSON, EVENT, 201, True),
    ("s?expected_version=-1", JSON, EVENT, 409, True),
    ("s", JSON, WITH_ID, 201, True),
    ("s", JSON, WITH_ID, 200, True),
    ("s?skip_known=true", JSON, WITH_ID, 200, True),
    ("s", JSON, b"[]", 200, True),
    ("s", JSON, b'{"events":%b,"expected_version":1}' % EVENT, 201, True),
    ("s?expected_version=2", JSON, b'{"events":%b,"expected_version":2}' % EVENT, 400, True),
    ("a%2Fb%C3%A4", JSON, EVENT, 201, True),
    ("$system", JSON, EVENT, 400, True),
    ("s", JSON, b'[{"event_type":"t","data":{"a":1,"a":2}}]', 400, True),
    ("s", JSON, b"", 400, True),
    ("s", JSON, b'[{"event_type":"t","data":"%b"}]' % (b"x" * 4_096), 413, True),
    ("s", JSON, b"[%b]" % b",".join([EVENT[1:-1]] * 4), 413, True),
    ("s", JSON, b'[{"event_type":"t","data":%b}]' % (b"[" * 65 + b"]" * 65), 400, True),
    ("s" * 2_000, JSON, EVENT, 400, False),
    ("s?expected_version=x", JSON, EVENT, 400, False),
    ("%zz", JSON, EVENT, 400, False),
    ("s", JSON + 'If-Match: "0"\r\n', EVENT, 412, False),
    ("s", JSON + "Idempotency-Key: k\r\n", EVENT, 400, False),
    ("s", JSON + "Content-Encoding: gzip\r\n", EVENT, 415, False),
    ("s", JSON + "Accept: text/html\r\n", EVENT, 406, False),
    ("s", JSON + "Accept: application/cbor\r\n", EVENT, 201, False),
    ("s", JSON + "Origin: http://other.example\r\n", EVENT, 403, False),
    ("s", JSON + "Shoal-History: other\r\n", EVENT, 409, False),
    ("s", JSON + "Shoal-History: {history}\r\n", EVENT, 201, True),
    ("s", JSON + "Shoal-History: {history}\r\nshoal-history: other\r\n", EVENT, 400, False),
    ("s", JSON.replace("localhost", "other.example"), EVENT, 403, False),
    ("s", "Host: localhost\r\n", EVENT, 415, False),
    ("s", JSON.replace("json", "cbor"), EVENT, 400, False),
    ("s", JSON, EVENT + b" " * 20_000, 413, False),
]


def post(target: str, headers: str = JSON, body: bytes = EVENT) -> bytes:
    return (
        f"POST /v1/streams/{target} HTTP/1.1\r\n{headers}Content-Length: {len(body)}\r\n\r\n".encode() + body
    )


class Client:
    """One keep-alive connection."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    async def response(self) -> tuple[list[bytes], bytes]:
        """Return the next response's status and header lines, except Date, and the response's body."""
        head = await self.reader.readuntil(b"\r\n\r\n")
        length = re.findall(rb"Content-Length: (\d+)", head)[0]
        lines = [line for line in head.split(b"\r\n") if not line.startswith(b"Date: ")]
        return lines, await self.reader.readexactly(int(length))

    async def ask(self, request: bytes) -> tuple[list[bytes], bytes]:
        self.writer.write(request)
        return await self.response()


@asynccontextmanager
async def connected(address: tuple[str, int]) -> AsyncIterator[Client]:
    reader, writer = await asyncio.open_connection(*address)
    try:
        async with asyncio.timeout(60):
            yield Client(reader, writer)
    finally:
        writer.transport.abort()


@pytest.fixture
def direct(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Records the body of each request that the append fast path handles."""
    bodies: list[bytes] = []
    real = append.append_json

    async def noting(*arguments: Any) -> bytes:
        bodies.append(arguments[-1])
        return await real(*arguments)

    monkeypatch.setattr(append, "append_json", noting)
    return bodies


async def transcript(node: HttpNode, direct: list[bytes], *, unusual: bool) -> list[object]:
    """Send all `CASES` on one connection. Return the responses, followed by the node's counter metrics."""
    history = (await node.call("GET", "/v1/events")).headers["Shoal-History"]
    seen: list[object] = []
    async with connected(node.address) as client:
        for target, headers, body, status, is_usual in CASES:
            direct.clear()
            sent = headers.format(history=history) + ("X-Unusual: 1\r\n" if unusual else "")
            lines, content = await client.ask(post(target, sent, body))
            assert int(lines[0].split()[1]) == status, (target, headers, content)
            assert direct == ([body] if is_usual and not unusual else []), (target, headers)
            seen.append(repr((lines, content)).replace(history, "HISTORY"))
    metrics = (await node.call("GET", "/metrics")).body.decode()
    counters = re.findall(r"(?m)^shoal_(?:http_answers|appends|append_errors|conflicts)_total.*", metrics)
    assert len(counters) > 4
    return seen + counters


@pytest.mark.slow
async def test_both_paths_give_the_same_responses_and_counters(tmp_path: Path, direct: list[bytes]) -> None:
    limits = {"limits.body_bytes": 16_384, "limits.event_bytes": 4_096, "limits.events_per_append": 3}
    async with running_node(tmp_path / "short", limits) as node:
        short = await transcript(node, direct, unusual=False)
    async with running_node(tmp_path / "ordinary", limits) as node:
        assert await transcript(node, direct, unusual=True) == short


@pytest.mark.parametrize("extra_header", ["", "X-Unusual: 1\r\n"], ids=["shortcut", "ordinary"])
async def test_the_token_is_checked_for_each_append_of_a_connection(
    tmp_path: Path, extra_header: str
) -> None:
    """The first append caches the route. Later appends that use the cached route must still be authorised."""
    cases = [
        (await tokens.add(tmp_path, "append", streams=["s"]), 201),
        (await tokens.add(tmp_path, "append", streams=["other"]), 403),
        (await tokens.add(tmp_path, "read"), 403),
        ("shoal_unknown", 401),
        (None, 401),
    ]
    async with running_node(tmp_path) as node, connected(node.address) as client:
        for token, status in cases:
            authorization = "" if token is None else f"Authorization: Bearer {token}\r\n"
            lines, _ = await client.ask(post("s", JSON + authorization + extra_header))
            assert int(lines[0].split()[1]) == status


@pytest.mark.parametrize("extra_header", ["", "X-Unusual: 1\r\n"], ids=["shortcut", "ordinary"])
async def test_an_append_to_an_unescaped_stream_id_is_acknowledged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, extra_header: str
) -> None:
    """Aiohttp's pure-Python parser accepts raw UTF-8 in a path, which the response must then put in `Location`."""
    monkeypatch.setattr(web_protocol, "HttpRequestParser", http_parser.HttpRequestParserPy)
    async with running_node(tmp_path) as node, connected(node.address) as client:
        lines, body = await client.ask(post("küche", JSON + extra_header))
    assert (lines[0], json.loads(body)["stream_id"]) == (b"HTTP/1.1 201 Created", "küche")


@pytest.mark.slow
async def test_responses_keep_their_order_however_the_requests_arrive(tmp_path: Path) -> None:
    """Sends more requests than aiohttp's queue holds, so the connection stalls if queued requests are miscounted."""
    async with running_node(tmp_path) as node, connected(node.address) as client:
        bodies = [(await client.ask(post("s")))[1] for _ in range(40)]
        client.writer.write((post("s") + post("s", JSON + "X-Unusual: 1\r\n")) * 25)
        bodies += [(await client.response())[1] for _ in range(50)]
        client.writer.write(post("s", JSON + "Expect: 100-continue\r\n", EVENT).removesuffix(EVENT))
        assert b" 100 " in await client.reader.readuntil(b"\r\n\r\n")
        bodies += [(await client.ask(request))[1] for request in (EVENT, post("s"))]
        assert [json.loads(body)["version"] for body in bodies] == list(range(92))
        assert b" 400 " in (await client.ask(b"not HTTP\r\n\r\n"))[0][0]
        assert await client.reader.read() == b""


async def test_a_bug_after_the_append_is_reported_and_the_append_is_not_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with running_node(tmp_path) as node, connected(node.address) as client:
        monkeypatch.setattr(append, "_encode", None)
        lines, body = await client.ask(post("s"))
        assert b" 500 " in lines[0]
        assert json.loads(body)["outcome"] == "unknown"
        assert "TypeError" in caplog.text
        assert (await node.call("GET", "/v1/events")).json["head"] == 1


async def test_tests_can_disable_the_shortcut(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, direct: list[bytes]
) -> None:
    async with running_node(tmp_path) as node:
        assert (await node.append("a", 1)).status == 201
        assert len(direct) == 1
        disable_shortcut(monkeypatch)
        assert (await node.append("a", 2)).status == 201
        assert len(direct) == 1


async def test_the_cache_of_paths_is_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "_CACHED_PATHS", 3)
    async with Shoald(configured(tmp_path)) as shoald, aiohttp.ClientSession() as session:
        node = HttpNode(shoald.urls[0], session)
        for stream_id in ("a", "b", "c", "d", "e" * 300):
            assert (await node.append(stream_id, 1)).status == 201
        assert list(shoald._service._route_cache) == [("POST", "/v1/streams/d")]


@asynccontextmanager
async def serving(shortcut: Shortcut) -> AsyncIterator[tuple[Connections, Client]]:
    async def refuse(_request: web.BaseRequest) -> web.StreamResponse:
        return web.Response(status=404)

    server = Connections(refuse, limit=9, header_timeout_s=60, stall_s=0.05, shortcut=shortcut)
    listener = await asyncio.get_running_loop().create_server(server, "127.0.0.1", 0)
    try:
        async with connected(listener.sockets[0].getsockname()) as client:
            yield server, client
    finally:
        listener.close()
        await server.drain(0)


async def test_a_shutdown_waits_for_the_shortcut_and_announces_the_end_of_the_connection() -> None:
    entered, release = asyncio.Event(), asyncio.Event()

    async def slow(*_request: object) -> bytes:
        entered.set()
        await release.wait()
        return OK

    async with serving(slow) as (server, client):
        client.writer.write(post("s"))
        await entered.wait()
        draining = asyncio.create_task(server.drain(60))
        await asyncio.sleep(0)
        release.set()
        assert b"Connection: close" in (await client.response())[0]
        assert await client.reader.read() == b""
        await draining


async def test_an_idle_connection_is_closed_after_a_shortcut(monkeypatch: pytest.MonkeyPatch) -> None:
    async def at_once(*_request: object) -> bytes:
        return OK

    monkeypatch.setitem(connections._SETTINGS, "keepalive_timeout", 0.3)
    async with serving(at_once) as (_, client):
        await client.ask(post("s"))
        assert await client.reader.read() == b""


@pytest.mark.slow
async def test_a_connection_in_use_outlives_the_idle_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    async def slow(*_request: object) -> bytes:
        await asyncio.sleep(delays.pop())
        return OK

    delays = [0, 0.6, 0]
    monkeypatch.setitem(connections._SETTINGS, "keepalive_timeout", 0.5)
    async with serving(slow) as (_, client):
        while delays:
            assert b" 200 " in (await client.ask(post("s")))[0][0]
        assert await client.reader.read() == b""


async def test_a_client_that_does_not_read_gets_no_further_responses() -> None:
    responses = 0

    async def large(*_request: object) -> bytes:
        nonlocal responses
        responses += 1
        return OK + bytes(16 * 1024 * 1024)

    async with serving(large) as (server, client):
        client.writer.write(post("s") * 3)
        await eventually(lambda: responses and (not server.open))
        assert responses == 1
