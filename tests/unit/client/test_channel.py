"""Tests the client's end of the append channel against nodes that misbehave.

Each append must still succeed, fail, be retried or be cancelled by itself.
"""

from __future__ import annotations

import asyncio
import json

import pytest
from aiohttp import WSMsgType, web
from msgspec.structs import replace

from shoal.base import timeouts
from shoal.base.ids import unpack
from shoal.client import appends
from shoal.client.channels.base import IDLE_MS, REFUSED_MS
from shoal.client.retry import RetryPolicy
from shoal.errors import InternalError, OutcomeUnknown, ShuttingDown, Timeout, Unreachable
from shoal.model import append_frames as frames
from shoal.model.append_frames import FRAME_APPENDS, FRAME_BYTES, FRAMES_IN_FLIGHT, Stored
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fakes.scripted_node import ScriptedNode, hang_up, json_response, never_respond, problem
from tests.support.fixtures.clients import Clients
from tests.support.waiting import equal_to, eventually

ONCE = RetryPolicy(attempts=1)
HEDGING = {"attempt_ms": 20, "timeout_ms": 600_000}
PATIENT = {"attempt_ms": 600_000, "timeout_ms": 600_000}
STORED = Stored(0, 0, 1, False, 0)
REQUESTED = json_response({"stream_id": "s", "first_version": 0, "version": 7, "position": 1}, 201)
"""The version tells an append that was stored by a request from one that was stored on the channel."""


@pytest.fixture
async def clients():
    made = Clients()
    yield made
    await made.close()


class ChannelNode(ScriptedNode):
    """A node with a channel. It stores every frame at once, unless it is `silent` and the test responds."""

    def __init__(self, *script, silent=False, leads=True):
        super().__init__(*(script or [REQUESTED]))
        self.channel, self.silent, self.leads = self._serve, silent, leads
        self.frames, self.sizes, self.sockets, self.handshakes, self.ended = [], [], [], [], 0

    async def _serve(self, request):
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        self.sockets.append(socket)
        self.handshakes.append(request)
        try:
            while (message := await socket.receive()).type is WSMsgType.BINARY:
                self.frames.append(frames.decode_frame(message.data))
                self.sizes.append(len(message.data))
                if not self.silent:
                    await self.respond(*[STORED] * len(self.frames[-1]))
        finally:
            self.ended += 1
        return socket

    async def respond(self, *outcomes):
        await self.sockets[-1].send_bytes(frames.encode(frames.Outcomes(self.url, self.leads, "h", outcomes)))

    async def break_off(self):
        await eventually(lambda: self.frames)
        self.handshakes[-1].transport.abort()

    def streams(self):
        return ["".join(each.stream_id for each in frame) for frame in self.frames]

    def requested(self):
        return sorted(seen.path.rpartition("/")[2] for seen in self.seen)


def start(store, names, data=1):
    return [asyncio.create_task(store.streams.append(n, ANY_VERSION, [NewEvent("t", data)])) for n in names]


def results(tasks):
    return asyncio.gather(*tasks, return_exceptions=True)


def document(code, **facts):
    return json.dumps({"code": code, "outcome": "not-applied", **facts}).encode()


async def test_appends_that_begin_together_share_a_frame_and_all_share_a_connection(clients):
    async with ChannelNode() as node:
        store = clients.connect(node, token="secret", **PATIENT)
        assert [each.stream_id for each in await results(start(store, "abc"))] == ["a", "b", "c"]
        assert await results(start(store, "d")) == [0]
    (handshake,) = node.handshakes
    assert (node.streams(), node.seen, store.history) == (["abc", "d"], [], "h")
    assert handshake.path == "/v1/stores/main/append-channel"
    assert handshake.headers["Authorization"] == "Bearer secret"


async def test_a_frame_waits_for_the_responses_to_others_only_beyond_the_limit(clients):
    async with ChannelNode(silent=True) as node:
        store, tasks = clients.connect(node, **PATIENT), []
        for sent in range(FRAMES_IN_FLIGHT):
            tasks += start(store, "a")
            await eventually(lambda sent=sent: len(node.frames) > sent)
        tasks += start(store, "b")
        await asyncio.sleep(0.01)
        tasks += start(store, "c")
        await node.respond(STORED)
        await eventually(lambda: node.streams()[-1], equal_to("bc"))
        await store.close()
        first, *others = await results(tasks)
    assert (first, {type(error) for error in others}) == (0, {OutcomeUnknown})
    assert [type(error) for error in await results(start(store, "ab"))] == [ShuttingDown] * 2


