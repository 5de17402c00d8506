"""Queries for building time series summaries: reading events in chunks, and detecting outdated summaries."""

from __future__ import annotations

import json
from typing import Final, NamedTuple

import apsw

from shoal.model.series.blocks import Values, sorted_values
from shoal.model.series.series import SeriesQuery
from shoal.model.time.timestamps import ALWAYS
from shoal.storage.extents import (
    of_series,
    reads,
)
from shoal.storage.filters import scalar, version_after
from shoal.storage.series.series import read_fields
from shoal.storage.series.series_candidates import cost_of, matching
from shoal.storage.series.summaries_db import Changes, Chunk
from shoal.storage.tables.schema import CORRECTIONS
from shoal.storage.tables.time_index import candidate_ranges
from shoal.store.common.ports import ScanView

DIRECT_EVENTS: Final = 1_024
"""A time series with at most this many events is computed directly, without precomputed summaries."""
CHUNK_EVENTS: Final = 16_384
CHUNK_BYTES: Final = 4 * 1024 * 1024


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
    return sorted(json.loads(scalar(connection, sql, name=name, start=start, stop=stop, count=count)))


def read_chunk(connection: apsw.Connection, view: ScanView, query: SeriesQuery, gap: range) -> Read:
    """Read a chunk of a time series' events, starting at the first position in `gap`.

    The query's time range is ignored. `CHUNK_EVENTS` and `CHUNK_BYTES` limit the size of the chunk.
    """
    positions = _listed(connection, query, gap, CHUNK_EVENTS)
    is_cut = len(positions) == CHUNK_EVENTS
    while len(positions) > 1 and (cost := cost_of(connection, positions)) > CHUNK_BYTES:
        positions, is_cut = positions[: max(1, int(0.9 * len(positions) * CHUNK_BYTES / cost))], True
    condition, arguments = matching(connection, view, query._replace(since_us=None, until_us=None))
    found, versions = read_fields(connection, condition, arguments, positions, query.fields)
    values = sorted_values(found, states=query.fields.states)
    anchor = max(positions, default=0)
    chunk = Chunk(
        gap.start,
        anchor + 1 if is_cut else gap.stop,
        anchor,
        chain_at(connection, anchor),
        min(found.times_us, default=None),
        max(found.times_us, default=None),
        has_only_values=len(values.values) == len(found.values),
    )
    return Read(chunk, values, len(positions), versions)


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
