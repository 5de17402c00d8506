"""Queries for the heads of streams, for their ids, and for one stream's events by version.

`@reads` declares a query's *extent*: the events on which its result depends. A damaged store uses that to refuse only
the affected reads. The extent is computed from the result, which is None if the query failed, and the arguments.
"""

from __future__ import annotations

import apsw

from shoal.model.machine.head import Head
from shoal.model.rows import POSITION, VERSION, Row
from shoal.model.time.timestamps import Span
from shoal.storage.extents import (
    Extent,
    about_stream,
    no_payloads,
    reads,
)
from shoal.storage.filters import (
    fields,
    glob,
    glob_literal,
    happened_in,
    in_order,
    literal_start,
    page_of,
    version_after,
)
from shoal.storage.queries.placeholders import (
    has_placeholders,
    merged,
    placeholders,
)
from shoal.storage.tables.deletions_db import deletion_of
from shoal.storage.tables.time_index import read_within
from shoal.store.common.pages import take
from shoal.store.common.ports import Bounds
from shoal.types import CBOR, JSON, LOST_MARK, EventFilter, StreamInfo

PAYLOAD_BYTES = 2_048
"""The largest payload that `joined_payloads` includes. This bounds the size of the concatenated result."""


@reads(about_stream)
def head(connection: apsw.Connection, stream_id: str) -> Head | None:
    """Return a stream's head as stored in the file, or None if the stream is unknown."""
    found = connection.execute(
        "SELECT id, version, visible_from, tombstoned FROM stream WHERE name=?", (stream_id,)
    ).fetchone()
    if found is None:
        return None
    number, version, visible_from, tombstoned = found
    deletion = deletion_of(connection, number) if visible_from and not tombstoned else None
    return Head(version, visible_from, bool(tombstoned), deletion)


@reads(no_payloads)
def streams(
    connection: apsw.Connection,
    prefix: str,
    pattern: str | None,
    after: str | None,
    count: int,
    system: bool,  # noqa: FBT001 - the reader thread passes arguments by position
    also: str | None = None,
) -> list[StreamInfo]:
    """Readable streams sorted by id. They match both `pattern` and `also`."""
    sql = "SELECT name, version FROM stream WHERE version >= visible_from AND tombstoned = 0"
    # SQLite cannot use the index for a GLOB pattern that is a parameter, so give it an explicit range. The range ends
    # at `start` plus the byte FF, which never occurs in UTF-8.
    # Without a prefix, a pattern that begins with a wildcard leaves no range, and may scan every stream.
    patterns = [each for each in (pattern, also) if each is not None]
    start = max([prefix, *map(literal_start, patterns)], key=len)
    sql += " AND name >= max(?1, ?2) AND name < ?1 || x'ff' AND name <> ?2 AND name GLOB ?3"
    arguments = [start, after or "", glob_literal(prefix) + "*"]
    sql += " AND name GLOB ?" * len(patterns)
    arguments += map(glob, patterns)
    if not system and not prefix.startswith("$"):
        sql += " AND substr(name, 1, 1) <> '$'"
    rows = connection.execute(f"{sql} ORDER BY name LIMIT ?", (*arguments, count))
    return [StreamInfo(name, version) for name, version in rows]


def _extent_of_page(rows: list[Row] | None, stream_id: str, low: int, high: int, bounds: Bounds) -> Extent:
    """Return the versions that a result of `stream_rows` covers. They end with its last row."""
    backward = bounds.direction == "backward"
    if rows:
        low, high = (rows[-1][VERSION], high) if backward else (low, rows[-1][VERSION])
    return Extent(stream_id, (low, high), backward=backward, rows=rows or ())


@reads(_extent_of_page)
def stream_rows(
    connection: apsw.Connection, stream_id: str, low: int, high: int, bounds: Bounds
) -> list[Row]:
    """Return a stream's events with versions `low` to `high`. `bounds` sets the order and the row and byte limits."""
    return _stream_rows(connection, stream_id, low, high, bounds, None)[0]


def head_and_rows(
    connection: apsw.Connection, stream_id: str, start: int | None, bounds: Bounds
) -> tuple[list[Row], Head | None]:
    """Return a stream's readable events from version `start` on, and its head."""
    found = head(connection, stream_id)
    if found is None or not found.live:
        return [], found
    low, high = found.versions_from(start, backward=bounds.direction == "backward")
    return stream_rows(connection, stream_id, low, high, bounds), found


