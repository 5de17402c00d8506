"""Tests that requests on a reused connection handle unusual responses, closed connections and cancellation.

A call never receives the response to another request.
"""

from __future__ import annotations

import asyncio
import gzip
import json
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import aiohttp
import pytest

from shoal.client import RetryPolicy
from shoal.client.http_messages import HttpRequest
from shoal.client.http_request import HttpExchange
from shoal.errors import BodyTooLarge, OutcomeUnknown, ShuttingDown, TooBusy
from shoal.system.aiohttp_pairing import paired_session
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fakes.tcp_server import tcp_server
from tests.support.fixtures.clients import Clients
from tests.support.waiting import equal_to, eventually

CLOSE = b""
"""A marker in a scripted response that makes the fake server close the connection."""
ECHO = b"Shoal-Request-Id: \0\r\n"
"""The fake server replaces the zero byte with the id of the request."""
ONCE = RetryPolicy(attempts=1)


def document(version: int, padding: int = 0) -> bytes:
    return json.dumps({"stream_id": "s", "first_version": 0, "version": version}).encode() + b" " * padding


def response(body: bytes, headers: bytes = b"", status: bytes = b"201 Created") -> bytes:
    return b"HTTP/1.1 %b\r\n%bContent-Length: %d\r\n\r\n%b" % (status, ECHO + headers, len(body), body)


def stored(version: int) -> bytes:
    return response(document(version), b"Shoal-Node: a\r\nShoal-Role: leader\r\n")


def id_of(request: bytes) -> bytes:
    return re.findall(rb"Shoal-Request-Id: (\w+)", request)[0]


def answering(request: bytes, part: bytes) -> bytes:
    return part.replace(b"\0", id_of(request), 1)


class RawNode:
    """A fake HTTP server. Each POST takes the next list from `script`, and sends its byte strings as the response.

    An empty list leaves the request without a response.
    """

    def __init__(self, script: list[list[bytes]]) -> None:
        self.script = script
        self.url = ""
        self.requests: list[bytes] = []
        self.writers: list[asyncio.StreamWriter] = []
        """The connection of each request."""

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while first := await reader.read(1):
            head = first + await reader.readuntil(b"\r\n\r\n")
            length = re.search(rb"Content-Length: (\d+)", head)
            if length is None:
                writer.write(answering(head, response(b"", b"Connection: close\r\n", b"404 Not Found")))
                return
            self.requests.append(head + await reader.readexactly(int(length[1])))
            self.writers.append(writer)
            for part in self.script.pop(0):
                if part == CLOSE:
                    return
                writer.write(answering(head, part))
                await asyncio.sleep(0)


@asynccontextmanager
async def raw_node(*script: list[bytes]) -> AsyncIterator[RawNode]:
    node = RawNode(list(script))
    async with tcp_server(node.serve) as port:
        node.url = f"http://127.0.0.1:{port}"
        yield node


@pytest.fixture
async def clients():
    made = Clients()
    yield made
    await made.close()


async def append(store) -> int:
    return (await store.streams.append("s", ANY_VERSION, [NewEvent("happened", {})])).version


CHUNKED = b"HTTP/1.1 201 Created\r\n%bTransfer-Encoding: chunked\r\n\r\n" % ECHO
ODD = {
    "byte by byte": ([bytes([byte]) for byte in stored(1)], True),
    "interim": ([b"HTTP/1.1 100 Continue\r\n\r\n", b"HTTP/1.1 103 Early Hints\r\n\r\n" + stored(1)], True),
    "chunked": ([CHUNKED, b"%x\r\n%b\r\n" % (len(document(1)), document(1)), b"0\r\nA: b\r\n\r\n"], True),
    "large": ([response(document(1, 2**21))], True),
    "compressed": ([response(gzip.compress(document(1, 2**21)), b"Content-Encoding: gzip\r\n")], True),
    "announces the close": ([response(document(1), b"Connection: close\r\n")], False),
    "HTTP/1.0": ([stored(1).replace(b"1.1", b"1.0")], False),
    "ends with the connection": ([b"HTTP/1.1 201 Created\r\n%b\r\n" % ECHO, document(1), CLOSE], False),
    "two responses": ([stored(1) + stored(7).replace(ECHO, b"")], False),
}


