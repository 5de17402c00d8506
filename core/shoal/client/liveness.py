"""Closes the event streams from a node that has stopped responding, so that their readers do not hang."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, NamedTuple

from shoal.client.node_selection import Endpoint

if TYPE_CHECKING:
    import aiohttp


class _Watched(NamedTuple):
    streams: set[aiohttp.ClientResponse]
    watching: asyncio.Task[None]


class LivenessCheck:
    """Closes the streaming HTTP responses from a node if that node has stopped responding.

    The node is probed whenever none of these responses has delivered data for `every_ms`.
    """

    def __init__(self, probe: Callable[[Endpoint], Awaitable[bool]], every_ms: int) -> None:
        self._probe = probe
        self._every_s = every_ms / 1000
        self._nodes: dict[Endpoint, _Watched] = {}

    @asynccontextmanager
    async def monitor(self, node: Endpoint, stream: aiohttp.ClientResponse) -> AsyncIterator[None]:
        """Check that `node` stays alive while the `with` block reads its streaming response `stream`."""
        watched = self._nodes.get(node)
        if watched is None:
            streams: set[aiohttp.ClientResponse] = set()
            watching = asyncio.create_task(self._watch(node, streams), name=f"watch {node.url}")
            watched = self._nodes[node] = _Watched(streams, watching)
        watched.streams.add(stream)
        try:
            yield
        finally:
            watched.streams.remove(stream)
            if not watched.streams:
                del self._nodes[node]
                watched.watching.cancel()
                await asyncio.wait([watched.watching])

    async def _watch(self, node: Endpoint, streams: set[aiohttp.ClientResponse]) -> None:
        while True:
            before = {stream: stream.content.total_bytes for stream in streams}
            await asyncio.sleep(self._every_s)
            if any(stream.content.total_bytes != before.get(stream, 0) for stream in streams):
                continue
            if not await self._probe(node):
                for stream in streams:
                    stream.close()
