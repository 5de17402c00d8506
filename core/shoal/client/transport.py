"""Sends calls to the boards of a store, and remembers the leader and the latest position that was seen."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from typing import NamedTuple

import msgspec

from shoal.base.clock import Clock
from shoal.client.attempts import Tries
from shoal.client.http_request import HISTORY, HttpExchange, Outgoing, Reply, Sending
from shoal.client.liveness import LivenessCheck
from shoal.client.members import MemberDiscovery, all_tls
from shoal.client.node_selection import Board, NodePool
from shoal.client.retry import Effect, RetryPolicy
from shoal.errors import OtherHistory, ShoalError, ShuttingDown, Timeout, Unreachable
from shoal.types import JSON, Consistency

CALLS_AT_ONCE = 100
"""The most calls of one client at a time, not counting tails and calls that wait for events."""


def nobody_listens(_change: ShoalError | None) -> None:
    """The default for `on_tail`: does nothing."""


class Options(msgspec.Struct, frozen=True):
    """Options of a remote store, explained in `shoal.connect`. Times are in milliseconds."""

    timeout_ms: int
    attempt_ms: int
    connect_timeout_ms: int
    heartbeat_timeout_ms: int
    retry: RetryPolicy
    clock: Clock
    sleep: Callable[[float], Awaitable[None]]
    random: Callable[[], float]
    on_tail: Callable[[ShoalError | None], None] = nobody_listens


class Request(NamedTuple):
    """A call. `path` is already percent-encoded, and relative to the store, or to the board with `of_node`.

    `wait_ms` is how long a board may wait for events before it answers, in addition to the usual timeouts.
    `names_place` marks a write with a position or a lease, which are valid only in one history of the store; for reads
    this is assumed. `history` is the id of that history, if the caller gives it.
    """

    method: str
    path: str
    effect: Effect = Effect.NONE
    params: Mapping[str, str] = {}
    body: bytes | None = None
    content_type: str = JSON
    wait_ms: int = 0
    consistency: Consistency | None = None
    of_node: bool = False
    names_place: bool = False
    history: str | None = None


class HttpTransport:
    """Sends calls to the boards at `urls`, with retries."""

    def __init__(self, urls: list[str], store_path: str, exchange: HttpExchange, options: Options) -> None:
        self.boards = NodePool(urls)
        self.options = options
        self.seen_position = 0
        self.history = ""
        """The id of the history in the first answer. All positions that the client remembers belong to it."""
        self.members = MemberDiscovery(
            self.boards, self._cluster, options.clock.monotonic_ms, tls=all_tls(urls)
        )
        self._path = store_path
        self._exchange = exchange
        self._turns = asyncio.Semaphore(CALLS_AT_ONCE)
        self._watch = LivenessCheck(self._lives, options.attempt_ms)

    async def close(self) -> None:
        """Close all connections. Later calls raise ShuttingDown. Does nothing in a forked child, which has none."""
        if self._exchange.is_inherited:
            return
        await self.members.close()
        await self._exchange.close()

    @property
    def several(self) -> bool:
        """Whether there is more than one board."""
        return len(self.boards) > 1

    def saw(self, position: int) -> None:
        """Remember a position. Later reads, from any board, include everything up to it."""
        self.seen_position = max(self.seen_position, position)

    async def call(self, request: Request) -> Reply:
        """Send a request, and repeat it as its effect, the timeout and the retry policy allow. Raises ShoalError."""
        self.members.freshen()
        path = request.path if request.of_node else f"{self._path}{request.path}"
        reads = request.effect in {Effect.NONE, Effect.LEASED} and not request.of_node
        outgoing = Outgoing(
            request.method,
            path,
            self._params(request),
            request.body,
            request.content_type,
            self._history_of(request.history) if reads or request.names_place else "",
        )

        async def send(board: Board, answer_ms: int, sending: Sending) -> Reply:
            return await self._send(board, outgoing, answer_ms, sending)

        decided = request.effect is not Effect.NONE or request.consistency in {"leader", "linearizable"}
        tries = Tries(
            self.boards,
            self.options,
            send,
            self.members.doubted,
            lambda: self._exchange.closed,
            effect=request.effect,
            wait_ms=request.wait_ms,
            leader_first=decided,
        )
        if request.wait_ms:
            reply = await tries.run()  # not limited, because there is only one such call for each consumer
        else:
            async with self._turn():
                reply = await tries.run()
        if not request.of_node:
            self.history = self.history or reply.headers.get(HISTORY, "")
        return reply

    @asynccontextmanager
    async def _turn(self) -> AsyncIterator[None]:
        """Wait until fewer than `CALLS_AT_ONCE` calls are in progress. Raises Timeout."""
        timeout_ms = self.options.timeout_ms
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                await self._turns.acquire()
        except TimeoutError as error:
            raise Timeout(
                f"{CALLS_AT_ONCE} calls were under way, and none ended within {timeout_ms} ms"
            ) from error
        try:
            yield
        finally:
            self._turns.release()

    def _history_of(self, given: str | None) -> str:
        """The id of the history to send: the given one, or that of this client. Raises OtherHistory if they differ."""
        if given and self.history not in {"", given}:
            raise OtherHistory(given, self.history)
        return given or self.history

    @asynccontextmanager
    async def listen(
        self, board: Board, path: str, params: Mapping[str, str], last_id: str, history: str | None = None
    ) -> AsyncIterator[AsyncIterator[bytes]]:
        """Open an event stream of `board`, and yield its data. Raises Timeout if nothing arrives for too long.

        If there are other boards, a silent one is also checked with a separate request.
        """
        options = self.options
        self.members.freshen()
        async with self._exchange.listen(
            board.url,
            Outgoing("GET", f"{self._path}{path}", params, history=self._history_of(history)),
            last_id,
            options.connect_timeout_ms,
            options.heartbeat_timeout_ms,
        ) as response:
            self._answered(board, response.headers)
            self.history = self.history or response.headers.get(HISTORY, "")
            async with self._watch.over(board, response):
                yield response.content.iter_any()

    async def _lives(self, board: Board) -> bool:
        """Whether the board answers. Always true if there is no other board."""
        limit_ms = self.options.attempt_ms
        try:
            if self.several:
                await self._exchange.send(board.url, Outgoing("GET", "/livez"), limit_ms, limit_ms)
        except (Timeout, Unreachable):
            return False
        except ShoalError:
            return True  # any answer shows that it is running
        return True

    async def _cluster(self, board: Board) -> bytes:
        limit_ms = self.options.attempt_ms
        reply = await self._exchange.send(board.url, Outgoing("GET", "/v1/cluster"), limit_ms, limit_ms)
        return reply.body

    async def _send(self, board: Board, outgoing: Outgoing, answer_ms: int, sending: Sending) -> Reply:
        connect_ms = self.options.connect_timeout_ms
        try:
            reply = await self._exchange.send(board.url, outgoing, answer_ms, connect_ms, sending)
        except (Timeout, Unreachable, ShuttingDown):
            raise
        except ShoalError:
            self.boards.answered(board)
            raise
        self._answered(board, reply.headers)
        return reply

    def _answered(self, board: Board, headers: Mapping[str, str]) -> None:
        self.boards.answered(board, headers.get("Shoal-Node"), headers.get("Shoal-Role"))
        position = headers.get("Shoal-Position", "")
        self.saw(int(position) if position.isascii() and position.isdigit() else 0)

    def _params(self, request: Request) -> Mapping[str, str]:
        """The parameters, with the position that a read must include if there are boards that may be behind."""
        params = request.params
        if request.consistency is not None:
            params = {**params, "consistency": request.consistency}
        if request.effect is not Effect.NONE or request.of_node or not self.several or not self.seen_position:
            return params
        return {**params, "wait_for": str(self.seen_position), "wait_ms": str(self.options.attempt_ms // 2)}
