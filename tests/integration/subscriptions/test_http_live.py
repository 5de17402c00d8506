"""Tests that a client's leases are released if it disconnects during a pull or a push."""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import pytest_asyncio

from shoal.errors import AlreadyExists, LeaseExpired, NoLeader, NotFound, ShuttingDown, StorageError
from shoal.http.formats import sse
from shoal.http.protocol import auth
from shoal.http.protocol.budget import Share
from tests.support.fakes.served_subscriptions import Served, delivered, subscription_node
from tests.support.fixtures.tokens import add, bearer, revoke
from tests.support.waiting import TIMEOUT_S, at_least, eventually

SSE = {"Accept": "text/event-stream"}
ONE = "/v1/subscriptions/s"
GIVEN_BACK = ("release_leases", "s", ["lease-1", "lease-2"])
WAITING = {"wait_ms": 60_000}


@pytest_asyncio.fixture
async def served(tmp_path: Path) -> AsyncIterator[Served]:
    async with subscription_node(tmp_path, {"http.heartbeat_ms": 600_000}) as made:
        yield made


@asynccontextmanager
async def pulling(served: Served) -> AsyncIterator[asyncio.StreamWriter]:
    """Send a pull request on a raw socket, and yield the socket's writer once the store is handling the pull."""
    _, writer = await asyncio.open_connection(*served.http.address)
    body = json.dumps(WAITING)
    writer.write(
        f"POST {ONE}/pull HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
        f"Content-Length: {len(body)}\r\n\r\n{body}".encode()
    )
    try:
        await asyncio.wait_for(served.subscriptions.pulling.wait(), 5)
        yield writer
    finally:
        writer.close()


@asynccontextmanager
async def pushed(
    served: Served, query: str = "", headers: dict[str, str] | None = None
) -> AsyncIterator[aiohttp.ClientResponse]:
    url = f"{served.http.url}{ONE}/events{query}"
    async with served.http.session.get(url, headers=SSE | (headers or {})) as response:
        assert (response.status, response.content_type) == (200, "text/event-stream"), await response.text()
        yield response


async def one_write(response: aiohttp.ClientResponse) -> bytes:
    """The bytes that the node sent in one write."""
    written, whole = b"", False
    while not whole:
        part, whole = await asyncio.wait_for(response.content.readchunk(), 5)
        written += part
    return written


# --- pull


@pytest.mark.parametrize("abruptly", [False, True])
async def test_a_client_that_disconnects_while_it_waits_cancels_its_pull(
    served: Served, abruptly: bool
) -> None:
    async with pulling(served) as writer:
        assert not served.subscriptions.cancelled.is_set()
        if abruptly:
            writer.transport.abort()
        else:
            writer.close()
        await asyncio.wait_for(served.subscriptions.cancelled.wait(), 5)
    assert len(served.subscriptions.calls) == 1
    await served.http.call("GET", "/livez")
    assert set(served.service.context.requests) == {200}, "an undelivered response is not counted"


async def test_events_leased_for_a_disconnected_client_are_given_back(served: Served) -> None:
    """The events are leased just as the client disconnects."""
    served.subscriptions.stubborn = True
    async with pulling(served):
        pass
    await asyncio.wait_for(served.subscriptions.cancelled.wait(), 5)
    await eventually(lambda: len(served.subscriptions.calls), at_least(2))
    assert served.subscriptions.calls[1] == GIVEN_BACK


async def test_a_server_that_closes_ends_the_wait_at_once(served: Served) -> None:
    call = asyncio.create_task(served.http.call("POST", f"{ONE}/pull", WAITING))
    await asyncio.wait_for(served.subscriptions.pulling.wait(), 5)
    served.service.context.closing.set()
    reply = await asyncio.wait_for(call, 5)
    assert (reply.status, reply.json) == (200, {"events": []})
    assert served.subscriptions.cancelled.is_set()


async def test_a_token_that_is_revoked_ends_the_wait_soon(tmp_path: Path) -> None:
    await add(tmp_path, "admin")
    text = await add(tmp_path, "consume")
    async with subscription_node(tmp_path) as served:
        call = asyncio.create_task(served.http.call("POST", f"{ONE}/pull", WAITING, headers=bearer(text)))
        await asyncio.wait_for(served.subscriptions.pulling.wait(), 5)
        await revoke(tmp_path, text)
        reply = await asyncio.wait_for(call, 5)
        assert (reply.status, reply.code) == (401, "unauthorized")
        assert served.subscriptions.cancelled.is_set()


