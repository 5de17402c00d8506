"""Removes the beginning of a stream: finds the events to remove, measures them, and submits the commands."""

from __future__ import annotations

from typing import Final

from shoal.model.machine.commands import CutStream
from shoal.model.machine.head import Head
from shoal.model.machine.removed_positions import together
from shoal.model.time.timestamps import Span
from shoal.store.common.ports import Bounds, Removable
from shoal.store.pipeline.context import StoreContext
from shoal.store.streams.removals import (
    first_recent,
)
from shoal.store.streams.retention_holds import SCAN_LIMIT

NAMES_BYTES: Final = 256 * 1024
"""The maximum size of the event type and tag names in one `CutStream` command. A larger removal is split."""


async def first_retained(context: StoreContext, stream_id: str, head: Head, before_us: int) -> int | None:
    """Return the version of the stream's first event that happened at or after `before_us`, or None."""
    count = 1
    at: int | None = head.visible_from
    while at is not None:
        bounds = Bounds(0, context.memory.state.position, "forward", count, context.limits.page_bytes)
        rows, at = await context.read_applied(
            context.queries.stream_rows_within, stream_id, at, head.version, bounds, Span(before_us)
        )
        if (found := first_recent(rows, before_us, context.clock_state())) is not None:
            return found
        # Double the page size. It starts at one row, because the first row is nearly always the event sought.
        count = min(2 * count, context.limits.page_events)
    return None


async def size_before(context: StoreContext, stream_id: str, head: Head, end: int) -> int:
    """Return the size in bytes of the events before version `end`. A large range is estimated, not scanned."""
    start = head.visible_from
    if end - start <= SCAN_LIMIT:
        part = await context.read_applied(context.queries.removable, stream_id, start, end - 1)
        return part.bytes
    kept = head.version + 1 - end
    return (await context.read_applied(context.queries.surplus, stream_id, kept, None, None)).bytes


async def remove_range(context: StoreContext, stream_id: str, start: int, end: int) -> int:
    """Remove the versions from `start` to `end - 1` with as few commands as possible. Returns their size in bytes."""
    size, at, width = 0, start, SCAN_LIMIT
    found = Removable()
    while at < end:
        stop = min(end, at + width)
        part: Removable = await context.read_applied(context.queries.removable, stream_id, at, stop - 1)
        if part.names_bytes > NAMES_BYTES and stop - at > 1:
            width = max(1, width // 8)
            continue
        if found.names_bytes + part.names_bytes > NAMES_BYTES:
            await _cut(context, stream_id, at, found)
            found = Removable()
        found = Removable(0, together((found.removed, part.removed)))
        size, at = size + part.bytes, stop
    if start < end:
        await _cut(context, stream_id, end, found)
    return size


async def _cut(context: StoreContext, stream_id: str, before_version: int, found: Removable) -> None:
    command = CutStream(context.name, stream_id, before_version, found.removed)
    await context.submit(command, stream_id, found.names_bytes)
