"""Tests that every kind of body is charged to the memory budget, and that no client can keep the budget from others."""

from __future__ import annotations

import asyncio
import gc
import gzip
import io
import json
import tracemalloc
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import cbor2
import pytest

import shoal
from shoal.http.protocol import budget as budget_module
from shoal.http.protocol.budget import MemoryBudget, Share
from shoal.storage.engine import readers
from tests.support.fixtures.http_node import HttpNode, Reply, node_and_budget, running_node
from tests.support.waiting import equal_to, eventually

pytestmark = pytest.mark.asyncio(loop_scope="module")

SETTINGS = {"storage.segment_bytes": 16 * 1024 * 1024}
TEXT = "x" * 3_000_000
EVENT = {"event_type": "t", "data": TEXT, "event_id": "big", "metadata": {"correlation_id": "c"}}
JSON = {"Content-Type": "application/json"}
GZIP = JSON | {"Content-Encoding": "gzip"}
LINE = f'log text="{TEXT}"\n'.encode()
COPY = EVENT | {"stream_id": "s", "occurred_at": "2026-01-01T00:00:00Z"}


def encoded(value: Any) -> bytes:
    return json.dumps(value).encode()


WRITES = [
    ("POST", "/v1/streams/s", encoded([EVENT]), JSON),
    ("POST", "/v1/streams/chunked", encoded([EVENT]), JSON),
    ("POST", "/v1/streams/cbor", cbor2.dumps([EVENT]), {"Content-Type": "application/cbor"}),
    ("POST", "/v1/append", encoded({"writes": [{"stream_id": "many", "events": [EVENT]}]}), JSON),
    ("POST", "/v1/copies", gzip.compress(encoded({"events": [COPY]})), GZIP),
    ("PUT", "/v1/streams/s/snapshots/0", encoded({"data": TEXT}), JSON),
    ("POST", "/write", LINE, {}),
    ("POST", "/write", gzip.compress(LINE), GZIP),
    # The size at the end of this file is that of its small second member.
    ("POST", "/write", gzip.compress(LINE) + gzip.compress(b"log v=1\n"), GZIP),
]
READS = [
    ("GET", "/v1/streams/s", None, {}),
    ("GET", "/v1/streams/s", None, {"Accept": "application/cbor"}),
    ("GET", "/v1/streams/s", None, {"Accept": "application/x-ndjson"}),
    ("GET", "/v1/streams/s/0", None, {}),
    ("GET", "/v1/events?direction=backward", None, {}),
    ("GET", "/v1/events/big", None, {}),
    ("GET", "/v1/related?correlation_id=c", None, {}),
    ("GET", "/v1/correlations/c", None, {}),
    ("GET", "/v1/streams/s/snapshots/latest", None, {}),
    ("GET", "/v1/export", None, {}),
    ("POST", "/v1/query", encoded({"items": [{"types": ["t"]}]}), JSON),
]


async def send(node: HttpNode, method: str, path: str, body: bytes | None, headers: dict[str, str]) -> Reply:
    async def chunks(raw: bytes) -> AsyncIterator[bytes]:
        for start in range(0, len(raw), 100_000):
            yield raw[start : start + 100_000]

    data = None if body is None else chunks(body) if "chunked" in path else io.BytesIO(body)
    return await node.call(method, path, headers=headers, data=data)


async def use_up(budget: MemoryBudget) -> Share:
    share = Share(budget)
    await share.grow(budget.capacity)
    return share


@pytest.mark.slow
async def test_a_write_that_does_not_fit_stores_nothing_and_succeeds_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with node_and_budget(tmp_path, SETTINGS) as (node, budget):
        other = await use_up(budget)
        with monkeypatch.context() as patch:
            patch.setattr(budget_module, "WAIT_S", 0.01)
            for write in WRITES:
                reply = await send(node, *write)
                assert reply.status == (503 if write[1] == "/write" else 429), write[1]
                assert reply.headers["Retry-After"] == "1"
        assert (await node.call("GET", "/v1/events")).json["head"] == 0
        assert (await node.append("small", "x" * 100_000)).status == 201
        assert (await node.call("GET", "/v1/streams/small")).status == 200
        other.keep(0)
        for write in WRITES:
            assert (await send(node, *write)).status < 300, write[1]
        await eventually(lambda: budget.used, equal_to(0))


