"""Time series of an event field: field paths, reading the values, and grouping them into intervals."""

from __future__ import annotations

import math
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import pairwise
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from shoal.base.tagged import Sum, is_number, read_tag
from shoal.errors import InvalidRequest
from shoal.model.encoding.names import check_text
from shoal.model.encoding.values import escape_key
from shoal.model.series.calendar import Every
from shoal.model.series.outages import Pauses
from shoal.model.series.runs import Run, joined, without_blanks
from shoal.model.series.sieve import Sieve
from shoal.model.time.timestamps import LATEST_US, Span

FIELD_BYTES: Final = 1_024
INDEX_STEPS: Final = 4
"""The maximum number of numeric components in a field path.

Each one doubles the work, because SQLite must try the number both as an object key and as an array index.
"""
NUMBER_CHARACTERS: Final = 64
"""A string longer than this is not parsed as a number. The limit bounds the work for each event."""
STATE_CHARACTERS: Final = 32
"""The maximum length of a text value (a state, such as `ON`) in a time series."""
ABSENT: Final = object()
"""Stands for a field that an event lacks, as opposed to one that is null."""

_INDEX: Final = re.compile(r"0|[1-9][0-9]{0,8}")
_BAD_ESCAPE: Final = re.compile(r"~(?![01])")
_PLAIN_NUMBERS: Final = frozenset({bool, int, float})
_DECIMAL: Final = re.compile(r"[+-]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]+)?")

FieldPath = tuple[str, ...]


class DottedPath(FieldPath):
    """A field path parsed from dotted text. The dots may separate keys, or be part of one key, as in `Temp. C`."""

    __slots__ = ()


class Fields(NamedTuple):
    """The paths at which a series finds its values in each event's data.

    `minimum` and `maximum` are for events that already aggregate several readings. If `states` is true, the values are
    discrete states (see `state_in`) instead of numbers. `codes` replaces the codes for no value that the names of the
    field, the stream and the event type imply.
    """

    value: FieldPath
    minimum: FieldPath | None = None
    maximum: FieldPath | None = None
    states: bool = False
    codes: tuple[float, ...] | None = None


class SeriesQuery(NamedTuple):
    """A request for a series of at most `points` intervals. At least one of `event_type` and `stream_id` is given.

    `every` replaces `points` by intervals of the calendar. `whole` is the span that the intervals divide, if the query
    reads only a part of it.
    """

    event_type: str | None
    stream_id: str | None
    fields: Fields
    since_us: int | None
    until_us: int | None
    points: int
    # This asks for a quick result from few events, even where an exact one would be possible.
    only_sample: bool = False
    every: Every | None = None
    # This adds how much a counter has grown in each interval.
    increase: bool = False
    # An increase or a time mean also depends on the readings just outside its range. This is set in the extra queries
    # that search for those, on either side. A roll-up whose first reading is before `since_us` then counts, because it
    # may have the nearest reading. Other queries leave it out, so that two adjacent ranges do not both count it.
    looks_back: bool = False
    whole: Span | None = None
    # This adds the mean in which each value counts for as long as it has held.
    time_mean: bool = False
    # A sieve takes out invalid values and ignored periods.
    sieve: Sieve | None = None
    # This is the pace that an admin has declared, which decides how long a value holds.
    pace_us: int | None = None
    # With `time_mean`, the pause after the last reading ends within this span: from the end of the range to the
    # present. None says that the caller will join the series with a later one.
    ends: Span | None = Span(LATEST_US, LATEST_US)

    @property
    def needs_runs(self) -> bool:
        """Whether the order of the readings matters."""
        return self.increase or self.time_mean

    def outline(self) -> SeriesQuery:
        """Return the cheapest query that reads the same values."""
        return self._replace(points=1, every=None, increase=False, time_mean=False)

    def span(self, default: Span) -> Span:
        """Return the requested time span, taking any missing bound from `default`."""
        return Span(
            default.since_us if self.since_us is None else self.since_us,
            default.until_us if self.until_us is None else self.until_us,
        )


class Value(NamedTuple):
    """One event's value in a time series. Instances sort by time, then by position.

    `number` is normally a float. In a series of text values, such as "ON" and "OFF", it is a string.
    """

    clock_us: int
    position: int
    number: Any


