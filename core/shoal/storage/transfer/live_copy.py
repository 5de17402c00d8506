"""Copies a node's databases while the node keeps running, and then switches to the copy."""

# `compaction` uses this for the files of shoal's first release, which cannot shrink in place. The copy can shrink, and
# becomes the next generation of the databases. An `Install` describes the switch to it. Once that description is stored
# in the file `db/INSTALL`, it is called the *intent*, and a restart completes the switch.

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from itertools import takewhile
from pathlib import Path

import apsw

from shoal.raft.log import Configuration, level_at
from shoal.storage.disk.files import Files, make_directory, sync_file
from shoal.storage.disk.free_space import is_disk_full
from shoal.storage.disk.generation import DataLayout, current_generation, next_generation, write_current
from shoal.storage.engine.engine import CATALOG, Engine, open_engine, store_file
from shoal.storage.engine.readers import StoreReaders
from shoal.storage.journal.journal import Journal
from shoal.storage.journal.segment import Record
from shoal.storage.tables.database import open_connection, used_bytes, wal_bytes
from shoal.storage.transfer.install import INSTALL, Install, empty, remove_replaced, write_intent
from shoal.types import MAX_VERSION

MARGIN_BYTES = 4 * 1024 * 1024
"""The disk space that must stay free while the databases are copied, on top of the space that appends need."""
CACHE_BYTES = 2 * 1024 * 1024
STEPS = 50_000
"""The number of SQLite virtual machine steps between checks of whether copying may continue."""
LAST_ENTRIES = 200
"""A database copy counts as caught up when it lacks at most this many log entries.

The writer thread then applies the missing entries to the copy.
"""
ROUNDS = 20
"""How often the copy may replay the new entries to catch up, before the attempt is given up."""


class CopyStopped(Exception):
    """The databases cannot be copied now. The message gives the reason."""


