"""Reads that scan the payloads of many events: time series, latest values, and searches in the metadata."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import suppress
from datetime import UTC
from functools import partial, reduce
from typing import Final, Protocol

from msgspec.structs import replace

from shoal.accel.filter import filter_by_wildcard
from shoal.errors import DatabaseCorrupt, InvalidRequest, Timeout
from shoal.model.rows import STREAM_ID
from shoal.model.series.calendar import Every, parse_every
from shoal.model.series.field_index import FieldIndex, Indexed
from shoal.model.series.increase import Run, increases
from shoal.model.series.latest import LatestStream, StreamSearch, unreadable_stream
from shoal.model.series.series import Series, SeriesQuery
from shoal.model.time.timestamps import ALWAYS, EARLIEST_US
from shoal.store.common.ports import Bounds, Relation, ScanView, Scope
from shoal.store.common.read_limiter import ReadLimiter
from shoal.store.common.zones import parse_zone
from shoal.store.pipeline.context import StoreContext
from shoal.store.reads.stream_reads import find_head
from shoal.types import MAX_VERSION, Direction, Event, EventFilter, EventsPage

CONCURRENT_SCANS: Final = 2
"""How many scans run at once.

Further scans wait without occupying a thread, so that a dashboard with many charts cannot block other requests.
"""
WAITING_SCANS: Final = 64
COUNTED_STREAMS: Final = 1_000
"""The maximum number of streams in which an increase by event type looks for counters."""
_BUILDS: Final = 3
"""How often a series waits for summaries. An increase also needs those of the time before its range."""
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

    async def wait_built(self) -> None:
        """Wait until the summaries that are being built are complete, or their build has stopped."""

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
        """Return a numeric field's values over time, also from roll-ups. Raises InvalidRequest, Timeout, TooBusy.

        The result may be only a sample while the cached summaries of the series are still being built. It then has no
        increases, because a sample may miss a reset.
        """
        check_series(query)
        if not query.increase:
            return await self._series(query, scope)
        if query.stream_id is None:
            return await self._series_of_counters(query, scope)
        found = await self._series(query, scope)
        if found.sampled or not found.points:
            return found
        before = await self._look_back(query, scope)
        if before.sampled:
            return found._replace(sampled=True)
        earlier = reduce(Run.then, before.runs.values()) if before.runs else None
        return found._replace(increases=dict.fromkeys(found.points, 0.0) | increases(found.runs, earlier))

    async def awaited_series(self, query: SeriesQuery, scope: Scope) -> Series:
        """Like `series`, but wait for the summaries instead of returning a sample, unless they cannot be built."""
        found = await self.series(query, scope)
        for _ in range(_BUILDS):
            if not found.sampled:
                break
            await self._summaries.wait_built()
            found = await self.series(query, scope)
        return found

    async def _series_of_counters(self, query: SeriesQuery, scope: Scope) -> Series:
        """Return the series of an event type. Each stream is a counter of its own, and their increases are added."""
        found = await self._series(query._replace(increase=False), scope)
        if found.sampled or not found.points or found.span is None:
            return found
        names = await self.stream_ids(StreamSearch(), scope, COUNTED_STREAMS + 1)
        if len(names) > COUNTED_STREAMS:
            raise InvalidRequest(
                f"an increase is computed for each stream, and there are more than {COUNTED_STREAMS:,}: "
                "name a stream, or a pattern of streams",
                pointer="increase",
            )
        totals = dict.fromkeys(found.points, 0.0)
        sampled = False
        for name in names:
            one = await self.series(query._replace(stream_id=name, **found.span._asdict()), scope)
            sampled |= one.sampled
            for start_us in one.increases.keys() & totals.keys():
                totals[start_us] += one.increases[start_us]
        return found._replace(sampled=True) if sampled else found._replace(increases=totals)

    async def _series(self, query: SeriesQuery, scope: Scope) -> Series:
        found = await self._step(query, scope)
        while found.rest_us is not None and found.span is not None:
            rest = query._replace(since_us=found.rest_us, until_us=found.span.until_us, whole=found.span)
            found = found.then(await self._step(rest, scope))
        return found

    async def _step(self, query: SeriesQuery, scope: Scope) -> Series:
        context = self._context
        types = () if query.event_type is None else (query.event_type,)
        selection = EventFilter(types, system=scope.system, since=query.since_us, until=query.until_us)
        async with self._limiter.take():
            view = partial(scan_view, context, scope, selection, query.stream_id)
            exact = await self._summaries.series(view, query)
            if exact is not None and (exact.points or exact.roll_up_us):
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
        return await self._look_back(query._replace(increase=False), scope)

    async def _look_back(self, query: SeriesQuery, scope: Scope) -> Series:
        """Return one point with the last value before the query's range, or for an increase with the last two."""
        found = Series({}, 1, sampled=False)
        if query.since_us is None or query.since_us == EARLIEST_US:
            return found
        before = query._replace(until_us=query.since_us - 1, points=1, every=None, looks_back=True)
        for length_us in _LOOK_BACK_US:
            since_us = max(EARLIEST_US, query.since_us - length_us)
            found = await self._series(before._replace(since_us=since_us), scope)
            is_enough = (
                any(not run.is_single for run in found.runs.values()) if query.increase else found.points
            )
            if is_enough or found.sampled or since_us == EARLIEST_US:
                break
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

    async def latest(
        self, stream_ids: Sequence[str], scope: Scope, needed: Mapping[str, Container[str]] | None = None
    ) -> list[LatestStream]:
        """Return the latest values of the given streams. Raises Timeout, TooBusy.

        The ids must come from the `stream_ids` method. `needed` has the fields of each stream that count even if they
        look like ids or labels.
        """
        read = partial(self._latest, scope, needed or {})
        with suppress(
            DatabaseCorrupt
        ):  # The reader has reported the damage. It must not hide the other streams.
            return await read(stream_ids, indexed=True)
        if len(stream_ids) != 1:
            return [each for name in stream_ids for each in await self.latest([name], scope, needed)]
        with suppress(DatabaseCorrupt):
            return [replace(each, incomplete="damaged") for each in await read(stream_ids, indexed=False)]
        head = await find_head(self._context, stream_ids[0])
        return [] if head is None else [unreadable_stream(stream_ids[0], head.version)]

    async def _latest(
        self, scope: Scope, needed: Mapping[str, Container[str]], stream_ids: Sequence[str], *, indexed: bool
    ) -> list[LatestStream]:
        """Read the latest values from the newest events, and if `indexed` also from all older ones."""
        context = self._context
        selection = EventFilter(system=scope.system)
        async with self._limiter.take():
            tail = [row for each in stream_ids for row in context.memory.matching_in_stream(selection, each)]
            stored = partial(_stored_view, context, scope)
            view = stored()._replace(tail=tail)
            if indexed:
                indexes = await self._summaries.fields(stored, stream_ids)
            else:
                indexes = dict.fromkeys(stream_ids, Indexed(FieldIndex(), 0, is_complete=False))
            return await context.reader.run(context.queries.latest, view, stream_ids, indexes, needed)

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


async def calendar(every: str | None, zone: str | None) -> Every | None:
    """Return the intervals that the parameters `every` and `zone` of a series name. Raises InvalidRequest."""
    if every is None:
        if zone is not None:
            raise InvalidRequest(
                "a zone applies only to intervals of the calendar: add every, such as 1d", pointer="zone"
            )
        return None
    return parse_every(every, UTC if zone is None else await asyncio.to_thread(parse_zone, zone, "zone"))


def check_series(query: SeriesQuery) -> None:
    """Raise InvalidRequest for a query that can be refused without reading anything."""
    if query.increase and query.fields.states:
        raise InvalidRequest("states do not grow: leave out `increase` or `states`", pointer="increase")
    if query.every is not None and query.since_us is not None and query.until_us is not None:
        query.every.check(query.span(ALWAYS))


def _stored_view(context: StoreContext, scope: Scope) -> ScanView:
    """Return a view without the rows that are only in memory."""
    return ScanView(
        scope, context.memory.base, dict(context.memory.hidden()), [], context.memory.pending_roll_ups()
    )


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
    return ScanView(scope, memory.base, dict(memory.hidden()), rows, memory.pending_roll_ups())
