"""Finds the committed pages in SQLite's write-ahead log (section 4 of https://www.sqlite.org/fileformat2.html)."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final

import msgspec

from shoal.salvage.sources import RawFile, read_around_errors

PAGE_SIZES: Final = frozenset(2**power for power in range(9, 17))
DEFAULT_PAGE_BYTES: Final = 4096
_HEADER = struct.Struct(">IIII8sII")
"""The magic number, format, page size, number of the checkpoint, salt, and a checksum of the preceding 24 bytes."""
_FRAME = struct.Struct(">II8sII")
"""The page's number, the database's size in pages if the frame ends a commit (else 0), the salt, and a checksum."""
_MAGIC: Final = 0x377F0682
"""Its lowest bit is set if the checksums treat the data as big-endian words."""

_Sum = tuple[int, int]


class Wal(msgspec.Struct, frozen=True):
    """The state at the last commit that no damage precedes.

    - `offsets` says where the log has the newest content of each page.
    - `page_count` is the size of the database after that commit, or 0 if there is no such commit.
    - `hides_commits` says that the log has a later commit, which cannot be used because a frame is damaged.
    - `salt` is the mark of the log's frames, or None if its header is damaged.
    """

    page_bytes: int = DEFAULT_PAGE_BYTES
    offsets: dict[int, int] = {}
    page_count: int = 0
    hides_commits: bool = False
    salt: bytes | None = None


def _checksum(data: bytes, seed: _Sum, order: str) -> _Sum:
    first, second = seed
    for even, odd in struct.iter_unpack(order + "II", data):
        first = (first + even + second) & 0xFFFFFFFF
        second = (second + odd + first) & 0xFFFFFFFF
    return first, second


def read_wal(source: RawFile) -> Wal:
    """Return the commits that SQLite would recover from the log, and whether damage hides further ones."""
    header, _ = read_around_errors(source, 0, _HEADER.size)
    if len(header) < _HEADER.size:
        return Wal()
    magic, _, page_bytes, _, salt, *stored = _HEADER.unpack(header)
    order = ">" if magic & 1 else "<"
    running = _checksum(header[:24], (0, 0), order)
    if magic & ~1 != _MAGIC or page_bytes not in PAGE_SIZES or list(running) != stored:
        return Wal(hides_commits=_has_commit(source, _HEADER.size, DEFAULT_PAGE_BYTES, None))
    frame_bytes = _FRAME.size + page_bytes
    offsets: dict[int, int] = {}
    pending: dict[int, int] = {}
    page_count = 0
    at = _HEADER.size
    while at + frame_bytes <= source.size:
        frame = read_around_errors(source, at, frame_bytes)[0].ljust(frame_bytes, b"\0")
        page, pages_after, frame_salt, *stored = _FRAME.unpack_from(frame)
        running = _checksum(frame[:8] + frame[_FRAME.size :], running, order)
        if not page or frame_salt != salt or list(running) != stored:
            break
        pending[page] = at + _FRAME.size
        if pages_after:
            offsets.update(pending)
            pending.clear()
            page_count = pages_after
        at += frame_bytes
    return Wal(page_bytes, offsets, page_count, _has_commit(source, at, page_bytes, salt), salt)


def _has_commit(source: RawFile, start: int, page_bytes: int, salt: bytes | None) -> bool:
    """Whether a frame from `start` on claims to end a transaction."""
    return any(pages_after for _, pages_after in _frames(source, start, page_bytes, salt))


def logged_pages(source: RawFile, wal: Wal) -> Iterator[int]:
    """Yield the offset of the page in each frame of the log, even if the frame is damaged or follows damage."""
    return (at + _FRAME.size for at, _ in _frames(source, _HEADER.size, wal.page_bytes, wal.salt))


def _frames(source: RawFile, start: int, page_bytes: int, salt: bytes | None) -> Iterator[tuple[int, int]]:
    """Yield the offset and the commit mark of each frame. Frames with another salt are from an older log."""
    for at in range(start, source.size - _FRAME.size + 1, _FRAME.size + page_bytes):
        head = read_around_errors(source, at, _FRAME.size)[0].ljust(_FRAME.size, b"\0")
        page, pages_after, frame_salt, _, _ = _FRAME.unpack(head)
        if page and salt in (None, frame_salt):
            yield at, pages_after
