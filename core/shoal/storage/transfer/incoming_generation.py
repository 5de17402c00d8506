"""Builds a new set of database files from a received Raft snapshot. The build can resume after a restart."""

# A transfer begins with a *manifest*. It has the sender's *schemas*, each of which is a number of applied migrations,
# and a *plan* for each store, with its size and the position after which its events will be sent.

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import apsw

from shoal.config import valid_store_name
from shoal.errors import StorageError
from shoal.storage.disk.files import Files, sync_file
from shoal.storage.disk.free_space import is_disk_full
from shoal.storage.disk.generation import DataLayout, next_generation
from shoal.storage.engine.engine import CATALOG, CHECKPOINT_BYTES, remove_database, store_file
from shoal.storage.tables.schema import CATALOG_MIGRATIONS, STORE_MIGRATIONS
from shoal.storage.transfer.chunk_format import CATALOG_STORE, Manifest, StoreAt, refused
from shoal.storage.transfer.incoming_database import Incoming, IncomingCatalog, IncomingStore
from shoal.storage.transfer.install import empty

COMMIT_BYTES = 8 * 1024 * 1024
HEADROOM_BYTES = CHECKPOINT_BYTES + COMMIT_BYTES
"""The disk space needed in addition to the databases, for the WAL of the database that is being written."""

# This is a store's name and the index of the log entry that created it. A dropped store's name can be used again.
StoreKey = tuple[str, int]


