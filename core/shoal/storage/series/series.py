"""Computes a time series.

SQLite aggregates the stored JSON events. Python aggregates CBOR events, and the newest events, which are still in
memory.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from itertools import chain, islice, product
from typing import Any, Final, NamedTuple

import apsw

from shoal.model.rows import CONTENT_TYPE, DATA, POSITION
from shoal.model.series.blocks import Values, sorted_values
from shoal.model.series.series import (
    FIELD_BYTES,
    NUMBER_CHARACTERS,
    STATE_CHARACTERS,
    FieldPath,
    Fields,
    Intervals,
    Series,
    SeriesQuery,
    Summary,
    Value,
    interpretations,
    is_index,
    numeric_fields,
    summary_of,
    value_at,
)
from shoal.model.time.timestamps import ALWAYS, Span, happened
from shoal.storage.filters import happened_at
from shoal.storage.series.series_candidates import LISTED, candidates, cost_of, matching
from shoal.storage.series.series_roll_ups import RollUpReader, without_removed
from shoal.store.common.ports import ScanView
from shoal.types import CBOR, decode_payload

_INFINITY: Final = "9e999"
SUGGESTED_FIELDS: Final = 20
SUGGESTING_BYTES: Final = 64 * 1024
"""The largest payload that is searched for field names to suggest when a series is empty.

A larger payload would take too long to search.
"""
BATCH_BYTES: Final = 4 * 1024 * 1024
_NESTED_CHARACTERS: Final = 512
"""The length limit for JSON arrays and objects that the series query returns.

