"""Clears the chain hashes that hard-deleted streams have kept, with which a guess of their data could be confirmed.

A hard delete clears them itself. They remain in the files of earlier releases, and so in copies and backups of those.
"""

from __future__ import annotations

from typing import Final

import apsw

from shoal.storage.tables.deletions_db import deletion_table, forget_deletion
from shoal.storage.tables.hash_chain import GENESIS, stream_digest

STEP_STREAMS: Final = 1_000


def has_tombstone_hashes(connection: apsw.Connection) -> bool:
    """Return whether `clear_tombstone_hashes` has work to do."""
    return bool(_tombstones(connection, 1))


def clear_tombstone_hashes(connection: apsw.Connection) -> bool:
    """Clear a batch of hashes in the open transaction. Return False at a head that does not match its digest."""
    for number, name, version, visible_from, chain, digest in _tombstones(connection, STEP_STREAMS):
        head = (name, version, visible_from, True)
        if stream_digest(*head, chain) != digest:  # a new digest would hide the damage
            return False
        connection.execute(
            "UPDATE stream SET chain = ?, digest = ? WHERE id = ?",
            (GENESIS, stream_digest(*head, GENESIS), number),
        )
        # A copy that was made during the erasure still has the hash of the last event that was removed before.
        if forget_deletion(connection, number):
            break
    return True


def _tombstones(connection: apsw.Connection, count: int) -> list[tuple[int, str, int, int, bytes, bytes]]:
    sql = (
        "SELECT s.id, name, s.version, visible_from, s.chain, s.digest FROM stream s "
        "LEFT JOIN {} d ON d.stream = s.id WHERE tombstoned AND (s.chain != ? OR d.stream NOT NULL) LIMIT ?"
    )
    return list(connection.execute(sql.format(deletion_table(connection)), (GENESIS, count)))