@pytest.mark.slow
@pytest.mark.parametrize("restart", [False, True])
async def test_a_large_read_waits_for_memory_and_then_arrives_whole(tmp_path: Path, restart: bool) -> None:
    """After a restart, the event is read from the database. Before, it is still in memory."""
    async with AsyncExitStack() as stack:
        node, budget = await stack.enter_async_context(node_and_budget(tmp_path, SETTINGS))
        assert (await send(node, *WRITES[0])).status == 201
        assert (await send(node, *WRITES[5])).status == 204
        assert (await node.call("POST", "/v1/streams/small", [{"event_type": "u", "data": 1}])).status == 201
        if restart:
            await stack.aclose()
            node, budget = await stack.enter_async_context(node_and_budget(tmp_path, SETTINGS))
        for read in READS:
            other = await use_up(budget)
            reading = asyncio.create_task(send(node, *read))
            await eventually(lambda: budget.waiting or reading.done())  # noqa: B023 - called at once
            assert not reading.done(), read
            assert (await node.call("GET", "/v1/streams/small")).status == 200
            other.keep(0)
            assert TEXT.encode() in (await reading).body, read
            await eventually(lambda: budget.used, equal_to(0))


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/v1/streams/s", "/v1/subscriptions/jobs/events"])
async def test_a_live_response_waits_for_memory_before_it_loads_a_large_event(
    tmp_path: Path, path: str
) -> None:
    async with running_node(tmp_path, SETTINGS) as node:
        await send(node, *WRITES[0])
        await node.call("PUT", "/v1/subscriptions/jobs", {"type": "stream", "selector": "s"})
    async with node_and_budget(tmp_path, SETTINGS) as (node, budget):
        other = await use_up(budget)
        async with node.session.get(node.url + path, headers={"Accept": "text/event-stream"}) as response:
            await eventually(lambda: budget.waiting)
            other.keep(0)
            assert (await response.content.readexactly(len(TEXT))).endswith(b"xxx")
            await eventually(lambda: budget.used, equal_to(0))


@pytest.mark.slow
@pytest.mark.parametrize("reads", [False, True])
async def test_a_stalled_client_loses_its_memory_to_a_request_that_needs_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reads: bool
) -> None:
    monkeypatch.setattr(budget_module, "GRACE_S", 0.5)
    large = encoded([{"event_type": "t", "data": TEXT}] * 5)
    async with node_and_budget(tmp_path, SETTINGS) as (node, budget):
        assert (await send(node, "POST", "/v1/streams/s", large, JSON)).status == 201
        await eventually(lambda: budget.used, equal_to(0))
        reader, writer = await asyncio.open_connection(*node.address, limit=1024)
        if reads:
            writer.write(b"GET /v1/streams/s HTTP/1.1\r\nHost: localhost\r\n\r\n")
        else:
            writer.write(
                b"POST /v1/streams/t HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
            )
            writer.write(b"Content-Length: %d\r\n\r\n%b" % (len(large), large[:-1]))
        await eventually(lambda: len(large) <= budget.used < 1.1 * len(large))
        assert (await send(node, "POST", "/v1/streams/u", large, JSON)).status == 201
        if not reads:
            assert b" 429 " in await reader.readline()
        writer.transport.abort()
        assert (await node.call("GET", "/v1/streams/t")).status == 404
        await eventually(lambda: budget.used, equal_to(0))


@pytest.mark.slow
@pytest.mark.parametrize("accept", [b"application/json", b"application/x-ndjson"])
async def test_the_response_of_a_reader_that_is_cut_off_is_freed_without_a_garbage_collection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, accept: bytes
) -> None:
    monkeypatch.setattr(budget_module, "GRACE_S", 0.1)
    async with node_and_budget(tmp_path, SETTINGS) as (node, budget):
        await send(node, *WRITES[0])
        await eventually(lambda: budget.used, equal_to(0))
        gc.disable()
        tracemalloc.start()
        try:
            reader, writer = await asyncio.open_connection(*node.address, limit=1024)
            writer.write(b"GET /v1/streams/s HTTP/1.1\r\nHost: localhost\r\nAccept: %b\r\n\r\n" % accept)
            await reader.readline()
            await use_up(budget)
            writer.transport.abort()
            await eventually(lambda: tracemalloc.get_traced_memory()[0] < len(TEXT))
        finally:
            tracemalloc.stop()
            gc.enable()


