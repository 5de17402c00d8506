"""Accepts HTTPS and plain HTTP on one port, and tells them apart by a connection's first byte."""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from ipaddress import IPv6Address, ip_address
from typing import Final, NamedTuple

from shoal.base.address import is_loopback

OPENING_MAX: Final = 1024
"""How many connections may wait for their first byte or their handshake. A further one ends the oldest."""
_TLS_HANDSHAKE: Final = b"\x16"
"""The first byte of a TLS connection. No HTTP request begins with it."""
_ACCEPTS_AT_ONCE: Final = 64
_RETRY_S: Final = 1.0

_log = logging.getLogger("shoal.http")


class Protocols(NamedTuple):
    """Who serves a connection. `private` gets those that are encrypted or stay on this machine, `exposed` the rest."""

    private: Callable[[], asyncio.BaseProtocol]
    exposed: Callable[[], asyncio.BaseProtocol]


class HttpsListener:
    """Serves a bound socket, and closes as an `asyncio.Server` does.

    `context_for` gets the address of this machine to which a client has connected.
    """

    def __init__(
        self,
        bound: socket.socket,
        protocols: Protocols,
        context_for: Callable[[str], Awaitable[ssl.SSLContext]],
        timeout_s: float,
    ) -> None:
        self.sockets = (bound,)
        self._protocols = protocols
        self._context_for = context_for
        self._timeout_s = timeout_s
        self._loop = asyncio.get_running_loop()
        self._opening: dict[asyncio.Task[None], None] = {}
        """The connections that have no protocol yet, oldest first."""
        self._retry: asyncio.TimerHandle | None = None

    def get_loop(self) -> asyncio.AbstractEventLoop:
        """Return the loop that accepts the connections."""
        return self._loop

    async def start_serving(self) -> None:
        """Begin to accept connections. Raises OSError."""
        self.sockets[0].listen(OPENING_MAX)
        self._watch()

    def close(self) -> None:
        """Close the socket, and the connections that have no protocol yet. A second call does nothing."""
        if self._retry is not None:
            self._retry.cancel()
        for bound in self.sockets:
            if bound.fileno() >= 0:
                self._loop.remove_reader(bound.fileno())
            bound.close()
        for task in self._opening:
            task.cancel()

    def _watch(self) -> None:
        self._loop.add_reader(self.sockets[0].fileno(), self._accept)

    def _accept(self) -> None:
        for _ in range(_ACCEPTS_AT_ONCE):
            try:
                self._begin(*self.sockets[0].accept())
            except (BlockingIOError, ConnectionAbortedError):
                return
            except OSError as error:
                # The socket stays readable if the process has no files left, so pause instead of spinning.
                _log.error("connections cannot be accepted: %s", error)
                self._loop.remove_reader(self.sockets[0].fileno())
                self._retry = self._loop.call_later(_RETRY_S, self._watch)
                return

    def _begin(self, connection: socket.socket, peer: tuple[str, ...]) -> None:
        if len(self._opening) >= OPENING_MAX:
            oldest = next(iter(self._opening))
            del self._opening[oldest]
            oldest.cancel()

        def end(task: asyncio.Task[None]) -> None:
            self._opening.pop(task, None)
            connection.close()

        task = self._loop.create_task(self._open(connection, _plain_form(peer[0])))
        task.add_done_callback(end)
        self._opening[task] = None

    async def _open(self, connection: socket.socket, peer: str) -> None:
        # Clients leave, stay silent and refuse certificates all the time, and see that for themselves.
        with suppress(OSError):
            async with asyncio.timeout(self._timeout_s):
                own = _plain_form(connection.getsockname()[0])
                if not (first := await self._peek(connection)):
                    return
                tls = await self._context_for(own) if first == _TLS_HANDSHAKE else None
                is_private = tls is not None or peer == own or is_loopback(peer)
                protocol = self._protocols.private if is_private else self._protocols.exposed
                # The transport closes its socket from now on, so closing `connection` must no longer affect that.
                taken = socket.socket(connection.family, connection.type, fileno=connection.detach())
                await self._loop.connect_accepted_socket(protocol, taken, ssl=tls)

    async def _peek(self, connection: socket.socket) -> bytes:
        """Return the first byte without taking it, or nothing if the client has left."""
        connection.settimeout(0)
        with suppress(BlockingIOError):
            return connection.recv(1, socket.MSG_PEEK)
        readable = asyncio.Event()
        self._loop.add_reader(connection.fileno(), readable.set)
        try:
            await readable.wait()
        finally:
            self._loop.remove_reader(connection.fileno())
        return connection.recv(1, socket.MSG_PEEK)


def _plain_form(address: str) -> str:
    """Return an address as a URL or a certificate has it: without a zone, and as IPv4 if it is only mapped."""
    ip = ip_address(address.partition("%")[0])
    return str((isinstance(ip, IPv6Address) and ip.ipv4_mapped) or ip)
