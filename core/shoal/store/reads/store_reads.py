"""Reads across all streams in position order, combining SQLite with the newer events in memory."""

# SQLite learns of deletes late, so its rows are filtered twice. `memory.readable_now` covers the deletes that SQLite
# had not committed when the query began. `_still_readable` covers those during the query, which the counter
# `memory.deletes` reveals.
#
# A page's `next` (here `reached`) is the last position that was examined, whether or not it matched. With
# `until_damage`, a page ends before a damaged event, and the read fails only if that event comes first.

from __future__ import annotations

from msgspec.structs import replace

from shoal.model.machine.sizes import row_bytes
from shoal.model.rows import POSITION, STREAM_ID, VERSION, Row
from shoal.store.common.pages import take
from shoal.store.common.ports import Bounds
from shoal.store.pipeline.context import StoreContext
from shoal.store.reads.gaps import removals, removed_after
from shoal.store.state.memory import StoreMemory
from shoal.types import Event, EventFilter, EventsPage


async def read_forward(
    context: StoreContext,
    selection: EventFilter,
    after: int,
    count: int,
    page_bytes: int,
    *,
    until_damage: bool = False,
) -> EventsPage:
    """A page of the selected events after position `after`, in ascending order."""
    memory = context.memory
    head = memory.state.position
    base = memory.base
    deletes = memory.deletes
    # SQLite has the events up to position `base`. The later ones are taken from memory before the query is awaited,
    # because a commit meanwhile could drop them there.
    in_tail = memory.matching(selection, max(after, base) + 1, head, count, backward=False)
    stored: list[Row] = []
    scanned_through = base
    if after < base:
        readable = memory.readable_now()
        bounds = Bounds(after + 1, base, "forward", count, page_bytes, until_damage)
        stored, scanned_through = await context.reader.run(context.queries.event_rows, selection, bounds)
        stored = readable(stored)
    # If the query stopped before `base`, adding the events from memory would skip those in between.
    if scanned_through < base:
        page = stored
        reached = scanned_through
    else:
        page, full = take(stored + in_tail[: count - len(stored)], page_bytes)
        reached = page[-1][POSITION] if full or len(page) >= count else head
    rows = _still_readable(memory, page, deletes)
    return EventsPage(Event.list_of(rows), head, max(reached, after))


async def read_page(
    context: StoreContext,
    selection: EventFilter,
    after: int | None,
    count: int,
    accepted: int,
    *,
    backward: bool,
) -> EventsPage:
    """Read a page, and say whether selected events were removed, apart from the `accepted` removals."""
    if backward:
        page = await read_backward(context, selection, after, count)
    else:
        page = await read_forward(context, selection, after or 0, count, context.limits.page_bytes)
    if backward and after is not None and after <= page.next:
        return page
    now = removals(context.memory)
    last = await removed_after(context, selection, page.next - 1 if backward else after or 0, accepted)
    return replace(page, removed_through=last, removals=now) if last else page


async def read_backward(
    context: StoreContext, selection: EventFilter, after: int | None, count: int
) -> EventsPage:
    """Return a page of the selected events in descending order of position.

    The page starts just below position `after`, or at the end of the store if `after` is None.
    """
    memory = context.memory
    head = memory.state.position
    base = memory.base
    deletes = memory.deletes
    high = head if after is None else min(after - 1, head)
    in_tail = memory.matching(selection, base + 1, high, count, backward=True)
    page, full = take(in_tail, context.limits.page_bytes)
    reached = 1
    if full or len(page) >= count:
        reached = page[-1][POSITION]
    elif min(high, base) >= 1:
        readable = memory.readable_now()
        left_bytes = context.limits.page_bytes - sum(map(row_bytes, page))
        bounds = Bounds(1, min(high, base), "backward", count - len(page), left_bytes)
        stored, reached = await context.reader.run(context.queries.event_rows, selection, bounds)
        page = page + readable(stored)
    rows = _still_readable(memory, page, deletes)
    return EventsPage(Event.list_of(rows), head, reached)


def _still_readable(memory: StoreMemory, rows: list[Row], deletes: int) -> list[Row]:
    """Drop the rows whose streams were deleted while the SQLite query ran. This includes rows read from memory."""
    if memory.deletes == deletes:
        return rows
    return [row for row in rows if memory.is_readable(row[STREAM_ID], row[VERSION], memory.deletes)]
