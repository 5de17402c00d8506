"""Chooses the events from which a time series is computed.

If the candidate events fit within `EXACT_ROWS` and `EXACT_BYTES`, all are used. Otherwise they are sampled. A list of
event positions is exchanged with SQLite as a single JSON value, to avoid acquiring the GIL for each row.
"""

# A *candidate* is an event that the indexes cannot rule out. The caller still filters the candidates with `matching`.
# `candidates` narrows the query's time to ranges of positions, and then tries three ways in turn:
#
# 1. If the caller's token is limited to some streams, it lists the events of those (`OwnStreams`).
# 2. It lists the events of the query's stream or of its event type, whichever are fewer (`_IndexPart`).
# 3. If those are too many, it samples the same index. It adds the newest event, so that a chart ends with that value.
#
# A *key* is a version in the index of streams, and a position in the index of types. `LISTED` is SQL for the events `e`
# whose positions are in the JSON array `:positions`.

from __future__ import annotations

import json
from collections.abc import Sequence
from itertools import islice, pairwise
from typing import Any, Final, NamedTuple

import apsw

from shoal.model.series.series import SeriesQuery, spread, spread_over_time
from shoal.model.time.timestamps import ALWAYS, Span
from shoal.storage.filters import (
    COST,
    JOINS,
    VISIBLE,
    globs,
    happened_at,
    in_scope,
    scalar,
    version_after,
    visible_arguments,
)
from shoal.storage.series.columns import LISTED
from shoal.storage.tables.time_index import candidate_ranges
from shoal.store.common.ports import ScanView, Scope

EXACT_ROWS: Final = 100_000
EXACT_BYTES: Final = 128 * 1024 * 1024
SURVEY_ROWS: Final = 2_000
"""The number of evenly spaced rows in the first sample. Their timestamps determine where to sample next."""
SAMPLE_ROWS: Final = 6_000
SAMPLE_BYTES: Final = 32 * 1024 * 1024
MAX_RANGES: Final = 256
"""The maximum number of position ranges to take from the time index. One extra range covers all older ones."""


class _IndexPart(NamedTuple):
    """Describes which entries to scan in the event table's type index or stream index.

    The scan covers the entries in which the column named by `column` equals `number`, and the column named by `key`
    lies in one of `ranges`. The ranges are in descending order.
    """

    column: str
    number: int | None
    key: str
    ranges: list[range]
    only: str = ""
    """An extra SQL condition that excludes the streams outside the caller's scope."""

    def newest_first(self, condition: str) -> str:
        """Return SQL that selects the positions of the index entries whose key meets `condition`, newest first."""
        return (
            f"SELECT position FROM event INDEXED BY event_by_{self.column} "  # noqa: S608 - constants
            f"WHERE {self.column} = :number AND {self.key} {condition}{self.only} ORDER BY {self.key} DESC"
        )


def matching(connection: apsw.Connection, view: ScanView, query: SeriesQuery) -> tuple[str, dict[str, Any]]:
    """Return the SQL joins and WHERE clause that select the series' events, and the arguments of that SQL."""
    sql = (
        f"{JOINS} WHERE (:type IS NULL OR t.name = :type) AND (:stream IS NULL OR s.name = :stream) "
        f"AND {VISIBLE} AND {happened_at(connection)} BETWEEN :since_us AND :until_us"
    )
    names = {"type": query.event_type, "stream": query.stream_id}
    return sql, names | query.span(ALWAYS)._asdict() | visible_arguments(view)


def candidates(connection: apsw.Connection, view: ScanView, query: SeriesQuery) -> tuple[list[int], bool]:
    """Return the positions of the events to read for a series, and whether they are only a sample of its events."""
    span = query.span(ALWAYS)
    ranges = _position_ranges(connection, span, view.base)
    most = SURVEY_ROWS if query.only_sample else EXACT_ROWS
    own = own_streams(connection, view.scope, query.stream_id)
    if own is not None and own.events <= EXACT_ROWS:
        positions = own.positions(connection, query.event_type, ranges)
        if len(positions) <= most and cost_of(connection, positions) <= EXACT_BYTES:
            return positions, False
    parts = _index_parts(connection, query, ranges, "" if own is None else own.condition)
    part = parts[0]
    positions = _listed(connection, parts[0], EXACT_ROWS + 1)
    # Use the event type index if it lists fewer events than the stream index. Stop reading it as soon as it has listed
    # equally many.
    if len(parts) > 1 and len(fewer := _listed(connection, parts[1], len(positions))) < len(positions):
        part = parts[1]
        positions = fewer
    if len(positions) <= most and cost_of(connection, positions) <= EXACT_BYTES:
        return positions, False
    return sorted({*_sample(connection, part, span), *_newest(connection, view, query, positions)}), True


