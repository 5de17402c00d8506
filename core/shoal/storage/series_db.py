"""Computes a series. SQLite extracts and groups the values of JSON; Python does so for CBOR and the tail in memory."""

from __future__ import annotations

import json
from collections.abc import Iterator
from itertools import chain, product
from typing import Any, Final, NamedTuple

import apsw

from shoal.model.moments import Span, happened
from shoal.model.series import (
    FieldPath,
    Fields,
    Intervals,
    Series,
    SeriesQuery,
    Summary,
    Value,
    is_index,
    summary_of,
)
from shoal.storage.candidates import LISTED, candidates, matching
from shoal.storage.selecting import happened_at
from shoal.store.ports import ScanView
from shoal.types import CBOR, decode_payload

_INFINITY: Final = "9e999"


class _Events(NamedTuple):
    """The stored events of a series: the SQL after FROM, its arguments, and the SQL for the time of an event."""

    source: str
    arguments: dict[str, Any]
    time: str


def series(connection: apsw.Connection, view: ScanView, query: SeriesQuery) -> Series:
    """See shoal.store.ports.Queries."""
    positions, sampled = candidates(connection, view, query)
    condition, arguments = matching(connection, view, query)
    arguments["positions"] = json.dumps(positions)
    events = _Events(f"{LISTED} {condition}", arguments, happened_at(connection))
    intervals = Intervals(_span(connection, events, view, query), query.points)
    summaries = chain(
        _grouped_json(connection, events, query.fields, intervals),
        _decoded(connection, events, view, query.fields),
    )
    return Series(intervals.group(summaries), intervals.length_us, sampled)


def _span(connection: apsw.Connection, events: _Events, view: ScanView, query: SeriesQuery) -> Span:
    """The requested time. An end that was left out is the time of the first or the last event."""
    times = [time for time in (query.since_us, query.until_us) if time is not None]
    if len(times) < 2:
        sql = f"SELECT min({events.time}), max({events.time}) FROM {events.source}"  # noqa: S608 - constants
        times += (time for time in connection.execute(sql, events.arguments).get if time is not None)
        times += map(happened, view.tail)
    return Span(min(times, default=0), max(times, default=0))


def _decoded(
    connection: apsw.Connection, events: _Events, view: ScanView, fields: Fields
) -> Iterator[Summary]:
    """A summary for each event that SQLite cannot look into."""
    stored = connection.execute(
        f"SELECT e.data, e.content_type, {events.time}, e.position FROM {events.source} "  # noqa: S608 - constants
        f"AND e.content_type = '{CBOR}'",
        events.arguments,
    )
    in_tail = ((row[6], row[7], happened(row), row[2]) for row in view.tail)
    for data, content_type, clock_us, position in chain(stored, in_tail):
        summary = summary_of(decode_payload(data, content_type), fields, clock_us, position)
        if summary is not None:
            yield summary


def _grouped_json(
    connection: apsw.Connection, events: _Events, fields: Fields, intervals: Intervals
) -> Iterator[Summary]:
    """A summary of the JSON events of each interval."""
    paths = {name: _json_paths(name, path) for name, path in fields._asdict().items()}
    texts = ", ".join(f"{_text_at(each)} AS {name}" for name, each in paths.items())
    numbers = ", ".join(f"{_number_in(name)} AS {name}" for name in paths)
    # OFFSET keeps SQLite from merging the subqueries, which would extract a value again at each use.
    # `last` is a text that sorts like a `Value`, because max() takes no tuples.
    sql = f"""
        WITH texts AS (
            SELECT {events.time} - :start_us AS offset_us, e.position, {texts}
            FROM {events.source} AND e.content_type IS NULL LIMIT -1 OFFSET 0
        ), numbers AS (SELECT offset_us, position, {numbers} FROM texts LIMIT -1 OFFSET 0)
        SELECT min(ifnull(minimum, value)), max(ifnull(maximum, value)), count(*),
            max(printf('%019d %019d %s', offset_us, position, quote(value))) AS last
        FROM numbers WHERE value IS NOT NULL GROUP BY min(offset_us / :length_us, :points - 1)
    """  # noqa: S608 - constants
    start_us = intervals.span.since_us
    arguments = events.arguments | {
        "start_us": start_us,
        "length_us": intervals.length_us,
        "points": intervals.points,
    }
    for each in paths.values():
        arguments |= each
    for minimum, maximum, count, last in connection.execute(sql, arguments):
        offset_us, position, number = last.split()
        yield Summary(minimum, maximum, Value(start_us + int(offset_us), int(position), float(number)), count)


def _json_paths(name: str, path: FieldPath | None) -> dict[str, str]:
    """The paths in SQLite's notation that `path` may mean, as named arguments. A number is a key or an array index."""
    if path is None:
        return {}
    steps = [(f'."{step}"', f"[{step}]") if is_index(step) else (f".{json.dumps(step)}",) for step in path]
    return {f"{name}_{index}": "$" + "".join(each) for index, each in enumerate(product(*steps))}


def _text_at(paths: dict[str, str]) -> str:
    """SQL for the JSON text at the one of the paths that an event's data has."""
    tried = ", ".join(f"CAST(e.data AS TEXT) -> :{name}" for name in paths)
    return f"coalesce({tried}, NULL)" if paths else "NULL"


def _number_in(text: str) -> str:
    """SQL for the number that a JSON text is, plain or as `{"$sum": n}`. NULL for anything else."""
    summed = f"({text} -> '$.$sum')"
    # Of all JSON texts, only numbers sort between these two characters. That is much faster than json_type().
    numeric = "BETWEEN '-' AND ':'"
    number = (
        f"CASE WHEN {text} {numeric} THEN {text} "
        f"WHEN {summed} {numeric} AND json_remove({text}, '$.$sum') = '{{}}' THEN {summed} END"
    )
    return f"nullif(nullif(CAST({number} AS REAL), {_INFINITY}), -{_INFINITY})"
