"""Opens SQLite files through apsw, and manages each file's lazily committed write transaction.

Only the writer's connection writes and checkpoints. SQLite 3.7.0 to 3.51.2 could lose committed transactions when two
connections wrote and checkpointed at once. That was fixed in 3.51.3, and older libraries are refused.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import apsw
from msgspec import msgpack

from shoal.errors import DatabaseCorrupt, StorageError
from shoal.raft.history import began_with_fork, history_id, mark_of
from shoal.raft.log import Configuration
from shoal.storage.disk.files import inode_of
from shoal.storage.tables.hash_chain import row_digest
from shoal.storage.tables.schema import migrate, schema_of
from shoal.system.ownership import prepare_file

MOST_ORIGINS = 32
_SAFE_FROM = (3, 51, 3)
STEP_PAGES = 256
"""How many pages are returned to the file system in one step, which takes the writer thread a few milliseconds."""
LEAST_PAGES = 64
"""A file starts to shrink only when it has more than this many unneeded free pages (`surplus_pages`)."""
KEPT_SHARE = 8
"""For every KEPT_SHARE used pages, a database file keeps one free page for future rows.

Returning a free page to the file system costs a write, because SQLite must move another page into its place.
"""


def require_safe_sqlite() -> None:
    """Raise StorageError if the SQLite library predates 3.51.3, whose WAL-reset fix prevents lost commits."""
    version = apsw.sqlite_lib_version()
    if tuple(int(part) for part in version.split(".")[:3]) < _SAFE_FROM:
        raise StorageError(f"SQLite {version} can lose committed data; install apsw 3.51.3 or later")


class Database:
    """A SQLite file whose write transaction stays open across many writes. Use it from one thread at a time.

    Call `begin` before each write, and `commit` later.

    - `applied_index` and `applied_term` identify the last log entry whose effects are committed. They are written in
      the same transaction as those effects.
    - `durable_index` is the last entry known to be synced.
    - `begins_after` is the last entry that predates the file. No entry up to it needs replaying, even if power failed
      before the file's first commit.
    - `schema` is the minimum number of migrations to apply, or None for all.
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
        self.before_checkpoint: Callable[[], None] | None = None
        """Called while the WAL still lists the pages that have changed since the last checkpoint."""
        self.needs_space = False
        """Whether the disk is nearly full, so that the file keeps no free pages for future rows."""
        self.shrinking = False
        """Whether more free pages remain to be released to the file system."""
        self.shrunk = False
        """Whether pages were released but the file is not truncated yet. A completed `wal_checkpoint` truncates it."""
        self.free_bytes = 0
        """The free space in the file at the last commit. New rows reuse it before the file grows."""
        self.size_bytes = 0
        """The size of the file at the last commit, including free space."""
        self.can_shrink = False
        """Whether free pages can be returned to the file system. A file of the first release needs a compaction."""
        try:
            self.connection = open_connection(path, cache_bytes=cache_bytes, vfs=vfs)
        except (apsw.CorruptError, apsw.NotADBError) as error:
            raise DatabaseCorrupt(f"{path}: {error}") from error
        try:
            migrate(self.connection, migrations, path.name, schema)
            self._load_meta()
            self._inodes = None if vfs == "memdb" else self._find_inodes()
            self.measure()
            self.shrinking = self.has_much_free
        except BaseException as error:
            self.connection.close()
            if isinstance(error, apsw.CorruptError | apsw.NotADBError):
                raise DatabaseCorrupt(f"{path}: {error}") from error
            raise

    @property
    def schema(self) -> int:
        """The number of migrations that have been applied to the file."""
        return schema_of(self.connection)

    def migrate_durably(self, schema: int) -> None:
        """Apply and sync migrations up to `schema`, even if a read blocks checkpoints. No transaction may be open."""
        self.connection.execute("PRAGMA synchronous=FULL")
        try:
            migrate(self.connection, self._migrations, self.path.name, schema)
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
        """Commit the open transaction, recording `index` and `term` as the last applied entry."""
        self.begin()
        if index > self.applied_index:
            self.put_meta(applied_index=index, applied_term=term)
            self.applied_index = index
            self.applied_term = term
        self.put_meta(digest=self._digest())
        self.connection.execute("COMMIT")
        self._open = False
        self.measure()

    def rollback(self) -> None:
        """Roll back to the last commit."""
        if self._open:
            if self.connection.in_transaction:  # SQLite rolls back automatically after some errors
                self.connection.execute("ROLLBACK")
            self._open = False
        self._load_meta()

    def _load_meta(self) -> None:
        self.meta = read_meta(self.connection)
        if self.meta and self.meta.get("digest") != self._digest():
            raise DatabaseCorrupt(f"{self.path}: the meta table does not match its digest")
        self.applied_index = max(int(self.meta.get("applied_index", 0)), self._begins_after)
        self.applied_term = int(self.meta.get("applied_term", 0))

    def _digest(self) -> bytes:
        return meta_digest(self.meta)

    # -- free pages ------------------------------------------------------------------------------

    def measure(self) -> None:
        """Update `size_bytes`, `free_bytes` and `can_shrink`."""
        self.can_shrink = self.connection.pragma("auto_vacuum") != 0
        names = ("page_size", "page_count", "freelist_count")
        size, pages, free = (int(self.connection.pragma(name)) for name in names)
        self.size_bytes = pages * size
        self.free_bytes = free * size

    def release_free_pages(self, most: int | None = None) -> None:
        """Release up to `most` free pages in the open transaction, if the file has more than it will soon need."""
        surplus = self.surplus_pages
        step = min(STEP_PAGES, most or STEP_PAGES)
        if surplus > (0 if self.shrinking else LEAST_PAGES) and self.can_shrink:
            self.begin()
            self.connection.execute(f"PRAGMA incremental_vacuum({min(surplus, step)})").fetchall()
            self.shrunk = True
        self.shrinking = self.shrunk and surplus > step

    @property
    def has_much_free(self) -> bool:
        """Whether the file has enough free pages to make reclaiming them worthwhile."""
        return self.can_shrink and self.surplus_pages > LEAST_PAGES

    @property
    def surplus_pages(self) -> int:
        """The current number of free pages beyond those that are kept for future rows."""
        pages, free = (int(self.connection.pragma(name)) for name in ("page_count", "freelist_count"))
        return free if self.needs_space else free - (pages - free) // KEPT_SHARE

    # -- SQLite's log ----------------------------------------------------------------------------

    def wal_checkpoint(self) -> bool:
        """Checkpoint the WAL without waiting for readers. Returns whether all of it was copied and synced."""
        if self.before_checkpoint is not None:
            self.before_checkpoint()
        frames, moved = self.connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_PASSIVE)
        if frames != moved:
            return False
        self._checkpointed()
        return True

    def shrink_wal(self) -> bool:
        """Wait briefly for readers, and truncate the WAL. Returns whether that succeeded."""
        if self.before_checkpoint is not None:
            self.before_checkpoint()
        try:
            self.connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
        except apsw.BusyError:
            return False  # a reader still uses the WAL; a later commit retries
        self._checkpointed()
        return True

    def _checkpointed(self) -> None:
        self.durable_index = self.applied_index
        self.shrunk = False

    def wal_bytes(self) -> int:
        """Size of the WAL file."""
        return wal_bytes(self.path)

    def is_displaced(self) -> bool:
        """Return whether the open file or its WAL was removed, renamed or replaced. Safe to call from any thread."""
        found = self._find_inodes()  # first, because the node closes a file before it removes it
        # `_inodes` is None for a database that is closed or in memory.
        return self._inodes not in {None, found}

    def _find_inodes(self) -> tuple[object, object]:
        return inode_of(path := str(self.path)), inode_of(f"{path}-wal")

    def close(self) -> None:
        """Roll back any open transaction and close the file."""
        if self.connection.in_transaction:
            self.connection.execute("ROLLBACK")
        self._open = False
        self._inodes = None
        self.connection.close()


