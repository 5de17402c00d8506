"""Finds the bytes of a SQLite file that belong to no row, and that may therefore still hold deleted data.

These are free pages, the gaps inside b-tree pages, and the end of the last page of a long row. The layout is described
in https://sqlite.org/fileformat2.html. A range is reported only if the structures around it agree with each other,
because overwriting a wrong range would destroy events. There is no I/O here: pages come from a function.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from typing import Final

from shoal.errors import DatabaseCorrupt

Range = tuple[int, int]
"""The offset of the first byte, and the offset after the last."""

_INDEX_INTERIOR, _TABLE_INTERIOR, _INDEX_LEAF, _TABLE_LEAF = _BTREE = (2, 5, 10, 13)
_ROOT, _FREE, _FIRST_OVERFLOW, _LATER_OVERFLOW, _CHILD = range(1, 6)
"""The roles that the pointer map gives to pages. Each of its entries has five bytes: the role and the parent page."""
_LOCK_OFFSET: Final = 2**30
"""SQLite reserves the page at this offset for locks, and stores nothing in it."""
_MOST_UNMAPPED_PAGES: Final = 2**25
"""In a larger file without a pointer map, the first byte of an overflow page can look like that of a b-tree page."""
_MORE: Final = 0x80
"""The bit with which a byte of a variable-length integer says that another follows."""


class UnusedBytes:
    """One state of a database whose WAL is empty. `read` takes an offset and a length. Raises DatabaseCorrupt."""

    def __init__(self, read: Callable[[int, int], bytes], page_size: int, page_count: int) -> None:
        self._read = read
        self._size = page_size
        self._count = page_count
        # The header has the reserved bytes of each page at 20, the free list's first page at 32, the number of free
        # pages at 36, and at 52 a page number that is 0 unless the file has a pointer map.
        header = read(0, 100)
        self._has_map = _number(header, 52) != 0
        # This caches the number and the content of the pointer map's page that was read last.
        self._map = (0, b"")
        _require(header[20] == 0 and (self._has_map or page_count < _MOST_UNMAPPED_PAGES), 1)
        self._free: dict[int, int] = {}
        """For each free page, the number of bytes at its start that the list of free pages needs."""
        # The free list is a chain of *trunk* pages. Each has the next trunk's number, a count, and the numbers of that
        # many other free pages, its *leaves*. Each of these values takes four bytes.
        trunk = _number(header, 32)
        while trunk:
            page = self._page(trunk)
            leaves = _number(page, 4)
            _require(trunk not in self._free and 8 + 4 * leaves <= page_size, trunk)
            self._free |= dict.fromkeys(struct.unpack_from(f">{leaves}I", page, 8), 0)
            self._free[trunk] = 8 + 4 * leaves
            trunk = _number(page, 0)
        _require(len(self._free) == _number(header, 36), 1)

    def leftovers(self, number: int) -> list[Range]:
        """Return the unused ranges of the file that are not zero, in page `number` and in its overflow pages."""
        if number > self._count or number == _LOCK_OFFSET // self._size + 1:
            return []
        if self._has_map and number > 1 and number == self._map_page(number):
            return []
        page = self._page(number)
        if number in self._free:
            self._require_role(number, _FREE)
            return self._not_zero(number, page, [(self._free[number], self._size)])
        # Page 1 begins with the header of the file.
        start = 100 if number == 1 else 0
        if page[start] not in _BTREE:
            self._require_role(number, _FIRST_OVERFLOW, _LATER_OVERFLOW)
            return []
        self._require_role(number, _ROOT, _CHILD)
        try:
            return self._of_btree(number, page, start)
        except (IndexError, struct.error) as error:
            raise _damaged(number) from error

    def _of_btree(self, number: int, page: bytes, start: int) -> list[Range]:
        # `block` and `content` are the offsets of the first free block and of the cells, where 0 means 65536 for the
        # latter. `fragments` counts the bytes in gaps that are too small to be free blocks.
        kind, block, count, content, fragments = struct.unpack_from(">BHHHB", page, start)
        pointers = start + (8 if kind in (_INDEX_LEAF, _TABLE_LEAF) else 12)
        cells = struct.unpack_from(f">{count}H", page, pointers)
        content = content or 2**16
        gap = (pointers + 2 * count, content)
        _require(gap[0] <= content <= self._size, number)
        blocks: list[Range] = []
        while block:
            following, size = struct.unpack_from(">HH", page, block)
            _require(following == 0 or following > block, number)
            blocks.append((block, block + size))
            block = following
        # The first four bytes of a free block are in use: they hold the next block's offset and its own size.
        found = self._not_zero(number, page, [gap, *((first + 4, end) for first, end in blocks)])
        # If the gaps are zero, only overflow pages can have leftovers, so parsing the cells is often needless. A leaf's
        # cell begins with its length, and a length that fits in one byte is too short to overflow. A table's interior
        # cells have no payload. Those of an index do, but begin with a page number, so they must always be parsed.
        if not found and kind != _INDEX_INTERIOR and max(map(page.__getitem__, cells), default=0) < _MORE:
            return []
        taken = blocks
        for cell in cells:
            end, spilled = _cell(page, cell, kind)
            taken.append((cell, end))
            if spilled:
                found += self._of_overflow(number, _number(page, end - 4), spilled)
        # Cells, free blocks and fragments must fill the rest of the page exactly. From here on, `content` is the offset
        # up to which the page is accounted for, and `fragments` counts the bytes of gaps that are still to be found.
        for first, end in sorted(taken):
            _require(first >= content, number)
            fragments -= first - content
            content = end
        _require(content <= self._size and fragments == self._size - content, number)
        return found

    def _of_overflow(self, owner: int, number: int, length: int) -> list[Range]:
        role = _FIRST_OVERFLOW
        while True:
            page = self._page(number)
            _require(number not in self._free, number)
            _require(not self._has_map or self._role(number) == (role, owner), number)
            # An overflow page begins with four bytes for the number of the next one, which is 0 on the last.
            if length <= self._size - 4:
                _require(_number(page, 0) == 0, number)
                return self._not_zero(number, page, [(4 + length, self._size)])
            owner = number
            number = _number(page, 0)
            role = _LATER_OVERFLOW
            length = length - self._size + 4

    def _not_zero(self, number: int, page: bytes, ranges: list[Range]) -> list[Range]:
        base = (number - 1) * self._size
        return [
            (base + first, base + end) for first, end in ranges if page.count(0, first, end) < end - first
        ]

    def _page(self, number: int) -> bytes:
        _require(1 <= number <= self._count, number)
        page = self._read((number - 1) * self._size, self._size)
        _require(len(page) == self._size, number)
        return page

    def _map_page(self, number: int) -> int:
        """Return the page of the pointer map that describes page `number`."""
        # The first map page is page 2, and each describes the pages up to the next. None lies on the page for locks.
        found = number - (number - 2) % (self._size // 5 + 1)
        return found + (found == _LOCK_OFFSET // self._size + 1)

    def _role(self, number: int) -> tuple[int, int]:
        """Return the kind and the parent of a page, according to the pointer map."""
        place = self._map_page(number)
        if self._map[0] != place:
            self._map = (place, self._page(place))
        _require(number > place, number)
        offset = 5 * (number - place - 1)
        return self._map[1][offset], _number(self._map[1], offset + 1)

    def _require_role(self, number: int, *roles: int) -> None:
        _require(not self._has_map or number == 1 or self._role(number)[0] in roles, number)


def pages_in_wal(read: Callable[[int, int], bytes], wal_bytes: int, page_size: int) -> Iterator[int]:
    """Yield the page number of each frame of a WAL."""
    # The WAL has a header of 32 bytes, and each frame one of 24.
    for offset in range(32, wal_bytes - 23, 24 + page_size):
        yield _number(read(offset, 4), 0)


def _cell(page: bytes, start: int, kind: int) -> tuple[int, int]:
    """Return where a cell ends, and how many of its bytes are in overflow pages."""
    # An interior cell begins with a child page in four bytes. In a table, only a rowid follows that.
    length, offset = _varint(page, start if kind in (_INDEX_LEAF, _TABLE_LEAF) else start + 4)
    if kind == _TABLE_INTERIOR:
        return offset, 0
    # The file format prescribes these formulas for how much of a payload stays on the page.
    size = len(page)
    if kind == _TABLE_LEAF:
        most = size - 35
        offset = _varint(page, offset)[1]
    else:
        most = (size - 12) * 64 // 255 - 23
    if length <= most:
        # A cell takes at least four bytes, so that it can become a free block.
        return max(offset + length, start + 4), 0
    least = (size - 12) * 32 // 255 - 23
    local = least + (length - least) % (size - 4)
    if local > most:
        local = least
    return offset + local + 4, length - local


def _varint(page: bytes, start: int) -> tuple[int, int]:
    value = 0
    for offset in range(start, start + 8):
        byte = page[offset]
        if byte < _MORE:
            return value << 7 | byte, offset + 1
        value = value << 7 | byte - _MORE
    return value << 8 | page[start + 8], start + 9


def _number(data: bytes, offset: int) -> int:
    return int.from_bytes(data[offset : offset + 4])


def _require(holds: bool, number: int) -> None:  # noqa: FBT001 - like `assert`
    if not holds:
        raise _damaged(number)


def _damaged(number: int) -> DatabaseCorrupt:
    return DatabaseCorrupt(f"page {number} is malformed, or disagrees with the pages that refer to it")
