"""Reads roll-ups, together with the changes to them that are still in memory (`pending`).

The rows of a stream hold exactly its versions below the first readable one. That is the higher of `visible_from` in the
same transaction, and the version in the `StoreMemory.hidden()` that was taken together with `pending`.
"""

# For example, retention has just rolled up and removed a stream's first 1,000 events, and SQLite has not committed that
# yet. Readers already skip those events, so they must get the new rows from `pending`. It maps a stream id to its
# changes, as pairs of a log index and a change, where None stands for a delete of the stream.
#
# A *row* in the table `roll_up` covers consecutive intervals of one stream, for at most `ROW_SPAN_US`. Its key is its
# start and the length of its intervals. The table `rolled_up` counts the rows of each life of a stream. `LIFE` is SQL
# for the present life, and so excludes the rows from before a delete.

from __future__ import annotations

import heapq
import json
from collections.abc import Generator, Iterator
from contextlib import closing
from itertools import islice
from operator import attrgetter
from typing import Any, Final

import apsw

from shoal.errors import DatabaseCorrupt
from shoal.model.machine.commands import RollUpKey, RollUpRow
from shoal.model.machine.roll_ups import FARTHEST_US, ROW_SPAN_US, PendingRollUps
from shoal.storage.extents import (
    no_payloads,
    reads,
)
from shoal.storage.tables.hash_chain import row_digest
from shoal.storage.tables.roll_ups_db import LIFE, has_roll_ups

COUNTED_ROWS: Final = 20_000
"""A read counts a stream's rows if it has fewer than this. Otherwise only verification notices that one is missing."""


def rows(
    connection: apsw.Connection,
    pending: PendingRollUps,
    stream_id: str,
    since_us: int | None = None,
    until_us: int | None = None,
    *,
    backward: bool = False,
) -> Generator[RollUpRow]:
    """Yield a stream's rows that overlap the time from `since_us` up to `until_us`, in the order of their keys.

    `until_us` is exclusive, and None sets no limit. Raises DatabaseCorrupt if a row is altered or missing.
    """
    since = -FARTHEST_US if since_us is None else max(-FARTHEST_US, since_us)
    until = FARTHEST_US if until_us is None else until_us
    is_deleted, changed = _changes(connection, pending, stream_id)
    new = [row for row in changed.values() if row and row.end_us > since and row.start_us < until]
    key = attrgetter("key")
    new.sort(key=key, reverse=backward)
    if is_deleted:
        yield from new
        return
    with closing(_stored(connection, stream_id, since, until, backward=backward)) as stored:
        kept: Iterator[RollUpRow] = (row for row in stored if row.key not in changed)
        yield from heapq.merge(kept, new, key=key, reverse=backward) if changed else stored


def start_after(
    connection: apsw.Connection, pending: PendingRollUps, stream_id: str, since_us: int, count: int
) -> int | None:
    """Return the start of the row that follows about `count` rows from `since_us` on, or None if there are fewer."""
    if stream_id in pending:
        with closing(rows(connection, pending, stream_id, since_us)) as later:
            return next((row.start_us for row in islice(later, count, None)), None)
    if not has_roll_ups(connection):
        return None
    # The index is enough, which saves reading and checking each row twice.
    sql = (
        f"SELECT CAST(r.start_us AS INTEGER) FROM stream s CROSS JOIN roll_up r ON r.stream = s.id AND r.life = {LIFE} "  # noqa: S608 - a constant
        "WHERE s.name = ? AND r.start_us >= ? ORDER BY r.start_us LIMIT 1 OFFSET ?"
    )
    found: int | None = connection.execute(sql, (stream_id, since_us, count)).get
    return found


def streams(connection: apsw.Connection, pending: PendingRollUps, prefix: str = "") -> list[str]:
    """Return the sorted ids of the streams that have roll-ups and begin with `prefix`."""
    found = {name for name in pending if name.startswith(prefix) and any(rows(connection, pending, name))}
    if has_roll_ups(connection):
        sql = (
            "SELECT s.name FROM rolled_up e CROSS JOIN stream s ON s.id = e.stream "  # noqa: S608 - a constant
            f"WHERE substr(s.name, 1, length(?1)) = ?1 AND e.life = {LIFE}"
        )
        found.update(name for (name,) in connection.execute(sql, (prefix,)) if name not in pending)
    return sorted(found)


