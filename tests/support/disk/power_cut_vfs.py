"""An apsw VFS that records SQLite's file operations, in the write log that also records those of shoal's journal.

As in SQLite's unix VFS (`UNIXFILE_DIRSYNC` in os_unix.c), the first sync of a new rollback journal or WAL also syncs
the directory. Unnamed temporary files and the `-shm` file are not recorded, because recovery does not use them.
"""

from __future__ import annotations

import itertools
from pathlib import Path

import apsw

from tests.support.disk.write_log import Recorder

_names = itertools.count(1)
_DIRECTORY_SYNCED_WITH = apsw.SQLITE_OPEN_WAL | apsw.SQLITE_OPEN_MAIN_JOURNAL | apsw.SQLITE_OPEN_SUPER_JOURNAL


class RecordingVFS(apsw.VFS):
    """An SQLite VFS that records writes. It is registered under a unique name for as long as it is referenced."""

    def __init__(self, recorder: Recorder) -> None:
        self.name = f"shoal-power-cut-{next(_names)}"
        self._recorder = recorder
        # Here and below, the name "" stands for SQLite's default VFS, which does the real I/O.
        super().__init__(self.name, "")

    def xOpen(self, name: str | apsw.URIFilename | None, flags: list[int]) -> apsw.VFSFile:  # noqa: N802
        """Open a file through the default VFS, and record its creation if it is new."""
        if name is None:
            return apsw.VFSFile("", name, flags)
        path = Path(name if isinstance(name, str) else name.filename())
        with self._recorder.lock:
            created = not path.exists()
            opened = RecordingFile(self._recorder, name, flags)
            node = self._recorder.link(path) if created else self._recorder.node(path)
            syncs_directory = created and bool(flags[0] & _DIRECTORY_SYNCED_WITH)
            opened.bind(node, path.parent if syncs_directory else None)
            return opened

    def xDelete(self, filename: str, syncdir: bool) -> None:  # noqa: N802
        """Delete a file and record the deletion. Also record a directory sync if SQLite asks for one."""
        path = Path(filename)
        with self._recorder.lock:
            super().xDelete(filename, syncdir)
            self._recorder.unlink(path)
            if syncdir:
                self._recorder.sync_dir(path.parent)

    def xSleep(self, microseconds: int) -> int:  # noqa: N802
        """Return without sleeping.

        SQLite sleeps while it waits for a lock, but here no other thread could release one.
        """
        return microseconds


class RecordingFile(apsw.VFSFile):
    """An open SQLite file (database, journal or WAL) whose writes are recorded for power cut simulation."""

    def __init__(self, recorder: Recorder, name: str | apsw.URIFilename, flags: list[int]) -> None:
        self._recorder = recorder
        super().__init__("", name, flags)

    def bind(self, node: int, directory: Path | None) -> None:
        """Set the inode number under which this file's writes are recorded.

        If `directory` is given, the first sync of the file also syncs that directory.
        """
        self._node = node
        self._directory = directory

    def xLock(self, level: int) -> None:  # noqa: N802
        """Lock as the default VFS does, but report an I/O error as "busy".

        Such an error occurs when the last reader closes the database. It is harmless to SQLite, but apsw would raise it
        as an exception.
        """
        try:
            super().xLock(level)
        except apsw.IOError as error:
            raise apsw.BusyError(str(error)) from error

    def xWrite(self, data: bytes, offset: int) -> None:  # noqa: N802
        """Write to the file, and record the write in the log."""
        with self._recorder.lock:
            super().xWrite(data, offset)
            self._recorder.write(self._node, offset, bytes(data))

    def xTruncate(self, newsize: int) -> None:  # noqa: N802
        """Truncate the file, and record the new size in the log."""
        with self._recorder.lock:
            super().xTruncate(newsize)
            self._recorder.resize(self._node, newsize)

    def xSync(self, flags: int) -> None:  # noqa: N802 - every kind of sync persists the file size
        """Record the sync in the write log, without syncing the real file."""
        with self._recorder.lock:
            self._recorder.sync(self._node)
            if self._directory is not None:
                self._recorder.sync_dir(self._directory)
                self._directory = None

    def xFileControl(self, op: int, ptr: int) -> bool:  # noqa: N802
        """Behave like the default VFS, but ignore size hints, which would cause an unrecorded resize."""
        if op == apsw.SQLITE_FCNTL_SIZE_HINT:
            return True
        return super().xFileControl(op, ptr)
