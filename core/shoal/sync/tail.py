"""The blocking version of a tail, an iterator that follows new events."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any, Self

from shoal.sync.link import Runner, thread_of
from shoal.types import CaughtUp, Event


class Tail(Iterator[Event | CaughtUp]):
    """A blocking iterator over new events. Use it with `with`, or call `close`, to end its connection."""

    def __init__(self, loop: Runner, events: AsyncIterator[Event | CaughtUp]) -> None:
        self._runner = loop  # keeps the store open
        self._loop = thread_of(loop)
        self._ready: list[Event | CaughtUp] = []
        """The next item. It waits here, so that it is not lost if Ctrl-C interrupts the call that has read it."""
        self._events = events
        self._waiting: asyncio.Task[Any] | None = None
        self._closed = False

    def __next__(self) -> Event | CaughtUp:
        try:
            while not self._ready:
                self._loop.call(self._read())
        except StopAsyncIteration:
            raise StopIteration from None
        return self._ready.pop(0)

    async def _read(self) -> None:
        if self._closed:
            raise StopAsyncIteration
        self._waiting = asyncio.current_task()
        try:
            self._ready.append(await anext(self._events))
        except asyncio.CancelledError:
            if self._closed:
                raise StopAsyncIteration from None
            raise
        finally:
            self._waiting = None

    def close(self) -> None:
        """Close the tail, even while another thread is iterating over it. Closing twice is harmless."""
        self._loop.call_to_close(self._close())

    async def _close(self) -> None:
        self._closed = True
        self._ready.clear()
        if self._waiting is not None:
            self._waiting.cancel()
            await asyncio.wait([self._waiting])
        close: Callable[[], Awaitable[None]] | None = getattr(self._events, "aclose", None)
        if close is not None:
            await close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()
