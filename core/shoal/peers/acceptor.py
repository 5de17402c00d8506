"""Accepts connections from peers, and limits the resources that unauthenticated ones can use."""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Final

from shoal.base.address import join_address
from shoal.base.futures import cancel_and_wait
from shoal.base.silence import unless_silent, uses
from shoal.peers.link import TLS_SHUTDOWN_S, Link
from shoal.system.listening import bind_address

UNPROVEN_MAX: Final = 32
"""The limit on simultaneous connections that are not yet trusted."""
UNPROVEN_PER_SECOND_MAX: Final = 20
"""The limit on new connections per second from one host. A connection stops counting once it is trusted."""
HANDSHAKE_S_MAX: Final = 15.0
"""The total time for a TLS handshake, so that a caller that trickles cannot hold a connection."""
PAUSE_S: Final = 0.1
"""The pause after a failed accept, for example when file descriptors have run out."""
_BACKLOG: Final = 128

_log: Final = logging.getLogger("shoal.transport")


class Acceptor:
    """Listens on the peer port and sets up TLS and a `Link` for each incoming connection."""

    def __init__(
        self,
        make_link: Callable[[str], Link],
        context: Callable[[], ssl.SSLContext],
        *,
        handshake_timeout_s: float,
        sleep: Callable[[float], Awaitable[None]],
    ) -> None:
        self._make_link = make_link
        self._context = context
        self._handshake_timeout_s = handshake_timeout_s
        self._sleep = sleep
        self._unproven: dict[Link, str] = {}
        self._recent: Counter[str] = Counter()
        self._tasks: set[asyncio.Task[None]] = set()
        self._handshakes: dict[asyncio.Task[None], socket.socket] = {}
        self._sockets: list[socket.socket] = []

    async def listen(self, address: str) -> tuple[str, int]:
        """Listen on `HOST:PORT` until closed, and return the bound address. Raises OSError, ValueError."""
        taken = await bind_address(address)
        self._sockets += taken
        for listening in taken:
            listening.listen(_BACKLOG)
            asyncio.get_running_loop().add_reader(listening, self._accept, listening)
        bound = taken[0].getsockname()
        return bound[0], bound[1]

    def proven(self, link: Link) -> None:
        """Stop counting `link` towards the limits on unauthenticated connections, because it is now trusted."""
        source = self._unproven.pop(link, None)
        if source is not None:
            self._recent[source] -= 1

    def closed(self, link: Link) -> None:
        """Stop tracking a connection that has closed."""
        self._unproven.pop(link, None)

    def tick(self) -> None:
        """Reset the rate limits. Called once a second."""
        self._recent.clear()

    async def close(self) -> None:
        """Stop listening. Connections that are already established stay open."""
        for listening in self._sockets:
            asyncio.get_running_loop().remove_reader(listening)
            listening.close()
        self._sockets.clear()
        # Make the handshakes fail instead of cancelling them. After a cancellation it is unknown whether asyncio has
        # taken over the socket, and closing it then would break the next connection that gets its descriptor.
        handshakes = dict(self._handshakes)
        for connection in handshakes.values():
            with suppress(OSError):  # the connection has already ended
                connection.shutdown(socket.SHUT_RDWR)
        await cancel_and_wait(*(self._tasks - handshakes.keys()))
        if handshakes:
            await asyncio.wait(handshakes)

    def _accept(self, listening: socket.socket) -> None:
        """Accept a connection. This is a plain callback, because a cancelled task could leak the accepted socket."""
        try:
            connection, place = listening.accept()
        except (BlockingIOError, InterruptedError, ConnectionAbortedError):
            return  # the connection has already closed
        except OSError as error:
            _log.warning("cannot accept connections; trying again: %s", error)
            asyncio.get_running_loop().remove_reader(listening)
            self._spawn(self._pause(listening))
            return
        host, port = place[0].removeprefix("::ffff:"), place[1]  # a dual-stack socket prefixes IPv4 addresses
        if len(self._unproven) >= UNPROVEN_MAX or self._recent[host] >= UNPROVEN_PER_SECOND_MAX:
            connection.close()
            return
        connection.settimeout(0)
        self._recent[host] += 1
        link = self._make_link(join_address(host, port))
        self._unproven[link] = host
        handshake = self._spawn(self._handshake(connection, link))
        self._handshakes[handshake] = connection
        handshake.add_done_callback(self._handshakes.pop)

    async def _pause(self, listening: socket.socket) -> None:
        await self._sleep(PAUSE_S)
        asyncio.get_running_loop().add_reader(listening, self._accept, listening)

    async def _handshake(self, connection: socket.socket, link: Link) -> None:
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(HANDSHAKE_S_MAX), unless_silent(self._handshake_timeout_s):
                uses(connection)
                await loop.connect_accepted_socket(
                    lambda: link, connection, ssl=self._context(), ssl_shutdown_timeout=TLS_SHUTDOWN_S
                )
        except (OSError, TimeoutError) as error:
            self._unproven.pop(link, None)
            _log.debug("the TLS handshake with %s failed: %s", link.address, error)

    def _spawn(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task
