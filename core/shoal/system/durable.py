"""Writes small files atomically and durably, so that they survive a power cut. Every call blocks."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Final

from shoal.base.portable.files import DIRECTORY, open_file, sync_all, sync_entries
from shoal.base.portable.locks import holding, lock, unlock
from shoal.base.portable.machine import IS_POSIX
from shoal.system.ownership import UNSUPPORTED, give_to_owner, make_directories

WINDOWS_LOCK: Final = "lock"
"""The file that a `locked` directory contains on Windows."""
_CANNOT_SYNC: Final = UNSUPPORTED | {errno.ENOENT, errno.EBADF, errno.ENOTTY}
"""The errno values with which a network share reports that it cannot sync a directory.

I/O errors and ENOSPC are real failures, so they are not listed.
"""
_lenient: Final = ContextVar("lenient", default=False)


@contextmanager
def allowing_shares() -> Iterator[None]:
    """Within this context, ignore a file system's inability to sync directories, as on a network share.

    Never use this context for a node's data.
    """
    token = _lenient.set(True)
    try:
        yield
    finally:
        _lenient.reset(token)


@contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Hold an exclusive advisory lock for a directory, which is created if necessary. Raises OSError."""
    make_directories(directory)
    if not IS_POSIX:
        with (directory / WINDOWS_LOCK).open("ab") as file, holding(file, wait=True):
            yield
        return
    descriptor = open_file(directory, os.O_RDONLY | DIRECTORY)
    try:
        lock(descriptor, wait=True)
        yield
    finally:
        unlock(descriptor)
        os.close(descriptor)


def write_durably(path: Path, content: bytes, *, mode: int = 0o600) -> None:
    """Replace `path` atomically, and sync the file and its directory. Raises OSError."""
    make_directories(path.parent)
    partial = path.with_name(f"{path.name}.new")
    partial.unlink(missing_ok=True)  # left over from an interrupted attempt
    descriptor = open_file(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    with os.fdopen(descriptor, "wb") as file:
        give_to_owner(descriptor, path.parent)
        file.write(content)
        file.flush()
        sync_all(file.fileno())
    partial.replace(path)
    sync_directory(path.parent)


def move_durably(source: Path, target: Path) -> None:
    """Rename a file over another one in the same directory, and sync the directory. Raises OSError."""
    source.replace(target)
    sync_directory(target.parent)


def sync_directory(path: Path, sync: Callable[[Path], None] = sync_entries) -> None:
    """Make the entries of a directory durable. Raises OSError."""
    try:
        sync(path)
    except OSError as error:
        if not (_lenient.get() and error.errno in _CANNOT_SYNC):
            raise