async def test_frames_are_limited_in_appends_and_bytes(clients):
    async with ChannelNode() as node:
        store = clients.connect(node, **PATIENT)
        await asyncio.gather(*start(store, "a" * (FRAME_APPENDS + 2)))
        assert [len(frame) for frame in node.frames] == [FRAME_APPENDS, 2]
        await asyncio.gather(*start(store, "a" * 20, "x" * 10_000), *start(store, "b", "x" * FRAME_BYTES))
        await store.streams.append("c", 2**70, [NewEvent("t", 1)])
    assert (node.requested(), len(node.frames)) == (["b", "c"], 6)
    assert max(node.sizes) <= FRAME_BYTES


async def test_only_the_append_that_may_succeed_later_is_retried_with_its_event_ids(clients):
    async with ChannelNode(silent=True) as node:
        tasks = start(clients.connect(node, **PATIENT), "abcd")
        await eventually(lambda: node.frames)
        await node.respond(STORED, document("too-busy", retry_after_ms=700), document("forbidden"), None)
        first, second, third, fourth = await results(tasks)
    assert (first, second, third.code, fourth) == (0, 7, "forbidden", 7)
    assert (node.requested(), clients.pauses.ms) == (["b", "d"], [700])
    (retried,) = (json.loads(seen.body) for seen in node.seen if seen.path.endswith("/b"))
    assert retried["events"][0]["event_id"] == unpack(node.frames[0][1].events[0].event_id)


async def test_after_a_lost_response_each_error_names_its_own_event_ids(clients):
    async with ChannelNode(silent=True) as node:
        tasks = start(clients.connect(node, retry=ONCE, **PATIENT), "ab")
        await node.break_off()
        errors = await results(tasks)
    assert [type(error) for error in errors] == [OutcomeUnknown] * 2
    sent = [[unpack(each.events[0].event_id)] for each in node.frames[0]]
    assert ([error.facts["event_ids"] for error in errors], node.seen) == (sent, [])


async def test_a_refused_retry_does_not_hide_that_the_frame_may_have_been_applied(clients):
    async with ChannelNode(problem(403, "forbidden"), silent=True) as node:
        tasks = start(clients.connect(node, **PATIENT), "ab")
        await node.break_off()
        assert [(error.code, error.outcome) for error in await results(tasks)] == [
            ("forbidden", "unknown")
        ] * 2


@pytest.mark.parametrize(("code", "outcome"), [(frames.ALL_ANSWERED, "not-applied"), (1001, "unknown")])
async def test_only_the_nodes_own_close_code_proves_that_a_frame_was_ignored(clients, code, outcome):
    async with ChannelNode(problem(403, "forbidden"), silent=True) as node:
        store = clients.connect(node, **PATIENT)
        tasks = start(store, "a")
        await eventually(lambda: node.frames)
        await node.sockets[0].close(code=code)
        assert [error.outcome for error in await results(tasks)] == [outcome]
        assert [error.code for error in await results(start(store, "a"))] == ["forbidden"]


async def test_appends_that_reached_no_node_are_not_applied(clients):
    async with ChannelNode() as node:
        store = clients.connect(node, retry=ONCE)
    errors = await results(start(store, "ab"))
    assert [(type(error), error.outcome) for error in errors] == [(Unreachable, "not-applied")] * 2


async def test_retries_have_only_the_time_that_the_channel_left(clients):
    async with ChannelNode(silent=True) as node:
        tasks = start(clients.connect(node, timeout_ms=5_000, attempt_ms=5_000), "ab")
        await eventually(lambda: node.frames)
        clients.clock.advance(5_000)
        await node.break_off()
        assert ([type(error) for error in await results(tasks)], node.seen) == ([OutcomeUnknown] * 2, [])


