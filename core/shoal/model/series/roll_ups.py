"""Reads roll-ups, which are the condensed history of a stream's removed events.

A stream has one row for each interval length and start. After a policy's interval was changed, rows of both lengths
may cover the same time. They hold different events, so a reader merges all of them.

Every function raises DatabaseCorrupt if a row is damaged.
"""

# A row covers `ROW_INTERVALS` consecutive intervals, so with hourly roll-ups it is one day. It has a *column* for each
# field, and a column has a *cell* for each interval with values. A `Key` names a column by whether it has *states*
# (texts such as "on") or numbers, by the event type, by the field's name, such as `/ENERGY/Power`, and by `opening`
# (see `column`). A `Reader` decodes the parts of a row on demand.
#
# Each field also has a column for all event types together, whose key has the event type None.
#
# An admin can declare a range of valid values and *ignored periods*. A `Sieve` takes out the readings that these rules
# exclude.

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from functools import partial
from itertools import compress
from typing import Any, NamedTuple

from shoal.model.encoding.values import escape_key
from shoal.model.series.roll_ups_codec import (
    MAX_ROW_BYTES,
    ROW_INTERVALS,
    Cell,
    Extremes,
    Key,
    Reader,
    RollUp,
)
from shoal.model.series.runs import Run
from shoal.model.series.series import (
    DottedPath,
    FieldPath,
    Fields,
    field_name,
    interpretations,
)
from shoal.model.series.sieve import Sieve
from shoal.model.series.tracker import Cells
from shoal.model.time.timestamps import Span

__all__ = [
    "MAX_ROW_BYTES",
    "ROW_INTERVALS",
    "Column",
    "Merged",
    "Reader",
    "RollUp",
    "blanks_in",
    "column",
    "column_in",
    "field_names",
    "intervals",
    "path_of",
    "plain_name",
    "pointer",
    "row_start",
]


class Column(NamedTuple):
    """One field of one row, as parallel sequences with an item for each interval that has a value, in time order."""

    starts_us: Sequence[int]
    counts: Sequence[int]
    first_times_us: Sequence[int]
    last_times_us: Sequence[int]
    last_positions: Sequence[int]
    minima: Sequence[Any]
    maxima: Sequence[Any]
    totals: Sequence[float]
    lasts: Sequence[Any]
    runs: Callable[[], list[Run]]
    """Decodes the run of each interval. States have none."""
    gaps: Callable[[int], Sequence[Span]]
    """Returns the ignored periods that were left out of the interval with a given start."""

    def sifted(self, sieve: Sieve, codes: Container[float]) -> Column:
        """Return the intervals that hold no reading which `sieve` takes out, and anything but one of `codes`.

        Releases up to 0.10 have rolled up the codes for no value like readings.
        """
        ends = (self.first_times_us, self.last_times_us, self.minima, self.maxima)
        kept = [not each for each in map(sieve.touches, *ends, map(self.gaps, self.starts_us))]
        for at, (low, high) in enumerate(zip(self.minima, self.maxima, strict=True)):
            kept[at] &= not (low == high and low in codes)
        # All fields but the last two, `runs` and `gaps`, are the parallel sequences.
        arrays = ([*compress(each, kept)] for each in self[:-2])
        return Column._make((*arrays, lambda: [*compress(self.runs(), kept)], self.gaps))

    def cells(self) -> Cells:
        """Return what the rule about outages needs of the intervals."""
        return Cells(
            self.first_times_us, self.last_times_us, self.counts, self.minima, self.maxima, self.lasts
        )

    def count_in(self, span: Span) -> int:
        """Count the values of the intervals whose first value lies in `span`."""
        return sum(compress(self.counts, map(span.has, self.first_times_us)))


class Merged(NamedTuple):
    """The rows to store, and the fields for which they had no room. `left_out` names the first of these."""

    rows: list[RollUp]
    left_out: tuple[str, ...]
    left_out_count: int


def row_start(time_us: int, interval_us: int) -> int:
    """Return the start of the row that covers `time_us`."""
    return time_us - time_us % (ROW_INTERVALS * interval_us)


def column(row: RollUp, fields: Fields, event_type: str | None, *, opening: bool = False) -> Column | None:
    """Return what a series finds in `row`, or None if it finds nothing. An `event_type` of None means all types.

    With `opening`, only the readings count that are dated exactly at the start of their interval.
    """
    # A series whose range ends at the start of an interval includes the opening readings, but no others of that
    # interval. That is why they have their own column.
    return column_in(Reader(row), fields, event_type, opening=opening)


