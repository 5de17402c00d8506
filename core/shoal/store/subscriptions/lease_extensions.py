"""Records lease extensions on every node, so that consumers keep their events when the leader changes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shoal.model.machine.subscriptions import SubscriptionChanged, SubscriptionState

MAX_EXTENDED: Final = 10_000
"""The most lease extensions that are tracked per subscription. The oldest are dropped first."""


class LeaseExtensions:
    """Tracks the events whose leases were extended since their subscription was created or last reset.

    Leases exist only in the leader's memory. When the leader fails, a consumer with a long task cannot extend its lease
    until there is a new leader. The new leader therefore reserves the event for one more `ack_timeout_ms`.
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._extended: dict[str, tuple[int, dict[int, int]]] = {}

    def changed(self, change: SubscriptionChanged) -> None:
        """Record when the leases in `change` were extended, and forget extensions older than two ack timeouts."""
        if change.extended:
            state, now_ms = change.state, self._now_ms()
            known = self._of(state)
            for position in change.extended:
                known.pop(position, None)
                known[position] = now_ms
            lasting = [each for each in known.items() if now_ms - each[1] < 2 * state.options.ack_timeout_ms]
            self._extended[state.name] = (state.generation, dict(lasting[-MAX_EXTENDED:]))

    def forget(self, name: str) -> None:
        """Forget a subscription that was deleted."""
        self._extended.pop(name, None)

    def deadlines(self, state: SubscriptionState) -> dict[int, int]:
        """Map the position of each event with a recently extended lease to a deadline.

        A new leader does not redeliver the event before that deadline, so that the consumer can extend the lease again.
        """
        now_ms, timeout_ms = self._now_ms(), state.options.ack_timeout_ms
        return {
            position: now_ms + timeout_ms
            for position, last_seen_ms in self._of(state).items()
            if now_ms - last_seen_ms < 2 * timeout_ms
        }

    def _of(self, state: SubscriptionState) -> dict[int, int]:
        generation, known = self._extended.get(state.name, (state.generation, {}))
        return known if generation == state.generation else {}
