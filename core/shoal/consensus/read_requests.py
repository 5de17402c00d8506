"""Batches reads, so that all that start in one turn of the event loop share one request for Raft's read index."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from shoal.base.futures import resolve


class ReadRequests:
    """The reads that wait for an index. `ask` is called with the id of each request, and its `confirmed`."""

    def __init__(self, ask: Callable[[int, bool], None]) -> None:
        self._ask = ask
        self._loop = asyncio.get_running_loop()
        self._gathering: dict[bool, list[asyncio.Future[int]]] = {}
        self._asked: dict[int, list[asyncio.Future[int]]] = {}
        self._last_id = 0

    def add(self, *, confirmed: bool) -> asyncio.Future[int]:
        """Add a read to the next request. The future gets the index, or -1 if no leader can answer."""
        future: asyncio.Future[int] = self._loop.create_future()
        gathering = self._gathering.setdefault(confirmed, [])
        if not gathering:
            self._loop.call_soon(self._send, confirmed)
        gathering.append(future)
        return future

    def _send(self, confirmed: bool) -> None:  # noqa: FBT001 - a callback
        self._last_id += 1
        self._asked[self._last_id] = self._gathering.pop(confirmed)
        self._ask(self._last_id, confirmed)

    def answer(self, read_id: int, index: int) -> None:
        """Give the index to all reads of a request."""
        for future in self._asked.pop(read_id):
            resolve(future, index)

    def fail_all(self) -> None:
        """Answer all requests that were sent with -1."""
        for read_id in list(self._asked):
            self.answer(read_id, -1)
