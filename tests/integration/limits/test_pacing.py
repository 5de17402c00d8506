"""Tests that large responses and request bodies use bounded memory, and do not delay other requests."""

from __future__ import annotations

import asyncio
import io
import json
import time
from pathlib import Path
from typing import Any

import cbor2
import pytest
from aiohttp import web

import shoal
from shoal.http.protocol.bodies import LARGE_BYTES
from shoal.http.protocol.budget import MemoryBudget, Share
from shoal.http.protocol.connections import Connection, Connections
from shoal.http.protocol.pacing import LargeResponse
from shoal.types import Limits
from tests.support.fixtures.http_node import HttpNode, Reply, running_node
from tests.support.simulation.seeds import quick_first
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio(loop_scope="module")

PAGE = 8_000_000
"""A page size that exceeds the socket buffers of both ends of a connection together."""
SMALL_PAGES = {"limits.page_bytes": PAGE}


async def send(node: HttpNode, method: str, path: str, raw: bytes, media: str = "application/json") -> Reply:
    """Sends a body of any size. aiohttp requires large bodies to be files."""
    return await node.call(method, path, headers={"Content-Type": media}, data=io.BytesIO(raw))


async def large_stream(node: HttpNode) -> None:
    """Writes a stream in which every page has the maximum size."""
    for _ in range(2):
        events = [{"event_type": "t", "data": letter * 3_900_000} for letter in "xy"]
        assert (await send(node, "POST", "/v1/streams/big", json.dumps(events).encode())).status == 201
    assert (await node.append("small", 1)).status == 201


