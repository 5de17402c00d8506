"""Remembers on every board which events consumers have extended, so that they keep these when another board leads."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shoal.model.machine.subscriptions import SubscriptionChanged, SubscriptionState

MOST: Final = 10_000
"""How many events of one subscription are remembered. Older ones are forgotten first."""


class Extensions:
    """The extended events of each subscription since its creation or last reset.

    Leases are in the memory of the leader only. After it is lost, a consumer that needs long for an event cannot extend
    it until there is a new leader. So the new leader keeps the event for one more `ack_timeout_ms`.
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._extended: dict[str, tuple[int, dict[int, int]]] = {}

    def changed(self, change: SubscriptionChanged) -> None:
        """Remember extended events as long as a consumer may still be working on them when another board leads."""
        if change.extended:
            state, now_ms = change.state, self._now_ms()
            known = self._of(state)
            for position in change.extended:
                known.pop(position, None)
                known[position] = now_ms
            lasting = [each for each in known.items() if now_ms - each[1] < 2 * state.options.ack_timeout_ms]
            self._extended[state.name] = (state.life, dict(lasting[-MOST:]))

    def forget(self, name: str) -> None:
        """Forget a subscription that was deleted."""
        self._extended.pop(name, None)

    def kept(self, state: SubscriptionState) -> dict[int, int]:
        """The positions of events that consumers still have, and until when a new leader must keep them."""
        now_ms, timeout_ms = self._now_ms(), state.options.ack_timeout_ms
        return {
            position: now_ms + timeout_ms
            for position, last_seen_ms in self._of(state).items()
            if now_ms - last_seen_ms < 2 * timeout_ms
        }

    def _of(self, state: SubscriptionState) -> dict[int, int]:
        life, known = self._extended.get(state.name, (state.life, {}))
        return known if life == state.life else {}
