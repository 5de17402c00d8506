"""The client, the commands and the health report wait for what is slow, and give up on what is dead."""

from __future__ import annotations

import asyncio
import ssl
from contextlib import AsyncExitStack, aclosing, suppress
from types import SimpleNamespace
from typing import get_args

import msgspec
import pytest
from aiohttp import web

from shoal import ANY_VERSION, EventFilter, NewEvent, connect
from shoal.base import timeouts
from shoal.client.calls import Request
from shoal.client.http_request import HttpExchange
from shoal.client.retry import Effect
from shoal.errors import NoLeader, Timeout, Unreachable
from shoal.features.board_agent import feature
from shoal.firmware.device import DeviceStatus
from shoal.firmware.layout import Slot
from shoal.firmware.release import Release
from shoal.firmware.status import SystemStatus
from shoal.http.protocol.context import echoed
from shoal_host.admin import cluster_client
from shoal_host.arguments.options import Target
from shoal_host.local.children import poll
from shoal_host.ota.waiting import polls
from tests.support.fakes.cluster_views import cluster_view
from tests.support.fakes.scripted_node import (
    ScriptedNode,
    event_stream,
    json_response,
    never_respond,
    problem,
)
from tests.support.fakes.tcp_server import tcp_server
from tests.support.waiting import eventually
from tests.unit.client.test_cluster import certificate

SLOW_S, DEAD_S = 0.15, 1_000
CAUGHT_UP = b'event: caught-up\ndata: {"position": 0}\n\n'
STORED = json_response({"stream_id": "s", "first_version": 0, "version": 0})


@pytest.fixture(autouse=True)
def _short_limits(monkeypatch):
    monkeypatch.setattr(timeouts, "SHORT", timeouts.Limits(40, 80))
    monkeypatch.setattr(timeouts, "RETRY_MS", 50)
    monkeypatch.setattr(cluster_client, "POLL_S", 0.01)


def late(step):
    async def delayed(request):
        await asyncio.sleep(SLOW_S)
        return await step(request)

    return delayed


def view(node_id, *members):
    return json_response(msgspec.to_builtins(cluster_view(node_id=node_id, members=members)))


async def serve(request):
    is_tail = request.headers["Accept"] == "text/event-stream"
    return await (event_stream(CAUGHT_UP, hang=True) if is_tail else STORED)(request)


async def copy(reader, writer):
    with suppress(ConnectionError):
        while data := await reader.read(65_536):
            writer.write(data)
    writer.close()


@pytest.fixture
def keys(tmp_path):
    context, pem = certificate(tmp_path)
    return context, ssl.create_default_context(cadata=pem)


@pytest.fixture
async def callers(keys):
    """Return clients for links to one node, each of which delays the TLS handshake."""
    async with ScriptedNode(serve, tls=keys[0]) as node, AsyncExitStack() as stack:
        node.cluster, connections = view("a"), []

        async def link(delay_s):
            async def handle(reader, writer):
                connections.append(delay_s)
                await asyncio.sleep(delay_s)
                far_reader, far_writer = await asyncio.open_connection(
                    "127.0.0.1", node.url.rpartition(":")[2]
                )
                stack.callback(far_writer.close)
                await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))

            return f"https://127.0.0.1:{await stack.enter_async_context(tcp_server(handle))}"

        async def make(*delays_s, **options):
            urls = tuple([await link(each) for each in delays_s])
            store = await stack.enter_async_context(connect(*urls, tls=keys[1], attempt_ms=30, **options))
            exchange = HttpExchange(None, keys[1])
            cluster = cluster_client.ClusterClient(Target(urls, None, "main"), exchange)
            stack.push_async_callback(cluster.aclose)
            return SimpleNamespace(store=store, cluster=cluster, exchange=exchange, connections=connections)

        yield make


async def read(by):
    await by.store.ask("GET", "/v1/info")


async def append(by):
    await by.store.streams.append("s", ANY_VERSION, [NewEvent("t", 1)])


async def write_once(by):
    await by.store.alarms.remove("hot")


async def long_request(by):
    await by.store.inputs.remove("broker")


async def tail(by):
    async with aclosing(by.store.streams.tail(EventFilter(), 0)) as events:
        await anext(events)


async def members(by):
    cluster_client.views(await by.cluster.query_members())


async def download(by):
    async with by.cluster.download("/v1/backup", {}):
        pass


async def change(by):
    await by.cluster.call(Request("POST", "/v1/cluster/confirm", Effect.IDEMPOTENT))


CALLS = (read, append, write_once, long_request, tail, members, download, change)


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("addresses", [1, 2, pytest.param(6, marks=pytest.mark.slow)])
async def test_addresses_that_all_miss_the_short_limit_get_the_long_one(callers, call, addresses):
    await call(await callers(*[SLOW_S] * addresses))


@pytest.mark.slow
@pytest.mark.parametrize("call", CALLS)
async def test_a_dead_first_address_costs_only_the_short_limit(callers, call, monkeypatch):
    monkeypatch.setattr(timeouts, "SHORT", timeouts.Limits(700, 2_000))
    async with asyncio.timeout(8):
        await call(await callers(DEAD_S, 0))


