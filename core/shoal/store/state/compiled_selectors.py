"""Keeps the selectors of a store's subscriptions compiled, because each removal has to consult all of them."""

from __future__ import annotations

from collections.abc import Container, Iterable

from shoal.model.delivery.selectors import Selector, compile_selector, selects_stream
from shoal.model.machine.commands import Definition
from shoal.model.machine.subscriptions import SubscriptionState


class CompiledSelectors:
    """The selectors that have been asked for, by the names of their subscriptions."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[Definition, Selector]] = {}

    def of(self, state: SubscriptionState) -> Selector:
        """Return the selector of a subscription."""
        known = self._known.get(state.name)
        if known is None or (known[0] is not state.definition and known[0] != state.definition):
            known = self._known[state.name] = state.definition, compile_selector(state.definition)
        return known[1]

    def of_stream(
        self, states: Iterable[SubscriptionState], stream_id: str, parking: Container[str]
    ) -> list[tuple[SubscriptionState, Selector]]:
        """Return the subscriptions that may need events of a stream. `parking` names those with parked events."""
        # An event stays parked even if a new selector no longer selects its stream.
        return [
            (state, selector)
            for state in states
            if selects_stream(selector := self.of(state), stream_id) or state.name in parking
        ]

    def forget(self, name: str) -> None:
        """Drop the selector of a deleted subscription."""
        self._known.pop(name, None)
