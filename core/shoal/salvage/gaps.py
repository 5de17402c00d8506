"""Finds a position for each lost event, and the positions whose events belonged to unknown streams.

The SQL works on scratch tables. `kept` has the events of the new store, and a position that it lacks is *free*.
`by_stream`, `by_id` and `by_type` have what is left of the damaged file's indexes. `guess` holds a trial placement.
An event's `candidate` is the number of its recovered copy, or NULL if it is lost. `stream` has each stream's `first`
version to keep, its last `version`, and whether that is `certain`. A row of `run` is a `_Run`.

A *run* is a range of missing versions of one stream. If versions 3 and 6 are kept at positions 10 and 20, the run of
versions 4 and 5 needs two free positions between these. The caller takes two steps:

1. `place_lost_versions` takes the positions of each run from the indexes. Where they do not tell, it guesses from ever
   larger pools of free positions: those that an index lists, then also those in damaged parts of the event table, and
   then all. If even that fails, it moves the store's end.
2. `place_lost_positions` gives the stream `$lost` the remaining free positions, unless a removal explains them.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator
from itertools import chain, groupby
from typing import Final, NamedTuple

from shoal.errors import StorageError
from shoal.model.lost import LOST_STREAM
from shoal.salvage.evidence import EVENT_TREES, Evidence, FoundIn
from shoal.salvage.names import Names
from shoal.storage.tables.hash_chain import GENESIS

_HINTS: Final = (
    "SELECT count(DISTINCT position) FROM by_id x WHERE stream = ? AND position > ? AND position < ? "
    "AND NOT EXISTS (SELECT 1 FROM kept WHERE position = x.position)"
)
"""Counts the free positions in a range that the index of ids gives to a stream."""
_OF_NO_KNOWN_STREAM: Final = (
    "SELECT count(*), count(s.id), total(NOT s.certain AND NOT s.tombstoned) FROM (SELECT stream FROM by_id "
    "WHERE position = ?1 UNION ALL SELECT stream FROM by_stream WHERE position = ?1) x "
    "LEFT JOIN stream s ON s.id = x.stream"
)
"""Counts a position's index entries: all, those of known streams, and those of streams that may have more events."""


class _Run(NamedTuple):
    """Missing versions of a stream, whose positions lie between `after` and `before`."""

    before: int
    stream: int
    last: int
    first: int
    after: int


