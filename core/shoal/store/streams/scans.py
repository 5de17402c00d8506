"""Reads that scan the payloads of many events: time series, latest values, and searches in the metadata."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Protocol

from shoal.accel.filter import filter_by_wildcard
from shoal.errors import Timeout
from shoal.model.reads.field_index import Indexed
from shoal.model.reads.latest import LatestStream, StreamSearch
from shoal.model.reads.series import Series, SeriesQuery
from shoal.model.rows import STREAM_ID
from shoal.model.time.timestamps import EARLIEST_US
from shoal.store.common.ports import Bounds, Relation, ScanView, Scope
from shoal.store.common.read_limiter import ReadLimiter
from shoal.store.pipeline.context import StoreContext
from shoal.types import MAX_VERSION, Direction, Event, EventFilter, EventsPage

CONCURRENT_SCANS: Final = 2
"""How many scans run at once.

Further scans wait without occupying a thread, so that a dashboard with many charts cannot block other requests.
"""
WAITING_SCANS: Final = 64
_LOOK_BACK_US: Final = (60 * 10**6, 3_600 * 10**6, 3 * 86_400 * 10**6, 200 * 86_400 * 10**6, 2**62)
"""The successively longer periods in which to look for the last value before a queried time range.

Short periods come first, because they read fewer events.
"""


class Summaries(Protocol):
    """Computes large time series from pre-aggregated summaries, which it builds on demand."""

    async def series(self, view: Callable[[], ScanView], query: SeriesQuery) -> Series | None:
        """Return the time series, computed from cached summaries rather than by sampling.

        `view` returns the store's current state. Returns None if the series is too small to have summaries, or if they
        are still being built.
        """

    async def fields(self, view: Callable[[], ScanView], names: Sequence[str]) -> dict[str, Indexed]:
        """Return the field indexes of streams, as of a `view` that is taken before the first wait.

        The result is empty if no indexes can be cached.
        """


class LocalScans:
    """Runs one store's long queries, such as time series.

    They read this node's data, so the caller must first await the read barrier to get current results.
    """

    def __init__(self, context: StoreContext, summaries: Summaries) -> None:
        self._context = context
        self._summaries = summaries
        self._limiter = ReadLimiter(
            "scans", running=CONCURRENT_SCANS, waiting=WAITING_SCANS, timeout_ms=context.timeout_ms
        )

    async def series(self, query: SeriesQuery, scope: Scope) -> Series:
        """Return a numeric field's values over time. Raises Timeout, TooBusy.

        The result may be only a sample while the cached summaries of the series are still being built.
        """
        context = self._context
        types = () if query.event_type is None else (query.event_type,)
        selection = EventFilter(types, system=scope.system, since=query.since_us, until=query.until_us)
        async with self._limiter.take():
            view = partial(scan_view, context, scope, selection, query.stream_id)
            exact = await self._summaries.series(view, query)
            if exact is not None and exact.points:
                return exact
            try:
                found = await context.reader.run(context.queries.series, view(), query)
            except Timeout:
                found = await context.reader.run(
                    context.queries.series, view(), query._replace(only_sample=True)
                )
            # If the cached summaries show that the series is empty and the scan agrees, the result is exact. Do not
            # mark it as sampled.
            return found if exact is None or found.points else found._replace(sampled=False)

    async def preceding(self, query: SeriesQuery, scope: Scope) -> Series:
        """Find the last value before the query's time range.

        Return a series with one point that holds the value. If no value is found, the series is empty.
        """
        found = Series({}, 1, sampled=False)
        end_us = start_us = EARLIEST_US if query.since_us is None else query.since_us
        for length_us in _LOOK_BACK_US:
            if found.points or found.sampled or end_us == EARLIEST_US:
                break
            since_us = max(EARLIEST_US, start_us - length_us)
            found = await self.series(query._replace(since_us=since_us, until_us=end_us - 1, points=1), scope)
            end_us = since_us
        return found

    async def lost(self, scope: Scope, stream_id: str | None, pattern: str | None) -> int:
        """Count the lost events that could have had values of a series. Raises Timeout."""
        context = self._context
        view = _stored_view(context, scope)
        return await context.reader.run(context.queries.count_placeholders, view, stream_id, pattern)

    async def stream_ids(self, search: StreamSearch, scope: Scope, count: int) -> list[str]:
        """Return the ids of the first `count` streams that match `search`. Raises Timeout."""
        context = self._context
        view = scan_view(context, scope, EventFilter(system=scope.system), search.stream_id)
        return await context.reader.run(context.queries.stream_ids, view, search, count)

    async def latest(self, stream_ids: Sequence[str], scope: Scope) -> list[LatestStream]:
        """Return the latest values of the given streams. Raises Timeout, TooBusy.

        The ids must come from the `stream_ids` method.
        """
        context = self._context
        selection = EventFilter(system=scope.system)
        async with self._limiter.take():
            tail = [row for each in stream_ids for row in context.memory.matching_in_stream(selection, each)]
            stored = partial(_stored_view, context, scope)
            view = stored()._replace(tail=tail)
            indexes = await self._summaries.fields(stored, stream_ids)
            return await context.reader.run(context.queries.latest, view, stream_ids, indexes)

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


def _stored_view(context: StoreContext, scope: Scope) -> ScanView:
    """Return a view without the rows that are only in memory."""
    return ScanView(scope, context.memory.base, dict(context.memory.hidden()), [])


def scan_view(
    context: StoreContext, scope: Scope, selection: EventFilter, stream_id: str | None = None
) -> ScanView:
    """Return the state that a reader thread cannot find in SQLite yet: the newest matching rows, and deletes."""
    memory = context.memory
    if stream_id is None:
        rows = memory.matching(selection, memory.base + 1, memory.state.position, MAX_VERSION, backward=False)
    else:
        rows = memory.matching_in_stream(selection, stream_id)
    if scope.patterns:
        names = {row[STREAM_ID] for row in rows}
        allowed = {name for pattern in scope.patterns for name in filter_by_wildcard(names, pattern)}
        rows = [row for row in rows if row[STREAM_ID] in allowed]
    return ScanView(scope, memory.base, dict(memory.hidden()), rows)
