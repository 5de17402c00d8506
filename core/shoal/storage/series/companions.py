"""Finds the *companions* of a series: other series that cost little to summarise along with it.

The events of many sensors are interleaved in the file, so reading one sensor's temperature reads the same pages as its
humidity and its neighbours. Whoever draws one of those charts will probably draw the others.
"""

from __future__ import annotations

import json
from contextlib import suppress
from itertools import islice
from typing import Final, NamedTuple

import apsw

from shoal.errors import InvalidRequest
from shoal.model.series.series import Fields, SeriesQuery, field_name, field_path, leaves, number_in
from shoal.storage.extents import (
    altered_ranges,
)
from shoal.storage.filters import JOINS, VISIBLE, scalar, visible_arguments
from shoal.storage.series.columns import data_at
from shoal.storage.series.series import SUGGESTING_BYTES
from shoal.storage.series.series_chunks import event_positions
from shoal.store.common.ports import ScanView

COMPANION_FIELDS: Final = 8
COMPANION_STREAMS: Final = 64
NEAR_POSITIONS: Final = 1_024
SIMILAR_RATE: Final = 4
"""A companion's stream has at most this many times as many events, or as few, within `NEAR_POSITIONS`."""


class _Nearby(NamedTuple):
    """A stream that has events in a range of positions. `position` and `event_type` are those of the first."""

    stream_id: str
    events: int
    position: int
    event_type: str


def companions(
    connection: apsw.Connection, view: ScanView, query: SeriesQuery, gap: range, *, neighbours: bool
) -> list[SeriesQuery]:
    """Return the series that come from the same pages of the file as the first positions of `gap`.

    Those are the numbers in the stream's first event there, and with `neighbours` in those of similar streams nearby.
    """
    # `gap` is a range of positions for which the cache has no summaries of this series yet.
    # In a damaged file, a neighbour's altered event must not make this query fail.
    if query.stream_id is None or altered_ranges():
        return []
    first = event_positions(connection, query, gap, 1)
    if not first:
        return []
    reach = NEAR_POSITIONS if neighbours else 0
    nearby = _streams_between(connection, view, first[0], min(gap[-1], first[0] + reach))
    own_events = next((each.events for each in nearby if each.stream_id == query.stream_id), 0)
    # Companions are read together with this stream, so one with far more events would multiply the request's work.
    similar = [
        each for each in nearby if own_events / SIMILAR_RATE <= each.events <= own_events * SIMILAR_RATE
    ]
    return [
        query._replace(
            # A companion selects events by type only if the query does, and then by the type of its own first event.
            stream_id=each.stream_id,
            event_type=query.event_type and each.event_type,
            fields=fields,
        )
        for each in similar[:COMPANION_STREAMS]
        for fields in _numeric_fields(connection, each.position)
    ]


def _streams_between(connection: apsw.Connection, view: ScanView, low: int, high: int) -> list[_Nearby]:
    # NOT INDEXED makes SQLite read just this range of the table, instead of an index that suits the GROUP BY. Large
    # events are left out, because each stream's first event is later decoded to find its fields.
    sql = f"""
        SELECT json_group_array(json_array(name, events, position, type)) FROM (
            SELECT s.name, count(*) AS events, min(e.position) AS position, t.name AS type
            FROM event e NOT INDEXED {JOINS}
            WHERE e.position BETWEEN :low AND :high AND length(e.data) <= {SUGGESTING_BYTES} AND {VISIBLE}
            GROUP BY e.stream ORDER BY position
        )
    """  # noqa: S608 - constants
    rows = json.loads(scalar(connection, sql, low=low, high=high, **visible_arguments(view)))
    return [_Nearby(*row) for row in rows]


def _numeric_fields(connection: apsw.Connection, position: int) -> list[Fields]:
    ((_, data),) = data_at(connection, [position])
    paths = (
        path for path, value in leaves(data) if not isinstance(value, bool) and number_in(value) is not None
    )
    found = []
    for path in islice(paths, COMPANION_FIELDS):
        # A field that no request can name needs no summary.
        with suppress(InvalidRequest):
            found.append(Fields(field_path(field_name(path), "field")))
    return found
