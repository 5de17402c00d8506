"""Telling a full disk, or a user's quota that is used up, from other errors."""

from __future__ import annotations

from collections.abc import Iterable

import apsw

from shoal.errors import DiskFull
from shoal.storage.disk.files import NO_SPACE


def is_disk_full(error: BaseException, connections: Iterable[apsw.Connection] = ()) -> bool:
    """Whether the file system had no room.

    SQLite reports a quota as an ordinary I/O error; only the connection that met it, among `connections`, knows better.
    """
    if isinstance(error, apsw.IOError):
        if getattr(error, "extendedresult", 0) == apsw.SQLITE_IOERR_SHMSIZE:  # of the index beside the WAL
            return True
        return any(connection.system_errno in NO_SPACE for connection in connections)
    return isinstance(error, apsw.FullError | DiskFull) or (
        isinstance(error, OSError) and error.errno in NO_SPACE
    )
