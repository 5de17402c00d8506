"""Removes the rows of deleted events from a store's file, in the order of the file.

Streams that are written in turn share their pages. Removing one stream after the other would write a page again for
each of its rows. The rows of cuts and soft deletes therefore *wait* for those of other streams, and one *pass* then
removes them all. Readers no longer see these rows. The table `reclaim` *lists* their streams, so that a restart
continues the work.
"""

# A *cut* removes a stream's oldest events, and a *soft delete* all of them. Both only raise `Head.visible_from`, the
# first readable version. A *hard delete* sets `Head.tombstoned`, and its rows never wait, because they must be erased.
# A `stream` here is the stream's row id.
#
# For example, retention cuts the streams of 100 sensors, one after the other:
#
# 1. `add` lists each stream, and counts its rows in `waiting`.
# 2. When the wait is over, the writer calls `stop_waiting`, which clears `waiting` and sets `_due`.
# 3. The next `step` begins a pass. It puts the listed streams into `_ends`, clears `_due` and sets `expiring`.
# 4. Each step removes some rows. When none are left, the streams leave `_ends` and the list.
# 5. Further steps remove the expired ids of removed events, and clear `expiring` when they are done.
#
# If `add` lists a hard-deleted stream, it abandons the current pass and sets `_erasing`. That flag stays set until no
# such stream is listed. The abandoned pass then begins again, because `add` has also set `_due`.

from __future__ import annotations

import heapq
import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import islice, repeat
from typing import Any, Final

import apsw

from shoal.model.machine.head import Head
from shoal.model.machine.machine import StoreState
from shoal.storage.queries import queries
from shoal.storage.tables.deletions_db import forget_deletion, forget_oldest, save_ids
from shoal.types import MAX_VERSION

QUIET_MS: Final = 20_000
"""Rows wait until nothing has been removed from their store for this long."""
PATIENCE_MS: Final = 60_000
PATIENCE_PER_ROW_MS: Final = 10
PATIENCE_MAX_MS: Final = 6 * 3_600_000
"""While removals continue, rows wait for `PATIENCE_MS` and a time for each row, because a larger pass costs more."""
DENSE: Final = 0.99
"""Rows do not wait if they take this share of their range of positions, since hardly any others could join them."""
PASS_STREAMS: Final = 4_096
STEP_STREAMS: Final = 128
_LISTED_POSITIONS: Final = 65_536
"""How many positions a pass holds in memory, for all its streams together."""


def due_ms(first_ms: int, last_ms: int, rows: int) -> int:
    """Return when `rows` stop waiting, given the times of the first and the last removal that added to them."""
    patience_ms = min(PATIENCE_MAX_MS, PATIENCE_MS + rows * PATIENCE_PER_ROW_MS)
    return min(last_ms + QUIET_MS, first_ms + patience_ms)


@dataclass
class Waiting:
    """The rows that wait for a pass: their number, also by stream, and their range of positions."""

    rows: int = 0
    by_stream: dict[int, int] = field(default_factory=dict)
    low: int = MAX_VERSION
    high: int = 0
    # Only `left_ms` sets these: the time of its first call, when it last saw `rows` change, and `rows` at that time.
    _first_ms: int | None = None
    _last_ms: int = 0
    _timed_rows: int = 0

    def add(self, stream: int, rows: int, low: int, high: int) -> None:
        """Note that `stream` now has `rows` waiting rows, from position `low` to `high`."""
        self.rows += rows - self.by_stream.get(stream, 0)
        self.by_stream[stream] = rows
        self.low, self.high = min(self.low, low), max(self.high, high)

    @property
    def is_complete(self) -> bool:
        """Whether further waiting would gain nothing."""
        return len(self.by_stream) >= PASS_STREAMS or self.rows >= DENSE * (self.high - self.low + 1)

    def left_ms(self, now_ms: int) -> int:
        """Return how much longer to wait. Rows that were added since the last call count as added at `now_ms`."""
        if self._first_ms is None:
            self._first_ms = now_ms
        if self.rows != self._timed_rows:
            self._last_ms = now_ms
            self._timed_rows = self.rows
        return due_ms(self._first_ms, self._last_ms, self.rows) - now_ms


