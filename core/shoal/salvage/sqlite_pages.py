"""Reads the rows of a damaged SQLite file without SQLite, and says where rows may be missing.

No content of a file makes this reader raise, loop, or hold more than one row and a few bytes for each page. It finds
damage to the structure. It cannot see a changed byte inside a value, or an outdated page whose keys are plausible:
the caller must check rows against their hashes, and tables against their indexes.

A *tree* is a table or an index, and its *shape* is the types that its columns allow. A file is read in three stages:

1. Opening finds the root page of each tree. The file's schema may be damaged, so it is compared with the *layouts*: the
   root pages that shoal's migrations are known to produce.
2. `walk` descends from a root. Each page gets from its parent the range in which its keys must lie. Where a page or a
   row is unusable, the walk yields a `Gap` with the range of keys that may be missing, and continues.
3. `strays` reads the pages that no walk has reached, and assigns their rows to the trees whose shapes fit best.

In a file with auto-vacuum, SQLite's *pointer map* gives the use and the parent of each page. It serves as a second
opinion on which pages are roots or free, and on the tree that a stray page belongs to.
"""

# These words recur below:
# - A *cell* is one item on a page: a row, a pointer to a child page, or in an index both. `cell.local` is the part of
#   its payload that lies on the page. The rest of its `size` bytes are in a chain of *overflow* pages.
# - `page.cells` has None for each listed cell that lies outside the page.
# - A page is *sound* if its cells and its free space add up. Otherwise it may hold *unlisted* cells, which its list of
#   cells has lost.
# - `shape.inner` and `shape.leaf` are the two types of a tree's pages. The first byte of a page's header has its type.
# - `shape.key_columns` counts the leading columns that order an index. It is 0 for a table that is ordered by rowid.
# - A value is *stated* if the file says so, which damage may have made untrue.

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import Enum
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

import msgspec

from shoal.salvage.digests import checked_meta
from shoal.salvage.sources import Opener, RawFile, open_source
from shoal.salvage.sqlite_cells import (
    FILE_HEADER_BYTES,
    INDEX_INNER,
    INDEX_LEAF,
    TABLE_INNER,
    TABLE_LEAF,
    Cell,
    Page,
    Shape,
    Values,
    parse_page,
    unlisted_cells,
)
from shoal.salvage.sqlite_pager import CHILD_PAGE, FREE_PAGE, ROOT_PAGE, Pager
from shoal.salvage.sqlite_schema import Layout, layouts_of, schema_shape, trees_of
from shoal.salvage.sqlite_wal import Wal, read_wal

_MOST_LEVELS: Final = 20
"""SQLite does not read deeper trees either."""
_FIRST_MAPPED_PAGE: Final = 3
"""In a file with a pointer map, page 2 is that map, and this page is always the root of a tree."""
_KINDS: Final = (INDEX_INNER, TABLE_INNER, INDEX_LEAF, TABLE_LEAF)
_KINDS_WITH_ROWS: Final = (INDEX_INNER, INDEX_LEAF, TABLE_LEAF)
_RANKS: Final = {type(None): 0, int: 1, float: 1, str: 2, bytes: 3}
"""The order in which SQLite sorts values of different types."""


class Origin(Enum):
    """How a row was found. Only a row from the tree is known to belong to the table."""

    TREE = "tree"
    """It was reached from the root, and its key is in order."""
    DOUBTFUL = "doubtful"
    """Its page was reached, but does not list it, or its key is out of order."""
    ORPHAN = "orphan"
    """No root leads to its page, and the page is not known to be free."""
    FREE = "free"
    """Its page is free, so the row was moved, changed or deleted since."""


class Found(msgspec.Struct, frozen=True, gc=False):
    """A row whose values have the declared types. `trees` names the tables or indexes that it can belong to.

    The values of a table are those of `SELECT *`. Those of an index are its columns, and then the row's key.
    """

    values: Values
    page: int
    origin: Origin
    trees: tuple[str, ...]


class Gap(msgspec.Struct, frozen=True):
    """A place where rows may be missing: those with keys above `after`, up to and including `before`.

    None means that there is no bound, and the bounds are keys from the same file, which damage can have changed too.
    `partial` has the leading values of a single broken row, if known.
    """

    tree: str
    page: int
    after: Values | None
    before: Values | None
    reason: str
    partial: Values = ()


