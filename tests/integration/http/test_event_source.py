"""A browser's `EventSource` closes for good at any status but 200, so errors that pass reach it in another way."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest

from shoal.errors import Forbidden, NoQuorum
from shoal.http.protocol.context import Call
from tests.support.fixtures.http_node import running_node

BROWSER = {"Accept": "text/event-stream", "User-Agent": "Mozilla/5.0"}


@pytest.mark.parametrize(
    ("error", "headers", "status", "beginning"),
    [
        (NoQuorum, {}, 200, b"event: end\ndata: {"),
        (NoQuorum, {"Last-Event-ID": "0"}, 200, b"id: 0\nevent: end\ndata: {"),
        (NoQuorum, {"Shoal-Request-Id": "a1"}, 503, b"{"),
        (NoQuorum, {"User-Agent": "Python/3.11 aiohttp/3.14.1", "Last-Event-ID": "0"}, 503, b"{"),
        (NoQuorum, {"Accept": "application/json"}, 503, b"{"),
        (Forbidden, {}, 403, b"{"),
    ],
)
async def test_only_a_browser_gets_a_passing_error_as_an_event(
    tmp_path, monkeypatch, error, headers, status, beginning
):
    async def fail(*_):
        raise error("not now")

    async with running_node(tmp_path) as node:
        monkeypatch.setattr(Call, "wait_until_readable", fail)
        reply = await node.call("GET", "/v1/events", headers=BROWSER | headers)
    assert reply.status == status
    assert reply.body.startswith(beginning)
    assert b"not now" in reply.body


async def test_a_browser_beyond_the_limit_of_connections_gets_no_status(tmp_path, monkeypatch):
    request = b"GET /v1/events HTTP/1.1\r\nHost: 127.0.0.1\r\nAccept: text/event-stream\r\n"
    async with running_node(tmp_path, {"http.max_connections": 1}) as node:
        reader, writer = await asyncio.open_connection(*node.address)
        with closing(writer), monkeypatch.context() as patch:
            patch.setattr("shoal.http.protocol.connections._LINGER_S", 600)
            writer.write(request + b"\r\n")
            assert b" 200 " in await reader.readline()
            assert await node.raw(request + b"\r\n") == b""
            assert b" 503 " in await node.raw(request + b"Shoal-Request-Id: a\r\n\r\n")
