"""Queries for building time series summaries: reading events in chunks, and detecting outdated summaries."""

from __future__ import annotations

import json
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from itertools import accumulate, chain, islice
from typing import Final, NamedTuple

import apsw
import msgspec

from shoal.errors import InvalidRequest
from shoal.model.series.blocks import Values
from shoal.model.series.series import Fields, SeriesQuery, field_name, field_path, leaves, number_in
from shoal.model.time.timestamps import ALWAYS
from shoal.storage.extents import (
    altered_ranges,
    of_series,
    reads,
)
from shoal.storage.filters import JOINS, VISIBLE, scalar, version_after, visible_arguments
from shoal.storage.series.columns import data_at
from shoal.storage.series.series import SUGGESTING_BYTES, read_rows, read_values
from shoal.storage.series.series_candidates import cost_of, matching
from shoal.storage.series.summaries_db import Changes, Chunk
from shoal.storage.tables.schema import CORRECTIONS
from shoal.storage.tables.time_index import candidate_ranges
from shoal.store.common.ports import ScanView

DIRECT_EVENTS: Final = 1_024
"""A time series with at most this many events is computed directly, without precomputed summaries."""
CHUNK_EVENTS: Final = 16_384
CHUNK_BYTES: Final = 4 * 1024 * 1024
STEP_VALUES: Final = 131_072
"""About how many values the chunks of one step have together."""
COMPANION_FIELDS: Final = 8
COMPANION_STREAMS: Final = 64
_SIZE_SAMPLES: Final = 16
NEAR_POSITIONS: Final = 1_024
SIMILAR_RATE: Final = 4
"""A companion's stream has at most this many times as many events, or as few, within `NEAR_POSITIONS`."""


class Read(NamedTuple):
    """The result of reading one chunk of a time series from the database.

    `events` is the number of index entries that were read. `versions` maps each stream id to the stream's first version
    in the chunk.
    """

    chunk: Chunk
    values: Values
    events: int
    versions: dict[str, int]


def positions_of(connection: apsw.Connection, view: ScanView, query: SeriesQuery) -> range:
    """Return a range of positions that includes all stored events in the query's time span."""
    first, last = (
        next(candidate_ranges(connection, query.span(ALWAYS), 1, view.base, backward=backward), None)
        for backward in (False, True)
    )
    return range(0) if first is None or last is None else range(first.low, last.high + 1)


@reads(of_series)
def is_large(connection: apsw.Connection, view: ScanView, query: SeriesQuery) -> bool:
    """Return whether a time series query may be large enough to benefit from precomputed summaries.

    This check reads no event payloads.
    """
    positions = _listed(connection, query, positions_of(connection, view, query), DIRECT_EVENTS + 1)
    return len(positions) > DIRECT_EVENTS or cost_of(connection, positions) > CHUNK_BYTES


def _listed(connection: apsw.Connection, query: SeriesQuery, positions: range, count: int) -> list[int]:
    """Return the first `count` positions in the range `positions` that have the query's stream or event type."""
    if query.stream_id is None:
        table, key, name, start = "type", "position", query.event_type, positions.start
        stop = positions.stop
    else:
        table, key, name = "stream", "version", query.stream_id
        start, stop = (
            version_after(connection, name, end - 1) or 0 for end in (positions.start, positions.stop)
        )
        # The rows of removed events stay in the table until their space is reclaimed.
        start = max(
            start, scalar(connection, "SELECT visible_from FROM stream WHERE name = :name", name=name) or 0
        )
    sql = (
        f"SELECT json_group_array(position) FROM (SELECT position FROM event INDEXED BY event_by_{table} "  # noqa: S608 - constants
        f"WHERE {table} = (SELECT id FROM {table} WHERE name = :name) AND {key} >= :start AND {key} < :stop "
        f"ORDER BY {key} LIMIT :count)"
    )
    return sorted(
        msgspec.json.decode(scalar(connection, sql, name=name, start=start, stop=stop, count=count))
    )


def count_events(connection: apsw.Connection, query: SeriesQuery, gap: range, most: int) -> int:
    """Count the events of the query's stream or type in `gap`, up to `most`."""
    return len(_listed(connection, query, gap, most))


def companions(
    connection: apsw.Connection, view: ScanView, query: SeriesQuery, gap: range, *, neighbours: bool
) -> list[SeriesQuery]:
    """Return the series that come from the same pages of the file as the beginning of `gap`.

    Those are the numbers in the stream's first event there, and with `neighbours` in those of similar streams nearby.
    """
    if query.stream_id is None or altered_ranges() or not (first := _listed(connection, query, gap, 1)):
        return []
    sql = f"""
        SELECT json_group_array(json_array(name, events, position, type)) FROM (
            SELECT s.name, count(*) AS events, min(e.position) AS position, t.name AS type
            FROM event e NOT INDEXED {JOINS}
            WHERE e.position BETWEEN :low AND :high AND length(e.data) <= {SUGGESTING_BYTES} AND {VISIBLE}
            GROUP BY e.stream ORDER BY position
        )
    """  # noqa: S608 - constants
    high = min(gap[-1], first[0] + NEAR_POSITIONS * neighbours)
    near = json.loads(scalar(connection, sql, low=first[0], high=high, **visible_arguments(view)))
    own = next((events for name, events, *_ in near if name == query.stream_id), 0)
    similar = [each for each in near if own / SIMILAR_RATE <= each[1] <= own * SIMILAR_RATE][
        :COMPANION_STREAMS
    ]
    found = []
    for name, _, position, event_type in similar:
        ((_, data),) = data_at(connection, [position])
        numbers = (
            steps
            for steps, value in leaves(data)
            if not isinstance(value, bool) and number_in(value) is not None
        )
        other = query._replace(stream_id=name, event_type=query.event_type and event_type)
        for steps in islice(numbers, COMPANION_FIELDS):
            with suppress(InvalidRequest):  # no request can name this field
                found.append(other._replace(fields=Fields(field_path(field_name(steps), "field"))))
    return found