@pytest.mark.parametrize("call", CALLS)
async def test_a_dead_address_gets_the_long_limit_once(callers, call, monkeypatch):
    monkeypatch.setattr(timeouts, "LONG", timeouts.Limits(250, 5_000))
    by = await callers(DEAD_S)
    with pytest.raises(Unreachable, match="connecting timed out"):
        await call(by)
    assert len(by.connections) <= 4  # The member list and the append channel have their own.


async def test_a_slow_connection_raises_the_short_limit(callers):
    await download(by := await callers(SLOW_S))
    assert by.exchange.short.connect_ms > SLOW_S * 1000


@pytest.mark.parametrize(("option", "error"), [("connect_timeout_ms", Unreachable), ("timeout_ms", Timeout)])
async def test_an_explicit_limit_is_not_extended(callers, option, error):
    with pytest.raises(error):
        await read(await callers(5, **{option: 50}))


@pytest.mark.parametrize("call", [read, append, write_once])
async def test_a_working_node_is_awaited_for_longer_than_a_refusal_is_retried(call):
    async with ScriptedNode(late(STORED), problem(503, "no-leader")) as node, connect(node.url) as store:
        await call(SimpleNamespace(store=store))
        with pytest.raises(NoLeader):
            await asyncio.wait_for(call(SimpleNamespace(store=store)), 10)


@pytest.mark.slow
async def test_a_tail_stays_with_a_late_node_unless_another_is_faster():
    changes, probes = [], []

    async def alive(request):
        probes.append(request)
        return await late(STORED)(request)

    async with ScriptedNode(serve) as node, ScriptedNode(serve) as other:
        node.alive, other.alive = alive, never_respond
        async with connect(node.url, other.url, attempt_ms=30, on_tail=changes.append) as store:
            await anext(events := store.streams.tail(EventFilter(), 0))
            waiting = asyncio.ensure_future(anext(events))
            await eventually(lambda: len(probes) > 2)
            assert changes == []
            other.alive = STORED
            await eventually(lambda: other.seen)
            waiting.cancel()
            await asyncio.wait([waiting])


@pytest.mark.parametrize("alive", [True, False])
async def test_a_late_member_is_awaited_if_another_reports_it_as_alive(alive):
    async with ScriptedNode() as node, ScriptedNode() as other, asyncio.timeout(10):
        node.cluster = view("a", {"id": "b", "url": other.url, "alive": alive})
        other.cluster = late(view("b")) if alive else never_respond
        async with cluster_client.open_cluster(Target((node.url,), None, "main")) as client:
            assert [each.error is None for each in await client.query_members()] == [True, alive]


@pytest.mark.slow
@pytest.mark.parametrize(("misses", "expected"), [(1, "card is hot"), (2, "does not report")])
async def test_only_a_second_late_response_of_the_agent_is_a_finding(misses, expected, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # The path of a socket must be short.
    asked, socket = [], "agent"
    release = Release("rpi4", "1.0", 0, "u-boot", 1)
    system = SystemStatus(
        "a", release, get_args(Slot)[0], "boot", "ok", True, False, ("The card is hot.",), {}, ()
    )
    status = json_response(msgspec.to_builtins(DeviceStatus(system, "3.11", None, None)))

    async def respond(request):
        asked.append(request)
        return await (never_respond if len(asked) <= misses else status)(request)

    monkeypatch.setattr(timeouts, "SHORT", timeouts.Limits(500, 500))
    monkeypatch.setattr(timeouts, "LONG", timeouts.Limits(1_000, 1_000))
    monkeypatch.setattr(timeouts, "AGENT_HEALTH_MS", 10)
    agent = feature.BoardAgent(SimpleNamespace(config=SimpleNamespace(agent_socket=socket)))
    await (runner := web.ServerRunner(web.Server(respond), shutdown_timeout=0.01)).setup()
    try:
        await web.UnixSite(runner, socket).start()
        assert await agent.findings(None) == []
        (finding,) = await poll(lambda: agent.findings(None))
    finally:
        await runner.cleanup()
    assert expected in finding.what


async def test_a_poll_that_outlasts_the_limit_is_not_the_last(monkeypatch):
    clock, began = SimpleNamespace(now_s=0), []
    monkeypatch.setattr("shoal_host.ota.waiting.time", SimpleNamespace(monotonic=lambda: clock.now_s))
    monkeypatch.setattr("shoal_host.ota.waiting.POLL_S", 0)
    async for _ in polls(5):
        began.append(clock.now_s)
        clock.now_s += 8
    assert began == [0, 8]


@pytest.mark.slow
async def test_a_backup_may_pause_for_longer_than_it_may_take_to_begin(monkeypatch):
    async def pausing(request):
        await (response := web.StreamResponse(headers=echoed(request.headers))).prepare(request)
        await asyncio.sleep(1.2)
        await response.write(b"tables")
        return response

    monkeypatch.setattr(timeouts, "TRANSFER_MS", 1_000)
    async with (
        ScriptedNode(never_respond) as hung,
        ScriptedNode(pausing) as slow,
        cluster_client.open_cluster(Target((hung.url, slow.url), None, "main")) as client,
        client.download("/v1/backup", {}) as chunks,
    ):
        assert [each async for each in chunks] == [b"tables"]