class _Walk(msgspec.Struct):
    """The state of one pass. `overflow_budget` limits the work if many damaged cells lead into one long chain."""

    trees: tuple[str, ...]
    shape: Shape
    seen: bytearray
    overflow_budget: int
    skip_through: int | None = None
    """The pass leaves out the branches of a table that have no rowid above this one."""


class SqliteFile:
    """A database that was made by `migrations`, in the state that `wal` describes.

    - `trees` names the tables and indexes that the file has, or may have.
    - `schema` is the number of migrations that the header states, or None if the header or that number is damaged.
    - `problems` describes damage to the file as a whole. `walk` reports the damage to each tree.
    - `hides_commits` says that the write-ahead log has later commits, which are lost to damage.
    """

    def __init__(self, file: RawFile, log: RawFile, wal: Wal, migrations: tuple[str, ...]) -> None:
        self._pager = pager = Pager(file, log, wal)
        self._known = trees_of(migrations)
        self._reached = bytearray(pager.page_count + 1)
        self._walked: set[str] = set()
        # `_free` flags the pages on SQLite's freelist, and `_knows_free` says that all of that list could be read. They
        # get their real values at the end, so no page counts as free while the schema is read.
        self._free = bytearray(pager.page_count + 1)
        self._knows_free = False
        self._auto_vacuum = False
        self.page_count = pager.page_count
        self.hides_commits = wal.hides_commits
        self.problems: list[str] = []
        if not pager.has_header:
            self.problems.append(
                "the file's header is destroyed" if file.size else "the file is missing or empty"
            )
        if pager.stated_pages > pager.page_count or file.size % pager.page_bytes:
            self.problems.append("the file is shorter than its header says")
        if wal.hides_commits:
            self.problems.append("damage to the write-ahead log hides its last commits")
        self.schema: int | None = None
        self._roots = self._find_roots(migrations)
        self._free, self._knows_free = pager.freelist()
        self.trees = tuple(self._roots)

    @property
    def pages_read(self) -> int:
        """How many pages have been read so far. Reading every tree once takes about `page_count`."""
        return self._pager.pages_read

    def walk(self, tree: str) -> Iterator[Found | Gap]:
        """Yield the rows of a table or index, and the gaps between them. Rows from the tree come in key order.

        A tree that the file does not have yet is empty. Raises KeyError if the migrations do not create `tree`.
        """
        walk = self._start((tree,), self._known[tree].shape)
        root = self._roots.get(tree)
        if root == 0:
            yield Gap(tree, 0, None, None, "its root page is unknown")
        elif root:
            yield from self._descend(walk, root, None, None, 1)
        self._walked.add(tree)

    def rowids_after(self, table: str, rowid: int) -> Iterator[int]:
        """Yield the higher rowids of a table whose first column is its rowid. This reads only the table's end."""
        walk = self._start((table,), self._known[table].shape)
        walk.skip_through = rowid
        for item in self._descend(walk, self._roots.get(table, 0), None, None, 1):
            if isinstance(item, Found) and item.values[0] > rowid:
                yield item.values[0]

    def strays(self) -> Iterator[Found]:
        """Yield the rows on all pages that no root leads to, in the order of the file."""
        for tree in self.trees:
            if tree not in self._walked:
                for _ in self.walk(tree):
                    pass
        walk = self._start((), schema_shape())
        # The places of the pointer map are read too, because it may be only a guess that the file has one. A real page
        # of that map yields no rows: it has no type of a page with rows, or lists no cells.
        for number in range(2, self.page_count + 1):
            if self._reached[number]:
                continue
            data = self._pager.page(number)
            if data is not None and (kind := _stray_kind(data)) in _KINDS_WITH_ROWS:
                yield from self._stray_rows(walk, number, data, kind)

    def other_versions(self, table: str) -> Iterator[Values]:
        """Yield what looks like rows of a table in older and newer states, such as those after damage to the log."""
        shape = self._known[table].shape
        for data in self._pager.other_versions():
            for cell in parse_page(data, shape.leaf).cells if data[0] == shape.leaf else ():
                if cell and len(cell.local) == cell.size and (values := shape.decode(cell, cell.local)):
                    yield values

    # -- the schema ------------------------------------------------------------------------------

    def _find_roots(self, migrations: tuple[str, ...]) -> dict[str, int]:
        """Return the root page of each tree, or 0 where it is unknown. Sets `schema`."""
        items = list(self._descend(self._start(("sqlite_schema",), schema_shape()), 1, None, None, 1))
        rows = [item.values for item in items if isinstance(item, Found)]
        stated = {name: root for _, name, _, root, _ in rows if name in self._known}
        layout = self._best_layout(layouts_of(migrations, self._pager.page_bytes), stated)
        self._auto_vacuum = layout.auto_vacuum
        version = self._pager.user_version
        # `version` is the header's number of migrations, and `tree.since` is the migration that creates a tree.
        expected = {name for name, tree in self._known.items() if tree.since <= version}
        is_schema_whole = len(rows) == len(items) > 0
        # Believe the header's number of migrations unless the schema has a later tree, or is whole but has too few.
        if version and expected >= stated.keys() and (not is_schema_whole or len(rows) >= len(expected)):
            self.schema = version
        differing = sum(layout.roots.get(name, root) != root for name, root in stated.items())
        # A few roots that differ from the usual layout are damage. More than a quarter mean another layout.
        predicted = layout.roots if 4 * differing <= len(stated) else {}
        roots = {}
        # The pointer map can rule a tree out below, so it is believed only if its one predictable entry is right.
        trusts_map = self._use_of(_FIRST_MAPPED_PAGE)[0] == ROOT_PAGE
        for name in self._known:
            root = predicted.get(name) or stated.get(name, 0)
            use = self._use_of(root)[0] if trusts_map else 0
            # Neither the header, nor the pointer map, nor a fully understood schema rules this tree out.
            may_exist = self.schema is None and not use and not (is_schema_whole and len(rows) == len(stated))
            if name in stated or use == ROOT_PAGE or may_exist or (self.schema and name in expected):
                roots[name] = root
        if self._pager.has_header and (roots != stated or not is_schema_whole or self.schema is None):
            self.problems.append("the file's schema is damaged")
        return roots

    def _best_layout(self, layouts: Sequence[Layout], stated: Mapping[str, int]) -> Layout:
        """Return the layout that agrees best with what is left of the schema, and with the rows below its roots."""

        def agreement(layout: Layout) -> int:
            return sum(
                1 if stated[name] == root else -1 for name, root in layout.roots.items() if name in stated
            )

        def evidence(layout: Layout) -> int:
            map_agrees = (self._pager.map_entry(_FIRST_MAPPED_PAGE)[0] == ROOT_PAGE) == layout.auto_vacuum
            return map_agrees + sum(self._evidence(name, root) for name, root in layout.roots.items())

        most = max(map(agreement, layouts))
        best = [layout for layout in layouts if agreement(layout) == most]
        return best[0] if len(best) == 1 else max(best, key=evidence)

    def _evidence(self, tree: str, number: int) -> int:
        """Return 1 if page `number` looks like the root of `tree`, -1 if it cannot be that, and 0 if in doubt."""
        shape = self._known[tree].shape
        for _ in range(_MOST_LEVELS):
            data = self._pager.page(number)
            if data is None or data[0] not in _KINDS:
                break
            if data[0] not in (shape.inner, shape.leaf):
                return -1
            page = parse_page(data, data[0])
            if data[0] != TABLE_INNER:
                return -1 if _is_foreign(page, shape) else 1
            # A table's inner page has no rows to compare with the shape, so descend towards a leaf.
            number = page.right_child
        return 0

    def _use_of(self, number: int) -> tuple[int, int]:
        # The pointer map gives a page's use, such as ROOT_PAGE, and its parent. The use 0 means that it is unknown.
        return self._pager.map_entry(number) if self._auto_vacuum else (0, 0)

    def _is_free(self, number: int) -> bool:
        """Whether the freelist and the pointer map, as far as they can be read, agree that a page is free."""
        # A page is cut off if the last commit has shortened the database so that it ends before that page.
        if self._pager.is_cut_off(number):
            return True
        if self._free[number]:
            use = self._use_of(number)[0]
            return use == FREE_PAGE or (not use and self._knows_free)
        return not self._knows_free and self._use_of(number)[0] == FREE_PAGE

    # -- walking a tree --------------------------------------------------------------------------

    def _start(self, trees: tuple[str, ...], shape: Shape) -> _Walk:
        return _Walk(trees, shape, bytearray(self.page_count + 1), 4 * self.page_count)

    def _descend(
        self, walk: _Walk, number: int, after: Values | None, before: Values | None, level: int
    ) -> Iterator[Found | Gap]:
        """Yield the rows and gaps in and below page `number`, whose keys must lie between `after` and `before`."""
        if walk.skip_through is not None and before is not None and before[0] <= walk.skip_through:
            return
        # This gap also carries the page's number and range of keys to the methods that read an intact page.
        gap = Gap(walk.trees[0], number, after, before, "the page cannot be read")
        data = self._pager.page(number)
        if data is None:
            yield gap
            return
        header_at = FILE_HEADER_BYTES if number == 1 else 0
        kind, page = _interpret(data, walk.shape, header_at)
        # A page that its parent still lists cannot be free, unless that parent is outdated.
        free = self._free[number] and self._is_free(number)
        misplaced = walk.seen[number] or level > _MOST_LEVELS or (number == 1 and level > 1)
        if page is None or misplaced or (level > 1 and (free or self._use_of(number)[0] == ROOT_PAGE)):
            yield msgspec.structs.replace(gap, reason="the page does not belong to this tree")
            return
        walk.seen[number] = self._reached[number] = 1
        damaged = not page.sound or kind != data[header_at] or (level > 1 and not page.cells)
        if damaged:
            yield msgspec.structs.replace(gap, reason="the page is damaged")
        if kind == walk.shape.leaf:
            yield from self._leaf(walk, page, gap)
            if not page.sound:
                yield from self._unlisted(walk, number, data, page, Origin.DOUBTFUL)
        else:
            yield from self._inner(walk, page, gap, level)

    def _leaf(self, walk: _Walk, page: Page, gap: Gap) -> Iterator[Found | Gap]:
        keys = _keys_in_order(walk.shape, page, gap, self._keys(walk, page))
        after = gap.after
        for place, (cell, key) in enumerate(zip(page.cells, keys, strict=True)):
            if cell is not None:
                yield from self._row(walk, cell, gap, after, keys, place)
            after = key or after

    def _inner(self, walk: _Walk, page: Page, gap: Gap, level: int) -> Iterator[Found | Gap]:
        keys = self._keys(walk, page)
        if not page.sound:
            # A cell that leads to no page may be noise. Its key would cast doubt on the intact rows of its neighbours.
            keys = [
                key if cell and 1 < cell.child <= self.page_count else None
                for cell, key in zip(page.cells, keys, strict=True)
            ]
        keys = _keys_in_order(walk.shape, page, gap, keys)
        after = gap.after
        for place, (cell, key) in enumerate(zip(page.cells, keys, strict=True)):
            if cell is None:
                continue
            # A cell's key is the upper bound of its child. If that key is unusable, the next usable one stands in.
            before = key or next(filter(None, keys[place:]), gap.before)
            yield from self._descend(walk, cell.child, after, before, level + 1)
            if walk.shape.key_columns:  # the inner cells of an index are entries themselves
                yield from self._row(walk, cell, gap, after, keys, place)
            after = key or after
        yield from self._descend(walk, page.right_child, after, gap.before, level + 1)

    def _keys(self, walk: _Walk, page: Page) -> list[Values | None]:
        count = walk.shape.key_columns
        if not count:
            return [cell and (cell.rowid,) for cell in page.cells]
        keys: list[Values | None] = []
        for cell in page.cells:
            values = cell and walk.shape.decode(cell, cell.local)
            # The overflow pages are read only if the key continues there.
            if cell and values is not None and len(values) < count:
                values = self._values(walk, cell)[0]
            keys.append(values[:count] if values and len(values) >= count else None)
        return keys

    def _row(
        self, walk: _Walk, cell: Cell, gap: Gap, after: Values | None, keys: list[Values | None], place: int
    ) -> list[Found | Gap]:
        """Return the row of a cell, after a gap if the row is broken or its key is not in order."""
        values, whole = self._values(walk, cell)
        key = keys[place]
        if whole and key:
            return [Found(values, gap.page, Origin.TREE, walk.trees)]
        before = next(filter(None, keys[place + 1 :]), gap.before)
        if whole:
            doubtful = Found(values, gap.page, Origin.DOUBTFUL, walk.trees)
            return [Gap(gap.tree, gap.page, after, before, "a key is out of order"), doubtful]
        return [Gap(gap.tree, gap.page, after, before, "a row is damaged", (values or key) if key else ())]

    def _values(self, walk: _Walk, cell: Cell) -> tuple[Values, bool]:
        """Return the values of a cell as far as they can be read, and whether those are all."""
        payload = cell.local
        if len(payload) < cell.size and walk.shape.fits(cell):
            payload = self._with_overflow(walk, cell)
        values = walk.shape.decode(cell, payload)
        return values or (), values is not None and len(payload) == cell.size

    def _with_overflow(self, walk: _Walk, cell: Cell) -> bytes:
        """Return the whole payload of a cell, or only its local part if the chain of overflow pages is broken."""
        parts = [cell.local]
        missing = cell.size - len(cell.local)
        number = cell.overflow
        chain: set[int] = set()
        while missing > 0:
            walk.overflow_budget -= 1
            data = None if number in chain or walk.overflow_budget < 0 else self._pager.page(number)
            if data is None:
                return cell.local
            chain.add(number)
            # An overflow page begins with the number of the next one, in four bytes.
            parts.append(data[4 : 4 + missing])
            missing -= len(data) - 4
            number = int.from_bytes(data[:4])
        return b"".join(parts)

    def _unlisted(self, walk: _Walk, number: int, data: bytes, page: Page, origin: Origin) -> Iterator[Found]:
        for cell in unlisted_cells(data, page, walk.shape):
            values, whole = self._values(walk, cell)
            if whole:
                yield Found(values, number, origin, walk.trees)

    # -- pages outside the trees -----------------------------------------------------------------

    def _stray_rows(self, walk: _Walk, number: int, data: bytes, kind: int) -> Iterator[Found]:
        page = parse_page(data, kind)
        cells = [cell for cell in page.cells if cell]
        fitting = {
            name: sum(map(tree.shape.fits, cells))
            for name, tree in self._known.items()
            if kind in (tree.shape.inner, tree.shape.leaf)
        }
        most = max(fitting.values(), default=0)
        if not most:
            return
        trees = tuple(name for name, count in fitting.items() if count == most)
        root = self._root_above(number)
        walk.trees = tuple(name for name in trees if self._roots.get(name) == root) or trees
        walk.shape = self._known[walk.trees[0]].shape
        origin = Origin.FREE if self._is_free(number) else Origin.ORPHAN
        for cell in cells:
            values, whole = self._values(walk, cell)
            if whole:
                yield Found(values, number, origin, walk.trees)
        if not page.sound and kind == walk.shape.leaf and origin is Origin.ORPHAN:
            yield from self._unlisted(walk, number, data, page, origin)

    def _root_above(self, number: int) -> int:
        """Return the highest ancestor of a page that the pointer map knows."""
        for _ in range(_MOST_LEVELS):
            use, parent = self._use_of(number)
            if use != CHILD_PAGE:
                break
            number = parent
        return number


