"""Tests that a server which stops leaves no connection open that it has just accepted."""

from __future__ import annotations

import asyncio
import socket
from asyncio.selector_events import BaseSelectorEventLoop
from contextlib import suppress
from urllib.parse import urlsplit

import pytest

from shoal.base.address import split_address
from shoal.server.shoald import Shoald
from shoal_host.lab.proxy import Direction, Proxy
from tests.support.fixtures.http_node import configured

pytestmark = pytest.mark.parametrize("turns", range(5))


@pytest.fixture
def client(monkeypatch):
    """A socket that is not connected yet. asyncio is as it is outside the tests, and closes no late connection."""
    plain = BaseSelectorEventLoop._accept_connection2.__wrapped__
    monkeypatch.setattr(BaseSelectorEventLoop, "_accept_connection2", plain)
    with socket.socket() as made:
        made.setblocking(False)
        yield made


async def connect(client, port, turns):
    client.connect_ex(("127.0.0.1", port))
    for _ in range(turns):
        await asyncio.sleep(0)


async def assert_closed(client):
    with suppress(ConnectionResetError):
        assert await asyncio.wait_for(asyncio.get_running_loop().sock_recv(client, 1), 5) == b""


async def test_a_node_closes_a_connection_that_arrives_just_before_the_stop(
    tmp_path, monkeypatch, client, turns
):
    drain = Shoald._drain

    async def connect_and_drain(shoald, listeners):
        await connect(client, urlsplit(shoald.urls[0]).port, turns)
        await drain(shoald, listeners)

    monkeypatch.setattr(Shoald, "_drain", connect_and_drain)
    async with Shoald(configured(tmp_path)):
        pass
    await assert_closed(client)


async def test_a_proxy_closes_a_connection_that_arrives_just_before_the_stop(client, turns):
    cut = Direction()
    cut.cut()
    proxy = Proxy("127.0.0.1", 0, cut, cut)
    await proxy.start()
    await connect(client, split_address(proxy.address)[1], turns)
    await proxy.close()
    await assert_closed(client)