class Summary(NamedTuple):
    """The minimum, maximum, last value, count and sum of a field over one or more events.

    A field may hold states, such as "on" and "off", instead of numbers. States are compared as text, so `minimum`
    differs from `maximum` if the state changed. For states, `total` is 0.
    """

    minimum: Any
    maximum: Any
    last: Value
    events: int
    total: float

    @property
    def mean(self) -> float | None:
        """The mean of the values. None if the values are strings, or if their sum overflows a float."""
        if isinstance(self.minimum, str) or not math.isfinite(self.total):
            return None
        # If all values are equal, return that value, to avoid the rounding error of the sum. Equal extremes alone do
        # not show that, because they may come from other fields.
        mean = self.total / self.events
        last = self.last.number
        return last if self.minimum == self.maximum and math.isclose(mean, last) else mean

    def merged(self, other: Summary) -> Summary:
        """Return a summary that covers the events of `self` and `other`."""
        return Summary(
            min(self.minimum, other.minimum),
            max(self.maximum, other.maximum),
            max(self.last, other.last),
            self.events + other.events,
            self.total + other.total,
        )


class Series(NamedTuple):
    """A time series, summarised in intervals.

    `points` maps the start of each non-empty interval to the statistics of its values, in time order. `sampled` means
    that only some of the events were read.

    Two fields help to explain an empty series: `events_without_value` counts the events read, and `numeric_fields`
    lists the numeric fields of the last event, or without one those of a roll-up.

    If an exact series needs them, `runs` has the readings of each interval, from which `increases` and `time_means`
    come. The increases were measured during `covered`. `first_us` is the time of the first value.

    `lost` counts the lost events whose placeholders were rolled up within the range, and `ignored` the readings that
    have failed or were taken out.

    Many roll-ups are read in steps. `rest_us` is then the time at which the next step begins.
    """

    points: dict[int, Summary]
    interval_us: int
    sampled: bool
    events_without_value: int = 0
    numeric_fields: tuple[str, ...] = ()
    span: Span | None = None
    # A *run* is an interval's readings in time order, reduced to the few that `increase` and `time_mean` need.
    runs: Mapping[int, Run] = MappingProxyType({})
    increases: Mapping[int, float] = MappingProxyType({})
    # A roll-up summarises the removed readings of a period, and cannot be split. It does not *fit* if it is longer than
    # an interval, or crosses the edge of one or of the range, as a day's roll-up does in a series of hours. Only then
    # are these two set, to tell the user that the series is coarser than requested. They are the time at which the
    # roll-ups end, and the length of the longest one that did not fit.
    rolled_up_until_us: int | None = None
    roll_up_us: int | None = None
    lost: int = 0
    rest_us: int | None = None
    time_means: Mapping[int, float] = MappingProxyType({})
    covered: Span | None = None
    first_us: int | None = None
    ignored: int = 0
    # At these times a value stopped holding, so a chart ends its line there instead of drawing it to the next point.
    # Each is the first *blank* (a reading such as null) or the outage after a point's last value, or after the value
    # before the range. They are computed only together with `time_means`.
    gaps_from_us: tuple[int, ...] = ()
    # These are the starts of the intervals whose increase assumes that the counter was reset.
    resets: frozenset[int] = frozenset()
    # A run assumes that each value holds until the next. `pauses` has the exceptions. To save memory, it has only the
    # last of each interval, and `corrections` has what the others add to the interval's integral and to its held time.
    pauses: Pauses = Pauses()
    corrections: tuple[tuple[int, float, int], ...] = ()

    def readings(self) -> list[tuple[int, Run]]:
        """Return the items of `runs` without their blanks."""
        return [(start_us, kept) for start_us, run in self.runs.items() if (kept := without_blanks(run))]

    def then(self, later: Series) -> Series:
        """Return this step of a series together with the following one."""
        points = {**self.points, **later.points}
        runs = {**self.runs, **later.runs}
        for start_us in self.points.keys() & later.points.keys():
            points[start_us] = self.points[start_us].merged(later.points[start_us])
        for start_us in self.runs.keys() & later.runs.keys():
            runs[start_us] = joined((self.runs[start_us], later.runs[start_us]))
        # A series reports only its longest roll-up that did not fit, so both fields about that come from the step that
        # has it. In a tie, the step whose roll-ups end later is taken.
        coarser_step = max(self, later, key=lambda each: (each.roll_up_us or 0, each.rolled_up_until_us or 0))
        # The fields that are not named below come from `later`. Its `rest_us` says where to continue, and all steps
        # have the same `interval_us` and `span`. `increases`, `resets`, `covered`, `time_means` and `gaps_from_us`
        # need no merging, because they are computed from `runs` after the last step.
        return later._replace(
            points=points,
            runs=runs,
            sampled=self.sampled or later.sampled,
            events_without_value=0 if points else self.events_without_value + later.events_without_value,
            numeric_fields=() if points else later.numeric_fields or self.numeric_fields,
            rolled_up_until_us=coarser_step.rolled_up_until_us,
            roll_up_us=coarser_step.roll_up_us,
            lost=self.lost + later.lost,
            ignored=self.ignored + later.ignored,
            pauses=self.pauses.then(later.pauses),
            corrections=self.corrections + later.corrections,
            first_us=later.first_us if self.first_us is None else self.first_us,
        )


