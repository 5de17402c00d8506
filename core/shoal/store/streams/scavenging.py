"""Removes the beginning of a stream: finds the events to remove, and what conditions must know about them."""

from __future__ import annotations

from typing import Final

from shoal.errors import InvalidRequest
from shoal.model.encoding.names import check_stream_id
from shoal.model.machine.commands import CutStream
from shoal.model.machine.feature_levels import CUTS
from shoal.model.machine.head import Head
from shoal.model.machine.removed_positions import together
from shoal.model.time.timestamps import Span, moment
from shoal.store.common.ports import Bounds, Removable
from shoal.store.common.time_bounds import check_bounds
from shoal.store.streams.removals import (
    RemovesMatching,
    check_removal,
    end_of_removal,
    first_young,
    require_cover,
)
from shoal.store.streams.retention_holds import SCAN_LIMIT, backlogs, record_losses
from shoal.store.streams.stream_reads import StreamReads
from shoal.types import Moment, Scavenged

NAMES_BYTES: Final = 256 * 1024
"""How many bytes of event types and tags one command may have. The rest goes into further commands."""


class LocalScavenging(StreamReads, RemovesMatching):
    """The part of shoal.store.api.Streams that removes the beginning of streams."""

    async def scavenge(
        self,
        stream_id: str,
        *,
        before_version: int | None = None,
        before: Moment | None = None,
        keep_versions: int | None = None,
        require_snapshot: bool = True,
        force: bool = False,
        limit: int | None = None,
        dry_run: bool = False,
    ) -> Scavenged:
        """See shoal.store.api.Streams."""
        context = self._context
        check_stream_id(stream_id, context.limits)
        check_removal(before_version, before, keep_versions, limit)
        if context.leadership.feature_level < CUTS:
            raise InvalidRequest(
                f"the beginning of a stream can be removed from feature level {CUTS} on: confirm it with "
                "`shoal cluster confirm`"
            )
        await context.read_barrier(None)
        await check_bounds(self, {"before": before}, "local")
        head = await self.live_head(stream_id)
        young = None if before is None else await self.find_young(stream_id, head, moment(before, "before"))
        end = end_of_removal(head, before_version, young, keep_versions)
        unsettled = (
            [] if end == head.visible_from else await backlogs(context, stream_id, head.visible_from, end)
        )
        wanted = end
        if not force:
            end = min([end, *(each.held for each in unsettled)])
        if require_snapshot and end > head.visible_from:
            found = await context.read_applied(context.queries.covering_snapshot, stream_id, head.version)
            require_cover(stream_id, found, end)
        stop = end if limit is None else min(end, head.visible_from + limit)
        if dry_run:
            size = await self._size(stream_id, head, stop)
        else:
            lost = [each for each in unsettled if each.first < stop]
            await record_losses(context, stream_id, lost, stop)
            size = await self._remove(stream_id, head.visible_from, stop)
        held_by = [] if force else sorted(each.subscription for each in unsettled if each.held < wanted)
        return Scavenged(stream_id, stop, stop - head.visible_from, size, end - stop, dry_run, held_by)

    async def find_young(self, stream_id: str, head: Head, before_us: int) -> int | None:
        """The version of the first event that is too young for a removal before that time, if there is one."""
        context, count = self._context, 1
        at: int | None = head.visible_from
        while at is not None:
            bounds = Bounds(0, context.memory.state.position, "forward", count, context.limits.page_bytes)
            rows, at = await context.read_applied(
                context.queries.stream_rows_within, stream_id, at, head.version, bounds, Span(before_us)
            )
            if (found := first_young(rows, before_us, context.clock_state())) is not None:
                return found
            count = min(2 * count, context.limits.page_events)  # nearly always the first one is young enough
        return None

    async def _size(self, stream_id: str, head: Head, end: int) -> int:
        """The bytes of the events before version `end`. For many events it is an estimate that reads none of them."""
        context, start = self._context, head.visible_from
        if end - start <= SCAN_LIMIT:
            part = await context.read_applied(context.queries.removable, stream_id, start, end - 1)
            return part.bytes
        kept = head.version + 1 - end
        return (await context.read_applied(context.queries.surplus, stream_id, kept, None, None)).bytes

    async def _remove(self, stream_id: str, start: int, end: int) -> int:
        """Remove the events from version `start` to before `end` with as few commands as possible.

        Returns their bytes.
        """
        size, at, width = 0, start, SCAN_LIMIT
        found = Removable()
        while at < end:
            stop = min(end, at + width)
            part: Removable = await self._context.read_applied(
                self._context.queries.removable, stream_id, at, stop - 1
            )
            if part.names_bytes > NAMES_BYTES and stop - at > 1:
                width = max(1, width // 8)
                continue
            if found.names_bytes + part.names_bytes > NAMES_BYTES:
                await self._cut(stream_id, at, found)
                found = Removable()
            found = Removable(0, together((found.removed, part.removed)))
            size, at = size + part.bytes, stop
        if start < end:
            await self._cut(stream_id, end, found)
        return size

    async def _cut(self, stream_id: str, before_version: int, found: Removable) -> None:
        command = CutStream(self._context.name, stream_id, before_version, found.removed)
        await self._context.submit(command, stream_id, found.names_bytes)
