"""Tests that a node which stops leaves no connection open that it has just accepted."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from urllib.parse import urlsplit

import pytest

from shoal.server.shoald import Shoald
from tests.support.fixtures.http_node import configured


@pytest.mark.parametrize("turns", range(5))
async def test_a_connection_that_arrives_just_before_the_stop_is_closed(tmp_path, monkeypatch, turns):
    drain = Shoald._drain
    with socket.socket() as client:
        client.setblocking(False)

        async def connect_and_drain(shoald, listeners):
            client.connect_ex(("127.0.0.1", urlsplit(shoald.urls[0]).port))
            for _ in range(turns):
                await asyncio.sleep(0)
            await drain(shoald, listeners)

        monkeypatch.setattr(Shoald, "_drain", connect_and_drain)
        async with Shoald(configured(tmp_path)):
            pass
        with suppress(ConnectionResetError):
            assert await asyncio.wait_for(asyncio.get_running_loop().sock_recv(client, 1), 5) == b""
