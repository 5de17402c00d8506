"""Tests for the live event feed, which is sent as server-sent events."""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from shoal.server.shoald import Shoald
from tests.support.fixtures.http_node import HttpNode, configured, running_node

pytestmark = pytest.mark.asyncio(loop_scope="module")
SSE = {"Accept": "text/event-stream"}


class Tail:
    """Reads a live response of server-sent events, one event at a time."""

    def __init__(self, response: aiohttp.ClientResponse) -> None:
        self.response = response

    async def block(self) -> dict[str, Any]:
        """Read the next server-sent event, and return its fields. An SSE comment has the key ""."""
        lines = (await self.response.content.readuntil(b"\n\n")).decode().splitlines()
        fields = dict(line.split(":", 1) for line in lines if line)
        return {name: value.strip() for name, value in fields.items()}

    async def data(self) -> Any:
        """The payload of the next event."""
        return json.loads((await self.block())["data"])["data"]


@asynccontextmanager
async def tail(node: HttpNode, path: str, headers: dict[str, str] | None = None) -> AsyncIterator[Tail]:
    async with node.session.get(node.url + path, headers=SSE | (headers or {})) as response:
        assert response.status == 200, await response.text()
        assert response.content_type == "text/event-stream"
        yield Tail(response)


async def test_a_tail_catches_up_reports_it_once_and_continues_live(tmp_path: Path) -> None:
    async with running_node(tmp_path) as node:
        await node.append("a", 1)
        await node.append("b", 2)
        async with tail(node, "/v1/events") as events:
            first = await events.block()
            assert first["id"] == "1"
            assert json.loads(first["data"])["stream_id"] == "a"
            assert await events.data() == 2
            caught_up = await events.block()
            assert (caught_up["event"], caught_up["id"]) == ("caught-up", "2")
            assert json.loads(caught_up["data"]) == {"position": 2}
            await node.append("a", 3, 4)
            assert [await events.data(), await events.data()] == [3, 4]


async def test_a_tail_resumes_after_the_last_event_id(tmp_path: Path) -> None:
    async with running_node(tmp_path) as node:
        await node.append("a", *range(1, 6))
        async with tail(node, "/v1/events?after=1", {"Last-Event-ID": "3"}) as events:
            assert [await events.data(), await events.data()] == [4, 5]
        async with tail(node, "/v1/events?after=4") as events:
            assert await events.data() == 5
        async with tail(node, "/v1/streams/a?from=1", {"Last-Event-ID": "4"}) as events:
            assert await events.data() == 5


async def test_a_tail_of_a_stream_has_only_its_events(tmp_path: Path) -> None:
    """The tail starts at the requested version, and waits for a stream that does not exist yet."""
    async with running_node(tmp_path) as node:
        await node.append("a", 0, 1, 2)
        await node.append("b", 9)
        async with tail(node, "/v1/streams/a?from=1") as events:
            assert [await events.data(), await events.data()] == [1, 2]
            assert (await events.block())["event"] == "caught-up"
            await node.append("b", 9)
            await node.append("a", 3)
            assert await events.data() == 3
        async with tail(node, "/v1/streams/a?from=6") as events:
            assert (await events.block())["event"] == "caught-up"
            await node.append("a", 4, 5, 6)
            assert await events.data() == 6
        async with tail(node, "/v1/streams/new") as events:
            assert (await events.block())["event"] == "caught-up"
            await node.append("new", 7)
            assert await events.data() == 7


async def test_a_tail_filters_by_event_type(tmp_path: Path) -> None:
    async with running_node(tmp_path) as node:
        await node.append("a", {"event_type": "x", "data": 1}, {"event_type": "y", "data": 2})
        async with tail(node, "/v1/events?types=y") as events:
            assert await events.data() == 2
            assert (await events.block())["id"] == "2"


async def test_line_breaks_inside_a_payload_do_not_break_the_stream(tmp_path: Path) -> None:
    async with running_node(tmp_path) as node:
        body = b'[{"event_type":"t","data":{"a":\n\n1},"metadata":{\r\n"b":2}}]'
        assert (await node.call("POST", "/v1/streams/a", body)).status == 201
        async with tail(node, "/v1/events") as events:
            assert await events.data() == {"a": 1}


async def test_an_idle_tail_sends_heartbeat_comments(tmp_path: Path) -> None:
    async with (
        running_node(tmp_path, {"http.heartbeat_ms": 20}) as node,
        tail(node, "/v1/events") as events,
    ):
        assert (await events.block())["event"] == "caught-up"
        # No blank line follows a heartbeat, because some clients would treat a blank line as a message.
        for _ in range(2):
            assert await events.response.content.readline() == b": still here\n"
        await node.append("s", 1)
        assert await events.data() == 1


@pytest.mark.parametrize(
    ("path", "headers"),
    [
        ("/v1/events?direction=backward", {}),
        ("/v1/events?limit=5", {}),
        ("/v1/streams/a?direction=backward", {}),
        ("/v1/events", {"Last-Event-ID": "x"}),
        ("/v1/events", {"Last-Event-ID": "-1"}),
        ("/v1/events", {"Last-Event-ID": "9007199254740992"}),
    ],
)
async def test_invalid_tail_parameters_are_refused(
    server: HttpNode, path: str, headers: dict[str, str]
) -> None:
    reply = await server.call("GET", path, headers=SSE | headers)
    assert (reply.status, reply.code) == (400, "invalid-request")


@pytest.mark.slow
async def test_a_stalled_reader_loses_nothing(tmp_path: Path) -> None:
    """More events are appended than the buffers hold. When the reader continues, it gets every event in order."""
    async with running_node(tmp_path) as node:
        stalled = socket.create_connection(node.address)
        stalled.sendall(b"GET /v1/events HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n")
        filler = "x" * 20_000
        for batch in range(40):
            reply = await node.append("a", *([batch * 25 + each, filler] for each in range(25)))
            assert reply.status == 201
        stalled.setblocking(False)
        reader, writer = await asyncio.open_connection(sock=stalled)
        numbers: list[int] = []
        while len(numbers) < 1000:
            line = await reader.readuntil(b"\n")
            if line.startswith(b'data: {"stream_id'):
                numbers.append(json.loads(line.removeprefix(b"data: "))["data"][0])
        writer.close()
        await writer.wait_closed()
    assert numbers == list(range(1000))


async def test_a_closing_node_ends_its_tails_cleanly(tmp_path: Path) -> None:
    """The response ends normally, so that a client reconnects instead of reporting an error."""
    async with aiohttp.ClientSession() as session:
        async with Shoald(configured(tmp_path)) as shoald:
            response = await session.get(f"{shoald.urls[0]}/v1/events", headers=SSE)
            await response.content.readuntil(b"caught-up")
        rest = await response.content.read()
        assert rest.endswith(b"\n\n")