Such values matter only as counter increments, such as `{"$sum": 1}`, which are always shorter.
"""


class _Events(NamedTuple):
    """SQL that selects the stored events of a series.

    `source` is the text after FROM, `arguments` are its parameters, and `time` is the expression for an event's time.
    """

    source: str
    arguments: dict[str, Any]
    time: str


def series(connection: apsw.Connection, view: ScanView, query: SeriesQuery) -> Series:
    """Compute the time series of a field. If the events exceed the row or byte limit, use a sample."""
    view = without_removed(connection, view)
    positions, sampled = candidates(connection, view, query)
    condition, arguments = matching(connection, view, query)
    arguments["positions"] = json.dumps(positions)
    events = _Events(f"{LISTED} {condition}", arguments, happened_at(connection))
    roll_ups = RollUpReader(connection, view, query)
    timeline = roll_ups.timeline(_span(connection, events, view, query, roll_ups))
    if query.span(ALWAYS).has(until_us := timeline.intervals.span.until_us):
        arguments["until_us"] = until_us
    loose = [tail_values(view, query.fields)]
    if query.every is None and not query.increase:
        timeline.add(_grouped_json(connection, events, query.fields, timeline.intervals))
        timeline.add(_decoded(connection, events, query.fields))
    else:
        # SQL knows neither the calendar nor the rule of a counter.
        for batch in _batches(connection, sorted(positions)):
            read, _ = read_fields(
                connection, condition, arguments | {"positions": json.dumps(batch)}, query.fields
            )
            loose.append(sorted_values(read, states=query.fields.states))
    found = roll_ups.completed(timeline.series(roll_ups.parts(timeline), (), loose, sampled=sampled))
    if found.points or found.roll_up_us:
        return found
    return _explained(connection, events, view, found, roll_ups)


def _batches(connection: apsw.Connection, positions: list[int]) -> Iterator[list[int]]:
    """Divide events into batches whose fields are small enough to hold in memory."""
    if len(positions) > 1 and cost_of(connection, positions) > BATCH_BYTES:
        yield from _batches(connection, positions[: len(positions) // 2])
        yield from _batches(connection, positions[len(positions) // 2 :])
    else:
        yield positions


def tail_values(view: ScanView, fields: Fields) -> Values:
    """Return the values of the recent events that are only in memory."""
    found = (
        summary_of(decode_payload(row[DATA], row[CONTENT_TYPE]), fields, happened(row), row[POSITION])
        for row in view.tail
    )
    return Values.of(filter(None, found))


def _explained(
    connection: apsw.Connection, events: _Events, view: ScanView, empty: Series, roll_ups: RollUpReader
) -> Series:
    """Add hints to an empty series, so that the caller can distinguish a wrong field from a range without events."""
    sql = f"SELECT count(*), max(e.position) FROM {events.source}"  # noqa: S608 - constants
    count, position = connection.execute(sql, events.arguments).get
    sql = "SELECT data, content_type FROM event WHERE position = ?"
    last = (
        (view.tail[-1][DATA], view.tail[-1][CONTENT_TYPE])
        if view.tail
        else connection.execute(sql, (position,)).fetchone()
    )
    data = decode_payload(*last) if last and len(last[0]) <= SUGGESTING_BYTES else None
    known = numeric_fields(data) if last else roll_ups.other_fields()
    names = (name for name in islice(known, SUGGESTED_FIELDS) if len(name) <= FIELD_BYTES)
    return empty._replace(events_without_value=count + len(view.tail), numeric_fields=tuple(names))


def _span(
    connection: apsw.Connection, events: _Events, view: ScanView, query: SeriesQuery, roll_ups: RollUpReader
) -> Span:
    """Return the requested time range. A missing bound defaults to the time of the first or the last event."""
    times = [time for time in (query.since_us, query.until_us) if time is not None]
    if len(times) < 2:
        sql = f"SELECT min({events.time}), max({events.time}) FROM {events.source}"  # noqa: S608 - constants
        times += (time for time in connection.execute(sql, events.arguments).get if time is not None)
        times += map(happened, view.tail)
        times += roll_ups.ends()
    return Span(min(times, default=0), max(times, default=0))


def _decoded(connection: apsw.Connection, events: _Events, fields: Fields) -> Iterator[Summary]:
    """Decode the events in CBOR, which SQL cannot aggregate, and yield a one-event summary for each."""
    stored = connection.execute(
        f"SELECT e.data, e.content_type, {events.time}, e.position FROM {events.source} "  # noqa: S608 - constants
        f"AND e.content_type = '{CBOR}'",
        events.arguments,
    )
    for data, content_type, clock_us, position in stored:
        summary = summary_of(decode_payload(data, content_type), fields, clock_us, position)
        if summary is not None:
            yield summary


def _grouped_json(
    connection: apsw.Connection, events: _Events, fields: Fields, intervals: Intervals
) -> Iterator[Summary]:
    """Yield one summary per time interval of the events with JSON data, computed in SQLite."""
    named = {"value": fields.value, "minimum": fields.minimum, "maximum": fields.maximum}
    value_in = _state_in if fields.states else _number_in
    paths = {name: json_paths(name, path) for name, path in named.items()}
    texts = ", ".join(f"{text_at(each)} AS {name}" for name, each in paths.items())
    numbers = ", ".join(f"{value_in(name)} AS {name}" for name in paths)
    # OFFSET keeps SQLite from merging the subqueries, which would repeat the JSON extraction at each use of a value.
    # SQL's max() cannot compare tuples, so the `last` column encodes (time, position, value) as sortable text.
    sql = f"""
        WITH texts AS (
            SELECT {events.time} - :start_us AS offset_us, e.position, {texts}
            FROM {events.source} AND e.content_type IS NULL LIMIT -1 OFFSET 0
        ), numbers AS (SELECT offset_us, position, {numbers} FROM texts LIMIT -1 OFFSET 0)
        SELECT min(ifnull(minimum, value)), max(ifnull(maximum, value)), count(*), total(value),
            max(printf('%019d %019d %s', offset_us, position, {"value" if fields.states else "quote(value)"}))
        FROM numbers WHERE value IS NOT NULL GROUP BY min(offset_us / :length_us, :points - 1)
    """  # noqa: S608 - constants
    start_us = intervals.whole.since_us
    arguments = events.arguments | {
        "start_us": start_us,
        "length_us": intervals.length_us,
        "points": intervals.points,
    }
    for each in paths.values():
        arguments |= each
    for minimum, maximum, count, total, last in connection.execute(sql, arguments):
        offset_us, position, text = last.split(" ", 2)
        value = Value(start_us + int(offset_us), int(position), text if fields.states else float(text))
        # SQLite returns NULL instead of NaN, which a sum can become after an overflow.
        yield Summary(
            minimum, maximum, value, count, 0.0 if fields.states else math.nan if total is None else total
        )


def read_fields(
    connection: apsw.Connection, condition: str, arguments: dict[str, Any], fields: Fields
) -> tuple[Values, dict[str, int]]:
    """Read the raw values of `fields` from the selected events, in no particular order.

    Also return the lowest selected version of each stream.
    """
    named = {"value": fields.value, "minimum": fields.minimum, "maximum": fields.maximum}
    paths = {name: json_paths(name, path) for name, path in named.items() if path is not None}
    texts = ", ".join(
        f"iif(e.content_type IS NULL, {text_at(each)}, NULL) AS {name}" for name, each in paths.items()
    )
    lists = ", ".join(
        f"'[' || ifnull(group_concat(iif({name} IS NULL OR ({name} GLOB '[[{{]*' "
        f"AND length({name}) > {_NESTED_CHARACTERS}), 'null', {name})), '') || ']'"
        for name in paths
    )
    # Fetch each column as one JSON array, because fetching row by row would reacquire the GIL for every row.
    sql = f"""
        WITH found AS MATERIALIZED (
            SELECT e.stream, e.version, e.position, e.content_type, {happened_at(connection)} AS time_us, {texts}
            FROM {LISTED} {condition}
        ), firsts AS (SELECT stream, min(version) AS first FROM found GROUP BY stream)
        SELECT (SELECT json_group_object(s.name, first) FROM firsts JOIN stream s ON s.id = stream),
            json_group_array(time_us), json_group_array(position),
            json_group_array(position) FILTER (WHERE content_type = '{CBOR}'), {lists}
        FROM found
    """  # noqa: S608 - constants
    row = connection.execute(sql, arguments | dict(chain.from_iterable(map(dict.items, paths.values())))).get
    versions, times_us, positions, in_cbor = map(json.loads, row[:4])
    columns = dict(zip(paths, map(_parsed, row[4:]), strict=True))
    indexes = {position: index for index, position in enumerate(positions)} if in_cbor else {}
    sql = f"SELECT e.position, e.data FROM {LISTED}"  # noqa: S608 - constants
    for position, raw in connection.execute(sql, {"positions": json.dumps(in_cbor)}):
        data = decode_payload(raw, CBOR)
        for name, column in columns.items():
            column[indexes[position]] = value_at(data, named[name] or ())
    return Values(times_us, positions, *(columns.get(name, ()) for name in named)), versions


def _parsed(text: str) -> list[Any]:
    """Decode a JSON array of field values, replacing each `{"$sum": n}` with n."""
    items: list[Any] = json.loads(text, parse_int=float)
    return [value_at(item, ()) for item in items] if "{" in text else items


def json_paths(name: str, path: FieldPath | None) -> dict[str, str]:
    """Return the possible SQLite JSON paths for `path`, as named SQL arguments.

    There can be several, because a number in `path` may be an object key or an array index.
    """
    if path is None:
        return {}
    tried = chain.from_iterable(product(*map(_json_steps, steps)) for steps in interpretations(path))
    return {f"{name}_{index}": "$" + "".join(each) for index, each in enumerate(tried)}


def _json_steps(step: str) -> tuple[str, ...]:
    return (f'."{step}"', f"[{step}]") if is_index(step) else (f".{json.dumps(step)}",)


def text_at(paths: dict[str, str]) -> str:
    """Return SQL for the JSON text at the first of the paths that exists in an event's data."""
    tried = ", ".join(f"nullif(CAST(e.data AS TEXT) -> :{name}, 'null')" for name in paths)
    return f"coalesce({tried}, NULL)" if paths else "NULL"


