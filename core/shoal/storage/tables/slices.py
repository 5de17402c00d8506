"""Reads a table or an index in key order, one slice at a time, and skips the parts that cannot be read."""

# A caller passes the empty key to `read_slice`, and then each returned key, until the result is None. Suppose that an
# index is sorted by (stream, version), and the page after the row (7, 120) is destroyed. `_skip` tries to read after
# (7, 121), (7, 122), (7, 124) and so on until a read works, and then bisects to find where the damage ends. The lost
# range is reported, and the scan resumes after it.

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from typing import Any, Final, NamedTuple

import apsw

Key = tuple[Any, ...]
"""Where a scan stands: after all rows whose key begins with these values. The empty key is the beginning."""

Report = Callable[[str, tuple[Key, Key | None] | None], None]
"""Receives what is wrong with a tree. For rows that cannot be read, it also gets the keys between which they lie."""

UNREADABLE: Final = (apsw.CorruptError, apsw.NotADBError, apsw.TooBigError, UnicodeDecodeError)
"""The errors of reading a damaged row. SQLite also reports a read that fails with EIO as corruption."""
_LARGEST: Final = 2**63 - 1
_RANKS: Final = {type(None): 0, int: 1, float: 1, str: 2, bytes: 3}
"""SQLite sorts values of different types in this order."""


class Scan(NamedTuple):
    """What to read, and what to do with each row.

    - `tree` is the table, with the index to use if any. SQL in the other fields calls it `e`.
    - `key` names the columns by which that tree is sorted. Together they are unique.
    - `check` receives the `columns` of a row. If the row was expensive, it returns how many more rows it counts as.
    - `only` is the condition of a partial index.
    - `ends` says that a row's key lies beyond the wanted range.
    """

    tree: Tree
    key: Sequence[str]
    columns: str
    check: Callable[[Sequence[Any]], int | None]
    joins: str = ""
    only: str = "1"
    ends: Callable[[Key], bool] | None = None


class Tree(NamedTuple):
    """One of SQLite's B-trees: the rows of `table`, or the index of it that `by` names."""

    table: str
    by: str = ""

    def named(self, alias: str) -> str:
        """Return the SQL that reads this tree, and no other, under the name `alias`."""
        return f"{self.table} {alias} " + (f"INDEXED BY {self.by}" if self.by else "NOT INDEXED")

    def __str__(self) -> str:
        is_table = not self.by or self.by.startswith("sqlite_")
        return f"table {self.table}" if is_table else f"index {self.by}"


def read_slice(connection: apsw.Connection, scan: Scan, after: Key, rows: int, report: Report) -> Key | None:
    """Check about `rows` rows that follow `after`. Returns the key to continue from, or None at the end.

    Damage to the tree is passed to `report`. The returned key always lies beyond `after`, so every scan ends.
    """
    width = len(scan.key)
    reached = after
    start = _order(after)
    try:
        with closing(connection.execute(*_select(scan, after))) as cursor:
            for row in cursor:
                # A row has the key's columns, then whether a search for that key finds it, and then `scan.columns`.
                key: Key = row[:width]
                can_be_found = row[width]
                if can_be_found and scan.ends is not None and scan.ends(key):
                    return None
                rows -= 1 + (scan.check(row[width + 1 :]) or 0)
                if not can_be_found:
                    report(f"the row at {_shown(scan, key)} is out of order, so a search misses it", None)
                    continue
                reached = key
                # A damaged tree can return keys out of order. Stopping at an earlier key could make the scan loop.
                if rows <= 0 and _order(key) > start:
                    return key
    except UNREADABLE as error:
        reached = max(reached, after, key=_order)
        resumed = _skip(connection, scan, reached)
        begin = f"after {_shown(scan, reached)}" if reached else "from the beginning"
        end = f"up to {_shown(scan, resumed)}" if resumed else "to the end"
        report(f"the rows {begin} {end} cannot be read: {error}", (reached, resumed))
        return resumed
    # The query covered only the rows that begin with `after[:-1]`. After (7, 120), for example, the scan continues from
    # (7,), which comes after all rows that begin with 7.
    return after[:-1] or None