class Gaps:
    """Adds the lost events to the table `kept`. `end` is the last position of the store, and may grow.

    `tick` is called for each position that is tried.
    """

    def __init__(self, evidence: Evidence, end: int, tick: Callable[[], None]) -> None:
        self._evidence = evidence
        self._execute = evidence.execute
        self._one = evidence.one
        self.end = end
        self._tick = tick

    def place_lost_versions(self) -> None:
        """Give each missing version its position from the indexes, or else one that keeps the stream in order."""
        sql = (
            "SELECT id, first, version FROM stream s WHERE version - first + 1 > "
            "(SELECT count(*) FROM kept WHERE stream = s.id AND version >= s.first)"
        )
        for stream, first, last in self._execute(sql).fetchall():
            for place in (self._from_versions, self._from_ids):
                for run in list(self._runs(stream, first, last)):
                    place(*run)
            self._evidence.connection.executemany(
                "INSERT INTO run VALUES (?,?,?,?,?)", self._runs(stream, first, last)
            )
        if not self._one("SELECT 1 FROM run"):
            return
        # Positions that an index lists held events. Others may have been emptied by retention.
        pools = (self._listed, self._suspect, self._free)
        if not any(self._guess(pool(), hinted=hinted) for hinted in (True, False) for pool in pools):
            self._guess_with_later_end()
        # The last two columns say that the event has no copy, and that its position is not verified.
        self._execute("INSERT INTO kept SELECT position, stream, version, NULL, 0 FROM guess")

    def _guess_with_later_end(self) -> None:
        """Raise `end` until the runs fit. If they need more positions than are free, the log was longer than known."""
        known_end = self.end
        most_added = self._one("SELECT total(last - first + 1) FROM run WHERE before > ?", known_end)
        while self.end < known_end + most_added:
            # The number of added positions doubles with each try.
            self.end += max(1, self.end - known_end)
            self._execute("UPDATE run SET before = ? WHERE before > ?", (self.end + 1, known_end))
            if self._guess(self._free(), hinted=False):
                return
        raise StorageError(
            "the rows that are left contradict each other about the positions of the lost events. This is a "
            "defect in shoal: please report it, and keep the damaged directory"
        )

    def _runs(self, stream: int, first: int, last: int) -> Iterator[_Run]:
        """Yield each run of missing versions."""
        sql = "SELECT version, position FROM kept WHERE stream = ? ORDER BY version"
        expected = first
        after = 0
        for version, position in self._execute(sql, (stream,)):
            if version > expected:
                yield _Run(position, stream, version - 1, expected, after)
            expected = max(first, version + 1)
            after = position
        if expected <= last:
            yield _Run(self.end + 1, stream, last, expected, after)

    def _from_versions(self, before: int, stream: int, last: int, first: int, after: int) -> None:
        """Place those versions of a run whose positions the index by stream still has."""
        # An entry may itself be damaged. So if the index of ids is whole (the last parameter), that must agree.
        sql = (
            "SELECT version, position FROM by_stream x WHERE stream = ? AND version BETWEEN ? AND ? "
            "AND NOT EXISTS (SELECT 1 FROM kept WHERE position = x.position) AND (EXISTS (SELECT 1 FROM by_id "
            "WHERE position = x.position AND stream = x.stream) OR NOT ?) ORDER BY version"
        )
        for version, position in self._execute(
            sql, (stream, first, last, self._evidence.is_whole("event_by_id"))
        ):
            # The position must leave room for the run's other versions on both sides.
            if version >= first and after + version - first < position < before - (last - version):
                self._lose(position, stream, version)
                first = version + 1
                after = position

    def _from_ids(self, before: int, stream: int, last: int, first: int, after: int) -> None:
        """Place a whole run, if the index of ids gives its stream exactly as many free positions as the run needs."""
        sql = (
            "SELECT DISTINCT position FROM by_id x WHERE stream = ? AND position > ? AND position < ? "
            "AND NOT EXISTS (SELECT 1 FROM kept WHERE position = x.position) ORDER BY position"
        )
        if self._one(f"SELECT count(*) FROM ({sql})", stream, after, before) == last - first + 1:
            for version, (position,) in enumerate(self._execute(sql, (stream, after, before)), first):
                self._lose(position, stream, version)

    def _lose(self, position: int, stream: int, version: int) -> None:
        # The event has no copy, but its position counts as verified, because an index gave it.
        self._execute("INSERT INTO kept VALUES (?,?,?,NULL,1)", (position, stream, version))
        self._tick()

    def _guess(self, pool: Iterator[int], *, hinted: bool) -> bool:
        """Try to place every run at positions from `pool`, which descend.

        Each event gets the latest position that it can have had, so that a subscription or a condition that begins
        before its real position still meets its placeholder. If `hinted`, a position whose stream is in the index of
        ids goes to that stream only.
        """
        self._execute("DELETE FROM guess")
        runs = map(_Run._make, self._execute("SELECT * FROM run ORDER BY before DESC"))
        following = next(runs, None)
        # For each stream, `active` has the rest of the run that is being placed, and `hints` how many of its positions
        # the index of ids will supply. The heap `wanting` has (-after, stream, count) for the runs that need others.
        active: dict[int, _Run] = {}
        hints: dict[int, int] = {}
        wanting: list[tuple[int, int, int]] = []  # the run that must end soonest is first
        for position in pool:
            self._tick()
            # A run becomes active once the pool has come down to its range of positions.
            while following is not None and following.before > position:
                run, following = following, next(runs, None)
                # The stream's later run is unfinished, although the pool has already passed its positions.
                if active.setdefault(run.stream, run) is not run:
                    return False
                size = run.last - run.first + 1
                hints[run.stream] = (
                    min(size, self._one(_HINTS, run.stream, run.after, run.before)) if hinted else 0
                )
                if size > hints[run.stream]:
                    heapq.heappush(wanting, (-run.after, run.stream, size - hints[run.stream]))
            if not active:
                if following is None:
                    break
                continue
            stream = self._one("SELECT stream FROM by_id WHERE position = ?", position) if hinted else 0
            # A position without a known stream goes to the most urgent run. One with a stream goes to that stream if it
            # awaits any, and is otherwise passed over.
            if not stream and wanting:
                bound, stream, wanted = heapq.heappop(wanting)
                if wanted > 1:
                    heapq.heappush(wanting, (bound, stream, wanted - 1))
            elif hints.get(stream):
                hints[stream] -= 1
            else:
                continue
            run = active.pop(stream)
            if position <= run.after:
                return False
            self._execute("INSERT INTO guess VALUES (?,?,?)", (position, stream, run.last))
            if run.last > run.first:
                active[stream] = run._replace(last=run.last - 1)
        return not active and following is None

    # -- positions without an event --------------------------------------------------------------

    def _holes(self) -> Iterator[range]:
        """Yield the ranges of positions that no event has yet, from the last to the first."""
        before = self.end + 1
        for (position,) in self._execute("SELECT position FROM kept ORDER BY position DESC"):
            if position < before - 1:
                yield range(position + 1, before)
            before = position
        yield range(1, before)

    def _free(self) -> Iterator[int]:
        return (position for hole in self._holes() for position in reversed(hole))

    def _listed(self) -> Iterator[int]:
        sql = (
            "SELECT position FROM by_type WHERE position BETWEEN ?1 AND ?2 UNION SELECT position FROM by_id WHERE "
            "position BETWEEN ?1 AND ?2 UNION SELECT position FROM by_stream WHERE position BETWEEN ?1 AND ?2 "
            "ORDER BY 1 DESC"
        )
        return (at for hole in self._holes() for (at,) in self._execute(sql, (hole.start, hole.stop - 1)))

    def _suspect(self) -> Iterator[int]:
        """Yield the free positions that an index lists, or that lie where the event table is damaged."""
        both = heapq.merge(self._listed(), self._in_damaged_ranges(), reverse=True)
        return (position for position, _ in groupby(both))

    def _in_damaged_ranges(self) -> Iterator[int]:
        ranges = sorted(
            (gap.before[0] if gap.before else self.end, gap.after[0] if gap.after else 0)
            for gap in self._evidence.gaps["event"]
        )
        # Each range is (last position, position before the first). `lowest` is how far down those met so far reach.
        lowest = self.end
        for hole in self._holes():
            position = hole.stop - 1
            while position >= hole.start:
                while ranges and ranges[-1][0] >= position:
                    lowest = min(lowest, ranges.pop()[1])
                if position > lowest:
                    yield position
                    position -= 1
                else:  # retention may have emptied millions of positions, so skip to the next range
                    position = ranges[-1][0] if ranges else 0

    def place_lost_positions(self, names: Names) -> None:
        """Give a placeholder in `$lost` to each position that may have held an event of an unknown stream."""
        self._execute("DELETE FROM guess")
        for position in self._unexplained():
            self._execute("INSERT INTO guess VALUES (?, 0, 0)", (position,))
            self._tick()
        if self._one("SELECT 1 FROM guess"):
            self._add_to_lost(names)

    def vacate(self, names: Names, first_left: Callable[[str], int]) -> bool:
        """Give `$lost` the guessed positions of the versions that the replay removes. Returns whether there are any.

        Such a position may have held an event of an unknown stream, which would then have no placeholder.
        """
        self._execute("DELETE FROM guess")
        # This runs after the new store was written and the journal's later entries were *replayed* on it. Their deletes
        # and cuts may have removed placeholders. `first_left` gives a stream's first version that is still there. If
        # any position changes hands, the caller writes the store again.
        for stream, name in self._execute("SELECT id, name FROM stream WHERE id IN (SELECT stream FROM run)"):
            first = first_left(name)
            self._execute(
                # These are the removed placeholders whose positions no index confirms.
                "INSERT INTO guess SELECT position, 0, 0 FROM kept k WHERE stream = ?1 AND version < ?2 "
                "AND candidate IS NULL AND NOT verified AND NOT EXISTS "
                "(SELECT 1 FROM by_id WHERE position = k.position AND stream = ?1)",
                (stream, first),
            )
            if self._evidence.connection.changes():
                # These versions now lack placeholders, so the second replay must remove them in any case.
                self._evidence.vacated[name] = first
        if self._evidence.vacated:
            self._execute("DELETE FROM kept WHERE position IN (SELECT position FROM guess)")
            self._add_to_lost(names)
        return bool(self._evidence.vacated)

    def _add_to_lost(self, names: Names) -> None:
        """Add the positions in the table `guess` to the stream `$lost`."""
        stream = names.add_stream(LOST_STREAM)
        self._execute(
            "INSERT OR IGNORE INTO stream (id, name, version, visible_from, tombstoned, first, certain, chain) "
            "VALUES (?, ?, -1, 0, 0, 0, 1, ?)",
            (stream, LOST_STREAM, GENESIS),
        )
        # The placeholders of an earlier salvage are numbered again, because versions must ascend with positions.
        first = self._one("SELECT first FROM stream WHERE id = ?", stream)
        earlier = "FROM kept WHERE stream = ? AND version >= ?"
        # Here the column `version` of `guess` carries the number of the candidate, if there is one.
        self._execute(f"INSERT INTO guess SELECT position, 0, candidate {earlier}", (stream, first))
        self._execute(f"DELETE {earlier}", (stream, first))
        version = first - 1
        for version, (position, candidate) in enumerate(
            self._execute("SELECT position, version FROM guess"), first
        ):
            self._execute(
                "INSERT INTO kept VALUES (?,?,?,?,1)", (position, stream, version, candidate or None)
            )
        self._execute("UPDATE stream SET version = ?, tombstoned = 0 WHERE id = ?", (version, stream))

    def sum_may_hide_versions(self) -> bool:
        """Whether versions may be missing even if those of all streams add up. Ask before `$lost` gets new ones."""
        # An earlier salvage's placeholders may count a position twice.
        was_salvaged = self._one("SELECT 1 FROM stream WHERE name = ?", LOST_STREAM)
        may_lack_versions = not self._evidence.is_whole("stream") or self._one(
            "SELECT 1 FROM stream WHERE NOT certain"
        )
        return bool(was_salvaged and may_lack_versions)

    def _unexplained(self) -> Iterator[int]:
        """Yield the free positions that no delete or cut of a known stream accounts for."""
        # If no stream has ever had events removed, every free position held an event that is now lost.
        if not self._one("SELECT 1 FROM stream WHERE visible_from OR tombstoned"):
            yield from self._free()
            return
        # Each position was given to one version of one stream, and streams are never forgotten. So if the known streams
        # have had as many versions as there are positions, no position is left for an unknown one.
        known_versions = self._one("SELECT total(version + 1) FROM stream")
        if known_versions >= self.end and not self.sum_may_hide_versions():
            return
        # The first tree is the event table, and the others are its indexes.
        has_whole_index = any(map(self._evidence.is_whole, EVENT_TREES[1:]))
        if not has_whole_index and self._table_hides_its_gaps():
            yield from self._unowned(self._free())
            return
        # An index that looks whole may be outdated, so it is believed only if it explains enough positions.
        lists_enough = (
            has_whole_index and sum(1 for _ in self._unowned(self._listed())) >= self.end - known_versions
        )
        yield from self._unowned(self._listed() if lists_enough else self._suspect())

    def _table_hides_its_gaps(self) -> bool:
        """Whether the event table looks whole but lacks known events, as when a leaf has replaced its root."""
        kept = "SELECT position FROM kept k JOIN stream s ON s.id = k.stream WHERE k.version >= s.first"
        known = chain(self._listed(), (position for (position,) in self._execute(kept)))
        sql = "SELECT 1 FROM candidate WHERE position = ? AND source = ?"
        return self._evidence.is_whole("event") and not all(
            self._one(sql, position, FoundIn.TREE) for position in known
        )

    def _unowned(self, positions: Iterator[int]) -> Iterator[int]:
        """Yield the positions that are not known to have held a deleted event."""
        for position in positions:
            entries, known, open_ended = self._execute(_OF_NO_KNOWN_STREAM, (position,)).get
            if not entries or not known or open_ended:
                yield position
