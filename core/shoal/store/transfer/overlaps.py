"""Finds where the store's streams begin within a renamed file, whose versions need not be the store's."""

# For example, a site's output began with `--from now` when its till was at version 4. The centre then has the versions
# 5 to 9 as 0 to 4. An export of the site has 0 to 14, and only the ids show that 0 to 4 would land behind newer events.

from __future__ import annotations

from typing import NamedTuple

from shoal.base.ids import pack
from shoal.errors import Forbidden, InvalidRequest
from shoal.store.api import Streams
from shoal.store.transfer.batches import Line
from shoal.store.transfer.continuations import first_page
from shoal.store.transfer.stream_records import LastVersions


class _Oldest(NamedTuple):
    event_id: str
    clock_us: int
    first_in_file: int


class Overlaps:
    """Examines one file. For each batch, pass its `first_lines` to `look_up`, and then all its lines to `compare`."""

    def __init__(self, streams: Streams, *, refuses_other_times: bool) -> None:
        self.begins_at: dict[str, int] = {}
        """For each stream that begins later in the store than in the file, the file's version of that event."""
        self.refused: dict[str, str] = {}
        self.other_times: set[str] = set()
        """The streams that were accepted, although the file has the store's first event at another time."""
        self._streams = streams
        self._refuses_other_times = refuses_other_times
        self._seen = LastVersions()
        self._sought: dict[str, _Oldest] = {}
        """The store's first event of each stream, until the file has shown it."""

    def first_lines(self, lines: list[Line]) -> list[Line]:
        """Return the lines with which a stream begins in the file."""
        return [line for line in lines if self._seen.add(line.event.stream_id)]

    async def look_up(self, line: Line) -> None:
        """Read how the line's stream begins in the store."""
        stream_id = line.event.stream_id
        try:
            page = await first_page(self._streams, stream_id)
        except Forbidden:
            return  # The append says so too, unless this is a system stream, which is left out.
        except InvalidRequest as error:
            # Only the store knows its limit for names. Any later read of this one would stop the whole import.
            self.refused[stream_id] = f"line {line.number}: {error.detail}"
            return
        if page is not None:
            oldest = page.events[0]
            self._sought[stream_id] = _Oldest(oldest.event_id, oldest.clock_us, line.event.version)

    def compare(self, lines: list[Line]) -> None:
        """Note the lines that have the store's first event of their stream."""
        for event, number, _ in lines:
            oldest = self._sought.get(event.stream_id)
            if oldest is None or oldest.event_id != event.event_id:
                continue
            del self._sought[event.stream_id]
            # A new card counts its orders from 1 again. A store would skip their events as repeats, as it compares no
            # times. A UUID, which `pack` turns into bytes, is not used again, so its time was merely corrected.
            is_doubtful = oldest.clock_us != event.clock_us and isinstance(pack(event.event_id), str)
            if is_doubtful and self._refuses_other_times:
                self.refused[event.stream_id] = (
                    f"line {number}: the store has an event with the id {event.event_id!r} at another time, so the "
                    "file may be of another site or card. Import it with another prefix, or pass --no-snapshot if "
                    "only the time was corrected"
                )
                continue
            if is_doubtful:
                self.other_times.add(event.stream_id)
            if event.version > oldest.first_in_file:
                self.begins_at[event.stream_id] = event.version
