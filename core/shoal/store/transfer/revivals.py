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
        self.with_newer_events: set[str] = set()
        """The streams in which imported events have landed after newer ones."""
        self.incomplete: dict[str, int] = {}
        """Maps each stream to the version at which it was deleted, until the files have reached that version."""
        self._reached = LastVersions()
        """The store's version of each stream's last imported event."""

    async def add(self, streams: Streams, result: Appended, events: Sequence[Event]) -> None:
        """Examine the file's `events` of one stream, whose append has returned `result`."""
        stream_id = result.stream_id
        reached = self._reached.swap(stream_id, result.version)
        if result.version != events[-1].version:
            # The token may only append to the stream, or another client has just removed its events.
            with suppress(Forbidden, NotFound, StreamNotFound, StreamTombstoned):
                if reached is None:
                    page = await streams.read_page(stream_id, None, 1)
                    if page.begins_at is None:
                        self.incomplete[stream_id] = page.events[0].version - 1
                if await _follows_newer(streams, result, events, reached):
                    self.with_newer_events.add(stream_id)
        if events[-1].version >= self.incomplete.get(stream_id, NO_STREAM):
            self.incomplete.pop(stream_id, None)


async def _follows_newer(
    streams: Streams, result: Appended, events: Sequence[Event], reached: int | None
) -> bool:
    stored = 0 if result.duplicate else len(events) - result.skipped
    before = result.version - stored
    if not stored or before in {NO_STREAM, reached}:
        return False
    # The page is empty if the event before the stored ones is a deleted one.
    page = await streams.read_page(result.stream_id, before, 1, "backward")
    imported = {event.event_id for event in events}
    return any(each.epoch_us > events[0].epoch_us and each.event_id not in imported for each in page.events)
