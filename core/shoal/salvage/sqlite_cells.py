"""Takes apart one page of a SQLite b-tree, and decodes its records. This module does no I/O.

The format is described in sections 1.6 and 2.1 of https://www.sqlite.org/fileformat2.html. shoal's files have no
reserved bytes in their pages, and their text is UTF-8.

A page has a header, then a two-byte pointer to each *cell*, then unused space, and the cells at its end. Between the
cells lie *freeblocks*, which form a linked list, and *fragments* of up to three bytes, which the header only counts. A
cell has, in this order:

- the number of a child page, if its own page is an inner one;
- the size of its payload, except on the inner pages of a table, which have no payloads;
- a rowid, if it belongs to a table;
- as much of the payload as stays on the page, and the number of the first overflow page if there is more.

The payload is a *record*: a header with one *serial type* for each column, and then the values. Serial type 0 is NULL,
1 to 6 are integers, 7 is a float, and 8 and 9 are the constants 0 and 1. From 12 on, even types are blobs and odd ones
are texts, of `(type - 12) // 2` bytes. Many records have the same header, so `Shape` caches a `_Plan` for each.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

INDEX_INNER, TABLE_INNER, INDEX_LEAF, TABLE_LEAF = 2, 5, 10, 13
NULL, INTEGER, REAL, TEXT, BLOB = 1, 2, 4, 8, 16
"""SQLite's storage classes, as bits of a mask."""

FILE_HEADER_BYTES: Final = 100
_MOST_PLANS: Final = 4096
_PAGE_HEADER = struct.Struct(">BHHHB")
_NUMBERS: Final = {1: "b", 2: "h", 3: "3s", 4: "i", 5: "6s", 6: "q", 7: "d"}
_CONSTANTS: Final = {0: None, 8: 0, 9: 1}

Values = tuple[Any, ...]


class Cell(NamedTuple):
    """A cell that occupies the bytes from `start` to `end` of its page.

    `local` is the part of the payload that is on the page. The rest of its `size` bytes begins on page `overflow`.
    """

    start: int
    end: int
    child: int
    rowid: int
    size: int
    local: bytes
    overflow: int


class Page(NamedTuple):
    """The cells that a page lists, with None for each that lies outside the page.

    `sound` says that cells and free space add up to the page, so that the list omits no cell.
    """

    cells: list[Cell | None]
    right_child: int
    content_start: int
    sound: bool


def _varint(data: bytes, at: int) -> tuple[int, int]:
    """Return the unsigned number at `at` and the offset after it. Raises IndexError at the end of `data`."""
    value = 0
    for place in range(at, at + 8):
        byte = data[place]
        value = value << 7 | byte & 0x7F
        if byte < 0x80:
            return value, place + 1
    return value << 8 | data[at + 8], at + 9


def cell_at(data: bytes, start: int, kind: int) -> Cell | None:
    """Return the cell at offset `start` of a page of type `kind`, or None if it does not end within the page."""
    at = start
    child = 0
    rowid = 0
    size = 0
    usable = len(data)
    try:
        # The two lower types are those of inner pages.
        if kind < INDEX_LEAF:
            child = int.from_bytes(data[at : at + 4])
            at = at + 4
        if kind != TABLE_INNER:
            size, at = _varint(data, at)
        # The page types of tables are the odd ones. A rowid is a signed number of 64 bits.
        if kind & 1:
            rowid, at = _varint(data, at)
            rowid -= rowid >> 63 << 64
    except IndexError:
        return None
    # The file format prescribes these formulas for how much of a payload stays on the page.
    most = usable - 35 if kind == TABLE_LEAF else (usable - 12) * 64 // 255 - 23
    if size <= most:
        end = max(at + size, start + 4)
        return Cell(start, end, child, rowid, size, data[at : at + size], 0) if end <= usable else None
    least = (usable - 12) * 32 // 255 - 23
    kept = least + (size - least) % (usable - 4)
    end = at + (kept if kept <= most else least)
    if end + 4 > usable:
        return None
    return Cell(start, end + 4, child, rowid, size, data[at:end], int.from_bytes(data[end : end + 4]))


