"""Reads a projection's events from the store, and refuses to leave a gap in them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from shoal.errors import BeginningRemoved, EventsLost, Forbidden, InvalidRequest, OtherHistory
from shoal.model.encoding.names import SYSTEM_PREFIX
from shoal.model.lost import LOST_TYPE
from shoal.model.reads.query import items_of
from shoal.store.api.projections.checkpoint import Checkpoint
from shoal.store.api.projections.definition import Projection, log
from shoal.store.api.projections.runner import Runner
from shoal.store.common.beginnings import MOST_STREAMS, FirstEvent
from shoal.store.common.spans import Span, one_history
from shoal.types import MAX_VERSION, Event, EventFilter, EventsPage, Query, QueryItem

PAGE: Final = 1_000
SEARCH_PAGE: Final = 5_000
"""The checks before a rebuild hold no lock in the database, so they can take larger pages, which are faster."""
REFETCHED_BYTES: Final = 16 * 1024
"""Each call fetches the event at the checkpoint again, to see that it is the same, unless it is larger than this."""
_DISCARD: Final = "To build them from what the store has now, call project(..., discard_tables=True) once"
_ALLOW: Final = "If the remaining events are enough, give the projection allow_removed=True"


class Batch(NamedTuple):
    """Whole appends. No other selected event lies up to position `next`, and `head` is the store's last position."""

    events: list[Event]
    next: int
    head: int
    has_gap: bool
    """Whether events were left out because the projection allows that."""


