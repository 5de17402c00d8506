"""Aborting a connection works in each of its states, also on the Python of Debian 12."""

from __future__ import annotations

import asyncio
import ssl

import pytest

from shoal.base.transports import abort
from tests.support.servers.nats_credentials import make_tls


@pytest.mark.parametrize("closes", [0, 1, 2])
async def test_a_tls_connection_is_aborted_however_often_it_was_closed(tmp_path, closes):
    trusting = ssl.create_default_context(cafile=make_tls(tmp_path).ca_file)
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(tmp_path / "cert.pem", tmp_path / "key.pem")
    ended = asyncio.Event()

    class Peer(asyncio.Protocol):
        def connection_made(self, transport):
            transport.write(b"!")

        def connection_lost(self, exc):
            ended.set()

    async with await asyncio.get_running_loop().create_server(Peer, "127.0.0.1", 0, ssl=serving) as server:
        reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname(), ssl=trusting)
        await reader.readexactly(1)
        for _ in range(closes):
            writer.close()
        abort(writer.transport)
        await asyncio.wait_for(asyncio.gather(writer.wait_closed(), ended.wait()), 10)
        assert reader.at_eof()


def test_the_error_of_an_open_transport_is_not_hidden():
    class Faulty(asyncio.Transport):
        def is_closing(self):
            return False

        def abort(self):
            raise AttributeError("a mistake")

    with pytest.raises(AttributeError):
        abort(Faulty())
