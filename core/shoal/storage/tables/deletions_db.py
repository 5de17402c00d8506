"""The tables for streams that were soft-deleted or whose oldest events were removed.

The rows of deleted events are removed gradually. These tables keep what is still needed afterwards:

- the hash from which the stream's hash chain continues
- the event ids, for a limited time (shoal.model.machine.deleted_ids)

A file at feature level 1 has none of these tables, so it keeps the rows of soft-deleted events.
"""

# For example, retention removes versions 0 to 99 of a stream, and a client then retries the append of version 99.
#
# - `deleted_id` has the ids of the removed events, so the retry is recognised.
# - `deletion` has one row for the stream, with version 99, its hash, and a `Deletion`.
# - `removed` has the last removed position of each type and tag, for append conditions. Its rows of the kind "any"
#   that name a stream have the last position at which deleted events have returned to that stream. Release 0.10 copies
#   such rows without reading them, and no command is decided by them.
#
# Ids expire with time, and as the store removes further ids. A `Deletion` therefore has the time of the removal
# (`epoch_us`) and the store's count of removed ids just after it (`total`). `known_from` is the first version whose id
# was remembered then, and `first_known` computes the first that is remembered now. `recreated_from` is None after a
# delete. After a removal of only the oldest events, it is the first version since the stream's last delete. Its
# column is named `life_from`. `uncounted` is the store's count just before the oldest remembered id was removed.
#
# A `Head` is a stream's current state, and `visible_from` is the stream's first readable version.

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from hashlib import blake2b
from typing import Any, Final

import apsw

from shoal.model.machine.deleted_ids import Deletion
from shoal.model.machine.head import Head
from shoal.model.machine.machine import StoreState
from shoal.model.machine.removed_positions import Kind, Removed
from shoal.model.machine.stored_ids import StoredId, stored_digest
from shoal.storage.tables.hash_chain import row_digest
from shoal.storage.tables.schema import schema_of

SINCE: Final = 3
"""The number of the migration that created the deletion tables."""
NO_DELETIONS: Final = "(SELECT NULL AS stream, NULL AS version, NULL AS chain WHERE 0)"
DELETION_COLUMNS: Final = "epoch_us, total, known_from, life_from, uncounted"
"""The columns that correspond to the fields of `Deletion`, in field order."""
FORGET_IDS: Final = 5_000
"""How many ids of deleted events one cleanup step removes."""
_BATCH_IDS: Final = 50
"""The number of ids per INSERT.

Each INSERT releases the GIL only very briefly. A long run of single-row INSERTs would therefore starve the event loop.
"""
_UNLIMITED: Final = 2**62
_SHORT_BYTES: Final = 16


def deletion_table(connection: apsw.Connection) -> str:
    """Return the SQL table name `deletion`, or an empty subquery if the database does not have that table."""
    return "deletion" if has_deletions(connection) else NO_DELETIONS


def has_deletions(connection: apsw.Connection) -> bool:
    """Whether the database's schema is new enough to have the tables that record deletions."""
    return schema_of(connection) >= SINCE


def deletion_of(connection: apsw.Connection, stream: int) -> Deletion | None:
    """Return the last deletion of the stream with row id `stream`, or None."""
    if not has_deletions(connection):
        return None
    found = connection.execute(
        f"SELECT {DELETION_COLUMNS} FROM deletion WHERE stream = ?",  # noqa: S608 - constants
        (stream,),
    ).fetchone()
    return None if found is None else Deletion(*found)


def removed_event(connection: apsw.Connection, stream: int, event_id: bytes | str) -> StoredId | None:
    """Return the version, position and digest that the store remembers for a removed event, or None."""
    if not has_deletions(connection):
        return None
    found = connection.execute(
        "SELECT version, position, stored FROM deleted_id WHERE stream = ? AND event_id = ?",
        (stream, short_id(event_id)),
    ).fetchone()
    if found is None:
        return None
    version, position, stored = found
    return StoredId(version, position or 0, stored=stored or b"")