async def test_a_channel_that_falls_silent_times_out_and_is_replaced(clients):
    async with ChannelNode() as node:
        store = clients.connect(node, timeout_ms=1_000, retry=ONCE, attempt_ms=1_000)
        assert await results(start(store, "a")) == [0]
        node.silent = True
        tasks = start(store, "a")
        await eventually(lambda: len(node.frames), equal_to(2))
        clients.clock.advance(1_000)
        (error,) = await results(tasks)
        assert (type(error), error.facts["last"]) == (OutcomeUnknown, "timeout")
        await eventually(lambda: node.ended)
        node.silent = False
        assert (await results(start(store, "a")), len(node.sockets)) == ([0], 2)


@pytest.mark.parametrize("outcomes", [[], [STORED], [STORED] * 3, ["text", "text"]])
async def test_a_malformed_response_acknowledges_nothing(clients, outcomes):
    async with ChannelNode(silent=True) as node:
        store = clients.connect(node, **PATIENT)
        tasks = start(store, "ab")
        await eventually(lambda: node.frames)
        await node.respond(*outcomes)
        assert [(type(e), e.outcome) for e in await results(tasks)] == [(InternalError, "unknown")] * 2
        assert await results(start(store, "c")) == [7]


async def opened(store, node):
    """Make the node's channel the client's choice, however slow the machine is, and silence it."""
    transport = store._transport
    with pytest.MonkeyPatch.context() as patch:
        # After one slow attempt, the client would stay with another node.
        patch.setattr(transport, "options", replace(transport.options, **PATIENT))
        patch.setattr(transport, "client", transport.client._replace(options=transport.options))
        await eventually(lambda: store.streams.append("a", ANY_VERSION, [NewEvent("t", 1)]), equal_to(0))
    node.silent = True
    node.frames.clear()


async def test_appends_go_to_another_node_if_the_first_hangs_and_their_frame_is_withdrawn(clients):
    async with ChannelNode() as hanging, ScriptedNode(REQUESTED) as other:
        store = clients.connect(hanging, other, attempt_ms=100, timeout_ms=600_000)
        await opened(store, hanging)
        assert await results(start(store, "ab")) == [7, 7]
        await eventually(lambda: hanging.ended)
    assert hanging.streams() == ["ab"]


@pytest.mark.parametrize(("late", "version"), [(STORED, 0), (None, 7)])
async def test_a_late_response_still_counts(clients, late, version):
    async with ChannelNode() as slow, ScriptedNode(never_respond) as other:
        store = clients.connect(slow, other, attempt_ms=100, timeout_ms=600_000)
        await opened(store, slow)
        other.seen.clear()
        tasks = start(store, "ab")
        await eventually(lambda: len(other.seen), equal_to(2))
        await slow.respond(late, late)
        assert await results(tasks) == [version] * 2


async def test_a_node_that_hangs_before_the_channel_is_open_is_avoided(clients):
    async with ScriptedNode(never_respond) as hanging, ScriptedNode(REQUESTED) as other:
        hanging.channel = never_respond
        store = clients.connect(hanging, other, attempt_ms=200, timeout_ms=600_000)
        assert await results(start(store, "ab")) == [7, 7]
    assert hanging.seen == []


