"""Finds the gaps that retention and scavenging have left in a selection of events. A deleted stream has no gap."""

# The store knows the last removed position of each stream, and of each type and tag. A selection has a gap beyond a
# position if both its streams and its types and tags have one. Different cuts may satisfy the two tests, so a gap may
# be reported where none is, but no gap is missed.
#
# A read that wants "what there is" accepts the gaps that existed when it began. It names that moment by `removals`,
# which grows with each cut and is the same on all nodes. It is never 0, which accepts no gap.

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from shoal.model.lost import LOST_STREAM
from shoal.model.machine.removed_positions import last_match
from shoal.model.reads.query import compile_filter, items_of, scope_of, scoped
from shoal.store.common.gaps import gap_after
from shoal.store.pipeline.context import StoreContext
from shoal.store.reads.stream_reads import find_head
from shoal.store.state.memory import StoreMemory
from shoal.types import EventFilter, Query, QueryItem

_ANY_EVENT: Final = Query((QueryItem(),))


class _Streams(NamedTuple):
    """The streams of a selection. A read of one stream names it in `only`."""

    pattern: str | None
    system: bool
    scope: tuple[str, ...]
    only: str | None

    def compile(self) -> Callable[[str], bool]:
        if self.only is not None:
            return self.only.__eq__
        matches = compile_filter(
            scoped(EventFilter(stream_pattern=self.pattern, system=self.system), self.scope)
        )
        # The placeholders in `LOST_STREAM` stand for events of any stream.
        return lambda stream_id: stream_id == LOST_STREAM or matches(stream_id, "", ())


def removals(memory: StoreMemory) -> int:
    """Return the number that accepts the gaps which exist now."""
    return memory.state.deleted_ids + 1


async def removed_after(
    context: StoreContext, selection: EventFilter, after: int, accepted: int, stream_id: str | None = None
) -> int:
    """Return the last position beyond `after` at which a selected event may have been removed, or 0.

    The gaps that existed when `removals` was `accepted` do not count. Call this after the read, so that it also
    notices a removal during the read.
    """
    memory = context.memory
    if not (of_store := memory.cuts.of_store).is_loaded:
        found = await context.reader.run(context.queries.removed_match, _ANY_EVENT, 0, memory.removed)
        of_store.position = max(of_store.position, found or 0)
        of_store.is_loaded = True
    if of_store.position <= after:
        return 0
    streams = _Streams(selection.stream_pattern, selection.system, scope_of(selection), stream_id)
    items = items_of(selection)
    query = _ANY_EVENT if items is None else Query(tuple(items))
    if (recent := memory.cuts.since(accepted)) is not None:
        selects = streams.compile()
        cuts = (cut for cut in recent if cut.removed.position > after and selects(cut.stream_id))
        last = max((last_match(query, cut.removed.last_of) for cut in cuts), default=0)
        return last if last > after else 0
    last = of_store.position
    # Types and tags are recorded for the whole store, so a token for some streams must not probe them.
    if items is not None and not streams.scope:
        found = await context.reader.run(context.queries.removed_match, query, after, memory.removed)
        last = found or 0
    if last > after:
        last = min(last, await _last_cut(context, streams, accepted))
    return last if last > after else 0


async def _last_cut(context: StoreContext, streams: _Streams, accepted: int) -> int:
    """Return the last position at which the streams may lack an event, or 0."""
    if accepted:
        return await _search(context, streams, accepted)
    # The search may scan all shortened streams, so its result is kept.
    known = context.memory.cuts.of_selection(streams, streams.compile)
    if not known.is_loaded:
        found = await _search(context, streams, 0)
        known.position = max(known.position, found)
        known.is_loaded = True
    return known.position


async def _search(context: StoreContext, streams: _Streams, accepted: int) -> int:
    memory = context.memory
    selects = streams.compile()
    # SQLite does not know of the latest cuts and deletes yet, so memory speaks for their streams.
    changed = memory.hidden()
    last = max((at for name, at in memory.uncommitted_cuts(accepted) if selects(name)), default=0)
    pattern = streams.only or streams.pattern or "*"
    stored = await context.reader.run(
        context.queries.last_cut, pattern, lambda name: name not in changed and selects(name), accepted
    )
    return max(last, stored)


class GapWatch:
    """Ends a tail at a gap. If `accepted` is None, it accepts the gaps that exist when the first events are read."""

    def __init__(self, accepted: int | None) -> None:
        self.accepted = accepted
        self.checked = (0, 0)
        """The position beyond which the first check since the last removal found no gap, and the `removals` then."""

    async def check(
        self, context: StoreContext, selection: EventFilter, after: int, stream_id: str | None
    ) -> None:
        """Raise BeginningRemoved if the page that was just read after a position may lack events."""
        now = removals(context.memory)
        if self.accepted is not None and (
            last := await removed_after(context, selection, after, self.accepted, stream_id)
        ):
            head = None if stream_id is None else await find_head(context, stream_id)
            error = gap_after(after, last, stream_id or "", 0 if head is None else head.visible_from)
            error.facts["removals"] = now
            raise error
        # The newer number keeps later checks within the recent cuts, which are exact. But 0 must stay, because an
        # import can bring a gap without a removal.
        if self.accepted != 0:
            self.accepted = now
        if now != self.checked[1]:
            self.checked = (after, now)
