"""Merges events into roll-ups. Any division of the events into steps gives the same series, apart from rounding.

The exception is a reading whose time lies between two that an earlier step has merged: it changes neither
`increase` nor `time_mean`.

A *row* covers consecutive intervals of one stream. Its *columns* each hold one field, of one event type or of all, and
a *cell* is what one interval keeps of one column. A *shape* is the set of numeric fields of an event. A *sieve* takes
out the readings that an admin has ruled out, with the overrides `valid` and `ignore`.

`merge` takes these steps for each row that the events belong to:

1. It decodes the stored row, if there is one, and turns the events into readings. Placeholders are only counted.
2. It replaces by blanks the readings that have failed, and those that a sieve rejects.
3. It admits new columns, as far as the row has room for them.
4. It adds the values of each interval to their cells. Those at the very start of the interval also go to a second
   column, the *opening*. Blanks and outages between two readings count in their cell, and the row lists the other
   blanks separately.
5. It encodes the row, and gives up detail until that fits into `MAX_ROW_BYTES`.

The set `left_out` is passed through all steps, and collects the names of the fields that did not fit.
"""

# The `Key` of a column is `(states, event_type, name, opening)`. `states` says that the column has texts such as "open"
# instead of numbers, and an `event_type` of None stands for all types. Openings exist because a series whose range ends
# at the start of an interval includes the readings of that instant, but no others of the interval.
#
# A `Cell` has the count, the sum, the first time and the last of its values. Its `lows` and `highs` are `Extremes`: the
# lowest or highest values, each with the shape of its event (`_needed` says why one is not enough). Its *run* has the
# few readings that `increase` and `time_mean` need.

from __future__ import annotations

import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from operator import itemgetter
from typing import Any, Final

from shoal.model.lost import is_lost
from shoal.model.rows import CONTENT_TYPE, DATA, EVENT_TYPE, POSITION, STREAM_ID, Row
from shoal.model.series.judgement import FieldRules
from shoal.model.series.roll_ups import Merged, row_start
from shoal.model.series.roll_ups_codec import (
    MAX_ROW_BYTES,
    ROW_INTERVALS,
    VERSION,
    Cell,
    Content,
    Extremes,
    Key,
    Reader,
    RollUp,
    Shape,
    encode,
)
from shoal.model.series.roll_ups_fields import Reading, admit, describe, dotted_keys, fill, nested_name
from shoal.model.series.roll_ups_judge import Judge, Rules
from shoal.model.series.runs import Run, RunMark, joined, run_of, without_blanks
from shoal.model.series.series import Value
from shoal.model.series.sieve import Sieve
from shoal.model.time.timestamps import Span, happened
from shoal.types import decode_payload

REPORTED_FIELDS: Final = 100
EXTREMES: Final = 32
"""The length limit of `Extremes`. Only an interval with more fields and more shapes than this can exceed it."""
BLANK_FIELDS: Final = 512
"""A row keeps the blanks of this many keys, and first those of its columns."""
_NO_EVENT: Final = -1
"""The position of a blank that marks the start of an ignored period or an outage. A row does not list such a blank."""
_NO_SHAPE: Final[Shape] = frozenset()

_Blanks = list[tuple[int, int]]
"""The times and positions at which a field had no value (see `shoal.model.series.runs`)."""
_Sample = tuple[int, int, Any, Shape]
"""The time, position and value of a field in one event, and the event's shape."""


def merge(
    existing: Iterable[RollUp],
    events: Iterable[Row],
    interval_us: int,
    rules: Rules = lambda _: FieldRules(),
) -> Merged:
    """Add events of one stream to its rows, and return one new row for each row that they belong to.

    `existing` must include the stored rows with their starts and this interval, and should have the row before the
    first, which shows the sensor's pace. Raises DatabaseCorrupt if one that is needed is damaged.
    """
    stored = {row.start_us: row for row in existing if row.interval_us == interval_us}
    by_row = defaultdict(list)
    for event in sorted(events, key=lambda event: (happened(event), event[POSITION])):
        by_row[row_start(happened(event), interval_us)].append(event)
    rows = []
    left_out: set[str] = set()
    for start_us, row_events in by_row.items():
        content = Reader(stored[start_us]).content() if start_us in stored else Content({}, {}, {})
        earlier = stored.get(start_us - ROW_INTERVALS * interval_us)
        _add(content, row_events, interval_us, Judge(row_events[0][STREAM_ID], rules, earlier), left_out)
        rows.append(_fitted(start_us, interval_us, content, left_out))
        stored[start_us] = rows[-1]
    return Merged(rows, tuple(sorted(left_out)[:REPORTED_FIELDS]), len(left_out))


