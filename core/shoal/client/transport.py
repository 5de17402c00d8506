"""Sends calls to the boards of a store, and remembers the leader and the latest position that was seen."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

import msgspec

from shoal.base.clock import Clock
from shoal.client.http_request import HISTORY, HttpExchange, Outgoing, Reply, Sending
from shoal.client.liveness import LivenessCheck
from shoal.client.members import MemberDiscovery, all_tls
from shoal.client.node_selection import Board, NodePool
from shoal.client.retry import Effect, RetryPolicy, awaits_election, final_error, may_repeat
from shoal.errors import OtherHistory, ShoalError, ShuttingDown, Timeout, TooBusy, Unreachable
from shoal.types import JSON, Consistency

CALLS_AT_ONCE = 100
"""The most calls of one client at a time, not counting tails and calls that wait for events."""
_NEEDS_REST = (Unreachable, Timeout, ShuttingDown)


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
        attempts = _Attempts(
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
            reply = await attempts.run()  # not limited, because there is only one such call for each consumer
        else:
            async with self._turn():
                reply = await attempts.run()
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


class _Attempt(NamedTuple):
    board: Board
    sending: Sending


class _Attempts:
    """Makes one call. `send` sends it to a board, `doubted` is called when a board fails, `closed` tells when to stop.

    If a board has not answered after `attempt_ms`, another one is asked in parallel, unless the call must not be
    executed twice (`effect`). The first successful answer is returned. `wait_ms` is how long a board may wait for
    events before it answers, in addition to the usual timeouts.
    """

    def __init__(
        self,
        boards: NodePool,
        options: Options,
        send: Callable[[Board, int, Sending], Awaitable[Reply]],
        doubted: Callable[[], None],
        closed: Callable[[], bool],
        *,
        effect: Effect,
        wait_ms: int = 0,
        leader_first: bool = False,
    ) -> None:
        self._boards = boards
        self._options = options
        self._send = send
        self._doubted = doubted
        self._closed = closed
        self._effect = effect
        self._wait_ms = wait_ms
        self._leader_first = leader_first
        self._deadline_ms = options.clock.monotonic_ms() + options.timeout_ms
        self._began_ms = 0
        self._counted = 0
        self._failures = 0
        self._tried: set[Board] = set()
        self._open: dict[asyncio.Future[Reply], _Attempt] = {}
        self._unknown = False
        self._said: ShoalError | None = None

    async def run(self) -> Reply:
        """The answer. Raises ShoalError, with an outcome that takes all attempts into account."""
        try:
            self._start()
            while True:
                ended = await self._first_end()
                if ended is None:
                    self._keep_silent()
                elif ended.exception() is None:
                    return ended.result()
                elif not await self._go_on(ended):
                    continue
                self._start()
        finally:
            await _cancel(self._open)

    def _start(self) -> None:
        self._began_ms = now_ms = self._options.clock.monotonic_ms()
        busy = [each.board for each in self._open.values()]
        board = self._boards.pick(now_ms, self._tried, busy, leader_first=self._leader_first)
        answer_ms = max(1, self._deadline_ms - now_ms)
        if self._effect is Effect.ONCE:
            # No other board may be asked in parallel, so a board that hangs must leave time for the others.
            answer_ms = min(answer_ms, max(1, self._options.timeout_ms // len(self._boards)))
        self._tried.add(board)
        self._counted += 1
        sending = Sending()
        asking = asyncio.ensure_future(self._send(board, answer_ms + self._wait_ms, sending))
        self._open[asking] = _Attempt(board, sending)

    async def _first_end(self) -> asyncio.Future[Reply] | None:
        """An attempt that has ended, preferably a successful one; None if another board is to be asked in parallel."""
        others = len(self._boards) > len(self._open) and not self._spent()
        patience_ms = self._options.attempt_ms + self._wait_ms
        done, _ = await asyncio.wait(
            self._open,
            timeout=patience_ms / 1000 if others and self._effect is not Effect.ONCE else None,
            return_when=asyncio.FIRST_COMPLETED,
        )
        return min(done, key=lambda future: future.exception() is not None, default=None)

    def _spent(self) -> bool:
        return self._counted >= self._options.retry.attempts * len(self._boards)

    def _keep_silent(self) -> None:
        """Note that boards do not answer, so that other calls avoid them until they do."""
        now_ms = self._options.clock.monotonic_ms()
        self._extend(now_ms)
        for board, _ in self._open.values():
            if board.resting_until_ms <= now_ms:
                self._boards.failed(board, now_ms)
        self._doubted()

    async def _go_on(self, ended: asyncio.Future[Reply]) -> bool:
        """Handle a failed attempt. Returns whether to start another one now; raises if no attempt is left."""
        (board, _), error = self._open.pop(ended), ended.exception()
        if not isinstance(error, ShoalError):
            raise error or AssertionError("it failed")
        now_ms = self._options.clock.monotonic_ms()
        self._extend(now_ms)
        self._judge(board, error, now_ms)
        pause_ms = self._pause_ms(error, now_ms)
        spent = self._spent() or now_ms + pause_ms >= self._deadline_ms
        if self._closed() or not may_repeat(error, self._effect) or (spent and not self._open):
            told = self._best_told(error)
            # Requests in progress are cancelled now, but may have arrived.
            unknown = self._unknown or any(each.sending.connected for each in self._open.values())
            raised = final_error(told, self._effect, unknown_before=unknown)
            raise raised from (told.__cause__ if raised is told else told)
        self._unknown |= error.outcome == "unknown"
        if not spent:
            await self._pause(pause_ms)
        return not spent and not any(future.done() for future in self._open)

    def _best_told(self, error: ShoalError) -> ShoalError:
        """The most useful error: one that a board answered with, rather than that another board cannot be reached."""
        unsent = isinstance(error, Unreachable) and error.outcome == "not-applied"
        return self._said if unsent and self._said is not None else error

    def _extend(self, now_ms: int) -> None:
        """Extend the deadline by the time that a board was asked to wait for events."""
        self._deadline_ms += min(self._wait_ms, now_ms - self._began_ms)

    def _judge(self, board: Board, error: ShoalError, now_ms: int) -> None:
        self._failures += 1
        if not isinstance(error, Unreachable | Timeout):
            self._said = error
        if awaits_election(error):
            self._counted -= 1
            leader_id = error.facts.get("leader")
            self._boards.without_leader(board, now_ms, leader_id if isinstance(leader_id, str) else None)
            self._leader_first = True
        elif isinstance(error, _NEEDS_REST):
            self._boards.failed(board, now_ms)
        else:
            return
        self._doubted()

    def _pause_ms(self, error: ShoalError, now_ms: int) -> int:
        """No pause before a board that was not asked yet; otherwise one that grows with each round."""
        if not isinstance(error, TooBusy) and self._boards.fresh(now_ms, self._tried):
            return 0
        options, rounds = self._options, max(1, self._failures // len(self._boards))
        return options.retry.pause_after(error, rounds, options.random)

    async def _pause(self, pause_ms: int) -> None:
        """Pause until the time is over or an attempt in progress ends."""
        if not pause_ms:
            return
        if not self._open:
            await self._options.sleep(pause_ms / 1000)
            return
        sleeping = asyncio.ensure_future(self._options.sleep(pause_ms / 1000))
        waited: list[asyncio.Future[Any]] = [sleeping, *self._open]
        try:
            await asyncio.wait(waited, return_when=asyncio.FIRST_COMPLETED)
        finally:
            await _cancel([sleeping])


async def _cancel(futures: Collection[asyncio.Future[Any]]) -> None:
    """Cancel the requests in progress, which closes their connections."""
    left = [future for future in futures if not future.done()]
    for future in left:
        future.cancel()
    if left:
        await asyncio.wait(left)
    for future in futures:
        if not future.cancelled():
            future.exception()  # retrieves it, or asyncio would log it
