"""Queries for a stream's snapshots."""

# `@reads` declares what a query depends on, so that a damaged store refuses only the affected reads. Its function gets
# the query's result (None after a failure), and then the query's arguments without the connection.

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import apsw

from shoal.storage.extents import (
    Extent,
    about_stream,
    no_payloads,
    reads,
)
from shoal.storage.queries.streams import head
from shoal.storage.tables.deletions_db import last_returned
from shoal.store.common.beginnings import FirstEvent, Start, preference
from shoal.types import Snapshot

_SNAPSHOT = "n.stream, n.version, n.epoch_us, n.data, n.content_type, n.metadata, n.metadata_type"
_USABLE = (
    "n.stream = ?1 AND n.version BETWEEN ?2 AND ?3 AND NOT EXISTS (SELECT 1 FROM event e WHERE "
    "e.stream = (SELECT id FROM stream WHERE name = ?1) AND e.version = n.version AND e.epoch_us > n.epoch_us)"
)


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
    stream_head = head(connection, stream_id)
    if stream_head is not None and not stream_head.live:
        return []
    sql = f"SELECT {_SNAPSHOT} FROM snapshot n WHERE stream = ? AND version >= ?"  # noqa: S608 - constants
    arguments: list[Any] = [stream_id, 0 if stream_head is None else stream_head.recreated_from]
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
    stream_head = head(connection, stream_id)
    if stream_head is not None and not stream_head.live:
        return {}
    rows = connection.execute(
        "SELECT version, length(data) + ifnull(length(metadata), 0) FROM snapshot "
        "WHERE stream = ? AND version >= ? ORDER BY version",
        (stream_id, 0 if stream_head is None else stream_head.recreated_from),
    )
    return dict(rows)


@reads(lambda found, stream_id, _: Extent(stream_id, snapshots=[found] if found else ()))
def covering_snapshot(connection: apsw.Connection, stream_id: str, last: int) -> Snapshot | None:
    """Return the latest usable snapshot of the stream whose version is at most `last`.

    A snapshot is unusable if it was saved before the event with its version was appended. Timestamps show this
    reliably, because an event's timestamp is always later than those of all earlier snapshots.
    """
    stream_head = head(connection, stream_id)
    if stream_head is None or not stream_head.live:
        return None
    row = connection.execute(
        f"SELECT {_SNAPSHOT} FROM snapshot n WHERE {_USABLE} ORDER BY n.version DESC LIMIT 1",  # noqa: S608 - constants
        (stream_id, stream_head.recreated_from, min(last, stream_head.version)),
    ).fetchone()
    return None if row is None else Snapshot(*row)


@reads(about_stream)
def latest_snapshots(connection: apsw.Connection, stream_id: str, low: int) -> list[Snapshot]:
    """Return the latest usable snapshot with each metadata from version `low` on, oldest first and without data."""
    stream_head = head(connection, stream_id)
    if stream_head is None or not stream_head.live:
        return []
    rows = connection.execute(
        "SELECT n.stream, max(n.version), n.epoch_us, x'', n.content_type, n.metadata, n.metadata_type "  # noqa: S608 - constants
        f"FROM snapshot n WHERE {_USABLE} GROUP BY n.metadata ORDER BY 2",
        (stream_id, max(low, stream_head.recreated_from), stream_head.version),
    )
    return [Snapshot(*row) for row in rows]


@reads(no_payloads)
def starts(connection: apsw.Connection, firsts: Sequence[FirstEvent], max_bytes: int) -> list[Start]:
    """Return where each stream begins. The list ends early with the snapshot that reaches `max_bytes` in total."""
    found = []
    for first in firsts:
        stream_head = head(connection, first.stream_id)
        # A projection may have read the returned events just before the stream was deleted once more.
        was_deleted = stream_head is not None and stream_head.visible_from > 0
        returned = last_returned(connection, first.stream_id) if was_deleted else 0
        if stream_head is None or not stream_head.live:
            found.append(Start(returned_through=returned))
            continue
        begins_at = stream_head.begins_at
        covering = _covering(connection, first) if begins_at == first.version else []
        recreated = stream_head.recreated_from == first.version
        found.append(Start(begins_at, min(covering, key=preference, default=None), recreated, returned))
        max_bytes -= found[-1].size_bytes
        if max_bytes <= 0:
            break
    return found


@reads(lambda found, first: Extent(first.stream_id, snapshots=found or ()))
def _covering(connection: apsw.Connection, first: FirstEvent) -> list[Snapshot]:
    """Return the usable snapshots that include all events before `first`, and none after its position `through`."""
    rows = connection.execute(
        f"SELECT {_SNAPSHOT} FROM snapshot n WHERE n.stream = ?1 AND n.version >= ?2 - 1 "  # noqa: S608 - constants
        "AND (n.version < ?2 OR EXISTS (SELECT 1 FROM event e WHERE e.stream = (SELECT id FROM stream WHERE name = ?1) "
        "AND e.version = n.version AND e.position <= ?3 AND e.epoch_us <= n.epoch_us))",
        (first.stream_id, first.version, first.through),
    )
    return [Snapshot(*row) for row in rows]