def _stray_kind(data: bytes) -> int:
    """Return the stated type of a page, unless the page is sound only with a type that differs in one bit."""
    stated = data[0]
    for kind in _KINDS_WITH_ROWS:
        if (kind ^ stated).bit_count() == 1 and parse_page(data, kind).sound:
            return stated if stated in _KINDS and parse_page(data, stated).sound else kind
    return stated


def _is_foreign(page: Page, shape: Shape) -> bool:
    return bool(page.cells) and not any(cell and shape.fits(cell) for cell in page.cells)


def _interpret(data: bytes, shape: Shape, header_at: int) -> tuple[int, Page | None]:
    """Return the type that a page has in a tree of `shape`, and its cells, or None if it is a page of another tree.

    One bit turns a leaf into an inner page, so the stated type counts only if the rest of the page agrees.
    """
    stated = data[header_at]
    if stated in _KINDS and stated not in (shape.inner, shape.leaf):
        return stated, None
    pages = {}
    for kind in (shape.inner, shape.leaf) if stated == shape.inner else (shape.leaf, shape.inner):
        page = pages[kind] = parse_page(data, kind, header_at)
        if page.sound:
            # A single row that does not fit is more likely damaged than from another tree.
            foreign = kind != TABLE_INNER and len(page.cells) > 1 and _is_foreign(page, shape)
            return kind, None if foreign else page
    kind = shape.inner if stated == shape.inner else shape.leaf
    return kind, pages[kind]


