"""Decides which roll-ups a salvaged store gets, and says what is lost or in doubt.

A row is left out if it may belong to a deleted stream, or if it holds an event that is still in its stream.

The SQL works on scratch tables. `roll_up` has every intact copy of a row, and `roll_up_key` the entries of their index.
`rolled_up` has the damaged file's *record* of each life of a stream: the number of its rows, and their checksum.

For each stream, `_choose` finds the current life, rules out a later delete, and keeps the best copy of each row.
`_compare` then checks the rows against the record. Both return a `_Fate`, or None if there is nothing to report.
"""

# For example, a stream was deleted after version 9, written again, and rolled up below version 50. Its head then has
# `recreated_from` 10, which names its current life, and `visible_from` 50. The rows of life 0 are deleted data. Those
# of life 10 are kept, unless they include an event from version 50 on, which would count twice.

from __future__ import annotations

from collections.abc import Callable, Iterator
from enum import Enum
from itertools import groupby
from typing import Any, Final

import msgspec

from shoal.errors import DatabaseCorrupt
from shoal.model.machine.commands import RollUpRow
from shoal.model.machine.deleted_ids import Deletion
from shoal.model.machine.head import Head
from shoal.model.series.roll_ups_codec import Reader, RollUp
from shoal.salvage.evidence import Evidence, FoundIn
from shoal.salvage.losses import listed
from shoal.storage.tables import roll_ups_db
from shoal.storage.tables.hash_chain import row_digest

_OF_LIFE: Final = "stream = ? AND life = ?"
"""A *life* of a stream lasts until the stream is deleted. It is identified by its first version."""


class _Fate(Enum):
    """What the user must be told about the roll-ups of a stream."""

    MISSING = "Some roll-ups of these streams are lost, so their charts have gaps"
    DOUBTFUL = "Some roll-ups of these streams may be lost, or lack the events that were removed last"
    WITHHELD = "It cannot be known whether these streams were deleted, so their roll-ups are left out"
    OVERLAPPING = "Some roll-ups of these streams are left out, because their events are back in the stream"