def _position_ranges(connection: apsw.Connection, span: Span, base: int) -> list[range]:
    """Return the ranges of positions up to `base` that may contain events in `span`, latest range first."""
    ranges: list[range] = []
    found = islice(candidate_ranges(connection, span, 1, base, backward=True), MAX_RANGES + 1)
    for index, (low, high, _) in enumerate(found):
        # A range that adjoins the previous one is merged with it.
        stop = ranges.pop().stop if ranges and ranges[-1].start == high + 1 else high + 1
        ranges.append(range(low if index < MAX_RANGES else 1, stop))
    return ranges


def _index_parts(
    connection: apsw.Connection, query: SeriesQuery, ranges: list[range], only: str
) -> list[_IndexPart]:
    """Return the index scans that can find a time series' events: by stream, by event type, or one of each.

    Each scan alone finds all the events, so the caller may choose either.
    """
    parts = []
    if query.stream_id is not None:
        # The rows of removed events, below `visible_from`, stay in the table until their space is reclaimed.
        sql = "SELECT id, visible_from FROM stream WHERE name = :name"
        number, visible_from = scalar(connection, sql, name=query.stream_id) or (None, 0)
        # Find the stream's first and last position, and skip the position ranges outside them. Converting a range to
        # stream versions costs two binary searches.
        end = "ifnull((SELECT position FROM event WHERE stream = :number ORDER BY version {} LIMIT 1), 0)"
        first, last = scalar(connection, f"SELECT {end.format('ASC')}, {end.format('DESC')}", number=number)
        near = [positions for positions in ranges if positions.start <= last and positions.stop > first]
        versions = [_versions(connection, query.stream_id, positions) for positions in near]
        versions = [range(max(each.start, visible_from), each.stop) for each in versions]
        parts.append(_IndexPart("stream", number, "version", [*filter(None, versions)]))
        # Skip the event type index if only a sample is wanted and the access token is limited to some streams (`only`).
        # That index also lists the events of all other streams.
        if only and query.only_sample:
            return parts
    if query.event_type is not None:
        number = scalar(connection, "SELECT id FROM type WHERE name = :name", name=query.event_type)
        parts.append(_IndexPart("type", number, "position", ranges, only))
    return parts


def _versions(connection: apsw.Connection, stream_id: str, positions: range) -> range:
    ends = (positions.start - 1, positions.stop - 1)
    return range(*(version_after(connection, stream_id, end) or 0 for end in ends))


def _listed(connection: apsw.Connection, part: _IndexPart, most: int) -> list[int]:
    """Return up to `most` event positions from the index entries that `part` selects, newest first."""
    sql = (
        f"SELECT json_group_array(position) FROM ({part.newest_first('BETWEEN :low AND :high')} LIMIT :left)"  # noqa: S608 - constants
    )
    found: list[int] = []
    for keys in part.ranges:
        left = most - len(found)
        found += json.loads(
            scalar(connection, sql, number=part.number, low=keys[0], high=keys[-1], left=left)
        )
    return found


def cost_of(connection: apsw.Connection, positions: Sequence[int]) -> int:
    """Return the cost of reading the events at `positions`: the sum of the SQL expression `COST`, in bytes."""
    return int(scalar(connection, f"SELECT total({COST}) FROM {LISTED}", positions=json.dumps(positions)))  # noqa: S608 - constants