def _next_events(
    connection: apsw.Connection, queries: Sequence[SeriesQuery], gap: range
) -> tuple[dict[str | None, list[int]], int]:
    """Return the positions of each stream's events in as much of `gap` as one step reads, and where that part ends."""
    most = min(CHUNK_EVENTS, max(1, STEP_VALUES // len(queries)))
    streams = {query.stream_id: query for query in queries}
    listed = {name: _listed(connection, query, gap, most) for name, query in streams.items()}
    stop = min((each[-1] + 1 for each in listed.values() if len(each) == most), default=gap.stop)
    positions = sorted(chain(*listed.values()))
    del positions[bisect_left(positions, stop) :]
    # The sizes come from a sample, because asking for all of them would read each page twice.
    sample = positions[:: len(positions) // _SIZE_SAMPLES + 1]
    fitting = max(1, int(0.9 * CHUNK_BYTES * len(sample) / max(1, cost_of(connection, sample))))
    stop = min([stop, *positions[fitting:][:1]])
    return {name: each[: bisect_left(each, stop)] for name, each in listed.items()}, stop


def read_chunks(
    connection: apsw.Connection, view: ScanView, queries: Sequence[SeriesQuery], gap: range
) -> list[Read]:
    """Read a chunk of each series, starting at the first position in `gap`. The events are read once, in order.

    The queries' time ranges are ignored. Several queries must each name a stream.
    """
    listed, stop = _next_events(connection, queries, gap)
    unlimited = queries[0]._replace(event_type=None, stream_id=None, since_us=None, until_us=None)
    rows = read_rows(connection, *matching(connection, view, unlimited), sorted(chain(*listed.values())))
    fitting = bisect_right([*accumulate(rows.costs)], CHUNK_BYTES) + 1
    stop = min([stop, *rows.positions[fitting : fitting + 1]])
    places = dict(zip(rows.positions, range(len(rows.positions)), strict=True))
    alike = defaultdict(list)
    for query in queries:
        alike[query.stream_id, query.event_type].append(query.fields)
    found = {}
    for (name, event_type), wanted in alike.items():
        positions = listed[name][: bisect_left(listed[name], stop)]
        own = rows.at([at for at in map(places.get, positions) if at is not None])
        if event_type is not None:
            own = own.at([at for at, each in enumerate(own.types) if each == event_type])
        versions = dict(zip(reversed(own.streams), reversed(own.versions), strict=True))
        anchor = positions[-1] if positions else 0
        ends = min(own.times_us, default=None), max(own.times_us, default=None)
        chunk = Chunk(gap.start, stop, anchor, chain_at(connection, anchor), *ends)
        found[name, event_type] = iter(
            [
                Read(
                    chunk._replace(has_only_values=len(values.values) == len(own.positions)),
                    values,
                    len(positions),
                    versions,
                )
                for values in read_values(connection, own, wanted)
            ]
        )
    return [next(found[query.stream_id, query.event_type]) for query in queries]


def position_from(connection: apsw.Connection, stream_id: str, version: int) -> int | None:
    """Return the position of the stream's first stored event that has at least this version, if there is one."""
    sql = (
        "SELECT position FROM event WHERE stream = (SELECT id FROM stream WHERE name = :name) "
        "AND version >= :version ORDER BY version LIMIT 1"
    )
    found: int | None = scalar(connection, sql, name=stream_id, version=version)
    return found


def chain_at(connection: apsw.Connection, position: int) -> bytes | None:
    """Return the hash that identifies the event at `position`, or None if the file has no such event."""
    found: bytes | None = scalar(connection, "SELECT chain FROM event WHERE position = :at", at=position)
    return found


def changes(connection: apsw.Connection, view: ScanView, stream_id: str | None) -> tuple[Changes, str]:
    """Return two values that describe changes to past events of `stream_id`, or of all streams if it is None.

    The first holds the number of deleted events, and the timestamp corrections. The second is a JSON object that maps
    each stream with deleted events to its first readable version.
    """
    chosen = "1" if stream_id is None else "s.name = :name"
    removed, readable_from = connection.execute(
        "WITH hidden AS MATERIALIZED (SELECT key, value FROM json_each(:hidden)) "  # noqa: S608 - constants
        "SELECT ifnull(sum(first), 0), json_group_object(name, first) FROM (SELECT s.name, "
        "iif(s.tombstoned, s.version + 1, max(s.visible_from, min(s.version + 1, ifnull(h.value, 0)))) AS first "
        f"FROM stream s LEFT JOIN hidden h ON h.key = s.name WHERE {chosen}) WHERE first > 0",
        {"name": stream_id, "hidden": json.dumps(view.hidden)},
    ).get
    corrections = scalar(connection, "SELECT value FROM meta WHERE key = :key", key=CORRECTIONS)
    return Changes(removed, corrections), readable_from
