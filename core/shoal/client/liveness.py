"""Closes event streams of a board that has stopped answering, since these would stay silent for ever."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, NamedTuple

from shoal.client.node_selection import Board

if TYPE_CHECKING:
    import aiohttp


class _Watched(NamedTuple):
    streams: set[aiohttp.ClientResponse]
    watching: asyncio.Task[None]


class LivenessCheck:
    """Checks with `lives` that a board still answers when none of its streams has received data for `every_ms`.

    One check serves all streams of a board.
    """

    def __init__(self, lives: Callable[[Board], Awaitable[bool]], every_ms: int) -> None:
        self._lives = lives
        self._every_s = every_ms / 1000
        self._boards: dict[Board, _Watched] = {}

    @asynccontextmanager
    async def over(self, board: Board, stream: aiohttp.ClientResponse) -> AsyncIterator[None]:
        """Watch a stream of `board` inside the `with` block."""
        watched = self._boards.get(board)
        if watched is None:
            streams: set[aiohttp.ClientResponse] = set()
            watching = asyncio.create_task(self._watch(board, streams), name=f"watch {board.url}")
            watched = self._boards[board] = _Watched(streams, watching)
        watched.streams.add(stream)
        try:
            yield
        finally:
            watched.streams.remove(stream)
            if not watched.streams:
                del self._boards[board]
                watched.watching.cancel()
                await asyncio.wait([watched.watching])

    async def _watch(self, board: Board, streams: set[aiohttp.ClientResponse]) -> None:
        while True:
            before = {stream: stream.content.total_bytes for stream in streams}
            await asyncio.sleep(self._every_s)
            if any(stream.content.total_bytes != before.get(stream, 0) for stream in streams):
                continue
            if not await self._lives(board):
                for stream in streams:
                    stream.close()
