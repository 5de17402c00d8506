"""Queries that find events by their ids, mostly to recognise an append that is repeated."""

# `@reads` declares on which events a result depends, so that a damaged store refuses only the affected reads. With
# `only_sound`, the query checks that itself: `sound_rows` raises DatabaseCorrupt at an event that damage has altered.

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import apsw

from shoal.model.machine.stored_ids import StoredId, stored_id_of
from shoal.model.rows import EVENT_ID, Row
from shoal.storage.extents import (
    Extent,
    only_sound,
    reads,
    sound_rows,
)
from shoal.storage.filters import (
    JOINS,
    READABLE,
    fields,
    globs,
    in_scope,
)
from shoal.storage.tables.deletions_db import removed_event

IDS_AT_ONCE = 128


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
    stream_row_id, visible_from = stream
    found: dict[bytes | str, StoredId] = {}
    for start in range(0, len(event_ids), IDS_AT_ONCE):
        batch = event_ids[start : start + IDS_AT_ONCE]
        # Pad with NULL to a power of two, so that a few prepared statements cover every count.
        padded_size = 1 << (len(batch) - 1).bit_length()
        rows = sound_rows(
            connection,
            f"SELECT ?, {fields(connection)} FROM event e INDEXED BY event_by_id JOIN type t ON t.id = e.type "  # noqa: S608 - constants
            f"WHERE e.stream=? AND e.event_id IN ({','.join('?' * padded_size)})",
            (stream_id, stream_row_id, *batch, *[None] * (padded_size - len(batch))),
        )
        found.update((row[EVENT_ID], stored_id_of(row)) for row in rows)
    # `visible_from` is the first readable version, so it is 0 unless events were removed.
    for event_id in event_ids if visible_from else ():
        if (
            event_id not in found
            and (removed := removed_event(connection, stream_row_id, event_id)) is not None
        ):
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
        batch = values[start : start + 2 * IDS_AT_ONCE]
        padded_size = 1 << (len(batch) - 1).bit_length()
        # The values are pairs of a stream and an id, padded as in `stored_ids`. A stream with removed events
        # (`visible_from > 0`) is never ruled out, because their ids may be kept outside the table `event`.
        rows = connection.execute(
            f"SELECT DISTINCT s.name FROM (VALUES {','.join(['(?,?)'] * (padded_size // 2))}) v "  # noqa: S608 - placeholders
            "CROSS JOIN stream s ON s.name = v.column1 WHERE s.visible_from > 0 OR EXISTS "
            "(SELECT 1 FROM event e INDEXED BY event_by_id WHERE e.event_id = v.column2 AND e.stream = s.id)",
            (*batch, *[None] * (padded_size - len(batch))),
        )
        found.update(name for (name,) in rows)
    return found


@reads(lambda found, *_: Extent(rows=found or ()))
def events_of_id(
    connection: apsw.Connection, event_id: bytes | str, stream_id: str | None, patterns: Sequence[str] = ()
) -> list[Row]:
    """Return the readable events with `event_id`, from all streams unless `stream_id` names one.

    If `patterns` is not empty, only streams that match one of the patterns are searched.
    """
    sql = f"SELECT s.name, {fields(connection)} FROM event e {JOINS} WHERE e.event_id = ? AND {READABLE}"  # noqa: S608 - constants
    arguments: tuple[Any, ...] = (event_id,)
    if stream_id is not None:
        sql += " AND s.name = ?"
        arguments += (stream_id,)
    if patterns:
        sql += f" AND {in_scope('?')}"
        arguments += (globs(patterns),)
    # An id is unique only within its stream, so without a limit any number of events could be returned.
    found: list[Row] = [*connection.execute(f"{sql} LIMIT 100", arguments)]
    return found
