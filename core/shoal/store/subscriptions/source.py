"""Reads a subscription's events: first from the database, then from memory, then as they are appended.

A single cursor covers all three sources, so no event is missed or repeated. Events are read on demand, so a backlog
does not fill memory.
"""

# A selector has parts that indexes can evaluate (`stream_id` and `selection`), and may have a `residual` test for the
# rest. Its `routes` are the keys, such as a tag, under which the `WakeupIndex` passes new rows to `receive`.
#
# The rows of deleted events can still be read until SQLite has committed the deletion. Meanwhile memory *hides* them,
# so the reads here filter their rows through it.

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from itertools import islice
from typing import Any

from shoal.model.delivery.selectors import Selector
from shoal.model.machine.sizes import row_bytes
from shoal.model.rows import POSITION, VERSION, Row
from shoal.store.common.ports import Bounds, Queries
from shoal.store.pipeline.context import StoreContext
from shoal.store.state.wakeup_index import WakeupIndex

AHEAD_ROWS = 64
"""The minimum number of rows to read ahead, so that pulling single events does not cause a read for each event."""
AHEAD_BYTES = 256 * 1024
RECEIVED_ROWS = 256
TAIL_ROWS = 1_000
RESIDUAL_ROWS = 1_000
"""How many rows are read at once if the selector must inspect payloads to find the matches."""


class EventCursor:
    """A cursor over the events that match a selector, in position order, starting after position `after`."""

    def __init__(self, context: StoreContext, wakeups: WakeupIndex, selector: Selector, after: int) -> None:
        self._context = context
        self._wakeups = wakeups
        self._selector = selector
        self._reached = after
        """Each matching event up to this position was returned, or is in `_ahead`."""
        self._ahead: deque[Row] = deque()
        self._deletes = context.memory.deletes
        """The store's count of deletions when the buffer was filled."""
        self._received: list[Row] | None = None
        """The events that were appended while the cursor listened. It is None while the cursor reads instead."""
        self._received_bytes = 0
        self._missed_after: int | None = None
        """The position of the last received event, once `_received` has overflowed."""
        self._wake: Callable[[], None] = _ignore

    @property
    def scanned(self) -> int:
        """The position up to which every matching event has been returned."""
        return self._ahead[0][POSITION] - 1 if self._ahead else self._reached

    @property
    def at_head(self) -> bool:
        """Whether the source has returned every matching event that the store has so far."""
        return not self._ahead and self._reached >= self._context.memory.state.position

    @property
    def listening(self) -> bool:
        """Whether this event source is waiting for new events, and has not received a matching one yet."""
        return self._received is not None and not self._received

    async def next(self, count: int) -> list[Row]:
        """Return up to `count` further matching rows, or [] if there are none yet. Raises Timeout, ShuttingDown."""
        rows = await self.peek(count)
        self.advance(len(rows))
        return rows

    async def peek(self, count: int) -> list[Row]:
        """Return the rows that `next` would return, but stay before them."""
        await self.fill(count)
        return list(islice(self._ahead, count))

    def advance(self, count: int) -> None:
        """Move past the first `count` rows of the last `peek`."""
        if count == len(self._ahead):
            self._ahead.clear()
        else:
            for _ in range(count):
                self._ahead.popleft()

    @property
    def is_outdated(self) -> bool:
        """Whether buffered events may have been removed since the buffer was filled."""
        return self._context.memory.any_deleted(self._ahead, self._deletes)

    async def fill(self, count: int) -> None:
        """Read ahead, unless rows are already buffered. Do not call this while `next` is running."""
        memory = self._context.memory
        self.stop_listening()
        if self.is_outdated:
            self._reached = self.scanned
            self._ahead.clear()
        while not self._ahead and self._reached < memory.state.position:
            self._deletes = memory.deletes
            # The database has the events up to `memory.base`, and memory has the later ones.
            if self._reached < memory.base:
                await self._read(count)
            else:
                self._read_tail(count)
                if not self._ahead:
                    await asyncio.sleep(0)

    async def fill_beyond(self, count: int) -> None:
        """Like `fill`, but read once more if the buffer does not show what follows `count` rows."""
        had_rows = bool(self._ahead)
        await self.fill(count)
        if had_rows and len(self._ahead) <= count and self._reached < self._context.memory.base:
            await self._read(count)

    def _read_tail(self, count: int) -> None:
        memory = self._context.memory
        selector = self._selector
        high = memory.tail.end_of_step(self._reached, max(count, TAIL_ROWS), memory.state.position)
        if selector.stream_id is None:
            rows = memory.tail.candidates(selector.selection, self._reached + 1, high, backward=False)
        else:
            rows = memory.tail.of_stream_within(selector.stream_id, self._reached + 1, high)
        size = 0
        for row in rows:
            if selector.matches(row) and not memory.hides(row):
                self._ahead.append(row)
                size += row_bytes(row)
                if len(self._ahead) >= max(count, AHEAD_ROWS) or size > AHEAD_BYTES:
                    high = row[POSITION]
                    break
        self._reached = high

    async def _read(self, count: int) -> None:
        context = self._context
        selector = self._selector
        high = context.memory.base
        # This filter drops the rows that are hidden now. It must be taken before the read: if SQLite commits a deletion
        # meanwhile, memory stops hiding its rows, although the read may still return them.
        readable = context.memory.readable_now()
        limit = max(count, AHEAD_ROWS) if selector.residual is None else RESIDUAL_ROWS
        # With `until_damage`, the events before a damaged place are still delivered, and only the next read fails.
        bounds = Bounds(
            self._reached + 1, high, "forward", limit, max(AHEAD_BYTES, count * 1024), until_damage=True
        )
        rows, reached = await context.reader.run(matching_rows, context.queries, selector, bounds)
        self._ahead.extend(readable(rows))
        self._reached = reached

    # -- waiting for new events ------------------------------------------------------------------

    def listen_if_caught_up(self, wake: Callable[[], None]) -> None:
        """If the source has returned all stored events, call `wake` when the next matching event is appended."""
        if self._received is not None or not self.at_head:
            return
        self._received = []
        self._received_bytes = 0
        self._missed_after = None
        self._deletes = self._context.memory.deletes
        self._wake = wake
        self._wakeups.join(self._selector.routes, self)

    def receive(self, row: Row) -> None:
        """Buffer a new row if the subscription selects it. Wake the dispatcher if the buffer was empty."""
        received = self._received
        if received is None or self._missed_after is not None:
            return
        # A row is offered once for each route that it has, such as two of the selected tags.
        if (received and received[-1][POSITION] == row[POSITION]) or not self._selector.matches(row):
            return
        if len(received) >= RECEIVED_ROWS or self._received_bytes > AHEAD_BYTES:
            # The buffer is full. This row and all later rows will be read from the store instead.
            self._missed_after = received[-1][POSITION]
            return
        received.append(row)
        self._received_bytes += row_bytes(row)
        if len(received) == 1:
            self._wake()

    def stop_listening(self) -> None:
        """Stop receiving new events as they are appended, and go back to reading them from the store.

        Events that were already received are still returned first.
        """
        if self._received is None:
            return
        self._wakeups.leave(self._selector.routes, self)
        self._ahead.extend(self._received)
        self._reached = (
            self._context.memory.state.position if self._missed_after is None else self._missed_after
        )
        self._received = None
        self._wake = _ignore

    def close(self) -> None:
        """Stop listening for new events."""
        if self._received is not None:
            self._wakeups.leave(self._selector.routes, self)
            self._received = None


