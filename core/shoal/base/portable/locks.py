"""Advisory locks, which end with their process. A lock that another process holds raises BlockingIOError."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import contextmanager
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
def holding(file: BinaryIO, *, wait: bool = False) -> Iterator[None]:
    """Hold an exclusive lock on an empty file, on any system. Close the file after the block."""
    if IS_POSIX:
        lock(file.fileno(), wait=wait)
        yield
        return
    from filelock import lock_descriptor, unlock_descriptor  # It is installed only on Windows.

    if not lock_descriptor(file.fileno(), blocking=wait):
        raise BlockingIOError(errno.EAGAIN, "another process holds the lock", file.name)
    try:
        yield
    finally:
        unlock_descriptor(file.fileno())
