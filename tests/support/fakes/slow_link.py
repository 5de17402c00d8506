"""A link of a limited rate on loopback, which all connections share. It needs no privileges.

Its receive buffers are so small that a sender's kernel sees the bytes leave at the link's pace.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import ExitStack, suppress

from yarl import URL

_PACKET_BYTES = 1_400


class SlowLink:
    """Carries `bytes_per_s` in each direction, and nothing while `is_open` is clear."""

    def __init__(self, bytes_per_s):
        self.bytes_per_s = bytes_per_s
        self.carried = 0
        self.is_open = asyncio.Event()
        self.is_open.set()
        self._free_s = {"up": 0.0, "down": 0.0}
        self._sockets = ExitStack()
        self._tasks = []

    async def __aenter__(self):
        return self

    async def __aexit__(self, *exc):
        for task in self._tasks:
            task.cancel()
        for task in self._tasks:
            with suppress(asyncio.CancelledError):
                await task
        self._sockets.close()

    def to(self, url):
        """Return a URL that leads to `url` over the link."""
        listener = self._socket()
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        self._tasks.append(asyncio.create_task(self._accept(listener, URL(url).port)))
        return f"http://127.0.0.1:{listener.getsockname()[1]}"

    def _socket(self):
        made = self._sockets.enter_context(socket.socket())
        made.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * _PACKET_BYTES)
        with suppress(OSError):  # macOS allows this only on a connection
            made.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, _PACKET_BYTES)
        made.setblocking(False)
        return made

    async def _accept(self, listener, port):
        loop = asyncio.get_running_loop()
        while True:
            near = self._sockets.enter_context((await loop.sock_accept(listener))[0])
            await loop.sock_connect(far := self._socket(), ("127.0.0.1", port))
            self._tasks.append(asyncio.create_task(self._carry(near, far, "up")))
            self._tasks.append(asyncio.create_task(self._carry(far, near, "down")))

    async def _carry(self, source, target, direction):
        loop = asyncio.get_running_loop()
        with suppress(OSError):  # either end may reset its connection
            while data := await loop.sock_recv(source, 2 * _PACKET_BYTES):
                begins_s = max(self._free_s[direction], loop.time())
                self._free_s[direction] = begins_s + len(data) / self.bytes_per_s
                await asyncio.sleep(self._free_s[direction] - loop.time())
                await self.is_open.wait()
                self.carried += len(data)
                await loop.sock_sendall(target, data)
        for each in (source, target):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
