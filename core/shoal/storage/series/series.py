"""Computes a time series from its events, whose values `Timeline` aggregates."""

# A series has three sources: the events in SQLite, the roll-ups of removed events, and `view.tail`. The tail has the
# recent events that are only in memory. The caller has already narrowed it to those that the query selects.

from __future__ import annotations

import json
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate, chain, compress, islice
from operator import itemgetter, not_
from typing import Any, Final, NamedTuple

import apsw
import msgspec

from shoal.model.rows import CONTENT_TYPE, DATA, EVENT_TYPE, POSITION, STREAM_ID
from shoal.model.series.blocks import Values
from shoal.model.series.extraction import Batch, Collector
from shoal.model.series.series import (
    FIELD_BYTES,
    Fields,
    Series,
    SeriesQuery,
    numeric_fields,
)
from shoal.model.time.timestamps import ALWAYS, Span, happened
from shoal.storage.extents import (
    without_altered,
)
from shoal.storage.filters import COST, happened_at
from shoal.storage.series.columns import LISTED, data_at, json_texts, read_columns, split_texts
from shoal.storage.series.series_candidates import candidates, cost_of, matching
from shoal.storage.series.series_roll_ups import RollUpReader, without_removed
from shoal.store.common.ports import ScanView
from shoal.types import decode_payload

SUGGESTED_FIELDS: Final = 20
SUGGESTING_BYTES: Final = 64 * 1024
"""The largest payload that is searched for field names to suggest when a series is empty.

A larger payload would take too long to search.
"""
BATCH_EVENTS: Final = 8_192
BATCH_BYTES: Final = 4 * 1024 * 1024
_DECODED_BYTES: Final = 64 * 1024
"""About this much JSON is decoded at once, because its objects take many times the memory."""
_decode: Final = msgspec.json.Decoder().decode


class _Events(NamedTuple):
    """SQL that selects the stored events of a series.

    `source` is the text after FROM, `arguments` are its parameters, and `time` is the expression for an event's time.
    """

    source: str
    arguments: dict[str, Any]
    time: str


def series(connection: apsw.Connection, view: ScanView, query: SeriesQuery) -> Series:
    """Compute the time series of a field. If the events exceed the row or byte limit, use a sample."""
    # Events that were removed since the view was taken may be in roll-ups by now, and must not count twice.
    view = without_removed(connection, view)
    # The indexes give the positions that may belong to the series, and `condition` selects those that do.
    positions, sampled = candidates(connection, view, query)
    condition, arguments = matching(connection, view, query)
    arguments["positions"] = json.dumps(positions)
    # `LISTED` is the SQL for the events whose positions are in that JSON array.
    events = _Events(f"{LISTED} {condition}", arguments, happened_at(connection))
    roll_ups = RollUpReader(connection, view, query)
    timeline = roll_ups.timeline(_span(connection, events, view, query, roll_ups))
    # No event after the last interval is read. That may narrow the requested range, but must not widen it.
    if query.span(ALWAYS).has(until_us := timeline.intervals.span.until_us):
        arguments["until_us"] = until_us

    def values_of(batch: list[int]) -> Values:
        return read_values(connection, read_rows(connection, condition, arguments, batch), [query.fields])[0]

    # A timeline merges roll-ups, cached summaries (none here) and single values, from memory and from SQLite.
    # `completed` adds what the roll-ups say about lost and ignored readings, and where they end.
    values = chain([tail_values(view, query.fields)], map(values_of, _batches(connection, sorted(positions))))
    found = roll_ups.completed(timeline.series(roll_ups.parts(timeline), (), values, sampled=sampled))
    # Coarse roll-ups or ignored readings already explain why a series has no points.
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
    tail = view.tail
    data = [decode_payload(row[DATA], row[CONTENT_TYPE]) for row in tail]
    collector = Collector(fields)
    collector.add(Batch(data, [row[STREAM_ID] for row in tail], [row[EVENT_TYPE] for row in tail]))
    return collector.values([*map(happened, tail)], [row[POSITION] for row in tail])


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


class Rows(NamedTuple):
    """Stored events, column by column.

    `costs` are their sizes in bytes, weighted by the SQL expression `COST`. `texts` are their data as JSON. An empty
    text means that the event must be read with `data_at`.
    """

    positions: Sequence[int]
    times_us: Sequence[int]
    streams: Sequence[str]
    versions: Sequence[int]
    types: Sequence[str]
    costs: Sequence[int]
    texts: Sequence[bytes]

    def at(self, places: Sequence[int]) -> Rows:
        """Return the rows with these indexes."""
        if len(places) < 2:  # `itemgetter` would not return a tuple
            return Rows._make([column[place] for place in places] for column in self)
        return Rows._make(map(itemgetter(*places), self))


def read_rows(
    connection: apsw.Connection, condition: str, arguments: dict[str, Any], listed: list[int]
) -> Rows:
    """Read the `listed` events that meet `condition`."""
    columns = ["e.position", happened_at(connection), "s.name", "e.version", "t.name", COST]
    # An altered event may not even be JSON. The series that could include it are refused, and the others must work.
    arguments = arguments | {"positions": msgspec.json.encode(without_altered(listed)).decode()}
    # An event with over four times its share of a batch gets an empty text, and is read singly later. That limits the
    # memory even if the sizes are not known yet.
    texts = json_texts("length(e.data) <= :longest")
    arguments["longest"] = 4 * BATCH_BYTES // max(1, len(listed))
    *found, joined = read_columns(connection, columns, f"{LISTED} {condition}", arguments, texts)
    return Rows._make([*found, split_texts(joined, len(found[0]))])


def read_values(connection: apsw.Connection, rows: Rows, wanted: Sequence[Fields]) -> list[Values]:
    """Return the sorted values of each of the `wanted` fields. Each event is decoded once for all of them."""
    positions, times_us, streams, _, types, costs, texts = rows
    collectors = [*map(Collector, wanted)]
    # This yields (position, data) for each event whose text is empty, in the order in which the loop meets them.
    read_singly = data_at(connection, [*compress(positions, map(not_, texts))])
    cumulative_bytes = [*accumulate(costs)]
    start = 0
    while start < len(texts):
        part = slice(start, bisect_right(cumulative_bytes, cumulative_bytes[start] + _DECODED_BYTES))
        start = part.stop
        if all(texts[part]):  # a fast path for when all data is JSON
            data = [*map(_decode, texts[part])]
        else:
            data = [_decode(text) if text else next(read_singly)[1] for text in texts[part]]
        batch = Batch(data, streams[part], types[part])
        for collector in collectors:
            collector.add(batch)
    return [collector.values(times_us, positions) for collector in collectors]