@pytest.mark.parametrize("name", ODD)
async def test_an_unusual_response_is_understood_and_does_not_disturb_the_next(clients, name):
    parts, reusable = ODD[name]
    async with raw_node([stored(0)], parts, [stored(2)]) as node:
        store = clients.connect(node.url, retry=ONCE)
        assert [await append(store) for _ in range(3)] == [0, 1, 2]
        assert node.writers[0] is node.writers[1]
        assert (node.writers[1] is node.writers[2]) == reusable


BROKEN = {
    "closed": [CLOSE],
    "half a head": [stored(1)[:20], CLOSE],
    "half a body": [stored(1)[:-3], CLOSE],
    "half of the chunks": [CHUNKED, b"1\r\n{\r\n", CLOSE],
    "bad compression": [response(document(1), b"Content-Encoding: gzip\r\n")],
    "not HTTP": [b"SSH-2.0-OpenSSH\r\n\r\n"],
}


@pytest.mark.parametrize("name", BROKEN)
async def test_a_broken_response_leaves_the_outcome_unknown(clients, name):
    async with raw_node([stored(0)], BROKEN[name], [stored(2)]) as node:
        store = clients.connect(node.url, retry=ONCE)
        await append(store)
        with pytest.raises(OutcomeUnknown, match="no response from"):
            await append(store)
        assert await append(store) == 2


async def test_an_append_is_repeated_with_the_same_ids_if_the_connection_was_stale(clients):
    async with raw_node([stored(0)], [CLOSE], [stored(1)]) as node:
        store = clients.connect(node.url)
        assert [await append(store), await append(store)] == [0, 1]
        first, second = (each.replace(id_of(each), b"") for each in node.requests[1:])
        assert first == second


async def test_an_error_response_counts_as_an_attempt_and_keeps_the_connection(clients):
    busy = response(b"", b"Retry-After: 1\r\n", b"429 Too Many Requests")
    async with raw_node([stored(0)], [busy], [busy]) as node:
        store = clients.connect(node.url, retry=RetryPolicy(attempts=2))
        await append(store)
        with pytest.raises(TooBusy):
            await append(store)
        assert (len(node.requests), len(set(node.writers)), clients.pauses.ms) == (3, 1, [1000])


async def test_a_proxys_timeout_on_an_idle_connection_fails_no_append_and_shifts_no_response(clients):
    async with raw_node([stored(0)], [stored(1)], [stored(2)], [stored(3)]) as node:
        store = clients.connect(node.url)
        await append(store)
        node.writers[0].write(
            response(b"", b"Connection: close\r\n", b"408 Request Timeout").replace(ECHO, b"")
        )
        await append(store)
        assert await append(store) == len(node.requests) - 1
        assert node.writers[-1] is not node.writers[0]


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("kind", ["duplicate", "without an id", "a refusal", "surplus bytes"])
async def test_a_stray_response_does_not_answer_the_next_request(clients, kind, is_late):
    async with raw_node([stored(0)], []) as node:
        store = clients.connect(node.url, retry=ONCE)
        await append(store)
        stray = {
            "duplicate": answering(node.requests[0], stored(0)),
            "without an id": stored(0).replace(ECHO, b""),
            "a refusal": response(b"", status=b"403 Forbidden").replace(ECHO, b""),
            "surplus bytes": document(0),
        }[kind]
        if is_late:
            node.script[0] = [stray, stored(1)]
        else:
            node.script[0] = [CLOSE]
            node.writers[0].write(stray)
        with pytest.raises(OutcomeUnknown):
            await append(store)
        await eventually(node.writers[0].is_closing)


