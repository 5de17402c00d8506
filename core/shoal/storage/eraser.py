"""Removes what is left of hard-deleted streams and dropped stores from a node's files, except from the journal."""

# After a hard delete, SQLite removes the stream's rows, but their bytes stay in the unused parts of its pages. So
# `step` waits until the rows are gone, and then runs a `Sweep`, which overwrites all unused bytes of the file with
# zeros. The data may also be in files that were *set aside*: the damaged databases that recovery has quarantined, and
# payloads that were too large for a row.

from __future__ import annotations

import threading
from contextlib import suppress
from pathlib import Path
from typing import Literal

import msgspec

from shoal.storage.disk.files import Files
from shoal.storage.disk.generation import DataLayout, next_generation, write_atomically
from shoal.storage.engine.damage import Damage, is_corrupt
from shoal.storage.engine.engine import CHECKED_BYTES, Engine
from shoal.storage.engine.soundness import check_file
from shoal.storage.engine.store_db import StoreDb
from shoal.storage.engine.sweep import Sweep
from shoal.storage.recovery import remove_tree
from shoal.storage.tables.database import Database
from shoal.storage.tables.oversized import placeholder
from shoal.storage.tables.tombstone_hashes import clear_tombstone_hashes, has_tombstone_hashes
from shoal.storage.transfer.install import empty
from shoal.system.node_files import ERASED
from shoal.types import MAX_VERSION

# "working" asks for another step. "blocked" means that damage, a copy of the databases or a long read is in the way.
Progress = Literal["working", "blocked", "done"]


class Erased(msgspec.Struct, frozen=True):
    """The file `ERASED`: the last entry that was erased, and the number of tombstones in each store's file."""

    index: int = 0
    tombstones: dict[str, int] = {}