def _sortable(key: Values) -> tuple[tuple[int, Any], ...]:
    return tuple((_RANKS[type(value)], value) for value in key)


def _keys_in_order(shape: Shape, page: Page, bounds: Gap, keys: list[Values | None]) -> list[Values | None]:
    """Keep the longest ascending sequence of the keys that lie within `bounds`, and replace the others by None."""
    after = bounds.after
    before = bounds.before
    # An inner cell of a table repeats the last key on its left, whereas that of an index has a key of its own.
    inclusive = not shape.key_columns
    try:
        # This is the shortcut for an intact page, whose keys all ascend within the bounds.
        run: list[Any] = keys if after is None else [after, *keys]
        if page.sound and all(left < right for left, right in pairwise(run)):
            last = run[-1] if keys else None
            if before is None or last is None or last < before or (inclusive and last == before):
                return keys
    except TypeError:
        pass  # A key is missing, or the keys have different types, which Python does not compare.
    # This is patience sorting. Of the ascending sequences with n + 1 keys so far, the one that ends lowest ends with
    # the key `tails[n]`, at the place `ends[n]`. `previous` leads from each place to the one before it in its sequence.
    tails: list[Any] = []
    ends: list[int] = []
    previous: dict[int, int] = {}
    for place, key in enumerate(keys):
        cell = page.cells[place]
        # On a page that is not sound, a cell whose payload does not fit the shape may be noise, and so may its key.
        if key is None or cell is None or (cell.size and not shape.fits(cell) and not page.sound):
            continue
        rank = _sortable(key)
        if after is not None and rank <= _sortable(after):
            continue
        if before is not None and rank >= _sortable(before) and not (inclusive and key == before):
            continue
        length = bisect_left(tails, rank)
        tails[length : length + 1] = [rank]
        ends[length : length + 1] = [place]
        previous[place] = ends[length - 1] if length else -1
    kept: list[Values | None] = [None] * len(keys)
    place = ends[-1] if ends else -1
    while place >= 0:
        kept[place], place = keys[place], previous[place]
    return kept


