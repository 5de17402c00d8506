"""A channel is a WebSocket to one node that many calls share. Appends and reads have separate ones.

`Channel` has the life of the connection, and `Channels` replaces those that are spent. The modules `appends` and
`reads` have the messages, and pair them with their calls.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, suppress
from typing import TYPE_CHECKING, Final, Generic, NamedTuple, TypeVar

from shoal.base import futures
from shoal.client.http_request import HttpExchange
from shoal.client.node_selection import Endpoint, NodePool
from shoal.errors import ShoalError, Unreachable
from shoal.model.append_frames import ALL_ANSWERED

if TYPE_CHECKING:
    import aiohttp

REFUSED_MS: Final = 10_000
"""How long calls are sent as requests before a channel that was refused is tried again."""
IDLE_MS: Final = 15_000
"""A channel that was idle for this long is replaced, as in aiohttp's pool, because a router may have forgotten it."""


class Opening(NamedTuple):
    """What a channel needs from its client. Entering `socket` connects to `node`."""

    socket: AbstractAsyncContextManager[aiohttp.ClientWebSocketResponse]
    exchange: HttpExchange
    nodes: NodePool
    node: Endpoint
    now_ms: Callable[[], int]


class Channel(ABC):
    """Connects at once, and carries calls until the connection ends. It is never opened again."""

    def __init__(self, opening: Opening, name: str) -> None:
        self.node = opening.node
        self.accepts = False
        """Whether the channel takes further calls. It becomes false for good when the connection ends."""
        self.refused = False
        """Whether the node or a proxy was reached, but did not open the WebSocket or never responded on it."""
        self.used_ms = opening.now_ms()
        """When the latest frame began, or when the connection ended."""
        self._has_responded = False
        self._ignored_the_rest = False
        """Whether the node has promised that it has ignored the frames that are still in flight."""
        self._nodes = opening.nodes
        self._now_ms = opening.now_ms
        self._loop = asyncio.get_running_loop()
        # Completing this future wakes `_write`, which then replaces it.
        self._writable = self._loop.create_future()
        self._watch = opening.exchange.watch
        self.task = opening.exchange.start(self._run(opening.socket), name)
        # A task that is cancelled before it has started runs none of its code.
        self.task.add_done_callback(self._end)

    @property
    @abstractmethod
    def is_idle(self) -> bool:
        """Whether no call awaits its outcome."""

    @abstractmethod
    def _opened(self, socket: object) -> None:
        """Note that the connection is open. `socket` is the operating system's."""

    @abstractmethod
    def _frames(self) -> Iterator[bytes]:
        """Yield the frames that may be sent now. This is called after each `_wake_writer`."""

    @abstractmethod
    def _receive(self, message: bytes) -> bool:
        """Pass a response on to its callers, and return whether the connection may still be used."""

    @abstractmethod
    def _finish_all(self) -> None:
        """Give an outcome to each call that is left when the connection has ended."""

    def close(self) -> None:
        """Break the connection."""
        self._stop_accepting()
        self.task.cancel()

    def is_spent(self, now_ms: int) -> bool:
        """Whether a new channel must take the place of this one."""
        return self.is_over(now_ms) or (now_ms >= self.used_ms + IDLE_MS and self.is_idle)

    def is_over(self, now_ms: int) -> bool:
        """Whether the channel has ended and can be forgotten. One that the node refused is kept for `REFUSED_MS`."""
        return self.task.done() and (not self.refused or now_ms >= self.used_ms + REFUSED_MS)

    def _stop_accepting(self) -> None:
        self.accepts = False

    def _wake_writer(self) -> None:
        futures.resolve(self._writable, None)

    def _end(self, task: asyncio.Task[None]) -> None:
        self.used_ms = self._now_ms()
        self._stop_accepting()
        self._finish_all()
        if not task.cancelled():
            task.result()  # asyncio logs an unexpected error

    async def _run(self, opening: AbstractAsyncContextManager[aiohttp.ClientWebSocketResponse]) -> None:
        try:
            async with opening as socket:
                self._opened(socket.get_extra_info("socket"))
                writing = self._loop.create_task(self._write(socket))
                try:
                    await self._read(socket)
                finally:
                    self._stop_accepting()
                    writing.cancel()
        except Unreachable:
            self._nodes.failed(self.node, self._now_ms())
        except ShoalError:  # a request will report the reason, if it affects requests too
            self.refused = True

    async def _write(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        with suppress(ConnectionError):  # `_read` notices the end of the connection too
            while True:
                await self._writable
                self._writable = self._loop.create_future()
                for frame in self._frames():
                    await socket.send_bytes(frame)

    async def _read(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        from aiohttp import WSMsgType

        while (message := await socket.receive()).type is WSMsgType.BINARY:
            if not self._receive(message.data):
                return
            self._has_responded = True
        self._ignored_the_rest = message.type is WSMsgType.CLOSE and message.data == ALL_ANSWERED


C = TypeVar("C", bound=Channel)


class Channels(Generic[C]):
    """The latest channel of one kind to each node. A refused one stays for a while, so that no other is tried."""

    def __init__(self) -> None:
        self._by_url: dict[str, C] = {}

    def current(self, node: Endpoint, now_ms: int) -> C | None:
        """Return the channel to `node`, or None if a new one is due."""
        channel = self._by_url.get(node.url)
        return None if channel is None or channel.node is not node or channel.is_spent(now_ms) else channel

    def was_refused(self, node: Endpoint) -> bool:
        """Whether the latest channel to `node` was refused."""
        return node.url in self._by_url and self._by_url[node.url].refused

    def add(self, channel: C, now_ms: int) -> None:
        """Let `channel` take the place of the previous one to its node, which is closed."""
        if (previous := self._by_url.get(channel.node.url)) is not None:
            previous.close()
        self._by_url = {url: each for url, each in self._by_url.items() if not each.is_over(now_ms)}
        self._by_url[channel.node.url] = channel
