"""Helpers for paged reads. A page is limited in bytes as well as in events, so that it fits in a board's memory."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import aclosing
from typing import Any, Final, TypeVar

from shoal.base.caller_warnings import warn_caller
from shoal.errors import TruncatedReadWarning
from shoal.model.machine.sizes import row_bytes
from shoal.model.rows import Row
from shoal.store.common.spans import one_history
from shoal.store.common.tails import Batch, BatchedTail
from shoal.types import CaughtUp, DefaultCount, Direction, Event, EventsPage

T = TypeVar("T")
Cursor = TypeVar("Cursor")

PAGE_OF_ALL: Final = 10_000
"""The page size for reading everything."""


async def follow(
    read: Callable[[Cursor, int], Awaitable[tuple[list[T], Cursor | None]]], start: Cursor, count: int | None
) -> list[T]:
    """Read pages until `count` items are collected, or all items if `count` is None.

    `read(cursor, count)` returns a page, which may be short, and the next cursor, which is None at the end. Issues a
    TruncatedReadWarning if `count` is a DefaultCount and more items exist.
    """
    # A `DefaultCount` is an int whose type marks it as a default, so the caller may not know that there is a limit.
    is_default = isinstance(count, DefaultCount)
    count = without_mark(count)
    # All pages must come from one history, because a cursor may mean other events after a remote store is restored.
    with one_history():
        found, cursor = await read(start, PAGE_OF_ALL if count is None else count)
        while cursor is not None and (count is None or len(found) < count):
            before = cursor
            more, cursor = await read(before, PAGE_OF_ALL if count is None else count - len(found))
            found += more
            if cursor == before:  # the cursor did not advance, so the loop would never end
                return found
        # A next-page cursor does not prove that more items match, so try to read one more item before warning.
        is_cut = is_default and cursor is not None and await follow(read, cursor, 1)
    if is_cut:
        warn_caller(
            TruncatedReadWarning(
                f"no count was given, so the read was truncated to {count} events: pass "
                "count=None (batch_size=None in shoal.gateway) to read all, or the number that you want"
            )
        )
    return found


def without_mark(argument: int | None) -> int | None:
    """Return a default argument as a plain number."""
    return int(argument) if isinstance(argument, DefaultCount) else argument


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
