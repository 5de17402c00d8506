"""Reads over all streams in the order of positions. SQLite has positions up to `base`, and memory has the rest."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from functools import partial
from typing import Any, Literal

from shoal.base.ids import pack
from shoal.errors import Ambiguous, NotFound
from shoal.model.machine import payload
from shoal.model.machine.sizes import row_bytes
from shoal.model.reads.query import batch, check_filter, query_filter, scope_of, tags_filter, types_filter
from shoal.model.rows import Row
from shoal.store.common.checks import check_range, is_backward, page_size
from shoal.store.common.pages import follow, following, take
from shoal.store.common.ports import Bounds
from shoal.store.common.time_bounds import check_bounds
from shoal.store.pipeline.context import StoreContext
from shoal.store.state.memory import StoreMemory
from shoal.store.streams.stream_reads import TAIL_BYTES, TAIL_PAGE
from shoal.types import (
    DEFAULT_COUNT,
    MAX_VERSION,
    Consistency,
    Direction,
    Event,
    EventFilter,
    EventsPage,
    Moment,
    Query,
)


class StoreReads:
    """The part of shoal.store.api.Streams that reads over all streams."""

    _context: StoreContext

    async def read_all(
        self,
        after: int | None = None,
        count: int | None = DEFAULT_COUNT,
        direction: Direction = "forward",
        *,
        since: Moment | None = None,
        until: Moment | None = None,
        consistency: Consistency | None = None,
    ) -> list[Event]:
        """See shoal.store.api.Streams."""
        await self._context.read_barrier(consistency)
        return await self._read_up_to(EventFilter(since=since, until=until), after, count, direction)

    async def read_by_event_types(
        self,
        types: Sequence[str],
        count: int | Mapping[str, Any] | None = DEFAULT_COUNT,
        after: int | None = None,
        *,
        since: Moment | None = None,
        until: Moment | None = None,
        consistency: Consistency | None = None,
    ) -> list[Event]:
        """See shoal.store.api.Streams."""
        await self._context.read_barrier(consistency)
        return await self._read_up_to(types_filter(types, since, until), *batch(count, after), "forward")

    async def read_by_tags(
        self,
        tags: Sequence[str],
        match: Literal["any", "all"] = "any",
        count: int | None = DEFAULT_COUNT,
        after: int | None = None,
        *,
        since: Moment | None = None,
        until: Moment | None = None,
        consistency: Consistency | None = None,
    ) -> list[Event]:
        """See shoal.store.api.Streams."""
        await self._context.read_barrier(consistency)
        return await self._read_up_to(tags_filter(tags, match, since, until), after, count, "forward")

    async def query(
        self,
        query: Query,
        after: int | None = None,
        count: int = 100,
        *,
        since: Moment | None = None,
        until: Moment | None = None,
        consistency: Consistency | None = None,
        history: str | None = None,
    ) -> EventsPage:
        """See shoal.store.api.Streams."""
        selection = query_filter(query, since, until)
        return await self.read_events(selection, after, count, consistency=consistency, history=history)

    async def _read_up_to(
        self, selection: EventFilter, after: int | None, count: int | None, direction: Direction
    ) -> list[Event]:
        async def read(at: int | None, left: int) -> tuple[list[Event], int | None]:
            page = await self.read_events(selection, at, left, direction, consistency="local")
            return page.events, following(page, direction)

        return await follow(read, after, count)

    async def read_events(
        self,
        selection: EventFilter,
        after: int | None = None,
        count: int = 100,
        direction: Direction = "forward",
        *,
        consistency: Consistency | None = None,
        history: str | None = None,
    ) -> EventsPage:
        """See shoal.store.api.Streams."""
        context = self._context
        selection = check_filter(selection, context.limits)
        count = page_size("limit", count, context.limits)
        if after is not None:
            check_range("after", after, 0, MAX_VERSION)
        backward = is_backward(direction)
        bounds = {"since": selection.since, "until": selection.until}
        await check_bounds(self, bounds, consistency, scope_of(selection))
        if history:
            await context.require_history(history)
        if after is not None:
            await context.require_reached(after - 1 if backward else after, "after")
        if backward:
            return await context.read_consistently(
                consistency, partial(self._read_backward, selection, after, count)
            )
        return await context.read_consistently(
            consistency, partial(self._read_forward, selection, after or 0, count, context.limits.page_bytes)
        )

    async def _read_forward(
        self, selection: EventFilter, after: int, count: int, page_bytes: int
    ) -> EventsPage:
        context = self._context
        memory = context.memory
        head, base, deletes = memory.state.position, memory.base, memory.deletes
        in_tail = memory.matching(selection, max(after, base) + 1, head, count, backward=False)
        stored, through = list[Row](), base
        if after < base:
            readable = memory.readable_now()
            bounds = Bounds(after + 1, base, "forward", count, page_bytes)
            stored, through = await context.reader.run(context.queries.event_rows, selection, bounds)
            stored = readable(stored)
        if through < base:
            page, reached = stored, through
        else:
            page, full = take(stored + in_tail[: count - len(stored)], page_bytes)
            reached = page[-1][2] if full or len(page) >= count else head
        rows = _still_readable(memory, page, deletes)
        return EventsPage([Event.of_row(row) for row in rows], head, max(reached, after))

    async def _read_backward(self, selection: EventFilter, after: int | None, count: int) -> EventsPage:
        context = self._context
        memory = context.memory
        head, base, deletes = memory.state.position, memory.base, memory.deletes
        high = head if after is None else min(after - 1, head)
        in_tail = memory.matching(selection, base + 1, high, count, backward=True)
        page, full = take(in_tail, context.limits.page_bytes)
        reached = 1
        if full or len(page) >= count:
            reached = page[-1][2]
        elif min(high, base) >= 1:
            readable = memory.readable_now()
            left_bytes = context.limits.page_bytes - sum(map(row_bytes, page))
            bounds = Bounds(1, min(high, base), "backward", count - len(page), left_bytes)
            stored, reached = await context.reader.run(context.queries.event_rows, selection, bounds)
            page = page + readable(stored)
        rows = _still_readable(memory, page, deletes)
        return EventsPage([Event.of_row(row) for row in rows], head, reached)

    async def find_event(
        self,
        event_id: str,
        stream_id: str | None = None,
        *,
        consistency: Consistency | None = None,
        patterns: tuple[str, ...] = (),
    ) -> Event:
        """See shoal.store.api.Streams. With `patterns`, only streams that match one of them are searched."""
        context = self._context
        payload.check_event_id(event_id, context.limits)
        if stream_id is not None:
            payload.check_stream_id(stream_id, context.limits)
        find = partial(
            context.read_applied, context.queries.events_of_id, pack(event_id), stream_id, patterns
        )
        rows = await context.read_consistently(consistency, find)
        if not rows:
            raise NotFound(f"no event has the id {event_id!r}", event_id=event_id)
        if len(rows) > 1:
            candidates = [{"stream_id": row[0], "version": row[1]} for row in rows]
            raise Ambiguous(
                f"{len(rows)} streams hold an event {event_id!r}; name one with stream=",
                candidates=candidates,
            )
        return Event.of_row(rows[0])

    async def events_with_ids(self, event_ids: Sequence[str]) -> list[Event]:
        """The readable events of all streams that have one of these ids, as far as this node has decided."""
        find = self._context.queries.events_of_id
        rows = await self._context.read_applied(
            lambda connection: [row for each in event_ids for row in find(connection, pack(each), None)]
        )
        return [Event.of_row(row) for row in rows]

    async def _tail_all(
        self, selection: EventFilter, at: int
    ) -> AsyncIterator[tuple[list[Event], int | None]]:
        """Yield pages without end.

        At the head of the store, its position is yielded too, and the caller waits for more.
        """
        limits = self._context.limits
        count, page_bytes = min(TAIL_PAGE, limits.page_events), min(TAIL_BYTES, limits.page_bytes)
        while True:
            page = await self._read_forward(selection, at, count, page_bytes)
            at = max(at, page.next)
            yield page.events, max(at, page.head) if at >= page.head else None


def _still_readable(memory: StoreMemory, rows: list[Row], deletes: int) -> list[Row]:
    """Remove the rows of streams that were deleted while SQLite was read. Their rows in memory were taken before."""
    if memory.deletes == deletes:
        return rows
    return [row for row in rows if memory.is_readable(row[0], row[1], memory.deletes)]
