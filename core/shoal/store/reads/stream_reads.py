"""Reads of one stream. Recent events come from memory, and older ones from SQLite.

A stream's `Head` has its first readable version (`visible_from`) and its last one (`version`). A read takes from it the
wanted versions, `low` to `high`, and divides them at `edge`. Versions up to that one come from SQLite, and later ones
from the *tail* in memory. The rows of the tail are taken before the query is awaited, because a commit may drop them
from memory meanwhile. A read is repeated if some of its versions are removed during the query (`_at_one_moment`).
"""

# `Head.begins_at` is the first readable version if the stream's oldest events were removed, and otherwise None. With
# `until_damage`, a page ends before a damaged event, and the read fails only if that event comes first.
#
# `memory.times_trimmed` counts the evictions from the cache of heads. A head from SQLite is cached only if the count
# has not changed during the query, because a newer head may have come and gone meanwhile.

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import TypeVar

from shoal.accel.filter import filter_by_wildcard
from shoal.model.encoding.names import SYSTEM_PREFIX
from shoal.model.machine.head import Head, require_live
from shoal.model.machine.sizes import row_bytes
from shoal.model.rows import VERSION, Row
from shoal.model.time.timestamps import Span, happened
from shoal.store.common.pages import take
from shoal.store.common.ports import Bounds
from shoal.store.pipeline.context import StoreContext
from shoal.store.state.memory import StoreMemory
from shoal.types import MAX_VERSION, Event, StreamPage

T = TypeVar("T")
PAYLOADS_PAGE = 1_000
"""How many payloads an aggregation reads at once. Processing them blocks the event loop for about a millisecond."""
"""The size limit for one page of `Streams.tail`. It is small because a node may serve hundreds of such calls."""


async def read_page(
    context: StoreContext,
    stream_id: str,
    start: int | None,
    count: int,
    page_bytes: int,
    *,
    backward: bool,
    until_damage: bool = False,
) -> StreamPage:
    """Return a page of a stream, combining rows from SQLite and from memory."""
    head, rows = await read_rows(
        context, stream_id, start, count, page_bytes, backward=backward, until_damage=until_damage
    )
    low, _ = head.versions_from(start, backward=backward)
    return _stream_page(stream_id, head, rows, low, backward=backward)


async def read_rows(
    context: StoreContext,
    stream_id: str,
    start: int | None,
    count: int,
    page_bytes: int,
    *,
    backward: bool,
    until_damage: bool = False,
) -> tuple[Head, list[Row]]:
    """Like `read_page`, but return the stream's head and the page's rows."""
    # A stream is read by versions, so the two positions are not used.
    bounds = Bounds(0, 0, "backward" if backward else "forward", count, page_bytes, until_damage)
    memory = context.memory
    # A stream that is not in memory has all its events in SQLite, and one job reads them with the head.
    if stream_id not in memory.heads:
        times_trimmed = memory.times_trimmed
        rows, stored_head = await context.reader.run(context.queries.head_and_rows, stream_id, start, bounds)
        memory.cache_head_from_read(stream_id, stored_head, times_trimmed)
        # The rows are of no use if the stream has changed meanwhile.
        if context.memory.heads.get(stream_id, stored_head) == stored_head:
            return require_live(stream_id, stored_head), rows

    async def read(head: Head, low: int, high: int) -> list[Row]:
        edge = _last_stored(memory, stream_id, head)
        in_tail = memory.tail.of_stream(stream_id, max(low, edge + 1), high, count, backward=backward)
        rows = in_tail
        # Ask SQLite if it has wanted versions, unless a backward read has already filled its page from memory.
        if low <= min(high, edge) and (not backward or len(in_tail) < count):
            left = bounds._replace(limit=count - len(in_tail)) if backward else bounds
            stored = await context.reader.run(
                context.queries.stream_rows, stream_id, low, min(high, edge), left
            )
            rows = _join(stored, in_tail, edge - low + 1, count, backward=backward, last=min(high, edge))
        # Apply the byte limit again if rows from memory were added. The query has applied it only to its own rows.
        return take(rows, page_bytes)[0] if in_tail else rows

    return await _at_one_moment(context, stream_id, start, read, backward=backward)


async def _at_one_moment(
    context: StoreContext,
    stream_id: str,
    start: int | None,
    read: Callable[[Head, int, int], Awaitable[T]],
    *,
    backward: bool,
) -> tuple[Head, T]:
    """Return a stream's head, and what `read(head, low, high)` finds while all those versions are still readable.

    A query begins later than the head is taken, and SQLite may have dropped removed rows by then. With the earlier
    head, such a page would look complete.
    """
    while True:
        deletes = context.memory.deletes
        head = await live_head(context, stream_id)
        low, high = head.versions_from(start, backward=backward)
        found = await read(head, low, high)
        if context.memory.deletes == deletes or (await live_head(context, stream_id)).visible_from <= low:
            return head, found