@reads(no_payloads)
def with_roll_ups(connection: apsw.Connection, pending: PendingRollUps, stream_ids: list[str]) -> set[str]:
    """Return those of the streams that have roll-ups."""
    found = {name for name in stream_ids if name in pending and any(rows(connection, pending, name))}
    if has_roll_ups(connection) and connection.execute("SELECT 1 FROM rolled_up LIMIT 1").get:
        sql = (
            "SELECT s.name FROM json_each(?) j CROSS JOIN stream s ON s.name = j.value "  # noqa: S608 - a constant
            f"CROSS JOIN rolled_up e ON e.stream = s.id AND e.life = {LIFE}"
        )
        stored = [name for name in stream_ids if name not in pending]
        found.update(name for (name,) in connection.execute(sql, (json.dumps(stored),)))
    return found


@reads(no_payloads)
def roll_up_page(
    connection: apsw.Connection, stream_id: str, since_us: int | None, until_us: int | None, max_bytes: int
) -> tuple[list[RollUpRow], bool]:
    """Return the first of `rows` on the writer's connection, about `max_bytes` of them, and whether more follow.

    This also reads the last page of the table, to which new rows are written. If it is damaged, the removal then fails
    before it is proposed, whereas an entry that cannot be applied would stop the node.
    """
    if has_roll_ups(connection):
        connection.execute("SELECT max(rowid) FROM roll_up").fetchall()
    page: list[RollUpRow] = []
    with closing(rows(connection, {}, stream_id, since_us, until_us)) as found:
        for row in found:
            max_bytes -= len(row.data)
            if page and max_bytes < 0:
                return page, True
            page.append(row)
    return page, False


def _changes(
    connection: apsw.Connection, pending: PendingRollUps, stream_id: str
) -> tuple[bool, dict[RollUpKey, RollUpRow | None]]:
    """Return whether the stream was deleted after what the connection sees, and the rows that changed since then.

    The key of a removed row maps to None.
    """
    is_deleted = False
    changed: dict[RollUpKey, RollUpRow | None] = {}
    if stream_id in pending:
        # SQLite may have committed some of the changes since `pending` was taken. Those are skipped.
        applied = connection.execute("SELECT value FROM meta WHERE key = 'applied_index'").get or 0
        for change in (change for index, change in pending[stream_id] if index > applied):
            if change is None:
                is_deleted = True
                changed = {}
            else:
                changed |= dict.fromkeys(change.dropped)
                changed |= {row.key: row for row in change.rows}
    return is_deleted, changed


def _stored(
    connection: apsw.Connection, stream_id: str, since_us: int, until_us: int, *, backward: bool
) -> Generator[RollUpRow]:
    if not has_roll_ups(connection):
        return
    life = connection.execute(f"SELECT id, {LIFE} FROM stream s WHERE name = ?", (stream_id,)).fetchone()  # noqa: S608 - a constant
    if life is None:
        return
    _require_all(connection, life)
    order = "DESC" if backward else "ASC"
    sql = (
        "SELECT start_us, interval_us, end_us, data, digest FROM roll_up WHERE stream = ? AND life = ? "  # noqa: S608 - constants
        f"AND start_us > ? AND start_us < ? AND end_us > ? ORDER BY start_us {order}, interval_us {order}"
    )
    with closing(connection.execute(sql, (*life, since_us - ROW_SPAN_US, until_us, since_us))) as found:
        for *fields, digest in found:
            if row_digest((*life, *fields)) != digest:
                raise DatabaseCorrupt("a roll-up is not what was stored")
            yield RollUpRow(*fields)


def _require_all(connection: apsw.Connection, life: tuple[Any, ...]) -> None:
    """Raise DatabaseCorrupt if the index lacks a row, which would look like a time without events."""
    sql = "SELECT CAST(count AS INTEGER) FROM rolled_up WHERE stream = ? AND life = ?"
    recorded = connection.execute(sql, life).get or 0
    sql = "SELECT count(*) FROM roll_up WHERE stream = ? AND life = ?"
    if recorded < COUNTED_ROWS and connection.execute(sql, life).get != recorded:
        raise DatabaseCorrupt("the roll-ups are not those that were stored")
