"""Compacts the database files of shoal's first release, which cannot shrink in place, while the node opens.

A compacted file has SQLite's auto-vacuum, so this happens to a file only once. A failure never prevents opening.
"""

# A plain `VACUUM` puts its temporary copy into the system's temporary directory, which is often small or in memory, and
# only a setting of the whole process changes that. So its two halves are run separately: `VACUUM INTO` makes the copy,
# and SQLite's backup API writes the copy over the file. That write is one transaction, so a power cut is harmless.
#
# `VACUUM` may renumber implicit rowids, but no table has any.

from __future__ import annotations

import logging
from contextlib import closing
from pathlib import Path

import apsw

from shoal.base.findings import Finding
from shoal.errors import DatabaseCorrupt, DiskFull, ShoalError
from shoal.storage.disk.files import Files
from shoal.storage.disk.generation import DataLayout
from shoal.storage.engine.engine import Engine
from shoal.storage.engine.soundness import check_file
from shoal.storage.tables.database import Database, open_connection

COPY = "compacting"
"""The name of the temporary copy. It lies in the directory `db` that has the store."""
LEAST_BYTES = 1024 * 1024
FREE_SHARE = 4
"""A file is compacted only if at least LEAST_BYTES, and 1 / FREE_SHARE of its size, are unused."""

_log = logging.getLogger("shoal.node")


def remove_copies(files: Files, layout: DataLayout) -> bool:
    """Remove the temporary copies and their rollback journals, and return whether there were any."""
    found = [path for each in (layout.root, *layout.other_directories) for path in each.glob(f"{COPY}*")]
    for path in found:
        try:
            files.unlink(path)
        except OSError as error:
            _log.warning("a temporary copy of a database cannot be removed, so delete it yourself: %s", error)
    return bool(found)


def compact(files: Files, layout: DataLayout, engine: Engine, *, interrupted: bool) -> None:
    """Compact the files that are worth it, unless the last start was `interrupted` at this. Failures are logged."""
    for name, store in engine.stores.items():
        database = store.db
        if not interrupted and (store.damaged or not _is_worth_it(database)):
            continue
        try:
            try:
                # Otherwise a supervisor that kills a slow start would keep the node from ever opening.
                if not interrupted:
                    copy = (layout.store_directory(name) or layout.root) / COPY
                    _rewrite(files, database, name, copy, engine.settings.vfs)
                elif _is_worth_it(database):
                    _log.warning("compacting %s was interrupted. The next start tries again", database.path)
            finally:
                remove_copies(files, layout)
                # This shrinks the file, or returns the space that a failed attempt has taken in the WAL.
                database.shrink_wal()
                database.measure()
        except (apsw.Error, OSError, ShoalError) as error:
            _log.warning("compacting %s failed: %s. The next start tries again", database.path, error)


def _rewrite(files: Files, database: Database, name: str, copy: Path, vfs: str | None) -> None:
    if (free := files.free_bytes(copy.parent)) < (needed := _needed_bytes(database)):
        raise DiskFull(f"it needs {needed:,} bytes of free disk space, but only {free:,} are free")
    _log.warning("compacting %s once, which can take minutes for each gigabyte", database.path)
    connection = database.connection
    files.close(files.create(copy))  # first, so that the next start also notices an interrupted check
    # The copy would lack the rows that damage has cut off, which `shoal salvage` can still find in the file.
    if (damage := check_file(connection, name, every_page=True)) is not None:
        raise DatabaseCorrupt(f"the file is damaged ({damage.what}), so run `shoal verify`")
    connection.execute("PRAGMA auto_vacuum=INCREMENTAL; VACUUM INTO ?", (str(copy),))
    with (
        closing(open_connection(copy, cache_bytes=0, vfs=vfs, read_only=True)) as source,
        # Only closing a backup gives the right message for its error, which the backup's own `with` would drop.
        closing(connection.backup("main", source, "main")) as backup,
    ):
        backup.step()


def compaction_findings(engine: Engine) -> list[Finding]:
    """Return a finding for each file whose unused space only a compaction can return. Safe to call from any thread."""
    return [
        Finding(
            "compaction",
            "info",
            f"{store.db.path.name} has {store.db.free_bytes:,} unused bytes, but can shrink only when the node starts",
            f"Restart the node while {_needed_bytes(store.db):,} bytes are free on the disk. Its log names a failure",
            name,
        )
        for name, store in tuple(engine.stores.items())
        if _is_worth_it(store.db) and not store.damaged
    ]


def _is_worth_it(database: Database) -> bool:
    least = max(LEAST_BYTES, database.size_bytes // FREE_SHARE)
    return not database.can_shrink and database.free_bytes >= least


def _needed_bytes(database: Database) -> int:
    # The used pages are written to the copy, and from there to the WAL.
    return 2 * (database.size_bytes - database.free_bytes)
