"""Finds an event's causes, its effects and its correlated events, for a store in this process."""

# A placeholder does not have the causation id or correlation id of its lost event, so any lost event might have been
# related. Pages and graphs therefore include the placeholders, instead of looking complete when they may not be.

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from functools import partial
from heapq import merge
from itertools import islice
from operator import attrgetter, itemgetter
from typing import Final, Self, TypeVar

from msgspec.structs import replace

from shoal.errors import NotFound
from shoal.model.encoding.names import check_event_id, check_stream_id, check_text
from shoal.model.reads.related_ids import CAUSATION, CORRELATION
from shoal.model.rows import POSITION
from shoal.store.api import Causation
from shoal.store.common.arguments import plain_arguments
from shoal.store.common.causation_walk import (
    MAX_EVENTS,
    NO_CAUSE,
    Chain,
    Graph,
    Lookups,
    TracedEvent,
    Walk,
    cause_of,
    effect_range,
    find,
    require_whole,
)
from shoal.store.common.checks import check_range, page_size
from shoal.store.common.pages import follow, take
from shoal.store.common.ports import Relation, Scope
from shoal.store.common.read_limiter import ReadLimiter
from shoal.store.pipeline.context import StoreContext
from shoal.store.series.scans import scan_view
from shoal.types import DEFAULT_COUNT, MAX_VERSION, Consistency, DefaultCount, Event, EventFilter

T = TypeVar("T")
Page = tuple[list[Event], int | None]
"""(events, cursor). The next page starts after the position `cursor`, which is None on the last page."""

CONCURRENT_TRACES: Final = 2
WAITING_TRACES: Final = 1_024


@plain_arguments(Causation)
class LocalCausation(Causation):
    """Serves causation queries from this node's databases. Each result comes from one consistent view."""

    def __init__(self, context: StoreContext) -> None:
        self._limits = context.limits
        self._scope = Scope(system=True)
        self._context = context
        self._limiter = ReadLimiter(
            "traces", running=CONCURRENT_TRACES, waiting=WAITING_TRACES, timeout_ms=context.timeout_ms
        )

    def within(self, patterns: tuple[str, ...]) -> Self:
        """Return a view that sees only the streams that match one of `patterns`, or all if there are none."""
        scoped = copy(self)
        scoped._scope = Scope(patterns, system=True)  # noqa: SLF001 - a copy of this object
        return scoped

    async def get_cause(
        self, event_id: str, stream_id: str | None = None, *, consistency: Consistency | None = None
    ) -> TracedEvent | None:
        await self._context.read_barrier(consistency)
        try:
            return await self.cause(event_id, stream_id)
        except NotFound as error:
            if error.facts.get("reason") != NO_CAUSE:
                raise
            return None

    async def cause(self, event_id: str, stream_id: str | None) -> TracedEvent:
        """Like `get_cause`, but without a read barrier. Raises NotFound instead of returning None."""
        self._check(event_id, stream_id)
        return await self._read(lambda lookups: cause_of(lookups, find(lookups, event_id, stream_id)))

    async def get_effects(
        self,
        event_id: str,
        stream_id: str | None = None,
        *,
        count: int | None = None,
        consistency: Consistency | None = None,
    ) -> list[Event]:
        await self._context.read_barrier(consistency)
        return await follow(partial(self.effects_page, event_id, stream_id), 0, count)

    async def effects_page(self, event_id: str, stream_id: str | None, after: int, count: int) -> Page:
        """Return a page of the events that `event_id` caused, after position `after`. Uses no read barrier."""
        self._check(event_id, stream_id)
        count = page_size("count", count, self._limits)

        def read(lookups: Lookups) -> Page:
            # Several events can share an id. Only within these positions does the causation id refer to this one.
            low, high = effect_range(lookups, find(lookups, event_id, stream_id))
            return self._page(lookups, Relation(CAUSATION, event_id), max(low, after + 1), high, count)

        return await self._read(read)

    async def get_correlated(
        self, correlation_id: str, *, count: int | None = None, consistency: Consistency | None = None
    ) -> list[Event]:
        await self._context.read_barrier(consistency)
        return await follow(partial(self.correlated_page, correlation_id), 0, count)

    async def correlated_page(self, correlation_id: str, after: int, count: int) -> Page:
        """Return a page of the events with `correlation_id` after position `after`, without a read barrier."""
        check_text(correlation_id, self._limits.event_bytes, CORRELATION)
        count = page_size("count", count, self._limits)
        relation = Relation(CORRELATION, correlation_id)
        return await self._read(lambda lookups: self._page(lookups, relation, after + 1, MAX_VERSION, count))

    async def get_chain(
        self,
        event_id: str,
        stream_id: str | None = None,
        *,
        limit: int = DEFAULT_COUNT,
        consistency: Consistency | None = None,
    ) -> Chain:
        self._check(event_id, stream_id)
        walk = self._walk(limit)
        await self._context.read_barrier(consistency)
        chain = await self._read(lambda lookups: walk(lookups).chain(find(lookups, event_id, stream_id)))
        return require_whole(chain, limit)

    async def build_graph(
        self,
        event_id: str,
        stream_id: str | None = None,
        *,
        limit: int = DEFAULT_COUNT,
        consistency: Consistency | None = None,
    ) -> Graph:
        self._check(event_id, stream_id)
        walk = self._walk(limit)
        await self._context.read_barrier(consistency)
        graph = await self._read(
            lambda lookups: _with_placeholders(walk(lookups).graph(event_id, stream_id), lookups, limit)
        )
        return require_whole(graph, limit)

    def _check(self, event_id: str, stream_id: str | None) -> None:
        check_event_id(event_id, self._limits)
        if stream_id is not None:
            check_stream_id(stream_id, self._limits, "stream")

    def _walk(self, limit: int) -> Callable[[Lookups], Walk]:
        if not isinstance(limit, DefaultCount):
            check_range("limit", limit, 1, MAX_VERSION)
        return partial(Walk, limit=limit, max_bytes=self._limits.page_bytes)

    def _page(self, lookups: Lookups, relation: Relation, low: int, high: int, count: int) -> Page:
        related = lookups.related(relation.key, relation.value, low, high)
        found = iter(merge(related, lookups.placeholders(low, high, count + 1), key=itemgetter(POSITION)))
        rows, _ = take(islice(found, count), self._limits.page_bytes)
        return Event.list_of(rows), None if next(found, None) is None else rows[-1][POSITION]

    async def _read(self, read: Callable[[Lookups], T]) -> T:
        """Run `read` on a reader thread. Raises Timeout and TooBusy."""
        context = self._context
        async with self._limiter.take():
            view = scan_view(context, self._scope, EventFilter(system=True))
            return await context.reader.run(
                lambda connection: read(context.queries.causation_lookups(connection, view))
            )


def _with_placeholders(graph: Graph, lookups: Lookups, limit: int) -> Graph:
    """Add the placeholders of lost events to the graph's nodes, as far as `limit` allows."""
    room = max(0, min(limit, MAX_EVENTS) - len(graph.nodes))
    rows = lookups.placeholders(1, MAX_VERSION, room + 1)
    if not rows:
        return graph
    known = {node.position for node in graph.nodes}
    lost = [TracedEvent.of_row(row) for row in rows[:room] if row[POSITION] not in known]
    nodes = sorted([*graph.nodes, *lost], key=attrgetter("position"))
    return replace(graph, nodes=nodes, truncated=graph.truncated or len(rows) > room)
