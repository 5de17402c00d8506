"""The scans with which verification finds roll-ups that are changed, missing, stale or misplaced.

A *life* of a stream lasts until the stream is deleted. `rolled_up` has the number and the checksum of each life's rows.
"""

# `StoreVerifier` runs each `Scan` in *slices*, with one transaction for each, and calls its `check` for every row.
# `look_up` returns [] if there is no such row, and None if damage prevents the query. None proves nothing, so the
# checks report no problem for it.

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import Any, Final

import apsw

from shoal.storage.tables.hash_chain import row_digest
from shoal.storage.tables.roll_ups_db import NO_CHECKSUM, has_roll_ups, toggled
from shoal.storage.tables.slices import Scan, Tree
from shoal.storage.tables.verify_indexes import LookUp

BY_TIME: Final = Tree("roll_up", "roll_up_by_time")
_LIVES: Final = Tree("rolled_up", "sqlite_autoindex_rolled_up_1")
_OF_LIFE: Final = "stream = ?1 AND life = ?2"
_ENTRIES: Final = f"FROM {BY_TIME.named('i')} WHERE {_OF_LIFE}"
_ROW_BYTES: Final = 2_048
"""A scan runs in slices of a limited number of rows. A large row counts as one more for each this many bytes."""


class RollUpScans:
    """Makes the scans of one verification. `report` receives the place and the description of each problem."""

    def __init__(
        self, connection: apsw.Connection, look_up: LookUp, report: Callable[[str, str], None]
    ) -> None:
        self._connection = connection
        self._look_up = look_up
        self._report = report
        self._recorded: list[Any] | None = None
        """The row of `rolled_up` for the life that is being summed, or None if the sum cannot be compared with it."""
        self._count = 0
        self._checksum = NO_CHECKSUM

    def rows(self) -> Scan | None:
        """Check the digest of each row, and that the index leads to it."""

        def check(row: Sequence[Any]) -> int:
            # The fields are the stream's row id, the life, `start_us`, `interval_us`, `end_us` and the data.
            rowid, *fields, digest = row
            sql = f"SELECT rowid {_ENTRIES} AND start_us = ?3 AND interval_us = ?4 AND end_us = ?5"
            if row_digest(fields) != digest:
                self._problem(fields[0], f"a roll-up{_of_time(fields[2])} is not what was stored")
            elif self._look_up(sql, fields[:5]) not in (None, [(rowid,)]):
                self._problem(fields[0], f"the roll-up{_of_time(fields[2])} is missing from the index")
            return len(fields[-1]) // _ROW_BYTES

        return self._if_present(Scan(Tree("roll_up"), ("rowid",), "e.*", check))

    def sums(self) -> Scan | None:
        """Compare the rows of each life with their recorded number and checksum.

        A life that changes between two slices is left to the next verification.
        """

        def check(row: Sequence[Any]) -> None:
            # The key has the four `columns` below, and its first two name the life.
            *key, digest = row
            beyond = f"SELECT 1 {_ENTRIES} AND (start_us, interval_us) {{}} (?3, ?4) LIMIT 1"
            recorded = self._look_up(f"SELECT * FROM rolled_up WHERE {_OF_LIFE}", key[:2])  # noqa: S608 - a constant
            # The sum begins at the row that has no earlier one in its life, and ends at the one that has no later one.
            if self._look_up(beyond.format("<"), key) == []:
                self._recorded = recorded
                self._count = 0
                self._checksum = NO_CHECKSUM
            elif recorded != self._recorded:
                self._recorded = None
            self._count += 1
            self._checksum = toggled(self._checksum, [digest])
            if self._recorded is not None and self._look_up(beyond.format(">"), key) == []:
                self._compare(key[0], self._recorded)

        columns = ("stream", "life", "start_us", "interval_us")
        return self._if_present(Scan(BY_TIME, columns, f"{', '.join(columns)}, digest", check))

    def lives(self) -> Scan | None:
        """Check that each recorded life has rows, because `sums` sees only those that do."""

        def check(row: Sequence[Any]) -> None:
            if self._look_up(f"SELECT 1 {_ENTRIES} LIMIT 1", row[:2]) == []:
                self._problem(row[0], f"it has 0 rows of roll-ups, but {row[2]} were stored")

        return self._if_present(Scan(_LIVES, ("stream", "life"), "stream, life, count", check))

    def _compare(self, stream: int, recorded: list[Any]) -> None:
        # A row of `rolled_up` has the stream, the life, the count and the checksum.
        count, checksum = recorded[0][2:] if recorded else (0, NO_CHECKSUM)
        if count != self._count:
            self._problem(stream, f"it has {self._count} rows of roll-ups, but {count} were stored")
        elif checksum != self._checksum:
            self._problem(stream, "its roll-ups are not those that were stored")

    def _if_present(self, scan: Scan) -> Scan | None:
        return scan if has_roll_ups(self._connection) else None

    def _problem(self, stream: int, what: str) -> None:
        found = self._look_up("SELECT name FROM stream WHERE id = ?", (stream,))
        self._report(f"stream {found[0][0]!r}" if found else "table roll_up", what)


def _of_time(start_us: Any) -> str:
    """Name the time of a row, unless damage has made it impossible."""
    try:
        return f" of {datetime.fromtimestamp(start_us / 1e6, UTC):%Y-%m-%d %H:%M} UTC"
    except (TypeError, ValueError, OverflowError, OSError):
        return ""
