"""Reads that scan the payloads of many events: time series of a field, and searches for a value in the metadata."""

from __future__ import annotations

from typing import Final

from shoal.accel.filter import filter_by_wildcard
from shoal.errors import Timeout
from shoal.model.reads.series import Series, SeriesQuery
from shoal.model.rows import (
    STREAM_ID,
)
from shoal.store.common.ports import Bounds, Relation, ScanView, Scope
from shoal.store.common.scan_limiter import ReadLimiter
from shoal.store.pipeline.context import StoreContext
from shoal.types import MAX_VERSION, Direction, Event, EventFilter, EventsPage

CONCURRENT_SCANS: Final = 2
"""How many scans run at once. Others wait without a thread, so that a large dashboard cannot block other requests."""
WAITING_SCANS: Final = 64


class LocalScans:
    """Runs the scans of one store. Scans read local data, so the caller must await the read barrier first."""

    def __init__(self, context: StoreContext) -> None:
        self._context = context
        self._limiter = ReadLimiter(
            "scans", running=CONCURRENT_SCANS, waiting=WAITING_SCANS, timeout_ms=context.timeout_ms
        )

    async def series(self, query: SeriesQuery, scope: Scope) -> Series:
        """Return a numeric field's values over time, sampled if a full read times out. Raises Timeout, TooBusy."""
        context = self._context
        types = () if query.event_type is None else (query.event_type,)
        selection = EventFilter(types, system=scope.system, since=query.since_us, until=query.until_us)
        async with self._limiter.take():
            view = scan_view(context, scope, selection, query.stream_id)
            try:
                return await context.reader.run(context.queries.series, view, query)
            except Timeout:
                return await context.reader.run(
                    context.queries.series, view, query._replace(only_sample=True)
                )

    async def related(
        self, relation: Relation, scope: Scope, after: int | None, count: int, direction: Direction
    ) -> EventsPage:
        """Return a page of the events whose metadata matches `relation`. Raises InvalidRequest, Timeout, TooBusy."""
        context = self._context
        backward = direction == "backward"
        if after is not None:
            await context.require_reached(after - 1 if backward else after, "after")
        async with self._limiter.take():
            head = context.memory.state.position
            bounds = Bounds(1, head, direction, count, context.limits.page_bytes)
            if after is not None:
                bounds = bounds._replace(high=after - 1) if backward else bounds._replace(low=after + 1)
            view = scan_view(context, scope, EventFilter(system=scope.system))
            rows, reached = await context.reader.run(context.queries.related_rows, view, relation, bounds)
        return EventsPage([Event.of_row(row) for row in rows], head, reached)


def scan_view(
    context: StoreContext, scope: Scope, selection: EventFilter, stream_id: str | None = None
) -> ScanView:
    """Return what a reader thread needs to see the current state: the selected rows in memory, and recent deletes."""
    memory = context.memory
    rows = memory.matching(selection, memory.base + 1, memory.state.position, MAX_VERSION, backward=False)
    if stream_id is not None:
        rows = [row for row in rows if row[STREAM_ID] == stream_id]
    if scope.patterns:
        names = {row[STREAM_ID] for row in rows}
        allowed = {name for pattern in scope.patterns for name in filter_by_wildcard(names, pattern)}
        rows = [row for row in rows if row[STREAM_ID] in allowed]
    return ScanView(scope, memory.base, dict(memory.hidden()), rows)
