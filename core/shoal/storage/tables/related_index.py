"""The index of causation ids and correlation ids.

The table `related` has one row for each causation or correlation id of an event. Events that were stored before the
table existed are indexed in steps, from the newest to the oldest. Until that is done, the table `related_backlog` has
the last position that is not indexed yet.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import closing
from hashlib import blake2b
from typing import Any, Final

import apsw

from shoal.base.ids import pack
from shoal.model.reads.related_ids import KEYS, related_ids
from shoal.model.rows import METADATA, METADATA_TYPE, POSITION, Row
from shoal.storage.tables.schema import schema_of
from shoal.types import MAX_VERSION

SINCE: Final = 5
"""The number of the schema migration that created the index of correlation and causation ids."""
STEP_POSITIONS: Final = 2_000
STEP_BYTES: Final = 2 * 1024 * 1024
"""Existing events are indexed in steps. Each step ends after STEP_POSITIONS events or STEP_BYTES bytes."""
_PREFIX_BYTES: Final = 24
_DIGEST_BYTES: Final = 8
_MARKS: Final = {key: bytes([number]) for number, key in enumerate(KEYS)}
_ENTRIES: Final = "SELECT unhex(value ->> 0), value ->> 1 FROM json_each(?)"

Described = tuple[int, bytes | None, str | None]
"""An event's position, metadata, and the media type of the metadata."""


def has_related(connection: apsw.Connection) -> bool:
    """Whether the database has the index of correlation and causation ids, even if it is not fully built."""
    return schema_of(connection) >= SINCE


def unindexed_through(connection: apsw.Connection) -> int:
    """Return the last position that the index does not cover.

    The result is 0 if the index is complete, and MAX_VERSION if the file has no index.
    """
    if not has_related(connection):
        return MAX_VERSION
    return int(connection.execute("SELECT max(position) FROM related_backlog").get or 0)


def has_backlog(connection: apsw.Connection) -> bool:
    """Whether the index of correlation and causation ids exists, but still lacks some older events."""
    return 0 < unindexed_through(connection) < MAX_VERSION


def index_key(key: str, value: str) -> bytes:
    """Return the index key for a correlation or causation id.

    Different ids can share a key, so readers must check each event that they find. The id's first bytes are not hashed,
    so that increasing ids fill the index pages in order, which saves disk writes.
    """
    packed = pack(value)
    raw = packed if isinstance(packed, bytes) else packed.encode("utf-8", "surrogatepass")
    if len(raw) > _PREFIX_BYTES + _DIGEST_BYTES:
        raw = raw[:_PREFIX_BYTES] + blake2b(raw, digest_size=_DIGEST_BYTES).digest()
    return _MARKS[key] + raw


def index_keys(metadata: bytes | None, media_type: str | None) -> list[bytes]:
    """Return the keys under which an event with this metadata is indexed."""
    return [index_key(key, value) for key, value in related_ids(metadata, media_type).items()]


def _execute(connection: apsw.Connection, sql: str, events: Iterable[Described]) -> None:
    """Run `sql` once, passing all index entries of `events` in one JSON parameter.

    Running one statement per entry would be slower, because the thread must reacquire the GIL after every statement.
    """
    entries = [(key.hex(), at) for at, metadata, media in events for key in index_keys(metadata, media)]
    if entries and has_related(connection):
        connection.execute(sql, (json.dumps(entries),))


def _insert(connection: apsw.Connection, events: Iterable[Described]) -> None:
    _execute(connection, f"INSERT OR IGNORE INTO related {_ENTRIES}", events)


def index_rows(connection: apsw.Connection, rows: Iterable[Row]) -> None:
    """Add newly appended events to the index of causation and correlation ids."""
    _insert(connection, ((row[POSITION], row[METADATA], row[METADATA_TYPE]) for row in rows if row[METADATA]))


def unindex(connection: apsw.Connection, condition: str, values: tuple[Any, ...]) -> None:
    """Remove the events that match the SQL `condition` from the index. Call it before their rows are deleted."""
    sql = f"SELECT position, metadata, metadata_type FROM event WHERE {condition} AND metadata NOT NULL"  # noqa: S608 - constants
    events: Iterable[Any] = connection.execute(sql, values)
    _execute(connection, f"DELETE FROM related WHERE (id, position) IN ({_ENTRIES})", events)  # noqa: S608 - a constant


def index_older(connection: apsw.Connection) -> None:
    """Add the next batch of older events to the index, and record the progress in the same open transaction."""
    high = unindexed_through(connection)
    low = high - STEP_POSITIONS + 1
    left = STEP_BYTES
    events: list[Described] = []
    sql = (
        "SELECT position, metadata, metadata_type, length(data) + length(metadata) FROM event "
        "WHERE position BETWEEN ? AND ? AND metadata NOT NULL ORDER BY position DESC"
    )
    with closing(connection.execute(sql, (low, high))) as rows:
        for position, metadata, media_type, size in rows:
            events.append((position, metadata, media_type))
            left -= size
            if left <= 0:
                low = position
                break
    _insert(connection, events)
    begin_backlog(connection, low - 1)


def begin_backlog(connection: apsw.Connection, through: int = MAX_VERSION) -> None:
    """Record that the events up to position `through` are not indexed."""
    connection.execute(
        "DELETE FROM related_backlog; "
        "INSERT INTO related_backlog SELECT position FROM event WHERE position <= ? ORDER BY position DESC LIMIT 1",
        (through,),
    )