async def test_a_wait_that_ends_with_nothing_leaves_the_connection_usable(served: Served) -> None:
    for _ in range(3):
        reply = await served.http.call("POST", f"{ONE}/pull", {"wait_ms": 1})
        assert (reply.status, reply.json) == (200, {"events": []})
    assert not served.subscriptions.cancelled.is_set()


LARGE = b'"%b"' % (b"x" * 3_000_000)


async def test_a_large_pull_arrives_as_a_whole(served: Served) -> None:
    served.subscriptions.events = [delivered(1, LARGE), delivered(2, LARGE)]
    reply = await served.http.call("POST", f"{ONE}/pull", {})
    assert [event["data"] for event in reply.json["events"]] == ["x" * 3_000_000] * 2
    assert len(served.subscriptions.calls) == 1


def use_up_memory(served: Served) -> None:
    budget = served.service.context.budget
    Share(budget).keep(budget.capacity)


async def test_a_large_pull_that_is_refused_gives_back_what_it_leased(served: Served) -> None:
    served.subscriptions.events = [delivered(1, LARGE), delivered(2, LARGE)]
    use_up_memory(served)
    reply = await served.http.call("POST", f"{ONE}/pull", {})
    assert (reply.status, reply.code) == (429, "too-busy")
    assert served.subscriptions.calls[1:] == [GIVEN_BACK]


async def test_a_failure_to_give_back_leases_does_not_change_the_response(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_: object) -> int:
        raise LeaseExpired("too late")

    monkeypatch.setattr(served.subscriptions, "release_leases", refuse)
    served.subscriptions.events = [delivered(1, LARGE)]
    use_up_memory(served)
    assert (await served.http.call("POST", f"{ONE}/pull", {})).code == "too-busy"


async def test_a_large_pull_that_is_not_read_is_given_back(served: Served) -> None:
    """The events are released for redelivery if the client disconnects in the middle of the response."""
    served.subscriptions.events = [delivered(1, LARGE), delivered(2, LARGE)]
    reader, writer = await asyncio.open_connection(*served.http.address, limit=1000)
    writer.write(
        f"POST {ONE}/pull HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
        "Content-Length: 2\r\n\r\n{}".encode()
    )
    await reader.read(10)
    writer.transport.abort()
    await eventually(lambda: len(served.subscriptions.calls), at_least(2))
    assert served.subscriptions.calls[1:] == [GIVEN_BACK]


# --- push


async def test_a_batch_is_pushed_in_one_write_with_its_leases(served: Served) -> None:
    served.subscriptions.batches.put_nowait([delivered(4), delivered(5, b'{"a":\n2}'), delivered(9)])
    async with pushed(served, "?consumer=c%20d&prefetch=7") as response:
        blocks = (await one_write(response)).decode().split("\n\n")
        served.subscriptions.batches.put_nowait([delivered(10)])
        assert (await one_write(response)).startswith(b"id: 10\n")
    assert blocks.pop() == ""
    assert [block.partition("\n")[0] for block in blocks] == ["id: 4", "id: 5", "id: 9"]
    events = [json.loads(block.partition("\ndata: ")[2]) for block in blocks]
    assert [(event["position"], event["lease"], event["attempt"]) for event in events] == [
        (4, "lease-4", 2),
        (5, "lease-5", 2),
        (9, "lease-9", 2),
    ]
    assert events[1]["data"] == {"a": 2}
    assert served.subscriptions.calls == [("push", "s", "c d", 7)]


async def test_an_idle_push_sends_its_headers_and_heartbeats(tmp_path: Path) -> None:
    async with (
        subscription_node(tmp_path, {"http.heartbeat_ms": 20}) as served,
        pushed(served) as response,
    ):
        assert response.headers["Cache-Control"] == "no-store"
        assert response.headers["X-Accel-Buffering"] == "no"  # otherwise nginx buffers the events
        assert await one_write(response) == b": still here\n"
        assert await one_write(response) == b": still here\n"
        assert served.subscriptions.calls == [("push", "s", "default", None)]


async def test_a_consumer_that_disconnects_is_detected_at_once(served: Served) -> None:
    """The disconnect is detected long before the next heartbeat."""
    async with pushed(served):
        assert not served.subscriptions.lost.is_set()
    await asyncio.wait_for(served.subscriptions.lost.wait(), 5)
    await asyncio.sleep(0.05)
    assert not served.service.context.requests, "an undelivered response is not counted"


async def test_a_server_that_closes_ends_a_push_cleanly(served: Served) -> None:
    async with pushed(served) as response:
        served.service.context.closing.set()
        assert await asyncio.wait_for(response.content.read(), 5) == b""
    await asyncio.wait_for(served.subscriptions.lost.wait(), 5)


