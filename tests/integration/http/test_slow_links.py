"""Tests the public client and a node over a link on which one transfer outlasts every default time limit.

The default limits are shortened. What the link has carried shows whether anything was sent twice.
"""

from __future__ import annotations

import asyncio
import json
import socket
import sys
from contextlib import AsyncExitStack

import aiohttp
import pytest
from aiohttp import web

import shoal
from shoal import ANY_VERSION, NewEvent
from shoal.client import appends, transport
from shoal.client.calls import Options
from shoal.client.subscriptions import consumer_requests
from shoal.errors import OutcomeUnknown, Timeout
from shoal.http.protocol import bodies
from shoal.http.protocol.connections import Connections
from shoal.node.others import Others
from shoal.store.pipeline.sequencer import Sequencer
from shoal.store.transfer.exporting import Export
from shoal.types import EventFilter
from tests.support.fakes.scripted_node import ScriptedNode, hang_up, json_response, never_respond, problem
from tests.support.fakes.slow_link import SlowLink
from tests.support.fixtures.http_node import running_node
from tests.support.waiting import at_least, eventually

LIMIT_MS = 1_500
RATE = 50_000
PHOTO = "x" * 200_000
"""This takes four seconds."""
LEASES = {"ack_timeout_ms": LIMIT_MS, "consumer_timeout_ms": LIMIT_MS}
STORED = json_response({"stream_id": "s", "first_version": 0, "version": 0, "position": 1}, 201)

on_linux = pytest.mark.skipif(
    sys.platform != "linux", reason="only Linux reports what the peer has acknowledged"
)


@pytest.fixture(autouse=True)
def short_defaults(monkeypatch):
    monkeypatch.setattr(Options, "call_ms", lambda self, _=0: self.timeout_ms or LIMIT_MS)
    monkeypatch.setattr(bodies, "PAUSE_S", LIMIT_MS / 1000)
    monkeypatch.setattr(consumer_requests, "ARRIVING_MS", 200)


@pytest.fixture
async def link():
    async with SlowLink(RATE) as made:
        yield made


@pytest.fixture
async def node(tmp_path):
    async with running_node(tmp_path) as running:
        yield running


def send(store, data=PHOTO, stream="s"):
    return store.streams.append(stream, ANY_VERSION, [NewEvent("seen", data)])


@on_linux
async def test_a_large_event_is_sent_once(node, link):
    async with shoal.connect(link.to(node.url)) as store:
        await send(store)
    assert link.carried < 1.1 * len(PHOTO)
    assert [each["data"] for each in (await node.call("GET", "/v1/events")).json["events"]] == [PHOTO]


async def test_a_large_page_is_read_once(node, link):
    await node.append("s", PHOTO)
    async with shoal.connect(link.to(node.url)) as store:
        assert [each.data for each in await store.streams.read_all()] == [PHOTO]
    assert link.carried < 1.1 * len(PHOTO)


@on_linux
@pytest.mark.parametrize("size", [200_000, 60_000], ids=["request", "channel"])
async def test_an_append_that_moves_is_not_hedged(node, link, size):
    link.bytes_per_s = size / 3
    async with (
        ScriptedNode(STORED) as other,
        shoal.connect(link.to(node.url), link.to(other.url), attempt_ms=1_400) as store,
    ):
        other.cluster = json_response((await node.call("GET", "/v1/cluster")).json)
        # The response tells the client which node leads.
        await eventually(lambda: send(store, 1), lambda result: result.position > 1)
        other.seen.clear()
        before = link.carried
        await send(store, "x" * size)
        assert other.seen == []
    assert link.carried - before < 1.1 * size


@on_linux
@pytest.mark.parametrize("size", [200_000, 100], ids=["request", "channel"])
async def test_an_append_that_waits_for_a_link_between_members_is_not_hedged(node, monkeypatch, size):
    async with ScriptedNode(STORED) as other, shoal.connect(node.url, other.url, attempt_ms=1_400) as store:
        other.cluster = json_response((await node.call("GET", "/v1/cluster")).json)
        await eventually(lambda: send(store, 1), lambda result: result.position > 1)
        other.seen.clear()
        turn = Sequencer._turn
        monkeypatch.setattr(Others, "is_transferring", lambda _self: True)
        monkeypatch.setattr(Sequencer, "_turn", lambda self: self.loop.call_later(6, turn, self))
        await send(store, "x" * size)
        monkeypatch.setattr(Sequencer, "_turn", turn)
        assert other.seen == []


