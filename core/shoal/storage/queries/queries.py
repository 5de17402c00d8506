"""Queries on a store's SQLite file. Each is an index range scan, whatever the size of the store.

The newest events are served from memory, so callers pass bounds that say which part to read from SQLite. Rows have the
field order of `shoal.types.Event`.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import Any

import apsw

from shoal.model.delivery.selectors import Selector
from shoal.model.machine.head import Head
from shoal.model.machine.removed_positions import ANY_EVENT, NOTHING_REMOVED, Removed, last_match
from shoal.model.machine.sizes import EVENT_ROW_BYTES, row_bytes
from shoal.model.machine.stored_ids import StoredId, stored_id_of
from shoal.model.reads.query import items_of, scope_of
from shoal.model.rows import EVENT_ID, POSITION, STREAM_ID, VERSION, Row
from shoal.model.time.timestamps import Span, span_of
from shoal.storage.extents import (
    Extent,
    about_stream,
    no_payloads,
    only_sound,
    reads,
    search,
    sound_rows,
)
from shoal.storage.filters import (
    JOINS,
    READABLE,
    Branch,
    all_branches,
    fields,
    glob,
    glob_literal,
    globs,
    happened_in,
    in_order,
    in_scope,
    literal_start,
    page_of,
    select,
)
from shoal.storage.filters import version_after as version_after  # noqa: PLC0414 - re-exported for Queries
from shoal.storage.queries.causation import causation_lookups as causation_lookups  # noqa: PLC0414 - a part of Queries
from shoal.storage.queries.counts import count_readable as count_readable  # noqa: PLC0414 - a part of Queries
from shoal.storage.queries.counts import count_snapshots_and_tombstones as count_snapshots_and_tombstones  # noqa: PLC0414 - a part of Queries
from shoal.storage.queries.id_ranges import ids_beginning as ids_beginning  # noqa: PLC0414 - a part of Queries
from shoal.storage.queries.id_ranges import last_ids as last_ids  # noqa: PLC0414 - a part of Queries
from shoal.storage.queries.placeholders import count_placeholders as count_placeholders  # noqa: PLC0414 - a part of Queries
from shoal.storage.queries.placeholders import has_placeholders, merged, placeholders
from shoal.storage.queries.placeholders import is_placeholder as is_placeholder  # noqa: PLC0414 - for replays
from shoal.storage.queries.places import Places, places_of
from shoal.storage.queries.places import first_possible as first_possible  # noqa: PLC0414 - a part of Queries
from shoal.storage.queries.related import related_rows as related_rows  # noqa: PLC0414 - re-exported for Queries
from shoal.storage.queries.retention import cut_streams as cut_streams  # noqa: PLC0414 - a part of Queries
from shoal.storage.queries.retention import has_cut as has_cut  # noqa: PLC0414 - a part of Queries
from shoal.storage.queries.retention import has_expired as has_expired  # noqa: PLC0414 - a part of Queries
from shoal.storage.queries.retention import misdated_streams as misdated_streams  # noqa: PLC0414 - a part of Queries
from shoal.storage.queries.retention import near_limits as near_limits  # noqa: PLC0414 - a part of Queries
from shoal.storage.queries.retention import written_after as written_after  # noqa: PLC0414 - a part of Queries
from shoal.storage.series.latest import latest as latest  # noqa: PLC0414 - re-exported for Queries
from shoal.storage.series.latest import stream_ids as stream_ids  # noqa: PLC0414 - a part of Queries
from shoal.storage.series.roll_ups import roll_up_page as roll_up_page  # noqa: PLC0414 - a part of Queries
from shoal.storage.series.roll_ups import with_roll_ups as with_roll_ups  # noqa: PLC0414 - likewise
from shoal.storage.series.series import series as series  # noqa: PLC0414 - a part of Queries
from shoal.storage.tables.deletions_db import deletion_of, has_deletions, last_removed, removed_event
from shoal.storage.tables.sizes_db import surplus as surplus  # noqa: PLC0414 - re-exported for the Queries protocol
from shoal.storage.tables.time_index import CLOCK_US, read_within
from shoal.store.common.pages import take
from shoal.store.common.ports import Bounds, Hit, Removable
from shoal.types import CBOR, JSON, LOST_MARK, MAX_VERSION, EventFilter, Query, Snapshot, StreamInfo

_SIZE = (  # SQL for `row_bytes`, but without the length of the stream id
    f"{EVENT_ROW_BYTES} + length(e.event_id) + length(t.name) + length(e.data) + "
    "ifnull(length(e.metadata), 0) + ifnull(length(e.tags), 0)"
)
_SNAPSHOT = "n.stream, n.version, n.epoch_us, n.data, n.content_type, n.metadata, n.metadata_type"
FIRST_RANGE = 4_096
"""`first_match` searches the events in ranges of positions. This is the size of the first range."""
SCAN_ROWS = 20_000
"""The number of rows scanned per page when the only filter is a stream pattern."""
SCOPED_POSITIONS = 100_000
"""How many positions one page of a read by type or tag searches, if the token is limited to some streams.

