"""Writes to the SQLite databases: the catalogue, which lists the stores, and one database per store.

Everything in `Engine` runs on the writer thread, or without concurrency while the node opens. Two ordering rules make a
crash safe:

- An entry is in the journal before its effects are committed here.
- A journal segment is deleted only after a `wal_checkpoint` has synced the effects of its entries.
"""

# A delete or a cut at first only hides its rows. The *vacuum* then frees their space in small *steps*, so that appends
# are not held up. It *reclaims* the rows, which removes them from the tables, and then *releases* the free pages, which
# shrinks the file. Hidden rows may *wait* for those of other streams, so that a shared page is written only once.

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import apsw
import msgspec

from shoal.errors import DatabaseCorrupt, ShoalError, StorageError
from shoal.model.machine.commands import (
    CatalogCommand,
    ChangeTokens,
    CodecError,
    CreateStore,
    Proposal,
    decode,
)
from shoal.model.machine.feature_levels import FIRST_LEVEL
from shoal.model.machine.machine import Change, StoreState, decide
from shoal.model.machine.shared_tokens import SharedTokens, change, decode_shared, encode_shared
from shoal.raft.log import Configuration, Kind, feature_level_of
from shoal.storage.disk.files import Files, make_directory
from shoal.storage.disk.generation import BrokenDirectory
from shoal.storage.engine.damage import Damage, is_corrupt, load_damage, save_damage, with_damage
from shoal.storage.engine.soundness import Misleading, check_file
from shoal.storage.engine.sql_view import SqlView, fetch_one
from shoal.storage.engine.store_db import RECLAIM_ROWS, StoreDb
from shoal.storage.journal.segment import Identity, Record
from shoal.storage.tables.database import STEP_PAGES, Database, ended_by, with_origins
from shoal.storage.tables.former_histories import with_ended_histories
from shoal.storage.tables.hash_chain import row_digest
from shoal.storage.tables.oversized import ROW_BYTES, without_oversized
from shoal.storage.tables.related_index import has_backlog, index_older
from shoal.storage.tables.schema import CATALOG_MIGRATIONS, SCHEMAS, TOKENS, level_of_catalog
from shoal.store.common.ports import ApplyEntry, Need, ReadSet, StoreChanges

CATALOG = "catalog.db"
STORES_DIGEST = "stores_digest"
"""The `meta` key under which the catalogue stores the digest of its list of stores."""
SCARCE_BYTES = 48 * 1024 * 1024
"""With less free disk space, deleted rows do not wait, and each commit releases free pages and truncates the WALs.

Removing rows first fills the WAL, which would otherwise use up the reserve before any space is returned.
"""
# Truncating a WAL below this size gains too little, even on a nearly full disk.
SMALL_WAL_BYTES = 128 * 1024
STEP_ITEM_BYTES = 16 * 1024
"""The disk space that is allowed for the WAL of removing one row or releasing one page."""
LEAST_STEP = 32
"""A step may take this many rows or pages, however full the disk is."""
CHECKPOINT_BYTES = 16 * 1024 * 1024
CHECKED_BYTES = 16 * 1024 * 1024
"""Every page of a database file is checked at each start if the file is no larger than this."""
MIGRATION_BYTES = 1024 * 1024
"""The free disk space that a new feature level requires for each store. All migrations take a fifth of it."""
INDEXING_FREE_BYTES = 64 * 1024 * 1024
"""The free disk space required for adding older events to an index, so that indexing never fills the disk."""

_log = logging.getLogger("shoal.node")


class Settings(msgspec.Struct, frozen=True):
    """The thresholds for committing the open transaction, and SQLite's cache and WAL limits."""

    commit_rows: int
    commit_bytes: int
    cache_bytes: int
    wal_limit_bytes: int
    vfs: str | None = None