class Eraser:
    """The steps of an erasure: `begin`, `step` until it is done, `remove_set_aside` and `record`.

    All methods block. Those that use the databases run on the writer thread, and `step` directly after a commit.
    """

    def __init__(self, files: Files, layout: DataLayout, engine: Engine) -> None:
        self._files = files
        self._layout = layout
        self._engine = engine
        self._tombstones: dict[str, int] = {}
        """Maps the name of each file that has tombstones to their number, or to MAX_VERSION if it is damaged."""
        self._has_hashes = False
        """Whether `begin` has found a tombstone that still has its stream's hash."""
        self._sweeps: dict[Database, Sweep] = {}
        self.erased = Erased()
        self._snapshot_lock = threading.Lock()
        self._keeps_snapshot = False

    def load(self) -> bool:
        """Return whether something awaits erasure that the journal may not show.

        It may have been deleted by an earlier release, or have arrived as part of a copy of the databases.
        """
        with suppress(
            FileNotFoundError, msgspec.MsgspecError
        ):  # without the record, everything is erased again
            self.erased = msgspec.json.decode(self._files.read(self._layout.data_dir / ERASED), type=Erased)
        if self.erased.index > self._engine.applied_index:  # the databases were replaced by older ones
            self.erased = Erased()
        self.begin()
        stores = {store.db.path.name for store in self._engine.stores.values()}
        if self._has_hashes:
            return True
        # An erasure is also due if a file has more tombstones than at the last one, or if a quarantined file belongs to
        # a store that has been dropped. A store's file is named after it and the index of the entry that created it.
        set_aside = (path for each in self._quarantines() for path in each.rglob("*-*.db"))
        return any(
            self.erased.tombstones.get(name, 0) < count < MAX_VERSION
            for name, count in self._tombstones.items()
        ) or any(
            path.name not in stores and _created_index(path) <= self._engine.applied_index
            for path in set_aside
        )

    def begin(self) -> None:
        """Begin to erase what has been deleted so far."""
        self._sweeps.clear()
        self._tombstones = {}
        self._has_hashes = False
        for store in self._engine.stores.values():
            try:
                count = store.db.connection.execute("SELECT count(*) FROM stream WHERE tombstoned").get
                self._has_hashes |= count > 0 and has_tombstone_hashes(store.db.connection)
            except Exception as error:
                if not is_corrupt(error):
                    raise
                count = MAX_VERSION  # unknown, so the sweep runs and reports the damage
            if count:
                self._tombstones[store.db.path.name] = count

    def step(self) -> Progress | Damage:
        """Do a short part of the work on the databases, or return the damage that prevents it."""
        engine = self._engine
        # `pinned` means that the databases are being copied.
        if engine.damage or engine.pinned:
            return "blocked"
        for name, store in engine.stores.items():
            sweep = self._sweeps.get(store.db)
            if store.db.path.name in self._tombstones and not (sweep and sweep.is_done):
                try:
                    return self._step(name, store)
                except Exception as error:
                    if not is_corrupt(error):
                        raise
                    return Damage(name, "unreadable", str(error))
        return "done"

    def _step(self, name: str, store: StoreDb) -> Progress | Damage:
        database = store.db
        if database not in self._sweeps:
            rows_remain = (
                "SELECT 1 FROM reclaim r CROSS JOIN stream s ON s.id = r.stream WHERE s.tombstoned LIMIT 1"
            )
            if database.connection.execute(rows_remain).get:
                return "working"  # each commit removes some of them
            if store.deleted_roll_ups:
                return "working"
            if has_tombstone_hashes(database.connection):
                return self._clear_hashes(name, database)
            if database.shrinking and not store.reclaiming:
                return "working"  # pages that are about to be released need no zeros
            # Zeros in the wrong place would destroy events. A sweep guards against that with SQLite's pointer map,
            # which records the role of each page. A file that cannot shrink has no such map, so it is checked in full
            # first. So is a small file, for which that costs little.
            if not database.can_shrink or database.size_bytes <= CHECKED_BYTES:
                database.connection.release_memory()
                if (damage := check_file(database.connection, name, every_page=True)) is not None:
                    return damage
            self._sweeps[database] = Sweep(database, self._engine.settings.vfs)
        return "working" if self._sweeps[database].step() else "blocked"

    def _clear_hashes(self, name: str, database: Database) -> Progress | Damage:
        if database.connection.in_transaction:  # a full disk has prevented the commit
            return "blocked"
        if self.erased.tombstones:
            # Once the rows are cleared, only the record can tell the next start that the sweep is still due.
            self._save(Erased(self.erased.index))
        database.begin()
        try:
            if not clear_tombstone_hashes(database.connection):
                return Damage(name, "misleading", "the head of a stream is not what was stored")
            database.commit(database.applied_index, database.applied_term)
        finally:
            database.rollback()
        return "working"

    def keep_snapshot(self) -> None:
        """Leave the next generation alone from now on, because a Raft snapshot is being received there."""
        with self._snapshot_lock:
            self._keeps_snapshot = True

    def discard_snapshot(self) -> None:
        """Remove a Raft snapshot that an earlier process began to receive, unless it is in use."""
        later = next_generation(self._engine.directory.name)
        with self._snapshot_lock:
            for directory in (self._layout.directory(later), *self._layout.others(later)):
                if directory.exists() and not self._keeps_snapshot:
                    empty(self._files, directory)
                    self._files.sync_dir(directory)

    def remove_set_aside(self) -> None:
        """Remove the quarantined files, and the oversized payloads to which no row refers."""
        aside = self._layout.root / "oversized"
        unused = [path for path in sorted(aside.glob("*")) if not self._is_referred_to(path)]
        for path in (*self._quarantines(), *unused):
            remove_tree(self._files, path)
            self._files.sync_dir(path.parent)

    def _quarantines(self) -> list[Path]:
        layout = self._layout
        places = dict.fromkeys((layout.root, *layout.data_dirs, *layout.other_directories))
        return [path for place in places for path in sorted(place.glob("quarantine-[0-9]*"))]

    def _is_referred_to(self, path: Path) -> bool:
        sql = (
            "SELECT 1 FROM event WHERE ?1 IN (data, metadata) "
            "UNION ALL SELECT 1 FROM snapshot WHERE ?1 IN (data, metadata)"
        )
        stored = placeholder(path.name, self._files.size(path))
        return any(
            store.connection.execute(sql, (stored,)).fetchall() for store in self._engine.stores.values()
        )

    def record(self, index: int) -> None:
        """Durably note that the erasure of everything up to entry `index` has left only the journal to clean."""
        self._save(Erased(index, self._tombstones))

    def _save(self, erased: Erased) -> None:
        write_atomically(self._files, self._layout.data_dir / ERASED, msgspec.json.encode(erased))
        self.erased = erased


def _created_index(path: Path) -> int:
    number = path.stem.rpartition("-")[2]
    return int(number) if number.isdecimal() else MAX_VERSION
