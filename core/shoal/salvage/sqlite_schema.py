"""Works out from shoal's migrations what a database file looks like, so that its schema page is not needed."""

# SQLite keeps each table and index in a b-tree, and only the schema page says where the root of each tree is. This
# module runs the migrations on an empty database in memory, the *model*, and looks up the roots and columns there.
#
# A `Shape` describes the records of one tree. Its arguments are:
# - A bit mask for each column, with the storage classes that the column allows.
# - The fewest columns that a record may have, because old rows lack those that later migrations have added.
# - The number of leading columns that order the tree, or 0 for a table with rowids.
# - `has_alias`, which says that the first column is an INTEGER PRIMARY KEY. A record stores NULL in its place.

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing
from functools import cache
from typing import Final, NamedTuple

import apsw

from shoal.salvage.sqlite_cells import BLOB, INTEGER, NULL, REAL, TEXT, Shape

_CLASSES: Final = {"INTEGER": INTEGER, "TEXT": TEXT, "BLOB": BLOB, "": INTEGER | REAL | TEXT | BLOB}
_TREES: Final = "SELECT name, type, tbl_name, rootpage FROM sqlite_schema ORDER BY rowid"
_STORED_COLUMNS: Final = "SELECT cid, key FROM pragma_index_xinfo(?)"


class Tree(NamedTuple):
    """A table or an index, which the migration with the number `since` creates."""

    shape: Shape
    since: int


class Layout(NamedTuple):
    """The root pages that a file has if it was made in one particular way. Other roots depend on its content."""

    auto_vacuum: bool
    roots: Mapping[str, int]


def schema_shape() -> Shape:
    """Return the shape of the table `sqlite_schema`: type, name, table, root page and SQL."""
    return Shape([TEXT, TEXT, TEXT, INTEGER, TEXT | NULL], 5, 0, has_alias=False)


@cache
def trees_of(migrations: tuple[str, ...]) -> Mapping[str, Tree]:
    """Return the tables and indexes that exist after all `migrations`, by name."""
    # For each tree, this has the migration that created it, and the number of columns that it had then.
    first: dict[str, tuple[int, int]] = {}
    with closing(apsw.Connection(":memory:")) as model:
        for number, script in enumerate(migrations, start=1):
            model.execute(script)
            for name, *_ in model.execute(_TREES).fetchall():
                first.setdefault(str(name), (number, len(_columns(model, str(name)))))
        return {
            str(name): Tree(_shape(model, str(name), str(table), first[str(name)][1]), first[str(name)][0])
            for name, _, table, _ in model.execute(_TREES).fetchall()
        }


def _columns(model: apsw.Connection, table: str) -> list[tuple[str, int, int]]:
    query = 'SELECT type, "notnull", pk FROM pragma_table_info(?)'
    return [(kind, required, key) for kind, required, key in model.execute(query, (table,))]


def _shape(model: apsw.Connection, name: str, table: str, first_columns: int) -> Shape:
    columns = _columns(model, table)
    classes = [_CLASSES[kind] | (0 if required or key else NULL) for kind, required, key in columns]
    # This lists the stored columns of an index or of a table without rowids. The rowid has the number -1.
    stored: list[tuple[int, int]] = list(model.execute(_STORED_COLUMNS, (name,)))
    if not stored:
        # This is a table with rowids. Each column is its type, its NOT NULL flag and its place in the primary key.
        has_alias = columns[0][0] == "INTEGER" and columns[0][2] == 1
        return Shape([NULL, *classes[1:]] if has_alias else classes, first_columns, 0, has_alias=has_alias)
    classes = [INTEGER if column == -1 else classes[column] for column, _ in stored]
    # A table without rowids is ordered by its primary key, and an index by all its columns.
    if name == table:
        return Shape(classes, first_columns, sum(key for _, key in stored), has_alias=False)
    return Shape(classes, len(classes), len(classes), has_alias=False)


@cache
def layouts_of(migrations: tuple[str, ...], page_bytes: int) -> list[Layout]:
    """Return the layouts of files that were created or compacted at any schema version, the most common first."""
    # Each way says whether the file has auto-vacuum, how many migrations it had when it was created or compacted, and
    # whether it was compacted.
    ways = [(True, len(migrations), False)]
    ways += [(True, count, True) for count in range(len(migrations), 0, -1)]
    ways += [(False, count, copied) for copied in (False, True) for count in range(1, len(migrations) + 1)]
    layouts: list[Layout] = []
    for auto_vacuum, count, copied in ways:
        with closing(apsw.Connection(":memory:")) as model:
            model.execute(f"PRAGMA page_size={page_bytes}; PRAGMA auto_vacuum={2 * auto_vacuum}")
            model.execute(";".join(migrations[:count]))
            if copied:
                model.execute("VACUUM")
            if auto_vacuum:  # which keeps all roots at the start of the file, also those of later migrations
                model.execute(";".join(migrations[count:]))
            layout = Layout(auto_vacuum, {name: root for name, _, _, root in model.execute(_TREES)})
        if layout not in layouts:
            layouts.append(layout)
    return layouts
