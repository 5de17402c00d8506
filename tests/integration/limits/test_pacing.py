"""Tests that large responses and request bodies use bounded memory, and do not delay other requests."""

from __future__ import annotations

import asyncio
import io
import json
import threading
import time
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import cbor2
import pytest
from aiohttp import web

import shoal
from shoal.errors import TooBusy
from shoal.http.protocol.bodies import LARGE_BYTES, BodyReader
from shoal.http.protocol.connections import Connection, Connections
from shoal.http.protocol.pacing import LARGE_BYTES as LARGE_RESPONSE
from shoal.http.protocol.pacing import ByteBudget, LargeResponse
from shoal.types import Limits
from tests.support.fixtures.http_node import HttpNode, Reply, running_node
from tests.support.simulation.seeds import quick_first

pytestmark = pytest.mark.asyncio(loop_scope="module")

PAGE = 8_000_000
"""A page size that exceeds the socket buffers of both ends of a connection together."""
SMALL_PAGES = {"limits.page_bytes": PAGE}
NDJSON = b"Accept: application/x-ndjson\r\n"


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
@pytest.mark.parametrize("headers", [b"", NDJSON])
async def test_unread_responses_block_further_large_responses_but_not_small_ones(
    tmp_path: Path, headers: bytes
) -> None:
    """Responses that clients have not read yet share a memory budget of four full pages of events.

    When the budget is used up, a new large response is refused with 429. Responses in progress still complete.
    """
    async with running_node(tmp_path, SMALL_PAGES) as node, AsyncExitStack() as stack:
        await large_stream(node)
        statuses, taken = [], []
        for _ in range(8):
            reader, writer = await ask(node, "/v1/streams/big?limit=4", headers)
            stack.callback(writer.close)
            statuses.append(int((await asyncio.wait_for(reader.readline(), 5)).split()[1]))
            if statuses[-1] == 200:
                taken.append(reader)
        assert statuses == [200] * len(taken) + [429] * (8 - len(taken))
        assert 2 <= len(taken) <= 4
        refused = await node.call("GET", "/v1/streams/big?limit=4")
        assert refused.status == 429
        assert (refused.code, refused.json["retryable"], refused.headers["Retry-After"]) == (
            "too-busy",
            True,
            "1",
        )
        assert (await node.call("GET", "/v1/streams/small")).status == 200
        for raw_response in await asyncio.gather(*(reader.read() for reader in taken)):
            assert raw_response.count(b'"position":') == (4 if headers else 3), raw_response[:300]
        assert (await node.call("GET", "/v1/streams/big?limit=2")).status == 200


async def test_a_reader_that_disconnects_releases_its_budget(tmp_path: Path) -> None:
    async with running_node(tmp_path, SMALL_PAGES) as node:
        await large_stream(node)
        for _ in range(12):
            reader, writer = await ask(node, "/v1/streams/big?limit=2")
            await asyncio.wait_for(reader.readline(), 5)
            writer.transport.abort()
        began = time.monotonic()
        while (await node.call("GET", "/v1/streams/big?limit=2")).status != 200:
            assert time.monotonic() - began < 5


async def test_a_large_response_is_written_in_parts() -> None:
    """A response's unsent bytes count towards the memory limit, and only a small part is in the send buffer."""
    budget = ByteBudget(Limits())
    protocols: list[Connection] = []

    async def respond(request: web.BaseRequest) -> web.StreamResponse:
        assert isinstance(request.protocol, Connection)
        protocols.append(request.protocol)
        paced = LargeResponse(b"x" * 10_000_000, {})
        await paced.send(request, budget)
        return paced

    connections = Connections(respond, limit=5, header_timeout_s=10)
    server = await asyncio.get_running_loop().create_server(connections, "127.0.0.1", 0)
    reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname(), limit=1024)
    writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
    await reader.readuntil(b"\r\n\r\n")
    transport = protocols[0].transport
    assert transport is not None
    assert 0 < transport.get_write_buffer_size() < 1_000_000
    assert budget.free == 4 * Limits().page_bytes - 10_000_000
    assert len(await reader.read()) == 10_000_000
    writer.close()
    await connections.shutdown()
    server.close()
    assert budget.free == 4 * Limits().page_bytes


async def test_the_first_response_always_fits_and_a_part_waits_for_the_budget() -> None:
    budget = ByteBudget(Limits(page_bytes=100_000))
    with budget.take(1_000_000):
        with budget.take(LARGE_RESPONSE):
            pass
        with pytest.raises(TooBusy), budget.take(LARGE_RESPONSE + 1):
            pass
        waiting = asyncio.create_task(hold(budget, 100_000))
        assert not (await asyncio.wait({waiting}, timeout=0.05))[0]
    await asyncio.wait_for(waiting, 5)
    assert budget.free == 400_000


async def hold(budget: ByteBudget, size: int) -> None:
    async with budget.wait(size) as held:
        held.resize(7)
        assert budget.free == 400_000 - 7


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


async def test_the_queue_of_large_bodies_is_limited() -> None:
    """Large bodies are parsed one at a time on a thread. A body is refused if too many bytes are already queued."""
    reader = BodyReader(Limits(body_bytes=100), 1)
    gate = threading.Event()
    waiting = [asyncio.create_task(reader.in_thread(gate.wait, 100)) for _ in range(4)]
    await asyncio.sleep(0)
    with pytest.raises(TooBusy):
        await reader.in_thread(lambda: 1, 1)
    gate.set()
    assert await asyncio.wait_for(asyncio.gather(*waiting), 5) == [True] * 4
    assert await reader.in_thread(lambda: 1, 1) == 1


async def test_a_long_cbor_array_of_small_numbers_is_decoded_correctly(server: HttpNode) -> None:
    """The decoder reads consecutive small numbers in bulk. It must still handle other items between them."""
    numbers = [each % 24 for each in range(200_000)] + [24, -1] + [1] * 17 + ["a"] + [2] * 300
    body = cbor2.dumps([{"event_type": "t", "data": numbers}])
    headers = {"Content-Type": "application/cbor"}
    assert (await server.call("POST", "/v1/streams/s", body, headers=headers)).status == 201
    assert (await server.call("GET", "/v1/streams/s/0")).json["data"] == numbers
