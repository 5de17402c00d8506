"""Selects the roll-ups that a transfer sends, and removes those that its receiver must not keep.

An incremental backup has only the rows that were written after its base. It lists the keys of the others in *runs*, as
rows of `KEPT`, and a restore removes every row that is in no run. Any other transfer has no runs, so no row stays.
"""

# Without the runs, a restore would keep roll-ups that were removed after the base was made. Runs are short to send: a
# year of hourly roll-ups without a pause is a single one.
#
# The table `roll_up` has the roll-ups. `rolled_up` has their count and checksum for each life of a stream, which reveal
# a missing row. The checksum is the XOR of the rows' digests, and `toggled` adds a digest to it.

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

import apsw

from shoal.storage.tables.hash_chain import row_digest
from shoal.storage.tables.roll_ups_db import HAS_ENDED, NO_CHECKSUM, toggled

ROWS: Final = "roll_up"
KEPT: Final = "kept_roll_up"
"""The name under which runs are sent, directly before the table `ROWS`. No database has such a table."""
_IS_LIVING: Final = f"({HAS_ENDED}) IS NOT 1"
_KEY: Final = "(stream, life, start_us, interval_us)"
_BEFORE_ALL: Final = (-1, 0, 0, 0)


class Run(NamedTuple):
    """The keys of evenly spaced rows that follow each other in one life of a stream.

    A *life* lasts until the stream is deleted, and is named by its first version.
    """

    stream: int
    life: int
    interval_us: int
    first_us: int
    last_us: int
    step_us: int

    def keys(self) -> Iterator[tuple[int, int, int, int]]:
        """Yield the stream, life, start and interval of each row."""
        for start_us in range(self.first_us, self.last_us + 1, self.step_us):
            yield self.stream, self.life, start_us, self.interval_us


def living_lives(connection: apsw.Connection) -> Iterator[tuple[Any, ...]]:
    """Yield the rows of `rolled_up`, except those of deleted streams."""
    yield from connection.execute(f"SELECT * FROM rolled_up e WHERE {_IS_LIVING} ORDER BY stream, life")  # noqa: S608 - a constant


class OutgoingRollUps:
    """Reads the roll-ups of a store, except those of deleted streams. The receiver has the ids below `first_id`."""

    def __init__(self, connection: apsw.Connection, first_id: int) -> None:
        self._connection = connection
        self._first_id = first_id
        self._kept: dict[tuple[int, int], int] = {}
        """The number of rows that are not sent, for each stream and life."""

    def runs(self) -> Iterator[Run]:
        """Yield the runs of the rows that are not sent, in key order. This reads only the index."""
        sql = (
            "SELECT start_us, interval_us FROM roll_up INDEXED BY roll_up_by_time "
            "WHERE stream = ? AND life = ? AND id < ? ORDER BY start_us, interval_us"
        )
        for stream, life, *_ in living_lives(self._connection) if self._first_id else ():
            for run in _runs(stream, life, self._connection.execute(sql, (stream, life, self._first_id))):
                count = (run.last_us - run.first_us) // run.step_us + 1
                self._kept[stream, life] = self._kept.get((stream, life), 0) + count
                yield run

    def rows(self) -> Iterator[tuple[Any, ...]]:
        """Yield the rows to send, after `runs`.

        Raises apsw.CorruptError if a row is altered or missing, because such a copy could not be restored.
        """
        sums = {life: (count, NO_CHECKSUM) for life, count in self._kept.items()}
        sql = f"SELECT * FROM roll_up e WHERE id >= ? AND {_IS_LIVING} ORDER BY id"  # noqa: S608 - a constant
        for row in self._connection.execute(sql, (self._first_id,)):
            _, *fields, digest = found = tuple[Any, ...](row)
            if row_digest(fields) != digest:
                raise apsw.CorruptError("a roll-up is not what was stored")
            # Columns 1 and 2 are the stream and the life.
            count, checksum = sums.get(found[1:3], (0, NO_CHECKSUM))
            sums[found[1:3]] = count + 1, toggled(checksum, [digest])
            yield found
        for stream, life, stored_count, stored_checksum in living_lives(self._connection):
            count, checksum = sums.pop((stream, life), (0, NO_CHECKSUM))
            # The checksum covers all rows of a life, so it can be compared only if all of them were read.
            if count != stored_count or (checksum != stored_checksum and (stream, life) not in self._kept):
                raise apsw.CorruptError("the roll-ups are not those that were stored")
        if sums:
            raise apsw.CorruptError("the roll-ups are not those that were stored")


def _runs(stream: int, life: int, keys: Iterable[tuple[Any, ...]]) -> Iterator[Run]:
    run = None
    for start_us, interval_us in keys:
        if not (isinstance(start_us, int) and isinstance(interval_us, int)):
            raise apsw.CorruptError("the index of roll-ups is not what was stored")
        if run is not None:
            step_us = start_us - run.last_us
            # A run of one row has only a dummy step of 1. Its second row sets the real step.
            is_next = step_us == run.step_us or (step_us > 0 and run.first_us == run.last_us)
            if is_next and interval_us == run.interval_us:
                run = Run(stream, life, interval_us, run.first_us, start_us, step_us)
                continue
            yield run
        run = Run(stream, life, interval_us, start_us, start_us, 1)
    if run is not None:
        yield run


class IncomingRollUps:
    """Removes the rows from earlier transfers that one transfer does not keep."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self._through = _BEFORE_ALL
        self._last_kept_id: int | None = None

    def keep(self, runs: Iterable[Run]) -> None:
        """Take the next runs, and remove the other rows up to their end."""
        sql = (
            # ?1 to ?6 are the fields of the run, and ?7 to ?10 are the key at which the previous run ended.
            f"DELETE FROM roll_up WHERE {_KEY} > (?7, ?8, ?9, ?10) AND {_KEY} <= (?1, ?2, ?5, ?3) AND NOT "  # noqa: S608 - a constant
            "((stream, life, interval_us) = (?1, ?2, ?3) AND start_us >= ?4 AND (start_us - ?4) % ?6 = 0)"
        )
        for run in runs:
            self._connection.execute(sql, (*run, *self._through))
            self._through = run.stream, run.life, run.last_us, run.interval_us

    def end_runs(self) -> int:
        """Remove the rows behind the last run, once. Return the id above which the transfer's own rows lie."""
        if self._last_kept_id is None:
            self._connection.execute(f"DELETE FROM roll_up WHERE {_KEY} > (?,?,?,?)", self._through)  # noqa: S608 - a constant
            self._last_kept_id = self._connection.execute("SELECT max(id) FROM roll_up").get or 0
        return self._last_kept_id

    def received(self) -> Iterator[tuple[Any, ...]]:
        """Yield the transfer's own rows."""
        yield from self._connection.execute(
            "SELECT * FROM roll_up WHERE id > ? ORDER BY id", (self.end_runs(),)
        )
