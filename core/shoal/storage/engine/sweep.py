"""Overwrites the unused bytes of a database file with zeros, in steps between which the writer continues.

The file is changed in place, so a sweep needs no free space. Only bytes that no row uses are written, and only while
the WAL is empty. Neither a reader nor a power cut can therefore see a difference.
"""

# SQLite leaves the bytes of deleted rows in free pages and in the gaps inside pages. A sweep erases these *leftovers*
# after a stream was deleted permanently, so that its data cannot be recovered from the file.

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import apsw

from shoal.storage.disk.unused_bytes import UnusedBytes, pages_in_wal
from shoal.storage.tables.database import Database

STEP_PAGES: Final = 512


class Sweep:
    """One pass over a database. Use it on the writer thread, directly after a commit."""

    def __init__(self, database: Database, vfs: str | None) -> None:
        self._database = database
        self._vfs = vfs or ""
        self._wal = database.path.with_name(database.path.name + "-wal")
        self._page_size = int(database.connection.pragma("page_size"))
        # These are the first page that was not visited yet, and the visited pages that have changed since.
        self._next = 1
        self._changed: set[int] = set()
        self.is_done = False
        database.before_checkpoint = self._note_changes

    def _note_changes(self) -> None:
        """Remember to visit the changed pages again, because SQLite moves unused bytes along with a page."""
        if size := self._database.wal_bytes():
            with self._opened(self._wal, apsw.SQLITE_OPEN_WAL) as wal:
                pages = pages_in_wal(lambda offset, length: wal.xRead(length, offset), size, self._page_size)
                self._changed.update(number for number in pages if 0 < number < self._next)

    def step(self) -> bool:
        """Clean some pages. Returns False if a long read prevents that for now. Raises DatabaseCorrupt."""
        database = self._database
        if not database.shrink_wal():
            return False
        count = int(database.connection.pragma("page_count"))
        stop = min(self._next + STEP_PAGES, count + 1)
        with self._opened(database.path, apsw.SQLITE_OPEN_MAIN_DB) as file:
            unused = UnusedBytes(lambda offset, length: file.xRead(length, offset), self._page_size, count)
            pages = (*sorted(self._changed), *range(self._next, stop))
            found = [each for number in pages for each in unused.leftovers(number)]
            # Sync the emptied WAL. Otherwise a power cut could bring it back, and with it the pages as they were.
            with self._opened(self._wal, apsw.SQLITE_OPEN_WAL) as wal:
                wal.xSync(apsw.SQLITE_SYNC_NORMAL)
            for first, end in found:
                file.xWrite(bytes(end - first), first)
            # The last step syncs even if it wrote nothing, so that the whole file is durable once the sweep is done.
            if found or stop > count:
                file.xSync(apsw.SQLITE_SYNC_NORMAL)
        database.connection.release_memory()  # the cached pages still have the old bytes
        self._changed.clear()
        self._next = stop
        self.is_done = stop > count
        if self.is_done:
            database.before_checkpoint = None
        return True

    @contextmanager
    def _opened(self, path: Path, kind: int) -> Iterator[apsw.VFSFile]:
        # Closing an ordinary descriptor would release this process's locks on the file. SQLite's VFS avoids that.
        file = apsw.VFSFile(self._vfs, str(path), [kind | apsw.SQLITE_OPEN_READWRITE, 0])
        try:
            yield file
        finally:
            file.xClose()