@pytest.mark.slow
async def test_aggregates_with_large_states_do_not_pile_up(tmp_path: Path) -> None:
    async with running_node(tmp_path, SETTINGS | {"limits.page_bytes": 100_000}) as node:
        await node.append("s", *[{"event_type": "t", "data": {"text": TEXT[:200_000]}}] * 3)

        async def aggregate() -> None:
            async with node.session.head(f"{node.url}/v1/streams/s/aggregate") as response:
                assert response.status == 200

        await aggregate()
        tracemalloc.start()
        try:
            await asyncio.gather(*(aggregate() for _ in range(60)))
            assert tracemalloc.get_traced_memory()[1] < 8_000_000
        finally:
            tracemalloc.stop()


async def test_a_backup_waits_for_memory(tmp_path: Path) -> None:
    async with node_and_budget(tmp_path) as (node, budget):
        other = await use_up(budget)
        backup = asyncio.create_task(node.call("GET", "/v1/backup"))
        await eventually(lambda: budget.waiting or backup.done())
        assert not backup.done()
        other.keep(0)
        assert ((await backup).status, budget.used) == (200, 0)


async def test_a_refused_body_of_many_chunks_gets_its_response(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(budget_module, "WAIT_S", 0.05)
    async with node_and_budget(tmp_path) as (node, budget):
        await use_up(budget)
        head = b"POST /v1/streams/s HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n"
        chunks = b"2000\r\n%b\r\n" % (b" " * 0x2000) * 500
        assert b" 429 " in await node.raw(head + chunks + b"0\r\n\r\n", until_closed=False)


@pytest.mark.slow
async def test_many_reads_that_wait_for_memory_and_for_a_reader_get_whole_pages(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running_node(tmp_path, SETTINGS) as node:
        await send(
            node, "POST", "/v1/streams/s", encoded([{"event_type": "t", "data": TEXT[:1_100_000]}] * 2), JSON
        )
    monkeypatch.setattr(readers, "HEAVY_READS", 1)
    monkeypatch.setattr(readers, "BRIEF_MS", 10_000)
    async with node_and_budget(tmp_path, SETTINGS | {"reader_pool_size": 4}) as (node, budget):
        other = await use_up(budget)
        reads = asyncio.gather(*(node.call("GET", "/v1/streams/s") for _ in range(12)))
        await eventually(lambda: budget.waiting)
        other.keep(0)
        replies = await reads
        assert [len(reply.json.get("events", ())) for reply in replies] == [2] * 12


async def test_a_body_holds_memory_only_while_it_is_really_sent(tmp_path: Path) -> None:
    async with node_and_budget(tmp_path) as (node, budget):
        reader, writer = await asyncio.open_connection(*node.address)
        writer.write(b"POST /v1/streams/s HTTP/1.1\r\nHost: localhost\r\nContent-Length: 16000000\r\n")
        writer.write(b"Expect: 100-continue\r\n\r\n")
        assert b" 100 " in await reader.readline()
        assert budget.used == 0
        writer.write(b" " * 100_000)
        await eventually(lambda: budget.used, equal_to(16_000_000))
        writer.transport.abort()
        await eventually(lambda: budget.used, equal_to(0))


async def test_a_request_that_may_wait_for_minutes_cannot_have_a_large_body(server: HttpNode) -> None:
    for action in ("pull", "attend"):
        reply = await server.call("POST", f"/v1/subscriptions/jobs/{action}", b"{}" + b" " * 100_000)
        assert reply.code == "body-too-large"


@pytest.mark.slow
async def test_the_client_retries_an_append_that_did_not_fit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with node_and_budget(tmp_path, SETTINGS) as (node, budget), shoal.connect(node.url) as store:
        other = await use_up(budget)
        monkeypatch.setattr(budget_module, "WAIT_S", 0.2)
        appending = asyncio.create_task(
            store.streams.append("s", shoal.ANY_VERSION, [shoal.NewEvent("t", TEXT)])
        )
        await eventually(lambda: budget.waiting)
        await eventually(lambda: not budget.waiting)
        other.keep(0)
        assert await appending == 0
