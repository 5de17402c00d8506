"""Sends large responses in parts, and limits their total size so that slow clients cannot exhaust the memory."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from typing import Final

from aiohttp import web

from shoal.errors import TooBusy
from shoal.types import Limits

LARGE_BYTES: Final = 64 * 1024
"""Responses up to this size do not count against the server's memory budget for responses.

Each connection's buffers already use this much memory.
"""
_PART_BYTES: Final = 128 * 1024
_BUDGET_PAGES: Final = 4
"""The memory budget for large responses, as a multiple of the largest page of events."""
_LIVE_BYTES: Final = 16 * 1024 * 1024
_CATCHING_UP: Final = 3


class Reservation:
    """The bytes that one response has reserved from the server's memory budget for large responses."""

    __slots__ = ("_budget", "size")

    def __init__(self, budget: ByteBudget, size: int) -> None:
        self._budget = budget
        self.size = size
        budget.free -= size

    def resize(self, size: int) -> None:
        """Change how many bytes are reserved."""
        self._budget.free += self.size - size
        self.size = size
        self._budget.freed.set()


class ByteBudget:
    """The memory budget for a server's large responses.

    A response larger than the whole budget is allowed if no other large response is in memory.
    """

    def __init__(self, limits: Limits) -> None:
        self._capacity = max(_BUDGET_PAGES * limits.page_bytes, 1)
        self.free = self._capacity
        self.freed = asyncio.Event()
        self._waiters = asyncio.Lock()

    @contextmanager
    def take(self, size: int) -> Iterator[None]:
        """Reserve `size` bytes of memory before a response starts. Raises TooBusy if the budget has too little left."""
        if not self._fits(size):
            raise TooBusy(
                "too many large responses are being read at once: try again, or use a smaller limit"
            )
        reservation = Reservation(self, size)
        try:
            yield
        finally:
            reservation.resize(0)

    @asynccontextmanager
    async def wait(self, size: int) -> AsyncIterator[Reservation]:
        """Wait until `size` bytes are free, and reserve them for the next part of a response in progress.

        The caller must not hold another reservation, or several responses could deadlock.
        """
        async with self._waiters:
            while not self._fits(size):
                self.freed.clear()
                await self.freed.wait()
            reservation = Reservation(self, size)
        try:
            yield reservation
        finally:
            reservation.resize(0)

    def _fits(self, size: int) -> bool:
        return size <= LARGE_BYTES or size <= self.free or self.free >= self._capacity


class LiveBudget:
    """The memory budget for live (streaming) responses.

    It is separate from `ByteBudget`, so that live responses and ordinary responses cannot starve each other.
    """

    def __init__(self) -> None:
        self.free = _LIVE_BYTES
        """The bytes still available for buffering unsent events. See shoal.http.protocol.live_writer."""
        self.reserved = _LIVE_BYTES // 2
        """The part of the buffer budget that stalled clients may not use, which keeps space for clients that read."""
        self.catching_up = asyncio.Semaphore(_CATCHING_UP)
        """Limits how many live event streams read old events at once, to keep reader threads free for other reads."""


class LargeResponse(web.StreamResponse):
    """A large response whose whole body is in memory."""

    def __init__(self, body: bytes, headers: Mapping[str, str]) -> None:
        super().__init__(headers=headers)
        self.content_length = len(body)
        self._unsent = body

    async def send(self, request: web.BaseRequest, budget: ByteBudget) -> None:
        """Send the body. Does nothing if it was sent already.

        Raises TooBusy before anything is sent, and ConnectionError if the client disconnects.
        """
        body, self._unsent = self._unsent, b""
        with budget.take(len(body)):
            await self.prepare(request)
            await write_parts(self, body)
            await self.write_eof()


async def write_parts(response: web.StreamResponse, body: bytes) -> None:
    """Write `body` in parts, and wait until the socket has accepted each part."""
    view = memoryview(body)
    for start in range(0, len(view), _PART_BYTES):
        await response.write(view[start : start + _PART_BYTES])
