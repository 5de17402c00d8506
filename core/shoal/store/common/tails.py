"""The iterator that `tail` returns, for every kind of store."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing
from functools import partial
from typing import Any, Self

from shoal.base.futures import cancel_and_wait, fail, run_detached
from shoal.base.processes import Home
from shoal.errors import ShuttingDown
from shoal.types import CaughtUp, Event

Batch = Sequence[Event | CaughtUp]
_Reply = asyncio.Future[Batch]


class BatchedTail(AsyncIterator[Event | CaughtUp]):
    """Yields the items of `batches`. After a cancelled wait, it continues with the next item.

    Cancellation would end a generator, so a task of its own reads each batch on request. When that task is cancelled,
    as at the end of `asyncio.run`, it closes the generator and thereby the connection.

    With `asks_start`, the first batch is empty, and comes once the tail knows the position at which it starts.
    """

    def __init__(self, batches: AsyncGenerator[Batch, None], *, asks_start: bool = False) -> None:
        self._batches = batches
        self.asks_start = asks_start
        # These items have been read, but not yet yielded.
        self._ready: deque[Event | CaughtUp] = deque()
        self._requests: asyncio.Queue[_Reply] = asyncio.Queue(1)
        # This is the one request whose batch has not been taken. It outlives a cancelled wait, so no batch is lost.
        self._reply: _Reply | None = None
        # The first read starts the task that runs `_serve`. `Home` records its process and its event loop, and
        # `require` refuses calls from any other.
        self._reader: tuple[Home, asyncio.Task[None]] | None = None
        self._closed = False

    async def __aenter__(self) -> Self:
        if self.asks_start and self._reader is None and not self._closed:
            await self._read()
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.aclose()

    async def __anext__(self) -> Event | CaughtUp:
        while not self._ready:
            if self._closed:
                raise StopAsyncIteration
            await self._read()
        return self._ready.popleft()

    def rest_of_batch(self) -> Batch:
        """Take the items that have already been read."""
        rest, self._ready = self._ready, deque()
        return rest

    async def _read(self) -> None:
        if self._reader is None:
            self._reader = Home("this tail"), run_detached(partial(_serve, self._batches, self._requests))
        home, task = self._reader
        home.require()
        if self._reply is None:
            self._reply = home.loop.create_future()
            self._requests.put_nowait(self._reply)
        reply = self._reply
        awaited: list[asyncio.Future[Any]] = [reply, task]
        await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED)
        if reply is not self._reply:  # another task has closed the tail, or taken this batch
            return
        if not reply.done():
            raise ShuttingDown("this tail was cancelled with all tasks of its event loop; call tail again")
        self._reply = None
        # `_serve` returns together with its last reply, which is empty or has the generator's error.
        self._closed = task.done() and not task.cancelled()
        self._ready.extend(reply.result())

    async def aclose(self) -> None:
        """End the tail and its connection, even while another task waits for an event."""
        self._closed = True
        self._reply = None
        self._ready.clear()
        if self._reader is not None:
            home, task = self._reader
            if not (task.done() or home.is_inherited):
                home.require()
                await cancel_and_wait(task)

    def __del__(self) -> None:
        if self._reader is not None:
            home, task = self._reader
            home.call_soon(task.cancel)


async def _serve(batches: AsyncGenerator[Batch, None], requests: asyncio.Queue[_Reply]) -> None:
    """Answer each request with the next batch. Return at the end of `batches`, or after passing on its error."""
    async with aclosing(batches):
        while True:
            reply = await requests.get()
            try:
                reply.set_result(await anext(batches))
            except StopAsyncIteration:
                reply.set_result(())
                return
            except Exception as error:  # noqa: BLE001 - the caller's wait raises it
                fail(reply, error)
                return
