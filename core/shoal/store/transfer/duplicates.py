"""Tells which duplicates of an append can no longer be read.

A store remembers the ids of removed events, and answers an append that repeats them as it answers any duplicate.
"""

# Suppose that a user imports a file again, after retention has removed half of its events. The store skips all of them
# as duplicates, and `Duplicates.removed` tells how many of those have not come back.

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from shoal.errors import Forbidden, NotFound, StreamNotFound
from shoal.store.api import Streams
from shoal.types import MAX_VERSION, Appended, NewEvent

_REMEMBERED_STREAMS: Final = 10_000


class Duplicates:
    """Counts the events that appends did not store again. A stream that still has its beginning costs one read."""

    def __init__(self) -> None:
        self.readable = 0
        self.removed = 0
        self.unchecked = 0  # duplicates in streams that the caller may not read
        # This caches the *beginning* of each stream, which is its first readable version.
        self._beginnings: dict[str, int] = {}

    async def add(
        self, streams: Streams, result: Appended, events: Sequence[NewEvent], *, is_whole: bool = False
    ) -> None:
        """Count the duplicates among `events`, whose append returned `result`.

        `is_whole` says that the stream is known to have its beginning, which saves the read.
        """
        # `duplicate` means that all events were stored before. Otherwise `skipped` counts those that were.
        count = len(events) if result.duplicate else result.skipped
        try:
            removed = await self._count_removed(streams, result, events) if count and not is_whole else 0
        except Forbidden:
            self.unchecked += count
        else:
            self.readable += count - removed
            self.removed += removed

    async def _count_removed(self, streams: Streams, result: Appended, events: Sequence[NewEvent]) -> int:
        stream_id = result.stream_id
        beginning = await self._beginning(streams, stream_id)
        # If all events are duplicates, their versions lie from `result.first_version` to `result.version`. That settles
        # the answer if the range is wholly readable or wholly removed.
        if beginning == 0 or (result.duplicate and result.first_version >= beginning):
            return 0
        if result.duplicate and result.version < beginning:
            return len(events)
        # The versions do not tell which events were removed, so search for their ids. One page backwards from the
        # append's last version finds most of them. If that page reaches the stream's beginning, the missing ids were
        # removed. Otherwise each missing id is looked up.
        page = await streams.read_page(stream_id, result.version, len(events), "backward")
        missing = {str(event.event_id) for event in events} - {event.event_id for event in page.events}
        if page.events and page.events[-1].version <= beginning:
            return len(missing)
        return sum([not await _exists(streams, stream_id, event_id) for event_id in missing])

    async def _beginning(self, streams: Streams, stream_id: str) -> int:
        """Return the first version that can be read, or MAX_VERSION if there is none."""
        if stream_id not in self._beginnings:
            try:
                events = (await streams.read_page(stream_id, None, 1)).events
            except StreamNotFound:
                events = []
            if not events:
                return MAX_VERSION  # This is not remembered, because the next append changes it.
            if len(self._beginnings) >= _REMEMBERED_STREAMS:
                self._beginnings.clear()
            self._beginnings[stream_id] = events[0].version
        return self._beginnings[stream_id]


async def _exists(streams: Streams, stream_id: str, event_id: str) -> bool:
    try:
        await streams.find_event(event_id, stream_id)
    except NotFound:
        return False
    return True
