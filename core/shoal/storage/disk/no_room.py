"""Telling a full disk, or a user's quota that is used up, from other errors."""

from __future__ import annotations

from collections.abc import Iterable

import apsw

from shoal.errors import DiskFull
from shoal.storage.disk.files import NO_SPACE


def is_disk_full(error: BaseException, connections: Iterable[apsw.Connection] = ()) -> bool:
    """Whether the error was caused by a full disk or an exhausted quota.

    SQLite reports an exhausted quota as an ordinary I/O error, so the errno of each of `connections` is checked.
    """
    if isinstance(error, apsw.IOError):
        if getattr(error, "extendedresult", 0) == apsw.SQLITE_IOERR_SHMSIZE:  # the WAL index could not grow
            return True
        return any(connection.system_errno in NO_SPACE for connection in connections)
    return isinstance(error, apsw.FullError | DiskFull) or (
        isinstance(error, OSError) and error.errno in NO_SPACE
    )
