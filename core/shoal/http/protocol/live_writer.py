"""Writes events to a streaming HTTP response, using little memory even if the client stops reading.

While the socket's send buffer is full, unsent events are kept briefly, within the memory budget. After that they
are discarded, so a stalled client costs only its connection's buffer. The caller rereads the events from the store once
the client resumes.
"""

from __future__ import annotations

import asyncio
import zlib
from contextlib import suppress
from typing import Final, cast

from aiohttp import web

from shoal.base.transports import abort
from shoal.http.protocol.connections import Connection
from shoal.http.protocol.context import Call
from shoal.http.protocol.pacing import LARGE_BYTES
from shoal.system.aiohttp_private import write_without_waiting

HOLD_S: Final = 1.0
"""How long unsent events stay in memory while the socket is full. This also limits how often they are reread."""
_JOINED_BYTES: Final = 32 * 1024
"""Small blocks are joined into writes of up to this size. So much may also be kept outside the memory budget."""


class LiveWriter:
    """Writes encoded events (blocks) to a streaming HTTP response, at most `LARGE_BYTES` at a time."""

    def __init__(self, call: Call, response: web.StreamResponse) -> None:
        self._request = call.request
        self._response = response
        self._reads = call.reads
        self._share = call.share
        self._connection = cast("Connection", call.request.protocol)
        self._offset = 0
        """How many bytes of the current block have been sent, or 0 if no block is partly sent."""
        self._checksum: int | None = None
        """The CRC of a partly sent block that was dropped from memory.

        When the caller supplies the block again, the CRC verifies that the block has not changed.
        """

    async def send(self, blocks: list[bytes]) -> int:
        """Write as many of the byte strings in `blocks` as the client accepts. Return how many were fully written.

        Clears `blocks`, and waits until the socket is writable before returning. In the next call, `blocks` must start
        with the first block that was not fully written. Raises ConnectionError if a partly written block differs in
        that call, or if the client has disconnected. The client then reconnects and resumes.
        """
        if self._checksum is not None and not (blocks and zlib.crc32(blocks[0]) == self._checksum):
            self.abort_if_partial()
        self._checksum = None
        size = sum(map(len, blocks))
        sent = 0
        time = asyncio.get_running_loop().time
        # All requests have one memory budget. `hold` charges the blocks to this request's `_share` of it, until
        # `keep(0)` gives that back. Blocks for which the budget has no room are dropped as soon as the socket is full.
        held = size <= _JOINED_BYTES or self._reads.hold(size)
        began = time()
        try:
            while sent < len(blocks):
                if self._connection.writing_paused:
                    # A client that reads slowly but steadily must not keep memory for which other requests are waiting.
                    overdue = self._share.budget.waiting and time() - began > HOLD_S
                    if not held or overdue or not await self._becomes_writable():
                        break
                sent = await self._write_part(blocks, sent)
            if self._offset:
                self._checksum = zlib.crc32(blocks[sent])
        finally:
            blocks.clear()
            self._share.keep(0)
        if self._connection.writing_paused:
            await self._connection.writable()
        return sent

    async def write_between_blocks(self, text: bytes) -> None:
        """Write a short `text` between two events. Does nothing if the socket is full or an event is partly written."""
        if not (self._offset or self._connection.writing_paused):
            await self._write(text)

    def abort_if_partial(self) -> None:
        """Abort the connection and raise ConnectionError if a server-sent event has been written only in part.

        Aborting makes the client discard the incomplete event.
        """
        if self._offset:
            abort(self._request.transport)
            raise ConnectionResetError("an event was sent only in part")

    async def _becomes_writable(self) -> bool:
        """Wait up to `HOLD_S` for the socket to become writable, and return whether it is writable."""
        with suppress(TimeoutError):
            async with asyncio.timeout(HOLD_S):
                await self._connection.writable()
        return not self._connection.writing_paused

    async def _write_part(self, blocks: list[bytes], first: int) -> int:
        """Write several small server-sent events (`blocks`), or one slice of a large one.

        Returns the index of the next block to write.
        """
        size = len(blocks[first])
        if size > LARGE_BYTES:
            end = self._offset + LARGE_BYTES
            await self._write(blocks[first][self._offset : end])
            self._offset = end if end < size else 0
            return first if self._offset else first + 1
        end = first + 1
        while end < len(blocks) and (size := size + len(blocks[end])) <= _JOINED_BYTES:
            end += 1
        await self._write(b"".join(blocks[first:end]))
        return end

    async def _write(self, part: bytes) -> None:
        await self._response.prepare(self._request)
        await write_without_waiting(self._request, part)