class Intervals(NamedTuple):
    """Divides the time span `whole` into `points` equal intervals, or by the calendar. The span includes its end."""

    whole: Span
    points: int
    every: Every | None = None
    step: Span | None = None

    @property
    def span(self) -> Span:
        """The time that is being read, which is less than `whole` if a series takes several steps."""
        return self.step or self.whole

    @property
    def length_us(self) -> int:
        """The length of each interval, or with `every` the usual length."""
        if self.every is not None:
            return self.every.length_us
        # The two negations make the division round up.
        return max(1, -((self.whole.since_us - self.whole.until_us) // self.points))

    def around(self, time_us: int) -> Span:
        """Return the interval that contains `time_us`. The last one ends with `span`."""
        since_us, until_us = self.whole.since_us, self.span.until_us
        if self.every is not None:
            start_us, last_us = self.every.around(time_us)
        else:
            length_us = self.length_us
            index = min((time_us - since_us) // length_us, self.points - 1)
            start_us = since_us + index * length_us
            last_us = until_us if index == self.points - 1 else start_us + length_us - 1
        return Span(start_us, min(last_us, until_us))


def field_path(text: str, name: str) -> FieldPath:
    """Split a dotted path or a JSON pointer (RFC 6901) into steps.

    Raises InvalidRequest, with `name` as the name of the invalid parameter.
    """
    check_text(text, FIELD_BYTES, name)
    return _steps(text, name)


@lru_cache(maxsize=256)  # alarms and latest values parse the same few names for each stream
def _steps(text: str, name: str) -> FieldPath:
    if not text.startswith("/"):
        steps = text.split(".")
    elif _BAD_ESCAPE.search(text):
        raise InvalidRequest(f"{name}: in a JSON pointer, write ~ as ~0 and a key's / as ~1", pointer=name)
    else:
        steps = [step.replace("~1", "/").replace("~0", "~") for step in text[1:].split("/")]
    if sum(map(is_index, steps)) > INDEX_STEPS:
        raise InvalidRequest(
            f"{name}: at most {INDEX_STEPS} parts of a field's path may be numbers", pointer=name
        )
    return tuple(steps) if text.startswith("/") else DottedPath(steps)


def interpretations(path: FieldPath) -> tuple[FieldPath, ...]:
    """Return the ways to read `path`: as nested fields and, if it is dotted, as one key that contains dots.

    Callers use the first that leads to a non-null value.
    """
    return (path, (".".join(path),)) if isinstance(path, DottedPath) and len(path) > 1 else (path,)


def is_index(step: str) -> bool:
    """Whether one component of a field path is a valid array index."""
    return _INDEX.fullmatch(step) is not None


def value_at(data: Any, path: FieldPath, default: Any = None) -> Any:
    """Return the value at `path` in an event's data, or `default` if it lacks the field.

    An increment, which is written as `{"$sum": n}`, is returned as n.
    """
    for steps in interpretations(path):
        # A field that is null is present, so the result is None unless the other interpretation finds a value.
        if (value := _follow(data, steps)) is None:
            default = None
        elif value is not ABSENT:
            tag = read_tag(value)
            return tag.value if isinstance(tag, Sum) else value
    return default


def is_null_at(data: Any, path: FieldPath) -> bool:
    """Whether the field at `path` is present in an event's data, and is null."""
    return bool(path) and value_at(data, path, ABSENT) is None


def _follow(data: Any, steps: FieldPath) -> Any:
    for step in steps:
        if isinstance(data, dict):
            data = data.get(step, ABSENT)
        elif isinstance(data, list) and is_index(step) and int(step) < len(data):
            data = data[int(step)]
        else:
            return ABSENT
    return data


def numeric_fields(data: Any) -> Iterator[str]:
    """Yield the name of each numeric field in `data`."""
    return (field_name(steps) for steps, value in leaves(data) if number_in(value) is not None)


def leaves(data: Any, steps: FieldPath = ()) -> Iterator[tuple[FieldPath, Any]]:
    """Yield the path and the value of each field in `data` that is neither an object nor an array."""
    # With an empty path, `value_at` only unwraps an increment, so that `{"$sum": n}` counts as the leaf n.
    value = value_at(data, ()) if steps and isinstance(data, dict) else data
    if isinstance(value, dict | list):
        for key, each in data.items() if isinstance(data, dict) else enumerate(data):
            if isinstance(each, (dict, list)):
                yield from leaves(each, (*steps, str(key)))
            else:  # most fields are plain, and a generator for each would be slow
                yield (*steps, str(key)), each
    elif steps:
        yield steps, value


def field_name(steps: FieldPath) -> str:
    """Write a path in the syntax that `field_path` parses."""
    plain = all(step and "." not in step and "/" not in step for step in steps)
    return ".".join(steps) if plain else "".join(f"/{escape_key(step)}" for step in steps)


def state_in(value: Any) -> str | None:
    """Return the label under which a boolean or short string is charted, such as "true" or "ON".

    Returns None for any other value.
    """
    if isinstance(value, bool):
        return "true" if value else "false"
    is_short = isinstance(value, str) and 0 < len(value) <= STATE_CHARACTERS
    return value if is_short and "\0" not in value else None


def number_in(value: Any) -> float | None:
    """Convert a value to a finite number for series and alarms. Return None if that is not possible.

    Booleans become 1 and 0. A string must be a plain decimal number in ASCII, so "NaN" and "1,500" are rejected.
    """
    if type(value) in _PLAIN_NUMBERS:
        return float(value) if abs(value) <= sys.float_info.max else None
    if isinstance(value, str):
        if len(value) > NUMBER_CHARACTERS or not _DECIMAL.fullmatch(value.strip(" \t\r\n")):
            return None
        value = float(value)
    return float(value) if is_number(value) and abs(value) <= sys.float_info.max else None


# -- sampling, when there are too many events to read them all -------------------------------------

_GOLDEN_RATIO: Final = (1 + 5**0.5) / 2


def spread(ranges: Sequence[range], weights: Sequence[int], count: int) -> list[int]:
    """Pick about `count` integers from `ranges`, spaced evenly within each range.

    `weights` gives each range's relative share of the picks.
    """
    total = sum(weights) or 1
    found: list[int] = []
    for keys, weight in zip(ranges, weights, strict=True):
        share = min(len(keys), -(-count * weight // total))
        for part in range(share):
            # Shift each pick by a varying amount. If several devices append in turn, evenly spaced picks could all come
            # from the same device.
            offset = len(found) * _GOLDEN_RATIO % 1
            found.append(keys[int((part + offset) * len(keys) / share)])
    return found


def spread_over_time(known: Sequence[tuple[int, int]], span: Span, count: int) -> list[int]:
    """Pick about `count` database keys whose events are likely to be evenly spaced over the time range `span`.

    Event times are estimated by interpolating `known`, a list of (key, time) pairs sorted by key.
    """
    gaps = []
    durations = []
    for (low, low_us), (high, high_us) in pairwise(known):
        first_us, last_us = sorted((low_us, high_us))
        gaps.append(range(low + 1, high))
        durations.append(max(0, min(last_us, span.until_us) - max(first_us, span.since_us) + 1))
    return spread(gaps, durations, count)
