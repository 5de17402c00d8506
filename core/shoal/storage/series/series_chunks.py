"""Reads the events of time series in chunks, from which `summaries` builds its summaries.

A *gap* is a range of positions that no summary covers yet. One *step* reads the beginning of a gap for several series
at once, and yields one *chunk* of each. The chunks of a step cover the same positions. A step is limited in events,
values and bytes, but always advances by at least one position.
"""

# A series (`SeriesQuery`) is a field of the events of one stream or one type, such as `celsius` in `kitchen`. A chart
# of a year would have to decode all those events, so the node reads them once and caches summaries. For a gap from 1 to
# 900,000, `read_chunks` may return chunks that stop at 20,000. The next step then begins there.
#
# A `Chunk` describes only the covered positions and their times. The readings themselves are in `Read.values`.

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Sequence
from functools import cache
from itertools import accumulate, chain
from typing import Final, NamedTuple

import apsw
import msgspec

from shoal.model.series.blocks import Values
from shoal.model.series.series import Fields, SeriesQuery
from shoal.model.time.timestamps import ALWAYS
from shoal.storage.extents import (
    of_series,
    reads,
)
from shoal.storage.filters import scalar, version_after
from shoal.storage.series.past_changes import chain_at
from shoal.storage.series.series import Rows, read_rows, read_values
from shoal.storage.series.series_candidates import cost_of, matching
from shoal.storage.series.summaries_db import Chunk
from shoal.storage.tables.time_index import candidate_ranges
from shoal.store.common.ports import ScanView

DIRECT_EVENTS: Final = 1_024
"""A time series with at most this many events is computed directly, without precomputed summaries."""
CHUNK_EVENTS: Final = 16_384
"""The most events of one stream that a step reads."""
CHUNK_BYTES: Final = 4 * 1024 * 1024
"""About how many bytes of events a step reads."""
STEP_VALUES: Final = 131_072
"""About how many values the chunks of one step have together."""
_SIZE_SAMPLES: Final = 16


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
    # The time index is asked from both ends. `view.base` is the last position that is committed to SQLite.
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
    positions = event_positions(connection, query, positions_of(connection, view, query), DIRECT_EVENTS + 1)
    return len(positions) > DIRECT_EVENTS or cost_of(connection, positions) > CHUNK_BYTES


def event_positions(
    connection: apsw.Connection, query: SeriesQuery, positions: range, count: int
) -> list[int]:
    """Return the first `count` positions in the range `positions` that have the query's stream or event type."""
    if query.stream_id is None:
        table = "type"
        key = "position"
        name = query.event_type
        start = positions.start
        stop = positions.stop
    else:
        table = "stream"
        key = "version"
        name = query.stream_id
        # A stream's index is sorted by version, so each end of the range becomes the first version at or after it.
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
    return len(event_positions(connection, query, gap, most))


class _Step(NamedTuple):
    """The part of a gap that is read at once."""

    positions: dict[str | None, list[int]]
    """The sorted positions of each stream's events. The key is None for a series over all streams."""
    stop: int
    """The position at which the next step begins. All `positions` are below it."""

    def merged(self) -> list[int]:
        return sorted(chain(*self.positions.values()))

    def ending_at(self, stop: int) -> _Step:
        return _Step({name: each[: bisect_left(each, stop)] for name, each in self.positions.items()}, stop)


def _plan_step(connection: apsw.Connection, queries: Sequence[SeriesQuery], gap: range) -> _Step:
    """Choose the events of the next step from the indexes."""
    most = min(CHUNK_EVENTS, max(1, STEP_VALUES // len(queries)))
    streams = {query.stream_id: query for query in queries}
    listed = {name: event_positions(connection, query, gap, most) for name, query in streams.items()}
    # The step ends where the first stream reaches its limit.
    stop = min((each[-1] + 1 for each in listed.values() if len(each) == most), default=gap.stop)
    step = _Step(listed, gap.stop).ending_at(stop)
    positions = step.merged()
    # `fitting` is how many events fill 90% of `CHUNK_BYTES`. Their mean size (`cost_of`) comes from a sample, because
    # asking for all sizes would read each page twice.
    sample = positions[:: len(positions) // _SIZE_SAMPLES + 1]
    fitting = max(1, int(0.9 * CHUNK_BYTES * len(sample) / max(1, cost_of(connection, sample))))
    return step.ending_at(positions[fitting]) if fitting < len(positions) else step


def read_chunks(
    connection: apsw.Connection, view: ScanView, queries: Sequence[SeriesQuery], gap: range
) -> list[Read]:
    """Read a chunk of each series, starting at the first position in `gap`. The events are read once, in order.

    The queries' time ranges are ignored. Several queries must each name a stream.
    """
    step = _plan_step(connection, queries, gap)
    # One read serves all series, so it must not filter by stream, type or time. `matching` then drops only the events
    # that are deleted or outside the view's scope. Their positions are missing from `row_numbers` below.
    unlimited = queries[0]._replace(event_type=None, stream_id=None, since_us=None, until_us=None)
    rows = read_rows(connection, *matching(connection, view, unlimited), step.merged())
    # The true sizes are known now, and may be larger than the sample has suggested.
    fitting = bisect_right([*accumulate(rows.costs)], CHUNK_BYTES) + 1
    if fitting < len(rows.positions):
        step = step.ending_at(rows.positions[fitting])
    row_numbers = cache(lambda: dict(zip(rows.positions, range(len(rows.positions)), strict=True)))

    # Series that differ only in their fields share their events, which are decoded once.
    fields_by_source = defaultdict(list)
    for query in queries:
        fields_by_source[query.stream_id, query.event_type].append(query.fields)
    found = {}
    for (stream_id, event_type), fields in fields_by_source.items():
        positions = step.positions[stream_id]
        own = rows
        if positions != rows.positions:
            own = rows.at([number for number in map(row_numbers().get, positions) if number is not None])
        if event_type is not None:
            own = own.at([number for number, each in enumerate(own.types) if each == event_type])
        found[stream_id, event_type] = _read_fields(
            connection, range(gap.start, step.stop), positions, own, fields
        )
    # Each list in `found` is in the order of its queries, so taking from the front gives each query its own result.
    return [found[query.stream_id, query.event_type].pop(0) for query in queries]


def _read_fields(
    connection: apsw.Connection,
    covered: range,
    positions: Sequence[int],
    rows: Rows,
    fields: Sequence[Fields],
) -> list[Read]:
    """Return a chunk for each of `fields`. `rows` has those events at `positions` that belong to the series."""
    # The anchor is the position of the last event. Its hash later shows whether the summary still belongs to this file.
    anchor = positions[-1] if positions else 0
    chunk = Chunk(
        covered.start,
        covered.stop,
        anchor,
        chain_at(connection, anchor),
        first_us=min(rows.times_us, default=None),
        last_us=max(rows.times_us, default=None),
    )
    # In reverse order, each stream's first version is the one that stays.
    first_versions = dict(zip(reversed(rows.streams), reversed(rows.versions), strict=True))
    return [
        Read(
            chunk._replace(has_only_values=len(values.values) == len(rows.positions)),
            values,
            len(positions),
            first_versions,
        )
        for values in read_values(connection, rows, fields)
    ]
