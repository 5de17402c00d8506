"""Opens, reads, writes and syncs files. Every call blocks, and raises OSError if it fails."""

from __future__ import annotations

import errno
import os
import re
from pathlib import Path
from typing import Any, Final

from shoal.base.portable.machine import IS_LINUX, IS_POSIX, any_os, fcntl

# Flags for `open_file`, which have no effect on a system that lacks them.
DIRECT: Final[int] = getattr(os, "O_DIRECT", 0)
DIRECTORY: Final[int] = getattr(os, "O_DIRECTORY", 0)
NO_FOLLOW: Final[int] = getattr(os, "O_NOFOLLOW", 0)

DAMAGED_INODE: Final = frozenset({errno.EBADMSG, getattr(errno, "EUCLEAN", errno.EBADMSG)})
"""The errors with which ext4 reports damage."""

_NO_FULL_SYNC: Final = frozenset({errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY})
_ZEROS_BYTES: Final = 1024 * 1024


def open_file(path: Path | str, flags: int, mode: int = 0o600) -> int:
    """Return a descriptor that no other program inherits, and through which Windows translates no line ends."""
    return os.open(path, flags | getattr(os, "O_BINARY", 0), mode)


def read_at(descriptor: int, size: int, offset: int) -> bytes:
    """Read up to `size` bytes. On Windows this moves the file's position, so threads must not share the descriptor."""
    if hasattr(os, "pread"):
        content: bytes = os.pread(descriptor, size, offset)
    else:
        os.lseek(descriptor, offset, os.SEEK_SET)
        content = os.read(descriptor, size)
    return content


def write_at(descriptor: int, content: bytes | bytearray, offset: int) -> None:
    """Write all of `content`. On Windows this moves the file's position, as `read_at` does."""
    write = getattr(os, "pwrite", _seek_and_write)
    written = write(descriptor, content, offset)
    while written < len(content):
        written += write(descriptor, memoryview(content)[written:], offset + written)


def _seek_and_write(descriptor: int, content: bytes | bytearray | memoryview, offset: int) -> int:
    os.lseek(descriptor, offset, os.SEEK_SET)
    return os.write(descriptor, content)


def allocate(descriptor: int, size: int) -> None:
    """Extend a file to `size` bytes with zeros that take up space on the disk."""
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(descriptor, 0, size)
    else:
        for offset in range(os.fstat(descriptor).st_size, size, _ZEROS_BYTES):
            write_at(descriptor, bytes(min(_ZEROS_BYTES, size - offset)), offset)


def written_bytes(descriptor: int) -> int:
    """Return the offset at which a file's data ends, not counting a preallocated hole at the end of the file."""
    if not IS_LINUX:  # `allocate` has left no hole
        return os.fstat(descriptor).st_size
    end = 0
    while True:
        try:
            start = os.lseek(descriptor, end, any_os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return end
            if error.errno == errno.EINVAL:  # the file system does not support SEEK_DATA
                return os.fstat(descriptor).st_size
            raise
        end = os.lseek(descriptor, start, any_os.SEEK_HOLE)


def sync_all(descriptor: int) -> None:
    """Make a file and its metadata durable. On Windows, the file must be open for writing."""
    if hasattr(fcntl, "F_FULLFSYNC"):  # on macOS, fsync leaves the data in the drive's cache
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in _NO_FULL_SYNC:  # a network share may offer only fsync
                raise
        else:
            return
    os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Make a file's bytes and size durable."""
    if hasattr(os, "fdatasync") and not hasattr(fcntl, "F_FULLFSYNC"):
        os.fdatasync(descriptor)
    else:
        sync_all(descriptor)


def sync_entries(directory: Path) -> None:
    """Make the entries of a directory durable, except on Windows, which cannot open a directory."""
    if DIRECTORY:
        descriptor = open_file(directory, os.O_RDONLY | DIRECTORY)
        try:
            sync_all(descriptor)
        finally:
            os.close(descriptor)


def drop_cached(descriptor: int) -> None:
    """Drop a file's unchanged pages from the cache, so that the next read reaches the disk. Only Linux can do this."""
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(descriptor, 0, 0, any_os.POSIX_FADV_DONTNEED)


def is_read_only(path: Path) -> bool:
    """Return whether the file system of `path` is mounted read-only. Windows does not tell."""
    return IS_POSIX and bool(any_os.statvfs(path).f_flag & any_os.ST_RDONLY)


def set_owner(file: int | Path, user: int, group: int) -> None:
    """Change the owner of a file, without following a link. Only for root, which Windows does not have."""
    if isinstance(file, int):
        any_os.fchown(file, user, group)
    else:
        any_os.chown(file, user, group, follow_symlinks=False)


def set_mode(descriptor: int, mode: int) -> None:
    """Change the permission bits of a file, if the system has them."""
    if hasattr(os, "fchmod"):
        os.fchmod(descriptor, mode)


def is_com_port(path: Path) -> bool:
    """Return whether `path` names a serial port of Windows. Such a port is not in the file system."""
    return not IS_POSIX and re.fullmatch(r"(?i)(\\\\\.\\)?COM[0-9]+\\?", str(path)) is not None


def group_of(path: Path) -> str:
    """Return the name of a file's group. Not for Windows."""
    any_path: Any = path
    return str(any_path.group())


def device_of(path: Path) -> int:
    """Return the number of the device that a file below /dev stands for."""
    return int(any_os.stat(path).st_rdev)


def device_numbers(device: int) -> str:
    """Return `MAJOR:MINOR`, by which Linux names a device below /sys."""
    return f"{any_os.major(device)}:{any_os.minor(device)}"
