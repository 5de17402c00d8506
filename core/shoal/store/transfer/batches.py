"""Groups the items of an import into batches that end where an append of the original store has ended."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from shoal.store.transfer.export_file import Beginning, Reader
from shoal.store.transfer.stream_records import LastVersions
from shoal.types import Event

BATCH_BYTES: Final = 1024 * 1024
APPEND_BYTES: Final = 64 * 1024 * 1024
"""The most of one append that is held in memory. A larger one is split."""


class Line(NamedTuple):
    """An event, the number of its line or 0 if it comes from no file, and the `Beginning` that preceded it."""

    event: Event
    number: int
    beginning: Beginning | None


def appended_together(first: Line, second: Line) -> bool:
    """Whether two events belong to one append, which alone has their timestamp."""
    return first.event.epoch_us == second.event.epoch_us


def append_ends(lines: Sequence[Line]) -> list[int]:
    """Return for each append how many of the lines lie up to its end."""
    ends = [at for at in range(1, len(lines)) if not appended_together(lines[at - 1], lines[at])]
    return [*ends, len(lines)]


class Batches:
    """Collects the items of one file or store. A batch exceeds `most_events` or `BATCH_BYTES` only as one append."""

    def __init__(self, most_events: int) -> None:
        self._most_events = most_events
        self._beginning: Beginning | None = None
        self._whole: list[Line] = []
        """The appends that are complete, and wait for further ones."""
        self._whole_bytes = 0
        self._last: list[Line] = []
        """The append that the next event may continue."""
        self._last_bytes = 0

    def add(self, item: Event | Beginning, number: int, size_bytes: int) -> list[list[Line]]:
        """Take the next item, and return the batches that are full."""
        if isinstance(item, Beginning):
            self._beginning = item
            return []
        line = Line(item, number, self._beginning)
        self._beginning = None
        continues = self._last and appended_together(self._last[-1], line) and self._last_bytes < APPEND_BYTES
        full = [] if continues else self._end_append()
        self._last.append(line)
        self._last_bytes += size_bytes
        return full

    def finish(self) -> list[list[Line]]:
        """Return the remaining batches."""
        return [*self._end_append(), *self._take_whole()]

    def _end_append(self) -> list[list[Line]]:
        fits = (
            len(self._whole) + len(self._last) <= self._most_events
            and self._whole_bytes + self._last_bytes <= BATCH_BYTES
        )
        full = [] if fits else self._take_whole()
        self._whole += self._last
        self._whole_bytes += self._last_bytes
        self._last = []
        self._last_bytes = 0
        if len(self._whole) >= self._most_events or self._whole_bytes >= BATCH_BYTES:
            full += self._take_whole()
        return full

    def _take_whole(self) -> list[list[Line]]:
        whole, self._whole = self._whole, []
        self._whole_bytes = 0
        return [whole] if whole else []


def batches_of(reader: Reader, most_events: int) -> Iterator[list[Line]]:
    """Yield the batches of a file. Each stream that it has from a later version than 0 gets a `Beginning` here."""
    batches = Batches(most_events)
    is_archive = reader.header.kind == "archive"
    origin = reader.header.origin
    recreated_from = origin.get("recreated_from", 0)
    # A salvage's file has single events, whose versions may be guesses.
    seen = None if is_archive or origin.get("salvage") else LastVersions()
    is_selection = reader.header.may_lack_beginnings
    stream_id = None
    size = reader.size
    for item in reader:
        if is_archive and item.stream_id != stream_id:
            stream_id = item.stream_id
            batches.add(Beginning(stream_id, item.version, recreated=item.version == recreated_from), 0, 0)
        elif seen is not None and seen.add(item.stream_id) and isinstance(item, Event) and item.version:
            # Before release 0.10, a file did not say that a stream was begun again.
            batches.add(
                Beginning(item.stream_id, item.version, recreated=not is_selection, is_selected=is_selection),
                0,
                0,
            )
        yield from batches.add(item, reader.line, reader.size - size)
        size = reader.size
    yield from batches.finish()
