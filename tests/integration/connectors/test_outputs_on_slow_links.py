"""Tests that each kind of target waits while its bytes move, and leaves nothing behind when it gives up."""

from __future__ import annotations

import asyncio
import os
import socket
import sys
from contextlib import asynccontextmanager, closing, suppress
from urllib.parse import urlsplit

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from shoal.features.connectors.mqtt import link
from shoal.features.connectors.outputs import postgresql
from shoal.features.connectors.outputs.delivery import deliver
from shoal.features.connectors.outputs.engine import create_target
from shoal.features.connectors.outputs.target import Origin
from shoal.types import Event
from tests.support.fakes.tcp_server import tcp_server
from tests.support.fixtures.http_node import running_node
from tests.support.servers.mosquitto import Mosquitto
from tests.support.servers.postgresql import shared_postgresql
from tests.support.waiting import TIMEOUT_S, eventually

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux counts the acknowledged bytes")

PHOTO = Event("s", 0, 1, "id", "seen", 1_800_000_000_000_000, b'"%s"' % os.urandom(200_000).hex().encode())


class Narrows:
    """A way to a server that takes a few kilobytes at a time, each after `pause_s`, until it has carried `stall_at`."""

    def __init__(self, port):
        self.port = port
        self.pause_s = 0.0
        self.stall_at = float("inf")
        self.carried = 0
        self.client = None

    async def serve(self, listener):
        async with asyncio.TaskGroup() as group:
            while True:
                self.client, _ = await asyncio.get_running_loop().sock_accept(listener)
                group.create_task(self._relay(self.client))

    async def _relay(self, client):
        with client, socket.create_connection(("127.0.0.1", self.port)) as server:
            server.setblocking(False)
            await asyncio.gather(self._copy(client, server), self._copy(server, client))

    async def _copy(self, source, sink):
        loop = asyncio.get_running_loop()
        with suppress(OSError):
            while data := await loop.sock_recv(source, 4096):
                self.carried += len(data)
                await asyncio.sleep(self.pause_s)
                if self.carried >= self.stall_at:
                    await asyncio.Event().wait()
                await loop.sock_sendall(sink, data)


@pytest.fixture
async def url(request, tmp_path):
    match request.param:
        case "shoal":
            async with running_node(tmp_path) as node:
                yield f"shoal+{node.url}"
        case "influxdb":

            async def write(request):
                await request.read()
                return web.Response(status=204)

            async with RawTestServer(write) as server:
                yield f"influxdb://127.0.0.1:{server.port}/db"
        case "mqtt":
            with closing(Mosquitto()) as broker:
                broker.start()
                yield broker.url
        case "postgresql":
            yield shared_postgresql().url(shared_postgresql().new_database())


@asynccontextmanager
async def connected(url):
    target = create_target(url, Origin("out", "main", "history"))
    try:
        await target.connect()
        yield target
    finally:
        await target.close()


@asynccontextmanager
async def narrowed(url):
    """Yield a `Narrows` in front of the server at `url`, and the URL that leads through it."""
    narrows = Narrows(urlsplit(url).port)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)  # keeps the sender's buffer small
        listener.setblocking(False)
        serving = asyncio.create_task(narrows.serve(listener))
        try:
            yield narrows, url.replace(f":{narrows.port}", f":{listener.getsockname()[1]}")
        finally:
            serving.cancel()
            await asyncio.wait([serving])


each_kind = pytest.mark.parametrize("url", ["shoal", "influxdb", "mqtt", "postgresql"], indirect=True)


@each_kind
async def test_an_event_that_takes_longer_than_the_limit_is_sent_once(url, monkeypatch):
    async with narrowed(url) as (narrows, way), connected(way) as target:
        monkeypatch.setattr(link, "SILENCE_S", 1.5)
        narrows.pause_s, narrows.carried = 0.06, 0
        assert await deliver(target.send, [PHOTO], 1.5) == ({}, None)
    assert 200_000 < narrows.carried < 420_000


@each_kind
async def test_a_target_that_stops_reading_times_out_and_its_connection_is_reset(url):
    async with narrowed(url) as (narrows, way):
        async with connected(way) as target:
            narrows.stall_at = narrows.carried + 20_000
            with pytest.raises(TimeoutError):
                await deliver(target.send, [PHOTO], 1)
        assert narrows.carried >= narrows.stall_at
        await eventually(lambda: narrows.client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))


@pytest.mark.parametrize("url", ["postgresql"], indirect=True)
async def test_postgresql_does_not_take_a_slow_copy_or_insert_for_an_idle_transaction(url, monkeypatch):
    assert "'2min'" in postgresql._BEGIN
    monkeypatch.setattr(postgresql, "_BEGIN", postgresql._BEGIN.replace("'2min'", "'1s'"))
    async with narrowed(url) as (narrows, way), connected(way) as target:
        await target.send([PHOTO])
        narrows.pause_s, narrows.carried = 0.02, 0
        assert await target.send([PHOTO]) == {}
    assert narrows.carried > 800_000, "COPY meets the duplicate, and INSERT skips it"


async def test_responses_to_pings_do_not_excuse_a_missing_acknowledgement():
    async def only_pongs(reader, writer):
        await reader.read(1000)
        writer.write(b"\x20\x03\0\0\0")
        while True:
            writer.write(b"\xd0\0")
            await writer.drain()
            await asyncio.sleep(0.01)

    async with tcp_server(only_pongs) as port, connected(f"mqtt://127.0.0.1:{port}") as target:
        async with asyncio.timeout(TIMEOUT_S):
            with pytest.raises(TimeoutError):
                await deliver(target.send, [Event("s", 0, 1, "id", "seen", 0, b"1")], 0.1)
