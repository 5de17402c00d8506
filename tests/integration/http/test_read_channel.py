"""Tests reads on the channel between a real client and real nodes. The oracle is the same read as a request."""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager

import aiohttp
import pytest

import shoal
from shoal import ANY_VERSION, NewEvent, telemetry
from shoal.base import futures
from shoal.client.calls import Options
from shoal.client.http_request import HttpExchange
from shoal.client.retry import RetryPolicy
from shoal.errors import Forbidden, InternalError, OtherHistory, ShoalError, ShuttingDown, Unauthorized
from shoal.http.protocol import auth
from shoal.http.protocol import budget as budget_module
from shoal.http.protocol.budget import RESERVE_BYTES, Share
from shoal.model import read_frames as frames
from shoal.model.append_frames import ALL_ANSWERED, encode
from shoal.model.read_frames import SentRead
from shoal.store.common.copying import copying
from shoal.store.local import LocalStore
from shoal.store.streams.streams import LocalStreams
from tests.integration.http.test_append_channel import close_code, stoppable
from tests.support.fakes.slow_link import SlowLink
from tests.support.fixtures import tokens
from tests.support.fixtures.clients import open_read_channels
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.http_node import node_and_budget, running_node
from tests.support.waiting import at_least, equal_to, eventually

PATIENT = {"attempt_ms": 120_000, "timeout_ms": 600_000}
ONCE = RetryPolicy(attempts=1)
ONE = [NewEvent("t", 1)]


def channel(node, **options):
    return node.session.ws_connect(f"{node.url}/v1/read-channel", **options)


def frame(*stream_ids):
    return encode([SentRead(number, each, "", "") for number, each in enumerate(stream_ids)])


async def parts(socket):
    return frames.decode_responses(await socket.receive_bytes()).parts


@asynccontextmanager
async def reader(*urls, **options):
    """Yield a client whose read channels are open."""
    async with shoal.connect(*urls, **(PATIENT | options)) as store:
        await open_read_channels(store)
        yield store


@pytest.fixture
def requests(monkeypatch):
    """The streams that clients have read with requests."""
    seen, send = [], HttpExchange.send

    def noting(exchange, url, outgoing, *others):
        if outgoing.method == "GET" and "/streams/" in outgoing.path:
            seen.append(outgoing.path.rpartition("/")[2])
        return send(exchange, url, outgoing, *others)

    monkeypatch.setattr(HttpExchange, "send", noting)
    return seen


@pytest.fixture
def held(monkeypatch):
    """Delays the node's reads of the stream `slow` until it is set. `count` is the number of those that wait."""
    released, read = asyncio.Event(), LocalStreams.read_page
    released.count = 0

    async def holding(streams, stream_id, *arguments, **options):
        if stream_id == "slow":
            released.count += 1
            try:
                await released.wait()
            finally:
                released.count -= 1
        return await read(streams, stream_id, *arguments, **options)

    monkeypatch.setattr(LocalStreams, "read_page", holding)
    return released


READS = [
    *(("short", {"consistency": level}) for level in (None, "local", "leader", "linearizable", "eventual")),
    *(
        ("long", {"start": start, "count": count})
        for start in (None, 7, 999, -1)
        for count in (0, 3, 2**70, 999)
    ),
    ("long", {"direction": "backward", "start": 50, "count": 2}),
    ("long", {"direction": "side&ways=1"}),
    ("long", {"since": "2020-02-02T02:02:02+01:00", "until": "2200-01-01T00:00:00Z", "count": 2}),
    ("long", {"since": 1_700_000_000}),
    *((name, {}) for name in ("large", "missing", "deleted", "tombstoned", "cut", 'a/%2F "é', "x" * 101)),
]


async def transcript(node, store):
    """Return the results of `READS`, and what the node has counted and traced meanwhile."""

    async def counted():
        lines = (await node.call("GET", "/metrics")).body.decode().splitlines()
        return Counter(
            {k: float(v) for k, v in (x.split() for x in lines if x.startswith("shoal_http_answers"))}
        )

    said, traced, before = [], [], await counted()
    telemetry.attach("reads", telemetry.STREAM_READ, lambda name, *_: traced.append(name))
    try:
        for stream_id, options in READS:
            try:
                said.append(await store.streams.read_page(stream_id, **options))
            except ShoalError as error:
                said.append((type(error), error.detail, error.facts, error.outcome))
    finally:
        telemetry.detach("reads")
    return said, traced, await counted() - before


