"""Chooses the positions of the events from which a series is computed.

All events that may match are chosen if they fit within `EXACT_ROWS` and `EXACT_BYTES`. Otherwise a sample is chosen.
Lists of positions go to and from SQLite as one JSON value, because fetching each row separately acquires the GIL.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from itertools import islice, pairwise
from typing import Any, Final, NamedTuple

import apsw

from shoal.model.reads.series import SeriesQuery, spread, spread_over_time
from shoal.model.time.timestamps import ALWAYS, Span
from shoal.storage.queries.filters import (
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
from shoal.storage.tables.time_index import candidate_ranges
from shoal.store.common.ports import ScanView, Scope

EXACT_ROWS: Final = 100_000
EXACT_BYTES: Final = 128 * 1024 * 1024
SURVEY_ROWS: Final = 2_000
"""The size of the initial, evenly spread sample of rows. Their timestamps decide where to sample next."""
SAMPLE_ROWS: Final = 6_000
SAMPLE_BYTES: Final = 32 * 1024 * 1024
MAX_RANGES: Final = 256
"""The maximum number of position ranges taken from the time index. Any older ranges are merged into one more."""

LISTED: Final = "json_each(:positions) j CROSS JOIN event e ON e.position = j.value"


class _IndexPart(NamedTuple):
    """A selection of entries in the type index or the stream index.

    `column` and `key` are column names. An entry is selected if its `column` equals `number` and its `key` is in one of
    `ranges`. The ranges are in descending order.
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
    part, positions = parts[0], _listed(connection, parts[0], EXACT_ROWS + 1)
    # Use the event type index instead of the stream index if it yields fewer events. Stop reading it once it yields as
    # many.
    if len(parts) > 1 and len(fewer := _listed(connection, parts[1], len(positions))) < len(positions):
        part, positions = parts[1], fewer
    if len(positions) <= most and cost_of(connection, positions) <= EXACT_BYTES:
        return positions, False
    return sorted({*_sample(connection, part, span), *_newest(connection, view, query, positions)}), True


def _position_ranges(connection: apsw.Connection, span: Span, base: int) -> list[range]:
    """Return the ranges of positions up to `base` that may contain events in `span`, latest range first."""
    ranges: list[range] = []
    found = islice(candidate_ranges(connection, span, 1, base, backward=True), MAX_RANGES + 1)
    for index, (low, high, _) in enumerate(found):
        stop = ranges.pop().stop if ranges and ranges[-1].start == high + 1 else high + 1
        ranges.append(range(low if index < MAX_RANGES else 1, stop))
    return ranges


def _index_parts(
    connection: apsw.Connection, query: SeriesQuery, ranges: list[range], only: str
) -> list[_IndexPart]:
    """Return the ways to find the events of a series: through the stream index, the type index, or both.

    Each item of the result finds all the events by itself, so the caller may scan whichever it prefers.
    """
    parts = []
    if query.stream_id is not None:
        number = scalar(connection, "SELECT id FROM stream WHERE name = :name", name=query.stream_id)
        # Each range costs two binary searches, so skip the ranges before the stream's first and after its last event.
        end = "ifnull((SELECT position FROM event WHERE stream = :number ORDER BY version {} LIMIT 1), 0)"
        first, last = scalar(connection, f"SELECT {end.format('ASC')}, {end.format('DESC')}", number=number)
        near = [positions for positions in ranges if positions.start <= last and positions.stop > first]
        versions = [_versions(connection, query.stream_id, positions) for positions in near]
        parts.append(_IndexPart("stream", number, "version", [*filter(None, versions)]))
        # `only_sample` is set after the exact query was too slow. For a token that is limited to some streams, skip the
        # type index then, because that index also lists the events of all other streams.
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
    """Return up to `most` positions of `part`, in descending order. Only the index is read."""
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
    """Return the cost of reading the events at `positions`, in bytes. See `COST`."""
    return int(scalar(connection, f"SELECT total({COST}) FROM {LISTED}", positions=json.dumps(positions)))  # noqa: S608 - constants


def _sample(connection: apsw.Connection, part: _IndexPart, span: Span) -> list[int]:
    """Sample positions evenly over the index, then sample again where neighbouring samples are far apart in time."""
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
    """Return the position of the nearest index entry at or before each of `keys`.

    Positions are then dropped evenly until the events at the remaining positions fit in `SAMPLE_BYTES`.
    """
    # Search backwards from each key only as far as the next smaller key, so that the searches do not overlap.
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
    """Return a list with the first of `positions` whose event matches the series.

    The list is empty if no match is found within `EXACT_BYTES` of payloads.
    """
    condition, arguments = matching(connection, view, query)
    rows = connection.execute(
        f"SELECT e.position FROM (SELECT e.position, sum({COST}) OVER (ROWS UNBOUNDED PRECEDING) - {COST} AS spent "  # noqa: S608 - constants
        f"FROM {LISTED}) n CROSS JOIN event e ON n.spent <= :budget AND e.position = n.position {condition} LIMIT 1",
        arguments | {"positions": json.dumps(positions), "budget": EXACT_BYTES},
    )
    return [position for (position,) in rows]


class OwnStreams(NamedTuple):
    """The streams in a token's scope.

    `condition` is SQL that limits the `event` table to these streams. `events` is their number of readable events.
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
    """Return the streams in `scope`, narrowed to `stream_id` if given. Returns None if the scope is unrestricted.

    A series query samples only these streams, so that streams that the token may not read cannot affect the result.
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