The limit counts positions, not index entries. Otherwise the `next` cursor would reveal how many matching events are in
streams that the token may not read.
"""

IDS_AT_ONCE = 128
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


def last_event_us(connection: apsw.Connection) -> int | None:
    """Return when the last event was recorded, with clock corrections applied, or None if there are no events."""
    sql = f"SELECT {CLOCK_US} FROM event e ORDER BY e.position DESC LIMIT 1"  # noqa: S608 - a constant
    time_us: int | None = connection.execute(sql).get
    return time_us


def greatest_uuid(connection: apsw.Connection) -> bytes:
    """Return the greatest event id that is a UUID, or empty bytes if there is none."""
    # SQLite sorts blobs (UUIDs) after text ids, so the maximum is a UUID if any exists.
    found = connection.execute("SELECT max(event_id) FROM event").get
    return found if isinstance(found, bytes) else b""


@reads(only_sound)
def stored_ids(
    connection: apsw.Connection, stream_id: str, event_ids: Sequence[bytes | str]
) -> dict[bytes | str, StoredId]:
    """Look up event ids in a stream, including the ids of removed events that are retained for deduplication."""
    stream = connection.execute("SELECT id, visible_from FROM stream WHERE name=?", (stream_id,)).fetchone()
    if stream is None:
        return {}
    number, visible_from = stream
    found: dict[bytes | str, StoredId] = {}
    for start in range(0, len(event_ids), IDS_AT_ONCE):
        some = event_ids[start : start + IDS_AT_ONCE]
        # Pad with NULL to a power of two, so that a few prepared statements cover every count.
        size = 1 << (len(some) - 1).bit_length()
        rows = sound_rows(
            connection,
            f"SELECT ?, {fields(connection)} FROM event e INDEXED BY event_by_id JOIN type t ON t.id = e.type "  # noqa: S608
            f"WHERE e.stream=? AND e.event_id IN ({','.join('?' * size)})",
            (stream_id, number, *some, *[None] * (size - len(some))),
        )
        found.update((row[EVENT_ID], stored_id_of(row)) for row in rows)
    for event_id in event_ids if visible_from else ():
        if event_id not in found and (removed := removed_event(connection, number, event_id)) is not None:
            found[event_id] = removed
    return found


def streams_that_may_have(
    connection: apsw.Connection, event_ids: Mapping[str, Sequence[bytes | str]]
) -> set[str]:
    """Return the streams that may already contain any of the ids that `event_ids` lists for them.

    Most ids are new, so one SQL statement here rules out many streams before `stored_ids` checks each of the rest.
    Fewer statements are faster, because each must reacquire the GIL.
    """
    values = [value for name, ids in event_ids.items() for event_id in ids for value in (name, event_id)]
    found: set[str] = set()
    for start in range(0, len(values), 2 * IDS_AT_ONCE):
        some = values[start : start + 2 * IDS_AT_ONCE]
        size = 1 << (len(some) - 1).bit_length()
        rows = connection.execute(
            f"SELECT DISTINCT s.name FROM (VALUES {','.join(['(?,?)'] * (size // 2))}) v "  # noqa: S608 - placeholders
            "CROSS JOIN stream s ON s.name = v.column1 WHERE s.visible_from > 0 OR EXISTS "
            "(SELECT 1 FROM event e INDEXED BY event_by_id WHERE e.event_id = v.column2 AND e.stream = s.id)",
            (*some, *[None] * (size - len(some))),
        )
        found.update(name for (name,) in rows)
    return found


def _page_of_stream(rows: list[Row] | None, stream_id: str, low: int, high: int, bounds: Bounds) -> Extent:
    backward = bounds.direction == "backward"
    if rows:
        low, high = (rows[-1][VERSION], high) if backward else (low, rows[-1][VERSION])
    return Extent(stream_id, (low, high), backward=backward, rows=rows or ())


@reads(_page_of_stream)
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


def _page_within(
    found: tuple[list[Row], int | None] | None,
    stream_id: str,
    low: int,
    high: int,
    bounds: Bounds,
    span: Span,
) -> Extent:
    rows, following = found or ([], None)
    backward = bounds.direction == "backward"
    if following is not None:
        low, high = (following + 1, high) if backward else (low, following - 1)
    return Extent(stream_id, (low, high), span=span, backward=backward, rows=rows)


@reads(_page_within)
def stream_rows_within(
    connection: apsw.Connection, stream_id: str, low: int, high: int, bounds: Bounds, span: Span
) -> tuple[list[Row], int | None]:
    """Like `stream_rows`, filtered by `span`. Also returns the version to continue from, or None at the end.

    Placeholders are returned whatever their time.
    """
    backward = bounds.direction == "backward"
    # Find the position of the first requested event, and start scanning there. Each page may scan only a limited number
    # of positions.
    start = connection.execute(
        "SELECT position FROM event WHERE stream = (SELECT id FROM stream WHERE name = ?) "  # noqa: S608 - constants
        f"AND version BETWEEN ? AND ? ORDER BY version {in_order(bounds)} LIMIT 1",
        (stream_id, low, high),
    ).get
    if start is None:
        return [], None
    bounds = bounds._replace(high=min(bounds.high, start)) if backward else bounds._replace(low=start)

    def after(position: int) -> int:
        return version_after(connection, stream_id, position) or 0

    def read(part: Bounds) -> tuple[list[Row], int]:
        first, last = max(low, after(part.low - 1)), min(high, after(part.high) - 1)
        rows, full = _stream_rows(connection, stream_id, first, last, part, span)
        if full or len(rows) == part.limit:
            return rows, rows[-1][POSITION]
        return rows, part.low if backward else part.high

    rows, reached = read_within(connection, span, bounds, read)
    if has_placeholders(connection):
        part = bounds.through(reached)
        lost = placeholders(connection, EventFilter(system=True), part, stream_id=stream_id)
        rows, reached = page_of(
            merged(rows, (row for row in lost if low <= row[VERSION] <= high), part), part
        )
    if not backward and reached >= bounds.high:
        return rows, None
    following = after(reached - 1) - 1 if backward else after(reached)
    return rows, following if low <= following <= high else None


@reads(lambda _, stream_id, low, high, span: Extent(stream_id, (low, high), span=span))
def joined_payloads(
    connection: apsw.Connection, stream_id: str, low: int, high: int, span: Span | None
) -> list[bytes] | None:
    """Return the JSON payloads of versions `low` to `high`, as `shoal.store.common.ports.Queries` describes.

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


