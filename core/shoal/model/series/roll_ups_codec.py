"""The stored form of a roll-up: what `ROW_INTERVALS` consecutive intervals keep of one stream's removed events.

A *row* is one such roll-up. Its *columns* each hold one field, of one event type or of all, either as numbers or as
states such as "on". A *cell* is what one interval keeps of one column. A cell of numbers includes a `Run`: the few
readings that `increase` and `time_mean` need. A *shape* is the
set of numeric fields of an event. An *opening* is a second column of a field, which repeats only the readings at the
very start of each interval. `encode` writes a row, and `Reader` decodes as much of one as is asked for.

Releases must keep reading all versions of this format. Any change needs a new `VERSION`.

    data  = version (u8), CRC-32 (u32), length of the index (u32), index, parts
    index = MessagePack of `_Index`

Numbers are little-endian. The CRC covers the row's start and interval (i64 each), and all that follows the CRC. Its
initial value is the version minus 1, so that it also protects the version, and is the usual 0 for version 1. The
index and each part are compressed separately as raw deflate, so reading one field does not unpack the others. Equal
parts are stored once. Part 0 lists the shapes, each as the ascending numbers of the columns that name its fields.
A column refers to three parts, which have an item for each interval in which the field had a value:

- Timing is five arrays of i64: the interval's number, the count, the time from the interval's start to the first
  value, the time from the last value to its end, and the last value's position minus that of the item before.
- Values of numbers are a byte for each `head` and then each `tail` (defined below), and arrays of doubles:
  minimum, maximum, sum, last, first and `extra`. Version 1 continues with the readings of the heads and of the
  tails, and version 2 with `area`, all `inner` readings and all `offsets_us`. Version 3 adds `blank_us`.
  Values of states are MessagePack arrays of minimum, maximum and last.
  An opening's part is empty if each interval has just one reading, which the field's *whole* column has as `first`.
- Extremes are MessagePack. For the minimum and for the maximum, an item has the shapes of the `Extremes`, and their
  values after the first.

Arrays are stored with the first bytes of all numbers, then the second bytes, and so on, which compresses better.
"""

# Besides its first and last reading, a run is stored as the fields of `roll_ups_runs.Stored`. A run keeps readings at
# both ends of its interval, and replaces those in the middle by one step that sums them up.
#
# - `head` and `tail` count the kept readings before and after that step. Without such a step, `tail` is 0.
# - `inner` has the values of the kept readings other than the first and the last. `offsets_us` has their times, as
#   distances from the first reading in the head, and from the last one in the tail.
# - `extra` is what a counter has gained in that step beyond the difference of the values, as through a reset.
# - `area` is the integral of the values over the time of that step. NaN means that it is not known.
# - `blank_us` is how long the field had no value between the first and the last reading.
#
# Version 1 has no `offsets_us` or `area`. Its `head` and `tail` are 0 or 1, and say whether the second reading and the
# last but one are kept. For example, the values of two intervals A and B, of which only B has an inner reading, are:
#
#     all versions   head A B, tail A B, minimum A B, maximum A B, sum A B, last A B, first A B, extra A B,
#     version 1      inner B
#     version 3      area A B, inner B, offsets_us B, blank_us A B

from __future__ import annotations

import math
import struct
import zlib
from collections.abc import Sequence
from itertools import accumulate, chain, islice, pairwise, repeat
from operator import add
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from shoal.errors import DatabaseCorrupt
from shoal.model.series.roll_ups_runs import Stored, compacted, from_timed, from_untimed, timed, untimed
from shoal.model.series.runs import Run, RunMark
from shoal.model.series.series import Value
from shoal.model.time.timestamps import Span

FIRST_VERSION: Final = 1
TIMED_VERSION: Final = 2
VERSION: Final = 3
ROW_INTERVALS: Final = 24
"""The number of intervals in a row. Longer rows would save little, and each step of a removal rewrites a row."""
MAX_ROW_BYTES: Final = 512 * 1024
_MAX_PART_BYTES: Final = 8 * 1024 * 1024
_HEAD: Final = struct.Struct("<BII")
_CHECKED_FROM: Final = 5
"""The offset of the first byte after the version and the CRC."""
_RAW_DEFLATE: Final = -15