class Reclaimer:
    """Removes the rows of one store in steps. `remove` deletes the events that match an SQL condition."""

    def __init__(self, connection: apsw.Connection, remove: Callable[..., object]) -> None:
        self._connection = connection
        self._remove = remove
        self.waiting: Waiting | None = None
        self.expiring = False
        """Whether remembered ids of removed events may have expired."""
        self._due = False
        """Whether a pass over all listed streams should begin."""
        self._erasing = False
        """Whether hard-deleted streams may be listed. They get a pass of their own first."""
        self._ends: dict[int, int] = {}
        """The streams of the current pass, each with the version before which the pass ends."""
        self._rows: Iterator[tuple[int, int, int]] = iter(())
        """The position, stream and version of each row that the current pass has yet to remove, by position."""
        self.resume()

    @property
    def is_busy(self) -> bool:
        """Whether `step` has work to do now."""
        return self._due or self._erasing or self.expiring or bool(self._ends)

    def resume(self) -> None:
        """Continue with whatever the file lists, after it was opened or a transaction was rolled back."""
        self.waiting = None
        self._ends = {}
        self._due = self._erasing = self._connection.execute("SELECT count(*) FROM reclaim").get > 0

    def stop_waiting(self) -> None:
        """Let the next pass remove the rows that wait."""
        if self.waiting is not None:
            self.waiting = None
            self._due = True

    def add(self, stream: int, head: Head, state: StoreState, step_rows: int) -> None:
        """Take over the rows that a cut or a delete has just hidden. A few adjacent rows are removed at once."""
        end = head.version + 1 if head.tombstoned else head.visible_from
        extent = self._extent(stream, 0, end)
        # The extent is the number of hidden rows, and their first and last position. More rows than fit into one step
        # are always left to a pass.
        if extent is None or extent[0] <= step_rows:
            # Without rows, the positions from 1 to 0 form an empty range, which counts as adjacent below.
            rows, low, high = extent or (0, 1, 0)
            # The rows are removed at once in three cases:
            # - The stream is hard-deleted.
            # - The rows are adjacent, which means that they take about half of their range of positions, or more.
            # - The store is so small that all events it ever had (`state.position`) would fit into one step.
            if head.tombstoned or high - low < 2 * rows + 1 or state.position <= step_rows:
                if not head.tombstoned:
                    save_ids(self._connection, stream, head, state, end - 1)
                self._remove("stream=? AND version < ?", stream, end)
                # The stream is finished, unless it is hard-deleted and has more remembered ids than the one batch that
                # `forget_deletion` removes. In that case it is listed below, and a pass removes the rest.
                if not (head.tombstoned and forget_deletion(self._connection, stream)):
                    self._unlist(stream)
                    return
        self._connection.execute("INSERT OR IGNORE INTO reclaim VALUES (?)", (stream,))
        if head.tombstoned:  # its erasure must not queue behind a long pass
            self._due |= bool(self._ends)
            self._erasing = True
            self._ends = {}
        elif (extent := self._extent(stream, self._ends.get(stream, 0), end)) is not None:
            # These are the hidden rows that the current pass, if there is one, will not reach.
            self.waiting = self.waiting or Waiting()
            self.waiting.add(stream, *extent)
            if self.waiting.is_complete:
                self.stop_waiting()

    def _extent(self, stream: int, start: int, end: int) -> tuple[int, int, int] | None:
        """Return the number of a stream's rows in a range of versions, and their first and last position."""
        sql = "SELECT version, position FROM event WHERE stream=? AND version >= ? AND version < ? ORDER BY version"
        first = self._connection.execute(f"{sql} LIMIT 1", (stream, start, end)).get
        if first is None:
            return None
        last = self._connection.execute(f"{sql} DESC LIMIT 1", (stream, start, end)).get
        return last[0] - first[0] + 1, first[1], last[1]

    def step(self, state: StoreState, step_rows: int) -> None:
        """Remove up to `step_rows` rows, or else a batch of expired event ids."""
        if not self._ends and not self._begin_pass():
            self.expiring = forget_oldest(self._connection, state)
            return
        positions: list[int] = []
        lasts: dict[int, int] = {}
        for position, stream, version in islice(self._rows, step_rows):
            positions.append(position)
            lasts[stream] = version
            if len(lasts) == STEP_STREAMS:
                break
        for stream, last in lasts.items():
            if (head := self._head(stream)) is not None and not head.tombstoned:
                # The ids outlive their rows, so that a late retry of an append is still recognised.
                save_ids(self._connection, stream, head, state, last)
        self._remove("position IN (SELECT value FROM json_each(?))", json.dumps(positions))
        # Neither limit has ended the step, so the pass has no rows left.
        if len(positions) < step_rows and len(lasts) < STEP_STREAMS:
            self._finish_streams()

    def _begin_pass(self) -> bool:
        """Choose the streams of the next pass, and return whether there are any. Hard-deleted streams go first."""
        sql = (
            "SELECT s.id, iif(s.tombstoned, s.version + 1, s.visible_from) FROM reclaim r "
            "CROSS JOIN stream s ON s.id = r.stream WHERE s.tombstoned >= ? LIMIT ?"
        )
        # The first argument is 1 to select only hard-deleted streams, and 0 to select all listed ones.
        if self._erasing:
            self._ends = dict(self._connection.execute(sql, (1, PASS_STREAMS)))
            self._erasing = bool(self._ends)
        if self._due and not self._ends:
            self._ends = dict(self._connection.execute(sql, (0, PASS_STREAMS)))
            self.waiting = None
            # A full pass may have left streams out, so another follows.
            self._due = len(self._ends) == PASS_STREAMS
        if not self._ends:
            return False
        self.expiring = True
        share = min(1_024, _LISTED_POSITIONS // len(self._ends))
        self._rows = heapq.merge(*(self._rows_of(stream, end, share) for stream, end in self._ends.items()))
        return True

    def _rows_of(self, stream: int, end: int, share: int) -> Iterator[tuple[int, int, int]]:
        """Yield (position, stream, version) for the rows before version `end`. Only the stream's index is read."""
        sql = (
            "SELECT json_group_array(position), json_group_array(version) FROM (SELECT position, version FROM event "
            "WHERE stream=? AND version >= ? AND version < ? ORDER BY version LIMIT ?)"
        )
        start = 0
        while start < end:
            positions, versions = map(
                json.loads, self._connection.execute(sql, (stream, start, end, share)).get
            )
            yield from zip(positions, repeat(stream), versions)
            start = versions[-1] + 1 if len(versions) == share else end

    def _finish_streams(self) -> None:
        """Take some streams out of a pass that has removed all their rows."""
        for stream in [*islice(self._ends, STEP_STREAMS)]:
            head = self._head(stream)
            if head is not None and head.tombstoned and forget_deletion(self._connection, stream):
                return
            end = self._ends.pop(stream)
            # A stream that was cut again during the pass stays listed for the next one.
            if head is None or head.tombstoned or self._extent(stream, end, head.visible_from) is None:
                self._unlist(stream)

    def _unlist(self, stream: int) -> None:
        self._connection.execute("DELETE FROM reclaim WHERE stream=?", (stream,))

    def _head(self, stream: int) -> Head | None:
        name: Any = self._connection.execute("SELECT name FROM stream WHERE id=?", (stream,)).get
        return queries.head(self._connection, name)
