"""Returns the disk space of deleted rows and of WALs to the file system, in small background steps.

Each commit does some of the work: first the rows of tombstoned streams are removed (`StoreDb.reclaim`), then
the freed pages are released (`Database.give_back`). After a period without appends, the WALs are truncated
too.
"""

from __future__ import annotations

from shoal.storage.engine.engine import Engine
from shoal.storage.engine.store_db import RECLAIM_ROWS
from shoal.storage.tables.database import Database

IDLE_WAL_BYTES = 2 * 1024 * 1024
"""The largest WAL that an idle database may keep."""


def is_unfinished(engine: Engine) -> bool:
    """Whether further commits are needed to remove deleted rows, release free pages or extend the time index."""
    return any(
        store.reclaiming or store.db.shrinking or store.lacks_blocks for store in engine.stores.values()
    )


def falls_behind(engine: Engine) -> bool:
    """Whether so many rows arrived since the last vacuum step that a longer pause would let the files grow."""
    return engine.rows_pending >= RECLAIM_ROWS // 2 and any(
        store.reclaiming for store in engine.stores.values()
    )


def frees_much(engine: Engine) -> bool:
    """Whether a commit would now start or continue releasing disk space."""
    return any(store.reclaiming or store.db.has_much_free for store in engine.stores.values())


def has_long_logs(engine: Engine) -> bool:
    """Whether a WAL, or a database file that a checkpoint would truncate, occupies unneeded space."""
    return any(database.shrunk or database.wal_bytes() > IDLE_WAL_BYTES for database in _databases(engine))


def empty_logs(engine: Engine) -> None:
    """Commit, checkpoint and truncate the WALs."""
    engine.commit()
    for database in _databases(engine):
        database.shrink_wal()


def _databases(engine: Engine) -> list[Database]:
    return [engine.catalog, *(store.db for store in engine.stores.values())]
