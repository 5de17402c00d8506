"""Describes a call: its `Request`, each `Attempt`, and the client's `Options`, which set time limits and retries."""

from __future__ import annotations

import asyncio
import random as chance
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from typing import Generic, NamedTuple, TypeVar

import msgspec

from shoal.base import timeouts
from shoal.base.clock import Clock, SystemClock
from shoal.base.silence import Traffic, unless_silent
from shoal.client.http_request import SendState
from shoal.client.node_selection import Endpoint, NodePool
from shoal.client.retry import Effect, RetryPolicy
from shoal.errors import ShoalError, Timeout
from shoal.store.common.brief_calls import BRIEF
from shoal.types import JSON, Consistency

T = TypeVar("T")


def ignore_tail_change(_change: ShoalError | None) -> None:
    """The default for `on_tail`, which does nothing."""


class Options(msgspec.Struct, frozen=True):
    """Options of a remote store, explained in `shoal.connect`. Times are in milliseconds."""

    timeout_ms: int | None = None
    attempt_ms: int = 750
    connect_timeout_ms: int | None = None
    heartbeat_timeout_ms: int = 45_000
    retry: RetryPolicy = RetryPolicy()
    is_retry_given: bool = False
    clock: Clock = msgspec.field(default_factory=SystemClock)
    sleep: Callable[[float], Awaitable[None]] = asyncio.sleep
    random: Callable[[], float] = chance.random
    on_tail: Callable[[ShoalError | None], None] = ignore_tail_change

    def call_ms(self, default_ms: int = timeouts.RESPONSE_MS) -> int:
        """Return the time limit of a call."""
        return default_ms if self.timeout_ms is None else self.timeout_ms

    @property
    def retry_ms(self) -> int:
        """For how long a call that fails is repeated."""
        return self.call_ms(timeouts.RETRY_MS)

    def counts_attempts(self, nodes: NodePool) -> bool:
        """Return whether a call ends after `retry.attempts` rounds. Otherwise only its time limit ends it."""
        may_be_misaddressed = self.timeout_ms is None and not nodes.were_reached
        # `BRIEF` is set within `briefly`, whose caller wants only a few attempts.
        return self.is_retry_given or may_be_misaddressed or BRIEF.get()

    def pause_ms(self, error: ShoalError, rounds: int, left_ms: int) -> int:
        """Return the pause after `rounds` failed rounds of a call that may be repeated for another `left_ms`."""
        policy = self.retry
        if not self.is_retry_given:
            # A long pause must not end the call early, so the pauses shrink again towards its end.
            policy = RetryPolicy(max_ms=min(policy.max_ms, max(policy.base_ms, left_ms // 2)))
        return policy.pause_after(error, rounds, self.random)


class Request(NamedTuple):
    """An API request.

    - `path` is percent-encoded. It is relative to the store's URL, or to the node's URL if `of_node` is set.
    - `wait_ms` is how long the node may wait for events. It is added to the usual timeouts.
    - `needs_history` marks a request with positions or leases, which a restore makes invalid.
    - `of_leader` marks a read of what only the leader knows. Such a route does not accept `wait_for`.
    - `history`, if set, is sent instead of the history id that the client knows.
    - `default_ms` is the time limit of the call, unless the client has an explicit one.
    - `lingers` lets the slower copies of a hedged request finish, because the node would take cancelling for an exit.
    - `traffic` moves whenever an attempt does. It must be a part of the transport's `traffic`.
    - `page_of` is the stream's id if the request reads a page of a stream. It may then travel on a read channel.
    """

    method: str
    path: str
    # NONE is a read, KEYED a write that is safe to repeat, LEASED a pull, and ONCE a write that must not run twice.
    effect: Effect = Effect.NONE
    params: Mapping[str, str] = {}
    body: bytes | None = None
    content_type: str = JSON
    wait_ms: int = 0
    consistency: Consistency | None = None
    of_node: bool = False
    needs_history: bool = False
    history: str | None = None
    headers: Mapping[str, str] = {}
    of_leader: bool = False
    default_ms: int = timeouts.RESPONSE_MS
    lingers: bool = False
    traffic: Traffic | None = None
    page_of: str = ""


class Slots:
    """Limits how many calls run at once. A call that finds a free slot pays less than for an `asyncio.Semaphore`."""

    def __init__(self, count: int, options: Options) -> None:
        self._free = count
        self._options = options
        self._waiting = deque[asyncio.Future[None]]()

    def take(self) -> bool:
        """Take a slot, and return whether one was free."""
        if is_free := self._free > 0:
            self._free -= 1
        return is_free

    async def wait(self, began_ms: int, traffic: Traffic) -> int:
        """Wait for a slot after `take` has found none, and return from when the call's time limit counts.

        By default, the limit begins again whenever the earlier calls move. Raises Timeout.
        """
        options = self._options
        left_s = (began_ms + options.call_ms() - options.clock.monotonic_ms()) / 1000
        self._waiting.append(turn := asyncio.Future[None]())
        try:
            async with (
                unless_silent(left_s, traffic) if options.timeout_ms is None else asyncio.timeout(left_s)
            ):
                await turn
        except BaseException as error:
            if not turn.cancelled():  # The slot came at the same moment.
                self.release()
            if isinstance(error, TimeoutError):
                message = (
                    f"this call waited {options.call_ms()} ms for earlier ones; start fewer calls at once"
                )
                raise Timeout(message) from error
            raise
        if options.timeout_ms is not None:
            return began_ms
        return max(began_ms, options.clock.monotonic_ms() - round(traffic.silent_s * 1000))

    def release(self) -> None:
        """Pass a slot on to the call that has waited longest."""
        while self._waiting:
            if not (turn := self._waiting.popleft()).cancelled():
                turn.set_result(None)
                return
        self._free += 1


class Attempt(SendState, Generic[T], kw_only=True, eq=False):
    """One attempt of a call, which a channel or a request carries to `node` within `limit_ms`.

    The carrier sets `traffic`, `started_s` and `on_abandon`, and later calls `end`. That completes `waker`.
    """

    node: Endpoint
    limit_ms: int
    waker: asyncio.Future[None]
    started_s: float = 0.0
    on_abandon: Callable[[], object] = object
    reports_silence: bool = False
    """Whether the carrier also completes `waker` after `attempt_ms` of silence, so that the call need not watch it."""
    has_ended: bool = False
    outcome: T | BaseException | None = None
    """None means that a channel has given the attempt back, and that the node has not applied it."""

    @property
    def since_s(self) -> float:
        """From when silence counts. A request's traffic begins with its connection, and a channel's is older."""
        return max(self.started_s, self.traffic.began_s)

    def left_s(self) -> float:
        """Return in how many seconds the time limit expires."""
        left_s = self.traffic.left_s(self.limit_ms / 1000, self.started_s)
        return (
            self.started_s + self.limit_ms / 1000 - asyncio.get_running_loop().time()
            if self.is_total
            else left_s
        )

    def end(self, outcome: T | BaseException | None) -> None:
        """Give the attempt its outcome, unless it has ended."""
        if not self.has_ended:
            self.has_ended = True
            self.outcome = outcome
            if not self.waker.done():
                self.waker.set_result(None)

    def abandon(self) -> None:
        """Tell the carrier that nobody awaits the outcome, unless the attempt has ended."""
        if not self.has_ended:
            self.has_ended = True
            self.on_abandon()
