"""Tests the node's end of the append channel: an append there is the same as a request, and has the same limits."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from decimal import Decimal
from itertools import count

import aiohttp
import msgspec
import pytest

import shoal
from shoal import ANY_VERSION, NO_STREAM, NewEvent, telemetry
from shoal.client import appends as client_appends
from shoal.client.retry import RetryPolicy
from shoal.client.transport import HttpTransport
from shoal.errors import ShoalError, Unauthorized
from shoal.http.protocol import auth
from shoal.http.protocol.budget import RESERVE_BYTES, Share
from shoal.model import append_frames as frames
from shoal.model.append_frames import ALL_ANSWERED, SentAppend, SentEvent, Stored
from shoal.security.tokens import TokenFile
from shoal.server.shoald import Shoald
from shoal.store.streams.streams import LocalStreams
from tests.support.fixtures.http_node import HttpNode, configured, node_and_budget, running_node
from tests.support.waiting import equal_to, eventually

NUMBERS = count()
PATIENT = {"attempt_ms": 60_000, "timeout_ms": 60_000}
LIMITS = {"event_bytes": 200, "events_per_append": 3, "event_type_bytes": 8, "tags_per_event": 2, "depth": 3}
UUID = "0192f0c1-7c3a-7000-8000-000000000001"


def event(data=b"1", **fields):
    plain = dict.fromkeys(SentEvent.__struct_fields__) | {"event_type": "t", "data": data}
    return SentEvent(**(plain | {"other_id": f"id {next(NUMBERS)}"} | fields))


def frame(*events, stream_id="s"):
    return frames.encode([SentAppend(stream_id, ANY_VERSION, [*events], None, False)])


def channel(node, **options):
    return node.session.ws_connect(f"{node.url}/v1/append-channel", **options)


async def outcomes(socket):
    return frames.decode_outcomes(await socket.receive_bytes()).outcomes


async def close_code(socket):
    message = await socket.receive()
    assert message.type is aiohttp.WSMsgType.CLOSE
    return message.data


@pytest.fixture
def requests(monkeypatch):
    """The paths of the appends that clients have sent as requests."""
    seen, send = [], HttpTransport.send

    def noting(transport, request, attempt):
        seen.append(request.path)
        return send(transport, request, attempt)

    monkeypatch.setattr(HttpTransport, "send", noting)
    return seen


@pytest.fixture
def held(monkeypatch):
    """Delays the results of appends until it is set. `count` is the number of appends that were submitted."""
    released, submit = asyncio.Event(), LocalStreams.append_proposed
    released.count = 0

    async def later(result):
        await released.wait()
        return await result

    def holding(streams, *arguments, **options):
        released.count += 1
        return later(submit(streams, *arguments, **options))

    monkeypatch.setattr(LocalStreams, "append_proposed", holding)
    return released


def own(name, data=1, **fields):
    return NewEvent("t", data, event_id=name, **fields)


VALID = [
    ("a", NO_STREAM, [own(UUID, {"price": Decimal("1.10")}, metadata={"by": "é"}, tags=["y", "x"])], {}),
    ("a", NO_STREAM, [own("conflict")], {}),
    ("a", ANY_VERSION, [own(UUID)], {}),
    ("a", ANY_VERSION, [own(UUID), own("new", tags=[])], {"skip_known": True}),
    ("a", ANY_VERSION, [own("newer"), own("new")], {}),
    ("a", ANY_VERSION, [], {}),
    ('b/"é', ANY_VERSION, [own("1", b" \x00 "), own("2", b"\x89PNG", data_content_type="image/png")], {}),
    ("c", ANY_VERSION, [own("3", {"raw": b"\xff"}), own("4", metadata={"raw": b"\xff", "n": 1.5})], {}),
    ("c", ANY_VERSION, [own("5", b' {"a": 1}\n', data_content_type="application/json", metadata={})], {}),
    (
        "c",
        ANY_VERSION,
        [own("6", b"", data_content_type="text/plain"), own("7", None), own(UUID.upper())],
        {},
    ),
    ("d", ANY_VERSION, [own("8", occurred_at=datetime(1970, 1, 1, 0, 0, 1, tzinfo=UTC))], {}),
    ("d", ANY_VERSION, [own("9", occurred_at="2020-02-02T02:02:02Z")], {"reuse_ids": 0}),
    ("d", 1, [own("10", [[[1]]], metadata={"a": [[1]]})], {}),
]
INVALID = [
    ("e", -9, [own("a")], {}),
    ("e", ANY_VERSION, [own("a")], {"reuse_ids": -1}),
    ("e" * 5_000, ANY_VERSION, [own("a")], {}),
    ("e", ANY_VERSION, [own("a", "x" * 200)], {}),
    ("e", ANY_VERSION, [own("a", b"x" * 150, metadata={"m": "x" * 100})], {}),
    ("e", ANY_VERSION, [own(name) for name in "abcd"], {}),
    ("e", ANY_VERSION, [NewEvent("t" * 9, 1)], {}),
    ("e", ANY_VERSION, [own("a", tags=["x", "y", "z"])], {}),
    ("e", ANY_VERSION, [own("a", [[[[1]]]])], {}),
    ("e", ANY_VERSION, [own("a", metadata={"a": [[[1]]]})], {}),
    ("e", ANY_VERSION, [own("a", {"a": [[[b"x"]]]})], {}),
    ("e", ANY_VERSION, [own("a" * 5_000)], {}),
]


async def transcript(url, name, calls):
    said = []
    async with shoal.connect(url, store=name, **PATIENT) as store:
        for stream_id, expected, events, options in calls:
            try:
                done = await store.streams.append(stream_id, expected, events, **options)
                said.append((done.first_version, int(done), done.position, done.duplicate, done.skipped))
            except ShoalError as error:
                said.append((type(error), error.detail, error.facts, error.outcome))
        for each in await store.streams.read_all(count=100):
            fields = msgspec.structs.asdict(each)
            said.append(
                {key: value for key, value in fields.items() if not key.endswith(("epoch_us", "clock_raw"))}
            )
            said.append(each.clock_time if each.event_id in {"8", "9"} else None)
    return said


@pytest.mark.slow
async def test_results_errors_and_events_are_those_of_requests(tmp_path, monkeypatch, requests):
    async with running_node(tmp_path, {"limits": LIMITS}) as node:
        for name in ("channel", "requests"):
            await node.call("PUT", f"/v1/stores/{name}")
        on_channel = await transcript(node.url, "channel", VALID + INVALID)
        assert requests == [f"/streams/{stream_id}" for stream_id, *_ in INVALID]
        monkeypatch.setattr(client_appends, "APPEND_BYTES", 0)
        assert on_channel == await transcript(node.url, "requests", VALID + INVALID)
    assert all(issubclass(each[0], ShoalError) for each in on_channel[len(VALID) :][: len(INVALID)])


@pytest.mark.sampled
@pytest.mark.parametrize(
    "invalid",
    [
        frame(event(b"{")),
        frame(event(b'{"a":1,"a":2}')),
        frame(event(b"\xff", content_type="application/cbor")),
        frame(event(b"{", content_type="application/json")),
        frame(event(b"{", content_type="")),
        frame(event(content_type="text/plain\r\nA: b")),
        frame(event(metadata=b"[1]")),
        frame(event(metadata=b"")),
        frame(event(metadata=b"\x01", metadata_type="application/cbor")),
        frame(event(other_id=None)),
        frame(event(other_id=UUID), event(event_id=bytes.fromhex(UUID.replace("-", "")))),
        frame(event(occurred_at=1_700_000_000)),
        frame(event(), stream_id="$system"),
    ],
    ids=lambda _: "",
)
async def test_what_only_another_client_could_send_is_refused_too(tmp_path, invalid):
    async with running_node(tmp_path) as node, channel(node) as socket:
        await socket.send_bytes(invalid)
        await socket.send_bytes(frame(event()))
        assert [await outcomes(socket), await outcomes(socket)] == [[None], [Stored(0, 0, 1, False, 0)]]


@pytest.mark.parametrize(
    "malformed", [b"", b"\x90", frame(event(event_id=b"short")), "text"], ids=lambda _: ""
)
async def test_a_malformed_frame_ends_the_channel_after_the_earlier_responses(tmp_path, malformed):
    async with running_node(tmp_path) as node, channel(node) as socket:
        await socket.send_bytes(frame(event()))
        await (socket.send_str if isinstance(malformed, str) else socket.send_bytes)(malformed)
        await socket.send_bytes(frame(event()))
        assert [len(await outcomes(socket)), await close_code(socket)] == [1, ALL_ANSWERED]
        assert len((await node.call("GET", "/v1/streams/s")).json["events"]) == 1


async def test_frames_have_a_size_limit(tmp_path):
    async with running_node(tmp_path) as node, channel(node) as socket:
        padding = frames.FRAME_BYTES - len(frame(event(b"1" * 1_000, other_id="a"))) + 1_000
        await socket.send_bytes(frame(event(b'"%b"' % (b"x" * (padding - 2)), other_id="a")))
        assert await outcomes(socket) == [Stored(0, 0, 1, False, 0)]
        await socket.send_bytes(b"x" * (frames.FRAME_BYTES + 1))
        assert await close_code(socket) == aiohttp.WSCloseCode.MESSAGE_TOO_BIG


async def test_the_limit_of_a_body_holds(tmp_path):
    limits = {"body_bytes": 65_536, "event_bytes": 60_000}
    async with running_node(tmp_path, {"limits": limits}) as node, shoal.connect(node.url) as store:
        with pytest.raises(shoal.errors.BodyTooLarge):
            await store.streams.append("s", ANY_VERSION, [NewEvent("t", b"x" * 55_000)])


async def test_a_client_that_ignores_the_window_is_sent_away(tmp_path, held):
    async with running_node(tmp_path) as node, channel(node) as socket:
        held.count = 0
        for _ in range(2 * frames.FRAMES_IN_FLIGHT):
            await socket.send_bytes(frame(event()))
        await eventually(lambda: held.count >= frames.FRAMES_IN_FLIGHT)
        held.set()
        responses = [message async for message in socket]
        assert (len(responses), socket.close_code) == (held.count, ALL_ANSWERED)
        assert held.count <= frames.FRAMES_IN_FLIGHT + 1


async def test_large_frames_are_charged_to_the_budget_and_small_ones_never_wait(tmp_path, held):
    large = b'"%b"' % (b"x" * 40_000)
    async with node_and_budget(tmp_path) as (node, budget), channel(node) as socket:
        others = [Share(budget) for _ in range(3)]
        for share, size in zip(
            others, (RESERVE_BYTES // 2, RESERVE_BYTES // 2, budget.capacity), strict=True
        ):
            assert share.try_grow(size)
        held.set()
        await socket.send_bytes(frame(event(large)))
        await socket.send_bytes(frame(event()))
        assert [await outcomes(socket), await outcomes(socket)] == [[None], [Stored(0, 0, 1, False, 0)]]
        others[2].keep(0)
        held.clear()
        await socket.send_bytes(frame(event(large)))
        await eventually(lambda: budget.used > 120_000)
        held.set()
        assert (await outcomes(socket), budget.used) == ([Stored(1, 1, 2, False, 0)], 0)


async def test_a_token_counts_from_its_creation_until_its_revocation(tmp_path, monkeypatch):
    monkeypatch.setattr(auth, "FRESH_S", -1)
    tokens, one = TokenFile(tmp_path), [NewEvent("t", 1)]
    async with running_node(tmp_path) as node, shoal.connect(node.url) as anonymous:
        await anonymous.streams.append("s", ANY_VERSION, one)
        token = await asyncio.to_thread(tokens.add, "append")
        (entry,) = await asyncio.to_thread(tokens.tokens)
        reader = await asyncio.to_thread(tokens.add, "read")
        async with shoal.connect(node.url, token=token) as holder:
            await holder.streams.append("s", ANY_VERSION, one)
            await asyncio.to_thread(tokens.remove, entry.id)
            for store in (anonymous, holder):
                with pytest.raises(Unauthorized) as caught:
                    await store.streams.append("s", ANY_VERSION, one)
                assert caught.value.outcome == "not-applied"
        headers = {"Authorization": f"Bearer {reader}"}
        with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
            await channel(node, headers=headers)
        assert len((await node.call("GET", "/v1/streams/s", headers=headers)).json["events"]) == 2


async def test_another_sites_page_cannot_open_a_channel(tmp_path):
    async with running_node(tmp_path, {"http.allowed_origins": ["http://friend.example"]}) as node:
        for headers in ({"Origin": "http://other.example"}, {"Origin": "null"}, {"Host": "rebound.example"}):
            with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
                await channel(node, headers=headers)
        async with channel(node, origin="http://friend.example") as socket:
            await socket.send_bytes(frame(event()))
            assert await outcomes(socket) == [Stored(0, 0, 1, False, 0)]
        assert "POST /v1/streams/" in (await node.call("GET", "/v1/append-channel")).json["detail"]


async def test_an_idle_channel_is_closed(tmp_path, monkeypatch):
    monkeypatch.setattr("shoal.http.protocol.channel.IDLE_S", 0.01)
    async with running_node(tmp_path) as node, channel(node) as socket:
        assert await close_code(socket) == ALL_ANSWERED


@asynccontextmanager
async def stoppable(data_dir):
    """Yield a node, and a function that shuts it down."""
    shoald = Shoald(configured(data_dir))
    await shoald.__aenter__()
    stopping = []

    def stop():
        stopping.append(asyncio.create_task(shoald.__aexit__(None, None, None)))

    async with aiohttp.ClientSession() as session:
        try:
            yield HttpNode(shoald.urls[0], session), stop
        finally:
            await (stopping[0] if stopping else shoald.__aexit__(None, None, None))


async def test_a_shutdown_responds_to_the_appends_in_flight(tmp_path, held):
    async with (
        stoppable(tmp_path) as (node, stop),
        shoal.connect(node.url, retry=RetryPolicy(attempts=1), **PATIENT) as store,
        channel(node) as idle,
    ):
        held.count = 0
        calls = asyncio.gather(*(store.streams.append(name, NO_STREAM, [NewEvent("t", 1)]) for name in "abc"))
        await eventually(lambda: held.count, equal_to(3))
        stop()
        assert await close_code(idle) == ALL_ANSWERED
        held.set()
        assert await calls == [0, 0, 0]


async def test_each_append_is_traced_even_if_its_client_leaves(tmp_path, held):
    seen = []
    async with running_node(tmp_path) as node:
        telemetry.attach("channel", telemetry.STREAM_WRITE, lambda name, *_: seen.append(name))
        try:
            held.count = 0
            async with aiohttp.ClientSession() as session:
                socket = await channel(HttpNode(node.url, session))
                await socket.send_bytes(frame(event()))
                await socket.send_bytes(frame(event()))
                await eventually(lambda: held.count, equal_to(2))
            held.set()
            await eventually(lambda: len(seen), equal_to(4))
        finally:
            telemetry.detach("channel")
    assert seen == [telemetry.STREAM_WRITE_START] * 2 + [telemetry.STREAM_WRITE_STOP] * 2


@pytest.mark.parametrize("sender", [aiohttp.ClientWebSocketResponse, aiohttp.web.WebSocketResponse])
async def test_a_frame_that_arrives_twice_acknowledges_no_other_append(tmp_path, monkeypatch, sender):
    send, sent = sender.send_bytes, []

    def repeating_the_first(socket, data):
        sent.append(data)
        return send(socket, sent[0])

    monkeypatch.setattr(sender, "send_bytes", repeating_the_first)
    async with running_node(tmp_path) as node, shoal.connect(node.url, **PATIENT) as store:
        versions = [await store.streams.append("s", ANY_VERSION, [NewEvent("t", n)]) for n in range(2)]
    assert (versions, len(sent)) == ([0, 1], 2)


async def test_a_released_client_gets_only_the_fields_that_it_knows(tmp_path):
    async with running_node(tmp_path) as node, channel(node) as socket:
        await socket.send_bytes(frame(event()))
        assert len(msgspec.msgpack.decode(await socket.receive_bytes())) == 4
