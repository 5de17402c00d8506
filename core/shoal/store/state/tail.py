"""Keeps in memory the event rows that SQLite has not committed yet, indexed by position, stream, id, type and tag."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from heapq import merge
from itertools import islice
from operator import attrgetter, itemgetter
from typing import NamedTuple

from shoal.model.machine.stored_ids import decode_tags
from shoal.model.reads.query import items_of
from shoal.model.rows import EVENT_ID, EVENT_TYPE, POSITION, STREAM_ID, TAGS, VERSION, Row
from shoal.model.time.corrections import Corrections, corrected_rows
from shoal.types import EventFilter, QueryItem

_stream_of = itemgetter(STREAM_ID)
_position_of = itemgetter(POSITION)


class _Stream:
    """The rows of one stream. `ids` is an index by event id, which is built when it is first needed."""

    __slots__ = ("ids", "rows")

    def __init__(self) -> None:
        self.rows: list[Row] = []
        self.ids: dict[bytes | str, Row] | None = None


class _Run(NamedTuple):
    """The slice `[start:stop]` of an ascending list of positions, without a copy of the list."""

    positions: Sequence[int]
    start: int
    stop: int

    @property
    def length(self) -> int:
        return self.stop - self.start

    def in_order(self, *, backward: bool) -> Iterator[int]:
        places = range(self.start, self.stop)
        return map(self.positions.__getitem__, reversed(places) if backward else places)


class MemoryTail:
    """The event rows that SQLite has not committed yet, in position order. Only an import leaves gaps."""

    def __init__(self) -> None:
        self._rows: list[Row] = []
        self.streams: dict[str, _Stream] = {}
        """The streams that have rows in memory, by their ids. Only this class changes them."""
        self._of_type: dict[str, list[int]] = {}
        self._of_tag: dict[str, list[int]] = {}
        self._indexed = 0
        """How many of the first `_rows` have their positions in `_of_type` and `_of_tag`."""
        self._outdated = 0
        """How many forgotten rows are still listed there."""

    def extend(self, rows: Sequence[Row]) -> None:
        """Add newly appended rows."""
        streams = self.streams
        self._rows += rows
        for row in rows:
            stream = streams.get(row[STREAM_ID])
            if stream is None:
                stream = streams[row[STREAM_ID]] = _Stream()
            stream.rows.append(row)
            if stream.ids is not None:
                stream.ids[row[EVENT_ID]] = row

    def correct(self, before: Corrections, after: Corrections) -> None:
        """Recompute the rows' timestamps, because the time corrections have changed from `before` to `after`."""
        rows = corrected_rows(self._rows, before, after)
        self._rows = []
        # The indexes of types and tags stay valid, because they hold only positions.
        self.streams = {}
        self.extend(rows)

    def forget(self, position: int) -> None:
        """Remove the rows up to a position."""
        count = bisect_right(self._rows, position, key=_position_of)
        for stream_id, gone in Counter(map(_stream_of, islice(self._rows, count))).items():
            stream = self.streams[stream_id]
            if gone == len(stream.rows):
                del self.streams[stream_id]
                continue
            if stream.ids is not None:
                for row in islice(stream.rows, gone):
                    # If a later event has reused this id, the entry in `ids` belongs to that event and must stay.
                    if stream.ids.get(row[EVENT_ID]) is row:
                        del stream.ids[row[EVENT_ID]]
            del stream.rows[:gone]
        del self._rows[:count]
        self._outdate(min(count, self._indexed))

    def _outdate(self, count: int) -> None:
        """Record that `count` entries of the type and tag indexes are stale. Clear the indexes if most are stale."""
        self._indexed -= count
        self._outdated += count
        if self._outdated > self._indexed:
            self._of_type.clear()
            self._of_tag.clear()
            self._indexed = self._outdated = 0

    # -- by stream -------------------------------------------------------------------------------

    def __contains__(self, stream_id: str) -> bool:
        """Return whether the stream has rows that are not yet committed to SQLite."""
        return stream_id in self.streams

    def first_version(self, stream_id: str) -> int | None:
        """Return the version of the stream's first row in memory, or None if there is no such row."""
        stream = self.streams.get(stream_id)
        return None if stream is None else stream.rows[0][VERSION]

    def of_id(self, stream_id: str, event_id: bytes | str) -> Row | None:
        """Return the stream's row with this event id, or None."""
        stream = self.streams.get(stream_id)
        if stream is None:
            return None
        if stream.ids is None:
            stream.ids = {row[EVENT_ID]: row for row in stream.rows}
        return stream.ids.get(event_id)

    def of_stream(self, stream_id: str, low: int, high: int, count: int, *, backward: bool) -> list[Row]:
        """Return up to `count` of the stream's rows with versions from `low` to `high`."""
        stream = self.streams.get(stream_id)
        if stream is None:
            return []
        # Count from the end, because an import may have skipped versions between deleted and readable rows.
        first = stream.rows[-1][VERSION] + 1 - len(stream.rows)
        start, stop = max(0, low - first), min(len(stream.rows), high - first + 1)
        if stop <= start:
            return []
        if backward:
            return stream.rows[max(start, stop - count) : stop][::-1]
        return stream.rows[start : min(stop, start + count)]

    def of_stream_within(self, stream_id: str, low: int, high: int) -> Iterator[Row]:
        """The rows of the stream with positions from `low` to `high`."""
        rows = self.streams[stream_id].rows if stream_id in self.streams else []
        start, stop = bisect_left(rows, low, key=_position_of), bisect_right(rows, high, key=_position_of)
        return iter(rows[start:stop])

    # -- by position, type and tag ---------------------------------------------------------------

    def between(self, low: int, high: int, *, backward: bool) -> Iterator[Row]:
        """Return the rows with positions from `low` to `high`.

        Consume the iterator before any row is added or removed.
        """
        places = range(self._place_of(low), self._place_of(high + 1))
        return map(self._rows.__getitem__, reversed(places) if backward else places)

    def end_of_step(self, after: int, count: int, last: int) -> int:
        """Return the position of the row that is the `count`th after a position, but at most `last`."""
        place = self._place_of(after + 1) + count - 1
        return min(last, self._rows[place][POSITION]) if place < len(self._rows) else last

    def _place_of(self, position: int) -> int:
        """Return the index of the first row at or after a position."""
        rows = self._rows
        place = position - rows[0][POSITION] if rows else 0
        if 0 <= place < len(rows) and rows[place][POSITION] == position:
            return place
        return bisect_left(rows, position, key=_position_of)

    def candidates(self, selection: EventFilter, low: int, high: int, *, backward: bool) -> Iterator[Row]:
        """Return the rows with positions from `low` to `high` that may match `selection`.

        The rows are in order and without duplicates. Consume the iterator before any row is added or removed.
        """
        items = items_of(selection)
        if items is None or not self._rows:
            return self.between(low, high, backward=backward)
        self._index()
        runs = [run for item in items for run in self._runs(item, max(low, self._rows[0][POSITION]), high)]
        return self._at(merge(*(run.in_order(backward=backward) for run in runs), reverse=backward))

    def _at(self, positions: Iterable[int]) -> Iterator[Row]:
        before = 0
        for position in positions:
            # A row that is in several runs comes several times in succession.
            if position != before:
                yield self._rows[self._place_of(position)]
                before = position

    def _runs(self, item: QueryItem, low: int, high: int) -> Sequence[_Run]:
        """Return the positions that may match `item`: those of its rarest tag or of its types, whichever are fewer."""
        of_types = [_run(self._of_type.get(name, ()), low, high) for name in item.types]
        if item.tags:
            rarest = min(
                (_run(self._of_tag.get(name, ()), low, high) for name in item.tags), key=attrgetter("length")
            )
            if not of_types or rarest.length <= sum(run.length for run in of_types):
                return (rarest,)
        return of_types

    def _index(self) -> None:
        """Add the new rows to the type and tag indexes. Indexing is deferred until a read needs it."""
        for row in self._rows[self._indexed :]:
            self._of_type.setdefault(row[EVENT_TYPE], []).append(row[POSITION])
            if row[TAGS] is not None:
                for tag in set(decode_tags(row[TAGS])):
                    self._of_tag.setdefault(tag, []).append(row[POSITION])
        self._indexed = len(self._rows)


def _run(positions: Sequence[int], low: int, high: int) -> _Run:
    return _Run(positions, bisect_left(positions, low), bisect_right(positions, high))
