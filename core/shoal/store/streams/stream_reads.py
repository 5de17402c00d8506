"""Reads of one stream. Versions before the first one in the tail come from SQLite, the others from memory."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from functools import partial
from operator import attrgetter

from shoal import telemetry
from shoal.base.wildcard import compile_wildcard
from shoal.errors import NotFound, StreamNotFound, StreamTombstoned
from shoal.model.machine import payload
from shoal.model.machine.head import Head
from shoal.model.machine.sizes import row_bytes
from shoal.model.rows import Row
from shoal.model.time.timestamps import ALWAYS, Span, between, happened
from shoal.store.by_time import ReadsByTime
from shoal.store.common.checks import check_range, is_backward, page_size
from shoal.store.common.pages import follow, take
from shoal.store.common.ports import Bounds
from shoal.store.common.time_bounds import ReadsEvents, check_bounds
from shoal.store.pipeline.context import StoreContext
from shoal.store.state.memory import StoreMemory
from shoal.types import (
    DEFAULT_COUNT,
    MAX_VERSION,
    NO_STREAM,
    Consistency,
    Direction,
    Event,
    Moment,
    StreamInfo,
    StreamPage,
    StreamsPage,
)

TAIL_PAGE = 500
TAIL_BYTES = 256 * 1024
"""The pages of a tail are small, because a board may serve hundreds of tails at once."""


class StreamReads(ReadsByTime, ReadsEvents):
    """The part of shoal.store.api.Streams that reads single streams, and lists them."""

    _context: StoreContext

    async def read(
        self,
        stream_id: str,
        start: int | None = None,
        count: int | None = DEFAULT_COUNT,
        direction: Direction = "forward",
        *,
        since: Moment | None = None,
        until: Moment | None = None,
        consistency: Consistency | None = None,
    ) -> list[Event]:
        """See shoal.store.api.Streams."""
        await self._context.read_barrier(consistency)

        async def read(at: int | None, left: int) -> tuple[list[Event], int | None]:
            page = await self.read_page(
                stream_id, at, left, direction, since=since, until=until, consistency="local"
            )
            return page.events, page.next

        return await follow(read, start, count)

    async def read_page(
        self,
        stream_id: str,
        start: int | None = None,
        count: int = 100,
        direction: Direction = "forward",
        *,
        since: Moment | None = None,
        until: Moment | None = None,
        consistency: Consistency | None = None,
    ) -> StreamPage:
        """See shoal.store.api.Streams."""
        context = self._context
        payload.check_stream_id(stream_id, context.limits)
        backward = is_backward(direction)
        if start is not None:
            check_range("from", start, 0, MAX_VERSION)
        count = page_size("limit", count, context.limits)
        when = between(since, until)
        asked = (stream_id, start, count, context.limits.page_bytes)
        read = partial(self._read_page, *asked, backward=backward)
        if when is not None:
            await check_bounds(self, {"since": since, "until": until}, consistency)
            read = partial(self._read_page_within, *asked, when=when, backward=backward)
        if not telemetry.enabled_any(telemetry.STREAM_READ):
            return await context.read_consistently(consistency, read)
        with telemetry.Span(
            telemetry.STREAM_READ_START,
            telemetry.STREAM_READ_STOP,
            None,
            {"store_id": context.name, "stream_id": stream_id},
            {"start_version": start, "count": count, "direction": direction},
        ) as span:
            page = await context.read_consistently(consistency, read)
            span.measurements["event_count"] = len(page.events)
        return page

    async def _read_page(
        self, stream_id: str, start: int | None, count: int, page_bytes: int, *, backward: bool
    ) -> StreamPage:
        """A page of a stream. Versions before the first one in the tail come from SQLite, the others from the tail."""
        context = self._context
        memory = context.memory
        head = await self.live_head(stream_id)
        low, high = _asked(head, start, backward=backward)
        edge = _last_stored(memory, stream_id, head)
        in_tail = memory.tail.of_stream(stream_id, max(low, edge + 1), high, count, backward=backward)
        rows = in_tail
        if low <= min(high, edge) and (not backward or len(in_tail) < count):
            bounds = Bounds(0, 0, "backward" if backward else "forward", count, page_bytes)
            if backward:
                bounds = bounds._replace(limit=count - len(in_tail))
            stored = await context.reader.run(
                context.queries.stream_rows, stream_id, low, min(high, edge), bounds
            )
            rows = _join(stored, in_tail, edge - low + 1, count, backward=backward, last=min(high, edge))
        if in_tail:  # otherwise SQLite has limited the page already
            rows, _ = take(rows, page_bytes)
        return _stream_page(stream_id, head, rows, low, backward=backward)

    async def _read_page_within(
        self, stream_id: str, start: int | None, count: int, page_bytes: int, *, when: Span, backward: bool
    ) -> StreamPage:
        """Read like `_read_page`, but only events within a span of time. A page may be short although more follow."""
        context = self._context
        memory = context.memory
        head = await self.live_head(stream_id)
        low, high = _asked(head, start, backward=backward)
        edge = _last_stored(memory, stream_id, head)
        candidates = memory.tail.of_stream(
            stream_id, max(low, edge + 1), high, MAX_VERSION, backward=backward
        )
        in_tail = [row for row in candidates if when.has(happened(row))]

        async def stored(limit: int, max_bytes: int) -> tuple[list[Row], int | None]:
            if low > min(high, edge):
                return [], None
            bounds = Bounds(0, memory.base, "backward" if backward else "forward", limit, max_bytes)
            query = context.queries.stream_rows_within
            return await context.reader.run(query, stream_id, low, min(high, edge), bounds, when)

        following: int | None
        if backward:
            rows, full = take(in_tail[:count], page_bytes)
            following = rows[-1][1] - 1 if full or len(rows) == count else None
            if following is None:
                more, following = await stored(count - len(rows), page_bytes - sum(map(row_bytes, rows)))
                rows += more
        else:
            rows, following = await stored(count, page_bytes)
            if following is None:
                rows, full = take(rows + in_tail[: count - len(rows)], page_bytes)
                following = rows[-1][1] + 1 if full or len(rows) == count else None
        if following is not None and not low <= following <= high:
            following = None
        return StreamPage(
            stream_id, head.version, [Event.of_row(row) for row in rows], following, head.begins_at
        )

    async def live_head(self, stream_id: str) -> Head:
        """The head of a stream that has readable events. Raises StreamNotFound, StreamTombstoned."""
        head = await self._head(stream_id)
        if head is not None and head.tombstoned:
            raise StreamTombstoned(stream_id)
        if head is None or not head.live:
            raise StreamNotFound(stream_id)
        return head

    async def is_tombstoned(self, stream_id: str) -> bool:
        """Whether the stream was deleted for ever, as far as this node has decided."""
        head = await self._head(stream_id)
        return head is not None and head.tombstoned

    async def _head(self, stream_id: str) -> Head | None:
        memory = self._context.memory
        return memory.head(stream_id) if memory.knows(stream_id) else await self._fetch_head(stream_id)

    async def _fetch_head(self, stream_id: str) -> Head | None:
        before = self._context.memory
        times_trimmed = before.times_trimmed
        found: Head | None = await self._context.reader.run(self._context.queries.head, stream_id)
        before.learn_from_read(stream_id, found, times_trimmed)
        memory = self._context.memory  # a new object if the store was dropped and created again meanwhile
        return memory.head(stream_id) if memory.knows(stream_id) else found

    async def read_event(
        self, stream_id: str, version: int, *, consistency: Consistency | None = None
    ) -> Event:
        """See shoal.store.api.Streams."""
        page = await self.read_page(stream_id, version, 1, consistency=consistency)
        if not page.events or page.events[0].version != version:
            raise NotFound(
                f"stream {stream_id!r} has no event {version}", stream_id=stream_id, version=version
            )
        return page.events[0]

    async def get_version(self, stream_id: str, *, consistency: Consistency | None = None) -> int:
        """See shoal.store.api.Streams."""
        context = self._context
        payload.check_stream_id(stream_id, context.limits)
        head = await context.read_consistently(
            consistency, partial(self._head, stream_id), in_memory=context.memory.knows(stream_id)
        )
        return NO_STREAM if head is None else head.actual

    async def had_event(self, stream_id: str, version: int) -> bool:
        """Whether the stream ever had an event with that version, even if it was deleted."""
        head = await self._head(stream_id)
        return head is not None and version <= head.version

    async def exists(self, stream_id: str, *, consistency: Consistency | None = None) -> bool:
        """See shoal.store.api.Streams."""
        return await self.get_version(stream_id, consistency=consistency) != NO_STREAM

    # -- listing and deleting --------------------------------------------------------------------

    async def list_streams(
        self,
        prefix: str = "",
        pattern: str | None = None,
        after: str | None = None,
        count: int | None = None,
        *,
        system: bool = False,
        consistency: Consistency | None = None,
    ) -> list[str]:
        """See shoal.store.api.Streams."""

        async def read(at: str | None, left: int) -> tuple[list[str], str | None]:
            page = await self.list_page(prefix, pattern, at, left, system=system, consistency=consistency)
            return [stream.stream_id for stream in page.streams], page.next

        return await follow(read, after, MAX_VERSION if count is None else count)

    async def list_page(
        self,
        prefix: str = "",
        pattern: str | None = None,
        after: str | None = None,
        count: int = 100,
        *,
        system: bool = False,
        consistency: Consistency | None = None,
    ) -> StreamsPage:
        """See shoal.store.api.Streams."""
        context = self._context
        count = page_size("limit", count, context.limits)
        for name, value in (("prefix", prefix or None), ("pattern", pattern), ("after", after)):
            if value is not None:
                payload.check_stream_id(value, context.limits, name)
        await context.read_barrier(consistency)
        changed = context.memory.changed_heads()
        limit = count + sum(not head.live for head in changed.values())  # deleted streams are removed below
        stored = await context.reader.run(context.queries.streams, prefix, pattern, after, limit, system)
        found = [stream for stream in stored if stream.stream_id not in changed]
        listed = _listed(prefix, pattern, after, system=system)
        found += [StreamInfo(n, head.version) for n, head in changed.items() if head.live and listed(n)]
        # The order of code points equals SQLite's order of UTF-8 bytes.
        found.sort(key=attrgetter("stream_id"))
        del found[count:]
        return StreamsPage(found, found[-1].stream_id if len(found) == count else None)

    async def _tail_stream(
        self, stream_id: str, at: int, when: Span
    ) -> AsyncIterator[tuple[list[Event], int | None]]:
        context = self._context
        found = await context.reader.run(context.queries.version_after, stream_id, at)
        version: int | None = found
        if version is None:
            version = context.memory.tail.first_version(stream_id)
        count = min(TAIL_PAGE, context.limits.page_events)
        page_bytes = min(TAIL_BYTES, context.limits.page_bytes)
        read = self._read_page if when == ALWAYS else partial(self._read_page_within, when=when)
        while True:
            head = context.memory.state.position
            try:
                page = await read(stream_id, version, count, page_bytes, backward=False)
            # The stream may be created again; after a hard delete, StreamTombstoned ends the tail.
            except StreamNotFound:
                yield [], head
                continue
            # In place, so that the caller frees the events by clearing the list.
            page.events[:] = [event for event in page.events if event.position > at]
            version = max(version or 0, page.version + 1) if page.next is None else page.next
            yield page.events, head if page.next is None else None


def _asked(head: Head, start: int | None, *, backward: bool) -> tuple[int, int]:
    """The first and the last version that a read from `start` may return."""
    low, high = head.visible_from, head.version
    if start is None:
        return low, high
    return (low, min(start, high)) if backward else (max(start, low), high)


def _last_stored(memory: StoreMemory, stream_id: str, head: Head) -> int:
    """The last version that must be read from SQLite."""
    first = memory.tail.first_version(stream_id)
    return head.version if first is None else first - 1


def _listed(prefix: str, pattern: str | None, after: str | None, *, system: bool) -> Callable[[str], bool]:
    """A test whether a stream in memory belongs in a list. It decides as `Queries.streams` does in SQL."""
    matches = None if pattern is None else compile_wildcard(pattern)
    hidden = "" if system or prefix.startswith(payload.SYSTEM_PREFIX) else payload.SYSTEM_PREFIX
    return lambda name: (
        name.startswith(prefix)
        and (after is None or name > after)
        and (matches is None or matches(name))
        and not (hidden and name.startswith(hidden))
    )


def _join(
    stored: list[Row], in_tail: list[Row], expected: int, count: int, *, backward: bool, last: int
) -> list[Row]:
    """Join the rows from SQLite and from the tail, unless SQLite's part was ended by the limit of bytes."""
    if backward:
        return in_tail + stored
    cut_short = len(stored) < min(expected, count) and (not stored or stored[-1][1] < last)
    return stored if cut_short else stored + in_tail[: count - len(stored)]


def _stream_page(stream_id: str, head: Head, rows: list[Row], low: int, *, backward: bool) -> StreamPage:
    following: int | None = None
    if rows:
        edge = rows[-1][1]
        following = edge - 1 if backward else edge + 1
        if not (low <= following <= head.version):
            following = None
    return StreamPage(stream_id, head.version, [Event.of_row(row) for row in rows], following, head.begins_at)
