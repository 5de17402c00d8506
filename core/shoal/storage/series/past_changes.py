"""Queries that tell whether the events behind a stored summary were removed, replaced or given other times."""

from __future__ import annotations

import json

import apsw

from shoal.storage.filters import scalar
from shoal.storage.series.summaries_db import Changes
from shoal.storage.tables.schema import CORRECTIONS
from shoal.store.common.ports import ScanView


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
    # `first` is a stream's first readable version, and so also the number of its removed events. `hidden` has the
    # deletions that are not committed to the file yet.
    sql = f"""
        WITH hidden AS MATERIALIZED (SELECT key, value FROM json_each(:hidden))
        SELECT ifnull(sum(first), 0), json_group_object(name, first) FROM (
            SELECT s.name,
                iif(s.tombstoned, s.version + 1, max(s.visible_from, min(s.version + 1, ifnull(h.value, 0)))) AS first
            FROM stream s LEFT JOIN hidden h ON h.key = s.name WHERE {chosen}
        ) WHERE first > 0
    """  # noqa: S608 - constants
    removed, readable_from = connection.execute(
        sql, {"name": stream_id, "hidden": json.dumps(view.hidden)}
    ).get
    corrections = scalar(connection, "SELECT value FROM meta WHERE key = :key", key=CORRECTIONS)
    return Changes(removed, corrections), readable_from