@pytest.mark.slow
async def test_pages_errors_and_metrics_are_those_of_requests(tmp_path, requests):
    limits = {"page_events": 500, "stream_id_bytes": 100}
    async with running_node(tmp_path, {"limits": limits}) as node, reader(node.url) as store:
        streams = store.streams
        for name in ("short", "deleted", "tombstoned", "cut", 'a/%2F "é'):
            await streams.append(name, ANY_VERSION, [NewEvent("t", b"\xff", {"é": 1}, ["x"]), *ONE])
        await streams.append("long", ANY_VERSION, ONE * 600)
        await streams.append("large", ANY_VERSION, [NewEvent("t", "x" * 3_000_000)] * 2)
        await streams.delete("deleted")
        await streams.delete("tombstoned", hard=True)
        await streams.scavenge("cut", keep_versions=1, require_snapshot=False)
        on_channel = await transcript(node, store)
        assert requests == []
        with copying():  # The node must check the hashes of such reads, which only a request can ask for.
            assert on_channel == await transcript(node, store)
        assert len(requests) == len(READS)


async def test_a_client_opens_its_channel_by_itself(tmp_path, requests):
    async with running_node(tmp_path) as node, shoal.connect(node.url, **PATIENT) as store:

        async def read():
            requests.clear()
            await asyncio.gather(*(store.streams.read_page("s") for _ in range(50)), return_exceptions=True)
            return requests

        assert len(await read()) == 50
        await eventually(read, equal_to([]))


async def test_a_slow_read_holds_up_neither_reads_nor_appends(tmp_path, held, requests):
    async with running_node(tmp_path) as node, reader(node.url) as store:
        await node.append("s", 1)
        slow, quick = (asyncio.create_task(store.streams.read_page(name)) for name in ("slow", "s"))
        assert ((await quick).version, await store.streams.append("slow", ANY_VERSION, ONE)) == (0, 0)
        assert (await store.streams.read_page("s")).stream_id == "s"
        held.set()
        assert ((await slow).stream_id, requests) == ("slow", [])


async def test_a_cancelled_read_ends_at_the_node_and_its_page_reaches_no_other_call(tmp_path, held):
    async with running_node(tmp_path) as node, reader(node.url) as store:
        await node.append("slow", 1, 2)
        first, second = (asyncio.create_task(store.streams.read_page("slow", start)) for start in (0, 1))
        await eventually(lambda: held.count, equal_to(2))
        first.cancel()
        held.set()
        assert [each.data for each in (await second).events] == [2]
        held.clear()
        await open_read_channels(store)
        third = asyncio.create_task(store.streams.read_page("slow"))
        await eventually(lambda: held.count)
        third.cancel()
        await eventually(lambda: held.count, equal_to(0))


async def test_closing_the_client_ends_its_reads(tmp_path, held):
    async with running_node(tmp_path) as node, reader(node.url) as store:
        waiting = asyncio.create_task(store.streams.read_page("slow"))
        await eventually(lambda: held.count)
        await store.close()
        with pytest.raises(ShuttingDown):
            await waiting
        await eventually(lambda: held.count, equal_to(0))


async def test_a_shutdown_responds_to_the_reads_in_flight(tmp_path, held):
    async with (
        stoppable(tmp_path) as (node, stop),
        reader(node.url, retry=ONCE) as store,
        channel(node) as idle,
    ):
        await node.append("slow", 1)
        waiting = asyncio.create_task(store.streams.read_page("slow"))
        await eventually(lambda: held.count)
        stop()
        assert await close_code(idle) == ALL_ANSWERED
        held.set()
        assert (await waiting).version == 0