@reads(lambda _, stream_id, low, high: Extent(stream_id, (low, high)))
def removable(connection: apsw.Connection, stream_id: str, low: int, high: int) -> Removable:
    """Summarise a stream's events with versions `low` to `high`, before they are removed.

    The result holds the total size and the highest position of these events. It also holds the highest position for
    each event type and each tag. Placeholders count under the type `ANY_EVENT`.
    """
    chosen = "e.stream = (SELECT id FROM stream WHERE name = ?) AND e.version BETWEEN ? AND ?"
    arguments = (stream_id, low, high)
    name, group = "t.name", "t.id"
    if has_placeholders(connection):
        name = group = f"iif(e.metadata_type = '{LOST_MARK}', '{ANY_EVENT}', t.name)"
    types: list[tuple[str, int, int]] = [
        *connection.execute(
            f"SELECT {name}, max(e.position), sum({_SIZE}) FROM event e JOIN type t ON t.id = e.type "  # noqa: S608 - constants
            f"WHERE {chosen} GROUP BY {group}",
            arguments,
        )
    ]
    tags: dict[str, int] = dict(
        connection.execute(
            "SELECT j.value, max(e.position) FROM event e, json_each(CAST(e.tags AS TEXT)) j "  # noqa: S608 - constants
            f"WHERE {chosen} AND e.tags IS NOT NULL GROUP BY j.value",
            arguments,
        )
    )
    last = max((position for _, position, _ in types), default=0)
    removed = Removed(last, {name: position for name, position, _ in types}, tags)
    return Removable(sum(size for *_, size in types), removed)