class Source:
    """The store in one history. An empty `history` becomes that of the first response."""

    def __init__(self, runner: Runner, projection: Projection[Any], history: str) -> None:
        self._store = runner.store
        self._send = runner.send
        self._projection = projection
        self._span = Span(history)

    @property
    def history(self) -> str:
        """The id of the history to which all results belong."""
        return self._span.history

    async def batch(self, after: int) -> Batch:
        """Return about a page of the events after a position. Raises BeginningRemoved and EventsLost."""
        events: list[Event] = []
        has_gap = False
        while True:
            page = await self._selected_page(after)
            if self._projection.allow_removed:
                has_gap |= self._report_gaps(page)
            else:
                self._require_no_gap(page, after)
            events += [event for event in page.events if not event.lost]
            after = page.next
            if after >= page.head or not events:
                return Batch(events, after, page.head, has_gap)
            # The last append may continue on the next page, so it is left to the next batch unless it is the only one.
            if whole := _before_last_append(events):
                return Batch(events[:whole], events[whole - 1].position, page.head, has_gap)

    async def pages(self, selection: EventFilter, after: int, through: int) -> AsyncIterator[EventsPage]:
        """Yield the pages of any selection up to a position, or up to the store's end. The last may go beyond that."""
        while after < through:
            yield (page := await self._page(selection, after, SEARCH_PAGE))
            after = page.next
            through = min(through, page.head)

    async def require_nothing_lost(self) -> None:
        """Raise EventsLost if a build from the beginning would meet the placeholder of a lost event."""
        if self._projection.allow_removed:
            return
        selection = self._projection.selection
        lost = EventFilter((LOST_TYPE,), stream_pattern=selection.stream_pattern, system=selection.system)
        async for page in self.pages(lost, 0, MAX_VERSION):
            self._require_none_lost(page.events)

    async def end_of(self, batch: Batch) -> tuple[int, int]:
        """Return the `position` and the `epoch_us` for the checkpoint after a batch."""
        # The last event saves a request, but a gap may follow it, which the checkpoint must pass.
        last = batch.events[-1] if batch.events else None
        position = batch.next if last is None or batch.has_gap else last.position
        if last is None or last.position != position:
            last = await self._event_at(position)
        return position, 0 if last is None else timestamp_of(last)

    async def require_same_past(self, saved: Checkpoint) -> None:
        """Raise OtherHistory if the store lacks the checkpoint's position, or has another event there."""
        # A disk that goes back in time keeps its history id, unless a member or a backup shows what it has lost.
        found = await self._event_at(saved.position) if saved.epoch_us else None
        if found is not None and found.lost and found.epoch_us != saved.epoch_us:
            if not self._projection.allow_removed:
                reason = (
                    f"damage has destroyed the event at the position of its tables, {saved.position}, so nothing shows "
                    "that the store has not gone back in time. Run `shoal salvage` with a backup that has the event. "
                    "To continue without that check, give the projection allow_removed=True until its next event"
                )
                raise OtherHistory(self.history, self.history, self._stops(reason))
        elif found is not None and found.epoch_us != saved.epoch_us:
            raise self._went_back(f"has another event at their position, {saved.position}")

    async def first_returned(self, events: Sequence[Event]) -> Event | None:
        """Return the first of the events that an undone delete may have brought back."""
        # Versions continue after a delete, so no such event has version 0.
        possible = [each for each in events if each.version and not each.stream_id.startswith(SYSTEM_PREFIX)]
        stream_ids = [*dict.fromkeys(each.stream_id for each in possible)]
        through: dict[str, int] = {}
        while left := stream_ids[len(through) : len(through) + MOST_STREAMS]:
            firsts = [FirstEvent(stream_id, MAX_VERSION, 0) for stream_id in left]
            with one_history(self._span):
                starts = await self._send(self._store._starts(firsts, None))  # noqa: SLF001 - no public call
            through.update(zip(left, (each.returned_through for each in starts), strict=False))
        return next((each for each in possible if each.position <= through[each.stream_id]), None)

    def would_repeat(self, returned: Event) -> OtherHistory:
        """Return the error for tables that may include the deleted original of an event."""
        reason = (
            f"a delete of stream {returned.stream_id!r} was undone, and its tables include deleted events, so it might "
            f"apply them twice. {_DISCARD}"
        )
        return OtherHistory(self.history, self.history, self._stops(reason))

    def refusal(self, error: OtherHistory, reason: str) -> OtherHistory:
        """Return `error` with the reason why the tables cannot continue in the store's present history."""
        detail = self._stops(f"{reason}. {_DISCARD}")
        return OtherHistory(error.expected_history, error.actual_history, detail, error.shared_through)

    async def _event_at(self, position: int) -> Event | None:
        if not position:
            return None
        page = await self._page(EventFilter(system=True), position - 1, 1)
        if page.head < position:
            raise self._ends_at(page.head)
        return next((event for event in page.events if event.position == position), None)

    async def _selected_page(self, after: int) -> EventsPage:
        try:
            return await self._page(_with_removals(self._projection.selection), after)
        except Forbidden as error:
            error.add_note(
                f"Projection {self._projection.name!r} would miss the events that this token may not read. Give its "
                "selection a stream_pattern that the token covers, or use a token for all streams."
            )
            raise

    def _report_gaps(self, page: EventsPage) -> bool:
        """Warn of lost events, which nobody has chosen to remove. Returns whether any events are missing."""
        if lost := sum(event.lost for event in page.events):
            log.warning(
                "projection %r leaves out %d events that were lost to damage", self._projection.name, lost
            )
        return bool(lost or page.removed_through)

    def _require_no_gap(self, page: EventsPage, after: int) -> None:
        if page.removed_through is None:
            raise InvalidRequest(
                f"the node does not say whether events were removed: use a token for all streams. {_ALLOW}"
            )
        if page.removed_through:
            reason = f"retention or scavenging has removed events after position {after} that it may select. {_ALLOW}"
            refusal = BeginningRemoved("", 0, self._stops(reason))
            refusal.facts["position"] = page.removed_through
            raise refusal
        self._require_none_lost(page.events)

    def _require_none_lost(self, events: list[Event]) -> None:
        for event in events:
            if event.lost:
                reason = (
                    f"version {event.version} of stream {event.stream_id!r} was lost to damage. Run `shoal salvage` "
                    f"with a backup that has the event. {_ALLOW}"
                )
                raise EventsLost(event.stream_id, event.version, self._stops(reason))

    async def _page(self, selection: EventFilter, after: int, count: int = PAGE) -> EventsPage:
        own_history = self._store.history
        try:
            with one_history(self._span):
                read = self._store.streams.read_events(selection, after, count, history=self.history or None)
                page = await self._send(read)
        except OtherHistory as error:
            if "other_store" in error.facts:  # Discarding the tables would not help.
                raise
            reason = (
                "the store was restored, recovered or replaced, and may lack events of its tables. They can continue "
                "only in the restored backup of the store that they last read, if a release after 0.9 has made it"
            )
            raise self.refusal(error, reason) from error
        except InvalidRequest as error:
            if "head" not in error.facts:
                raise
            raise self._ends_at(error.facts["head"]) from error
        # Only a remote store fills in the span.
        self._span.history = self.history or own_history
        return page

    def _ends_at(self, head: int) -> OtherHistory:
        return self._went_back(f"ends at position {head}, before their position")

    def _went_back(self, sign: str) -> OtherHistory:
        reason = f"the store has gone back in time, and may lack events of its tables: it {sign}. {_DISCARD}"
        return OtherHistory(self.history, self.history, self._stops(reason))

    def _stops(self, reason: str) -> str:
        return f"projection {self._projection.name!r} stays as it is, because {reason}"


def timestamp_of(event: Event) -> int:
    """Return the `epoch_us` for a checkpoint at this event."""
    return 0 if len(event.data_raw) + len(event.metadata_raw or b"") > REFETCHED_BYTES else event.epoch_us


def _before_last_append(events: list[Event]) -> int:
    """Return how many of the events precede those of the last append, which alone have its timestamp."""
    count = len(events)
    while count and events[count - 1].epoch_us == events[-1].epoch_us:
        count -= 1
    return count


def _with_removals(selection: EventFilter) -> EventFilter:
    """Return the same selection as a query with a pattern, for which the node reports the removals of its streams."""
    # The pattern `*` also makes the node refuse a token for some streams, which would skip the others in silence.
    selection = replace(selection, stream_pattern=selection.stream_pattern or "*")
    if selection.query is not None:
        return selection
    return replace(selection, types=(), tags=(), query=Query(tuple(items_of(selection) or [QueryItem()])))
