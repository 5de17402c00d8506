"""Writes small files atomically and durably, so that they survive a power cut. Every call blocks."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Final

from shoal.system.ownership import UNSUPPORTED, give_to_owner, make_directories

try:
    import fcntl
except ImportError:  # `shoal flash` and `shoal provision` also run on Windows
    HAS_FCNTL = False
else:
    HAS_FCNTL = True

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
    if not HAS_FCNTL:
        yield from _holding_lock_file(directory / "lock")
        return
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        # Unlock explicitly: closing would not release the lock if a forked process shares the descriptor.
        fcntl.flock(descriptor, fcntl.LOCK_UN)
        os.close(descriptor)


def _holding_lock_file(file: Path) -> Iterator[None]:
    try:
        file.touch(exist_ok=False)
    except FileExistsError:
        advice = "another command holds this lock. Wait for it, or remove the file if none is running"
        raise OSError(errno.EBUSY, advice, str(file)) from None
    try:
        yield
    finally:
        file.unlink()


def write_durably(path: Path, content: bytes, *, mode: int = 0o600) -> None:
    """Replace `path` atomically, and sync the file and its directory. Raises OSError."""
    make_directories(path.parent)
    partial = path.with_name(f"{path.name}.new")
    partial.unlink(missing_ok=True)  # left over from an interrupted attempt
    descriptor = os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    with os.fdopen(descriptor, "wb") as file:
        give_to_owner(descriptor, path.parent)
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    partial.replace(path)
    sync_directory(path.parent)


def move_durably(source: Path, target: Path) -> None:
    """Rename a file over another one in the same directory, and sync the directory. Raises OSError."""
    source.replace(target)
    sync_directory(target.parent)


def sync_directory(path: Path) -> None:
    """Make the entries of a directory durable. Raises OSError."""
    if not hasattr(os, "O_DIRECTORY"):  # Windows cannot open a directory
        return
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        if not (_lenient.get() and error.errno in _CANNOT_SYNC):
            raise
