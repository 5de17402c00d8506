"""Makes the attempts of one call: picks nodes, hedges and pauses. `transport` explains the terms."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Any, NamedTuple

from shoal.base.futures import fail, run_detached
from shoal.base.silence import LOOKS
from shoal.client.calls import Options, Request
from shoal.client.http_messages import Response
from shoal.client.http_request import SendState
from shoal.client.node_selection import Endpoint, NodePool
from shoal.client.retry import Effect, awaits_election, final_error, may_repeat
from shoal.errors import (
    AlreadyExists,
    ShoalError,
    ShuttingDown,
    Timeout,
    TooBusy,
    Unreachable,
)

NODE_FAILURES = (Unreachable, Timeout, ShuttingDown)


class Attempt(NamedTuple):
    """An append that was sent to `node` on a channel, and the future for its result."""

    node: Endpoint
    reply: asyncio.Future[Response]


class _InFlight(NamedTuple):
    node: Endpoint
    sending: SendState
    started_s: float


class Attempts:
    """Sends one client request, with retries, and returns the first successful response.

    If a node has been silent for `attempt_ms`, beyond the long-poll time `wait_ms`, the request is also sent to another
    node. This is not done for requests that must not be executed twice (`Effect.ONCE`). `on_failure` is called when a
    node fails.
    """

    def __init__(
        self,
        nodes: NodePool,
        options: Options,
        send: Callable[[Endpoint, int, SendState], Awaitable[Response]],
        send_state: Callable[[], SendState],
        on_failure: Callable[[], None],
        closed: Callable[[], bool],
        request: Request,
        began_ms: int,
    ) -> None:
        self._nodes = nodes
        self._options = options
        self._send = send
        self._send_state = send_state
        self._on_failure = on_failure
        self._closed = closed
        self._effect = request.effect
        self._wait_ms = request.wait_ms
        self._lingers = request.lingers
        self._leader_first = request.effect is not Effect.NONE or request.consistency in {
            "leader",
            "linearizable",
        }
        # By default, the deadline is 30 s away and the last 25 s are grace. Plain failures are thus retried for 5 s,
        # whereas a slow node gets all 30 s. With an explicit `timeout_ms`, there is no grace.
        self._deadline_ms = began_ms + options.call_ms(request.default_ms)
        self._grace_ms = options.call_ms(request.default_ms) - options.retry_ms
        """The last part of the time limit, which is only for nodes that may be slow."""
        self._transfer_ms = 0
        """The longest time for which an attempt has moved. A default deadline is postponed by that much."""
        self._waited_for: set[Endpoint] = set()
        """The nodes that were tried while there was no alternative, and so got the long timeout for connecting."""
        # This becomes true when an attempt fails after it has obtained a connection.
        self._has_connected = False
        self._began_ms = began_ms
        """When the latest attempt began."""
        # `_attempt_count` is limited by the retry policy, and leaves out attempts that failed during an election.
        # `_failures` counts every failed attempt, and determines the length of the pauses.
        self._attempt_count = 0
        self._failures = 0
        self._tried: set[Endpoint] = set()
        # An attempt is here from its start until its failure is handled. There are several only after hedging.
        self._open: dict[asyncio.Future[Response], _InFlight] = {}
        self._unknown = False
        """Whether an attempt that has failed may have been applied all the same."""
        # This is the latest error other than Unreachable and Timeout, which `_best_error` may prefer to report.
        self._returned_error: ShoalError | None = None

    async def run(self, picked: Endpoint | None = None) -> Response:
        """Send the request, with retries, and return the response. Begin at `picked`, unless that has failed since.

        Raises ShoalError. The error's `outcome` says whether any of the attempts may have been applied.
        """
        if self._is_watched:
            self._start(picked)
            return await self._continue()
        # Nothing else can happen meanwhile, so the attempt needs no task, which would cost as much as a short read.
        node, timeout_ms, sending = self._prepare(picked)
        try:
            return await self._send(node, timeout_ms, sending)
        except ShoalError as error:
            if not error.retryable:  # In a future, it would form a reference cycle with this frame.
                final_error(error, self._effect, unknown_before=False)
                raise
            fail(failed := asyncio.Future[Response](), error)
        self._add(failed, node, sending)
        return await self._continue()

    async def resume(self, first: Attempt) -> Response:
        """Continue like `run`, after the attempt `first` has failed or has taken too long."""
        sending = self._send_state()
        sending.connected = True  # the first attempt may have reached the node, so assume that it did
        self._add(first.reply, first.node, sending)
        return await self._continue(overdue=not first.reply.done())

    async def _continue(self, *, overdue: bool = False) -> Response:
        """Wait for the attempts in flight and start further ones, until the call succeeds or fails."""
        try:
            if overdue and self._may_hedge():
                self._mark_unresponsive()
                self._start()
            while True:
                # There are three cases: it is time to hedge (None), an attempt has succeeded, or one has failed.
                ended = await self._wait_for_attempt()
                if ended is None:
                    self._mark_unresponsive()
                elif ended.exception() is None:
                    if self._lingers and len(self._open) > 1:
                        run_detached(partial(_finish, self._open))
                        self._open = {}
                    return ended.result()
                elif not await self._handle_failure(ended):
                    continue
                self._start()
        finally:
            await _cancel(self._open)

    @property
    def _is_watched(self) -> bool:
        """Whether the request may have a second copy, so that its silence must be noticed."""
        return self._effect is not Effect.ONCE and len(self._nodes) > 1

    def _start(self, picked: Endpoint | None = None) -> None:
        node, timeout_ms, sending = self._prepare(picked)
        self._add(asyncio.ensure_future(self._send(node, timeout_ms, sending)), node, sending)

    def _prepare(self, node: Endpoint | None) -> tuple[Endpoint, int, SendState]:
        """Return the node, the time limit and the state of an attempt that begins now."""
        self._began_ms = now_ms = self._options.clock.monotonic_ms()
        busy = [each.node for each in self._open.values()]
        if node is None or node.avoid_until_ms > now_ms:
            # Prefer a node that has not had the long timeout for connecting yet.
            if self._nodes.has_no_alternative and len(self._waited_for.union(busy)) < len(self._nodes):
                busy += self._waited_for
            node = self._nodes.pick(now_ms, self._tried, busy, leader_first=self._leader_first)
        if self._nodes.has_no_alternative:
            self._waited_for.add(node)
        timeout_ms = max(1, self._deadline_ms - now_ms)
        if self._effect is Effect.ONCE and self._options.timeout_ms is not None:
            # This request must not be executed twice, so nodes are tried one at a time. Give each node only a share of
            # the timeout, so that a hanging node leaves time to try the others.
            timeout_ms = min(timeout_ms, max(1, self._options.timeout_ms // len(self._nodes)))
        return node, timeout_ms + self._wait_ms, self._send_state()

    def _add(self, reply: asyncio.Future[Response], node: Endpoint, sending: SendState) -> None:
        self._tried.add(node)
        self._attempt_count += 1
        self._open[reply] = _InFlight(node, sending, sending.traffic.began_s)

    def _may_hedge(self) -> bool:
        """Return whether another node may be tried too."""
        return not (self._effect is Effect.ONCE or len(self._nodes) <= len(self._open) or self._exhausted())

    async def _wait_for_attempt(self) -> asyncio.Future[Response] | None:
        """Wait until one of the requests in flight finishes, and return it. If several finish, prefer a success.

        Returns None if all have been silent for so long that another node should be tried as well.
        """
        limit_s, wait_s = self._options.attempt_ms / 1000, self._wait_ms / 1000
        is_watched = self._is_watched
        left_s = step_s = (limit_s + wait_s) / LOOKS
        while True:
            if not (done := {each for each in self._open if each.done()}):
                done, _ = await asyncio.wait(
                    self._open,
                    timeout=(left_s if 0 < left_s < step_s else step_s) if is_watched else None,
                    return_when=asyncio.FIRST_COMPLETED,
                )
            if not done:
                traffics = [each.sending.traffic for each in self._open.values()]
                left_s = max(traffic.left_s(limit_s, traffic.began_s + wait_s) for traffic in traffics)
            self._allow_for_transfers()
            if done:
                return min(done, key=lambda future: future.exception() is not None)
            if left_s <= 0 and self._may_hedge():
                return None
            await self._drop_needless_copies()

    def _allow_for_transfers(self) -> None:
        """Postpone a default deadline by the longest transfer. Their sum would let failures repeat without end."""
        for _, sending, _ in self._open.values():
            moving_ms = round((sending.traffic.moved_s - sending.traffic.began_s) * 1000)
            if moving_ms > self._transfer_ms and not sending.is_total:
                self._deadline_ms += moving_ms - self._transfer_ms
                self._transfer_ms = moving_ms

    async def _drop_needless_copies(self) -> None:
        """Cancel the copies that were started while an earlier one only paused. They would compete for its link."""
        moved_s = 0.0
        needless = []
        for reply, (node, sending, started_s) in list(self._open.items()):
            if started_s < moved_s and not self._lingers:
                needless.append(reply)
                del self._open[reply]
                self._unknown |= sending.connected
                self._attempt_count -= 1
                self._tried.discard(node)
            elif sending.traffic.moved_s > sending.traffic.began_s:
                moved_s = max(moved_s, sending.traffic.moved_s)
        await _cancel(needless)

    def _exhausted(self, pause_ms: int = 0) -> bool:
        """Return whether no further attempt may begin after a pause."""
        options = self._options
        nodes = self._nodes
        if options.counts_attempts(nodes) and self._attempt_count >= options.retry.attempts * len(nodes):
            return True
        return pause_ms >= self._left_ms()

    def _left_ms(self) -> int:
        """Return the time in which further attempts may begin.

        That includes `_grace_ms` only while a connected attempt awaits its response, or while no attempt has connected
        and some node has not had the long timeout for connecting.
        """
        may_be_slow = any(each.sending.connected for each in self._open.values()) or (
            not self._has_connected and len(self._waited_for) < len(self._nodes)
        )
        until_ms = self._deadline_ms - (0 if may_be_slow else self._grace_ms)
        return until_ms - self._options.clock.monotonic_ms()

    def _mark_unresponsive(self) -> None:
        """Mark the nodes that have not responded to this call as failed, so that other calls avoid them."""
        now_ms = self._options.clock.monotonic_ms()
        self._extend(now_ms)
        for node, *_ in self._open.values():
            if node.avoid_until_ms <= now_ms:
                self._nodes.failed(node, now_ms)
        self._on_failure()

    async def _handle_failure(self, ended: asyncio.Future[Response]) -> bool:
        """Handle a failed attempt, and return whether to start a new attempt now.

        Raises the call's final error if no further attempt is allowed.
        """
        node, sending, _ = self._open.pop(ended)
        error = ended.exception()
        if not isinstance(error, ShoalError):
            raise error or AssertionError("a failed attempt has no exception")
        now_ms = self._options.clock.monotonic_ms()
        if sending.connected:
            self._has_connected = True
            self._extend(now_ms)
        self._record_failure(node, error, now_ms)
        if self._open and self._effect is Effect.LEASED and isinstance(error, AlreadyExists):
            return False  # The leader is still serving another copy of this pull.
        pause_ms = self._pause_ms(error, now_ms)
        exhausted = self._exhausted(pause_ms)
        # The call fails if the client is closed, if the error allows no retry, or if no further attempt may begin and
        # none is left in flight.
        if self._closed() or not may_repeat(error, self._effect) or (exhausted and not self._open):
            best = self._best_error(error)
            # Other attempts are about to be cancelled. If any of them has connected, it may have been applied, so the
            # outcome is unknown.
            unknown = self._unknown or any(each.sending.connected for each in self._open.values())
            raised = final_error(best, self._effect, unknown_before=unknown)
            raise raised from (best.__cause__ if raised is best else best)
        self._unknown |= error.outcome == "unknown"
        if not exhausted:
            await self._pause(pause_ms)
        # An attempt that has ended during the pause is looked at first, because it may have succeeded.
        return not exhausted and not any(future.done() for future in self._open)

    def _best_error(self, error: ShoalError) -> ShoalError:
        """Choose the error to report. If the last attempt could not connect, prefer an earlier response's error."""
        unsent = isinstance(error, Unreachable) and error.outcome == "not-applied"
        return self._returned_error if unsent and self._returned_error is not None else error

    def _extend(self, now_ms: int) -> None:
        """Extend the deadline by the latest attempt's duration (at most `wait_ms`), to allow for long polls."""
        self._deadline_ms += min(self._wait_ms, now_ms - self._began_ms)

    def _record_failure(self, node: Endpoint, error: ShoalError, now_ms: int) -> None:
        self._failures += 1
        if not isinstance(error, Unreachable | Timeout):
            self._returned_error = error
        if awaits_election(error):
            # Waiting for an election uses up time, but no attempts.
            self._attempt_count -= 1
            leader_id = error.facts.get("leader")
            self._nodes.without_leader(node, now_ms, leader_id if isinstance(leader_id, str) else None)
            self._leader_first = True
        elif isinstance(error, NODE_FAILURES):
            self._nodes.failed(node, now_ms)
        else:
            return
        self._on_failure()

    def _pause_ms(self, error: ShoalError, now_ms: int) -> int:
        """Return the pause before the next attempt.

        There is no pause if an untried node is available. A TooBusy error, however, always causes a pause.
        """
        if not isinstance(error, TooBusy) and self._nodes.has_untried(now_ms, self._tried):
            return 0
        return self._options.pause_ms(error, max(1, self._failures // len(self._nodes)), self._left_ms())

    async def _pause(self, pause_ms: int) -> None:
        """Sleep for `pause_ms`, or until an attempt in flight finishes."""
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


async def _finish(futures: Collection[asyncio.Future[Any]]) -> None:
    """Wait for requests whose responses are no longer needed."""
    await asyncio.gather(*futures, return_exceptions=True)


async def _cancel(futures: Collection[asyncio.Future[Any]]) -> None:
    """Cancel the requests in flight, which closes their connections."""
    left = [future for future in futures if not future.done()]
    for future in left:
        future.cancel()
    if left:
        await asyncio.wait(left)
    for future in futures:
        if not future.cancelled():
            future.exception()  # retrieve the exception, or asyncio would log it
