"""Lets the calls of `decide` or `project` that met a conflict try again one at a time, so that none works in vain.

An attempt creates a `Turn`, waits in `take`, and calls `close` at its end. It must also close a turn that has timed
out, because that may hold some of its locks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable
from contextlib import suppress
from contextvars import ContextVar
from typing import Final
from weakref import WeakValueDictionary

_LOCKS: Final = WeakValueDictionary[Hashable, asyncio.Lock]()
"""A lock stays only while a call holds it or waits for it."""
_LATEST: Final = ContextVar["Turn | None"]("turn", default=None)
"""The latest turn of the current task or thread, by which a nested call finds that of its caller."""


class Turn:
    """One attempt's place in the queue. The queue is on the store's loop, which all threads of a store share."""

    def __init__(self, store: object, *queues: Hashable) -> None:
        self._queues = queues
        self._store_id = id(store)
        self._held = list[asyncio.Lock]()
        self.is_open = True
        self._loop: asyncio.AbstractEventLoop | None = None
        if (outer := _LATEST.get()) is not None and outer.is_open:
            # The user's function has called `decide` again. That call would wait for the locks of its own caller.
            self._queues = ()
        else:
            _LATEST.set(self)

    async def take(self, timeout_ms: int) -> bool:
        """Wait for the turn, on the store's loop. Returns whether it came in time."""
        self._loop = asyncio.get_running_loop()
        # A caller on another thread may have been interrupted by now. Nobody would release its locks.
        queues = self._queues if self.is_open else ()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_ms / 1_000):
                for queue in queues:
                    lock = _LOCKS.setdefault((self._loop, self._store_id, queue), asyncio.Lock())
                    await lock.acquire()
                    self._held.append(lock)
            return True
        return False

    def close(self) -> None:
        """Pass the turn on, from any thread. This does not wait, so that no cancellation can interrupt it."""
        self.is_open = False
        if self._loop is not None:
            with suppress(RuntimeError):  # The loop is closed, so no call waits.
                self._loop.call_soon_threadsafe(self._release)

    def _release(self) -> None:
        while self._held:
            self._held.pop().release()