def _ignore() -> None:
    """The default for `_wake`."""


def matching_rows(
    connection: Any, queries: Queries, selector: Selector, bounds: Bounds
) -> tuple[list[Row], int]:
    """Return the matching rows within `bounds`, and the position up to which all rows were searched."""
    if selector.stream_id is not None:
        rows, reached = _matching_of_stream(queries, selector.stream_id, bounds, connection)
    else:
        rows, reached = queries.event_rows(connection, selector.selection, bounds)
    if selector.residual is not None:
        rows = list(filter(selector.residual, rows))
    return rows, reached


def _matching_of_stream(
    queries: Queries, stream_id: str, bounds: Bounds, connection: Any
) -> tuple[list[Row], int]:
    head = queries.head(connection, stream_id)
    if head is None or not head.live:
        return [], bounds.high
    # The bounds are positions, but a stream is read by versions. So find the first version to read, and drop the rows
    # beyond `bounds.high` afterwards.
    version = queries.version_after(connection, stream_id, bounds.low - 1)
    low = max(version or 0, head.visible_from)
    rows = queries.stream_rows(connection, stream_id, low, head.version, bounds)
    within = [row for row in rows if row[POSITION] <= bounds.high]
    # The search is complete if it has passed `bounds.high` or reached the stream's last event.
    may_have_more = len(within) == len(rows) and rows and rows[-1][VERSION] < head.version
    return within, rows[-1][POSITION] if may_have_more else bounds.high