def column_in(reader: Reader, fields: Fields, event_type: str | None, *, opening: bool) -> Column | None:
    """Like `column`, for a row whose index is already decoded."""
    key = _key(reader, fields.value, Key(fields.states, event_type, "", opening))
    if key not in reader:
        return None
    # `timing` has the first five fields of a `Column`.
    timing = reader.timing(key)
    minima, maxima, totals, lasts, *_ = reader.values(key, timing.starts_us)
    if fields.minimum is not None and not fields.states:
        minima = _extremes(reader, key, fields.minimum, min, lambda cell: cell.lows)
    if fields.maximum is not None and not fields.states:
        maxima = _extremes(reader, key, fields.maximum, max, lambda cell: cell.highs)
    return Column(
        *timing,
        minima,
        maxima,
        totals,
        lasts,
        # States have no runs, and `list` is a function that returns an empty list.
        list if key.states else partial(reader.runs, key, timing),
        partial(reader.gaps, key),
    )


def blanks_in(reader: Reader, path: FieldPath, event_type: str | None) -> list[tuple[int, int]]:
    """Return the times and positions of a field's blanks outside its intervals' runs.

    A *blank* is a value such as null, which says that the field has no number from then on.
    """
    blanks = reader.blanks()
    keys = (Key(states=False, event_type=event_type, name=pointer(each)) for each in interpretations(path))
    return [blank for key in keys for blank in blanks.get(key, ())] if blanks else []


def _key(reader: Reader, path: FieldPath, like: Key) -> Key:
    """Return `like` with the name for `path`.

    A dotted path has a column of its own only if an event had it as a single key. Otherwise it means nested keys.
    """
    dotted = ".".join(path)
    has_own = isinstance(path, DottedPath) and Key(like.states, None, dotted) in reader
    return Key(like.states, like.event_type, dotted if has_own else pointer(path), like.opening)


def _extremes(
    reader: Reader, key: Key, path: FieldPath, best: Callable[..., Any], side: Callable[[Cell], Extremes]
) -> list[float]:
    """Return each interval's extreme among the events that have the field `key`.

    An event counts with its number at `path`, or else with that of `key`.
    """
    # Suppose that a series shows `mean`, and takes its minimum from `low`. The event {"mean": 5, "low": 2} counts with
    # 2, and {"mean": 4} with 4. The event {"low": 1} does not count.
    other = _key(reader, path, key)
    others = reader.cells(other) if other in reader else {}
    found = []
    for start_us, cell in reader.cells(key).items():
        # `side` gives a cell's lowest or highest values. Each has a `shape`: the fields with a number in its event.
        values = [value for value, shape in side(cell) if other.name not in shape]
        if start_us in others:
            values += (value for value, shape in side(others[start_us]) if key.name in shape)
        # A cell keeps a limited number of extremes, so none may qualify. The field's own extreme then stands in.
        found.append(best(values, default=side(cell)[0][0]))
    return found


def intervals(row: RollUp) -> list[int]:
    """Return the starts of the intervals that hold anything, in time order."""
    reader = Reader(row)
    columns = (reader.timing(key).starts_us for key in reader.column_keys() if key.event_type is None)
    blanks = (at_us - at_us % row.interval_us for each in reader.blanks().values() for at_us, _ in each)
    # `lost` has the intervals in which placeholders of lost events were rolled up.
    return sorted(set(reader.lost()).union(blanks, *columns))


def field_names(row: RollUp, event_type: str | None) -> list[str]:
    """Return the names of the numeric fields, in the syntax of a series' `field`."""
    keys = (key for key in Reader(row).column_keys() if not key.states and key.event_type == event_type)
    # Every field has a column named by its JSON pointer. Dotted and opening columns only repeat such fields.
    return [plain_name(key.name) for key in keys if key.name.startswith("/") and not key.opening]


def pointer(path: FieldPath) -> str:
    """Return the name of the column for exactly these keys and indexes."""
    return "".join(f"/{escape_key(step)}" for step in path)


def path_of(name: str) -> FieldPath:
    """Return the path that a column's name stands for."""
    if not name.startswith("/"):
        return DottedPath(name.split("."))
    return tuple(step.replace("~1", "/").replace("~0", "~") for step in name[1:].split("/"))


def plain_name(name: str) -> str:
    """Return a column's name as users would write it."""
    return field_name(path_of(name)) if name.startswith("/") else name