@pytest.mark.parametrize("padding", [0, 2**21])
async def test_a_connection_on_which_ids_are_not_repeated_carries_one_request(clients, padding):
    async with raw_node(*([response(document(n, padding)).replace(ECHO, b"")] for n in range(3))) as node:
        store = clients.connect(node.url, retry=ONCE)
        assert [await append(store) for _ in range(3)] == [0, 1, 2]
        assert len(set(node.writers)) == 3


async def test_the_first_response_of_a_connection_is_refused_if_it_names_another_request():
    async with raw_node([stored(0).replace(b"\0", b"0123456789abcdef")]) as node, paired_session() as session:
        with pytest.raises(aiohttp.ClientConnectionError, match="did not name this request"):
            await session.post(node.url, data=b"{}")


async def test_a_proxy_may_refuse_a_large_body_on_a_used_connection(clients):
    async with raw_node([stored(0)], [response(b"", status=b"413 Large").replace(ECHO, b"")]) as node:
        await append(store := clients.connect(node.url, retry=ONCE))
        with pytest.raises(BodyTooLarge):
            await append(store)


@pytest.mark.parametrize("parts", [[], [stored(1)[:-3]]])
async def test_cancelling_an_append_closes_its_connection(clients, parts):
    async with raw_node([stored(0)], parts, [stored(2)]) as node:
        store = clients.connect(node.url, retry=ONCE)
        await append(store)
        call = asyncio.create_task(append(store))
        await eventually(lambda: len(node.requests), equal_to(2))
        call.cancel()
        await eventually(node.writers[1].is_closing)
        assert (call.cancelled(), await append(store)) == (True, 2)


async def test_closing_the_client_ends_the_append_in_flight(clients):
    async with raw_node([stored(0)], []) as node:
        store = clients.connect(node.url, timeout_ms=600_000)
        await append(store)
        call = asyncio.create_task(append(store))
        await eventually(lambda: len(node.requests), equal_to(2))
        await store.close()
        with pytest.raises(OutcomeUnknown):
            await call
        with pytest.raises(ShuttingDown):
            await append(store)


async def test_a_slow_first_attempt_can_still_succeed_after_another_node_was_tried(clients):
    async with raw_node([stored(0)], []) as slow, raw_node([], []) as other:
        store = clients.connect(slow.url, other.url, attempt_ms=50)
        await append(store)
        call = asyncio.create_task(append(store))
        await eventually(lambda: len(slow.requests), equal_to(2))
        body = slow.requests[1].partition(b"\r\n\r\n")[2]
        await eventually(lambda: any(request.endswith(body) for request in other.requests))
        slow.writers[1].write(answering(slow.requests[1], stored(1)))
        assert (await call, len(slow.requests)) == (1, 2)
        await eventually(other.writers[-1].is_closing)


async def test_the_request_has_the_token_and_the_path_of_a_reverse_proxy(clients):
    async with raw_node([stored(0)]) as node:
        await append(clients.connect(f"{node.url}/behind/", token="secret"))
    lines = node.requests[0].decode().split("\r\n")
    assert lines[0] == "POST /behind/v1/stores/main/streams/s HTTP/1.1"
    assert {f"Host: {node.url.removeprefix('http://')}", "Authorization: Bearer secret"} <= set(lines)


@pytest.mark.parametrize(("token", "history"), [("a\r\nB: c", ""), ("a", "a\r\nB: c")])
async def test_a_line_break_in_a_header_is_never_sent(token, history):
    exchange = HttpExchange(token)
    async with raw_node([stored(0)]) as node:
        with pytest.raises(ValueError, match="header"):
            await exchange.send(node.url, HttpRequest("POST", "/", body=b"{}", history=history), 5_000, 5_000)
        await exchange.close()
    assert not node.requests
