"""Scavenging removes a stream's oldest events. This module finds them, measures them and submits the commands."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import filterfalse
from typing import Final

from shoal.errors import StreamNotFound, Unavailable
from shoal.model.lost import is_lost
from shoal.model.machine.commands import CutStream
from shoal.model.machine.feature_levels import ARCHIVES, require_level
from shoal.model.machine.head import Head
from shoal.model.machine.removed_positions import merge_removed
from shoal.model.rows import VERSION
from shoal.model.time.timestamps import Span
from shoal.store.common.archives import Archived
from shoal.store.common.ports import Bounds, Removable
from shoal.store.pipeline.context import StoreContext
from shoal.store.streams.removals import first_recent
from shoal.store.streams.retention_holds import (
    SCAN_LIMIT,
    Backlog,
    record_losses,
    warn_of_parked,
    with_parked,
)
from shoal.store.streams.stream_reads import live_head, read_page

NAMES_BYTES: Final = 256 * 1024
"""The most bytes of event type names and tags in one `CutStream` command. More need several commands."""
ARCHIVED_EVENTS: Final = 10_000
ARCHIVED_BYTES: Final = 2 * 1024 * 1024
"""The maximum size of a batch of events that is archived and then removed. This limit bounds memory use."""
ARCHIVING_MS: Final = 3_000
"""How long a removal request with a `limit` may keep starting archive batches, so that it does not time out."""


async def first_retained(context: StoreContext, stream_id: str, head: Head, before_us: int) -> int | None:
    """Return the version of the stream's first event that happened at or after `before_us`, or None.

    A lost event counts as having happened with the next event that survived, so its placeholder stays as long.
    """
    count, gap = 1, range(0)
    at: int | None = head.visible_from
    while at is not None:
        bounds = Bounds(0, context.memory.state.position, "forward", count, context.limits.page_bytes)
        rows, at = await context.read_applied(
            context.queries.stream_rows_within, stream_id, at, head.version, bounds, Span(before_us)
        )
        found = first_recent(filterfalse(is_lost, rows), before_us, context.clock_state())
        for version in (row[VERSION] for row in rows if is_lost(row)):
            if found is None or version < found:
                gap = range(gap.start if gap and gap.stop == version else version, version + 1)
        if found is not None:
            return gap.start if gap and gap.stop == found else found
        # Double the page size. It starts at one row, because the first row nearly always qualifies.
        count = min(2 * count, context.limits.page_events)
    return gap.start if gap and gap.stop > head.version else None


async def size_before(context: StoreContext, stream_id: str, head: Head, end: int) -> int:
    """Return the size in bytes of the events before version `end`. A large range is estimated, not scanned."""
    start = head.visible_from
    if end - start <= SCAN_LIMIT:
        part = await context.read_applied(context.queries.removable, stream_id, start, end - 1)
        return part.bytes
    kept = head.version + 1 - end
    return (await context.read_applied(context.queries.surplus, stream_id, kept, None, None)).bytes


def require_archive(context: StoreContext, name: str, *, everywhere: bool = False) -> None:
    """Check that the feature level supports archives, and that the archive `name` is configured.

    Raises InvalidRequest. With `everywhere`, may also raise Unavailable (see `Archives.require`).
    """
    require_level(context.leadership.feature_level, ARCHIVES, "an archive", pointer="archive")
    context.archives.require(name, everywhere=everywhere)


async def remove_before(
    context: StoreContext,
    stream_id: str,
    head: Head,
    end: int,
    *,
    archives: Sequence[str],
    unsettled: Sequence[Backlog],
    limited: bool,
) -> tuple[int, int]:
    """Remove a stream's events before version `end`, after storing them in all `archives`.

    If `limited` is true, stop early when `ARCHIVING_MS` has passed. Returns the first remaining version and the number
    of bytes removed. Raises ArchiveUnavailable.
    """
    at, size, deadline_ms = head.visible_from, 0, context.now_ms() + ARCHIVING_MS
    while at < end:
        stop = await _archive(context, stream_id, head, at, end, archives) if archives else end
        lost = [each._replace(first=max(each.first, at)) for each in unsettled if each.first < stop]
        await record_losses(context, stream_id, await with_parked(context, stream_id, lost, stop), stop)
        await warn_of_parked(context, stream_id, stop)
        size += await _remove_range(context, stream_id, at, stop)
        at = stop
        if limited and context.now_ms() > deadline_ms:
            break
    return at, size


async def _archive(
    context: StoreContext, stream_id: str, head: Head, start: int, end: int, names: Sequence[str]
) -> int:
    """Archive one batch of events, starting at version `start` and stopping before version `end`.

    Return the next version to archive.
    """
    for name in names:
        await context.archives.check(name)
    count = min(end - start, ARCHIVED_EVENTS)
    page = await read_page(context, stream_id, start, count, ARCHIVED_BYTES, backward=False)
    if (await live_head(context, stream_id)).recreated_from != head.recreated_from:
        # The stream was deleted and recreated during the read, so `page` may hold events of the new stream.
        raise StreamNotFound(stream_id)
    # A concurrent removal may have deleted some or all of the requested events.
    if not (events := [event for event in page.events if event.version < end]):
        if (first := (await live_head(context, stream_id)).visible_from) < end:
            raise Unavailable(f"version {first} of {stream_id!r} could not be read for archiving: try again")
        return end
    for name in names:
        await context.archives.write(
            name, Archived(context.name, context.history(), head.recreated_from, events)
        )
    return events[-1].version + 1


async def _remove_range(context: StoreContext, stream_id: str, start: int, end: int) -> int:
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
        found = Removable(0, merge_removed((found.removed, part.removed)))
        size, at = size + part.bytes, stop
    if start < end:
        await _cut(context, stream_id, end, found)
    return size


async def _cut(context: StoreContext, stream_id: str, before_version: int, found: Removable) -> None:
    command = CutStream(context.name, stream_id, before_version, found.removed)
    await context.submit(command, stream_id, found.names_bytes)