async def ask(
    node: HttpNode, path: str, headers: bytes = b""
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Sends a request, and reads at most a few kilobytes of the response."""
    reader, writer = await asyncio.open_connection(*node.address, limit=1024)
    writer.write(
        b"GET %b HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n%b\r\n" % (path.encode(), headers)
    )
    return reader, writer


@pytest.mark.slow
async def test_a_reader_that_disconnects_releases_its_budget(tmp_path: Path) -> None:
    async with running_node(tmp_path, SMALL_PAGES) as node:
        await large_stream(node)
        for _ in range(12):
            reader, writer = await ask(node, "/v1/streams/big?limit=2")
            await asyncio.wait_for(reader.readline(), 5)
            writer.transport.abort()
        await eventually(
            lambda: node.call("GET", "/v1/streams/big?limit=2"), lambda reply: reply.status == 200
        )


async def test_a_large_response_is_written_in_parts() -> None:
    """Only a small part of a response is in the send buffer."""
    protocols: list[Connection] = []

    async def respond(request: web.BaseRequest) -> web.StreamResponse:
        assert isinstance(request.protocol, Connection)
        protocols.append(request.protocol)
        paced = LargeResponse(b"x" * 10_000_000, {})
        await paced.send(request, Share(MemoryBudget(Limits())))
        return paced

    connections = Connections(respond, limit=5, header_timeout_s=10)
    server = await asyncio.get_running_loop().create_server(connections, "127.0.0.1", 0)
    reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname(), limit=1024)
    writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
    await reader.readuntil(b"\r\n\r\n")
    transport = protocols[0].transport
    assert transport is not None
    assert 0 < transport.get_write_buffer_size() < 1_000_000
    assert len(await reader.read()) == 10_000_000
    writer.close()
    await connections.shutdown()
    server.close()


@pytest.mark.slow
async def test_a_list_of_snapshots_beyond_a_page_is_refused_with_their_versions(tmp_path: Path) -> None:
    async with running_node(tmp_path, SMALL_PAGES) as node:
        await node.append("s", 1, 2, 3)
        for version in range(3):
            body = json.dumps({"data": "x" * 3_900_000}).encode()
            assert (await send(node, "PUT", f"/v1/streams/s/snapshots/{version}", body)).status == 204
        refused = await node.call("GET", "/v1/streams/s/snapshots")
        assert (refused.status, refused.code) == (400, "invalid-request")
        assert (refused.json["versions"], refused.json["limit"]) == ([0, 1, 2], PAGE)
        # The HTTP request above was refused as too large, but the Python client still returns all the snapshots.
        async with shoal.connect(node.url) as store:
            assert [each.version for each in await store.snapshots.list("s")] == [0, 1, 2]
        assert (await node.call("GET", "/v1/streams/s/snapshots/1")).status == 200
        assert (await node.call("DELETE", "/v1/streams/s/snapshots/1")).status == 204
        listed = await node.call("GET", "/v1/streams/s/snapshots")
        assert [each["version"] for each in listed.json["snapshots"]] == [0, 2]


# --- bodies


async def longest_block(work: asyncio.Task[Any]) -> float:
    """The longest time for which the event loop was blocked while `work` ran.

    It is measured in CPU seconds, so that the time during which other processes ran does not count.
    """
    worst, last = 0.0, time.process_time()
    while not work.done():
        await asyncio.sleep(0)
        now = time.process_time()
        worst, last = max(worst, now - last), now
    return worst


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "path", "body"),
    quick_first(
        [
            ("POST", "/v1/streams/s", [{"event_type": "t", "data": [0.5] * 400_000}]),
            (
                "POST",
                "/v1/append",
                {"writes": [{"stream_id": "s", "events": [{"event_type": "t", "data": [0.5] * 400_000}]}]},
            ),
            ("PUT", "/v1/streams/s/snapshots/0", {"data": [0.5] * 400_000}),
        ]
    ),
)
async def test_a_large_body_does_not_block_the_event_loop(
    tmp_path: Path, method: str, path: str, body: Any
) -> None:
    raw = cbor2.dumps(body)
    async with running_node(tmp_path, {"storage.segment_bytes": 16 * 1024 * 1024}) as node:
        await node.append("s", 1)
        began = time.process_time()
        call = asyncio.create_task(send(node, method, path, raw, "application/cbor"))
        worst = await longest_block(call)
        assert (await call).status in {201, 204}, await call
        assert worst < (time.process_time() - began) / 2


@pytest.mark.sampled
@pytest.mark.parametrize(
    "body",
    [
        '[{"event_type":"t","data":1,"data":2}',
        '[{"event_type":"t","data":1,"data":2}]',
        '[{"event_type":"t","data":1},{"event_type":"t"}]',
        '[{"event_type":"t","data":1,"other":1}]',
        '[{"event_type":"t","data":1e999}]',
        '[{"event_type":"","data":1}]',
        '[{"event_type":"t","data":' + "[" * 66 + "]" * 66 + "}]",
        '{"events":[{"event_type":"t","data":1}],"expected_version":7}',
        '{"events":[{"event_type":"t","data":1}]}',
        "7",
        "",
    ],
)
@pytest.mark.parametrize("event_bytes", [1000, 4_000_000])
async def test_a_large_body_gets_the_same_response_as_a_small_one(
    tmp_path: Path, body: str, event_bytes: int
) -> None:
    """Padding a body with white space must not change the response, even beyond the event size limit."""
    async with running_node(tmp_path, {"limits.event_bytes": event_bytes}) as node:
        small = await node.call("POST", "/v1/streams/a", body.encode())
        large = await node.call("POST", "/v1/streams/b", body.encode() + b" " * (LARGE_BYTES + 1))
        assert large.status == small.status
        if small.status != 201:
            assert (large.code, large.json.get("pointer")) == (small.code, small.json.get("pointer"))


@pytest.mark.parametrize(
    ("path", "before", "after", "pointer"),
    [
        ("/v1/streams/s", "[", "]", "/1/data"),
        ("/v1/streams/s", '{"events":[', "]}", "/events/1/data"),
        ("/v1/append", '{"writes":[{"stream_id":"s","events":[', "]}]}", "/writes/0/events/1/data"),
    ],
)
async def test_an_event_over_the_size_limit_is_refused_with_its_pointer(
    server: HttpNode, path: str, before: str, after: str, pointer: str
) -> None:
    event = '{"event_type":"t","data":%s,"metadata":{"a":1}}'
    body = before + event % 1 + "," + event % json.dumps("x" * 4 * 1024 * 1024) + after
    reply = await send(server, "POST", path, body.encode())
    assert (reply.status, reply.code, reply.json["pointer"]) == (413, "body-too-large", pointer)


async def test_a_long_cbor_array_of_small_numbers_is_decoded_correctly(server: HttpNode) -> None:
    """The decoder reads consecutive small numbers in bulk. It must still handle other items between them."""
    numbers = [each % 24 for each in range(200_000)] + [24, -1] + [1] * 17 + ["a"] + [2] * 300
    body = cbor2.dumps([{"event_type": "t", "data": numbers}])
    headers = {"Content-Type": "application/cbor"}
    assert (await server.call("POST", "/v1/streams/s", body, headers=headers)).status == 201
    assert (await server.call("GET", "/v1/streams/s/0")).json["data"] == numbers
