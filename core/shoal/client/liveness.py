"""Closes the event streams from a node that has stopped responding, so that their readers do not hang."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, NamedTuple

from shoal.base.futures import cancel_and_wait
from shoal.client.node_selection import Endpoint, NodePool

if TYPE_CHECKING:
    import aiohttp


class _Watched(NamedTuple):
    streams: set[aiohttp.ClientResponse]
    watching: asyncio.Task[None]


class LivenessCheck:
    """Closes the streaming HTTP responses from a node if that node has stopped responding.

    The node is probed whenever none of these responses has delivered data for `every_ms`, unless it is the only one.
    """

    def __init__(
        self, pool: NodePool, probe: Callable[[Endpoint], Coroutine[None, None, bool]], every_ms: int
    ) -> None:
        self._pool = pool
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
            if len(self._pool) > 1 and not await self._keeps_up(node):
                for stream in streams:
                    stream.close()

    async def _keeps_up(self, node: Endpoint) -> bool:
        """Return whether `node` responds before any other, with a head start. On a slow link, all nodes are late."""
        own = asyncio.create_task(self._probe(node))
        probes = [own]
        try:
            await asyncio.wait(probes, timeout=self._every_s)
            if not own.done():
                probes += [asyncio.create_task(self._probe(each)) for each in self._pool if each is not node]
            while not (own.done() or any(each.done() and each.result() for each in probes)):
                await asyncio.wait(
                    [each for each in probes if not each.done()], return_when=asyncio.FIRST_COMPLETED
                )
            return own.done() and own.result()
        finally:
            await cancel_and_wait(*probes)
