"""Tests for HTTP responses: content negotiation, very large numbers, page limits, and errors in live streams."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import cbor2
import pytest

from shoal.errors import NotFound, ShoalError, StorageError, Timeout
from shoal.http import Connections, Service
from shoal.http.formats import sse
from shoal.model.encoding.cbor import decode_cbor
from shoal.security.tokens import TokenFile
from shoal.testing.clock import FakeClock
from shoal.types import Limits
from tests.support.fakes.memory_node import MemoryNode
from tests.support.fixtures.http_node import HttpNode, Reply, configured, running_node

pytestmark = pytest.mark.asyncio(loop_scope="module")

EVENT = {"event_type": "t", "data": 1}
TO_CBOR = {"Accept": "application/cbor"}


@asynccontextmanager
async def memory_node(data_dir: Path, node: MemoryNode) -> AsyncIterator[HttpNode]:
    """Runs an HTTP server for an in-memory node, into which a test can inject faults."""
    service = Service(node, configured(data_dir), TokenFile(data_dir), now_ms=lambda: 0)
    connections = Connections(service.handle, limit=9, header_timeout_s=9)
    server = await asyncio.get_running_loop().create_server(connections, "127.0.0.1", 0)
    async with aiohttp.ClientSession() as session:
        yield HttpNode("http://127.0.0.1:%d" % server.sockets[0].getsockname()[1], session)
    server.close()
    await connections.shutdown()


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("POST", "/v1/streams/s", [EVENT]),
        ("POST", "/v1/append", {"writes": [{"stream_id": "s", "events": [EVENT]}]}),
        ("PUT", "/v1/stores/new", None),
    ],
)
async def test_a_request_with_an_unsupported_accept_header_has_no_effect(
    tmp_path: Path, method: str, path: str, body: Any
) -> None:
    async with running_node(tmp_path) as node:
        reply = await node.call(method, path, body, headers={"Accept": "image/png"})
        assert (reply.status, reply.code, reply.json["outcome"]) == (406, "not-acceptable", "not-applied")
        assert (await node.call("GET", "/v1/events")).json["head"] == 0
        assert (await node.call("GET", "/v1/info")).json["stores"] == ["main"]


async def test_a_page_is_no_larger_than_configured_whatever_is_asked_for(tmp_path: Path) -> None:
    async with running_node(tmp_path, {"limits.page_events": 3}) as node:
        await node.append("s", *range(5))
        for stream in "abcd":
            await node.append(stream, 1)
        for method, path, body in (
            ("GET", "/v1/streams/s", None),
            ("GET", "/v1/events", None),
            ("POST", "/v1/query", {"items": [{}]}),
            ("GET", "/v1/streams", None),
        ):
            reply = await node.call(method, path, body)
            assert reply.status == 200, reply
            assert len(reply.json.get("events", reply.json.get("streams"))) == 3
        assert "limit=3" in (await node.call("GET", "/v1/streams/s")).headers["Link"]
        asked = (await node.call("GET", "/v1/streams/s?limit=4")).json
        assert (len(asked["events"]), asked["next"]) == (3, 3)
        asked = (await node.call("POST", "/v1/query", {"items": [{}], "limit": 1_000})).json
        assert len(asked["events"]) == 3
        live = {"Accept": "text/event-stream"}
        async with node.session.get(f"{node.url}/v1/streams/s", headers=live) as tail:
            assert tail.status == 200


async def test_an_integer_of_any_size_comes_back_in_the_form_it_may_be_sent(server: HttpNode) -> None:
    """Large integers that were read from a CBOR response can be appended again without change."""
    large = [2**64, -(2**64) - 1, 10**4299, 2**63]
    assert (await server.append("s", {"event_type": "t", "data": large})).status == 201
    read = await server.call("GET", "/v1/streams/s/0", headers=TO_CBOR)
    again = decode_cbor(read.body, Limits())["data"]
    assert again == large
    headers = {"Content-Type": "application/cbor"}
    sent = cbor2.dumps([{"event_type": "t", "data": again}])
    assert (await server.call("POST", "/v1/streams/s", sent, headers=headers)).status == 201
    assert (await server.call("GET", "/v1/streams/s/1")).json["data"] == large


@pytest.mark.parametrize("accept", ["application/json", "application/cbor"])
@pytest.mark.parametrize("finalize", ["true", "false"])
async def test_a_sum_with_too_many_digits_is_refused_with_the_remedy(
    server: HttpNode, accept: str, finalize: str
) -> None:
    nines = b"9" * 4300
    event = b'{"event_type":"t","data":{"a":{"$sum":%b},"b":1}}' % nines
    assert (await server.call("POST", "/v1/streams/s", b"[%b,%b]" % (event, event))).status == 201
    path = f"/v1/streams/s/aggregate?finalize={finalize}"
    reply = await server.call("GET", path, headers={"Accept": accept})
    assert (reply.status, reply.code, reply.json["outcome"]) == (400, "invalid-request", "not-applied")
    assert "`at`" in reply.json["detail"]
    one = await server.call("GET", f"{path}&at=0", headers={"Accept": accept})
    assert one.status == 200


async def test_an_internal_error_during_a_read_is_reported_as_not_applied(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    class Broken(MemoryNode):
        def info(self) -> dict[str, Any]:
            raise LookupError("a defect")

    async with memory_node(tmp_path, Broken(FakeClock())) as node:
        reply = await node.call("GET", "/readyz")
        assert (reply.status, reply.code, reply.json["outcome"]) == (500, "internal-error", "not-applied")
    assert "a defect" in caplog.text


@pytest.mark.parametrize("full", [False, True])
async def test_a_node_with_a_full_disk_is_ready_and_reports_the_full_disk(tmp_path: Path, full: bool) -> None:
    class Filling(MemoryNode):
        def info(self) -> dict[str, Any]:
            return super().info() | {"disk_full": full}

    async with memory_node(tmp_path, Filling(FakeClock())) as node:
        ready = await node.call("GET", "/readyz")
        assert (ready.status, ready.json["status"], ready.json["disk_full"]) == (200, "ready", full)


@pytest.mark.parametrize("error", [StorageError("the card is gone"), Timeout("the card is gone")])
async def test_a_tail_that_fails_in_the_store_is_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, error: ShoalError
) -> None:
    """The HTTP headers of the live stream have already been sent, so the response cannot report the error."""
    node = MemoryNode(FakeClock())

    async def broken(*_: Any, **__: Any) -> AsyncIterator[Any]:
        yield [], 0
        raise error

    monkeypatch.setattr(node.store("main").streams, "tail_pages", broken)
    async with memory_node(tmp_path, node) as server:
        with (
            caplog.at_level(logging.WARNING, "shoal.http.service"),
            pytest.raises(aiohttp.ClientPayloadError),
        ):
            await _tail(server)
    assert "GET /v1/events" in caplog.text
    assert "the card is gone" in caplog.text


async def test_the_tail_of_a_dropped_store_ends_without_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = MemoryNode(FakeClock())

    async def dropped(*_: Any, **__: Any) -> AsyncIterator[Any]:
        yield [], 0
        raise NotFound("store 'main' does not exist", store="main")

    monkeypatch.setattr(node.store("main").streams, "tail_pages", dropped)
    async with memory_node(tmp_path, node) as server:
        with caplog.at_level(logging.WARNING, "shoal.http.service"):
            await _tail(server)
    assert not caplog.text


async def test_a_tail_that_the_store_refuses_at_once_gets_a_status(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = MemoryNode(FakeClock())

    async def refused(*_: Any, **__: Any) -> AsyncIterator[Any]:
        raise Timeout("the card is busy")
        yield

    monkeypatch.setattr(node.store("main").streams, "tail_pages", refused)
    monkeypatch.setattr(sse, "_FIRST_S", 5)
    async with memory_node(tmp_path, node) as server:
        reply = await _tail(server)
    assert (reply.status, reply.code) == (503, "timeout")


async def _tail(node: HttpNode) -> Reply:
    return await node.call("GET", "/v1/events", headers={"Accept": "text/event-stream"})
