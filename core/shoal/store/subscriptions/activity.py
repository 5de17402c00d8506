"""Tells whether a subscription has a connected consumer, and since when it has made no progress."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from shoal.model.delivery.delivery import Delivery

STALLED_MS: Final = 300_000
RECONNECT_MS: Final = 60_000
"""A consumer that calls within this time after the last call continues a stall, as when it keeps crashing."""
SAMPLE_MS: Final = 1_000


class Activity:
    """What the leader has seen of one subscription's consumers."""

    def __init__(self, now_ms: int, keep_alives: Collection[str]) -> None:
        self._keep_alives = keep_alives
        self.called_ms = now_ms
        """When a call last began, or a pull or push ended."""
        self.progress_ms = now_ms
        """When a consumer last settled or extended something, or connected after an absence."""
        self.nothing_due_ms = now_ms
        """When none of the loaded events was last due."""

    def begin_call(self, delivery: Delivery, now_ms: int) -> None:
        """Note a call, before its consumer is registered."""
        if now_ms - self.called_ms > RECONNECT_MS and not self._is_connected(delivery, now_ms):
            self.progress_ms = now_ms
        self.called_ms = now_ms

    def sample(self, delivery: Delivery, now_ms: int) -> None:
        """Call this before events are loaded, and before retry delays end."""
        if now_ms - self.nothing_due_ms >= SAMPLE_MS and not (
            delivery.in_flight or any(delivery.window.due())
        ):
            self.nothing_due_ms = now_ms

    def is_silent(self, delivery: Delivery, now_ms: int) -> bool:
        """Whether a consumer is connected, and there has been no progress for `STALLED_MS`."""
        return now_ms - self.progress_ms >= STALLED_MS and self._is_connected(delivery, now_ms)

    def _is_connected(self, delivery: Delivery, now_ms: int) -> bool:
        # With a long `consumer_timeout_ms`, a job that has ended without leaving is still registered.
        polls = delivery.consumers.count and (delivery.in_flight or now_ms - self.called_ms < STALLED_MS)
        return bool(self._keep_alives or delivery.consumers.has_calls or polls)