async def test_a_token_reads_only_its_streams_and_only_until_its_revocation(tmp_path, monkeypatch, requests):
    monkeypatch.setattr(auth, "FRESH_S", -1)
    async with running_node(tmp_path) as node, reader(node.url) as anonymous:
        for name in ("own", "other"):
            await node.append(name, 1)
        token = await tokens.add(tmp_path, "read", ["own"])
        async with reader(node.url, token=token) as holder:
            assert (await holder.streams.read_page("own")).version == 0
            with pytest.raises(Forbidden):
                await holder.streams.read_page("other")
            assert requests == []
            await tokens.add(tmp_path, "admin")
            await tokens.revoke(tmp_path, token)
            for store in (anonymous, holder):
                with pytest.raises(Unauthorized):
                    await store.streams.read_page("own")


async def test_another_sites_page_gets_no_channel(tmp_path):
    async with running_node(tmp_path) as node:
        assert "GET /v1/streams/" in (await node.call("GET", "/v1/read-channel")).json["detail"]
        with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
            await channel(node, origin="http://other.example")


async def test_a_store_that_was_created_again_is_read_only_by_a_new_client(tmp_path, requests):
    async with running_node(tmp_path) as node:
        await node.call("PUT", "/v1/stores/shop")
        async with reader(node.url, store="shop") as store:
            await store.streams.append("s", ANY_VERSION, ONE * 2)
            for method in ("DELETE", "PUT"):
                await node.call(method, "/v1/stores/shop")
            await node.call("POST", "/v1/stores/shop/streams/s", [{"event_type": "t", "data": "new"}] * 3)
            for version in (0, 1):
                with pytest.raises(OtherHistory, match="has another store"):
                    await store.streams.read_page("s", version)
        async with reader(node.url, store="shop") as store:
            requests.clear()
            assert (await store.streams.read_page("s")).version == 2
            assert requests == []


async def test_a_bug_in_one_read_is_logged_and_reported(tmp_path, monkeypatch, caplog):
    async def fail(*_, **__):
        raise ZeroDivisionError

    async with running_node(tmp_path) as node, reader(node.url, retry=ONCE) as store:
        monkeypatch.setattr(LocalStreams, "read_page", fail)
        with pytest.raises(InternalError):
            await store.streams.read_page("s")
    assert "a read of 's' failed" in caplog.text


@pytest.mark.parametrize(
    "malformed", [b"", b"\x91\x01", frame("x" * 1_000), frame(*"s" * 129), "text"], ids=lambda _: ""
)
async def test_a_malformed_frame_ends_the_channel_after_the_earlier_responses(tmp_path, malformed):
    async with running_node(tmp_path) as node, channel(node) as socket:
        await socket.send_bytes(frame("s"))
        await (socket.send_str if isinstance(malformed, str) else socket.send_bytes)(malformed)
        assert [(await parts(socket))[0].status, await close_code(socket)] == [404, ALL_ANSWERED]


async def test_a_client_with_too_many_reads_in_flight_is_sent_away(tmp_path, held):
    async with running_node(tmp_path) as node, channel(node) as socket:
        for _ in range(3):
            await socket.send_bytes(frame(*["slow"] * 100))
        await eventually(lambda: held.count)
        held.set()
        answered = [part async for each in socket for part in frames.decode_responses(each.data).parts]
        assert (sum(not part.left_bytes for part in answered), socket.close_code) == (100, ALL_ANSWERED)


async def test_a_channel_gives_way_when_connections_are_scarce(tmp_path):
    async with running_node(tmp_path, {"http.max_connections": 4}) as node, AsyncExitStack() as stack:
        first, _ = [await stack.enter_async_context(channel(node)) for _ in range(2)]
        await stack.enter_async_context(node.session.ws_connect(f"{node.url}/v1/append-channel"))
        with pytest.raises(aiohttp.WSServerHandshakeError, match="503"):
            await channel(node)
        await first.send_bytes(frame("s"))
        assert await close_code(first) == ALL_ANSWERED