def wal_bytes(path: Path) -> int:
    """Return the size of the WAL of the database at `path`, or 0 if it has none."""
    try:
        return path.with_name(path.name + "-wal").stat().st_size
    except FileNotFoundError:
        return 0


def file_bytes(connection: apsw.Connection) -> int:
    """Return the size of a database, including its free pages."""
    return int(connection.pragma("page_count") * connection.pragma("page_size"))


def used_bytes(connection: apsw.Connection) -> int:
    """Return the size of a database without its free pages."""
    return file_bytes(connection) - int(connection.pragma("freelist_count") * connection.pragma("page_size"))


@contextmanager
def read_transaction(connection: apsw.Connection) -> Iterator[None]:
    """Run the enclosed statements in one read transaction, so that they all see the same commit."""
    is_outermost = not connection.in_transaction
    if is_outermost:
        connection.execute("BEGIN")
    try:
        yield
    finally:
        if is_outermost and connection.in_transaction:
            connection.execute("ROLLBACK")


def read_meta(connection: apsw.Connection) -> dict[str, Any]:
    """Return the content of the meta table."""
    return dict(connection.execute("SELECT key, value FROM meta"))


def meta_digest(meta: dict[str, Any]) -> bytes:
    """Return the digest of the meta table, which is stored in that table under the key `digest`."""
    return row_digest(sorted((key, value) for key, value in meta.items() if key != "digest"))