class Copy:
    """One attempt to copy the databases while they are in use.

    Call `begin`, `make`, `switch_over` and `remove_old` in that order, and always call `close`. `begin` and
    `switch_over` run on the writer thread directly after an SQLite commit. The other methods run on another thread.

    Each method may raise CopyStopped, which leaves the original databases unchanged. After any other error the node
    must stop.
    """

    def __init__(
        self,
        files: Files,
        layout: DataLayout,
        engine: Engine,
        journal: Journal,
        *,
        stopping: Callable[[], bool],
        appends_need_bytes: int,
    ) -> None:
        self._files = files
        self._layout = layout
        self._engine = engine
        self._journal = journal
        self._stopping = stopping
        self._keep_free_bytes = MARGIN_BYTES + appends_need_bytes
        self._copied: Engine | None = None
        self._install: Install | None = None
        self._stores: dict[str, int] = {}

    def begin(self) -> None:
        """Start a database copy. The journal now keeps all later entries, so that they can be applied to the copy."""
        after = self._engine.applied_index
        self._stores = dict(self._engine.created)
        replaces = current_generation(self._files, self._layout)
        # Find the Raft configuration that was in force at entry `after`. The journal lists each with its index.
        index, configuration = max(
            (known for known in self._journal.configurations if known[0] <= after),
            default=(0, Configuration()),
            key=lambda known: known[0],
        )
        term = self._journal.term_at(after)
        if term is None:
            raise CopyStopped("the journal no longer contains the last applied entry")
        stores = sorted(self._stores.items())
        self._install = Install(
            after, term, configuration, index, next_generation(replaces), replaces, stores
        )
        # The journal keeps the entries after `copied_after`. Setting it back to `MAX_VERSION` releases them.
        self._engine.copied_after = after

    # -- on a worker thread ----------------------------------------------------------------------

    def make(self) -> None:
        """Copy the database files and sync them, then apply the log entries that arrived during the copying."""
        with self._converting_errors():
            self._make()

    def _make(self) -> None:
        generation = self._planned.generation
        files = {
            self._engine.file_of(*store): self._layout.of_store(generation, store[0]) / store_file(*store)
            for store in self._stores.items()
        }
        # The catalogue is copied last. A copy that a power cut interrupts then has no catalogue, and is ignored.
        files[self._engine.catalog.path] = self._layout.directory(generation) / CATALOG
        self._clear()
        self._require_space(files)
        for source, target in files.items():
            self._copy(source, target)
        for directory in dict.fromkeys(target.parent for target in files.values()):
            self._files.sync_dir(directory)
        engine = self._engine
        self._copied = open_engine(
            self._layout.directory(generation),
            engine.settings,
            engine.identity,
            lambda name: self._layout.of_store(generation, name),
            self._files,
        )
        for _ in range(ROUNDS):
            if engine.applied_index - self._copied.applied_index <= LAST_ENTRIES:
                return
            self._apply_again(self._copied)
        raise CopyStopped("the write load is too high for the copy of the databases to catch up")

    def _require_space(self, files: Mapping[Path, Path]) -> None:
        """Create the target directories, and raise CopyStopped if one of their disks is too small."""
        needed: dict[int, int] = {}
        vfs = self._engine.settings.vfs
        for source, target in files.items():
            make_directory(self._files, target.parent)
            disk = target.parent.stat().st_dev
            with closing(open_connection(source, cache_bytes=0, vfs=vfs, read_only=True)) as connection:
                needed[disk] = needed.get(disk, self._keep_free_bytes) + used_bytes(connection)
            free = self._files.free_bytes(target.parent)
            if free < needed[disk]:
                raise CopyStopped(
                    f"{needed[disk]:,} bytes are needed at {target.parent}, but only {free:,} are free"
                )

    def _copy(self, source: Path, target: Path) -> None:
        """Copy and sync one file as of its last commit. SQLite leaves out the free pages."""
        vfs = self._engine.settings.vfs
        with closing(open_connection(source, cache_bytes=CACHE_BYTES, vfs=vfs, read_only=True)) as connection:
            if connection.pragma("auto_vacuum") == 0:
                # This does not change the source file. It applies only to the copy that VACUUM INTO creates below.
                connection.execute("PRAGMA auto_vacuum=INCREMENTAL")
            connection.set_progress_handler(lambda: self._stop_reason(source) is not None, STEPS)
            try:
                connection.execute("VACUUM INTO ?", (str(target),))
            except apsw.InterruptError as error:
                raise CopyStopped(self._stop_reason(source) or "it was interrupted") from error
            except (apsw.Error, OSError) as error:
                if is_disk_full(error, [connection]):
                    raise CopyStopped("the disk has no space for the copy") from error
                raise
        sync_file(self._files, target)

    def _stop_reason(self, source: Path) -> str | None:
        """Return the reason to stop copying, such as a WAL that has grown too large, or None to continue."""
        if self._stopping():
            return "the node is closing, or is receiving a Raft snapshot"
        # The copying is one long read, during which SQLite cannot reset the WAL, so every write makes the WAL grow.
        if wal_bytes(source) > self._engine.settings.wal_limit_bytes // 2:
            return "the write load is too high"
        if self._files.free_bytes(source.parent) < self._keep_free_bytes // 2:
            return "the disk is almost full"
        return None

    def _apply_again(self, copied: Engine) -> None:
        """Bring the database copy up to date, by replaying the entries that only the live databases have applied."""
        # The files were copied at different moments, so the replay starts from the one that is furthest behind.
        after = copied.oldest_applied
        through = self._engine.applied_index

        def wanted(record: Record) -> bool:
            if self._stopping():
                raise CopyStopped("the node is closing, or is receiving a Raft snapshot")
            return record.index <= through

        records: Iterator[Record] = takewhile(wanted, self._journal.read(after))
        copied.replay(records, level_at(self._journal.configurations, after))
        copied.commit()

    # -- changing over ---------------------------------------------------------------------------

    def switch_over(self, readers: Mapping[str, StoreReaders]) -> None:
        """Switch the writer and the readers to the newly copied database files."""
        engine = self._engine
        copied = self._copied
        if copied is None:
            raise CopyStopped("the copy was not made")
        self._require_same_stores()
        with self._converting_errors():
            copied.raise_file_level(engine.file_level)
            self._apply_again(copied)
            # This is the point of no return. Once the intent is on the disk, a restart completes the switch.
            write_intent(self._files, self._layout, self._planned)
        write_current(self._files, self._layout.root, self._planned.generation)
        engine.move_to(copied)
        self._copied = None
        for name, each in tuple(readers.items()):
            each.move(engine.path_of(name))

    def remove_old(self) -> None:
        """Remove the old database files, and let the journal discard the entries that it kept for the new files.

        Those entries are needed while `db/INSTALL` exists, because a restart would replay them onto the new files.
        """
        # The node now uses the new database files. `close` would delete those files if `_install` were still set, so
        # clear `_install` before `remove_replaced`, which may raise.
        install = self._planned
        self._install = None
        remove_replaced(self._files, self._layout, install)
        self._engine.copied_after = MAX_VERSION

    def close(self) -> None:
        """Delete the copied databases, unless the switch to them has begun."""
        if self._copied is not None:
            self._copied.close()
        if self._install is not None and not self._has_intent:
            self._engine.copied_after = MAX_VERSION
            self._clear()

    @contextmanager
    def _converting_errors(self) -> Iterator[None]:
        """Raise CopyStopped instead of an error that a full disk, or the creation or removal of a store, has caused."""
        try:
            yield
        except (apsw.Error, OSError) as error:
            connections = [] if self._copied is None else self._copied.connections
            if self._has_intent:
                raise
            self._require_same_stores()
            if not is_disk_full(error, connections):
                raise
            raise CopyStopped("the disk has no space for the copy") from error

    def _require_same_stores(self) -> None:
        if self._engine.created != self._stores:
            raise CopyStopped(
                "stores were created or dropped meanwhile, so the copy of the databases is outdated"
            )

    def _clear(self) -> None:
        generation = self._planned.generation
        for directory in (self._layout.directory(generation), *self._layout.others(generation)):
            empty(self._files, directory)

    @property
    def _has_intent(self) -> bool:
        """Whether the file `db/INSTALL` exists. If it does, the node switches to the copied databases at startup."""
        return INSTALL in self._files.names(self._layout.root)

    @property
    def _planned(self) -> Install:
        if self._install is None:
            raise CopyStopped("the copy was not started")
        return self._install
