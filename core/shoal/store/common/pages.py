"""Helpers for paged reads. A page is limited in bytes as well as in events, so that it fits in a board's memory."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import aclosing
from typing import Any, Final, TypeVar

from shoal.errors import InvalidRequest
from shoal.model.machine.sizes import row_bytes
from shoal.model.rows import Row
from shoal.store.common.spans import one_history
from shoal.store.common.tails import Batch, BatchedTail
from shoal.types import CaughtUp, DefaultCount, Direction, Event, EventsPage

T = TypeVar("T")
Cursor = TypeVar("Cursor")

PAGE_OF_ALL: Final = 10_000
"""The page size for reading everything."""
DEFAULT_BYTES: Final = 32 * 1024 * 1024
"""How much data and metadata a read without a count returns at most."""


async def follow(
    read: Callable[[Cursor, int], Awaitable[tuple[list[T], Cursor | None]]],
    start: Cursor,
    count: int | None,
    size: Callable[[T], int] = lambda _: 0,
) -> list[T]:
    """Read pages until `count` items are collected, or all items if `count` is None.

    `read(cursor, count)` returns a page, which may be short, and the next cursor, which is None at the end. If `count`
    is a DefaultCount, return all items, or raise InvalidRequest if they are more than that, or have too large a `size`.
    """
    is_default = isinstance(count, DefaultCount)
    # One further item shows that there are too many.
    most = count + 1 if isinstance(count, DefaultCount) else count
    found: list[T] = []
    found_bytes = 0
    cursor = start
    # All pages must come from one history, because a cursor may mean other events after a remote store is restored.
    with one_history():
        while True:
            # The first page gets the caller's count as it is, because `read` checks its type.
            left = PAGE_OF_ALL if most is None else most - len(found) if found else most
            page, later = await read(cursor, left)
            found += page
            if is_default:
                found_bytes += sum(map(size, page))
                if len(found) == most or found_bytes > DEFAULT_BYTES:
                    raise _too_much(
                        f"{count:,} events" if len(found) == most else f"{DEFAULT_BYTES >> 20} MiB"
                    )
            # A cursor that does not advance would never end the loop.
            if later is None or later == cursor or (most is not None and len(found) >= most):
                return found
            cursor = later


def _too_much(limit: str) -> InvalidRequest:
    return InvalidRequest(
        f"the read has no count, and its result exceeds {limit}: pass the count that you want, or count=None to read "
        "all (in shoal.gateway, batch_size)",
        pointer="count",
    )


def event_bytes(event: Event) -> int:
    """Return the size of an event's data and metadata."""
    return len(event.data_raw) + len(event.metadata_raw or b"")


def wants_all(count: int | None) -> bool:
    """Return whether a read with this count asks for everything."""
    return count is None or isinstance(count, DefaultCount)


async def first_survivor(read: Callable[[int], Awaitable[list[Event]]]) -> Event | None:
    """Return the first event of a read that is not a placeholder. `read(count)` returns the read's first events.

    This serves searches by time, which get every placeholder although its time is unknown.
    """
    count = 1
    while True:
        events = await read(count)
        found = next((event for event in events if not event.lost), None)
        if found is not None or len(events) < count:
            return found
        count *= 2


def following(page: EventsPage, direction: Direction) -> int | None:
    """Return the `after` argument for the page that follows `page`, or None if `page` is the last."""
    done = page.next <= 1 if direction == "backward" else page.next >= page.head
    return None if done else page.next


def events_of(pages: AsyncGenerator[tuple[list[Event], int | None], None]) -> BatchedTail:
    """Yield each event in `pages`. Yield CaughtUp once, after the first page that reaches the end of the store."""

    async def batches() -> AsyncGenerator[Batch, None]:
        caught_up = False
        async with aclosing(pages):
            async for page, head in pages:
                if head is not None and not caught_up:
                    caught_up = True
                    yield [*page, CaughtUp(head)]
                elif page:
                    yield page

    return BatchedTail(batches())


def take(rows: Iterable[Any], max_bytes: int) -> tuple[list[Row], bool]:
    """Take rows up to and including the one that exceeds `max_bytes`. Also return whether the limit was exceeded."""
    taken: list[Row] = []
    size = 0
    for row in rows:
        taken.append(row)
        size += row_bytes(row)
        if size > max_bytes:
            return taken, True
    return taken, False