class IncomingGeneration:
    """The database files being built from a Raft snapshot. Events committed to SQLite survive a crash."""

    # The verification of backups substitutes a class that does not keep the events.
    store_class: type[IncomingStore] = IncomingStore

    def __init__(self, files: Files, layout: DataLayout, replaces: str, *, vfs: str | None) -> None:
        self._files = files
        self._layout = layout
        self._vfs = vfs
        self.replaces = replaces
        self.generation = next_generation(replaces)
        self.directory = layout.directory(self.generation)
        self._catalog: IncomingCatalog | None = None
        self.stores: dict[StoreKey, IncomingStore] = {}
        self._resume()

    def _resume(self) -> None:
        """Reopen the files that an earlier process left behind, or discard them if they cannot be read."""
        if not (self.directory / CATALOG).exists():
            self.abandon()
            return
        try:
            # Apply no migrations yet, because only the next manifest tells the sender's schemas.
            self._catalog = self._open_catalog(0)
            for key in self._catalog.stores():
                self.stores[key] = self.store_class(self.path_of(key), (), vfs=self._vfs)
        except (apsw.Error, StorageError) as error:
            if is_disk_full(error):
                raise
            self.abandon()

    # -- the databases ---------------------------------------------------------------------------

    @property
    def catalog(self) -> IncomingCatalog:
        """The catalogue. Raises TransferRefused before `begin`."""
        if self._catalog is None:
            raise refused("the transfer does not begin with a manifest")
        return self._catalog

    def begin(self, manifest: Manifest) -> None:
        """Create the missing database files, and prepare the existing files so that the transfer can resume."""
        catalog_schema, store_schema = manifest.schemas
        if self._catalog is not None:
            # Discard the incomplete rows that an interrupted transfer may have left in the catalogue.
            self._catalog.rollback()
            # Rows arrive in the sender's schema, and migrations cannot be undone, so newer files are of no use.
            if self._catalog.schema > catalog_schema or any(
                store.schema > store_schema for store in self.stores.values()
            ):
                self.abandon()
        if self._catalog is not None:
            self._catalog.migrate(CATALOG_MIGRATIONS[:catalog_schema])
            for store in self.stores.values():
                store.migrate(STORE_MIGRATIONS[:store_schema])
        else:
            self._files.mkdir(self.directory)
            self._catalog = self._open_catalog(catalog_schema)
        for plan in manifest.stores:
            self.open_store(plan.key, store_schema).begin_after(plan.after)

    def _open_catalog(self, schema: int) -> IncomingCatalog:
        return IncomingCatalog(self.directory / CATALOG, CATALOG_MIGRATIONS[:schema], vfs=self._vfs)

    def open_store(self, key: StoreKey, schema: int) -> IncomingStore:
        """Return a store's database, creating it at version `schema` if needed. Raises TransferRefused."""
        found = self.stores.get(key)
        if found is None:
            name, created_index = key
            if not valid_store_name(name) or created_index < 1:
                raise refused(f"{name!r} is not a valid store name")
            path = self.path_of(key)
            self._files.mkdir(path.parent)
            found = self.store_class(path, STORE_MIGRATIONS[:schema], vfs=self._vfs)
            self.stores[key] = found
            found.make_durable()
            # List the store in the catalogue last, so that every listed file exists and is readable.
            self.catalog.add_store(*key)
        return found

    def remove_store(self, key: StoreKey) -> None:
        """Remove a store that was dropped during the transfer."""
        self.catalog.remove_store(*key)
        self.stores.pop(key).close()
        remove_database(self._files, self.path_of(key))

    def store(self, key: StoreKey) -> IncomingStore:
        """Return the database of the store with this key. Raises TransferRefused if there is no such store."""
        if key not in self.stores:
            raise refused(f"there is no store {key[0]!r} created by entry {key[1]}")
        return self.stores[key]

    def database(self, name: str) -> Incoming:
        """Return the database of the named store, or the catalogue for `CATALOG_STORE`. Raises TransferRefused."""
        if name == CATALOG_STORE:
            return self.catalog
        for (each, _), store in self.stores.items():
            if each == name:
                return store
        raise refused(f"there is no store {name!r}")

    def databases(self) -> list[Incoming]:
        """All databases of this generation."""
        return [*self.stores.values(), self.catalog]

    def cursor(self) -> list[StoreAt]:
        """Commit the received events to SQLite. Return the position and digest of each store's last event."""
        self.commit_stores()
        return [StoreAt(*key, *store.last()) for key, store in sorted(self.stores.items())]

    def commit_stores(self) -> None:
        """Commit each store's database to SQLite. The catalogue is committed later, once it is complete."""
        for store in self.stores.values():
            store.commit()

    # -- files -----------------------------------------------------------------------------------

    def path_of(self, key: StoreKey) -> Path:
        """Return the path of a store's database file."""
        return self._layout.of_store(self.generation, key[0]) / store_file(*key)

    def missing_bytes(self, manifest: Manifest) -> dict[Path, int]:
        """Return how many bytes must still be written to each disk. Each key is a directory on that disk."""
        planned = [(self.directory / CATALOG, manifest.catalog_bytes)]
        planned += [(self.path_of(plan.key), plan.size_bytes) for plan in manifest.stores]
        disks: dict[int, Path] = {}
        missing: dict[Path, int] = {}
        for path, size in planned:
            directory = next(each for each in path.parents if each.exists())
            disk = disks.setdefault(directory.stat().st_dev, directory)
            here = path.stat().st_size if path.exists() else 0
            missing[disk] = missing.get(disk, HEADROOM_BYTES) + max(0, size - here)
        return missing

    def make_durable(self) -> None:
        """Commit and close all databases, and sync their files and directories."""
        paths = [database.path for database in self.databases()]
        for database in self.databases():
            database.make_durable()
        self.close()
        for path in paths:
            sync_file(self._files, path)
        for directory in dict.fromkeys(path.parent for path in paths):
            # The directory and its parent may be new too, and a new name is durable only once its parent is synced.
            for each in (directory, directory.parent, directory.parent.parent):
                self._files.sync_dir(each)

    def old_stores(self) -> list[StoreKey]:
        """Return the stores whose old database files must be removed when the Raft snapshot is installed.

        The result combines the stores in this node's old catalogue with those in the snapshot. The old catalogue may
        not yet list a store that was created recently.
        """
        path = self._layout.directory(self.replaces) / CATALOG
        if not path.exists():
            return []
        with closing(IncomingCatalog(path, (), vfs=self._vfs)) as old:
            return sorted({*old.stores(), *self.stores})

    def abandon(self) -> None:
        """Discard the received data and remove its files."""
        self.close()
        for directory in (self.directory, *self._layout.others(self.generation)):
            empty(self._files, directory)

    def close(self) -> None:
        """Close the files. The committed data is kept."""
        for store in self.stores.values():
            store.close()
        self.stores.clear()
        if self._catalog is not None:
            self._catalog.close()
            self._catalog = None
