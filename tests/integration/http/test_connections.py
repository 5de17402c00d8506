"""Tests for the connection limit. They run on both asyncio and uvloop, whose transports share no code."""

from __future__ import annotations

import asyncio
import socket
from itertools import islice

import pytest
from aiohttp import web

from shoal.http.protocol.connections import Connections


class Emptied(Connections):
    """Sets an event when the last connection has closed."""

    emptied: asyncio.Event

    def connection_lost(self, handler: web.RequestHandler, exc: BaseException | None = None) -> None:
        super().connection_lost(handler, exc)
        if not self.open:
            self.emptied.set()


async def check_connection_limit(loops: str) -> None:
    """Three of ten connections are served. The others get 503, are closed, and stop counting towards the limit."""

    async def respond(request: web.BaseRequest) -> web.StreamResponse:
        return web.Response(text="served")

    connections = Emptied(respond, limit=3, header_timeout_s=10)
    connections.emptied = asyncio.Event()
    loop = asyncio.get_running_loop()
    assert type(loop).__module__.startswith(loops)
    server = await loop.create_server(connections, "127.0.0.1", 0)
    address = server.sockets[0].getsockname()
    for _ in range(2):
        clients = await asyncio.gather(*(asyncio.open_connection(*address) for _ in range(10)))
        responses = {asyncio.create_task(reader.read()): writer for reader, writer in clients}
        refused = [await each for each in islice(asyncio.as_completed(responses, timeout=5), 7)]
        assert all(response.startswith(b"HTTP/1.1 503 ") for response in refused)
        assert all(b'"code":"unavailable"' in response for response in refused)
        served = [task for task in responses if not task.done()]
        for task in served:
            responses[task].write(b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        assert all(response.endswith(b"served") for response in await asyncio.gather(*served))
        for writer in responses.values():
            writer.close()
            await writer.wait_closed()
        await asyncio.wait_for(connections.emptied.wait(), 5)
        connections.emptied.clear()
    server.close()
    await server.wait_closed()


def runner_of(loops: str) -> asyncio.Runner:
    module = pytest.importorskip(loops, reason="this platform or Python does not install uvloop")
    return asyncio.Runner(loop_factory=module.new_event_loop)


@pytest.mark.parametrize("loops", ["asyncio", "uvloop"])
def test_connections_over_the_limit_get_503_on_either_loop(loops: str) -> None:
    with runner_of(loops) as runner:
        runner.run(check_connection_limit(loops))


async def check_unread_rest(header: bytes) -> None:
    async def respond(request: web.BaseRequest) -> web.StreamResponse:
        request.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2_048)
        # The kernel does not take all of it, but the rest is too short to pause the writer.
        return web.Response(body=bytes(40_000))

    connections = Emptied(respond, limit=3, header_timeout_s=10, stall_s=0.05)
    connections.emptied = asyncio.Event()
    loop = asyncio.get_running_loop()
    server = await loop.create_server(connections, "127.0.0.1", 0)
    with socket.socket() as client:
        client.setblocking(False)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2_048)
        await loop.sock_connect(client, server.sockets[0].getsockname())
        await loop.sock_sendall(client, b"GET / HTTP/1.1\r\nHost: localhost\r\n%b\r\n" % header)
        await loop.sock_recv(client, 1)
        if not header:
            connections.connections[0].force_close()  # as its idle timer does
        await asyncio.wait_for(connections.emptied.wait(), 5)
    server.close()
    await server.wait_closed()


@pytest.mark.parametrize("loops", ["asyncio", "uvloop"])
@pytest.mark.parametrize("header", [b"", b"Connection: close\r\n"])
def test_a_client_that_never_reads_the_rest_of_a_response_loses_its_connection(loops, header) -> None:
    with runner_of(loops) as runner:
        runner.run(check_unread_rest(header))