Shape = frozenset[str]
"""The names of the fields that had a number in one event."""
# If events summarise several readings, a series can name the fields with their lowest and highest values, as
# `min_field` and `max_field`. Some events may lack those fields, which is why extremes are kept with their shapes.
Extremes = tuple[tuple[Any, Shape], ...]
"""The lowest or highest values of a field with the shapes of their events, the most extreme first.

For every other field, they include the extreme among the events that have it, and among those that lack it. That is
all that `min_field` and `max_field` need. If all events have the same shape, there is one item.
"""


class RollUp(NamedTuple):
    """A row of roll-ups, which covers the times from `start_us` to just before `end_us`."""

    start_us: int
    interval_us: int
    end_us: int
    data: bytes


class Key(NamedTuple):
    """Identifies a column. `name` is a JSON pointer or a dotted path, and an `event_type` of None means all types.

    An `opening` column repeats the readings that are dated exactly at the start of their interval. A series whose
    range ends there includes them, and nothing else of that interval.
    """

    states: bool
    event_type: str | None
    name: str
    opening: bool = False


class Cell(NamedTuple):
    """What one interval keeps of one column. States have no `run`."""

    events: int
    first_us: int
    last: Value
    lows: Extremes
    highs: Extremes
    total: float
    run: Run | None
    # These are the periods whose readings were left out, because an admin has told series to ignore them.
    gaps: tuple[Span, ...] = ()


class Content(NamedTuple):
    """A decoded row. The cells of each column, and the numbers of lost events, are keyed by their interval's start."""

    columns: dict[Key, dict[int, Cell]]
    lost: dict[int, int]
    blanks: dict[Key, list[tuple[int, int]]]
    """The sorted times and positions of the blanks that lie outside the cells. Their field may have no column."""


class Timing(NamedTuple):
    """The intervals in which a column has values, as parallel sequences in time order."""

    starts_us: Sequence[int]
    counts: Sequence[int]
    first_times_us: Sequence[int]
    last_times_us: Sequence[int]
    last_positions: Sequence[int]


_Natural = Annotated[int, msgspec.Meta(ge=0)]


class _Index(NamedTuple):
    part_bytes: list[_Natural]
    lost: dict[Annotated[int, msgspec.Meta(ge=0, lt=ROW_INTERVALS)], _Natural]
    columns: list[tuple[bool, str | None, str, bool, _Natural, _Natural, _Natural]]
    """The four fields of each column's `Key`, and the numbers of its parts: timing, values and extremes."""
    gaps: Sequence[tuple[_Natural, int, int, int]] = ()
    """From version 2 on: the number of a column, the start of an interval, and the ends of one of its gaps."""
    blanks: Sequence[
        tuple[str | None, str, Annotated[list[tuple[int, int]], msgspec.Meta(min_length=1)]]
    ] = ()
    """From version 3 on: an event type, the name of a field, and its blanks."""


_INDEX: Final = msgspec.msgpack.Decoder(_Index)
_SHAPES: Final = msgspec.msgpack.Decoder(list[list[_Natural]])
_STATES: Final = msgspec.msgpack.Decoder(tuple[list[str], list[str], list[str]])
_EXTREMES: Final = msgspec.msgpack.Decoder(
    list[tuple[list[_Natural], list[float], list[_Natural], list[float]]]
)