@reads(lambda found, selection, bounds: search(found, bounds, span_of(selection)))
def event_rows(connection: apsw.Connection, selection: EventFilter, bounds: Bounds) -> tuple[list[Row], int]:
    """Return the matching readable events in the requested order, and the last position that was scanned.

    The result includes the placeholders of lost events that could have matched.
    """
    span, places = span_of(selection), places_of(connection, selection, bounds)
    read = partial(_rows_in, connection, selection, places)
    rows, reached = (
        read(bounds) if span is None or not places.scanned else read_within(connection, span, bounds, read)
    )
    if not has_placeholders(connection):
        return rows, reached
    part = bounds.through(reached)
    return page_of(merged(rows, placeholders(connection, selection, part), part), part)


def _rows_in(
    connection: apsw.Connection, selection: EventFilter, places: Places, bounds: Bounds
) -> tuple[list[Row], int]:
    """Read one page from the parts of `bounds` in which events can match."""
    backward = bounds.direction == "backward"
    found: list[Row] = []
    for part, listed in places.parts(bounds):
        left, left_bytes = bounds.limit - len(found), bounds.max_bytes - sum(map(row_bytes, found))
        if found and (left <= 0 or left_bytes <= 0):
            return found, found[-1][POSITION]
        rows, reached = _event_rows(
            connection, selection, part._replace(limit=left, max_bytes=left_bytes), listed
        )
        found += rows
        if reached != (part.low if backward else part.high):
            return found, reached
    if len(found) == bounds.limit:
        return found, found[-1][POSITION]
    return found, bounds.low if backward else bounds.high


def _event_rows(
    connection: apsw.Connection, selection: EventFilter, bounds: Bounds, listed: list[int] | None
) -> tuple[list[Row], int]:
    """Return one page of events in position order. A scan with a stream filter covers a limited range."""
    if listed is None and items_of(selection) is None:
        if selection.stream_pattern is not None or scope_of(selection):
            bounds = bounds.first(SCAN_ROWS)
    elif listed is None and scope_of(selection):
        bounds = bounds.first(SCOPED_POSITIONS)
    branches = all_branches(connection, selection)
    if len(branches) == 1:
        sql, arguments = branches[0]
        rows = connection.execute(
            *select(connection, f"s.name, {fields(connection)}", sql, arguments, selection, bounds, listed)
        )
        return page_of(rows, bounds)
    positions: set[int] = set()
    for sql, arguments in branches:
        found = connection.execute(
            *select(connection, "e.position", sql, arguments, selection, bounds, listed)
        )
        positions.update(position for (position,) in found)
    chosen = sorted(positions, reverse=bounds.direction == "backward")[: bounds.limit]
    rows = connection.execute(
        f"SELECT s.name, {fields(connection)} FROM json_each(?) j JOIN event e ON e.position = j.value {JOINS} "  # noqa: S608
        "ORDER BY j.key",
        (json.dumps(chosen),),
    )
    return page_of(rows, bounds)


@reads(lambda hit, _query, low, high, *_: Extent(positions=(low, hit.position if hit else high)))
def first_match(
    connection: apsw.Connection,
    query: Query,
    low: int,
    high: int,
    hidden: Mapping[str, int] = MappingProxyType({}),
    removed: Removed = NOTHING_REMOVED,
) -> Hit | None:
    """Return the first readable event from position `low` to `high` that matches `query`, or None.

    A placeholder counts as a match, because the lost event could have had any type and tags.

    Removed events cannot be tested exactly. If no readable event matches but a removed event might have, the result is
    a `Hit` without a stream id.

    Two arguments describe changes that are not yet committed to SQLite. `hidden` maps each newly deleted stream to its
    first readable version. `removed` describes newly removed events.
    """
    selection = EventFilter(query=query, system=True)
    high = min(high, connection.execute("SELECT max(position) FROM event").get or 0)
    lost = next(placeholders(connection, selection, Bounds(low, high, "forward", 1, 0), hidden), None)
    if lost is not None:
        high = lost[POSITION] - 1
    branches = all_branches(connection, selection)
    start, width = low, FIRST_RANGE
    while start <= high:
        bounds = Bounds(start, min(high, start + width - 1), "forward", -1, 0)
        found = _first_in(connection, branches, selection, bounds, hidden)
        if found is not None:
            return found
        start += width
        width *= 8
    if lost is not None:
        return Hit(lost[POSITION], lost[STREAM_ID], lost[VERSION], lost=True)
    position = removed_match(connection, query, low - 1, removed)
    return None if position is None else Hit(position, None, 0)