async def read_page_within(
    context: StoreContext,
    stream_id: str,
    start: int | None,
    count: int,
    page_bytes: int,
    *,
    when: Span,
    backward: bool,
    until_damage: bool = False,
) -> StreamPage:
    """Like `read_page`, but return only events in the time range `when`.

    A page may have fewer events than requested even though more follow.
    """
    memory = context.memory

    async def read(head: Head, low: int, high: int) -> tuple[list[Row], int | None]:
        edge = _last_stored(memory, stream_id, head)
        candidates = memory.tail.of_stream(
            stream_id, max(low, edge + 1), high, MAX_VERSION, backward=backward
        )
        in_tail = [row for row in candidates if when.has(happened(row))]

        async def stored(limit: int, max_bytes: int) -> tuple[list[Row], int | None]:
            if low > min(high, edge):
                return [], None
            bounds = Bounds(
                0, memory.base, "backward" if backward else "forward", limit, max_bytes, until_damage
            )
            query = context.queries.stream_rows_within
            return await context.reader.run(query, stream_id, low, min(high, edge), bounds, when)

        # The second source is read only once the first is exhausted, which a `next_version` of None shows.
        next_version: int | None
        if backward:
            rows, full = take(in_tail[:count], page_bytes)
            next_version = rows[-1][VERSION] - 1 if full or len(rows) == count else None
            if next_version is None:
                more, next_version = await stored(count - len(rows), page_bytes - sum(map(row_bytes, rows)))
                rows += more
        else:
            rows, next_version = await stored(count, page_bytes)
            if next_version is None:
                rows, full = take(rows + in_tail[: count - len(rows)], page_bytes)
                next_version = rows[-1][VERSION] + 1 if full or len(rows) == count else None
        if next_version is not None and not low <= next_version <= high:
            next_version = None
        return rows, next_version

    head, (rows, next_version) = await _at_one_moment(context, stream_id, start, read, backward=backward)
    return StreamPage(stream_id, head.version, Event.list_of(rows), next_version, head.begins_at)


async def read_payloads(
    context: StoreContext, stream_id: str, start: int | None, last: int, when: Span | None, *, backward: bool
) -> tuple[list[bytes], int | None] | None:
    """Return one page of a stream's JSON payloads, and the next version to read.

    A forward page does not go beyond version `last`. The payloads are in reading order (see `Queries.joined_payloads`).
    Returns None if the caller must use `read_page` instead, for example because the events are still in memory or were
    removed.
    """
    head = await live_head(context, stream_id)
    low, high = head.versions_from(start, backward=backward)
    edge = _last_stored(context.memory, stream_id, head)
    # This is the fast path of aggregates. An aggregate that needs removed events must fail, but bare payloads would
    # not show that any are missing. Such a read is therefore left to `read_page`.
    if backward:
        can_serve = head.begins_at is None and high <= edge
        low = max(low, high - PAYLOADS_PAGE + 1)
        next_version = low - 1 if low > head.visible_from else None
    else:
        can_serve = head.begins_at is None if start is None else start == low
        high = min(high, last, edge, low + PAYLOADS_PAGE - 1)
        next_version = high + 1
    if not can_serve or low > high:
        return None
    payloads = await context.reader.run(context.queries.joined_payloads, stream_id, low, high, when)
    return None if payloads is None else (payloads[::-1] if backward else payloads, next_version)


async def live_head(context: StoreContext, stream_id: str) -> Head:
    """The head of a stream that has readable events. Raises StreamNotFound, StreamTombstoned."""
    return require_live(stream_id, await find_head(context, stream_id))


async def find_head(context: StoreContext, stream_id: str) -> Head | None:
    """Return the head of a stream, or None if the stream never existed. Tries memory first, then SQLite."""
    memory = context.memory
    if stream_id in memory.heads:
        return memory.heads[stream_id]
    times_trimmed = memory.times_trimmed
    stored_head: Head | None = await context.reader.run(context.queries.head, stream_id)
    memory.cache_head_from_read(stream_id, stored_head, times_trimmed)
    # Read `context.memory` again, because the store may have been dropped and recreated during the query.
    return context.memory.heads.get(stream_id, stored_head)


def _last_stored(memory: StoreMemory, stream_id: str, head: Head) -> int:
    """Return the stream's last version that must be read from SQLite. Later versions are in memory."""
    first = memory.tail.first_version(stream_id)
    return head.version if first is None else first - 1


def listed(
    names: Iterable[str], prefix: str, pattern: str | None, after: str | None, *, system: bool
) -> list[str]:
    """Return the stream ids that pass the same filters as `Queries.streams` applies in SQL."""
    hidden = "" if system or prefix.startswith(SYSTEM_PREFIX) else SYSTEM_PREFIX
    return [
        name
        for name in (names if pattern is None else filter_by_wildcard(names, pattern))
        if name.startswith(prefix)
        and (after is None or name > after)
        and not (hidden and name.startswith(hidden))
    ]


def _join(
    stored: list[Row], in_tail: list[Row], expected: int, count: int, *, backward: bool, last: int
) -> list[Row]:
    """Join the rows from SQLite and from memory, in reading order.

    In a forward read, the byte limit may stop the SQLite rows early. The rows from memory are then left out, to avoid a
    gap.

    `expected` is the number of wanted versions that SQLite has, and `last` is the highest of them.
    """
    if backward:
        return in_tail + stored
    cut_short = len(stored) < min(expected, count) and (not stored or stored[-1][VERSION] < last)
    return stored if cut_short else stored + in_tail[: count - len(stored)]


def _stream_page(stream_id: str, head: Head, rows: list[Row], low: int, *, backward: bool) -> StreamPage:
    next_version: int | None = None
    if rows:
        last_read = rows[-1][VERSION]
        next_version = last_read - 1 if backward else last_read + 1
        if not (low <= next_version <= head.version):
            next_version = None
    return StreamPage(stream_id, head.version, Event.list_of(rows), next_version, head.begins_at)
