"""Causation, with blocking calls. `make sync` generates this file from `shoal.store.api`."""

from __future__ import annotations

from shoal.store import api
from shoal.store.common.causation_walk import Chain, Graph, TracedEvent
from shoal.sync.link import Runner
from shoal.types import DEFAULT_COUNT, Consistency, Event


@api.documented_by(api.Causation)
class Causation:
    """`shoal.store.api.Causation` with blocking calls."""

    def __init__(self, loop: Runner, causation: api.Causation) -> None:
        self._loop = loop
        self._causation = causation

    def get_cause(
        self, event_id: str, stream_id: str | None = None, *, consistency: Consistency | None = None
    ) -> TracedEvent | None:
        return self._loop.call(self._causation.get_cause(event_id, stream_id, consistency=consistency))

    def get_effects(
        self,
        event_id: str,
        stream_id: str | None = None,
        *,
        count: int | None = None,
        consistency: Consistency | None = None,
    ) -> list[Event]:
        return self._loop.call(
            self._causation.get_effects(event_id, stream_id, count=count, consistency=consistency)
        )

    def get_chain(
        self,
        event_id: str,
        stream_id: str | None = None,
        *,
        limit: int = DEFAULT_COUNT,
        consistency: Consistency | None = None,
    ) -> Chain:
        return self._loop.call(
            self._causation.get_chain(event_id, stream_id, limit=limit, consistency=consistency)
        )

    def get_correlated(
        self, correlation_id: str, *, count: int | None = None, consistency: Consistency | None = None
    ) -> list[Event]:
        return self._loop.call(
            self._causation.get_correlated(correlation_id, count=count, consistency=consistency)
        )

    def build_graph(
        self,
        event_id: str,
        stream_id: str | None = None,
        *,
        limit: int = DEFAULT_COUNT,
        consistency: Consistency | None = None,
    ) -> Graph:
        return self._loop.call(
            self._causation.build_graph(event_id, stream_id, limit=limit, consistency=consistency)
        )

    def to_dot(self, graph: Graph) -> str:
        return self._causation.to_dot(graph)

    def to_mermaid(self, graph: Graph) -> str:
        return self._causation.to_mermaid(graph)