@reads(no_payloads)
def removed_match(
    connection: apsw.Connection, query: Query, after: int, removed: Removed = NOTHING_REMOVED
) -> int | None:
    """Return the highest position above `after` at which a removed event may have matched `query`, or None.

    `removed` describes recent removals that are not yet committed to SQLite.
    """
    if not has_deletions(connection):
        return None
    position = last_match(
        query, lambda kind, name: max(last_removed(connection, kind, name), removed.last_of(kind, name))
    )
    return position if position > after else None


def _first_in(
    connection: apsw.Connection,
    branches: Iterable[Branch],
    selection: EventFilter,
    bounds: Bounds,
    hidden: Mapping[str, int],
) -> Hit | None:
    best: Hit | None = None
    for sql, arguments in branches:
        if bounds.high < bounds.low:
            break
        rows = connection.execute(
            *select(connection, "e.position, s.name, e.version", sql, arguments, selection, bounds)
        )
        best = next(
            (Hit(at, name, version) for at, name, version in rows if version >= hidden.get(name, 0)), best
        )
        if best is not None:
            bounds = bounds._replace(high=best.position - 1)  # only an earlier match can be better
    return best


@reads(lambda found, *_: Extent(rows=found or ()))
def events_of_id(
    connection: apsw.Connection, event_id: bytes | str, stream_id: str | None, patterns: Sequence[str] = ()
) -> list[Row]:
    """Return the readable events with `event_id`, from all streams unless `stream_id` names one.

    If `patterns` is not empty, only streams that match one of the patterns are searched.
    """
    sql = f"SELECT s.name, {fields(connection)} FROM event e {JOINS} WHERE e.event_id = ? AND {READABLE}"  # noqa: S608
    arguments: tuple[Any, ...] = (event_id,)
    if stream_id is not None:
        sql += " AND s.name = ?"
        arguments += (stream_id,)
    if patterns:
        sql += f" AND {in_scope('?')}"
        arguments += (globs(patterns),)
    found: list[Row] = [*connection.execute(f"{sql} LIMIT 100", arguments)]
    return found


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


@reads(lambda found, stream_id, *_, **__: Extent(stream_id, snapshots=found or ()))
def snapshots(
    connection: apsw.Connection,
    stream_id: str,
    version: int | None,
    latest: bool,  # noqa: FBT001 - the reader thread passes arguments positionally
) -> list[Snapshot]:
    """Return a stream's snapshots in ascending order, ignoring any from before the stream was last recreated.

    - If `latest` is set, only the latest snapshot is returned, and `version` is an optional upper bound.
    - Otherwise, `version` selects exactly one version, or all versions if it is None.
    """
    found = head(connection, stream_id)
    if found is not None and not found.live:
        return []
    sql = f"SELECT {_SNAPSHOT} FROM snapshot n WHERE stream = ? AND version >= ?"  # noqa: S608 - constants
    arguments: list[Any] = [stream_id, 0 if found is None else found.recreated_from]
    if version is not None:
        sql += " AND version <= ?" if latest else " AND version = ?"
        arguments.append(version)
    sql += " ORDER BY version DESC LIMIT 1" if latest else " ORDER BY version"
    return [Snapshot(*row) for row in connection.execute(sql, arguments)]


@reads(about_stream)
def snapshot_sizes(connection: apsw.Connection, stream_id: str) -> dict[int, int]:
    """Map the version of each of the stream's current snapshots to its size, in ascending order.

    The payloads are not read.
    """
    found = head(connection, stream_id)
    if found is not None and not found.live:
        return {}
    rows = connection.execute(
        "SELECT version, length(data) + ifnull(length(metadata), 0) FROM snapshot "
        "WHERE stream = ? AND version >= ? ORDER BY version",
        (stream_id, 0 if found is None else found.recreated_from),
    )
    return dict(rows)


