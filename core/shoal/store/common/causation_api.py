"""The interface of `store.causation`. It is part of the public API in `shoal.store.api`."""

from __future__ import annotations

from typing import Protocol

from shoal.store.common import causation_diagrams
from shoal.store.common.causation_walk import Chain, Graph, TracedEvent
from shoal.types import DEFAULT_COUNT, Consistency, Event


class Causation(Protocol):
    """Traces causes and effects between events, using the metadata keys `causation_id` and `correlation_id`.

    A call that takes an event id raises NotFound if no event has that id. It raises Ambiguous if the id occurs in
    several streams and `stream_id` does not select one of them.
    """

    async def get_cause(
        self, event_id: str, stream_id: str | None = None, *, consistency: Consistency | None = None
    ) -> TracedEvent | None:
        """Return the event's cause, or None if it has no causation id. Raises NotFound if the cause is missing.

        If several streams have the cause's id, the result is marked as `ambiguous`. It is the last event with that id
        before the given event, or the first with that id if none is earlier.
        """

    async def get_effects(
        self,
        event_id: str,
        stream_id: str | None = None,
        *,
        count: int | None = None,
        consistency: Consistency | None = None,
    ) -> list[Event]:
        """Return the events that this event caused directly, in the order of positions: all, or the first `count`."""

    async def get_chain(
        self,
        event_id: str,
        stream_id: str | None = None,
        *,
        limit: int = DEFAULT_COUNT,
        consistency: Consistency | None = None,
    ) -> Chain:
        """Return the events from the root cause to this event: at most `limit`, and never more than 10,000.

        Without a `limit`, the call raises InvalidRequest instead of returning a truncated chain.
        """

    async def get_correlated(
        self, correlation_id: str, *, count: int | None = None, consistency: Consistency | None = None
    ) -> list[Event]:
        """Return the events with this correlation id, in the order of positions: all, or the first `count`."""

    async def build_graph(
        self,
        event_id: str,
        stream_id: str | None = None,
        *,
        limit: int = DEFAULT_COUNT,
        consistency: Consistency | None = None,
    ) -> Graph:
        """Return a graph of the event's root cause and of all events that follow from that cause.

        `limit` works as in `get_chain`. If no event has the id `event_id`, the id is treated as a correlation id.
        The graph then contains the events with that correlation id.
        """

    def to_dot(self, graph: Graph) -> str:
        """Return the graph in the DOT language of Graphviz."""
        return causation_diagrams.to_dot(graph)

    def to_mermaid(self, graph: Graph) -> str:
        """Return the graph as a Mermaid flowchart."""
        return causation_diagrams.to_mermaid(graph)
