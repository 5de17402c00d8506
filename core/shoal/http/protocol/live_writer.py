"""Writes the events of a live response without keeping them in memory for a client that has stopped reading.

Events wait for a full socket only briefly, and only within a budget that all live responses share. Otherwise they are
dropped, and the caller reads them from the store again when the client continues. A stalled client therefore costs no
more than the buffer of its connection, however large the events are, and it never makes another client wait.
"""

from __future__ import annotations

import asyncio
import zlib
from contextlib import suppress
from typing import Final, cast

from aiohttp import web
from aiohttp.http import StreamWriter

from shoal.http.protocol.connections import Connection
from shoal.http.protocol.pacing import LARGE_BYTES, LiveBudget

HOLD_S: Final = 1.0
"""How long events wait for a full socket. A slow client thus causes at most one repeated read in this time."""
_JOINED_BYTES: Final = 32 * 1024


class LiveWriter:
    """Writes blocks, each of which is one encoded event, in parts of at most `LARGE_BYTES`."""

    def __init__(self, request: web.BaseRequest, response: web.StreamResponse, budget: LiveBudget) -> None:
        self._request = request
        self._response = response
        self._budget = budget
        self._connection = cast("Connection", request.protocol)
        self._offset = 0
        """How many bytes of a large block were written, while it is incomplete."""
        self._checksum: int | None = None
        """The CRC of the incomplete block, kept while the block itself is dropped from memory."""
        self._is_reading = False
        """Whether the client drained the socket the last time that it was full."""

    async def send(self, blocks: list[bytes]) -> int:
        """Write blocks, clear the list, and wait until the socket is writable. Returns the number of complete blocks.

        The next call must begin with the first block that was not written completely. Raises ConnectionError if the
        client has disconnected, or if a partly written block has changed. The client then reconnects and resumes.
        """
        if self._checksum is not None and not (blocks and zlib.crc32(blocks[0]) == self._checksum):
            self.require_whole()
        self._checksum = None
        size, sent = sum(map(len, blocks)), 0
        try:
            while sent < len(blocks) and (not self._connection.writing_paused or await self._hold(size)):
                sent = await self._write_part(blocks, sent)
            if self._offset:
                self._checksum = zlib.crc32(blocks[sent])
        finally:
            blocks.clear()
        if self._connection.writing_paused:
            await self._connection.writable()
            self._is_reading = True
        return sent

    async def interject(self, text: bytes) -> None:
        """Write something short between two blocks, unless the client is not reading or a block is incomplete."""
        if not (self._offset or self._connection.writing_paused):
            await self._write(text)

    def require_whole(self) -> None:
        """If a block is incomplete, abort the connection so that the client discards it. Raises ConnectionError."""
        if self._offset:
            if self._request.transport is not None:
                self._request.transport.abort()
            raise ConnectionResetError("an event was sent only in part")

    async def _hold(self, size: int) -> bool:
        """Wait briefly for the socket if the blocks fit into the budget. Returns whether the socket is writable."""
        if self._budget.free > (0 if self._is_reading else self._budget.reserved):
            self._budget.free -= size
            try:
                with suppress(TimeoutError):
                    async with asyncio.timeout(HOLD_S):
                        await self._connection.writable()
            finally:
                self._budget.free += size
        self._is_reading = not self._connection.writing_paused
        return self._is_reading

    async def _write_part(self, blocks: list[bytes], first: int) -> int:
        """Write several small blocks or a slice of a large one. Returns the index of the next block to write."""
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
        await cast("StreamWriter", self._request.writer).write(part, drain=False)