class RollUpChooser:
    """Fills the table `kept_roll_up`, after the streams are decided.

    `has_last_entries` says that the journal reaches back to the file's last entry.
    """

    def __init__(self, evidence: Evidence, *, has_last_entries: bool) -> None:
        self._evidence = evidence
        self._one = evidence.one
        self._has_last_entries = has_last_entries

    def choose(self, tick: Callable[[], None]) -> list[str]:
        """Choose the rows of every stream, and return sentences that say what is lost."""
        evidence = self._evidence
        fates: dict[_Fate, list[str]] = {}
        nameless = False
        tables = ["roll_up", "rolled_up"]
        # The index has no digests, so it is asked only if needed.
        if not all(map(evidence.is_whole, tables)):
            tables.append("roll_up_key")
        known = " UNION ".join(f"SELECT stream, life FROM {table}" for table in tables)
        lives = evidence.execute(f"SELECT stream, max(life) FROM ({known}) GROUP BY stream").fetchall()
        for number, life in lives:
            name = self._one("SELECT name FROM stream WHERE id = ?", number)
            if name is None:
                nameless = True
            elif fate := self._choose(number, name, life, tick):
                fates.setdefault(fate, []).append(name)
        lost = [f"{fate.value}: {listed(sorted(names))}." for fate, names in fates.items()]
        return lost + ["Some roll-ups are left out, because their streams are not known."] * nameless

    def _choose(self, number: int, name: str, last_life: int, tick: Callable[[], None]) -> _Fate | None:
        sql = "SELECT version, visible_from, tombstoned, deletion FROM stream WHERE id = ?"
        version, visible_from, tombstoned, deletion = self._evidence.execute(sql, (number,)).get
        head = Head(
            version,
            visible_from,
            bool(tombstoned),
            deletion and msgspec.msgpack.decode(deletion, type=Deletion),
        )
        if not head.live:
            return None
        if last_life < head.recreated_from and self._knows_life(number, head):
            return None  # The rows are from before a delete.
        # Unlike `last_life`, this comes only from rows that are known to be intact.
        proven_life = self._one("SELECT max(life) FROM roll_up WHERE stream = ?", number)
        if proven_life is not None and proven_life >= head.visible_from:
            # No event of that life counts as removed, so all that its rows hold is back in the stream.
            return _Fate.OVERLAPPING
        life = max(proven_life or 0, head.recreated_from)
        if not self._is_alive(number, name, life, head):
            return _Fate.WITHHELD
        first_position = self._one(
            "SELECT position FROM kept WHERE stream = ? AND version >= ? AND candidate NOT NULL "
            "ORDER BY version",
            number,
            head.visible_from,
        )
        count = 0
        checksum = roll_ups_db.NO_CHECKSUM
        overlaps = False
        from_tree = True
        for source, copy, row in self._rows(number, life):
            if first_position is not None and _last_position(row) >= first_position:
                overlaps = True
            else:
                self._evidence.execute(
                    # The new store looks for rows under its head's life. That may be lower than `life` if the record of
                    # the last removal is lost.
                    "INSERT INTO kept_roll_up VALUES (?,?,?)",
                    (name, head.recreated_from, copy),
                )
            count = count + 1
            from_tree = from_tree and source == FoundIn.TREE
            checksum = roll_ups_db.toggled(
                checksum, [row_digest((number, life, *row.key, row.end_us, row.data))]
            )
            tick()
        return (
            _Fate.OVERLAPPING
            if overlaps
            else self._compare(number, life, count, checksum, from_tree=from_tree)
        )

    def _knows_life(self, number: int, head: Head) -> bool:
        """Whether the record of the stream's last removal is left, which says when the stream was last deleted."""
        sql = "SELECT 1 FROM deletion WHERE stream = ? AND version = ?"
        return bool(self._one(sql, number, head.visible_from - 1))

    def _is_alive(self, number: int, name: str, life: int, head: Head) -> bool:
        """Whether a delete of the stream since `life` began can be ruled out."""
        first_kept = "SELECT 1 FROM kept WHERE stream = ? AND version = ? AND candidate NOT NULL"
        certain = self._one("SELECT certain FROM stream WHERE id = ?", number)
        # `certain` says that the stream's current row was found. Without it, the first readable event must have been
        # kept, because events that may have been deleted are withheld.
        if not certain and not self._one(first_kept, number, head.visible_from):
            return False
        if self._knows_life(number, head):
            return life == head.recreated_from
        # The record of the last removal is lost, so a delete must be ruled out indirectly. The commits after a delete
        # remove the life's roll-ups and their record, so an old delete would have left neither in the file. A recent
        # one would be in the journal, provided that the journal reaches back far enough.
        recorded = self._one(
            f"SELECT 1 FROM rolled_up WHERE {_OF_LIFE} AND source = ?", number, life, FoundIn.TREE
        )
        in_file = self._one(
            f"SELECT 1 FROM roll_up WHERE {_OF_LIFE} AND source = ?", number, life, FoundIn.TREE
        )
        logged = self._one("SELECT 1 FROM logged_delete WHERE name = ?", name)
        return bool(certain and recorded and in_file and not logged and self._has_last_entries)

    def _rows(self, number: int, life: int) -> Iterator[tuple[int, int, RollUpRow]]:
        """Yield the best copy of each row with its source and row id. The journal's last one beats a backup's."""
        sql = f"SELECT start_us, interval_us, source, rowid FROM roll_up WHERE {_OF_LIFE} ORDER BY 1, 2"
        for _, copies in groupby(self._evidence.execute(sql, (number, life)), key=lambda copy: copy[:2]):
            # Backups come last, and the other sources in the order of `FoundIn`. Within one, the copy added last wins.
            *_, source, rowid = min(copies, key=lambda copy: (copy[2] == FoundIn.BACKUP, copy[2], -copy[3]))
            fields = "SELECT start_us, interval_us, end_us, data FROM roll_up WHERE rowid = ?"
            yield source, rowid, RollUpRow(*self._evidence.execute(fields, (rowid,)).get)

    def _compare(
        self, number: int, life: int, count: int, checksum: bytes, *, from_tree: bool
    ) -> _Fate | None:
        """Compare the rows of a life with the file's record of them, or with the index if that record is lost."""
        evidence = self._evidence
        sql = f"SELECT count, checksum FROM rolled_up WHERE {_OF_LIFE} AND source <= ? ORDER BY source"
        recorded: list[Any] = evidence.execute(sql, (number, life, FoundIn.ORPHAN)).fetchall()
        if (count, checksum) in recorded:
            return None
        indexed_count = self._one(f"SELECT count(*) FROM roll_up_key WHERE {_OF_LIFE}", number, life)
        if count < min((each[0] for each in recorded), default=indexed_count):
            return _Fate.MISSING
        # No record matches, but no row is known to be missing. The rows are trusted only if the undamaged table and its
        # index agree, no record contradicts them, and the lack of a record has a reason: either there are no rows, or
        # the table of records is damaged.
        agrees_with_index = (
            from_tree
            and indexed_count == count
            and evidence.is_whole("roll_up")
            and evidence.is_whole("roll_up_by_time")
        )
        return (
            None
            if agrees_with_index and not recorded and not (count and evidence.is_whole("rolled_up"))
            else _Fate.DOUBTFUL
        )


def _last_position(row: RollUpRow) -> int:
    """Return the highest position that a row names, or 0. Each field names its last value in each interval."""
    try:
        reader = Reader(RollUp(row.start_us, row.interval_us, row.end_us, row.data))
        return max((max(reader.timing(key).last_positions) for key in reader.column_keys()), default=0)
    except DatabaseCorrupt:
        return 0  # The row is as it was stored, and no series can count its events.
