"""Records lease extensions on every node, so that consumers keep their events when the leader changes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shoal.model.machine.subscriptions import SubscriptionChanged, SubscriptionState

MAX_EXTENDED: Final = 10_000
"""The most lease extensions that are tracked per subscription. The oldest are dropped first."""


class LeaseExtensions:
    """Tracks which events have had their leases extended, so that a new leader does not redeliver them too soon.

    Leases exist only in the leader's memory, and cannot be extended while there is no leader. A new leader therefore
    waits one more `ack_timeout_ms` before it redelivers these events. A reset of the subscription clears the record.
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        # This maps a subscription's name to its generation, which a reset renews, and to the time at which the lease of
        # each position was last extended.
        self._extended: dict[str, tuple[int, dict[int, int]]] = {}

    def changed(self, change: SubscriptionChanged) -> None:
        """Record the current time for each lease that `change` extends.

        Also forget extensions that are older than twice the ack timeout.
        """
        if change.extended:
            state = change.state
            now_ms = self._now_ms()
            known = self._of(state)
            for position in change.extended:
                # Reinserting the position keeps the dict ordered by time, so the slice below drops the oldest.
                known.pop(position, None)
                known[position] = now_ms
            # A lease lasts for one timeout. The second covers a lease that ran out while no leader could extend it.
            lasting = [each for each in known.items() if now_ms - each[1] < 2 * state.options.ack_timeout_ms]
            self._extended[state.name] = (state.generation, dict(lasting[-MAX_EXTENDED:]))

    def forget(self, name: str) -> None:
        """Forget a subscription that was deleted."""
        self._extended.pop(name, None)

    def deadlines(self, state: SubscriptionState) -> dict[int, int]:
        """Map the position of each event whose lease was recently extended to a new deadline.

        A new leader waits until that deadline before redelivering the event. This gives the consumer time to extend the
        lease again.
        """
        now_ms = self._now_ms()
        timeout_ms = state.options.ack_timeout_ms
        return {
            position: now_ms + timeout_ms
            for position, last_seen_ms in self._of(state).items()
            if now_ms - last_seen_ms < 2 * timeout_ms
        }

    def _of(self, state: SubscriptionState) -> dict[int, int]:
        generation, known = self._extended.get(state.name, (state.generation, {}))
        return known if generation == state.generation else {}
