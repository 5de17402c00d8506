"""Tells whether a subscription has a connected consumer, and since when it has made no progress."""

# A subscription is *stalled* if nothing gets done, although there is work. `progress_ms` tells the first half. For the
# second half, the caller checks that `nothing_due_ms` is long ago, so that a consumer is not blamed for a time in which
# it had nothing to do. Below feature level 10, a stall also needs a connected consumer, which `is_silent` tests.
#
# The leader *loads* a subscription's next events into `delivery.window`. A loaded event is *due* if it is in flight, or
# waits neither for a retry delay nor for an earlier event.

from __future__ import annotations

from collections.abc import Collection
from math import inf
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from shoal.model.delivery.delivery import Delivery


STALLED_MS: Final = 300_000
RECONNECT_MS: Final = 60_000
"""A return within this time is no progress, or else a consumer that keeps crashing would never count as stalled."""
SAMPLE_MS: Final = 1_000


class Activity:
    """What the leader has seen of one subscription's consumers."""

    def __init__(self, now_ms: int, keep_alives: Collection[str]) -> None:
        # This is a live view of the consumers with an open keep-alive, a request that only shows that they are there.
        self._keep_alives = keep_alives
        self.called_ms = now_ms
        """When a call last began, or a pull or push ended."""
        self.progress_ms = -inf
        """When a consumer last settled or extended something."""
        self.arrived_ms = now_ms
        """When a consumer last connected after an absence."""
        self.nothing_due_ms = now_ms
        """The last time at which no loaded event was due."""

    def begin_call(self, delivery: Delivery, now_ms: int) -> None:
        """Note a call. Do this before its consumer is registered, which would hide that it was absent."""
        if now_ms - self.called_ms > RECONNECT_MS and not self.is_connected(delivery, now_ms):
            self.arrived_ms = now_ms
        self.called_ms = now_ms

    def sample(self, delivery: Delivery, now_ms: int) -> None:
        """Advance `nothing_due_ms` if no event is due, at most once in `SAMPLE_MS`."""
        # Call this just before events can become due, which is when they are loaded or their retry delays end.
        # Otherwise the idle time before that would count as time in which they waited.
        if now_ms - self.nothing_due_ms >= SAMPLE_MS and not (
            delivery.in_flight or delivery.has_due_retries or any(delivery.window.due())
        ):
            self.nothing_due_ms = now_ms

    def is_silent(self, delivery: Delivery, now_ms: int) -> bool:
        """Whether a consumer is connected, and there has been no progress for `STALLED_MS`."""
        since_ms = max(self.progress_ms, self.arrived_ms)
        return now_ms - since_ms >= STALLED_MS and self.is_connected(delivery, now_ms)

    def is_connected(self, delivery: Delivery, now_ms: int) -> bool:
        """Whether a consumer is there."""
        # A consumer that polls has no open call between its pulls. But being registered is not enough: with a long
        # `consumer_timeout_ms`, a program that has ended without leaving still is. So there must also be events in
        # flight, or a recent call.
        is_polling = delivery.consumers.count and (delivery.in_flight or now_ms - self.called_ms < STALLED_MS)
        return bool(self._keep_alives or delivery.consumers.has_calls or is_polling)