def _sample(connection: apsw.Connection, part: _IndexPart, span: Span) -> list[int]:
    """Sample event positions evenly over the index.

    Then take more samples where the first ones are far apart in time.
    """
    sql = (
        f"SELECT min({part.key}) FROM event INDEXED BY event_by_{part.column} "  # noqa: S608 - constants
        f"WHERE {part.column} = :number AND {part.key} >= :low{part.only}"
    )
    first = scalar(connection, sql, number=part.number, low=part.ranges[-1].start)
    ranges = [range(max(first, keys.start), keys.stop) for keys in part.ranges]
    keys = [first, *spread(ranges, [*map(len, ranges)], SURVEY_ROWS), ranges[0][-1]]
    survey = _probe(connection, part, keys)
    sql = f"SELECT json_group_array(json_array(e.{part.key}, {happened_at(connection)})) FROM {LISTED}"  # noqa: S608 - constants
    times = sorted(json.loads(scalar(connection, sql, positions=json.dumps(survey))))
    return survey + _probe(connection, part, spread_over_time(times, span, SAMPLE_ROWS))


def _probe(connection: apsw.Connection, part: _IndexPart, keys: Sequence[int]) -> list[int]:
    """Sample events: for each of `keys`, return the position of the nearest index entry at or before it.

    If the sampled events exceed `SAMPLE_BYTES`, the sample is thinned evenly until it fits.
    """
    # For each key, search backwards for the nearest index entry. Stop at the next smaller key, so that the searches do
    # not overlap.
    newest = part.newest_first("BETWEEN j.value ->> 0 AND j.value ->> 1")
    sql = f"SELECT json_group_array(({newest} LIMIT 1)) FROM json_each(:gaps) j"  # noqa: S608 - constants
    gaps = json.dumps([*pairwise([0, *sorted(keys)])])
    positions = sorted({*json.loads(scalar(connection, sql, number=part.number, gaps=gaps))} - {None})
    while len(positions) > 1 and cost_of(connection, positions) > SAMPLE_BYTES:
        positions = positions[::2]
    return positions


def _newest(
    connection: apsw.Connection, view: ScanView, query: SeriesQuery, positions: Sequence[int]
) -> list[int]:
    """Find the first of `positions` whose event belongs to the time series, and return it as a one-item list.

    Return an empty list if none is found. The search gives up after `EXACT_BYTES` of payloads.
    """
    condition, arguments = matching(connection, view, query)
    rows = connection.execute(
        f"SELECT e.position FROM (SELECT e.position, sum({COST}) OVER (ROWS UNBOUNDED PRECEDING) - {COST} AS spent "  # noqa: S608 - constants
        f"FROM {LISTED}) n CROSS JOIN event e ON n.spent <= :budget AND e.position = n.position {condition} LIMIT 1",
        arguments | {"positions": json.dumps(positions), "budget": EXACT_BYTES},
    )
    return [position for (position,) in rows]


class OwnStreams(NamedTuple):
    """The streams that an access token may read.

    `condition` is SQL that limits the `event` table to these streams. `events` is the number of readable events in
    them.
    """

    condition: str
    events: int

    def positions(
        self, connection: apsw.Connection, event_type: str | None, ranges: Sequence[range]
    ) -> list[int]:
        """Return the positions of these streams' events in descending order, without scanning other streams.

        The search spans the lowest to the highest position in `ranges`. If `event_type` is given, only events of that
        type are included.
        """
        if not ranges or not self.events:
            return []
        sql = (
            "SELECT json_group_array(position) FROM event INDEXED BY event_by_stream "  # noqa: S608 - constants
            f"WHERE position BETWEEN :low AND :high{self.condition} "
            "AND (:type IS NULL OR type = (SELECT id FROM type WHERE name = :type))"
        )
        found = scalar(connection, sql, low=ranges[-1].start, high=ranges[0].stop - 1, type=event_type)
        return sorted(json.loads(found), reverse=True)


def own_streams(connection: apsw.Connection, scope: Scope, stream_id: str | None) -> OwnStreams | None:
    """Return the streams that the access token's `scope` allows, or None if the scope allows all streams.

    If `stream_id` is given, only that stream is considered. A series query samples only the returned streams, so that
    forbidden streams cannot affect its result.
    """
    if not scope.patterns:
        return None
    named = "" if stream_id is None else "s.name = :name AND "
    numbers, events = connection.execute(
        "SELECT ifnull(group_concat(s.id), ''), total(s.version + 1 - s.visible_from) FROM stream s "  # noqa: S608 - constants
        f"WHERE {named}{in_scope(':globs')}",
        {"name": stream_id, "globs": globs(scope.patterns)},
    ).get
    return OwnStreams(f" AND stream IN ({numbers})", int(events))
