"""A TCP proxy in the lab's process, which injects network faults between two nodes without privileges.

Each ordered pair of nodes has its own proxy, so the sender is always known. `shoal_host.lab.node` redirects a node's
outgoing connections to these proxies. During a cut, bytes are held back rather than dropped, which mimics TCP
retransmission.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from contextlib import suppress
from typing import Final

_CHUNK: Final = 64 * 1024
_WAITING_CHUNKS: Final = 64
"""The number of chunks that a connection buffers before it stops reading, like a socket buffer."""


class Direction:
    """The fault state of the traffic from one node to another. It applies to all connections between the two."""

    def __init__(self) -> None:
        self.delay_s = 0.0
        self._open = asyncio.Event()
        self._open.set()

    def cut(self) -> None:
        """Block the traffic."""
        self._open.clear()

    def heal(self) -> None:
        """Remove the cut and the delay. Buffered data is forwarded first."""
        self.delay_s = 0.0
        self._open.set()

    async def passable(self) -> None:
        """Wait until this direction is not cut."""
        await self._open.wait()


class Proxy:
    """Forwards one node's connections to another node.

    `out` is the direction away from the dialling node, and `back` is the reverse direction.
    """

    def __init__(self, host: str, port: int, out: Direction, back: Direction) -> None:
        self._target = (host, port)
        self._out = out
        self._back = back
        self._server: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self.address = ""

    async def start(self) -> None:
        """Listen on a free loopback port, and set `address`."""
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0, limit=_CHUNK)
        self.address = "{}:{}".format(*self._server.sockets[0].getsockname())

    async def close(self) -> None:
        """Stop listening and close all connections."""
        if self._server is not None:
            self._server.close()
        self.drop()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def drop(self) -> None:
        """Close all current connections, but keep accepting new ones."""
        for task in self._tasks:
            task.cancel()

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None  # noqa: S101 - the server runs this callback in a task
        self._tasks.add(task)
        try:
            with suppress(asyncio.CancelledError):  # cancellation by `drop` is not an error
                await self._connect(reader, writer)
        finally:
            self._tasks.discard(task)
            writer.transport.abort()

    async def _connect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await self._out.passable()  # simulate the SYN
        await self._back.passable()  # simulate the SYN-ACK
        try:
            far_reader, far_writer = await asyncio.open_connection(*self._target, limit=_CHUNK)
        except OSError:
            return
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(_Forwarder(self._out, reader, far_writer).run())
                group.create_task(_Forwarder(self._back, far_reader, writer).run())
        except* OSError:
            pass
        finally:
            far_writer.transport.abort()


class _Forwarder:
    """Forwards one direction of one connection, applying delays and cuts."""

    def __init__(
        self, direction: Direction, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._direction = direction
        self._reader = reader
        self._writer = writer
        self._waiting: deque[tuple[float, bytes]] = deque()
        self._changed = asyncio.Condition()

    async def run(self) -> None:
        """Forward data until the end of the stream. Raises OSError if either side disconnects."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._read())
            group.create_task(self._write())

    async def _read(self) -> None:
        while True:
            data = await self._reader.read(_CHUNK)
            async with self._changed:
                self._waiting.append((time.monotonic() + self._direction.delay_s, data))
                self._changed.notify_all()
                await self._changed.wait_for(lambda: len(self._waiting) < _WAITING_CHUNKS)
            if not data:
                return

    async def _write(self) -> None:
        while True:
            async with self._changed:
                await self._changed.wait_for(lambda: bool(self._waiting))
                due_s, data = self._waiting.popleft()
                self._changed.notify_all()
            await asyncio.sleep(due_s - time.monotonic())
            await self._direction.passable()
            if not data:
                with suppress(OSError):
                    self._writer.write_eof()
                return
            self._writer.write(data)
            await self._writer.drain()
