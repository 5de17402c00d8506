"""The attempts of one call: which board is asked, for how long, and whether a second one is asked in parallel."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from typing import Any, NamedTuple, Protocol

from shoal.base.clock import Clock
from shoal.client.http_request import Reply, Sending
from shoal.client.node_selection import Board, NodePool
from shoal.client.retry import Effect, RetryPolicy, awaits_election, final_error, may_repeat
from shoal.errors import ShoalError, ShuttingDown, Timeout, TooBusy, Unreachable

_NEEDS_REST = (Unreachable, Timeout, ShuttingDown)


class Rules(Protocol):
    """The options of the client that matter here."""

    @property
    def timeout_ms(self) -> int: ...
    @property
    def attempt_ms(self) -> int: ...
    @property
    def retry(self) -> RetryPolicy: ...
    @property
    def clock(self) -> Clock: ...
    @property
    def sleep(self) -> Callable[[float], Awaitable[None]]: ...
    @property
    def random(self) -> Callable[[], float]: ...


class _Try(NamedTuple):
    board: Board
    sending: Sending


class Tries:
    """Makes one call. `send` sends it to a board, `doubted` is called when a board fails, `closed` tells when to stop.

    If a board has not answered after `attempt_ms`, another one is asked in parallel, unless the call must not be
    executed twice (`effect`). The first successful answer is returned. `wait_ms` is how long a board may wait for
    events before it answers, in addition to the usual timeouts.
    """

    def __init__(
        self,
        boards: NodePool,
        rules: Rules,
        send: Callable[[Board, int, Sending], Awaitable[Reply]],
        doubted: Callable[[], None],
        closed: Callable[[], bool],
        *,
        effect: Effect,
        wait_ms: int = 0,
        leader_first: bool = False,
    ) -> None:
        self._boards = boards
        self._rules = rules
        self._send = send
        self._doubted = doubted
        self._closed = closed
        self._effect = effect
        self._wait_ms = wait_ms
        self._leader_first = leader_first
        self._deadline_ms = rules.clock.monotonic_ms() + rules.timeout_ms
        self._began_ms = 0
        self._counted = 0
        self._failures = 0
        self._tried: set[Board] = set()
        self._open: dict[asyncio.Future[Reply], _Try] = {}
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
        self._began_ms = now_ms = self._rules.clock.monotonic_ms()
        busy = [each.board for each in self._open.values()]
        board = self._boards.pick(now_ms, self._tried, busy, leader_first=self._leader_first)
        answer_ms = max(1, self._deadline_ms - now_ms)
        if self._effect is Effect.ONCE:
            # No other board may be asked in parallel, so a board that hangs must leave time for the others.
            answer_ms = min(answer_ms, max(1, self._rules.timeout_ms // len(self._boards)))
        self._tried.add(board)
        self._counted += 1
        sending = Sending()
        asking = asyncio.ensure_future(self._send(board, answer_ms + self._wait_ms, sending))
        self._open[asking] = _Try(board, sending)

    async def _first_end(self) -> asyncio.Future[Reply] | None:
        """An attempt that has ended, preferably a successful one; None if another board is to be asked in parallel."""
        others = len(self._boards) > len(self._open) and not self._spent()
        patience_ms = self._rules.attempt_ms + self._wait_ms
        done, _ = await asyncio.wait(
            self._open,
            timeout=patience_ms / 1000 if others and self._effect is not Effect.ONCE else None,
            return_when=asyncio.FIRST_COMPLETED,
        )
        return min(done, key=lambda future: future.exception() is not None, default=None)

    def _spent(self) -> bool:
        return self._counted >= self._rules.retry.attempts * len(self._boards)

    def _keep_silent(self) -> None:
        """Note that boards do not answer, so that other calls avoid them until they do."""
        now_ms = self._rules.clock.monotonic_ms()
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
        now_ms = self._rules.clock.monotonic_ms()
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
        rules, rounds = self._rules, max(1, self._failures // len(self._boards))
        return rules.retry.pause_after(error, rounds, rules.random)

    async def _pause(self, pause_ms: int) -> None:
        """Pause until the time is over or an attempt in progress ends."""
        if not pause_ms:
            return
        if not self._open:
            await self._rules.sleep(pause_ms / 1000)
            return
        sleeping = asyncio.ensure_future(self._rules.sleep(pause_ms / 1000))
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