@on_linux
async def test_a_copy_is_given_up_when_the_first_attempt_moves_again(link):
    async with ScriptedNode(STORED) as first, ScriptedNode(STORED) as second:
        async with shoal.connect(
            link.to(first.url), link.to(second.url), attempt_ms=1_400, timeout_ms=600_000
        ) as store:
            sending = asyncio.create_task(send(store))
            await eventually(lambda: link.carried, at_least(20_000))
            link.is_open.clear()
            await asyncio.sleep(2.5)
            link.is_open.set()
            await sending
        assert len(first.seen + second.seen) == 1
    assert link.carried < 1.3 * len(PHOTO)


@pytest.mark.parametrize("size", [200_000, 50_000], ids=["request", "channel"])
async def test_an_append_whose_link_stops_halfway_fails(node, link, size):
    async with shoal.connect(link.to(node.url)) as store:
        sending = asyncio.create_task(send(store, "x" * size))
        await eventually(lambda: link.carried, at_least(size // 2))
        link.is_open.clear()
        with pytest.raises(OutcomeUnknown):
            await sending


@on_linux
async def test_a_call_is_retried_although_its_first_transfer_has_outlasted_the_limit(link):
    async with ScriptedNode(hang_up, STORED) as node, shoal.connect(link.to(node.url)) as store:
        link.bytes_per_s = 100_000
        await send(store, PHOTO * 2)
    assert len(node.seen) == 2


async def test_a_body_that_the_node_found_too_slow_is_sent_again():
    async with (
        ScriptedNode(problem(408, "invalid-request"), STORED) as node,
        shoal.connect(node.url) as store,
    ):
        await send(store)
    assert len(node.seen) == 2


async def test_later_appends_do_not_hide_that_a_node_hangs():
    """The kernel of the hanging node acknowledges each of them."""
    async with ScriptedNode(never_respond) as node, shoal.connect(node.url) as store:

        async def accept(request):
            await web.WebSocketResponse().prepare(request)
            await asyncio.Event().wait()

        node.channel = accept
        first = asyncio.create_task(send(store, 1))
        later = []
        while not first.done() and len(later) < 25:
            await asyncio.sleep(0.3)
            later.append(asyncio.create_task(send(store, "x" * 2_000)))
        assert first.done()
        assert isinstance(first.exception(), OutcomeUnknown)
        await asyncio.gather(*later, return_exceptions=True)


async def test_the_callers_limit_is_a_total_and_its_advice_helps(node, link):
    await node.append("s", PHOTO)
    async with shoal.connect(link.to(node.url), timeout_ms=2_000) as store:
        with pytest.raises(Timeout, match=r"too slow to finish within \d+ ms; increase or omit timeout_ms"):
            await store.streams.read_all()
    async with shoal.connect(link.to(node.url)) as store:
        assert len(await store.streams.read_all()) == 1


@on_linux
@pytest.mark.parametrize("queue", [(appends, "MAX_CONCURRENT_APPENDS"), (transport, "MAX_CONCURRENT_CALLS")])
async def test_calls_wait_for_their_turn_while_earlier_ones_move(node, link, monkeypatch, queue):
    monkeypatch.setattr(*queue, 1)
    async with shoal.connect(link.to(node.url)) as store:
        results = await asyncio.gather(*(send(store, PHOTO[:120_000]) for _ in range(2)))
    assert [each.version for each in results] == [0, 1]
    assert link.carried < 1.1 * 240_000


async def test_leases_outlast_their_transfer_although_another_consumer_waits(node, link):
    await node.append("s", PHOTO)
    async with AsyncExitStack() as stack:
        far = await stack.enter_async_context(shoal.connect(link.to(node.url)))
        near = await stack.enter_async_context(shoal.connect(node.url))
        consumer = await stack.enter_async_context(
            far.subscriptions.subscribe("stream", "s", "log", **LEASES)
        )
        arriving = asyncio.ensure_future(anext(consumer))
        await eventually(lambda: link.carried, at_least(20_000))
        taken = []
        while not arriving.done():
            taken += await near.subscriptions.pull("log", 1, 200, "standby")
        await consumer.ack(arriving.result())
        await consumer.flush()
    assert (arriving.result().attempt, taken) == (1, [])


async def test_leases_expire_if_their_transfer_stops(node, link):
    await node.append("s", PHOTO)
    async with shoal.connect(link.to(node.url), timeout_ms=600_000) as far, shoal.connect(node.url) as near:
        await near.subscriptions.create("stream", "s", "log", **LEASES)
        arriving = asyncio.create_task(far.subscriptions.pull("log", 1, 0, "far"))
        await eventually(lambda: link.carried, at_least(50_000))
        link.is_open.clear()
        (event,) = await eventually(lambda: near.subscriptions.pull("log", 1, 200, "standby"))
        arriving.cancel()
    assert event.attempt == 2


async def test_a_slow_link_makes_a_consumers_batches_smaller(node, link):
    await node.append("s", *["x" * 3_000] * 64)
    arrivals = []
    async with (
        shoal.connect(link.to(node.url)) as store,
        store.subscriptions.subscribe("stream", "s", "log", **LEASES) as consumer,
    ):
        while len(arrivals) < 64:
            await consumer.ack(await anext(consumer))
            arrivals.append(link.carried // 20_000)
    # The first batch has 32 events, and the last 32 must not have come in one batch too.
    assert arrivals[63] - arrivals[32] >= 2


async def test_an_export_travels_in_small_pages(tmp_path):
    photos = [f"{number}{PHOTO}" for number in range(12)]
    async with running_node(tmp_path) as node:
        for photo in photos:
            await node.append("s", photo)
    async with running_node(tmp_path) as node, shoal.connect(node.url) as store:
        export = Export(store, EventFilter())
        await export.start()
        pages = [[event.data for event in page] async for page in export.pages()]
    assert [photo for page in pages for photo in page] == photos
    assert max(map(len, pages)) <= 3


async def trickle(node, bytes_per_s, size):
    """Send an append of about `size` bytes at this rate, and return the response."""
    body = json.dumps([{"event_type": "t", "data": "x" * size}]).encode()
    reader, writer = await asyncio.open_connection(*node.address)
    writer.write(b"POST /v1/streams/s HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n")
    writer.write(b"Connection: close\r\nContent-Length: %d\r\n\r\n" % len(body))
    response = asyncio.create_task(reader.read())
    step = bytes_per_s // 10
    for start in range(0, len(body), step):
        writer.write(body[start : start + step])
        if (await asyncio.wait([response], timeout=0.1))[0]:
            break
    try:
        return await response
    finally:
        writer.close()


async def test_a_body_must_keep_up_8_kbit_per_second(node):
    fast_enough, too_slow = await asyncio.gather(trickle(node, 3_000, 12_000), trickle(node, 300, 12_000))
    assert fast_enough.startswith(b"HTTP/1.1 201")
    assert too_slow.startswith(b"HTTP/1.1 408")
    assert b"less than 8 kbit/s" in too_slow
    assert (await node.call("GET", "/v1/events")).json["head"] == 1


async def test_a_fast_start_buys_a_body_no_long_pause(node):
    head = b"POST /v1/streams/s HTTP/1.1\r\nHost: localhost\r\nContent-Length: 900000\r\n\r\n"
    response = await asyncio.wait_for(node.raw(head + b" " * 800_000), 60)
    assert response.startswith(b"HTTP/1.1 408")


async def test_a_configured_limit_for_bodies_is_a_total(tmp_path):
    async with running_node(tmp_path, {"http.body_timeout_ms": 500}) as node:
        response = await trickle(node, 3_000, 12_000)
    assert b"within 0.5 s, which is http.body_timeout_ms" in response


@on_linux
async def test_a_reader_is_not_cut_off_while_it_empties_the_kernels_queue(link):
    async def respond(request):
        request.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 200_000)
        return web.Response(body=b"x" * 600_000)

    link.bytes_per_s = 100_000
    server = await asyncio.get_running_loop().create_server(
        Connections(respond, limit=5, header_timeout_s=60, stall_s=0.7), "127.0.0.1"
    )
    async with server, aiohttp.ClientSession() as session:
        response = await session.get(link.to(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"))
        assert len(await response.read()) == 600_000
