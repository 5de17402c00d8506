"""The transactions of a SQLite database, for all threads of a process and for its forked children."""

from __future__ import annotations

import os
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

from shoal.base.portable.machine import around_fork
from shoal.store.api.projections.waits import WAIT_MS

if TYPE_CHECKING:
    import sqlite3

THREAD_WAIT_S: Final = 60.0
PROCESS_WAIT_S: Final = 5.0
_IN_MEMORY: Final = (":memory:", "")
_connections: Final[set[sqlite3.Connection]] = set()
"""Keeps each connection until its `_Database` closes it. Python warns if a garbage cycle drops it first."""


def sqlite(path: str | os.PathLike[str]) -> Callable[[], AbstractContextManager[sqlite3.Connection]]:
    """Return a `transaction` for a SQLite file or ":memory:". Queries may use it too, from any thread or forked child.

    The file is created at the first use. It is in WAL mode, and foreign keys are enforced. Its transactions in one
    process take turns. A power cut may undo the last ones, but then it undoes their checkpoints too.
    """
    return _Database(os.fspath(path)).transaction


class _Database:
    """One connection, which stays open because closing it syncs the file."""

    def __init__(self, path: str) -> None:
        self._connection: sqlite3.Connection | None = None
        self.is_file = path not in _IN_MEMORY
        self._path = path
        self._locks: dict[int, threading.RLock] = {}
        self._pid = os.getpid()
        with _registry:
            _databases.add(self)

    def __del__(self) -> None:
        self._close()

    def _close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            _connections.discard(self._connection)
            self._connection = None

    @property
    def lock(self) -> threading.RLock:
        """This process's lock. It is made at its first use, because a forked worker may have loaded gevent by then."""
        return self._locks.setdefault(os.getpid(), threading.RLock())

    @contextmanager
    def transaction(self) -> Iterator[sqlite3.Connection]:
        import sqlite3

        if not (lock := self.lock).acquire(timeout=_within_limit(THREAD_WAIT_S)):
            error = sqlite3.OperationalError(
                f"database is locked: another thread keeps a transaction of {self._path} open"
            )
            error.sqlite_errorcode = sqlite3.SQLITE_BUSY
            error.sqlite_errorname = "SQLITE_BUSY"
            raise error
        try:
            if self._pid != os.getpid() and self.is_file:  # A fork from C, as in uWSGI, skips Python's hooks.
                self._pid = os.getpid()
                self.close_if_idle()
            if self._connection is None:
                if self.is_file:  # The same file must be opened after a fork, even from another directory.
                    self._path = str(Path(self._path).absolute())
                self._connection = _connect(self._path)
                _connections.add(self._connection)
            connection = self._connection
            if connection.in_transaction:
                raise sqlite3.ProgrammingError(
                    "this thread is already in a transaction: use its connection, or end it first"
                )
            with connection:
                # Without this, two queries could see different batches.
                connection.execute("BEGIN")
                yield connection
        finally:
            lock.release()

    def close_if_idle(self) -> None:
        if (lock := self.lock).acquire(blocking=False):
            try:
                if self._connection and not self._connection.in_transaction:
                    self._close()
            finally:
                lock.release()


def _within_limit(wait_s: float) -> float:
    """Shorten a wait if a projection is opening the transaction, because it has its own deadline."""
    limit_ms = WAIT_MS.get()
    return wait_s if limit_ms is None else min(wait_s, limit_ms / 1_000)


def _connect(path: str) -> sqlite3.Connection:
    import sqlite3

    try:
        with ExitStack() as on_failure:
            connection = sqlite3.connect(path, timeout=_within_limit(PROCESS_WAIT_S), check_same_thread=False)
            on_failure.callback(connection.close)
            _use_wal(connection)
            connection.execute(f"PRAGMA busy_timeout = {PROCESS_WAIT_S * 1_000:.0f}").fetchall()
            # A transaction cannot change this, so the program could not.
            connection.execute("PRAGMA foreign_keys = ON")
            on_failure.pop_all()
    except sqlite3.Error as error:
        advice = (
            " Its directory must exist, and be writable."
            if error.sqlite_errorname == "SQLITE_CANTOPEN"
            else ""
        )
        error.add_note(f"The database is {path}.{advice}")
        raise
    return connection


def _use_wal(connection: sqlite3.Connection) -> None:
    import sqlite3

    deadline_s = time.monotonic() + _within_limit(PROCESS_WAIT_S)
    while True:
        try:
            connection.execute("PRAGMA journal_mode = WAL").fetchall()
            connection.execute("PRAGMA synchronous = NORMAL")
        except sqlite3.OperationalError as error:
            # If two processes change the mode at once, SQLite refuses one without waiting.
            if not error.sqlite_errorname.startswith("SQLITE_BUSY") or time.monotonic() > deadline_s:
                raise
            time.sleep(0.01)
        else:
            return


# A child inherits SQLite's record of the file's locks, but not the locks. Even its new connections would then take
# none, and other processes could delete the WAL beneath them. So no connection stays open across a fork.
_databases: Final = weakref.WeakSet[_Database]()
_registry: Final = threading.RLock()
_held: Final[list[threading.RLock]] = []


def _before_fork() -> None:
    _registry.acquire()
    for database in [*_databases]:
        if database.is_file and (lock := database.lock).acquire(timeout=THREAD_WAIT_S):
            _held.append(lock)
            database.close_if_idle()


def _after_fork() -> None:
    while _held:
        _held.pop().release()
    _registry.release()


around_fork(_before_fork, _after_fork)