def parse_page(data: bytes, kind: int, header_at: int = 0) -> Page:
    """Read `data` as a page of type `kind`, whatever type its header states."""
    _, freeblock, count, content_start, fragments = _PAGE_HEADER.unpack_from(data, header_at)
    pointers_at = header_at + (12 if kind < INDEX_LEAF else 8)
    # A damaged count is limited to what can fit: a cell takes at least four bytes, and its pointer two.
    count = min(count, (len(data) - pointers_at) // 6)
    # Two bytes cannot hold 65536, so the format writes it as 0.
    content_start = content_start or 65536
    cells = [
        cell_at(data, pointer, kind) if pointer >= pointers_at else None
        for pointer in struct.unpack_from(f">{count}H", data, pointers_at)
    ]
    extents = sorted([cell[:2] for cell in cells if cell] + list(_freeblocks(data, freeblock)))
    at = content_start
    unused = 0
    sound = None not in cells and content_start >= pointers_at + 2 * count
    for start, end in [*extents, (len(data), len(data))]:
        sound = sound and start >= at
        unused += start - at
        at = end
    right_child = int.from_bytes(data[header_at + 8 : header_at + 12]) if kind < INDEX_LEAF else 0
    return Page(cells, right_child, content_start, sound and unused == fragments)


def _freeblocks(data: bytes, at: int) -> Iterator[tuple[int, int]]:
    while 0 < at <= len(data) - 4:
        following, size = struct.unpack_from(">HH", data, at)
        yield at, at + size
        if following <= at:
            return
        at = following


class _Plan(NamedTuple):
    """How to decode the records that have one particular header.

    `body` unpacks a whole record, and `formats` has its parts. The other fields list the columns that need more work:
    constants, which take no bytes, integers of 3 or 6 bytes, for which `struct` has no format, and texts.
    """

    body: struct.Struct
    formats: list[str]
    constants: list[tuple[int, int | None]]
    odd_integers: list[int]
    texts: list[int]


class Shape:
    """The records of one b-tree.

    - `classes` has the mask of the storage classes that each column allows.
    - Rows that are older than a column lack it, but have at least `least_columns`.
    - `key_columns` is the number of leading columns that order an index, and 0 for a table with rowids.
    - `has_alias` says that the first column is the rowid, for which the record stores NULL.
    """

    def __init__(
        self, classes: Sequence[int], least_columns: int, key_columns: int, *, has_alias: bool
    ) -> None:
        self._classes = classes
        self._least_columns = least_columns
        self._has_alias = has_alias
        self._cached_plan = lru_cache(_MOST_PLANS)(self._make_plan)
        self.key_columns = key_columns
        self.inner, self.leaf = (INDEX_INNER, INDEX_LEAF) if key_columns else (TABLE_INNER, TABLE_LEAF)

    def fits(self, cell: Cell) -> bool:
        """Whether the header of the cell's record has this shape, and accounts for the size of the payload."""
        return self._plan_of(cell) is not None

    def decode(self, cell: Cell, payload: bytes) -> Values | None:
        """Return the values of a record, or None if it does not fit. A partial payload gives the leading values."""
        plan = self._plan_of(cell)
        if plan is None:
            return None
        whole = len(payload) == cell.size
        values = list(plan.body.unpack(payload)) if whole else _leading(plan, payload)
        count = len(values)
        values += [None] * (len(self._classes) - count)
        for column, constant in plan.constants:
            values[column] = constant
        try:
            for column in plan.odd_integers:
                if column < count:
                    values[column] = int.from_bytes(values[column], signed=True)
            for column in plan.texts:
                if column < count:
                    values[column] = values[column].decode()
        except UnicodeDecodeError:
            return None
        if self._has_alias:
            values[0] = cell.rowid
        return tuple(values if whole else values[:count])

    def _plan_of(self, cell: Cell) -> _Plan | None:
        # No table of shoal has enough columns for a header of 128 bytes, so its length takes one byte.
        header = cell.local[: cell.local[0]] if cell.local else b""
        plan = self._cached_plan(header)
        return plan if plan and plan.body.size == cell.size else None

    def _make_plan(self, header: bytes) -> _Plan | None:
        formats = [f"{len(header)}x"]
        constants = []
        odd_integers = []
        texts = []
        at = 1
        for column, allowed in enumerate(self._classes):
            if at == len(header) and column >= self._least_columns:
                break
            try:
                serial, at = _varint(header, at)
            except IndexError:
                return None
            if not _class_of(serial) & allowed:
                return None
            if serial in _CONSTANTS:
                constants.append((column, _CONSTANTS[serial]))
            elif serial in (3, 5):
                odd_integers.append(column)
            elif _class_of(serial) == TEXT:
                texts.append(column)
            formats.append(_NUMBERS.get(serial) or f"{max(serial - 12, 0) // 2}s")
        if at != len(header):
            return None
        return _Plan(struct.Struct(">" + "".join(formats)), formats, constants, odd_integers, texts)


def _class_of(serial: int) -> int:
    """Return the storage class of a serial type, or 0 for a reserved type and for a value that SQLite cannot store."""
    if serial >= 12:
        return 0 if serial >> 32 else TEXT if serial & 1 else BLOB
    return {0: NULL, 7: REAL, 10: 0, 11: 0}.get(serial, INTEGER)


def _leading(plan: _Plan, payload: bytes) -> list[Any]:
    formats = plan.formats
    while struct.calcsize(">" + "".join(formats)) > len(payload):
        formats = formats[:-1]
    return list(struct.unpack_from(">" + "".join(formats), payload))


def unlisted_cells(data: bytes, page: Page, shape: Shape) -> Iterator[Cell]:
    """Search a leaf whose header or cell pointers are damaged for the cells that it no longer lists."""
    listed = {cell.start: cell.end for cell in page.cells if cell and shape.fits(cell)}
    # The space before the content has remnants of rows that were moved or deleted.
    at = min([page.content_start, *listed]) if page.content_start < len(data) else 0
    # So have the free blocks. Their list is believed where it contradicts no cell.
    skipped = listed | {
        start: end
        for start, end in _freeblocks(data, _PAGE_HEADER.unpack_from(data)[1])
        if start < end <= len(data)
        and not any(start < last and first < end for first, last in listed.items())
    }
    # If every pointer is good, only their number can be too low, and the other pointers still follow them.
    pointed = None
    if 0 < len(listed) == len(page.cells):
        # The pointers lie between the leaf's header of 8 bytes and its first cell.
        pointed = set(struct.unpack_from(f">{max(min(listed) - 8, 0) // 2}H", data, 8))
    while at < len(data):
        if at in skipped:
            at = skipped[at]
        elif data[at] and (cell := cell_at(data, at, shape.leaf)) and shape.fits(cell):
            if pointed is None or at in pointed:
                yield cell
            at = cell.end
        else:
            at += 1
