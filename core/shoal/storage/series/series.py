"""Computes a time series.

SQLite extracts the fields, and `Timeline` aggregates them.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from itertools import chain, islice, product
from typing import Any, Final, NamedTuple

import apsw

from shoal.model.rows import CONTENT_TYPE, DATA, POSITION
from shoal.model.series.blocks import Values, sorted_values
from shoal.model.series.series import (
    FIELD_BYTES,
    FieldPath,
    Fields,
    Series,
    SeriesQuery,
    interpretations,
    is_index,
    numeric_fields,
    value_at,
)
from shoal.model.time.timestamps import ALWAYS, Span, happened
from shoal.storage.extents import (
    of_series,
    reads,
    without_altered,
)
from shoal.storage.filters import happened_at
from shoal.storage.series.series_candidates import LISTED, candidates, cost_of, matching
from shoal.storage.series.series_roll_ups import RollUpReader, without_removed
from shoal.store.common.ports import ScanView
from shoal.types import CBOR, decode_payload

SUGGESTED_FIELDS: Final = 20
SUGGESTING_BYTES: Final = 64 * 1024
"""The largest payload that is searched for field names to suggest when a series is empty.

A larger payload would take too long to search.
"""
BATCH_EVENTS: Final = 8_192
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


@reads(of_series)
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

    def values_of(batch: list[int]) -> Values:
        read, _ = read_fields(connection, condition, arguments, batch, query.fields)
        return sorted_values(read, states=query.fields.states)

    loose = chain([tail_values(view, query.fields)], map(values_of, _batches(connection, sorted(positions))))
    found = roll_ups.completed(timeline.series(roll_ups.parts(timeline), (), loose, sampled=sampled))
    if found.points or found.roll_up_us or found.ignored:
        return found
    return _explained(connection, events, view, found, roll_ups)


def _batches(connection: apsw.Connection, positions: list[int]) -> Iterator[list[int]]:
    """Divide events into batches whose fields are small enough to hold in memory."""
    if len(positions) > BATCH_EVENTS or (len(positions) > 1 and cost_of(connection, positions) > BATCH_BYTES):
        yield from _batches(connection, positions[: len(positions) // 2])
        yield from _batches(connection, positions[len(positions) // 2 :])
    else:
        yield positions


def tail_values(view: ScanView, fields: Fields) -> Values:
    """Return the values of the recent events that are only in memory."""
    columns: tuple[list[Any], ...] = [], [], []
    for row in view.tail:
        data = decode_payload(row[DATA], row[CONTENT_TYPE])
        for column, path in zip(columns, fields[:3], strict=True):
            if path is not None:
                column.append(value_at(data, path))
    found = Values([*map(happened, view.tail)], [row[POSITION] for row in view.tail], *columns)
    return sorted_values(found, states=fields.states)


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


def read_fields(
    connection: apsw.Connection, condition: str, arguments: dict[str, Any], listed: list[int], fields: Fields
) -> tuple[Values, dict[str, int]]:
    """Read the raw values of `fields` from the `listed` events that meet `condition`, in no particular order.

    Also return the lowest selected version of each stream.
    """
    named = {"value": fields.value, "minimum": fields.minimum, "maximum": fields.maximum}
    paths = {name: _json_paths(name, path) for name, path in named.items() if path is not None}
    texts = ", ".join(
        f"iif(e.content_type IS NULL, {_text_at(each)}, NULL) AS {name}" for name, each in paths.items()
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
    # An altered event may not even be JSON. The series that could include it are refused, and the others must work.
    arguments = arguments | {"positions": json.dumps(without_altered(listed))}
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


def _json_paths(name: str, path: FieldPath) -> dict[str, str]:
    """Return the possible SQLite JSON paths for `path`, as named SQL arguments.

    There can be several, because a number in `path` may be an object key or an array index.
    """
    tried = chain.from_iterable(product(*map(_json_steps, steps)) for steps in interpretations(path))
    return {f"{name}_{index}": "$" + "".join(each) for index, each in enumerate(tried)}


def _json_steps(step: str) -> tuple[str, ...]:
    return (f'."{step}"', f"[{step}]") if is_index(step) else (f".{json.dumps(step)}",)


def _text_at(paths: dict[str, str]) -> str:
    """Return SQL for the JSON text at the first of the paths that exists in an event's data."""
    tried = ", ".join(f"nullif(CAST(e.data AS TEXT) -> :{name}, 'null')" for name in paths)
    return f"coalesce({tried}, NULL)"