def encode(start_us: int, interval_us: int, content: Content, version: int) -> RollUp:
    """Return the row that holds `content`. Every column must have a cell."""
    parts: dict[bytes, int] = {}
    shapes: dict[Shape, int] = {}
    columns: list[Any] = []
    for key, by_start in content.columns.items():
        starts_us = sorted(by_start)
        cells = [by_start[each] for each in starts_us]
        column_parts = (
            _timing([(each - start_us) // interval_us for each in starts_us], cells, interval_us),
            b"" if _is_implied(key, content) else _states(cells) if key.states else _numbers(cells, version),
            _extremes(cells, shapes),
        )
        # Equal parts get the same number. The numbers begin at 1, because part 0 has the shapes.
        columns.append((*key, *(parts.setdefault(part, len(parts) + 1) for part in column_parts)))
    column_of = {key.name: number for number, key in enumerate(content.columns) if not key.states}
    shape_columns = [sorted(column_of[name] for name in shape if name in column_of) for shape in shapes]
    packed = [_deflated(part) for part in (msgspec.msgpack.encode(shape_columns), *parts)]
    lost = {(each - start_us) // interval_us: count for each, count in sorted(content.lost.items())}
    gaps = [
        (number, at_us, *gap)
        for number, by_start in enumerate(content.columns.values())
        for at_us, cell in by_start.items()
        for gap in cell.gaps
    ]
    blanks = [(key.event_type, key.name, each) for key, each in content.blanks.items()]
    fields = _Index([*map(len, packed)], lost, columns, gaps, blanks)
    index = _deflated(msgspec.msgpack.encode(fields[: 2 + version]))  # Each version has added a field.
    checked = b"".join((len(index).to_bytes(4, "little"), index, *packed))
    data = struct.pack("<BI", version, _checksum(version, start_us, interval_us, checked)) + checked
    return RollUp(start_us, interval_us, start_us + ROW_INTERVALS * interval_us, data)


def _is_implied(key: Key, content: Content) -> bool:
    """Whether each cell of an opening column has one number, which the whole column has as its first."""
    if key.states or not key.opening:
        return False
    whole = content.columns[key._replace(opening=False)]
    return all(
        cell.events == 1 and (run := whole[start_us].run) is not None and run[0].value == cell.last.number
        for start_us, cell in content.columns[key].items()
    )


def _timing(numbers: Sequence[int], cells: Sequence[Cell], interval_us: int) -> bytes:
    """Encode a column's timing. `numbers` has the place of each cell's interval in the row."""
    return _planes(
        "q",
        numbers,
        [cell.events for cell in cells],
        [cell.first_us % interval_us for cell in cells],
        [interval_us - cell.last.clock_us % interval_us for cell in cells],
        [after - before for before, after in pairwise([0, *(cell.last.position for cell in cells)])],
    )


def _numbers(cells: Sequence[Cell], version: int) -> bytes:
    runs = [cell.run for cell in cells if cell.run is not None]
    # `untimed` and `timed` convert a run to `Stored`. `compacted` first drops the readings that are not worth keeping.
    stored = [*map(untimed, runs)] if version == FIRST_VERSION else [*map(timed, compacted(runs))]
    items = (
        (cell.lows[0][0], cell.highs[0][0], cell.total, run[-1].value, run[0].value)
        for cell, run in zip(cells, runs, strict=True)
    )
    heads, tails, extras, areas, inner, offsets_us, blanks_us = zip(*stored, strict=True)
    if version == FIRST_VERSION:
        rest = [each.inner[0] for each in stored if each.head] + [
            each.inner[-1] for each in stored if each.tail
        ]
    else:
        rest = [*chain(areas, *inner, *offsets_us, blanks_us if version > TIMED_VERSION else ())]
    return bytes(heads + tails) + _planes("d", *zip(*items, strict=True), extras, rest)


def _states(cells: Sequence[Cell]) -> bytes:
    items = ((cell.lows[0][0], cell.highs[0][0], cell.last.number) for cell in cells)
    return msgspec.msgpack.encode([*zip(*items, strict=True)])


def _extremes(cells: Sequence[Cell], shapes: dict[Shape, int]) -> bytes:
    def stored(extremes: Extremes) -> tuple[list[int], list[float]]:
        shape_numbers = [shapes.setdefault(shape, len(shapes)) for _, shape in extremes]
        # The first value is the cell's minimum or maximum, which the part with the values already has.
        return shape_numbers, [value for value, _ in extremes[1:]]

    return msgspec.msgpack.encode([stored(cell.lows) + stored(cell.highs) for cell in cells])


def _planes(code: str, *arrays: Sequence[float]) -> bytes:
    """Pack 8-byte numbers with the `struct` format `code`: all first bytes, then all second bytes, and so on."""
    plain = struct.pack(f"<{sum(map(len, arrays))}{code}", *chain(*arrays))
    return b"".join(plain[byte::8] for byte in range(8))


def _unpacked(code: str, planes: bytes) -> tuple[Any, ...]:
    count = len(planes) // 8
    plain = bytearray(len(planes))
    for byte in range(8):
        plain[byte::8] = planes[byte * count : (byte + 1) * count]
    return struct.unpack(f"<{count}{code}", plain)


def _deflated(plain: bytes) -> bytes:
    """Compress a part. The last quarter of an array has the exponents, which often gain from a block of their own."""
    deflater = zlib.compressobj(wbits=_RAW_DEFLATE)
    cut = len(plain) * 3 // 4
    head = deflater.compress(plain[:cut]) + deflater.flush(zlib.Z_BLOCK)
    in_two = head + deflater.compress(plain[cut:]) + deflater.flush()
    return min(zlib.compress(plain, wbits=_RAW_DEFLATE), in_two, key=len)


def _checksum(version: int, start_us: int, interval_us: int, checked: bytes) -> int:
    return zlib.crc32(checked, zlib.crc32(struct.pack("<qq", start_us, interval_us), version - FIRST_VERSION))


def _inner_lengths(part: bytes, count: int) -> list[int]:
    """Return for each of `count` intervals how many readings its run keeps between the first and the last."""
    # The part begins with all heads and then all tails. A run's head and tail add up to its number of readings.
    return [max(0, marks - 2) for marks in map(add, part[:count], part[count:])]


class Reader:
    """Decodes the parts of one row on demand. Raises DatabaseCorrupt if the row is damaged or of a newer format."""

    def __init__(self, row: RollUp) -> None:
        self.row = row
        self._require(len(row.data) >= _HEAD.size, "it is cut off")
        version, checksum, index_bytes = _HEAD.unpack_from(row.data)
        self._require(
            FIRST_VERSION <= version <= VERSION,
            f"its format is {version}, and this release reads up to {VERSION}",
        )
        self.version: int = version
        intact = checksum == _checksum(version, row.start_us, row.interval_us, row.data[_CHECKED_FROM:])
        self._require(intact, "its checksum is wrong")
        self._require(
            row.interval_us > 0 and row.end_us == row.start_us + ROW_INTERVALS * row.interval_us,
            "its end is wrong",
        )
        index_end = _HEAD.size + index_bytes
        self._index: _Index = self._decoded(_INDEX, self._inflated(_HEAD.size, index_end))
        self._offsets = [*accumulate(self._index.part_bytes, initial=index_end)]
        # This maps the fields of a `Key` to the numbers of its parts: (0) timing, (1) values and (2) extremes.
        self._parts = {each[:4]: each[4:] for each in self._index.columns}
        self._shapes: list[Shape] | None = None
        self._gaps: dict[tuple[object, int], list[Span]] = {}
        for number, start_us, *gap in self._index.gaps:
            self._require(number < len(self._index.columns), "a gap has an unknown field")
            self._gaps.setdefault((self._index.columns[number][:4], start_us), []).append(Span(*gap))

    def __contains__(self, key: Key) -> bool:
        return key in self._parts

    def column_keys(self) -> list[Key]:
        """Return the keys of the columns."""
        return [Key(*key) for key in self._parts]

    def lost(self) -> dict[int, int]:
        """Return the number of placeholders for lost events in each interval that had some, keyed by its start."""
        row = self.row
        return {row.start_us + number * row.interval_us: count for number, count in self._index.lost.items()}

    def blanks(self) -> dict[Key, list[tuple[int, int]]]:
        """Return `Content.blanks`."""
        return {Key(states=False, event_type=each[0], name=each[1]): each[2] for each in self._index.blanks}

    def timing(self, key: Key) -> Timing:
        """Return when the column had values."""
        part = self._part(self._parts[key][0])
        count, left = divmod(len(part), 5 * 8)
        self._require(0 < count <= ROW_INTERVALS and not left, "a field has the wrong length")
        plain = _unpacked("q", part)
        places, counts, to_firsts_us, from_lasts_us, position_steps = (
            plain[at : at + count] for at in range(0, 5 * count, count)
        )
        start_us, interval_us = self.row[:2]
        self._require(
            0 <= places[0] <= places[-1] < ROW_INTERVALS
            and [*places] == sorted({*places})
            and min(counts) > 0,
            "a field's intervals are impossible",
        )
        starts_us = [start_us + place * interval_us for place in places]
        return Timing(
            starts_us,
            counts,
            [each + offset_us for each, offset_us in zip(starts_us, to_firsts_us, strict=True)],
            [
                each + interval_us - offset_us
                for each, offset_us in zip(starts_us, from_lasts_us, strict=True)
            ],
            [*accumulate(position_steps)],
        )

    def values(self, key: Key, starts_us: Sequence[int]) -> list[Sequence[Any]]:
        """Return the minima, maxima, sums and last values of the column's intervals, and for numbers the first."""
        part = self._part(self._parts[key][1])
        count = len(starts_us)
        if key.states:
            minima, maxima, lasts = self._decoded(_STATES, part)
            arrays = [minima, maxima, [0.0] * count, lasts]
        elif key.opening and not part and (whole := key._replace(opening=False)) in self:
            # Each interval has one reading, the first of the whole column, which serves as all five values.
            all_starts_us = self.timing(whole).starts_us
            firsts = dict(zip(all_starts_us, self.values(whole, all_starts_us)[4], strict=True))
            readings = [firsts[each] for each in starts_us if each in firsts]
            arrays = [readings] * 5
        else:
            doubles = self._numbers(part, count)
            arrays = [doubles[start : start + count] for start in range(0, 5 * count, count)]
        self._require({*map(len, arrays)} == {count}, "a field has the wrong number of values")
        return arrays

    def runs(self, key: Key, timing: Timing) -> list[Run]:
        """Return the run of each interval of a column of numbers."""
        part = self._part(self._parts[key][1])
        count = len(timing.counts)
        if not part:
            # This is an opening whose values are not stored. Each run is one reading, at the start of its interval.
            area = math.nan if self.version == FIRST_VERSION else 0.0
            values = zip(timing.starts_us, self.values(key, timing.starts_us)[0], strict=True)
            return [(RunMark(*each, None, area),) for each in values]
        doubles = self._numbers(part, count)
        heads = part[:count]
        tails = part[count : 2 * count]
        # `doubles` begins with six arrays of `count` items: (0) minimum, (1) maximum, (2) sum, (3) last, (4) first and
        # (5) extra. The slices need no end, because `map` stops with its shortest argument.
        firsts = map(RunMark, timing.first_times_us, doubles[4 * count :])
        lasts = map(RunMark, timing.last_times_us, doubles[3 * count :])
        extras = doubles[5 * count :]
        rest = iter(doubles[6 * count :])
        if self.version == FIRST_VERSION:
            # `edges` has a list of at most one reading for each head, and then for each tail. Adding its two halves
            # item by item gives each interval's `inner`.
            edges = [[next(rest)] if each else [] for each in heads + tails]
            stored = map(
                Stored, heads, tails, extras, repeat(math.nan), map(add, edges, edges[count:]), repeat(())
            )
            return [*map(from_untimed, firsts, lasts, timing.counts, stored)]
        areas = [*islice(rest, count)]
        lengths = _inner_lengths(part, count)
        # The first pass takes the inner readings of all intervals from `rest`, and the second their offsets.
        inner, offsets_us = ([[*islice(rest, length)] for length in lengths] for _ in range(2))
        # Nothing is left in version 2, which has no `blank_us`.
        blanks_us = [*rest] or [0] * count
        inside = all(0 <= each < self.row.interval_us for each in chain(blanks_us, *offsets_us))
        self._require(inside and all(heads), "a field's readings are impossible")
        stored = map(Stored, heads, tails, extras, areas, inner, offsets_us, blanks_us)
        return [*map(from_timed, firsts, lasts, stored)]

    def gaps(self, key: Key, start_us: int) -> tuple[Span, ...]:
        """Return the ignored periods whose readings were left out of one interval."""
        return (*self._gaps.get((key, start_us), ()),)

    def cells(self, key: Key) -> dict[int, Cell]:
        """Decode a whole column."""
        timing = self.timing(key)
        count = len(timing.counts)
        minima, maxima, totals, lasts, *_ = self.values(key, timing.starts_us)
        runs = [None] * count if key.states else self.runs(key, timing)
        extremes = self._decoded(_EXTREMES, self._part(self._parts[key][2]))
        self._require(len(extremes) == count, "a field has the wrong number of extremes")
        cells = {}
        for at, (start_us, events, first_us, last_us, position) in enumerate(zip(*timing, strict=True)):
            inside = start_us <= first_us <= last_us < start_us + self.row.interval_us
            self._require(inside and 0 <= position < 2**63, "a value's time or position is impossible")
            low_shapes, lows, high_shapes, highs = extremes[at]
            self._require(not (key.states and (lows or highs)), "a state has numbers")
            cells[start_us] = Cell(
                events,
                first_us,
                Value(last_us, position, lasts[at]),
                self._shaped([minima[at], *lows], low_shapes),
                self._shaped([maxima[at], *highs], high_shapes),
                totals[at],
                runs[at],
                self.gaps(key, start_us),
            )
        return cells

    def content(self) -> Content:
        """Decode the whole row."""
        columns = {key: self.cells(key) for key in self.column_keys()}
        for key, cells in columns.items():
            whole = columns.get(key._replace(opening=False), {})
            self._require(cells.keys() <= whole.keys(), "a field has only its opening")
        return Content(columns, self.lost(), self.blanks())

    def _shaped(self, values: Sequence[Any], numbers: Sequence[int]) -> Extremes:
        if self._shapes is None:
            listed = self._decoded(_SHAPES, self._part(0))
            columns = self._index.columns
            self._require(max(chain(*listed), default=-1) < len(columns), "a shape has an unknown field")
            self._shapes = [frozenset(columns[number][2] for number in shape) for shape in listed]
        self._require(len(values) == len(numbers) and max(numbers) < len(self._shapes), "a shape is missing")
        return tuple(zip(values, map(self._shapes.__getitem__, numbers), strict=True))

    def _numbers(self, part: bytes, count: int) -> Sequence[float]:
        if self.version == FIRST_VERSION:
            # Each interval has six numbers, and one more for a head and for a tail that is not 0.
            length = 8 * count - part[: 2 * count].count(0)
        else:
            # Besides the fixed numbers of each interval, every inner reading has a value and an offset.
            length = (8 if self.version > TIMED_VERSION else 7) * count + 2 * sum(_inner_lengths(part, count))
        self._require(len(part) == 2 * count + 8 * length, "a field has the wrong length")
        return _unpacked("d", part[2 * count :])

    def _part(self, number: int) -> bytes:
        self._require(number + 1 < len(self._offsets), "a part is missing")
        return self._inflated(self._offsets[number], self._offsets[number + 1])

    def _inflated(self, start: int, stop: int) -> bytes:
        inflater = zlib.decompressobj(_RAW_DEFLATE)
        try:
            plain = inflater.decompress(self.row.data[start:stop], _MAX_PART_BYTES)
        except zlib.error as error:
            raise self._damaged(str(error)) from error
        self._require(inflater.eof, "a part is cut off or too large")
        return plain

    def _decoded(self, decoder: msgspec.msgpack.Decoder[Any], plain: bytes) -> Any:
        try:
            return decoder.decode(plain)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise self._damaged(str(error)) from error

    def _require(self, holds: bool, otherwise: str) -> None:  # noqa: FBT001 - reads like an assertion
        if not holds:
            raise self._damaged(otherwise)

    def _damaged(self, reason: str) -> DatabaseCorrupt:
        return DatabaseCorrupt(
            f"The roll-ups that begin at {self.row.start_us} (microseconds since 1970) cannot be read: {reason}. "
            "Run `shoal verify`, which says what to do about damage."
        )
