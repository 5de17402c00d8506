"""Makes the attempts of one call: picks nodes, hedges and pauses. `transport` explains the terms."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from math import inf
from typing import Any, Generic, NamedTuple, TypeVar, cast

import msgspec

from shoal.base.futures import cancel_and_wait, resolve, run_detached
from shoal.base.silence import Traffic
from shoal.client.calls import Attempt, Options, Request, Slots
from shoal.client.http_request import HttpExchange
from shoal.client.node_selection import Endpoint, NodePool
from shoal.client.retry import Effect, awaits_election, final_error, may_repeat
from shoal.errors import AlreadyExists, ShoalError, ShuttingDown, Timeout, TooBusy, Unreachable

NODE_FAILURES = (Unreachable, Timeout, ShuttingDown)
_UNHEDGED = (Effect.ONCE, Effect.IDEMPOTENT)
T = TypeVar("T")
Send = Callable[[Attempt[T]], Coroutine[Any, Any, T]]
OnChannel = Callable[[Attempt[T]], bool]
"""Gives an attempt to a channel, and returns whether the channel has taken it."""


class Client(NamedTuple):
    """What all calls of a client share. `on_failure` is called when a node fails."""

    nodes: NodePool
    options: Options
    exchange: HttpExchange
    on_failure: Callable[[], None]


class Attempts(msgspec.Struct, Generic[T], eq=False):
    """Makes the attempts of one call, and returns the first success. A struct is the quickest class to create.

    If a node has been silent for `attempt_ms`, beyond the long-poll time `wait_ms`, the request is also sent to another
    node, if its `Effect` allows that.
    """

    _client: Client
    _request: Request
    _send: Send[T]
    _deadline_ms: int
    _slots: Slots | None = None
    """If the call has no slot for requests yet, it takes one of these before its first request."""
    _has_slot: bool = False
    _began_ms: int = 0
    """When the latest attempt began."""
    _open: list[Attempt[T]] = []
    """An attempt is here from its start until its outcome is handled. There are several only after hedging."""
    _tasks: tuple[asyncio.Task[T], ...] = ()
    _waker: asyncio.Future[None] = msgspec.field(default_factory=asyncio.Future)
    """Completes when an open attempt has ended, or when it is time to hedge."""
    _transfer_ms: int = 0
    """The longest time for which an attempt has moved. A default deadline is postponed by that much."""
    _waited_for: frozenset[Endpoint] = frozenset()
    """The nodes that were tried while there was no alternative, and so got the long timeout for connecting."""
    _failed_at: frozenset[Endpoint] = frozenset()
    _failures: int = 0
    _elections: int = 0
    """How many of the failures were due to an election. They use up time, but no attempts."""
    _has_connected: bool = False
    """Whether an attempt has failed after it had obtained a connection."""
    _unknown: bool = False
    """Whether an attempt that is over may have been applied all the same."""
    _only: Endpoint | None = None
    """The node that may have got an IDEMPOTENT write, and so must get all further copies."""
    _returned_error: ShoalError | None = None
    """The latest error other than Unreachable and Timeout, which `_final_error` may prefer to report."""

    async def run(
        self, now_ms: int, on_channel: OnChannel[T] | None = None, node: Endpoint | None = None
    ) -> T:
        """Make the call, beginning at `node`. `on_channel` is offered the first attempt, and every one of a read.

        Raises ShoalError. The error's `outcome` says whether any of the attempts may have been applied.
        """
        self._began_ms = now_ms
        try:
            if not self._start_on_channel(on_channel, node := node or self._pick()):
                await self._start_request(node)
            while True:
                await self._waker
                for each in self._open:
                    if each.outcome is not None and not isinstance(each.outcome, BaseException):
                        self._open.remove(each)
                        if self._open and self._request.lingers:
                            run_detached(partial(_finish, self._tasks))
                            self._open, self._tasks = [], ()
                        return each.outcome
                await self._continue(on_channel if self._request.effect is Effect.NONE else None)
        finally:
            self._client.exchange.watch.discard(self)
            while self._open:
                self._open.pop().abandon()
            if self._has_slot and self._slots is not None:
                self._slots.release()
            if self._tasks:
                await cancel_and_wait(*(task for task in self._tasks if not task.done()))

    def _watch(self) -> None:
        if self._may_hedge:
            limit_s = (self._client.options.attempt_ms + self._request.wait_ms) / 1000
            self._client.exchange.watch.add(
                self, limit_s, self._until_hedge_s, partial(resolve, self._waker, None)
            )

    async def _continue(self, on_channel: OnChannel[T] | None) -> None:
        """Handle the attempt that has failed, or else the silence of all."""
        self._client.exchange.watch.discard(self)
        self._waker = asyncio.Future()
        for each in self._open:
            each.waker = self._waker
        self._allow_for_transfers()
        if (ended := next((each for each in self._open if each.has_ended), None)) is None:
            if self._may_hedge and self._until_hedge_s() <= 0:
                self._mark_unresponsive()
                await self._start_next(on_channel)
        elif ended.outcome is None:
            # Nothing has happened at the node, so this request does not count as a retry.
            self._open.remove(ended)
            await self._start_request(ended.node)
        elif await self._handle_failure(ended):
            await self._start_next(on_channel)
        self._watch()
        if any(each.has_ended for each in self._open):
            resolve(self._waker, None)

    async def _start_next(self, on_channel: OnChannel[T] | None) -> None:
        self._began_ms = self._client.options.clock.monotonic_ms()
        if not self._start_on_channel(on_channel, node := self._pick()):
            await self._start_request(node)

    @property
    def _may_hedge(self) -> bool:
        return len(self._client.nodes) > 1 and self._request.effect not in _UNHEDGED

    @property
    def _tried(self) -> frozenset[Endpoint]:
        return self._failed_at.union(each.node for each in self._open)

    def _pick(self) -> Endpoint:
        if self._only is not None:
            return self._only
        nodes, request = self._client.nodes, self._request
        busy = [each.node for each in self._open]
        # Prefer a node that has not had the long timeout for connecting yet.
        if self._waited_for and nodes.has_no_alternative and len(self._waited_for.union(busy)) < len(nodes):
            busy += self._waited_for
        leader_first = request.effect is not Effect.NONE or request.consistency in {"leader", "linearizable"}
        return nodes.pick(
            self._began_ms, self._failed_at, busy, leader_first=leader_first or self._elections > 0
        )

    def _attempt(self, node: Endpoint, traffic: Traffic) -> Attempt[T]:
        timeout_ms = self._client.options.timeout_ms
        limit_ms = self._deadline_ms - self._began_ms if self._deadline_ms > self._began_ms else 1
        if timeout_ms is not None and self._request.effect is Effect.ONCE:
            # This request must not be executed twice, so nodes are tried one at a time. Give each node only a share of
            # the timeout, so that a hanging node leaves time to try the others.
            limit_ms = min(limit_ms, max(1, timeout_ms // len(self._client.nodes)))
        limit_ms += self._request.wait_ms
        return Attempt(traffic, timeout_ms is not None, node=node, limit_ms=limit_ms, waker=self._waker)

    def _start_on_channel(self, on_channel: OnChannel[T] | None, node: Endpoint) -> bool:
        if on_channel is None:
            return False
        attempt = self._attempt(node, self._client.exchange.traffic)
        if not on_channel(attempt):
            return False
        self._open.append(attempt)
        if not attempt.reports_silence:
            self._watch()
        return True

    async def _start_request(self, node: Endpoint) -> None:
        """Begin an attempt as a request. It goes to `node`, unless that has failed meanwhile."""
        nodes, options, exchange, _ = self._client
        if self._slots and not self._has_slot and not await self._take_slot(self._slots):
            return
        self._began_ms = options.clock.monotonic_ms()
        if node.avoid_until_ms > self._began_ms:
            node = self._pick()
        if nodes.has_no_alternative:
            self._waited_for |= {node}
        attempt = self._attempt(node, Traffic(self._request.traffic or exchange.traffic))
        attempt.started_s = attempt.traffic.began_s
        self._open.append(attempt)
        if self._may_hedge:
            task = asyncio.create_task(self._send(attempt))
            task.add_done_callback(partial(_end, attempt))
            attempt.on_abandon = task.cancel
            self._tasks = (*(each for each in self._tasks if not each.done()), task)
            self._watch()
            return
        # Nothing else can happen meanwhile, so the attempt needs no task, which would cost as much as a short read.
        try:
            attempt.end(await self._send(attempt))
        except ShoalError as error:
            attempt.end(error)
        finally:
            attempt.end(None)

    async def _take_slot(self, slots: Slots) -> bool:
        """Wait for a slot, and return whether a request is still needed and possible."""
        _, options, exchange, _ = self._client
        began_ms = self._deadline_ms - options.call_ms()
        try:
            if not slots.take():
                self._deadline_ms += await slots.wait(began_ms, exchange.traffic) - began_ms
        except Timeout as error:
            if not self._open:
                raise self._final_error(error) from error.__cause__
            return False
        self._has_slot = True
        return not any(each.has_ended for each in self._open)

    def _until_hedge_s(self) -> float:
        """Return in how many seconds all attempts will have been silent for so long that another node is tried too."""
        limit_s, wait_s = self._client.options.attempt_ms / 1000, self._request.wait_ms / 1000
        left_s = max(each.traffic.left_s(limit_s, each.since_s + wait_s) for each in self._open)
        self._allow_for_transfers()
        if left_s > 0:
            self._drop_needless_copies()
        elif len(self._client.nodes) <= len(self._open) or self._exhausted():
            return inf
        return left_s

    def _allow_for_transfers(self) -> None:
        """Postpone a default deadline by the longest transfer. Their sum would let failures repeat without end."""
        for each in self._open:
            moving_ms = round((each.traffic.moved_s - each.since_s) * 1000)
            if moving_ms > self._transfer_ms and not each.is_total:
                self._deadline_ms += moving_ms - self._transfer_ms
                self._transfer_ms = moving_ms

    def _drop_needless_copies(self) -> None:
        """Cancel the copies that were started while an earlier one only paused. They would compete for its link."""
        moved_s = 0.0
        for each in [*self._open]:
            if each.started_s < moved_s and not (self._request.lingers or each.has_ended):
                self._open.remove(each)
                self._unknown |= each.connected
                each.abandon()
            elif each.traffic.moved_s > each.since_s:
                moved_s = max(moved_s, each.traffic.moved_s)

    def _exhausted(self, pause_ms: int = 0) -> bool:
        """Return whether no further attempt may begin after a pause."""
        nodes, options, *_ = self._client
        attempts = self._failures - self._elections + len(self._open)
        if options.counts_attempts(nodes) and attempts >= options.retry.attempts * len(nodes):
            return True
        return pause_ms >= self._left_ms()

    def _left_ms(self) -> int:
        """Return the time in which further attempts may begin.

        By default, the last 25 of the call's 30 s are only for nodes that may be slow: while a connected attempt awaits
        its response, or while no attempt has connected and some node has not had the long timeout for connecting.
        """
        nodes, options, *_ = self._client
        may_be_slow = any(each.connected for each in self._open) or (
            not self._has_connected and len(self._waited_for) < len(nodes)
        )
        grace_ms = 0 if may_be_slow else options.call_ms(self._request.default_ms) - options.retry_ms
        return self._deadline_ms - grace_ms - options.clock.monotonic_ms()

    def _mark_unresponsive(self) -> None:
        """Mark the nodes that have not responded to this call as failed, so that other calls avoid them."""
        nodes, options, _, on_failure = self._client
        now_ms = options.clock.monotonic_ms()
        self._extend(now_ms)
        for each in self._open:
            if each.node.avoid_until_ms <= now_ms:
                nodes.failed(each.node, now_ms)
        on_failure()

    async def _handle_failure(self, ended: Attempt[T]) -> bool:
        """Handle a failed attempt, and return whether to start a new attempt now.

        Raises the call's final error if no further attempt is allowed.
        """
        self._open.remove(ended)
        effect = self._request.effect
        error, ended.outcome = ended.outcome, None
        if not isinstance(error, ShoalError):
            raise cast("BaseException", error)
        now_ms = self._client.options.clock.monotonic_ms()
        if ended.connected:
            self._has_connected = True
            self._extend(now_ms)
        self._record_failure(ended.node, error, now_ms)
        if self._open and effect is Effect.LEASED and isinstance(error, AlreadyExists):
            return False  # The leader is still serving another copy of this pull.
        if effect is Effect.IDEMPOTENT and error.outcome == "unknown":
            self._only = ended.node
        may_continue = may_repeat(error, effect) and not self._client.exchange.closed
        pause_ms = self._pause_ms(error, now_ms) if may_continue else 0
        exhausted = not may_continue or self._exhausted(pause_ms)
        if not may_continue or (exhausted and not self._open):
            try:
                raise self._final_error(error)
            finally:
                del error  # Refusals are common, and must not form a reference cycle with this frame.
        self._unknown |= error.outcome == "unknown"
        if not isinstance(error, Unreachable | Timeout):
            self._returned_error = error
        if not exhausted:
            await self._pause(pause_ms)
        # An attempt that has ended during the pause is looked at first, because it may have succeeded.
        return not exhausted and not any(each.has_ended for each in self._open)

    def _final_error(self, error: ShoalError) -> ShoalError:
        """Return the error of the call. If the last attempt could not connect, prefer an earlier response's error."""
        if isinstance(error, Unreachable) and error.outcome == "not-applied":
            error = self._returned_error or error
        # Other attempts are about to be cancelled. If any of them has connected, it may have been applied.
        unknown = self._unknown or any(each.connected for each in self._open)
        if (final := final_error(error, self._request.effect, unknown_before=unknown)) is not error:
            final.__cause__ = error
        return final

    def _extend(self, now_ms: int) -> None:
        """Extend the deadline by the latest attempt's duration (at most `wait_ms`), to allow for long polls."""
        self._deadline_ms += min(self._request.wait_ms, now_ms - self._began_ms)

    def _record_failure(self, node: Endpoint, error: ShoalError, now_ms: int) -> None:
        self._failures += 1
        self._failed_at |= {node}
        if awaits_election(error):
            self._elections += 1
            leader_id = error.facts.get("leader")
            self._client.nodes.without_leader(node, now_ms, leader_id if isinstance(leader_id, str) else None)
        elif isinstance(error, NODE_FAILURES):
            self._client.nodes.failed(node, now_ms)
        else:
            return
        self._client.on_failure()

    def _pause_ms(self, error: ShoalError, now_ms: int) -> int:
        """Return the pause before the next attempt.

        There is no pause if an untried node is available. A TooBusy error, however, always causes a pause.
        """
        nodes, options, *_ = self._client
        if not (self._only or isinstance(error, TooBusy)) and nodes.has_untried(now_ms, self._tried):
            return 0
        return options.pause_ms(error, max(1, self._failures // len(nodes)), self._left_ms())

    async def _pause(self, pause_ms: int) -> None:
        """Sleep for `pause_ms`, or until an attempt in flight ends."""
        if not pause_ms or any(each.has_ended for each in self._open):
            return
        if not self._open:
            await self._client.options.sleep(pause_ms / 1000)
            return
        sleeping = asyncio.ensure_future(self._client.options.sleep(pause_ms / 1000))
        try:
            await asyncio.wait([sleeping, self._waker], return_when=asyncio.FIRST_COMPLETED)
        finally:
            await cancel_and_wait(sleeping)


def _end(attempt: Attempt[T], task: asyncio.Task[T]) -> None:
    if not task.cancelled():
        attempt.end(task.exception() or task.result())


async def _finish(tasks: tuple[asyncio.Task[Any], ...]) -> None:
    """Wait for requests whose responses are no longer needed."""
    await asyncio.gather(*tasks, return_exceptions=True)
