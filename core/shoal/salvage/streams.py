"""Decides for each stream where it ends, which of its events were deleted, and which rows are kept.

A stream's version, its first readable version and its tombstone only ever advance, so the highest value in any copy
counts. Where the current row of a stream is lost, its events are kept only if other tables rule out a delete.

The SQL works on scratch tables. `head`, `deletion` and `candidate` have every copy that was found of the streams' rows,
of the records of their removals, and of events. `by_stream`, `by_id` and `by_type` have the entries of the indexes. A
*tree* is a table or an index of the damaged file, and is *whole* if no damage was noticed in it. Even then, one of its
pages may be *stale*: valid, but outdated. `Streams.decide` takes these steps:

1. `_follow` checks each stream's hash chain, and puts the usable events into `kept`.
2. `_find_stale_pages` notes the pages with a head that is behind the stream's events or deletions.
3. `_merge` combines the copies of each head. The result is *certain* if the stream's current row is among them.
4. `_rule_out_deletes` *withholds* the events that may have been deleted. They lose their candidate in `kept`, and so
   become placeholders.
5. `_store` writes the stream to the table `stream`.
"""

# A *head* is a stream's row in the table `stream`, and the stream's `number` is that row's id. The head has the last
# `version`, the first readable version (`visible_from`), and the hash of the last event (`chain`). A copy of an event
# is *verified* if the hash chain confirms it. A row of `kept` is (position, stream, version, candidate, verified), and
# no two rows may share a position, or a stream and version.

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple

import msgspec

from shoal.model.machine.deleted_ids import Deletion
from shoal.model.machine.sizes import EVENT_ROW_BYTES, row_bytes
from shoal.salvage.chains import Pick, follow
from shoal.salvage.evidence import EVENT_TREES, Evidence, FoundIn
from shoal.salvage.names import Names
from shoal.storage.tables.hash_chain import GENESIS
from shoal.storage.tables.sizes_db import BLOCK

_NEVER: Final = 2**62
"""A number beyond any real position, time or count."""
# A copy's `source` says where it was found. Up to this value, it was in use in the damaged file. Higher values stand
# for backups, free pages and the journal.
_IN_USE: Final = int(FoundIn.ORPHAN)
# The indexes by id and by type have no versions, so their entries are matched with candidates by position. `by_id` also
# has ids that were taken from event rows, and only those that are `indexed` come from the index itself. The `+` keeps
# SQLite from searching by stream instead of by position.
_PLACES: Final = "SELECT version FROM candidate c WHERE stream = ?1 AND version >= ?2 AND "
_WITNESSES: Final = {
    "event": _PLACES + f"source <= {_IN_USE}",
    "event_by_stream": "SELECT version FROM by_stream WHERE stream = ?1 AND version >= ?2",
    "event_by_id": _PLACES
    + "EXISTS (SELECT 1 FROM by_id WHERE position = c.position AND +stream = ?1 AND indexed)",
    "event_by_type": _PLACES + "EXISTS (SELECT 1 FROM by_type WHERE position = c.position)",
}
"""For each tree, finds the versions of a stream that it has, from a given one on."""


class Findings(msgspec.Struct):
    """The streams about which the user must be told something."""

    withheld: list[str] = []
    """Their events are not returned, because they may have been deleted."""
    vanished: list[str] = []
    """Their outdated rows list events that the file no longer has, which are taken to be deleted."""
    without_deletion: list[str] = []
    """The record of how their earlier events were removed is lost."""


class _Head(NamedTuple):
    source: int
    page: int
    version: int
    visible_from: int
    tombstoned: int
    chain: bytes


class _Stream(msgspec.Struct):
    number: int
    name: str
    version: int
    visible_from: int
    tombstoned: bool
    certain: bool
    """Whether the stream's current row was found. Otherwise the stream may have later events or deletes."""


