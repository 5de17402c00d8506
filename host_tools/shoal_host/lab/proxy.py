"""A TCP proxy in the lab's process, which injects network faults between two nodes without privileges.

Each ordered pair of nodes has its own proxy, so the sender is always known. `shoal_host.lab.node` redirects a node's
outgoing connections to these proxies. During a cut, bytes are held back rather than dropped, which mimics TCP
retransmission.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import Final

from shoal.base.transports import abort
from shoal.system.listening import close_listeners

_CHUNK: Final = 64 * 1024
_WAITING_CHUNKS: Final = 64
"""The number of chunks that a connection buffers before it stops reading, like a socket buffer."""

_Chunks = asyncio.Queue[tuple[float, bytes]]
"""The data in transit, with the time at which each chunk is due. An empty chunk ends the stream."""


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
        """Restore normal forwarding in this direction, starting with the data that was held back."""
        self.delay_s = 0.0
        self._open.set()

    async def wait_until_open(self) -> None:
        """Wait until this direction is not cut."""
        await self._open.wait()


class Proxy:
    """Forwards one node's connections to another node.

    `out` controls the traffic from the node that opened the connection, and `back` controls the traffic to that node.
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
            await close_listeners(self._server)
            await asyncio.sleep(0)  # The task of the last connection has to begin before it can be cancelled.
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
            # The `drop` method cancels this task on purpose, so that is not an error.
            with suppress(asyncio.CancelledError):
                await self._connect(reader, writer)
        finally:
            self._tasks.discard(task)
            abort(writer.transport)

    async def _connect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await self._out.wait_until_open()  # simulate the SYN
        await self._back.wait_until_open()  # simulate the SYN-ACK
        try:
            far_reader, far_writer = await asyncio.open_connection(*self._target, limit=_CHUNK)
        except OSError:
            return
        try:
            async with asyncio.TaskGroup() as group:
                for direction, source, sink in (
                    (self._out, reader, far_writer),
                    (self._back, far_reader, writer),
                ):
                    chunks: _Chunks = asyncio.Queue(_WAITING_CHUNKS)
                    group.create_task(_read(direction, source, chunks))
                    group.create_task(_write(direction, chunks, sink))
        except* OSError:
            pass  # one side has disconnected
        finally:
            abort(far_writer.transport)


async def _read(direction: Direction, reader: asyncio.StreamReader, chunks: _Chunks) -> None:
    """Queue the data of one direction of a connection, until the end of the stream."""
    while True:
        data = await reader.read(_CHUNK)
        await chunks.put((time.monotonic() + direction.delay_s, data))
        if not data:
            return


async def _write(direction: Direction, chunks: _Chunks, writer: asyncio.StreamWriter) -> None:
    """Forward each chunk once its delay has passed and the direction is not cut."""
    while True:
        due_s, data = await chunks.get()
        await asyncio.sleep(due_s - time.monotonic())
        await direction.wait_until_open()
        if not data:
            with suppress(OSError):
                writer.write_eof()
            return
        writer.write(data)
        await writer.drain()