async def test_a_burst_of_appends_waits_for_the_channel_to_the_only_node(clients, monkeypatch):
    monkeypatch.setattr(timeouts, "SHORT", timeouts.Limits(600_000, 600_000))
    async with ChannelNode() as node:
        serve = node.channel

        async def serve_late(request):
            await asyncio.sleep(0.3)
            return await serve(request)

        node.channel = serve_late
        store = clients.connect(node, attempt_ms=100, timeout_ms=600_000)
        assert await results(start(store, "abc", "x" * (FRAME_BYTES // 2))) == [0, 0, 0]


async def test_the_channel_follows_the_leader(clients):
    async with ChannelNode(leads=False) as first, ChannelNode() as second:
        store = clients.connect(first, second, **PATIENT)
        for name in "abcd":
            await results(start(store, name))
        first.leads, second.leads = True, False
        for name in "efg":
            await results(start(store, name))
    assert (first.streams(), second.streams()) == (["a", "f", "g"], ["b", "c", "d", "e"])


@pytest.mark.parametrize(
    "refusal",
    [
        problem(404, "not-found"),
        json_response("a proxy's page"),
        json_response("", 101),
        hang_up,
        never_respond,
    ],
    ids=["released node", "upgrade ignored", "no upgrade headers", "hangs up", "hangs"],
)
async def test_without_a_channel_appends_are_requests(clients, refusal):
    async with ChannelNode() as node:
        node.channel = refusal
        store = clients.connect(node, retry=ONCE, **HEDGING)
        assert await results(start(store, "ab")) + await results(start(store, "c")) == [7, 7, 7]


async def test_a_proxy_that_passes_only_the_handshake_delays_only_the_first_append(clients):
    async with ChannelNode(silent=True) as node:
        store = clients.connect(node, **PATIENT)
        tasks = start(store, "a")
        await node.break_off()
        assert await results(tasks) + await results(start(store, "b")) == [7, 7]
        assert node.streams() == ["a"]


async def test_a_refused_channel_is_tried_again_without_delaying_an_append(clients):
    async with ChannelNode() as node:
        serve, node.channel = node.channel, problem(404, "not-found")
        store = clients.connect(node, **PATIENT)
        assert await results(start(store, "a")) == [7]
        node.channel = serve
        assert (await results(start(store, "a")), node.sockets) == ([7], [])
        clients.clock.advance(REFUSED_MS)
        assert await results(start(store, "a")) == [7]
        await opened(store, node)


async def test_a_redirect_is_not_followed(clients):
    async with ChannelNode() as node, ChannelNode() as stranger:
        node.channel = json_response("", 307, Location=f"{stranger.url}/v1/append-channel")
        assert await results(start(clients.connect(node, **PATIENT), "a")) == [7]
    assert stranger.handshakes == []


async def test_an_idle_channel_is_replaced(clients):
    async with ChannelNode() as node:
        store = clients.connect(node, **PATIENT)
        for pause_ms in (IDLE_MS - 1, IDLE_MS - 1, IDLE_MS, 0):
            assert await results(start(store, "a")) == [0]
            clients.clock.advance(pause_ms)
        await eventually(lambda: node.ended, equal_to(1))
        assert len(node.sockets) == 2


@pytest.mark.parametrize("cancelled", [0, 1])
async def test_an_append_that_is_cancelled_before_its_frame_leaves_is_not_sent(clients, cancelled):
    async with ChannelNode() as node:
        tasks = start(clients.connect(node, **PATIENT), "abc")
        asyncio.get_running_loop().call_soon(tasks.pop(cancelled).cancel)
        left = "".join(each.stream_id for each in await asyncio.gather(*tasks))
    assert node.streams() == [left]


async def test_a_cancelled_append_gives_its_result_to_no_other(clients):
    async with ChannelNode(silent=True) as node:
        store = clients.connect(node, **PATIENT)
        (first,) = start(store, "a")
        await eventually(lambda: node.frames)
        first.cancel()
        second = start(store, "b")
        await eventually(lambda: len(node.frames), equal_to(2))
        await node.respond(STORED)
        await node.respond(Stored(5, 5, 2, False, 0))
        assert await results(second) == [5]


async def test_a_cancelled_append_is_not_retried_and_the_others_continue(clients):
    async with ChannelNode(silent=True) as node:
        first, *others = start(clients.connect(node, **PATIENT), "abc")
        await eventually(lambda: node.frames)
        first.cancel()
        await node.break_off()
        assert await results(others) == [7, 7]
    assert node.requested() == ["b", "c"]


async def test_appends_beyond_the_limit_wait_and_are_not_applied_if_they_time_out(clients, monkeypatch):
    monkeypatch.setattr(appends, "MAX_CONCURRENT_APPENDS", 2)
    async with ChannelNode(hang_up) as node:
        assert await results(start(clients.connect(node, **PATIENT), "abcd")) == [0] * 4
        assert node.streams() == ["ab", "cd"]
        node.channel = hang_up
        store = clients.connect(node, timeout_ms=200, sleep=lambda _: asyncio.Event().wait())
        *pausing, waiting = start(store, "efg")
        (error,) = await results([waiting])
        assert (type(error), error.outcome) == (Timeout, "not-applied")
        for task in pausing:
            task.cancel()
        await results(pausing)