@reads(lambda found, stream_id, _: Extent(stream_id, snapshots=[found] if found else ()))
def covering_snapshot(connection: apsw.Connection, stream_id: str, last: int) -> Snapshot | None:
    """Return the latest usable snapshot of the stream whose version is at most `last`.

    A snapshot is unusable if it was saved before the event with its version was appended. Timestamps show this
    reliably, because an event's timestamp is always later than those of all earlier snapshots.
    """
    found = head(connection, stream_id)
    if found is None or not found.live:
        return None
    row = connection.execute(
        f"SELECT {_SNAPSHOT} FROM snapshot n WHERE n.stream = ? AND n.version BETWEEN ? AND ? "  # noqa: S608 - constants
        "AND NOT EXISTS (SELECT 1 FROM event e WHERE e.stream = (SELECT id FROM stream WHERE name = ?) "
        "AND e.version = n.version AND e.epoch_us > n.epoch_us) ORDER BY n.version DESC LIMIT 1",
        (stream_id, found.recreated_from, min(last, found.version), stream_id),
    ).fetchone()
    return None if row is None else Snapshot(*row)


@reads(lambda found, *_: Extent(rows=[each[0] for each in found[0]] if found else ()))
def parked_rows(
    connection: apsw.Connection, name: str, after: int, count: int, max_bytes: int
) -> tuple[list[tuple[Row, str, int, bool]], bool]:
    """Return a subscription's readable parked events after position `after`, and whether there may be more.

    Each event is returned as (row, reason, failure count, whether it is being replayed).
    """
    rows = connection.execute(
        f"SELECT s.name, {fields(connection)}, p.reason, p.attempts, p.replaying "  # noqa: S608 - constants
        f"FROM parked p JOIN event e ON e.position = p.position {JOINS} "
        f"WHERE p.subscription = ? AND p.position > ? AND {READABLE} ORDER BY p.position LIMIT ?",
        (name, after, count),
    )
    found, full = take(rows, max_bytes)
    taken: list[tuple[Any, ...]] = [*found]
    parked = [(tuple(row), reason, attempts, bool(replay)) for *row, reason, attempts, replay in taken]
    return parked, full or len(taken) == count


@reads(no_payloads)
def parked_positions(
    connection: apsw.Connection, name: str, after: int, count: int, through: int = MAX_VERSION
) -> list[int]:
    """Return only the positions of the parked events that `parked_in_range` finds."""
    return [*parked_in_range(connection, name, after, through, count)]


@reads(no_payloads)
def parked_in_range(
    connection: apsw.Connection, name: str, after: int, through: int, count: int
) -> dict[int, str]:
    """Return {position: stream} for up to `count` parked events of subscription `name`.

    Only positions in the range (`after`, `through`] are included. Events that are being replayed are left out.
    """
    rows = connection.execute(
        "SELECT position, stream FROM parked WHERE subscription = ? AND position > ? AND position <= ? "
        "AND NOT replaying ORDER BY position LIMIT ?",
        (name, after, through, count),
    )
    return dict(rows)


@reads(no_payloads)
def parked_before(connection: apsw.Connection, name: str, position: int) -> int | None:
    """Return the position of the earliest parked event in the same stream as the parked event at `position`.

    Returns None if no parked event of that stream precedes `position`. Events that are being replayed are ignored.
    """
    first: int | None = connection.execute(
        "SELECT min(position) FROM parked WHERE subscription = ?1 AND position < ?2 AND NOT replaying "
        "AND stream = (SELECT stream FROM parked WHERE subscription = ?1 AND position = ?2)",
        (name, position),
    ).get
    return first


@reads(no_payloads)
def replaying(connection: apsw.Connection, name: str, after: int, count: int) -> list[tuple[int, str, int]]:
    """Return the parked events after position `after` that are being replayed, as (position, stream, failure count)."""
    rows: list[tuple[int, str, int]] = [
        *connection.execute(
            "SELECT position, stream, attempts FROM parked INDEXED BY parked_replaying "
            "WHERE subscription = ? AND position > ? AND replaying ORDER BY position LIMIT ?",
            (name, after, count),
        )
    ]
    return rows


@reads(no_payloads)
def first_parked(
    connection: apsw.Connection, name: str, through: int, stream_id: str | None
) -> tuple[int | None, int | None]:
    """Return the first positions up to `through` of an event that stays parked, and of one that is being replayed."""
    where = "WHERE subscription = ?1 AND position <= ?2"
    if stream_id is None:
        parked, replayed = where, f"INDEXED BY parked_replaying {where} AND ?3 IS NULL"
    else:
        parked = replayed = f"INDEXED BY parked_by_stream {where} AND stream = ?3"
    first: tuple[int | None, int | None] = connection.execute(
        f"SELECT (SELECT min(position) FROM parked {parked} AND NOT replaying), "  # noqa: S608 - constants
        f"(SELECT min(position) FROM parked {replayed} AND replaying)",
        (name, through, stream_id),
    ).get
    return first


