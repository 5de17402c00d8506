"""Advisory locks, which end with their process. A lock that another process holds raises BlockingIOError."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import BinaryIO

from shoal.base.portable.machine import IS_POSIX, fcntl


def lock(descriptor: int, *, shared: bool = False, wait: bool = False) -> None:
    """Lock a file or a directory. Not for Windows."""
    fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | (0 if wait else fcntl.LOCK_NB))


def unlock(descriptor: int) -> None:
    """Release what `lock` took. Closing does not, while a forked process shares the descriptor."""
    fcntl.flock(descriptor, fcntl.LOCK_UN)


def lock_content(descriptor: int) -> None:
    """Take the kind of lock that QEMU takes on a disk image. Does nothing on Windows."""
    if IS_POSIX:
        fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)


@contextmanager
def holding(file: BinaryIO) -> Iterator[None]:
    """Hold an exclusive lock on an empty file, on any system. Close the file after the block."""
    if IS_POSIX:
        lock(file.fileno())
        yield
        return
    import apsw

    # Windows has no flock, so an exclusive transaction of SQLite serves as the lock. Unlike Windows' own calls, this
    # can be tested on Linux, by setting `IS_POSIX` to false.
    try:
        connection = apsw.Connection(file.name)
    except apsw.Error as error:
        raise OSError(errno.ENOLCK, str(error), file.name) from error
    with closing(connection):
        try:
            connection.execute("PRAGMA journal_mode=MEMORY; BEGIN EXCLUSIVE").fetchall()
        except apsw.Error as error:
            number = errno.EAGAIN if isinstance(error, apsw.BusyError) else errno.ENOLCK
            raise OSError(number, str(error), file.name) from error
        yield
