"""Closing the peer port while a handshake is beginning."""

import asyncio
import socket
import ssl

import pytest

from shoal.peers.acceptor import Acceptor


@pytest.mark.parametrize("turns", range(6))
async def test_closing_ends_the_connection_and_leaves_its_descriptor_usable(turns):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    link = type("FakeLink", (asyncio.Protocol,), {"address": "here"})
    acceptor = Acceptor(lambda _: link(), lambda: context, handshake_timeout_s=60, sleep=asyncio.sleep)
    address = await acceptor.listen("127.0.0.1:0")
    loop = asyncio.get_running_loop()
    with socket.socket() as client:
        client.setblocking(False)
        client.connect_ex(address)
        acceptor._accept(acceptor._sockets[0])
        (descriptor,) = (connection.fileno() for connection in acceptor._handshakes.values())
        for _ in range(turns):
            await asyncio.sleep(0)
        await asyncio.wait_for(acceptor.close(), 5)
        assert await asyncio.wait_for(loop.sock_recv(client, 1), 5) == b""
    await asyncio.sleep(0)
    assert not loop.remove_reader(descriptor)
