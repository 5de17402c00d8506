"""Limits how many expensive reads of one kind run at once, how many may wait, and how long they wait."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from shoal.errors import Timeout, TooBusy


class ReadLimiter:
    """Limits concurrent reads: at most `running` reads run at once, and at most `waiting` more are queued.

    `work` is the name that error messages use for these reads.
    """

    def __init__(self, work: str, *, running: int, waiting: int, timeout_ms: int) -> None:
        self._work = work
        self._slots = asyncio.Semaphore(running)
        self._max_waiting = waiting
        self._timeout_ms = timeout_ms
        self._waiting = 0

    @asynccontextmanager
    async def take(self) -> AsyncIterator[None]:
        """Wait for a turn to read, and hold the turn until the `async with` block ends.

        Raises TooBusy at once if too many reads are waiting, and Timeout if the wait is too long.
        """
        if self._waiting >= self._max_waiting:
            raise TooBusy(
                f"{self._waiting} {self._work} are already waiting; send fewer at once, or try again later"
            )
        self._waiting += 1
        try:
            async with asyncio.timeout(self._timeout_ms / 1_000):
                await self._slots.acquire()
        except TimeoutError as error:
            raise Timeout(
                f"other {self._work} kept the node busy for {self._timeout_ms} ms; send fewer at once, or retry later"
            ) from error
        finally:
            self._waiting -= 1
        try:
            yield
        finally:
            self._slots.release()
