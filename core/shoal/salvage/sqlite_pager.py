"""The pages of a SQLite file with its write-ahead log laid over it, and what the file says about their use.

The header, the freelist and the pointer map are described in sections 1.3, 1.5 and 1.8 of
https://www.sqlite.org/fileformat2.html.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final

from shoal.salvage.sources import RawFile, read_around_errors
from shoal.salvage.sqlite_cells import FILE_HEADER_BYTES
from shoal.salvage.sqlite_wal import PAGE_SIZES, Wal, logged_pages

ROOT_PAGE, FREE_PAGE, CHILD_PAGE = 1, 2, 5
"""Types of entries in the pointer map. Types 3 and 4 are overflow pages."""

_MAGIC: Final = b"SQLite format 3\0"
_LOCK_OFFSET: Final = 2**30
"""SQLite never uses the page that contains this byte."""
_MOST_PAGES: Final = 2**28


class Pager:
    """Reads pages by their number, which starts at 1."""

    def __init__(self, file: RawFile, log: RawFile, wal: Wal) -> None:
        self._file = file
        self._log = log
        self._wal = wal
        # This caches the number and the content of the pointer-map page that was read last.
        self._map: tuple[int, bytes] = (0, b"")
        self.pages_read = 0
        # `wal.offsets` maps the number of a page to the place of its current version in the log.
        source, offset = (log, wal.offsets[1]) if 1 in wal.offsets else (file, 0)
        self._header = read_around_errors(source, offset, FILE_HEADER_BYTES)[0].ljust(
            FILE_HEADER_BYTES, b"\0"
        )
        self.has_header = self._header.startswith(_MAGIC)
        # The header has the page size at 16, where 1 means 65536. It has the number of pages at 28, the freelist's
        # first page at 32, the number of free pages at 36, and the user version at 60.
        stated = int.from_bytes(self._header[16:18])
        stated = 65536 if stated == 1 else stated
        # A log with pages has a verified page size, so that one wins. Without a log, `wal.page_bytes` is the default
        # size, which then stands in for a damaged header.
        trusts_header = self.has_header and stated in PAGE_SIZES and not wal.offsets
        self.page_bytes = stated if trusts_header else wal.page_bytes
        self.page_count = min(max([-(-file.size // self.page_bytes), *wal.offsets]), _MOST_PAGES)
        """The number of the last page that exists."""
        self.stated_pages = wal.page_count or self._field(28)
        self.user_version = self._field(60)

    def _field(self, offset: int) -> int:
        return int.from_bytes(self._header[offset : offset + 4]) if self.has_header else 0

    def page(self, number: int) -> bytes | None:
        """Return a page, or None if none of it can be read. Zeros stand for a part that cannot be read."""
        if not 1 <= number <= self.page_count:
            return None
        self.pages_read += 1
        offset = self._wal.offsets.get(number)
        source, at = (self._file, (number - 1) * self.page_bytes) if offset is None else (self._log, offset)
        data, errors = read_around_errors(source, at, self.page_bytes)
        # A page of nothing but zeros is real only if it was read without an error.
        return (
            data.ljust(self.page_bytes, b"\0") if data.count(0) < len(data) or (data and not errors) else None
        )

    def other_versions(self) -> Iterator[bytes]:
        """Yield the pages in the log and in the file that `page` does not return, because it has another version."""
        used = set(self._wal.offsets.values())
        places = [(self._log, at) for at in logged_pages(self._log, self._wal) if at not in used]
        places += [(self._file, (number - 1) * self.page_bytes) for number in self._wal.offsets]
        for source, at in places:
            yield read_around_errors(source, at, self.page_bytes)[0].ljust(self.page_bytes, b"\0")

    def is_cut_off(self, number: int) -> bool:
        """Whether the last commit shortened the database so that this page is no longer part of it."""
        return 0 < self._wal.page_count < number

    def _map_page_of(self, number: int) -> int:
        """Return the number of the pointer-map page that describes a page. Only files with auto-vacuum have those."""
        # The first map page is page 2. Each has five bytes for each of the pages between itself and the next one.
        span = self.page_bytes // 5 + 1
        found = (number - 2) // span * span + 2
        return found + 1 if found == _LOCK_OFFSET // self.page_bytes + 1 else found

    def map_entry(self, number: int) -> tuple[int, int]:
        """Return the type and the parent of a page according to the pointer map. The type is 0 if it is unknown."""
        holder = self._map_page_of(number)
        if not 2 <= holder < number <= self.page_count:
            return 0, 0
        if self._map[0] != holder:
            self._map = holder, self.page(holder) or bytes(self.page_bytes)
        kind, parent = struct.unpack_from(">BI", self._map[1], 5 * (number - holder - 1))
        # Roots and free pages have no parent, and all other pages have one.
        valid = ROOT_PAGE <= kind <= CHILD_PAGE and (parent == 0) == (kind <= FREE_PAGE)
        return (kind, parent) if valid else (0, 0)

    def freelist(self) -> tuple[bytearray, bool]:
        """Return a flag for each page that is on the freelist, and whether the whole list could be read."""
        free = bytearray(self.page_count + 1)
        trunk = self._field(32)
        while trunk and (data := self.page(trunk)) is not None and not free[trunk]:
            free[trunk] = 1
            # A trunk page has the number of the next trunk, a count, and that many free pages, in four bytes each.
            trunk, count = struct.unpack_from(">II", data)
            if count > self.page_bytes // 4 - 2:
                return free, False
            for leaf in struct.unpack_from(f">{count}I", data, 8):
                if 1 < leaf <= self.page_count:
                    free[leaf] = 1
        return free, self.has_header and not trunk and free.count(1) == self._field(36)