@pytest.mark.parametrize("flowing", [False, True])
async def test_a_push_ends_soon_after_its_token_is_revoked(
    tmp_path: Path, flowing: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auth, "WATCH_S", 0.05)
    await add(tmp_path, "admin")
    text = await add(tmp_path, "consume")
    async with subscription_node(tmp_path, {"http.heartbeat_ms": 600_000}) as served:
        async with pushed(served, headers=bearer(text)) as response:
            await revoke(tmp_path, text)
            ended = asyncio.create_task(response.content.read())
            while flowing and not ended.done():
                served.subscriptions.batches.put_nowait([delivered(1)])
                await asyncio.sleep(0.01)
            await asyncio.wait_for(ended, TIMEOUT_S)
        await asyncio.wait_for(served.subscriptions.lost.wait(), 5)


@pytest.mark.parametrize(
    "error", [NotFound("the subscription was deleted"), NoLeader("none"), AlreadyExists("c is connected")]
)
async def test_the_error_that_ends_a_push_is_sent_as_its_last_event(served: Served, error: Any) -> None:
    async with pushed(served) as response:
        served.subscriptions.batches.put_nowait([delivered(1)])
        assert (await one_write(response)).startswith(b"id: 1\n")
        served.subscriptions.batches.put_nowait(error)
        name, data, rest = (await asyncio.wait_for(response.content.read(), 5)).decode().split("\n", 2)
    assert (name, rest) == ("event: end", "\n")
    problem = json.loads(data.removeprefix("data: "))
    assert (
        problem.items() >= {"code": error.code, "detail": error.detail, "retryable": error.retryable}.items()
    )


async def test_a_push_that_ends_before_its_response_began_ends_cleanly(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sse, "_FIRST_S", 5)
    served.subscriptions.batches.put_nowait(ShuttingDown("the store is closed"))
    async with pushed(served) as response:
        assert await asyncio.wait_for(response.content.read(), 5) == b""


async def test_a_push_ends_cleanly_when_its_store_closes(served: Served) -> None:
    async with pushed(served) as response:
        served.subscriptions.batches.put_nowait(ShuttingDown("the store is closed"))
        assert await asyncio.wait_for(response.content.read(), 5) == b""


async def test_a_storage_error_aborts_a_push_and_is_logged(
    served: Served, caplog: pytest.LogCaptureFixture
) -> None:
    async with pushed(served) as response:
        served.subscriptions.batches.put_nowait([delivered(1)])
        await one_write(response)
        with caplog.at_level(logging.ERROR, "shoal.http.service"), pytest.raises(aiohttp.ClientPayloadError):
            served.subscriptions.batches.put_nowait(StorageError("the card is gone"))
            await asyncio.wait_for(response.content.read(), 5)
    assert "the card is gone" in caplog.text


async def test_a_push_that_is_refused_at_once_gets_a_status(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sse, "_FIRST_S", 5)
    served.subscriptions.fail = AlreadyExists("that consumer is connected")
    reply = await served.http.call("GET", f"{ONE}/events", headers=SSE)
    assert (reply.status, reply.code) == (409, "already-exists")


@pytest.mark.parametrize("accept", ["application/json", "image/png", "text/event-stream;q=0"])
async def test_a_push_is_offered_only_as_server_sent_events(served: Served, accept: str) -> None:
    reply = await served.http.call("GET", f"{ONE}/events", headers={"Accept": accept})
    assert (reply.status, reply.code) == (406, "not-acceptable")
    assert served.subscriptions.calls == []


async def test_a_reader_that_stalls_is_given_no_more_than_its_buffers_hold(served: Served) -> None:
    """A stalled client is sent only what its buffers can hold. Once it reads again, it gets all events in order."""
    filler = b'"%b"' % (b"x" * 60_000)
    for position in range(1, 501):
        served.subscriptions.batches.put_nowait([delivered(position, filler)])
    reader, writer = await asyncio.open_connection(*served.http.address, limit=2**17)
    writer.write(f"GET {ONE}/events HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
    waiting = 501
    while waiting > served.subscriptions.batches.qsize():
        waiting = served.subscriptions.batches.qsize()
        await asyncio.sleep(0.2)
    assert waiting > 250
    ids = []
    while len(ids) < 500:
        line = await reader.readuntil(b"\n")
        if line.startswith(b"id: "):
            ids.append(int(line[4:]))
    writer.close()
    assert ids == list(range(1, 501))
