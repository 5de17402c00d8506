"""The blocking version of a tail, an iterator that follows new events."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any, Self

from shoal.errors import ShoalError
from shoal.store.common.tails import BatchedTail
from shoal.sync.link import Runner, thread_of
from shoal.types import CaughtUp, Event


class Tail(Iterator[Event | CaughtUp]):
    """A blocking iterator over new events. Use it with `with`, or call `close`, to end its connection."""

    def __init__(self, loop: Runner, events: AsyncIterator[Event | CaughtUp]) -> None:
        # This reference only keeps the store open. Calls go to `_loop`, the thread that runs the store's event loop.
        self._runner = loop
        self._loop = thread_of(loop)
        self._ready: deque[Event | CaughtUp] = deque()
        """The next items. They wait here, so that none is lost if Ctrl-C interrupts the call that has read them."""
        self._events = events
        self._waiting: asyncio.Task[Any] | None = None
        self._closed = False
        self._failure: ShoalError | None = None
        # A remote tail without a start position must ask the node for the store's last position. `__aenter__` does so
        # now, because the tail would otherwise miss the events that are appended before the first `next`.
        if isinstance(events, BatchedTail) and events.asks_start:
            try:
                self._loop.call(events.__aenter__())
            except ShoalError as error:  # Programs expect a tail's errors from its iteration.
                self._failure = error

    def __next__(self) -> Event | CaughtUp:
        while True:
            # If the loop refuses calls, as after a fork or once it stops, skip the buffer so that `call` raises the
            # error.
            if self._loop.is_usable:
                try:
                    return self._ready.popleft()
                except IndexError:  # Checking first would race with a `close` in another thread.
                    pass
            try:
                self._loop.call(self._read())
            except StopAsyncIteration:
                raise StopIteration from None

    async def _read(self) -> None:
        if self._closed:
            raise StopAsyncIteration
        failure, self._failure = self._failure, None
        if failure is not None:
            raise failure
        self._waiting = asyncio.current_task()
        try:
            self._ready.append(await anext(self._events))
            if isinstance(self._events, BatchedTail):
                self._ready += self._events.rest_of_batch()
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
