"""Describes a call: its `Request`, and the client's `Options`, which set its time limits and retries."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple

import msgspec

from shoal.base import timeouts
from shoal.base.clock import Clock
from shoal.base.silence import Traffic, unless_silent
from shoal.client.node_selection import NodePool
from shoal.client.retry import Effect, RetryPolicy
from shoal.errors import (
    ShoalError,
)
from shoal.store.common.brief_calls import BRIEF
from shoal.types import JSON, Consistency


def ignore_tail_change(_change: ShoalError | None) -> None:
    """The default for `on_tail`, which does nothing."""


class Options(msgspec.Struct, frozen=True):
    """Options of a remote store, explained in `shoal.connect`. Times are in milliseconds."""

    timeout_ms: int | None
    attempt_ms: int
    connect_timeout_ms: int | None
    heartbeat_timeout_ms: int
    retry: RetryPolicy
    is_retry_given: bool
    clock: Clock
    sleep: Callable[[float], Awaitable[None]]
    random: Callable[[], float]
    on_tail: Callable[[ShoalError | None], None]

    def call_ms(self, default_ms: int = timeouts.RESPONSE_MS) -> int:
        """Return the time limit of a call."""
        return default_ms if self.timeout_ms is None else self.timeout_ms

    def limit(self, began_ms: int, traffic: Traffic) -> AbstractAsyncContextManager[object]:
        """Return the time limit for a wait of a call. By default, it begins again whenever `traffic` moves."""
        left_s = (began_ms + self.call_ms() - self.clock.monotonic_ms()) / 1000
        return unless_silent(left_s, traffic) if self.timeout_ms is None else asyncio.timeout(left_s)

    def counted_from_ms(self, began_ms: int, traffic: Traffic) -> int:
        """Return from when the time limit counts for a call that has waited for `traffic`."""
        if self.timeout_ms is not None:
            return began_ms
        return max(began_ms, self.clock.monotonic_ms() - round(traffic.silent_s * 1000))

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