async def test_pages_beyond_a_connections_allowance_need_the_budget(tmp_path):
    async with node_and_budget(tmp_path) as (node, budget), channel(node) as socket:
        await node.append("s", "x" * 25_000)
        for size in (RESERVE_BYTES // 2, RESERVE_BYTES // 2, budget.capacity):
            assert Share(budget).try_grow(size)
        for _ in range(2):
            await socket.send_bytes(frame(*"ssss"))
            statuses = []
            while len(statuses) < 4:
                statuses += [part.status for part in await parts(socket) if not part.left_bytes]
            assert Counter(statuses) == {200: 2, frames.SEND_REQUEST: 2}


@pytest.mark.slow
async def test_a_large_event_waits_for_memory_before_it_leaves_the_database(tmp_path, monkeypatch, requests):
    monkeypatch.setattr(budget_module, "WAIT_S", 600)
    async with running_node(tmp_path) as node, reader(node.url) as store:
        await store.streams.append("s", ANY_VERSION, [NewEvent("t", "x" * 3_000_000)])
    async with node_and_budget(tmp_path) as (node, budget), reader(node.url) as store:
        other = Share(budget)
        assert other.try_grow(budget.capacity)
        reading = asyncio.create_task(store.streams.read_page("s"))
        await eventually(lambda: budget.waiting)
        other.keep(0)
        assert (len((await reading).events[0].data), requests) == (3_000_000, [])


@pytest.mark.slow
async def test_a_short_page_waits_for_little_of_a_long_one(tmp_path, held):
    async with running_node(tmp_path) as node, SlowLink(200_000) as link:
        await node.append("photo", "x" * 900_000)
        await node.append("slow", 1)
        async with reader(link.to(node.url)) as store:
            photo, short = (asyncio.create_task(store.streams.read_page(name)) for name in ("photo", "slow"))
            await eventually(lambda: link.carried, at_least(20_000))
            before = link.carried
            held.set()
            await short
            assert link.carried - before < 250_000
            await futures.cancel_and_wait(photo)


@pytest.mark.slow
async def test_a_client_that_does_not_take_its_page_loses_the_memory_to_others(tmp_path, monkeypatch):
    monkeypatch.setattr(budget_module, "GRACE_S", 0.1)
    async with node_and_budget(tmp_path) as (node, budget), SlowLink(10**7) as link:
        async with reader(node.url) as writer:
            await writer.streams.append("s", ANY_VERSION, [NewEvent("t", "x" * 3_000_000)])
        async with reader(link.to(node.url)) as store:
            reading = asyncio.create_task(store.streams.read_page("s"))
            await eventually(lambda: link.carried, at_least(50_000))
            link.is_open.clear()
            assert budget.used > 3_000_000
            await (other := Share(budget)).grow(budget.capacity, patient=True)
            other.keep(0)
            link.is_open.set()
            assert len((await reading).events[0].data) == 3_000_000
            await eventually(lambda: budget.used, equal_to(0))


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the bytes of an incomplete message")
async def test_on_a_slow_link_long_pages_are_sent_once_and_short_ones_overtake_them(
    tmp_path, monkeypatch, requests
):
    monkeypatch.setattr(Options, "call_ms", lambda *_: 1_500)
    async with running_node(tmp_path) as node, SlowLink(100_000) as link:
        await node.append("photo", "x" * 200_000)
        await node.append("s", 1)
        async with reader(link.to(node.url), timeout_ms=None, attempt_ms=750) as store:
            photos = asyncio.gather(*(store.streams.read_page("photo") for _ in range(2)))
            await eventually(lambda: link.carried, at_least(60_000))
            await store.streams.read_page("s")
            assert link.carried < 200_000
            assert [len(page.events[0].data) for page in await photos] == [200_000] * 2
    assert (requests, link.carried < 420_000) == (["s"], True)


@pytest.mark.slow
async def test_reads_take_turns_among_members_and_see_the_clients_writes(tmp_path, monkeypatch, requests):
    asked, barrier = Counter(), LocalStore.read_barrier

    def noting(store, consistency):
        asked[store, consistency] += 1
        return barrier(store, consistency)

    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        await cluster.grow(3)
        async with reader(*(each.http.url for each in cluster.up.values())) as store:
            await store.streams.append("s", ANY_VERSION, ONE)
            monkeypatch.setattr(LocalStore, "read_barrier", noting)
            for _ in range(6):
                await store.streams.read_page("s")
            assert [(level, times) for (_, level), times in asked.items()] == [("linearizable", 2)] * 3
            for _ in range(20):
                version = await store.streams.append("s", ANY_VERSION, ONE)
                assert (await store.streams.read_page("s", consistency="local")).version == version
            assert requests == []
            await cluster.stop("n3")
            assert [(await store.streams.read_page("s")).version for _ in range(4)] == [version] * 4
