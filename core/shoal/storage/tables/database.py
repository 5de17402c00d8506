"""SQLite files through apsw: how they are opened, and the one transaction that is committed lazily.

Only the writer's connection writes and checkpoints: SQLite 3.7.0 to 3.51.2 could lose committed
transactions when two connections do both at once (fixed in 3.51.3), so an affected library is refused.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import apsw

from shoal.errors import DatabaseCorrupt, StorageError
from shoal.storage.tables.hash_chain import row_digest
from shoal.storage.tables.schema import migrate
from shoal.system.ownership import prepare_file

_SAFE_FROM = (3, 51, 3)
STEP_PAGES = 256
"""How many pages are returned to the file system in one step, which takes the writer thread a few milliseconds."""
LEAST_PAGES = 64
"""Shrinking does not start for fewer pages than this."""
KEPT_SHARE = 8
"""One free page per KEPT_SHARE used pages is kept for future rows, because releasing a page rewrites another."""


def require_safe_sqlite(version: str = "") -> None:
    """Refuse a SQLite library with the WAL-reset bug. Raises StorageError."""
    version = version or apsw.sqlite_lib_version()
    if tuple(int(part) for part in version.split(".")[:3]) < _SAFE_FROM:
        raise StorageError(f"SQLite {version} can lose committed data; install apsw 3.51.3 or later")


class Database:
    """A SQLite file with a lazily committed transaction: `begin` when something is written, `commit` later.

    `applied_index` and `applied_term` name the last entry whose effects are committed in it; they are
    written in the transaction of those effects. `durable_index` is that of the last commit known to be
    synced. `begins_after` is the last entry that cannot concern the file: a store created by entry 54 needs
    nothing older, even if the power went before its first commit. `schema` is the number of migrations that the
    file gets at least (None: all). Used by one thread at a time.
    """

    def __init__(
        self,
        path: Path,
        migrations: tuple[str, ...],
        *,
        cache_bytes: int,
        schema: int | None = None,
        begins_after: int = 0,
        vfs: str | None = None,
    ) -> None:
        self.path = path
        self._migrations = migrations
        self._begins_after = begins_after
        self.meta: dict[str, Any] = {}
        self.applied_index = 0
        self.applied_term = 0
        self.durable_index = 0
        self._open = False
        self.shrinking = False
        """Whether more free pages are to be given back to the disk."""
        self.shrunk = False
        """Whether pages were released but the file is not shorter yet. A complete `wal_checkpoint` truncates it."""
        self.free_bytes = 0
        """The free space in the file at the last commit. New rows reuse it before the file grows."""
        self.size_bytes = 0
        """The size of the file at the last commit, including free space."""
        try:
            self.connection = open_connection(path, cache_bytes=cache_bytes, vfs=vfs)
        except (apsw.CorruptError, apsw.NotADBError) as error:
            raise DatabaseCorrupt(f"{path}: {error}") from error
        try:
            self.migrate(schema)
            self._load_meta()
            self.can_shrink = self.connection.pragma("auto_vacuum") != 0
            """Whether free pages can be given back; not in files of the first release."""
            self._measure()
            self.shrinking = self.can_shrink and self.surplus_pages > LEAST_PAGES
        except BaseException as error:
            self.connection.close()
            if isinstance(error, apsw.CorruptError | apsw.NotADBError):
                raise DatabaseCorrupt(f"{path}: {error}") from error
            raise

    @property
    def schema(self) -> int:
        """How many migrations the file has."""
        return int(self.connection.pragma("user_version"))

    def migrate(self, schema: int | None) -> None:
        """Give the file that many migrations (None: all), if it has fewer. Nothing may be open."""
        migrate(self.connection, self._migrations, self.path.name, schema)

    def migrate_durably(self, schema: int) -> None:
        """As `migrate`, and synced when it returns, whoever reads the file meanwhile.

        A checkpoint would not do: while a long read holds it up, it may sync nothing.
        """
        self.connection.execute("PRAGMA synchronous=FULL")
        try:
            self.migrate(schema)
        finally:
            self.connection.execute("PRAGMA synchronous=NORMAL")

    def begin(self) -> None:
        """Make sure a transaction is open."""
        if not self._open:
            self.connection.execute("BEGIN IMMEDIATE")
            self._open = True

    def put_meta(self, **values: Any) -> None:
        """Set meta values, in the open transaction."""
        self.connection.executemany("INSERT OR REPLACE INTO meta VALUES (?, ?)", list(values.items()))
        self.meta.update(values)

    def commit(self, index: int, term: int) -> None:
        """Commit what is open, with the last applied entry in the same transaction."""
        self.begin()
        if index > self.applied_index:
            self.put_meta(applied_index=index, applied_term=term)
            self.applied_index, self.applied_term = index, term
        self.put_meta(digest=self._digest())
        self.connection.execute("COMMIT")
        self._open = False
        self._measure()

    def rollback(self) -> None:
        """Drop what is open: the file is as the last commit left it."""
        if self._open:
            if self.connection.in_transaction:  # SQLite ends some failed ones by itself
                self.connection.execute("ROLLBACK")
            self._open = False
        self._load_meta()

    def _load_meta(self) -> None:
        self.meta = dict(self.connection.execute("SELECT key, value FROM meta"))
        if self.meta and self.meta.get("digest") != self._digest():
            raise DatabaseCorrupt(f"{self.path}: the table of what was applied is not what was stored")
        self.applied_index = max(int(self.meta.get("applied_index", 0)), self._begins_after)
        self.applied_term = int(self.meta.get("applied_term", 0))

    def _digest(self) -> bytes:
        return meta_digest(self.meta)

    # -- free pages ------------------------------------------------------------------------------

    def _measure(self) -> None:
        names = ("page_size", "page_count", "freelist_count")
        size, pages, free = (int(self.connection.pragma(name)) for name in names)
        self.size_bytes, self.free_bytes = pages * size, free * size

    def give_back(self) -> None:
        """Take some free pages out of the file, in the open transaction, if there are more than it will soon need."""
        surplus = self.surplus_pages
        if surplus > (0 if self.shrinking else LEAST_PAGES) and self.can_shrink:
            self.begin()
            self.connection.execute(f"PRAGMA incremental_vacuum({min(surplus, STEP_PAGES)})").fetchall()
            self.shrunk = True
        self.shrinking = self.shrunk and surplus > STEP_PAGES

    @property
    def has_much_free(self) -> bool:
        """Whether enough space is free to release it. A file that cannot shrink is copied when a quarter is free."""
        least = (
            LEAST_PAGES
            if self.can_shrink
            else max(LEAST_PAGES, int(self.connection.pragma("page_count")) // 4)
        )
        return self.surplus_pages > least

    @property
    def surplus_pages(self) -> int:
        """Free pages beyond those that are kept for rows to come, as of now."""
        pages, free = (int(self.connection.pragma(name)) for name in ("page_count", "freelist_count"))
        return free - (pages - free) // KEPT_SHARE

    # -- SQLite's log ----------------------------------------------------------------------------

    def wal_checkpoint(self) -> bool:
        """Move the WAL into the file without waiting for readers; true if all of it is there and synced."""
        frames, moved = self.connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_PASSIVE)
        if frames != moved:
            return False
        self._all_moved()
        return True

    def shrink_wal(self) -> None:
        """Wait briefly for readers, and truncate the WAL."""
        try:
            self.connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
        except apsw.BusyError:
            return  # a reader is still in it: the next round tries again
        self._all_moved()

    def _all_moved(self) -> None:
        self.durable_index = self.applied_index
        self.shrunk = False

    def wal_bytes(self) -> int:
        """Size of the WAL file."""
        try:
            return self.path.with_name(self.path.name + "-wal").stat().st_size
        except FileNotFoundError:
            return 0

    def close_replaced(self) -> None:
        """Close a file that another one has replaced: nothing needs to be moved into it any more."""
        self.connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
        self.close()

    def close(self) -> None:
        """Roll back what is open and close."""
        if self.connection.in_transaction:
            self.connection.execute("ROLLBACK")
        self._open = False
        self.connection.close()


def meta_digest(meta: dict[str, Any]) -> bytes:
    """Digest of the table of what was applied, kept in it under `digest`."""
    return row_digest(sorted((key, value) for key, value in meta.items() if key != "digest"))


def open_connection(
    path: Path, *, cache_bytes: int, vfs: str | None = None, read_only: bool = False
) -> apsw.Connection:
    """A connection with this project's settings. `read_only` ones never write nor checkpoint."""
    flags = apsw.SQLITE_OPEN_READONLY if read_only else apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE
    if vfs is None and not read_only:
        prepare_file(path)
    connection = apsw.Connection(str(path), flags=flags, vfs=vfs, statementcachesize=64)
    connection.set_busy_timeout(1_000)
    try:
        _set_up(connection, cache_bytes, read_only=read_only)
    except BaseException:
        connection.close()
        raise
    return connection


def _set_up(connection: apsw.Connection, cache_bytes: int, *, read_only: bool) -> None:
    # Otherwise SQLite compiles a statement again for each new argument, which takes ten times as long as a lookup.
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_QPSG, 1)
    for pragma in (
        f"cache_size=-{max(cache_bytes // 1024, 64)}",
        "mmap_size=0",
        "temp_store=MEMORY",
        "trusted_schema=OFF",
    ):
        connection.execute(f"PRAGMA {pragma}")
    if not read_only:
        if connection.pragma("page_count") == 0:  # this can only be set on a new file
            connection.execute("PRAGMA auto_vacuum=INCREMENTAL")
        for pragma in (
            "journal_mode=WAL",
            "synchronous=NORMAL",
            "wal_autocheckpoint=0",
            "journal_size_limit=0",
        ):
            connection.execute(f"PRAGMA {pragma}")