def drop_before(row: RollUp, before_us: int) -> RollUp | None:
    """Return `row` without the intervals that end at or before `before_us`, or None if nothing remains."""
    if row.end_us <= before_us:
        return None
    reader = Reader(row)
    content = reader.content()
    first_us = before_us - before_us % row.interval_us
    columns = {
        key: kept
        for key, cells in content.columns.items()
        if (kept := {start_us: cell for start_us, cell in cells.items() if start_us >= first_us})
    }
    lost = {start_us: count for start_us, count in content.lost.items() if start_us >= first_us}
    blanks = {
        key: each[bisect_left(each, (first_us,)) :]
        for key, each in content.blanks.items()
        if each[-1][0] >= first_us
    }
    rest = Content(columns, lost, blanks)
    # The row keeps its format. In a later one, the intervals that stay would take more space, and might not fit.
    return encode(row.start_us, row.interval_us, rest, reader.version) if any(rest) else None


def _add(
    content: Content,
    events: Sequence[Row],
    interval_us: int,
    judge: Judge,
    left_out: set[str],
) -> None:
    """Add `events`, which are in time order, to the content of their row."""
    decoded = []
    for event in events:
        if is_lost(event):
            start_us = happened(event) // interval_us * interval_us
            content.lost[start_us] = content.lost.get(start_us, 0) + 1
        else:
            decoded.append((event, decode_payload(event[DATA], event[CONTENT_TYPE])))
    readings = _readings(content, decoded, left_out)
    judge.sift(readings, [data for _, data in decoded], content.columns)
    admitted = admit(content.columns, readings, left_out)
    _continue_nested(content, admitted)
    blanks = _all_blanks(content, readings, admitted, judge.rules)
    by_interval = defaultdict(list)
    for reading in readings:
        by_interval[reading.clock_us // interval_us * interval_us].append(reading)
    for start_us, interval_readings in by_interval.items():
        samples_by_key = _samples(interval_readings, admitted)
        opening = _samples([each for each in interval_readings if each.clock_us == start_us], admitted)
        samples_by_key.update((key._replace(opening=True), samples) for key, samples in opening.items())
        cell_cache: dict[Key, tuple[object, Cell]] = {}
        for key, samples in samples_by_key.items():
            cells = content.columns.setdefault(key, {})
            column_blanks = blanks.get(key, [])
            interval_blanks = column_blanks[
                bisect_left(column_blanks, (start_us,)) : bisect_left(
                    column_blanks, (start_us + interval_us,)
                )
            ]
            # Most fields come in only one event type. The column of that type and the column of all types then have the
            # same inputs, so their cell is computed only once.
            field = key._replace(event_type=None)
            if not (key.states or key.opening):
                outages_us = judge.outages_us(key, cells, start_us, _with_blanks(samples, interval_blanks))
                interval_blanks += ((each, _NO_EVENT) for each in outages_us)
            inputs = (cells.get(start_us), samples, interval_blanks)
            if field not in cell_cache or cell_cache[field][0] != inputs:
                cell_cache[field] = inputs, _cell(*inputs, states=key.states)
            cell = cell_cache[field][1]
            if sieve := judge.rules(key.name).sieve:
                cell = cell._replace(gaps=_gaps(cells.get(start_us), cell, sieve))
            cells[start_us] = _shortened(key, cell, EXTREMES, left_out)
    # Replace the row's list of blanks by those that no cell covers. The fields that have a column sort first.
    content.blanks.clear()
    for key in sorted(blanks, key=lambda key: key not in content.columns)[:BLANK_FIELDS]:
        if kept := _outer_blanks(blanks[key], content.columns.get(key, {}), interval_us):
            content.blanks[key] = kept


def _all_blanks(
    content: Content, readings: Sequence[Reading], admitted: Collection[Key], rules: Rules
) -> dict[Key, _Blanks]:
    """Return the blanks of a row and of `readings`, and the starts of ignored periods."""
    blanks: dict[Any, _Blanks] = defaultdict(list, content.blanks)
    for reading in readings:
        for name in reading.blanks:
            for event_type in (None, reading.event_type):
                # This tuple equals the `Key` of the field's column of numbers.
                blanks[False, event_type, name, False].append(reading[:2])
    for key in admitted:
        if not key.states and (sieve := rules(key.name).sieve):
            blanks[key] += ((each.since_us, _NO_EVENT) for each in sieve.periods)
    return {Key(*key): sorted(each) for key, each in blanks.items()}


def _outer_blanks(blanks: _Blanks, cells: dict[int, Cell], interval_us: int) -> _Blanks:
    """Return the first blank before and after the readings of each interval. A field of text needs only one in all."""
    # The key is an interval's start, and whether the blank precedes that interval's readings. A field without cells of
    # numbers uses the start 0 throughout, and so keeps only its first blank.
    kept: dict[tuple[int, bool], tuple[int, int]] = {}
    for time_us, position in blanks:
        start_us = time_us - time_us % interval_us if cells else 0
        is_before = start_us not in cells or time_us < cells[start_us].first_us
        # `last[:2]` is the time and position of the cell's last reading. Blanks between readings are in its run.
        if position != _NO_EVENT and (is_before or (time_us, position) > cells[start_us].last[:2]):
            kept.setdefault((start_us, is_before), (time_us, position))
    return [*kept.values()]


def _gaps(old: Cell | None, new: Cell, sieve: Sieve) -> tuple[Span, ...]:
    """Return the ignored periods within a cell of which it holds no reading, so that a series need not drop it."""

    def may_hold(cell: Cell | None, period: Span) -> bool:
        # This sieve has no limits on values, so the zeros, which stand for the cell's extremes, have no effect.
        period_sieve = Sieve(periods=(period,))
        return cell is not None and period_sieve.touches(cell.first_us, cell.last.clock_us, 0, 0, cell.gaps)

    # `may_hold` is true if the period overlaps the cell, and is not a known gap. The new readings were sifted, so the
    # merged cell has a reading of the period only if `old` has one.
    return tuple(each for each in sieve.periods if may_hold(new, each) and not may_hold(old, each))


def _readings(content: Content, decoded: Sequence[tuple[Row, Any]], left_out: set[str]) -> list[Reading]:
    # A column is normally named by a JSON pointer, such as `/a/b`. But a series may ask for the *dotted path* `a.b`,
    # which means both that nested field and a single key with a dot. Once an event has such a key, the path gets a
    # column of its own, which collects both meanings.
    dotted = {key.name for key in content.columns if not key.name.startswith("/")}
    dotted.update(key for _, data in decoded for key in dotted_keys(data))
    # A dotted path can lead to a value only in the events that have its first step, or all of it, as a key.
    by_first_step = defaultdict(list)
    for name in sorted(dotted):
        by_first_step[name.partition(".")[0]].append(name)
        by_first_step[name].append(name)
    readings = []
    for event, data in decoded:
        reading = Reading(happened(event), event[POSITION], event[EVENT_TYPE], {}, {}, [], [])
        top_level_keys = (
            map(str, range(len(data))) if isinstance(data, list) else data if isinstance(data, dict) else ()
        )
        fill(
            reading, data, [name for step in top_level_keys for name in by_first_step.get(step, ())], left_out
        )
        readings.append(reading)
    return readings


def _continue_nested(content: Content, admitted: Collection[Key]) -> None:
    """Begin each new dotted column, such as `a.b`, as a copy of `/a/b`, so that its series keeps earlier values."""
    columns = content.columns
    for states, _, name, _ in sorted(key for key in admitted if key.event_type is None):
        if name.startswith("/") or Key(states, None, name) in columns:
            continue
        nested = nested_name(name)
        copies = {
            key._replace(name=name): dict(cells)
            for key, cells in columns.items()
            if (key.states, key.name) == (states, nested)
        }
        columns.update(copies)
        # Every shape that has the nested field gets the new name too. Shapes have only numeric fields.
        for cells in columns.values() if copies and not states else ():
            for start_us, cell in cells.items():
                lows, highs = (
                    tuple((value, shape | {name} if nested in shape else shape) for value, shape in side)
                    for side in (cell.lows, cell.highs)
                )
                cells[start_us] = cell._replace(lows=lows, highs=highs)


def _samples(readings: Sequence[Reading], admitted: Collection[Key]) -> dict[Key, list[_Sample]]:
    """Sort the values of one interval into their columns."""
    found: dict[Key, list[_Sample]] = {}
    # Events with the same type and fields share a plan: their shape, and the lists in `found` that get their values.
    plans: dict[tuple[Any, ...], tuple[Shape, list[tuple[str, list[_Sample]]]]] = {}
    for reading in readings:
        for states, values in ((False, reading.numbers), (True, reading.states)):
            if (layout := (states, reading.event_type, *values)) not in plans:
                keys = (Key(states, each, name) for each in (None, reading.event_type) for name in values)
                targets = [(key.name, found.setdefault(key, [])) for key in keys if key in admitted]
                plans[layout] = (_NO_SHAPE if states else frozenset(name for name, _ in targets), targets)
            shape, targets = plans[layout]
            for name, samples in targets:
                samples.append((reading.clock_us, reading.position, values[name], shape))
    return found


def _cell(old: Cell | None, samples: Sequence[_Sample], blanks: _Blanks, *, states: bool) -> Cell:
    """Return the cell of `samples`, which are in time order, together with what `old` holds."""
    by_shape = defaultdict(list)
    for _, _, value, shape in samples:
        by_shape[shape].append(value)
    lows = [(min(values), shape) for shape, values in by_shape.items()]
    highs = [(max(values), shape) for shape, values in by_shape.items()]
    values = [sample[2] for sample in samples]
    events = len(samples)
    first_us = samples[0][0]
    last = Value(*samples[-1][:3])
    total = 0.0 if states else sum(values)
    if blanks:
        # Blanks join as NaN only now, so that they affect the run, but not the count, the sum or the extremes.
        samples = _with_blanks(samples, blanks)
        values = [sample[2] for sample in samples]
    if old is None:
        run = None if states else run_of([sample[0] for sample in samples], values)
    else:
        run = None if old.run is None else _extended(old, old.run, samples)
        events = events + old.events
        first_us = min(first_us, old.first_us)
        last = max(last, old.last)
        total += old.total
        lows += old.lows
        highs += old.highs
    lows.sort(key=itemgetter(0))
    highs.sort(key=itemgetter(0), reverse=True)
    return Cell(events, first_us, last, _needed(lows), _needed(highs), total, run and without_blanks(run))


def _with_blanks(samples: Sequence[_Sample], blanks: _Blanks) -> Sequence[_Sample]:
    return sorted([*samples, *((*each, math.nan, _NO_SHAPE) for each in blanks)]) if blanks else samples


def _extended(old: Cell, run: Run, samples: Sequence[_Sample]) -> Run:
    """Extend the run of `old` at both ends. It cannot take readings in between."""
    before = (RunMark(sample[0], sample[2]) for sample in samples if sample[0] < old.first_us)
    after = (RunMark(sample[0], sample[2]) for sample in samples if sample[:2] > old.last[:2])
    return joined((before, run, after))


def _needed(ranked: Sequence[tuple[Any, Shape]]) -> Extremes:
    """Keep each value whose event is the first in `ranked` to have some field, or the first to lack one."""
    # A series with `min_field` or `max_field` needs the extreme among the events that have some other field, and among
    # those that lack it. `ranked` begins with the most extreme value, so the first of each kind is enough.
    kept = [ranked[0]]
    # These are the fields that any, and that all, of the kept events have. `<=` tests for a subset.
    in_any = in_all = ranked[0][1]
    for value, shape in ranked[1:]:
        if not in_all <= shape <= in_any:
            kept.append((value, shape))
            in_any = in_any | shape
            in_all = in_all & shape
    return tuple(kept)


def _shortened(key: Key, cell: Cell, most: int, left_out: set[str]) -> Cell:
    if len(cell.lows) <= most and len(cell.highs) <= most:
        return cell
    left_out.add(f"{describe(key._replace(event_type=None))} (together with min_field or max_field)")
    return cell._replace(lows=cell.lows[:most], highs=cell.highs[:most])


def _fitted(start_us: int, interval_us: int, content: Content, left_out: set[str]) -> RollUp:
    """Encode a row. If it is too large, give up blanks and further extremes, then whole columns, states first."""
    row = encode(start_us, interval_us, content, VERSION)
    if len(row.data) <= MAX_ROW_BYTES:
        return row
    columns = {
        key: {at_us: _shortened(key, cell, 1, left_out) for at_us, cell in content.columns[key].items()}
        for key in sorted(
            content.columns, key=lambda key: (key.states, key.event_type is not None, key.opening)
        )
    }
    while (
        len((row := encode(start_us, interval_us, Content(columns, content.lost, {}), VERSION)).data)
        > MAX_ROW_BYTES
    ):
        # `popitem` takes the columns that were sorted last. A sixteenth goes at once, since each try encodes the row.
        left_out.update(describe(columns.popitem()[0]) for _ in range(1 + len(columns) // 16))
    return row
