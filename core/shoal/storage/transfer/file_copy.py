"""Copies a node's database files page by page, so that another node can open them without importing any rows.

The copied files carry no node identity. A node that opens them writes its own identity at its first SQLite commit.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import apsw

from shoal.errors import DatabaseCorrupt, DiskFull, ShuttingDown
from shoal.observe.advice import advise
from shoal.observe.incidents import Damaged, Setup
from shoal.raft.log import Configuration
from shoal.storage.engine.damage import Damage
from shoal.storage.engine.engine import CATALOG, Engine, store_file
from shoal.storage.tables.database import file_bytes, meta_digest, open_connection, read_meta
from shoal.storage.tables.schema import CATALOG_MIGRATIONS
from shoal.storage.tables.verify_store import (
    Findings,
    StoreVerifier,
    check_meta,
    check_structure,
)
from shoal.storage.transfer.chunk_format import IDENTITY_KEYS, TransferState
from shoal.storage.transfer.exporter import committed_state, pin

CACHE_BYTES: Final = 2 * 1024 * 1024
STEP_PAGES: Final = 2_048
STEPS: Final = 100_000
"""While verifying a database copy, check for cancellation every this many SQLite virtual machine steps."""


class FileCopy:
    """Copies all databases as of one log entry. Call `pin`, then `write`, and finally `close` even after an error."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._sources: dict[str, apsw.Connection] = {}
        self.state = TransferState(0, 0, Configuration(), 0, ())
        """Describes the copied databases: their last applied log entry and their stores. Set by `pin`."""
        self.damage: list[Damage] = []
        """What the verification of the copy has found."""
        self.stopping = False
        """Any thread may set this, which makes `write` raise ShuttingDown."""

    def pin(self) -> None:
        """Open a read transaction on every database. Call this on the writer thread, right after an SQLite commit.

        The WALs may exceed their limit until these transactions end.
        """
        engine = self._engine
        self.state = committed_state(engine)
        engine.pinned = True
        for database in engine.databases():
            source = open_connection(database.path, cache_bytes=0, vfs=engine.settings.vfs, read_only=True)
            self._sources[database.path.name] = source
            pin(source)

    def write(self, directory: Path, spare_bytes: Callable[[], int]) -> None:
        """Copy the databases into the empty `directory`, and verify every row. This call blocks.

        `spare_bytes` returns how much free disk space the copy may use. Raises DiskFull, DatabaseCorrupt, ShuttingDown.
        """
        needed = sum(map(file_bytes, self._sources.values()))
        full = DiskFull(
            f"a temporary copy of the databases needs {needed:,} bytes in {directory}: free some space"
        )
        if spare_bytes() < needed:
            raise full
        try:
            for name, source in self._sources.items():
                with closing(apsw.Connection(str(directory / name))) as target:
                    target.execute("PRAGMA journal_mode=OFF; PRAGMA synchronous=OFF").fetchall()
                    with target.backup("main", source, "main") as backup:
                        while not backup.step(STEP_PAGES):
                            self._raise_if_stopping()
                            if spare_bytes() < 0:
                                raise full
            # Verifying takes long and reads only the copies, so release the node's own files first.
            self.close()
            for name in file_names(self.state):
                self._verify(directory / name)
                remove_identity(directory / name)
        except apsw.FullError as error:
            raise full from error
        except (apsw.CorruptError, apsw.NotADBError) as error:
            self.damage = [Damage("", "unreadable", str(error))]
            raise _damaged(str(error)) from error

    def _verify(self, path: Path) -> None:
        found = Findings()
        with closing(open_connection(path, cache_bytes=CACHE_BYTES)) as connection:
            connection.set_progress_handler(self._raise_if_stopping, STEPS)
            if path.name == CATALOG:
                check_structure(connection, path.name, found, len(CATALOG_MIGRATIONS))
                check_meta(connection, path.name, found)
            else:
                StoreVerifier(connection, path.name, found, lambda: None).verify(structure=True)
        if not found.ok:
            store = next((each.name for each in self.state.stores if store_file(*each.key) == path.name), "")
            self.damage = [
                Damage(store, each.kind, what, each.positions, each.snapshot) for what, each in found.effects
            ]
            # Omit the details. They may name streams, and not everyone who reads the node's health may see those names.
            raise _damaged("`shoal verify` shows where")

    def _raise_if_stopping(self) -> bool:
        if self.stopping:
            raise ShuttingDown("the node is closing")
        # As SQLite's progress handler, this lets the statement continue.
        return False

    def close(self) -> None:
        """End the read transactions, so that the node can truncate its WALs again."""
        while self._sources:
            self._sources.popitem()[1].close()
        self._engine.pinned = False


def file_names(state: TransferState) -> list[str]:
    """Return the file names in a copy of the databases: one file for each store, followed by the catalogue."""
    return [*(store_file(*store.key) for store in state.stores), CATALOG]


def remove_identity(path: Path, added: Mapping[str, Any] | None = None) -> None:
    """Remove the node's identity from a closed database's `meta` table, and insert the entries of `added`."""
    with closing(open_connection(path, cache_bytes=0)) as connection, connection:
        stored = read_meta(connection).items()
        meta = {key: value for key, value in stored if key not in IDENTITY_KEYS} | dict(added or {})
        meta["digest"] = meta_digest(meta)
        connection.execute("DELETE FROM meta")
        connection.executemany("INSERT INTO meta VALUES (?, ?)", meta.items())


def _damaged(what: str) -> DatabaseCorrupt:
    # Only nodes on JetStream make such copies. Their role is `cache`, because NATS can supply their data again.
    advice = advise(Damaged(), Setup(role="cache"))
    return DatabaseCorrupt(f"this node's databases are damaged ({what}). {advice}")