def _state_in(text: str) -> str:
    """Return SQL that converts the JSON expression `text` to a text value such as `ON`, or to NULL.

    This is the SQL equivalent of `state_in`.
    """
    plain = f"iif({text} >= '{{' AND json_remove({text}, '$.$sum') = '{{}}', {text} -> '$.$sum', {text})"
    return (
        f"(SELECT CASE WHEN plain IN ('true', 'false') THEN plain WHEN plain < '#' "  # noqa: S608 - constants
        f"AND length(plain ->> '$') BETWEEN 1 AND {STATE_CHARACTERS} AND NOT instr(plain ->> '$', char(0)) "
        f"THEN plain ->> '$' END FROM (SELECT {plain} AS plain))"
    )


def _number_in(text: str) -> str:
    """Return SQL that converts the JSON expression `text` to a number, as `number_at` does.

    The JSON may be a plain value, or an increment `{"$sum": n}`, which yields n. The SQL yields NULL if the value does
    not represent a number.
    """
    summed = f"({text} -> '$.$sum')"
    number = (
        f"CASE WHEN {text} < '{{' THEN {_digits(text)} "
        f"WHEN {summed} IS NOT NULL AND json_remove({text}, '$.$sum') = '{{}}' THEN {_digits(summed)} END"
    )
    return f"nullif(nullif(CAST({number} AS REAL), {_INFINITY}), -{_INFINITY})"


def _digits(text: str) -> str:
    """Return SQL that extracts the numeric text from the JSON expression `text`, or yields NULL if there is none.

    Numbers, booleans and numeric strings are accepted, as in `shoal.model.series.series.number_in`.
    """
    # Match decimals with GLOB, because SQLite has no regular expressions and a Python function would acquire the GIL
    # for each row.
    decimal = (
        "(ltrim(word, '+-') GLOB '[0-9]*' OR ltrim(word, '+-') GLOB '.[0-9]*') AND word GLOB '*[0-9.]' "
        "AND word NOT GLOB '*[^0-9.eE+-]*' AND word NOT GLOB '*[^eE][+-]*' "
        "AND word NOT GLOB '*[.eE]*.*' AND word NOT GLOB '*[eE]*[eE]*'"
    )
    # The first character gives the JSON type, and testing it is much faster than json_type(). Strings that contain NUL
    # are rejected, because GLOB would ignore everything after the NUL.
    return (
        f"CASE WHEN {text} BETWEEN '-' AND ':' THEN {text} WHEN {text} = 'true' THEN 1 WHEN {text} = 'false' THEN 0 "  # noqa: S608 - constants
        f"WHEN {text} < '#' AND length({text} ->> '$') <= {NUMBER_CHARACTERS} AND NOT instr({text}, '\\u0000') THEN "
        f"(SELECT word FROM (SELECT trim({text} ->> '$', char(9, 10, 13, 32)) AS word LIMIT -1 OFFSET 0) "
        f"WHERE {decimal}) END"
    )