class Report(msgspec.Struct, frozen=True):
    """The result of a commit to SQLite.

    `index` is the last log entry committed to the databases, and `positions` maps each store to its last position. The
    journal may drop the entries up to `durable_index`. `free_bytes` is the unused space inside the data directory's
    database files. SQLite reuses that space before the files grow.
    """

    index: int
    positions: dict[str, int]
    durable_index: int
    free_bytes: int = 0


class _Dropped(NamedTuple):
    """The database file of a dropped store, and the index of the last log entry that is durable in it."""

    path: Path
    durable_index: int


class Engine:
    """The databases of a node: the catalogue, and one database per store."""

    def __init__(
        self,
        directory: Path,
        settings: Settings,
        identity: Identity,
        store_directory: Callable[[str], Path],
        files: Files,
    ) -> None:
        self.directory = directory
        self._files = files
        self._closed = self._indexing_paused = False
        self.settings = settings
        self.identity = identity
        self._store_directory = store_directory
        self.was_closed = not (directory / f"{CATALOG}-wal").exists()
        """Whether the previous process has closed the databases, which removes their WALs."""
        self.catalog = Database(
            directory / CATALOG,
            CATALOG_MIGRATIONS,
            cache_bytes=64 * 1024,
            schema=SCHEMAS[FIRST_LEVEL].catalog,
            vfs=settings.vfs,
        )
        self.file_level = level_of_catalog(self.catalog.schema)
        """The feature level that a release must support in order to open the database files.

        It is never below the cluster's feature level.
        """
        self.stores: dict[str, StoreDb] = {}
        self._dropped: list[_Dropped] = []
        self.notes: list[str] = []
        """Messages for the operator about problems that were found and repaired at startup."""
        self.damage: tuple[Damage, ...] = ()
        """The known damage. Safe to read from any thread."""
        self._damage_lock = threading.Lock()
        self._in_use = ""
        """The store that was used last, and so the one that an error of SQLite concerns. Empty for the catalogue."""
        try:
            self._check_identity(self.catalog)
            self.created = self._read_created()
            self._open_stores()
            self._saved_damage = load_damage(files, directory)
            for damage in self._saved_damage:
                self.note_damage(damage)
            self.indexing = any(has_backlog(store.db.connection) for store in self.stores.values())
            """Whether the next commit should add older events to a store's causation and correlation index."""
        except BaseException:
            self.close()
            raise
        self.applied_index = self.oldest_applied
        self.applied_term = self.catalog.applied_term
        self.rows_pending = 0
        self.bytes_pending = 0
        self.commits = 0
        self.pinned = False
        """Whether the databases are being copied.

        The copy's read transactions prevent SQLite from truncating its WAL. While this is true, a commit therefore does
        not wait for the truncation.
        """
        self.write_ahead: Callable[[], None] = lambda: None
        """A callback that writes to the journal any applied entries that it still lacks.

        It is needed only on JetStream, where the local journal is just a cache and is written late.
        """

    @property
    def is_new(self) -> bool:
        """Whether no store was ever created. Safe to read from any thread."""
        return STORES_DIGEST not in self.catalog.meta

    @property
    def shared_tokens(self) -> SharedTokens:
        """The cluster's access tokens as of the last applied entry. Safe to read from any thread."""
        return decode_shared(self.catalog.meta.get(TOKENS))

    def _read_created(self) -> dict[str, int]:
        """Map the name of each store to the index of the entry that created it."""
        return dict(self.catalog.connection.execute("SELECT name, created_index FROM store"))

    def _stores_digest(self) -> bytes:
        return row_digest(sorted(self.created.items()))

    def is_own(self, meta: Mapping[str, Any]) -> bool:
        """Return whether a database with this `meta` table has this node's identity, or has no identity yet."""
        mine = (self.identity.cluster_id, self.identity.incarnation.hex())
        return (meta.get("cluster_id", mine[0]), meta.get("incarnation", mine[1])) == mine

    def _check_identity(self, database: Database) -> None:
        if not self.is_own(database.meta):
            raise StorageError(
                f"{database.path}: the database belongs to another journal; "
                "a data directory must be copied or restored as a whole"
            )

    def _open_stores(self) -> None:
        if self.catalog.meta.get(STORES_DIGEST, self._stores_digest()) != self._stores_digest():
            raise DatabaseCorrupt(f"{self.catalog.path}: the list of stores does not match its digest")
        for name in self.created:
            # The note is shown only if the start succeeds, and so only if the journal has all of the store's entries.
            if not self.path_of(name).exists():
                self.notes.append(f"{self.path_of(name)} was missing; it is rebuilt from the journal")
            self.stores[name] = self._open_store(name)

    def _open_store(self, name: str) -> StoreDb:
        make_directory(self._files, self._store_directory(name))
        store = StoreDb(
            self.path_of(name),
            cache_bytes=self.settings.cache_bytes,
            schema=SCHEMAS[self.file_level].store,
            begins_after=self.created[name] - 1,
            vfs=self.settings.vfs,
        )
        try:
            self._check_identity(store.db)
        except BaseException:
            store.close()
            raise
        return store

    def path_of(self, name: str) -> Path:
        """Return the path of the database file of store `name`."""
        return self.file_of(name, self.created[name])

    def file_of(self, name: str, created_index: int) -> Path:
        """Return the path of a store, given the index of the entry that created it. Safe to call from any thread."""
        return self._store_directory(name) / store_file(name, created_index)

    # -- recovery --------------------------------------------------------------------------------

    @property
    def oldest_applied(self) -> int:
        """The lowest applied index among all databases. Replay of the journal starts with the next entry."""
        return min(database.applied_index for database in self.databases())

    @property
    def newest_applied(self) -> int:
        """The highest log index that has been applied and committed to any of the SQLite databases."""
        return max(database.applied_index for database in self.databases())

    def check(self, *, everything: bool) -> None:
        """Add what SQLite's checks find to `damage`. Large files are read whole only if `everything` is set."""
        for name, database in zip(("", *self.stores), self.databases(), strict=True):
            every_page = everything or database.path.stat().st_size <= CHECKED_BYTES
            if (found := check_file(database.connection, name, every_page=every_page)) is not None:
                self.note_damage(found)

    def replay(self, records: Iterable[Record], level: int = FIRST_LEVEL) -> int:
        """Apply the journal entries that the databases lack, and return the number of entries.

        The state machine evaluates each command again, with the same outcome as the first time. `level` is the active
        feature level before the first entry. Raises StorageError if an entry is missing.
        """
        count = 0
        for record in records:
            if record.index > self.applied_index + 1:
                raise BrokenDirectory(f"the journal lacks entry {self.applied_index + 1}")
            count += 1
            if record.kind is Kind.NORMAL:
                self._replay_entry(record.index, self._decode(record), level)
            elif record.kind is Kind.CONFIGURATION:
                level = feature_level_of(record.payload)
                if record.index > self.catalog.applied_index:
                    self.put_configuration(record.index, record.payload)
            self._applied(record.index, record.term)
            self.bytes_pending += len(record.payload)
            self.raise_file_level(level)
            if self.commit_due:
                self.commit()
        return count

    def _decode(self, record: Record) -> Proposal:
        proposal = proposal_of(record)
        # An older release may have logged a payload that is too large for SQLite. It goes into a file of its own.
        if len(record.payload) > ROW_BYTES:
            aside = self.directory.parent / "oversized"
            proposal, notes = without_oversized(proposal, self._files, aside, record.index)
            self.notes += notes
        return proposal

    def _replay_entry(self, index: int, proposal: Proposal, level: int) -> None:
        for command in proposal.commands:
            if isinstance(command, CatalogCommand):
                if index > self.catalog.applied_index:
                    self._change_catalog(index, command)
                continue
            store = self.stores.get(command.store)
            # Each file commits by itself, so after a crash some already have this entry.
            if store is None or index <= store.db.applied_index:
                continue
            state = store.state
            self._in_use = command.store
            try:
                decision = decide(
                    state, SqlView(store), command, proposal.clock_us, proposal.reading_us, level=level
                )
            except DatabaseCorrupt:
                raise
            except ShoalError:
                continue  # the command also failed when it was first applied, so it changed nothing
            if decision.change is not None:
                self._apply_changes(store, [decision.change], state, index)

    # -- damage ----------------------------------------------------------------------------------

    def note_damage(self, damage: Damage) -> bool:
        """Add to `damage`, and return whether the finding is new. Safe to call from any thread."""
        with self._damage_lock:
            if (store := self.stores.get(damage.store)) is not None:
                store.damaged = True
            elif damage.store:  # the store was dropped
                return False
            before, self.damage = self.damage, with_damage(self.damage, damage)
            return self.damage != before

    def damage_of(self, error: BaseException) -> Damage | None:
        """Return the damage that a failed write has shown, or None if the error has another cause."""
        # A constraint fails only if a lookup has missed a row that the database has.
        if isinstance(error, apsw.ConstraintError | Misleading):
            return Damage(self._in_use, "misleading", str(error))
        # A stored value that cannot be decoded is damage that SQLite has not noticed.
        if is_corrupt(error) or isinstance(error, msgspec.DecodeError | UnicodeDecodeError):
            return Damage(self._in_use, "unreadable", str(error))
        return None

    @property
    def has_unsaved_damage(self) -> bool:
        """Whether the directory lacks the current list of damage. Safe to read from any thread."""
        return self.damage != self._saved_damage

    def save_damage(self) -> None:
        """Remember the damage for the next start. A failure is logged, as a full disk must not stop the reads too."""
        if self._closed or not self.has_unsaved_damage:
            return
        known = self.damage
        try:
            save_damage(self._files, self.directory, known)
        except OSError as error:
            _log.error("the list of damaged parts cannot be saved, and a restart would forget it: %s", error)
        else:
            self._saved_damage = known

    @property
    def sound_stores(self) -> list[StoreDb]:
        """The stores without known damage. Only these are vacuumed and indexed in the background."""
        return [store for store in self.stores.values() if not store.damaged]

    # -- applying --------------------------------------------------------------------------------

    def apply(self, entries: Sequence[ApplyEntry]) -> None:
        """Write the changes of `entries` in the open transaction, batched by store."""
        together: dict[str, StoreChanges] = {}
        for entry in entries:
            if entry.configuration is not None:
                self.put_configuration(entry.index, entry.configuration)
                level = feature_level_of(entry.configuration)
                # Upgrade the schema now, because later entries may need the new feature level's tables.
                if level > self.file_level:
                    self._apply_together(together, entry.index)
                    self._applied(entry.index, entry.term)
                    self.raise_file_level(level)
            if entry.catalog:
                self._apply_together(together, entry.index)
                for command in entry.catalog:
                    self._change_catalog(entry.index, command)
            for part in entry.stores:
                found = together.get(part.store)
                if found is None:
                    together[part.store] = StoreChanges(part.store, [*part.changes], part.state)
                else:
                    found.changes.extend(part.changes)
                    found.state = part.state
        self._apply_together(together, entries[-1].index)
        self._applied(entries[-1].index, entries[-1].term)
        self.bytes_pending += sum(entry.size for entry in entries)

    def has_room_for_level(self, level: int) -> bool:
        """Return whether the disks have the space that `raise_file_level` needs. The catalogue needs next to none."""
        needed = MIGRATION_BYTES * len(self.stores)
        return level <= self.file_level or all(self._free_bytes(each) >= needed for each in self.databases())

    def raise_file_level(self, level: int) -> None:
        """Durably mark the database files with feature level `level`, so that older releases refuse to open them.

        An older release would apply new entries by the old rules and diverge. The catalogue is marked last. If the
        migration of a store fails, the next start therefore does not depend on it.
        """
        if level <= self.file_level:
            return
        self.commit()
        for name, store in self.stores.items():
            self._in_use = name
            store.db.migrate_durably(SCHEMAS[level].store)
        self._in_use = ""
        self.catalog.migrate_durably(SCHEMAS[level].catalog)
        self.file_level = level
        self.indexing = any(has_backlog(store.db.connection) for store in self.stores.values())

    def _apply_together(self, together: dict[str, StoreChanges], index: int) -> None:
        for part in together.values():
            store = self.stores.get(part.store)
            if store is not None:  # None means that the same entry dropped the store
                self._in_use = part.store
                self._apply_changes(store, part.changes, part.state, index)
        together.clear()

    def _apply_changes(self, store: StoreDb, changes: list[Change], state: StoreState, index: int) -> None:
        before = store.rows_written
        store.apply(changes, state, index)
        self.rows_pending += max(1, store.rows_written - before)
        if store.reclaimer.waiting is not None and self._free_bytes(store.db) < SCARCE_BYTES:
            store.reclaimer.stop_waiting()
        if store.commit_soon:
            store.commit_soon = False
            # Readers see some changes, such as corrected times, only after a commit. This makes `commit_due` true.
            self.rows_pending += self.settings.commit_rows

    def _applied(self, index: int, term: int) -> None:
        self.applied_index = index
        self.applied_term = term

    def _change_catalog(self, index: int, command: CatalogCommand) -> None:
        self._in_use = ""
        self.catalog.begin()
        self.rows_pending += 1
        if isinstance(command, ChangeTokens):
            self.catalog.put_meta(**{TOKENS: encode_shared(change(self.shared_tokens, command, index))})
            return
        name = command.store
        if isinstance(command, CreateStore):
            if name not in self.created:
                self.created[name] = index
                self.catalog.connection.execute("INSERT INTO store VALUES (?, ?)", (name, index))
                self.stores[name] = self._open_store(name)
        elif name in self.created:
            # The only other command drops a store.
            self.catalog.connection.execute("DELETE FROM store WHERE name=?", (name,))
            with self._damage_lock:
                store = self.stores.pop(name)
                self.damage = tuple(each for each in self.damage if each.store != name)
            self._dropped.append(_Dropped(self.path_of(name), store.db.durable_index))
            store.close()
            del self.created[name]
        self.catalog.put_meta(**{STORES_DIGEST: self._stores_digest()})

    # -- committing ------------------------------------------------------------------------------

    @property
    def commit_due(self) -> bool:
        """Whether the open transaction has reached its row or byte limit."""
        return (
            self.rows_pending >= self.settings.commit_rows or self.bytes_pending >= self.settings.commit_bytes
        )

    def commit(self) -> Report:
        """Commit every open transaction, and checkpoint the WALs that have grown large."""
        self.write_ahead()
        self._put_identity()
        self._index_older()
        self.reclaim()
        for name, store in self.stores.items():
            self._in_use = name
            if store.deleted_roll_ups and not store.damaged:
                store.db.begin()
                store.deleted_roll_ups.reclaim()
            store.db.needs_space = store.db.can_shrink and self._free_bytes(store.db) < SCARCE_BYTES
            # Free pages are released only once the deleted rows are gone, unless the disk needs the space now.
            if (store.db.needs_space or not store.reclaiming) and not store.damaged:
                store.db.release_free_pages(self._step_size(store.db, STEP_PAGES))
            store.commit(self.applied_index, self.applied_term)
        self._in_use = ""
        self.catalog.commit(self.applied_index, self.applied_term)
        self.rows_pending = self.bytes_pending = 0
        self.commits += 1
        self._remove_dropped()
        for database in self.databases():
            # Released pages leave the file only at a checkpoint, so one follows the last step of shrinking.
            if database.wal_bytes() >= CHECKPOINT_BYTES or (database.shrunk and not database.shrinking):
                database.wal_checkpoint()
            if self._wal_is_too_large(database) and not self.pinned:
                database.shrink_wal()
        return self.report()

    def _wal_is_too_large(self, database: Database) -> bool:
        size = database.wal_bytes()
        if size >= self.settings.wal_limit_bytes:
            return True
        if size < SMALL_WAL_BYTES or (free := self._free_bytes(database)) >= SCARCE_BYTES:
            return False
        # Truncating needs a checkpoint, which grows the file by the pages that so far exist only in the WAL. If those
        # do not fit, the checkpoint would fail, after taking the last free blocks.
        return database.size_bytes - self._files.size(database.path) < free

    def _free_bytes(self, database: Database) -> int:
        try:
            return self._files.free_bytes(database.path.parent)
        except FileNotFoundError:
            # The directory was removed, as a test's often is before its store is closed. The files are still open.
            return SCARCE_BYTES

    def _step_size(self, database: Database, most: int) -> int:
        """Return how many rows or pages one step of the vacuum may take, so that its WAL fits on the disk."""
        return min(most, max(LEAST_STEP, self._free_bytes(database) // STEP_ITEM_BYTES))

    def reclaim(self) -> None:
        """Remove a batch of each store's deleted rows in the open transaction, as `commit` does too."""
        for name, store in self.stores.items():
            if store.reclaiming and not store.damaged:
                self._in_use = name
                store.reclaim(self._step_size(store.db, RECLAIM_ROWS))
                if self._free_bytes(store.db) < SCARCE_BYTES:
                    # This brings the next commit forward, before the WAL grows further.
                    self.rows_pending += RECLAIM_ROWS

    def _index_older(self) -> None:
        """Add a batch of not yet indexed events to one store's causation index, if its disk has enough space."""
        lacking = [store.db for store in self.sound_stores if has_backlog(store.db.connection)]
        chosen = next(
            (db for db in lacking if self._files.free_bytes(db.path.parent) >= INDEXING_FREE_BYTES), None
        )
        self.indexing = chosen is not None
        if chosen is not None:
            self._in_use = next(name for name, store in self.stores.items() if store.db is chosen)
            chosen.begin()
            index_older(chosen.connection)
        elif lacking and not self._indexing_paused:
            _log.warning(
                "the index of causation and correlation ids is incomplete, so traces are slow. "
                "Indexing resumes when the disk has %d MiB free",
                INDEXING_FREE_BYTES >> 20,
            )
        self._indexing_paused = bool(lacking) and chosen is None

    def _remove_dropped(self) -> None:
        """Remove the files of dropped stores once the drop is durable. Until then, a restart may need the files."""
        if self._dropped and self.catalog.wal_checkpoint():
            for dropped in self._dropped:
                remove_database(self._files, dropped.path)
            self._dropped.clear()

    def _put_identity(self) -> None:
        for database in self.databases():
            if database.meta.get("incarnation") is None:
                database.begin()
                database.put_meta(
                    cluster_id=self.identity.cluster_id, incarnation=self.identity.incarnation.hex()
                )

    def put_configuration(self, index: int, configuration: bytes) -> None:
        """Store the encoded Raft configuration of the entry at `index` in the catalogue."""
        self.catalog.begin()
        meta = self.catalog.meta
        later = msgspec.msgpack.decode(configuration, type=Configuration)
        # If this configuration begins another history, as after a restore, record the old one as an origin.
        if not self.is_new and (ended := ended_by(later, meta, self.identity.cluster_id, index - 1)):
            former = with_ended_histories(meta, later, self.identity.cluster_id, self.created.items())
            self.catalog.put_meta(**with_origins(meta, ended), **former)
        self.catalog.put_meta(configuration=configuration, configuration_index=index)

    def databases(self) -> list[Database]:
        """Return the catalogue and the databases of all stores."""
        return [self.catalog, *(store.db for store in self.stores.values())]

    @property
    def connections(self) -> list[apsw.Connection]:
        """The writer's connections."""
        return [database.connection for database in self.databases()]

    def report(self) -> Report:
        """Return the log index and event positions that have been committed to SQLite so far."""
        kept: list[Database | _Dropped] = [*self.databases(), *self._dropped]
        return Report(
            self.applied_index,
            {name: store.state.position for name, store in self.stores.items()},
            min(each.durable_index for each in kept),
            # A WAL cannot use the free pages of its database, so on a nearly full disk they count only once released.
            sum(
                d.free_bytes
                for d in self.databases()
                if d.path.parent == self.directory and not d.needs_space
            ),
        )

    def flush(self) -> None:
        """Write the buffered rows to the open transactions, so that reads on the writer's connections see them."""
        for name, store in self.stores.items():
            self._in_use = name
            store.flush()

    def make_durable(self) -> Report:
        """Commit and checkpoint all databases, so that the journal can be truncated."""
        self.commit()
        for database in self.databases():
            database.wal_checkpoint()
        return self.report()

    def rollback(self) -> None:
        """Roll back all databases to their last commit. The caller then replays the journal from `oldest_applied`."""
        self.catalog.rollback()
        self.created = self._read_created()
        known = {self.path_of(name) for name in self.created}
        self._dropped = [dropped for dropped in self._dropped if dropped.path not in known]
        for name, store in list(self.stores.items()):
            # Close the store if a rolled-back entry created it. If that entry recreated a dropped store, the name still
            # exists but the path differs.
            if name not in self.created or store.db.path != self.path_of(name):
                self.stores.pop(name).close()
        for name in self.created:
            if name not in self.stores:
                self.stores[name] = self._open_store(name)
            self.stores[name].rollback()
        self.applied_index = self.oldest_applied
        self.rows_pending = self.bytes_pending = 0

    def fetch(self, needs: Iterable[Need]) -> dict[str, ReadSet]:
        """Read the stored data that `needs` ask for, and return it by store.

        The writer thread's connections are used, because they also see rows that are not yet committed to SQLite.
        """
        return {
            need.store: fetch_one(self.stores[need.store].connection, need)
            for need in needs
            if need.store in self.stores
        }

    def close(self) -> None:
        """Close all databases. Safe to call twice.

        Open transactions are rolled back. Nothing is lost, because their log entries are still in the journal.
        """
        if not self._closed:
            self._closed = True
            for store in self.stores.values():
                store.close()
            self.catalog.close()


def proposal_of(record: Record) -> Proposal:
    """Decode an entry. Raises StorageError if a later release wrote it."""
    try:
        return decode(record.payload)
    except CodecError as error:
        raise StorageError(
            f"entry {record.index} of the journal: {error}. Install the release that wrote this entry"
        ) from error


def remove_database(files: Files, path: Path) -> None:
    """Remove a database with its WAL and shared memory files."""
    for each in (path.with_name(path.name + suffix) for suffix in ("", "-wal", "-shm")):
        with suppress(FileNotFoundError):  # SQLite may already have removed the -wal and -shm files
            files.unlink(each)


def store_file(name: str, created_index: int) -> str:
    """Return a store's file name. `created_index` distinguishes stores that had the same name at different times."""
    return f"{name}-{created_index}.db"


def open_engine(
    directory: Path,
    settings: Settings,
    identity: Identity,
    store_directory: Callable[[str], Path],
    files: Files,
) -> Engine:
    """Open the databases. Raises DatabaseCorrupt when SQLite finds one damaged."""
    try:
        return Engine(directory, settings, identity, store_directory, files)
    except (apsw.CorruptError, apsw.NotADBError) as error:
        raise DatabaseCorrupt(f"{directory}: {error}") from error