@reads(no_payloads)
def parked_count(connection: apsw.Connection, name: str) -> int:
    """How many events a subscription has parked."""
    return int(connection.execute("SELECT count(*) FROM parked WHERE subscription = ?", (name,)).get)


@reads(no_payloads)
def parked_between(connection: apsw.Connection, stream_id: str, first: int, end: int) -> dict[str, int]:
    """Count each subscription's parked events among a stream's versions from `first` to `end - 1`."""
    sql = (
        "SELECT p.subscription, count(*) FROM parked p INDEXED BY parked_by_stream CROSS JOIN event e "
        "ON e.position = p.position WHERE p.stream = ? AND e.version >= ? AND e.version < ? GROUP BY 1"
    )
    return dict(connection.execute(sql, (stream_id, first, end)))


@reads(no_payloads)
def parked_among(connection: apsw.Connection, name: str, positions: Sequence[int]) -> list[int]:
    """Return those of `positions` that the subscription `name` has parked."""
    sql = (
        "SELECT position FROM parked WHERE subscription = ? AND position IN (SELECT value FROM json_each(?))"
    )
    return [position for (position,) in connection.execute(sql, (name, json.dumps(positions)))]


@reads(no_payloads)
def parked_streams(connection: apsw.Connection, name: str) -> dict[str, int]:
    """Map each stream to the number of its events that subscription `name` has parked."""
    rows = connection.execute("SELECT stream FROM parked WHERE subscription = ?", (name,))
    return Counter(stream for (stream,) in rows)


@reads(lambda found, *_: Extent(rows=found[0] if found else ()))
def events_at(
    connection: apsw.Connection, positions: Iterable[int], max_bytes: int
) -> tuple[list[Row], int | None]:
    """Return the readable events at `positions` in ascending order, and where reading stopped.

    Reading stops once `max_bytes` have been read, but always returns at least one event. The second value is then the
    last returned event's position. It is None if the byte limit was not reached.
    """
    # CROSS JOIN returns the rows in the order of the sorted positions. ORDER BY would make SQLite copy the rows into a
    # temporary table to sort them.
    rows = connection.execute(
        f"SELECT s.name, {fields(connection)} FROM json_each(?) j CROSS JOIN event e ON e.position = j.value {JOINS} "  # noqa: S608 - constants
        f"WHERE {READABLE}",
        (json.dumps(sorted(positions)),),
    )
    found, full = take(rows, max_bytes)
    return found, found[-1][POSITION] if full else None


_NOT_HIDDEN = (
    " AND (s.name NOT IN (SELECT key FROM json_each(?)) "
    "OR e.version >= (SELECT value FROM json_each(?) WHERE key = s.name))"
)


@reads(no_payloads)
def matching_positions(
    connection: apsw.Connection, selector: Selector, bounds: Bounds, hidden: Mapping[str, int]
) -> list[int]:
    """Return the first positions within `bounds` whose events match `selector`, without reading payloads.

    `hidden` lists the streams with deletions that are not committed to SQLite yet. It maps each of these streams to its
    first readable version.
    """
    if (stream_id := selector.stream_id) is None:
        deleted = (json.dumps(hidden),) * 2
        statements = [
            select(
                connection, "e.position", sql + _NOT_HIDDEN, arguments + deleted, selector.selection, bounds
            )
            for sql, arguments in all_branches(connection, selector.selection)
        ]
    else:
        sql = (
            "SELECT e.position FROM stream s CROSS JOIN event e ON e.stream = s.id WHERE s.name = ? "
            "AND NOT s.tombstoned AND e.version >= max(s.visible_from, ?) ORDER BY e.version LIMIT ?"
        )
        first = max(version_after(connection, stream_id, bounds.low - 1) or 0, hidden.get(stream_id, 0))
        statements = [(sql, (stream_id, first, bounds.limit))]
    found: set[int] = set()
    for sql, arguments in statements:
        listed = connection.execute(f"SELECT json_group_array(position) FROM ({sql})", arguments).get  # noqa: S608 - constants
        found.update(json.loads(listed))
    if stream_id is None:
        found.update(row[POSITION] for row in placeholders(connection, selector.selection, bounds, hidden))
    return sorted(position for position in found if position <= bounds.high)[: bounds.limit]