def short_id(event_id: bytes | str) -> bytes | str:
    """The stored form of an id. Long ids are replaced by their digest."""
    if len(event_id) <= _SHORT_BYTES:
        return event_id
    raw = event_id.encode("utf-8", "surrogatepass") if isinstance(event_id, str) else event_id
    return blake2b(raw, digest_size=_SHORT_BYTES).digest()


def save_deletion(
    connection: apsw.Connection, stream: int, version: int, chain: bytes, deletion: Deletion
) -> None:
    """Record that a stream was deleted up to `version`. `chain` is the stream's hash chain at that version."""
    fields = (
        stream,
        version,
        chain,
        deletion.known_from,
        deletion.epoch_us,
        deletion.total,
        deletion.recreated_from,
        deletion.uncounted,
    )
    connection.execute(
        "INSERT OR REPLACE INTO deletion VALUES (?,?,?,?,?,?,?,?,?)", (*fields, row_digest(fields))
    )


def save_ids(
    connection: apsw.Connection, stream: int, head: Head | None, state: StoreState, through: int
) -> None:
    """Save the event ids that duplicate detection still needs.

    Call this before removing events up to version `through`.
    """
    known_from = 0
    recreated_from = None
    if head is not None and head.deletion is not None:
        known_from = head.deletion.first_known(head.visible_from, state.epoch_us, state.deleted_ids)
        recreated_from = head.deletion.recreated_from
    # The versions before this one were removed by a delete, and keep only their ids. The later ones were *cut* from a
    # stream that still exists. They also keep a digest of their content, to tell a retry from another event with the
    # same id, and their position, for the response to a retry.
    deleted_before = through + 1 if recreated_from is None else min(recreated_from, through + 1)
    deleted = (
        (stream, short_id(event_id), version, None, None)
        for event_id, version in connection.execute(
            "SELECT event_id, version FROM event WHERE stream = ? AND version >= ? AND version < ?",
            (stream, known_from, deleted_before),
        )
    )
    cut = (
        (stream, short_id(event_id), version, position, stored_digest(content))
        for event_id, version, position, *content in connection.execute(
            "SELECT e.event_id, e.version, e.position, t.name, e.data, e.content_type, e.metadata, e.metadata_type, "
            "e.tags, e.occurred_us FROM event e JOIN type t ON t.id = e.type "
            "WHERE e.stream = ? AND e.version BETWEEN ? AND ?",
            (stream, max(known_from, deleted_before), through),
        )
    )
    ids = itertools.chain(deleted, cut)
    while batch := list(itertools.islice(ids, _BATCH_IDS)):
        connection.execute(
            f"INSERT INTO deleted_id VALUES {','.join(['(?,?,?,?,?)'] * len(batch))} "  # noqa: S608 - placeholders
            "ON CONFLICT DO UPDATE SET version = excluded.version, position = excluded.position, "
            "stored = excluded.stored WHERE excluded.version > version",
            [value for row in batch for value in row],
        )
    # `forget_oldest` waits until all ids of a stream have expired, which never happens while it is cut regularly. So a
    # cut removes expired ids here. That scans all the stream's deleted ids, and is skipped if none can have expired.
    if recreated_from is not None and known_from > 0:
        _forget_ids_of(connection, stream, known_from)


def forget_id(connection: apsw.Connection, stream: int, event_id: bytes | str) -> None:
    """Remove a deleted event's id from the table `deleted_id`, because a new event reuses the id.

    If the stream has no row in the table `deletion`, add one, to record the hash from which its hash chain continues.
    Streams that were deleted at feature level 1 lack that row.
    """
    connection.execute(
        "DELETE FROM deleted_id WHERE stream = ? AND event_id = ?", (stream, short_id(event_id))
    )
    # The caller next removes the deleted event's row, which may be the only place that has this hash.
    if deletion_of(connection, stream) is None:
        last: list[Any] = connection.execute(
            "SELECT e.version, e.chain FROM event e JOIN stream s ON s.id = e.stream "
            "WHERE s.id = ? AND e.version = s.visible_from - 1",
            (stream,),
        ).fetchall()
        for version, chain in last:
            # With an unlimited time and count, the stream's other ids never expire.
            save_deletion(connection, stream, version, chain, Deletion(_UNLIMITED, _UNLIMITED, 0))