def _stated(database: SqliteFile, key: str) -> int:
    """Return a number from the table `meta`, or 0 if it cannot be read."""
    rows = [item.values for item in database.walk("meta") if isinstance(item, Found)]
    # `checked_meta` repairs a flipped bit by the table's digest. If it fails, the rows are taken as they are.
    value = (checked_meta(rows) or dict(rows)).get(key)
    return value if isinstance(value, int) else 0


def _is_newer(alone: SqliteFile, logged: SqliteFile) -> bool:
    """Whether a file is ahead of the state that its write-ahead log gives it."""
    # Both are the same file: `alone` ignores the log, and `logged` applies it.
    if _stated(alone, "applied_index") > _stated(logged, "applied_index") > 0:
        return True
    # The file's meta table may be lost or outdated, so its events count too. An event's rowid is its position. Damage
    # can raise single positions, so only two consecutive ones are proof.
    position = _stated(logged, "position")
    return position > 0 and any(b == a + 1 for a, b in pairwise(alone.rowids_after("event", position)))


@contextmanager
def open_database(
    path: Path, migrations: tuple[str, ...], *, opener: Opener = open_source
) -> Iterator[SqliteFile]:
    """Open one of shoal's databases in the state of its last usable commit. A missing file has only gaps."""
    with opener(path) as file, opener(path.with_name(path.name + "-wal")) as log:
        wal = read_wal(log)
        database = SqliteFile(file, log, wal, migrations)
        if wal.offsets:
            # If the end of the log is lost after a checkpoint copied it, the rest would put old pages over new ones.
            alone = SqliteFile(file, log, msgspec.structs.replace(wal, offsets={}, page_count=0), migrations)
            if _is_newer(alone, database):
                database = alone
        yield database