class Streams:
    """Fills the tables `kept` and `stream`.

    `has_deletions` says whether the file recorded deletes outside the streams' rows, as it does from feature level 2
    on. `current_backup` says that a backup is at least as new as the file.
    `last_position` is what the file states, or 0.
    """

    def __init__(
        self,
        evidence: Evidence,
        names: Names,
        *,
        has_deletions: bool,
        current_backup: bool,
        last_position: int,
    ) -> None:
        self._evidence = evidence
        self._execute = evidence.execute
        self._one = evidence.one
        self._type_name = lru_cache(maxsize=20_000)(partial(names.name_of, "type"))
        self._has_deletions = has_deletions
        self._current_backup = current_backup
        self._stale_pages: set[int] = set()
        """The pages of the table `stream` that have an outdated row. None of their rows counts as current."""
        self._outdated = evidence.outdated_indexes(last_position)
        self.findings = Findings()

    def decide(self, tick: Callable[[], None]) -> None:
        """Check every chain, and then decide about every stream."""
        named = "SELECT id, name FROM named WHERE kind = 'stream'"
        for number, name in self._execute(named):
            self._follow(number, name, tick)
            self._find_stale_pages(number, name)
        if self._adopt_unlinked_pages():
            for number, name in self._execute(named):
                self._find_stale_pages(number, name)
        for number, name in self._execute(named):
            stream = self._merge(number, name)
            if stream is None:  # Its rows are not written, so their positions need placeholders in `$lost`.
                self._execute("DELETE FROM kept WHERE stream = ?", (number,))
                continue
            if not (stream.tombstoned or self._current_backup):
                self._rule_out_deletes(stream)
            self._store(stream)
        self._drop_repeated_ids()

    def _drop_repeated_ids(self) -> None:
        """Keep one event for each id in a stream. An outdated page of the index lets a node store an id twice."""
        sql = (
            "SELECT k.position, k.stream, event_id FROM kept k CROSS JOIN candidate ON number = candidate "
            "CROSS JOIN stream s ON s.id = k.stream WHERE k.version >= first AND verified = ? ORDER BY k.position"
        )
        # The first event to claim an id keeps it, so the verified ones go first. The others become placeholders.
        for verified in (True, False):
            for position, *key in self._execute(sql, (verified,)):
                self._execute("INSERT OR IGNORE INTO used_id VALUES (?, ?)", key)
                if not self._evidence.connection.changes():
                    self._execute("UPDATE kept SET candidate = NULL WHERE position = ?", (position,))

    def _heads(self, name: str) -> list[_Head]:
        sql = "SELECT source, page, version, visible_from, tombstoned, chain FROM head WHERE name = ?"
        return [*map(_Head._make, self._execute(sql, (name,)))]

    def _deletions(self, number: int) -> list[Any]:
        sql = (
            "SELECT version, chain, epoch_us, total, known_from, life_from, uncounted FROM deletion WHERE stream = ? "
            "ORDER BY version DESC, source"
        )
        return list(self._execute(sql, (number,)))

    # -- chains ----------------------------------------------------------------------------------

    def _follow(self, number: int, name: str, tick: Callable[[], None]) -> None:
        heads = self._heads(name)
        # Heads and deletions record the hash at a version, so a chain can be checked there even beyond a lost event.
        anchors: defaultdict[int, list[bytes]] = defaultdict(list)
        for version, chain, *_ in (*((head.version, head.chain) for head in heads), *self._deletions(number)):
            anchors[version].append(chain)
        rows = self._evidence.candidates("stream = ? ORDER BY version, source", number)
        # A pick is a usable copy of an event. Its `number` is that of its candidate.
        for pick in follow(name, rows, anchors, self._type_name):
            fields = (pick.position, number, pick.version, pick.number, pick.verified)
            if pick.verified:
                self._keep_verified(fields)
            elif self._fits(number, pick):
                self._execute("INSERT OR IGNORE INTO kept VALUES (?,?,?,?,?)", fields)
            tick()

    def _find_stale_pages(self, number: int, name: str) -> None:
        version, visible_from = self._least_head(number)
        self._stale_pages.update(
            head.page
            for head in self._heads(name)
            if head.source <= _IN_USE and (head.version < version or head.visible_from < visible_from)
        )

    def _adopt_unlinked_pages(self) -> bool:
        """Take the pages that an outdated root has cut off to be in use, as if that root were destroyed.

        A root from the time when all streams fitted on one page makes the table look whole. Returns whether it is one.
        """
        sql = "SELECT DISTINCT page FROM head WHERE source = ? LIMIT 2"
        linked = [page for (page,) in self._execute(sql, (FoundIn.TREE,))]
        if len(linked) != 1 or linked[0] not in self._stale_pages:
            return False
        for page in self._evidence.unlinked_pages:
            self._execute("UPDATE head SET source = ? WHERE page = ?", (FoundIn.ORPHAN, page))
        return True

    def _least_head(self, number: int) -> tuple[int, int]:
        """Return the least version and first readable version that the stream's events and deletions allow."""
        # The `version` of a deletion is the last one that it has removed.
        deleted = max((version for version, *_ in self._deletions(number)), default=-1)
        last = self._one(
            "SELECT version FROM kept WHERE stream = ? AND verified ORDER BY version DESC", number
        )
        return max(deleted, -1 if last is None else last), deleted + 1

    def _keep_verified(self, fields: tuple[int, int, int, int, bool]) -> None:
        """Keep a verified event. It displaces any unverified one that has taken its position or its version."""
        self._execute("INSERT OR IGNORE INTO kept VALUES (?,?,?,?,?)", fields)
        if not self._evidence.connection.changes():
            self._execute(
                "DELETE FROM kept WHERE NOT verified AND (position = ? OR (stream = ? AND version = ?))",
                fields[:3],
            )
            self._execute("INSERT OR IGNORE INTO kept VALUES (?,?,?,?,?)", fields)

    def _fits(self, number: int, pick: Pick) -> bool:
        """Whether the indexes agree with the stream, version and position of a row that cannot be verified."""
        sql = (
            "SELECT * FROM by_stream WHERE position = ?3 "
            "UNION SELECT * FROM by_stream WHERE stream = ?1 AND version = ?2"
        )
        place = (number, pick.version, pick.position)
        listed = self._execute(sql, place).fetchall()
        return not listed or place in listed

    def _drop_misplaced(self, stream: _Stream) -> None:
        """Drop the unverified rows whose version or position contradicts the rows around them."""
        sql = "SELECT position, version FROM kept WHERE stream = ? AND NOT verified"
        for position, version in self._execute(sql, (stream.number,)).fetchall():
            around = (
                "SELECT position, version FROM kept WHERE stream = ? AND version < ? ORDER BY version DESC LIMIT 1",
                (
                    "SELECT position, version FROM kept WHERE stream = ? AND version > ? AND verified "
                    "ORDER BY version LIMIT 1"
                ),
            )
            others = [
                row for each in around for row in self._execute(each, (stream.number, version)).fetchall()
            ]
            # Every version needs a position, so two rows are at least as many positions apart as versions. (0, -1)
            # stands for the start of the store.
            crowded = any((position - at) / (version - other) < 1 for at, other in [(0, -1), *others])
            if crowded or version > stream.version:
                self._execute("DELETE FROM kept WHERE position = ?", (position,))

    # -- heads -----------------------------------------------------------------------------------

    def _merge(self, number: int, name: str) -> _Stream | None:
        heads = self._heads(name)
        version, visible_from = self._least_head(number)
        version = max([version, *(head.version for head in heads)])
        visible_from = max([visible_from, *(head.visible_from for head in heads)])
        version = max(version, self._listed_beyond(number, version))
        certain = self._current_backup or any(
            head.source in (FoundIn.TREE, FoundIn.ORPHAN)
            and head.page not in self._stale_pages
            and (head.version, head.visible_from) == (version, visible_from)
            for head in heads
        )
        if not certain:
            # The stream may have grown since its last known head, so a single tree is enough to show further versions.
            version = self._extend(number, version)
        if version < 0 and not heads:
            return None
        stream = _Stream(number, name, version, visible_from, any(head.tombstoned for head in heads), certain)
        self._drop_misplaced(stream)
        return stream

    def _listed_beyond(self, number: int, version: int) -> int:
        """Return the stream's highest version above `version` that two different trees know, or `version`."""
        sql = (
            # An entry of the index by stream may be damaged, so it counts only if the index of ids gives its position
            # to the same stream, no kept event has another version there, and the version before it is known too.
            "SELECT version FROM by_stream x WHERE stream = ? AND version > ? AND EXISTS "
            "(SELECT 1 FROM by_id i WHERE i.position = x.position AND i.stream = x.stream) "
            "AND NOT EXISTS (SELECT 1 FROM kept k WHERE k.position = x.position AND k.version != x.version) "
            "AND (version = ?2 + 1 OR EXISTS (SELECT 1 FROM by_stream p WHERE p.stream = x.stream "
            "AND p.version = x.version - 1)) ORDER BY version DESC"
        )
        found = self._one(sql, number, version)
        return version if found is None else int(found)

    def _extend(self, number: int, version: int) -> int:
        """Raise `version` for as long as the next one is kept, or has a free position in the index by stream."""
        sql = (
            "SELECT 1 FROM by_stream x WHERE stream = ?1 AND version = ?2 "
            "AND NOT EXISTS (SELECT 1 FROM kept WHERE position = x.position) "
            "UNION SELECT 1 FROM kept WHERE stream = ?1 AND version = ?2"
        )
        while self._one(sql, number, version + 1):
            version += 1
        return version

    # -- deletes ---------------------------------------------------------------------------------

    def _first_trace(self, stream: _Stream) -> int:
        """Return the first readable version that the file still has a row or an index entry for."""
        number = stream.number
        start = stream.visible_from
        end = stream.version + 1
        row = self._one(
            "SELECT version FROM candidate WHERE stream = ? AND version >= ? AND source <= ? ORDER BY version",
            *(number, start, _IN_USE),
        )
        if row == start:
            return start
        listed = self._one(
            "SELECT version FROM by_stream WHERE stream = ? AND version >= ? ORDER BY version", number, start
        )
        first = min(each for each in (row, listed, end) if each is not None)
        sql = "SELECT position FROM by_stream WHERE stream = ?1 AND version = ?2 UNION "
        position = self._one(
            sql + "SELECT position FROM candidate WHERE stream = ?1 AND version = ?2", number, first
        )
        # The index of ids has no versions. Each earlier entry without a row stands for one more version.
        earlier = self._one(
            "SELECT count(*) FROM by_id i WHERE stream = ? AND position < ? AND NOT EXISTS "
            "(SELECT 1 FROM candidate c WHERE c.position = i.position AND c.source <= ?)",
            *(number, position or _NEVER, _IN_USE),
        )
        return int(max(start, first - earlier))

    def _first_confirmed(self, stream: _Stream) -> tuple[int, int, int]:
        """Return three numbers that say where the event table and its three indexes see the stream begin.

        These are the first readable version that any tree has, the first that a second tree confirms, and the number of
        fully readable trees that have nothing before the latter. One tree is not enough, because an outdated page still
        has the events that were deleted since.
        """
        firsts = {}
        for tree in EVENT_TREES:
            found = self._one(_WITNESSES[tree] + " ORDER BY version", stream.number, stream.visible_from)
            firsts[tree] = stream.version + 1 if found is None else min(found, stream.version + 1)
        if not stream.certain:  # an outdated index knows nothing about the deletes that came after it
            firsts |= dict.fromkeys(self._outdated, stream.version + 1)
        seen, confirmed = sorted(firsts.values())[:2]
        denying = [tree for tree, first in firsts.items() if first >= confirmed]
        return seen, confirmed, sum(map(self._evidence.is_readable, denying))

    def _rule_out_deletes(self, stream: _Stream) -> None:
        """Keep only the events that are known not to be deleted.

        A delete removes rows in the order of their versions, and the table `reclaim` lists the stream until all are
        gone. So unless the stream is in `reclaim`, an event that two trees still have is readable, like all later ones.
        """
        whole = self._evidence.is_whole
        end = stream.version + 1
        if stream.visible_from >= end:
            return
        first = self._first_trace(stream)
        whole_trees = sum(map(whole, ("event", "event_by_stream", "event_by_id")))
        # The head lists events of which no trace is left, although two trees are whole. So the head is outdated, and
        # these events were removed.
        has_vanished = first > stream.visible_from and whole_trees > 1
        may_await_removal = not whole("reclaim") or self._one(
            "SELECT 1 FROM reclaim WHERE stream = ?", stream.number
        )
        if has_vanished:
            self.findings.vanished.append(stream.name)
            stream.visible_from = first
            stream.certain = False
            # If all events are gone, the stream was deleted. A soft delete would have left a row in `deletion`, so if
            # that table is whole, the delete was permanent.
            stream.tombstoned = first == end and whole("deletion")
        seen, confirmed, denials = self._first_confirmed(stream)
        # The versions below `safe_from` are withheld.
        denied = denials > 1
        if stream.certain:
            # Even a row that looks current may be outdated, so events that two readable trees deny are withheld.
            # Without a denial, the stream is safe from its first trace, or from its start if no tree is whole.
            safe_from = confirmed if denied else first if whole_trees else stream.visible_from
        elif may_await_removal or not self._records_deletes(stream):
            # The current head is lost, and a delete could have left the rows in place. So no row proves anything.
            safe_from = end
        else:
            # Normally two trees must have an event. But if they confirm any (`confirmed < end`), the stream was not
            # deleted permanently. Any other removal would be in `deletion`, so if that is whole, one tree is enough.
            safe_from = seen if confirmed < end and whole("deletion") and not denied else confirmed
        sql = "UPDATE kept SET candidate = NULL WHERE stream = ? AND version >= ? AND version < ?"
        self._execute(sql, (stream.number, stream.visible_from, safe_from))
        if self._evidence.connection.changes():
            self.findings.withheld.append(stream.name)

    def _records_deletes(self, stream: _Stream) -> bool:
        """Whether a delete of the stream would have removed rows. At feature level 1, it changed only the head."""
        # A file of level 1 never removes rows. In a later file, the question is whether the stream dates from level 1,
        # and may have been deleted then. That is checked only if no removal of its events is known.
        if not self._has_deletions or stream.visible_from:
            return self._has_deletions
        # `first_size` has the recorded size of the stream's first `BLOCK` versions. Only events that were appended from
        # level 2 on count in it. So if it covers all of those that were found, the stream began after level 1.
        stored = self._one("SELECT bytes FROM first_size WHERE stream = ?", stream.number)
        rows = self._evidence.candidates(
            "number IN (SELECT candidate FROM kept WHERE stream = ? AND version < ? AND verified)",
            stream.number,
            BLOCK,
        )
        sizes = (
            row_bytes(row.hashed(stream.name, self._type_name(row.type) or "")) + EVENT_ROW_BYTES
            for row in rows
        )
        return stored is not None and stored >= sum(sizes)

    # -- the result ------------------------------------------------------------------------------

    def _store(self, stream: _Stream) -> None:
        first = stream.visible_from
        chain = GENESIS
        deletion = None
        if stream.tombstoned:
            first = stream.visible_from = stream.version + 1
        elif not self._has_deletions:
            first = 0  # at feature level 1, the rows of deleted events stay
        elif first:
            chain, deletion = self._deletion_of(stream)
        head = (stream.number, stream.name, stream.version, stream.visible_from, stream.tombstoned)
        encoded = None if deletion is None else msgspec.msgpack.encode(deletion)
        self._execute(
            "INSERT INTO stream VALUES (?,?,?,?,?,?,?,?,?)", (*head, first, stream.certain, chain, encoded)
        )

    def _deletion_of(self, stream: _Stream) -> tuple[bytes, Deletion]:
        """Return the hash of the last removed event, and the record of its removal."""
        last = stream.visible_from - 1
        # The latest deletion comes first. Each has its last removed version, that event's hash, and then the fields of
        # `Deletion`: its time, the store's count of removed ids, the first version whose id is remembered, and two more
        # that only a cut has.
        deletions = self._deletions(stream.number)
        if deletions and deletions[0][0] == last:
            return deletions[0][1], Deletion(*deletions[0][2:])
        sql = (
            "SELECT chain FROM candidate WHERE stream = ? AND version = ? AND chain NOT NULL ORDER BY source"
        )
        chain = self._one(sql, stream.number, last)
        # A delete at feature level 1 leaves no record.
        if not deletions and chain is not None and self._evidence.is_whole("deletion"):
            # With `_NEVER` as its time and count, the ids of the deleted events do not expire.
            return chain, Deletion(_NEVER, _NEVER, 0)
        # The record is lost. A stream that has no readable event left is taken to be deleted.
        if last == stream.version:
            return chain or GENESIS, Deletion(_NEVER, _NEVER, 0)
        # Take it for a cut, so that an aggregate is refused rather than computed from a part of its events.
        self.findings.without_deletion.append(stream.name)
        # Column 5 is `life_from`. A delete leaves it empty, because the next life begins right after its version.
        recreated_from = (
            (deletions[0][0] + 1 if deletions[0][5] is None else deletions[0][5]) if deletions else 0
        )
        # This record remembers none of the removed events' ids.
        return chain or GENESIS, Deletion(0, 0, stream.visible_from, recreated_from, 0)