def _select(scan: Scan, after: Key) -> tuple[str, Key]:
    """Return the query and its arguments for the rows that share all but the last value of `after`, and exceed that.

    A comparison of row values would be shorter, but SQLite cannot seek by one that includes the row id.
    """
    key = ", ".join(f"e.{column}" for column in scan.key)
    last = ">"
    if after and isinstance(after[-1], int) and after[-1] < _LARGEST:
        # With `>`, SQLite would begin on the page of the excluded row, which may be the damaged one.
        last = ">="
        after = (*after[:-1], after[-1] + 1)
    # For the key (7, 120), this gives `e.stream = 7` and `e.version >= 121`.
    conditions = [
        f"e.{column} {'=' if n < len(after) else last} ?"
        for n, column in enumerate(scan.key[: len(after)], 1)
    ]
    # A scan does not compare the keys in the tree's inner pages, and so misses damage to them. The EXISTS therefore
    # also searches for each row by its key, as a read would do.
    same = " AND ".join(f"y.{column} = e.{column}" for column in scan.key)
    return (
        f"SELECT {key}, EXISTS (SELECT 1 FROM {scan.tree.named('y')} WHERE {same} AND {scan.only}), "  # noqa: S608 - constants
        f"{scan.columns} FROM {scan.tree.named('e')} {scan.joins} "
        f"WHERE {' AND '.join([scan.only, *conditions])} ORDER BY {key}"
    ), after


def _skip(connection: apsw.Connection, scan: Scan, failed: Key) -> Key | None:
    """Return a key shortly after `failed` from which the scan can continue, or None if none is found."""

    def can_continue(key: Key) -> bool:
        try:
            sql, arguments = _select(scan, key)
            found = connection.execute(f"{sql} LIMIT 1", arguments).fetchall()
        except UNREADABLE:
            return False
        # Without a row here, the scan would continue from the shorter key, so that must be readable too.
        return bool(found) or len(key) == 1 or can_continue(key[:-1])

    # Move the key's last value ever further, and bisect back once a read works. If none does, move the value before it.
    key: Key = failed or (0,)
    while key:
        *same, bad = key
        for good in _values_behind(bad):
            if can_continue((*same, good)):
                return (*same, _first(bad, good, lambda value: can_continue((*same, value))))  # noqa: B023 - called at once
        key = key[:-1]
    return None


def _values_behind(value: Any) -> Iterator[Any]:
    """Yield values that lie ever further above `value`."""
    if isinstance(value, int):
        yield from (value + 2**n for n in range(63) if value + 2**n <= _LARGEST)
    elif isinstance(value, str):
        # Append the highest character to ever shorter beginnings of the text.
        yield from (each for n in range(len(value), -1, -1) if (each := value[:n] + "\U0010ffff") > value)
    elif isinstance(value, bytes):
        numbers = (int.from_bytes(value) + 2**n for n in range(8 * len(value)))
        yield from (each.to_bytes(len(value)) for each in numbers if each < 256 ** len(value))


def _first(bad: Any, good: Any, is_good: Callable[[int], bool]) -> Any:
    """Bisect for the first good number above `bad`. Other values cannot be bisected, so `good` is returned."""
    while isinstance(good, int) and good - bad > 1:
        middle = (bad + good) // 2
        bad, good = (bad, middle) if is_good(middle) else (middle, good)
    return good


def _order(key: Key) -> list[tuple[int, Any]]:
    """Return a value that sorts as the place in a scan does. A shorter key comes after the keys that start with it."""
    # The final pair outranks every value, so (7,) sorts after (7, 120).
    return [*((_RANKS[type(value)], value) for value in key), (len(_RANKS), 0)] if key else []


def _shown(scan: Scan, key: Key) -> str:
    values = (value.hex() if isinstance(value, bytes) else repr(value) for value in key)
    return ", ".join(f"{column} {value:.80}" for column, value in zip(scan.key, values, strict=False))