def _stream_rows(
    connection: apsw.Connection, stream_id: str, low: int, high: int, bounds: Bounds, span: Span | None
) -> tuple[list[Row], bool]:
    """Like `stream_rows`, but only within `span`. Also returns whether the byte limit truncated the result."""
    when, times = happened_in(connection, span)
    rows = connection.execute(
        f"SELECT ?, {fields(connection)} FROM event e JOIN type t ON t.id = e.type "  # noqa: S608 - constants
        f"WHERE e.stream = (SELECT id FROM stream WHERE name=?) AND e.version BETWEEN ? AND ?{when} "
        f"ORDER BY e.version {in_order(bounds)} LIMIT ?",
        (stream_id, stream_id, low, high, *times, bounds.limit),
    )
    return take(rows, bounds.max_bytes)


def _extent_within(
    found: tuple[list[Row], int | None] | None,
    stream_id: str,
    low: int,
    high: int,
    bounds: Bounds,
    span: Span,
) -> Extent:
    """Return the versions that a result of `stream_rows_within` covers. They end where the next page begins."""
    rows, following = found or ([], None)
    backward = bounds.direction == "backward"
    if following is not None:
        low, high = (following + 1, high) if backward else (low, following - 1)
    return Extent(stream_id, (low, high), span=span, backward=backward, rows=rows)


@reads(_extent_within)
def stream_rows_within(
    connection: apsw.Connection, stream_id: str, low: int, high: int, bounds: Bounds, span: Span
) -> tuple[list[Row], int | None]:
    """Like `stream_rows`, filtered by `span`. Also returns the version to continue from, or None at the end.

    Placeholders are returned whatever their time.
    """
    backward = bounds.direction == "backward"
    # Scan only the positions from the first to the last requested event. Otherwise each finished stream would cost a
    # scan of the rest of the store. Each page may scan only a limited number of positions.
    edge = "SELECT position FROM event WHERE stream = s.id AND version BETWEEN ?2 AND ?3 ORDER BY version"
    start, end = connection.execute(
        f"SELECT ({edge} LIMIT 1), ({edge} DESC LIMIT 1) FROM stream s WHERE name = ?1",  # noqa: S608 - constants
        (stream_id, low, high),
    ).fetchone() or (None, None)
    if start is None or end is None:
        return [], None
    bounds = bounds._replace(low=start, high=min(bounds.high, end))

    # The time index works with positions, and the stream's index with versions, so each part is translated.
    def next_version(position: int) -> int:
        return version_after(connection, stream_id, position) or 0

    def read(part: Bounds) -> tuple[list[Row], int]:
        first, last = max(low, next_version(part.low - 1)), min(high, next_version(part.high) - 1)
        rows, full = _stream_rows(connection, stream_id, first, last, part, span)
        if full or len(rows) == part.limit:
            return rows, rows[-1][POSITION]
        return rows, part.low if backward else part.high

    # `reached` is the last position that the search has covered.
    rows, reached = read_within(connection, span, bounds, read)
    if has_placeholders(connection):
        part = bounds.through(reached)
        lost = placeholders(connection, EventFilter(system=True), part, stream_id=stream_id)
        rows, reached = page_of(
            merged(rows, (row for row in lost if low <= row[VERSION] <= high), part), part
        )
    if not backward and reached >= bounds.high:
        return rows, None
    # The next page begins with the nearest version beyond `reached`, in the direction of the read.
    following = next_version(reached - 1) - 1 if backward else next_version(reached)
    return rows, following if low <= following <= high else None


@reads(lambda _, stream_id, low, high, span: Extent(stream_id, (low, high), span=span))
def joined_payloads(
    connection: apsw.Connection, stream_id: str, low: int, high: int, span: Span | None
) -> list[bytes] | None:
    """Return the JSON payloads of versions `low` to `high`.

    An event of another content type, or outside `span`, gives `null`. The whole result is None if any event is missing,
    lost, large or in CBOR, and the caller must then read the rows.

    The query returns a single row, so SQLite does all the work in one call, with the GIL released.
    """
    when, times = happened_in(connection, span)
    lost = f" OR e.metadata_type = '{LOST_MARK}'" if has_placeholders(connection) else ""
    # The CASE tests the payload's length first, because SQLite knows the length without reading the payload.
    # `group_concat` keeps the order of the subquery's rows.
    count, joined = connection.execute(
        "SELECT count(item), CAST(group_concat(item, char(0)) AS BLOB) FROM ("  # noqa: S608 - constants
        f"SELECT CASE WHEN length(e.data) > {PAYLOAD_BYTES} OR e.content_type = '{CBOR}'{lost} THEN NULL "
        f"WHEN ifnull(e.content_type, '{JSON}') = '{JSON}'{when} THEN e.data ELSE 'null' END AS item FROM event e "
        "WHERE e.stream = (SELECT id FROM stream WHERE name = ?) AND e.version BETWEEN ? AND ? ORDER BY e.version)",
        (*times, stream_id, low, high),
    ).get
    # A zero byte is a safe separator, because JSON text cannot contain one.
    return joined.split(b"\0") if count == high - low + 1 else None
