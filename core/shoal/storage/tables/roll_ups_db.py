"""Writes the tables of roll-ups.

A row of `roll_up` belongs to one *life* of a stream, which is named by its first version (`Head.recreated_from`). A
delete ends the life, and so hides the rows without writing here. Later commits remove them in steps.

For each life, `rolled_up` has the number of rows and a checksum of their digests, which show a missing or stale row.

The high bits of a row's `id` are the index of the log entry that wrote it, or a later index. So the rows that an
incremental backup needs are at the end of the table. Members may give the same row different ids, and the digest leaves
the id out.
"""

# Suppose that a stream with versions 0 to 99 is deleted, and then written again. Its old roll-ups have the life 0, and
# its new ones the life 100. Removing the oldest events by retention does not change the life.

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import apsw

from shoal.model.machine.roll_ups import RollUpsChanged
from shoal.storage.tables.hash_chain import row_digest
from shoal.storage.tables.schema import schema_of

SINCE: Final = 6
"""The number of the migration that created the tables."""
NO_CHECKSUM: Final = bytes(16)
RECLAIM_ROWS: Final = 500
"""How many rows of deleted streams one commit removes."""
_ID_BITS: Final = 20
"""The low bits of an id, which number the rows of one log index."""
# This is the SQL form of `Head.recreated_from`: the recorded start of the life, or else the first readable version.
LIFE: Final = (
    "coalesce((SELECT life_from FROM deletion WHERE stream = s.id AND NOT s.tombstoned), s.visible_from)"
)
"""SQL for the present life of the stream `s`. After a delete, it is greater than all earlier lives."""
# This condition holds if the row `e`, which has the columns `stream` and `life`, is from before a delete.
HAS_ENDED: Final = f"e.life < (SELECT {LIFE} FROM stream s WHERE s.id = e.stream)"  # noqa: S608 - a constant


def has_roll_ups(connection: apsw.Connection) -> bool:
    """Whether the database's schema is new enough to have the tables."""
    return schema_of(connection) >= SINCE


def toggled(checksum: bytes, digests: Iterable[bytes]) -> bytes:
    """Add the digests of rows to a checksum, or take them out of it."""
    value = int.from_bytes(checksum[: len(NO_CHECKSUM)])
    for digest in digests:
        value ^= int.from_bytes(digest[: len(NO_CHECKSUM)])
    return value.to_bytes(len(NO_CHECKSUM))


def first_id(index: int) -> int:
    """Return the lowest id that a row can have if the log entry `index`, or a later one, wrote it."""
    return index << _ID_BITS


def save(connection: apsw.Connection, stream: int, change: RollUpsChanged, index: int = 0) -> None:
    """Apply a change to the roll-ups of the stream with the row id `stream`.

    `index` is the change's log entry, or a later one that the same transaction applies.

    A replaced row moves to the end of the table. If it grew in its place, it would split pages and leave them half
    empty.
    """
    # A key is (start_us, interval_us). `change.dropped` has the keys to remove, and `change.rows` the rows to store.
    rows = {row.key: row for row in change.rows}
    removed = connection.executemany(
        "DELETE FROM roll_up WHERE stream = ? AND life = ? AND start_us = ? AND interval_us = ? "
        "RETURNING CAST(digest AS BLOB)",
        [(stream, change.life, *key) for key in (*change.dropped, *rows)],
    ).fetchall()
    fields = [(stream, change.life, *row.key, row.end_us, row.data) for row in rows.values()]
    added = [row_digest(each) for each in fields]
    first = max(first_id(index), (connection.execute("SELECT max(id) FROM roll_up").get or 0) + 1)
    connection.executemany(
        "INSERT INTO roll_up VALUES (?,?,?,?,?,?,?,?)",
        [(first + place, *each, added[place]) for place, each in enumerate(fields)],
        can_cache=False,  # a cached statement would keep a copy of the last row
    )
    _count(connection, (stream, change.life), added, removed)


def _count(
    connection: apsw.Connection, life: tuple[int, int], added: list[bytes], removed: list[Any]
) -> None:
    """Record in `rolled_up` the digests of added rows, and those that a DELETE has returned."""
    # Here `life` is the pair (row id of the stream, life). Its totals are taken out, and put back unless both are zero.
    sql = (
        "DELETE FROM rolled_up WHERE stream = ? AND life = ? "
        "RETURNING CAST(count AS INTEGER), CAST(checksum AS BLOB)"
    )
    count, checksum = connection.execute(sql, life).get or (0, NO_CHECKSUM)
    count += len(added) - len(removed)
    checksum = toggled(checksum, [*added, *(digest for (digest,) in removed)])
    if (count, checksum) != (0, NO_CHECKSUM):
        connection.execute("INSERT INTO rolled_up VALUES (?,?,?,?)", (*life, count, checksum))


class DeletedRollUps:
    """Removes the roll-ups of deleted streams from a store's file. An instance is truthy while some may remain."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        # These are the row ids of the streams that may have rows of an ended life. `load` and `add` enter a stream, and
        # `reclaim` drops it once those rows are gone.
        self._streams: set[int] = set()
        self.load()

    def __bool__(self) -> bool:
        return bool(self._streams)

    def load(self) -> None:
        """Find the streams that have such rows, at the start and after a rollback."""
        self._streams.clear()
        if has_roll_ups(self._connection):
            sql = f"SELECT stream FROM rolled_up e WHERE {HAS_ENDED}"  # noqa: S608 - a constant
            try:
                self._streams.update(stream for (stream,) in self._connection.execute(sql))
            except (
                apsw.CorruptError
            ):  # verification and reads report it, and a damaged file keeps its rows anyway
                return

    def add(self, stream: int) -> None:
        """Note that the stream with this row id was deleted."""
        if has_roll_ups(self._connection):
            self._streams.add(stream)

    def reclaim(self) -> None:
        """Remove up to RECLAIM_ROWS rows in the open transaction."""
        execute = self._connection.execute
        left = RECLAIM_ROWS
        for stream in sorted(self._streams):
            sql = f"SELECT stream, life FROM rolled_up e WHERE stream = ? AND {HAS_ENDED}"  # noqa: S608 - a constant
            lives: list[Any] = execute(sql, (stream,)).fetchall()
            for life in lives:
                removed = execute(
                    "DELETE FROM roll_up WHERE rowid IN (SELECT rowid FROM roll_up WHERE stream = ? AND life = ? "
                    "LIMIT ?) RETURNING CAST(digest AS BLOB)",
                    (*life, left),
                ).fetchall()
                left -= len(removed)
                # If the limit is used up, the life may have more rows, so its totals must stay correct for the next
                # commit. Otherwise all its rows are gone, and its totals go too.
                if not left:
                    _count(self._connection, life, [], removed)
                    return
                execute("DELETE FROM rolled_up WHERE stream = ? AND life = ?", life)
            self._streams.remove(stream)
