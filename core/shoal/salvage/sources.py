"""Read-only access to the files of a damaged directory, where any read may fail."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Final, Protocol

from shoal.base.portable.files import DAMAGED_INODE, open_file, read_at

BLOCK_BYTES: Final = 4096
"""The unit in which the kernel reads a file, and so the least that a read error costs."""

_DAMAGE: Final = DAMAGED_INODE | {errno.ENOENT, errno.EIO}
"""How opening a file fails if it is gone or its inode is damaged."""


class RawFile(Protocol):
    """The bytes of one file."""

    @property
    def size(self) -> int:
        """The length of the file."""

    def read(self, offset: int, length: int) -> bytes:
        """Return `length` bytes, or fewer at the end of the file. Raises OSError if they cannot be read."""


Opener = Callable[[Path], AbstractContextManager[RawFile]]


class BytesSource:
    """A `RawFile` in memory."""

    def __init__(self, data: bytes = b"") -> None:
        self._data = data
        self.size = len(data)

    def read(self, offset: int, length: int) -> bytes:
        return self._data[offset : offset + length]


class _FileSource:
    def __init__(self, fd: int) -> None:
        self._fd = fd
        self.size = os.fstat(fd).st_size

    def read(self, offset: int, length: int) -> bytes:
        return read_at(self._fd, length, offset)


@contextmanager
def open_source(path: Path) -> Iterator[RawFile]:
    """Open a file for reading. A file that is missing, or too damaged to open, is empty.

    Other failures raise OSError, because a missing permission must not be taken for a loss.
    """
    try:
        fd = open_file(path, os.O_RDONLY)
    except OSError as error:
        if error.errno not in _DAMAGE:
            raise
        fd = None
    if fd is None:
        yield BytesSource()
        return
    try:
        yield _FileSource(fd)
    finally:
        os.close(fd)


def read_around_errors(source: RawFile, offset: int, length: int) -> tuple[bytes, list[int]]:
    """Return the bytes of a range with zeros in place of unreadable blocks, and the offsets of those blocks."""
    end = min(offset + length, source.size)
    if end <= offset:
        return b"", []
    try:
        return source.read(offset, end - offset), []
    except OSError:
        if offset // BLOCK_BYTES == (end - 1) // BLOCK_BYTES:
            return bytes(end - offset), [offset]
    parts = []
    failed = []
    while offset < end:
        step = min(BLOCK_BYTES - offset % BLOCK_BYTES, end - offset)
        part, errors = read_around_errors(source, offset, step)
        parts.append(part.ljust(step, b"\0"))
        failed += errors
        offset += step
    return b"".join(parts), failed
