"""Reads the latest committed entries of a journal that is in use, without reading whole segments again."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Final

from shoal.storage.journal.journal import Journal
from shoal.storage.journal.segment import (
    HEADER_BYTES,
    RECORD_HEAD,
    Record,
    SegmentError,
    decode_head,
    record_bytes,
    valid_records,
)

_PLACES: Final = 16


class Tail:
    """Remembers where recent reads began and ended, because the next ones begin there. Use it on one thread."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._places: dict[int, tuple[Path, int]] = {}
        """Maps an entry's index to its segment and offset, with the least recently read entry first."""

    def read(self, first: int, last: int) -> Generator[Record, None, None]:
        """Yield the entries from `first` to `last`, which must be committed.

        Raises FileNotFoundError if the journal has dropped one, and SegmentError if one is damaged.
        """
        # Begin at the closest remembered entry that is not after `first`. No entry has the index 0, so the default
        # gives None, and the segment is then read from its beginning.
        closest = self._places.get(max((index for index in self._places if index <= first), default=0))
        expected = first
        for path, end in self._journal.segments_from(first):
            start = closest[1] if closest and closest[0] == path else HEADER_BYTES
            for offset, record in _records(path, start, end, first):
                # An uncommitted entry stays in the file when a new leader replaces it. Only its term tells it from the
                # committed entry with the same index.
                if record.index == expected <= last and record.term == self._journal.term_at(expected):
                    # Of each read, keep only the places of its first and its latest entry, from which it can be
                    # repeated or continued. The caller may stop at any entry, so this happens before each yield.
                    if expected > first + 1:
                        del self._places[expected - 1]
                    self._places.pop(expected, None)
                    self._places[expected] = path, offset
                    if len(self._places) > _PLACES:
                        del self._places[next(iter(self._places))]
                    yield record
                    expected += 1
                if expected > last:
                    return
        if expected <= last:
            raise FileNotFoundError(f"the journal no longer has entry {expected}")


def _records(path: Path, offset: int, end: int, first: int) -> Iterator[tuple[int, Record]]:
    with path.open("rb") as file:
        _, salt = decode_head(file.read(HEADER_BYTES))
        while offset < end:
            file.seek(offset)
            # The padding gives a truncated header a huge index, so that it is reported as damage below.
            head = file.read(RECORD_HEAD.size).ljust(RECORD_HEAD.size, b"\xff")
            _, length, index, *_ = RECORD_HEAD.unpack(head)
            size = record_bytes(length)
            if index >= first:
                content = head + file.read(size - len(head)) if offset + size <= end else b""
                if (record := next(valid_records(content, 0, salt), None)) is None:
                    raise SegmentError(f"{path}: the record at byte {offset} is damaged")
                yield offset, record
            offset += size