def forget_deletion(connection: apsw.Connection, stream: int) -> bool:
    """Remove a batch of the event ids kept for a hard-deleted stream, and return whether more may remain.

    The stream's `deletion` row is removed with the last batch.
    """
    if not has_deletions(connection):
        return False
    if _forget_ids_of(connection, stream):
        return True
    connection.execute("DELETE FROM deletion WHERE stream = ?", (stream,))
    return False


def _forget_ids_of(connection: apsw.Connection, stream: int, before: int = _UNLIMITED) -> bool:
    """Forget a batch of the ids remembered for the stream's deleted events, up to but excluding version `before`.

    Returns whether more may remain.
    """
    connection.execute(
        "DELETE FROM deleted_id WHERE stream = ?1 AND event_id IN "
        "(SELECT event_id FROM deleted_id WHERE stream = ?1 AND version < ?2 LIMIT ?3)",
        (stream, before, FORGET_IDS),
    )
    return connection.changes() == FORGET_IDS


def forget_oldest(connection: apsw.Connection, state: StoreState) -> bool:
    """Delete one batch of the event ids that are kept to detect duplicates after a stream's deletion.

    The batch comes from the stream that was deleted first. Nothing is deleted until all of that stream's ids have
    expired. Returns whether more of its ids may remain.
    """
    if not has_deletions(connection):
        return False
    found = connection.execute(
        f"SELECT stream, version, chain, {DELETION_COLUMNS} FROM deletion "  # noqa: S608 - constants
        "WHERE known_from <= version ORDER BY total LIMIT 1"
    ).fetchone()
    if found is None:
        return False
    stream, version, chain, *kept = found
    deletion = Deletion(*kept)
    if deletion.first_known(version + 1, state.epoch_us, state.deleted_ids) <= version:
        return False
    if _forget_ids_of(connection, stream):
        return True
    # The row stays for its hash. With `known_from` beyond `version`, the query above no longer selects it.
    nothing_known = Deletion(deletion.epoch_us, deletion.total, version + 1, deletion.recreated_from)
    save_deletion(connection, stream, version, chain, nothing_known)
    return False


def save_removed(connection: apsw.Connection, removed: Removed) -> None:
    """Record the highest position of a removed event, overall and for each type and tag.

    An append condition uses these positions to tell whether a removed event may have matched.
    """
    lasts = [("any", "", removed.position)]
    lasts += [("type", name, position) for name, position in removed.types.items()]
    lasts += [("tag", name, position) for name, position in removed.tags.items()]
    _save_lasts(connection, lasts)


def save_returned(connection: apsw.Connection, positions: Mapping[str, int]) -> None:
    """Record for each stream the position up to which an append has brought back its deleted events."""
    _save_lasts(connection, [("any", stream_id, position) for stream_id, position in positions.items()])


def last_returned(connection: apsw.Connection, stream_id: str) -> int:
    """Return the last position at which deleted events have returned to a stream, or 0."""
    return last_removed(connection, "any", stream_id) if has_deletions(connection) else 0


def _save_lasts(connection: apsw.Connection, lasts: Sequence[tuple[str, str, int]]) -> None:
    connection.executemany(
        "INSERT INTO removed VALUES (?,?,?,?) ON CONFLICT DO UPDATE SET position = excluded.position, "
        "digest = excluded.digest WHERE excluded.position > position",
        [(*last, row_digest(last)) for last in lasts],
    )


def last_removed(connection: apsw.Connection, kind: Kind, name: str) -> int:
    """Return the position of the last removed event with the type or tag `name`, or 0 if there is none.

    With `kind` "any" and an empty `name`, all removed events are considered.
    """
    sql = "SELECT position FROM removed WHERE kind = ? AND name = ?"
    return int(connection.execute(sql, (kind, name)).get or 0)