def origins_in(meta: dict[str, Any]) -> dict[str, int]:
    """Return a catalogue's *origins*: the histories from which it descends, as after a restore.

    Each maps to the last log entry that the catalogue has of it, or to 0 if a fork has ended it.
    """
    # Backups carry the origins, so that a restore can tell which of several histories continues which.
    return msgpack.decode(meta["origins"], type=dict[str, int]) if "origins" in meta else {}


def with_origins(meta: dict[str, Any], added: dict[str, int]) -> dict[str, bytes]:
    """Return the meta value that records further origins."""
    return {"origins": msgpack.encode(dict([*{**origins_in(meta), **added}.items()][-MOST_ORIGINS:]))}


def ended_by(later: Configuration, meta: dict[str, Any], cluster_id: str, index: int) -> dict[str, int]:
    """Return the catalogue's own history as an origin, if `later` begins another one after entry `index`."""
    # A catalogue without a stored configuration is taken to have `later`, so no history ends.
    own = msgpack.decode(meta.get("configuration", msgpack.encode(later)), type=Configuration)
    # The 0 asks for the id of the whole log, instead of that of one store.
    history = history_id(own, cluster_id, 0)
    # The mark is the random value that a new history puts into its configuration. A configuration from a backup has
    # neither members nor a mark, and so names no history.
    has_ended = (own.members or mark_of(own)) and history != history_id(later, cluster_id, 0)
    # Nobody knows how far the two sides of a fork agree, so neither may pass for a continuation of the other.
    return {history: 0 if began_with_fork(later) else index} if has_ended else {}


def open_connection(
    path: Path, *, cache_bytes: int, vfs: str | None = None, read_only: bool = False
) -> apsw.Connection:
    """Open a connection with shoal's settings. A `read_only` connection never writes or checkpoints."""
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
    # Enable the query planner stability guarantee. Without it, SQLite recompiles a statement for each new argument,
    # which takes ten times as long as a lookup.
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_QPSG, 1)
    for pragma in (
        f"cache_size=-{max(cache_bytes // 1024, 64)}",
        "fullfsync=ON",  # these two make a sync durable on macOS, and have no effect elsewhere
        "checkpoint_fullfsync=ON",
        "mmap_size=0",
        "temp_store=MEMORY",
        "trusted_schema=OFF",
    ):
        connection.execute(f"PRAGMA {pragma}")
    if not read_only:
        if connection.pragma("page_count") == 0:  # auto_vacuum can be enabled only on a new file
            connection.execute("PRAGMA auto_vacuum=INCREMENTAL")
        for pragma in (
            "journal_mode=WAL",
            # A commit needs no sync, because shoal's journal keeps its entries until a checkpoint has synced them.
            "synchronous=NORMAL",
            "wal_autocheckpoint=0",
            "journal_size_limit=0",
        ):
            connection.execute(f"PRAGMA {pragma}")
