"""Follows the store or one stream without end: reads page after page, and sleeps whenever it has caught up."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import partial
from typing import NamedTuple

from shoal.errors import StreamNotFound
from shoal.model.delivery.selectors import filter_selector, routes_of, stream_selector
from shoal.model.reads.query import compile_within_stream
from shoal.model.time.timestamps import ALWAYS, Span
from shoal.store.pipeline.context import StoreContext
from shoal.store.reads.gaps import GapWatch
from shoal.store.reads.store_reads import read_forward
from shoal.store.reads.stream_reads import read_page, read_page_within
from shoal.store.state.sleeping_tails import Changes, Interest
from shoal.types import MAX_VERSION, Event, EventFilter

TAIL_PAGE = 500
TAIL_BYTES = 256 * 1024


class _Page(NamedTuple):
    """Some events, and the position up to which the search is complete. The `last` page has reached the store's end."""

    events: list[Event]
    reached: int
    last: bool


async def tail_pages(
    context: StoreContext,
    selection: EventFilter,
    after: int,
    stream_id: str | None,
    when: Span,
    gaps: GapWatch | None,
) -> AsyncGenerator[tuple[list[Event], int | None], None]:
    """Yield the selected events after a position as (events, head). `head` is None while more pages remain."""
    count = min(TAIL_PAGE, context.limits.page_events)
    page_bytes = min(TAIL_BYTES, context.limits.page_bytes)
    read: Callable[[int, int, int], Awaitable[_Page]]
    if stream_id is None:
        read = partial(_page_of_store, context, selection)
        interest = Interest(filter_selector(selection).matches, routes_of(selection))
    else:
        read = await _pages_of_stream(context, selection, stream_id, after, when)
        selector = stream_selector(stream_id)
        interest = Interest(selector.matches, (selector.routes,))
    # `after` is the position up to which gaps have been looked for, and `at` the one up to which events have.
    at = after
    while True:
        changes = Changes.of(context.memory)
        events, at, last = await read(at, count, page_bytes)
        if gaps is not None and (events or last):
            await gaps.check(context, selection, after, stream_id)
            after = at
        yield events, at if last else None
        if last:
            checked = MAX_VERSION if gaps is None else gaps.checked[0]
            passed = await context.tails.sleep(context.memory, changes, interest, stream_id, checked)
            after = at = max(at, passed)


async def _page_of_store(
    context: StoreContext, selection: EventFilter, at: int, count: int, page_bytes: int
) -> _Page:
    page = await read_forward(context, selection, at, count, page_bytes, until_damage=True)
    return _Page(page.events, page.next, page.next >= page.head)


async def _pages_of_stream(
    context: StoreContext, selection: EventFilter, stream_id: str, after: int, when: Span
) -> Callable[[int, int, int], Awaitable[_Page]]:
    """Return a function that reads the stream's next page. It continues by version, which the stream's index has."""
    # This is None if SQLite does not know the stream yet, which is then read from its beginning.
    version = await context.reader.run(context.queries.version_after, stream_id, after)
    read = read_page if when == ALWAYS else partial(read_page_within, when=when)
    matches = compile_within_stream(selection)

    async def next_page(at: int, count: int, page_bytes: int) -> _Page:
        nonlocal version
        head = context.memory.state.position
        try:
            page = await read(
                context, stream_id, version, count, page_bytes, backward=False, until_damage=True
            )
        # Keep waiting, because the stream may be created later. A hard delete raises StreamTombstoned instead, which
        # ends the tail.
        except StreamNotFound:
            return _Page([], head, last=True)
        # The placeholder of a lost event always passes, because that event might have matched.
        events = [
            event
            for event in page.events
            if event.position > after
            and (matches is None or event.lost or matches(stream_id, event.event_type, event.tags))
        ]
        version = max(version or 0, page.version + 1) if page.next is None else page.next
        last = page.next is None
        return _Page(events, max(head if last else at, events[-1].position if events else 0), last)

    return next_page
