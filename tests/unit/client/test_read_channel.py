"""Tests the client's end of the read channel against nodes and proxies that misbehave."""

from __future__ import annotations

import asyncio
import json
from urllib.parse import parse_qs

import pytest
from aiohttp import WSMsgType, web

from shoal.client.channels.base import IDLE_MS, REFUSED_MS
from shoal.client.retry import RetryPolicy
from shoal.errors import Timeout
from shoal.model import read_frames as frames
from shoal.model.append_frames import encode
from shoal.model.read_frames import Part
from tests.support.fakes.scripted_node import ScriptedNode, hang_up, json_response, never_respond, problem
from tests.support.fixtures.clients import Clients, open_read_channels
from tests.support.waiting import equal_to, eventually

PATIENT = {"attempt_ms": 600_000, "timeout_ms": 600_000}
ON_CHANNEL, REQUESTED = 0, 7
"""The version tells how a page has come."""


def page(version):
    return {"stream_id": "s", "version": version, "events": [], "next": None}


BODY = json.dumps(page(ON_CHANNEL)).encode()


@pytest.fixture
async def clients():
    made = Clients()
    yield made
    await made.close()


class ReadNode(ScriptedNode):
    """A node with a read channel. It responds at once, except to reads of the stream `slow`."""

    def __init__(self, *script):
        super().__init__(*(script or [json_response(page(REQUESTED))]))
        self.read_channel = self._serve
        self.reads, self.sockets, self.handshakes, self.ended = [], [], [], 0

    async def _serve(self, request):
        await (socket := web.WebSocketResponse()).prepare(request)
        self.sockets.append(socket)
        self.handshakes.append(request)
        while (message := await socket.receive()).type is WSMsgType.BINARY:
            self.reads += (reads := frames.decode_frame(message.data))
            if (quick := [each for each in reads if each.stream_id != "slow"]) or not reads:
                await self.respond(*(Part(each.number, 200, {}, BODY, 0) for each in quick))
        self.ended += 1
        return socket

    async def respond(self, *parts):
        await self.sockets[-1].send_bytes(encode(frames.Responses({"Shoal-Position": "5"}, parts)))


async def read(store, stream_id="s"):
    return (await store.streams.read_page(stream_id)).version


async def connected(clients, *nodes, **options):
    store = clients.connect(*nodes, **(PATIENT | options))
    await open_read_channels(store)
    return store


async def slow_read(store, node):
    """Start a read, and return its task and its number once the node has it."""
    before, task = len(node.reads), asyncio.create_task(read(store, "slow"))
    await eventually(lambda: len(node.reads) > before)
    return task, node.reads[-1].number


async def pass_only_the_handshake(request):
    await web.WebSocketResponse().prepare(request)
    await asyncio.Event().wait()


@pytest.mark.parametrize(
    "refusal",
    [problem(404, "not-found"), json_response("a page"), hang_up, never_respond, pass_only_the_handshake],
    ids=["released node", "upgrade ignored", "hangs up", "hangs", "only the handshake"],
)
async def test_without_a_channel_reads_are_requests_and_it_is_tried_again_later(clients, refusal):
    async with ReadNode() as node:
        tried, serve = [], node.read_channel
        node.read_channel = lambda request: tried.append(1) or refusal(request)
        store = clients.connect(node, retry=RetryPolicy(attempts=1), **PATIENT)
        assert await read(store) == REQUESTED
        await eventually(lambda: tried)
        assert ([await read(store) for _ in range(10)], tried) == ([REQUESTED] * 10, [1])
        node.read_channel = serve
        clients.clock.advance(max(IDLE_MS, REFUSED_MS))
        await eventually(lambda: read(store), equal_to(ON_CHANNEL))


async def test_a_channel_that_a_router_may_have_forgotten_is_replaced(clients):
    async with ReadNode() as node:
        store = await connected(clients, node)
        clients.clock.advance(IDLE_MS)
        assert await read(store) == REQUESTED
        await eventually(lambda: (node.ended, len(node.sockets)), equal_to((1, 2)))


async def test_no_read_joins_those_that_wait_on_a_silent_channel(clients):
    async with ReadNode() as node:
        store = await connected(clients, node, attempt_ms=1_000)
        task, number = await slow_read(store, node)
        clients.clock.advance(1_001)
        assert await read(store) == REQUESTED
        await node.respond(Part(number, 200, {}, BODY, 0))
        assert [await task, await read(store)] == [ON_CHANNEL] * 2


async def test_the_request_has_only_the_time_that_the_channel_left(clients):
    async with ReadNode(never_respond) as node:
        task, _ = await slow_read(await connected(clients, node), node)
        clients.clock.advance(PATIENT["timeout_ms"])
        node.handshakes[0].transport.abort()
        with pytest.raises(Timeout):
            await asyncio.wait_for(task, 60)


@pytest.mark.parametrize(
    "wrong",
    [
        lambda number: [Part(number + 1, 200, {}, BODY, 0)],
        lambda number: (
            [Part(number, 200, {}, BODY[:9], len(BODY) - 9)] * 2 + [Part(number, 200, {}, BODY[9:], 0)]
        ),
        lambda number: [Part(number, frames.SEND_REQUEST, {}, b"", 0)],
        lambda _number: ["text"],
    ],
    ids=["another read's", "a part twice", "asks for a request", "malformed"],
)
async def test_a_read_without_a_usable_response_becomes_a_request_and_uses_up_no_retry(clients, wrong):
    async with ReadNode() as node:
        task, number = await slow_read(await connected(clients, node, retry=RetryPolicy(attempts=1)), node)
        await node.respond(*wrong(number))
        assert await task == REQUESTED


async def test_a_busy_node_is_asked_again_after_the_time_that_it_names(clients):
    async with ReadNode() as node:
        task, number = await slow_read(await connected(clients, node), node)
        await node.respond(Part(number, 429, {"Retry-After": "2"}, b'{"code":"too-busy"}', 0))
        await eventually(lambda: len(node.reads), equal_to(2))
        await node.respond(Part(node.reads[1].number, 200, {}, BODY, 0))
        assert (await task, clients.pauses.ms) == (ON_CHANNEL, [2_000])


async def test_a_read_that_hangs_goes_to_another_node_too_even_while_later_ones_succeed(clients):
    async with ReadNode() as first, ReadNode() as second:
        store = await connected(clients, first, second, attempt_ms=200)
        assert await read(store) == ON_CHANNEL
        task = asyncio.create_task(read(store, "slow"))

        async def slow_reads():
            await read(store)
            return [
                (node, each) for node in (first, second) for each in node.reads if each.stream_id == "slow"
            ]

        node, copy = (await eventually(slow_reads, lambda found: len(found) == 2))[0]
        assert parse_qs(copy.query)["wait_for"] == ["5"]
        await node.respond(Part(copy.number, 200, {}, BODY, 0))
        assert await task == ON_CHANNEL
        await eventually(lambda: second.ended)
