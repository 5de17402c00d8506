"""File operations behind an interface, the limit on open files, and a check that the disk responds.

`RealFiles` calls the operating system. The power cut tests use another implementation, which records every call and
then drops, tears and reorders the writes that were not synced.
"""

from __future__ import annotations

import errno
import io
import mmap
import os
import shutil
from pathlib import Path
from typing import Final, Protocol

from shoal.base.portable.files import (
    DIRECT,
    allocate,
    open_file,
    read_at,
    sync_data,
    sync_entries,
    write_at,
    written_bytes,
)
from shoal.base.portable.machine import open_file_limit, raise_open_file_limit
from shoal.system.ownership import give_to_owner, make_directories

NO_SPACE: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
"""The error numbers for a full disk and for an exhausted user quota."""


class Files(Protocol):
    """File operations in which every sync is an explicit call. Paths are absolute, and failures raise OSError."""

    def create(self, path: Path) -> int:
        """Create a file that must not exist yet, and return a descriptor for reading and writing."""

    def open(self, path: Path) -> int:
        """Open an existing file for reading and writing."""

    def close(self, fd: int) -> None:
        """Close a descriptor without syncing the file."""

    def write(self, fd: int, data: bytes, offset: int) -> None:
        """Write all of `data` at `offset`."""

    def allocate(self, fd: int, size: int) -> None:
        """Reserve blocks for the first `size` bytes; new bytes read as zero. Fails with one of `NO_SPACE`."""

    def truncate(self, fd: int, size: int) -> None:
        """Truncate the file to `size` bytes, or extend it with zeros."""

    def sync_data(self, fd: int) -> None:
        """Make the file's bytes and size durable (fdatasync)."""

    def sync_dir(self, path: Path) -> None:
        """Make the directory's entries durable."""

    def replace(self, source: Path, target: Path) -> None:
        """Atomically rename `source` over `target`."""

    def unlink(self, path: Path) -> None:
        """Remove a file."""

    def rmdir(self, path: Path) -> None:
        """Remove an empty directory."""

    def mkdir(self, path: Path) -> None:
        """Create a directory and its parents, unless they exist."""

    def names(self, path: Path) -> list[str]:
        """Return the sorted names in a directory."""

    def read(self, path: Path) -> bytes:
        """Read a whole file. Trailing bytes that were allocated but never written may be omitted."""

    def size(self, path: Path) -> int:
        """Return the size of a file, including preallocated bytes."""

    def free_bytes(self, path: Path) -> int:
        """Return how many bytes an unprivileged process can still allocate on the file system of `path`."""


class RealFiles:
    """Implements `Files` with system calls."""

    def create(self, path: Path) -> int:
        fd = open_file(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        give_to_owner(fd, path.parent)
        return fd

    def open(self, path: Path) -> int:
        return open_file(path, os.O_RDWR)

    def close(self, fd: int) -> None:
        os.close(fd)

    def write(self, fd: int, data: bytes, offset: int) -> None:
        write_at(fd, data, offset)

    def allocate(self, fd: int, size: int) -> None:
        allocate(fd, size)

    def truncate(self, fd: int, size: int) -> None:
        os.ftruncate(fd, size)

    def sync_data(self, fd: int) -> None:
        sync_data(fd)

    def sync_dir(self, path: Path) -> None:
        sync_entries(path)

    def replace(self, source: Path, target: Path) -> None:
        os.replace(source, target)

    def unlink(self, path: Path) -> None:
        os.unlink(path)

    def rmdir(self, path: Path) -> None:
        os.rmdir(path)

    def mkdir(self, path: Path) -> None:
        make_directories(path)

    def names(self, path: Path) -> list[str]:
        return sorted(os.listdir(path))

    def read(self, path: Path) -> bytes:
        fd = open_file(path, os.O_RDONLY)
        try:
            return read_at(fd, written_bytes(fd), 0)
        finally:
            os.close(fd)

    def size(self, path: Path) -> int:
        return os.stat(path).st_size

    def free_bytes(self, path: Path) -> int:
        return shutil.disk_usage(path).free


def make_directory(files: Files, path: Path) -> None:
    """Create a directory and its parents, and sync their entries so that they survive a power cut."""
    if not path.exists():
        make_directory(files, path.parent)
        files.mkdir(path)
        files.sync_dir(path.parent)


def sync_file(files: Files, path: Path) -> None:
    """Make the content of a closed file durable."""
    fd = files.open(path)
    try:
        files.sync_data(fd)
    finally:
        files.close(fd)


def inode_of(path: Path | str) -> tuple[int, int] | None:
    """Return the device and the inode of the file at `path`, or None if there is none. Raises OSError."""
    try:
        status = os.stat(path)
    except (FileNotFoundError, NotADirectoryError):
        return None
    return status.st_dev, status.st_ino


def preallocate(files: Files, path: Path, size: int) -> bool:
    """Create a file with `size` allocated bytes. Returns False, and leaves no file, if the disk is full."""
    try:
        fd = files.create(path)
        try:
            files.allocate(fd, size)
        except OSError:
            files.unlink(path)
            raise
        finally:
            files.close(fd)
    except OSError as error:
        if error.errno not in NO_SPACE:
            raise
        return False
    return True


_BLOCK_BYTES: Final = 4096
"""A read size that satisfies the alignment of O_DIRECT on every disk."""


def read_past_cache(journal: Path) -> None:
    """Check that the disk responds, by reading one journal block without the page cache. Blocks. Raises OSError."""
    segment = min(journal.glob("*.seg"), default=None)
    if segment is None:
        return
    try:
        descriptor = open_file(segment, os.O_RDONLY | DIRECT)
    except OSError as error:
        if error.errno == errno.EINVAL:  # the file system lacks O_DIRECT (as tmpfs may), so skip the check
            return
        raise
    try:
        with mmap.mmap(-1, _BLOCK_BYTES) as aligned, io.FileIO(descriptor, closefd=False) as file:
            file.readinto(aligned)
    finally:
        os.close(descriptor)


# -- the limit on open files -----------------------------------------------------------------------

FILES_PER_STORE: Final = 3
"""The open files per store: its database and SQLite's two auxiliary files."""
OTHER_FILES: Final = 64
"""The number of open files that a node needs besides those for stores and connections, with a margin."""


def allow_files(count: int) -> int:
    """Raise this process's open file limit to `count`, as far as permitted. Returns the resulting limit."""
    raise_open_file_limit(count)
    return min(count, open_file_limit())


def stores_that_fit() -> int:
    """Return how many stores fit within the open file limit. A node keeps all its stores open."""
    return max(0, open_file_limit() - OTHER_FILES) // FILES_PER_STORE
