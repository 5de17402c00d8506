"""Finds the deleted streams that an import does not bring back as they were."""

# A stream's versions continue after a delete. If it had 0 to 9, its first event afterwards is version 10, and so a file
# that ends at 7 lacks two events. If a writer has appended version 10, the file's events come after that newer one.

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from shoal.errors import Forbidden, NotFound, StreamNotFound, StreamTombstoned
from shoal.store.api import Streams
from shoal.store.transfer.stream_records import LastVersions
from shoal.types import NO_STREAM, Appended, Event


class Revivals:
    """Examines the appends of one import. A stream that the store numbers as the file does costs no read."""

    def __init__(self) -> None:
        self.found = False
        """Whether any of the imported streams had been deleted."""
        self.with_newer_events: set[str] = set()
        """The streams in which imported events have landed after newer ones."""
        self.incomplete: dict[str, int] = {}
        """Maps each stream to the version at which it was deleted, until the files have reached that version."""
        self._reached = LastVersions()
        """The highest version that the store has given to an imported event of each stream."""

    async def add(self, streams: Streams, result: Appended, events: Sequence[Event]) -> None:
        """Examine the file's `events` of one stream, whose append has returned `result`."""
        stream_id = result.stream_id
        reached = self._reached.get(stream_id)
        self._reached.swap(stream_id, max(result.version, reached or 0))
        # If nothing lies between the events, this is the version before them.
        before = result.version - len(events)
        if result.version != events[-1].version:
            if reached is None:
                # The token may only append to the stream, or another client has just removed its events.
                with suppress(Forbidden, NotFound, StreamNotFound, StreamTombstoned):
                    await self._examine_beginning(streams, events[0], before)
            elif before > reached:
                self.with_newer_events.add(stream_id)
        if events[-1].version >= self.incomplete.get(stream_id, NO_STREAM):
            self.incomplete.pop(stream_id, None)

    async def _examine_beginning(self, streams: Streams, first: Event, before: int) -> None:
        """Examine what the store has up to the version `before`, ahead of the file's `first` event."""
        stream_id = first.stream_id
        page = await streams.read_page(stream_id, None, 1)
        begins = page.events[0].version
        # A shortened stream that comes back skips one version, which records that its beginning is missing.
        is_marked = page.begins_at is not None and page.events[0].event_id == first.event_id
        if begins > first.version if is_marked else page.begins_at is None and begins > 0:
            self.found = True
            self.incomplete[stream_id] = begins - 1 - is_marked
        if before >= begins:
            other = await streams.read_event(stream_id, before)
            # An earlier import has stored the stream's archives late, but they have kept their times.
            is_archived = before + 1 - begins == first.version
            if (other.clock_us if is_archived else other.epoch_us) > first.epoch_us:
                self.with_newer_events.add(stream_id)
