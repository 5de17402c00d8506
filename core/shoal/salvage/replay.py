"""Applies the journal entries that a salvaged store lacks.

An entry holds commands, not their outcomes. Where an outcome depended on something that is lost, the command is
accepted, because its events may have been acknowledged, and the doubt is recorded.

For each command, `_adapted` first relaxes the checks that a loss could make fail. The node's state machine then decides
the command against `_View`, and the change is written to the new file. At the end, the deletes and cuts are repeated
that the damaged file shows, but whose entries are lost. A *cut* removes a stream's oldest events.

- The replay is *shifted* once entries are missing, if its start is not exact, or once an import may have skipped lost
  versions. Later events may then get other versions and positions than they had, and are reported as unverified.
- It is *displaced* once it has inserted placeholders for versions that a command proves. Later events then get higher
  positions, and are reported as unverified too.
- An append is *doubted* if it is stored now, but may originally have been refused.
- A stream is *moved* if its events may have other versions than before, or if it may have gained or lost an event
  without a placeholder. The report names it.

Some queries read the scratch database `Evidence`. There, `kept` lists the events of the new store, and its `candidate`
is NULL for a lost one. `by_id` is what remains of the index of event ids.
"""

# As an example of a relaxed check, suppose that entries or rows are missing, and an append expects version 7 of a
# stream that ends at 5. Its sender must have seen versions 6 and 7, so they get placeholders, and the append is stored.
#
# A store may be written and replayed twice. Suppose that version 3 of a stream is lost, and its placeholder is put at
# position 40 by a guess. Position 40 may really have held a lost event of an unknown stream. If the replay then deletes
# version 3, nothing marks that other loss any more. So the caller gives position 40 to `$lost`, the stream for
# placeholders of unknown streams, and starts again. Version 3 now has no row at all, and is called *vacated*.
#
# A `Head` has a stream's last `version` and its first readable one (`visible_from`). `Head(-1)` stands for a stream
# that never had an event.

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from itertools import chain, takewhile
from pathlib import Path

import msgspec
from msgspec.structs import replace

from shoal.errors import ShoalError
from shoal.model.lost import LOST_STREAM, placeholder
from shoal.model.machine.commands import (
    Append,
    AppendAndSave,
    CatalogCommand,
    CorrectTimes,
    CutSkippingRollUps,
    CutStream,
    DeleteStream,
    ImportEvents,
    Proposal,
    RemoveRollUps,
    ReportProjection,
    ResetSubscription,
    RollUpAndCut,
    Settle,
)
from shoal.model.machine.deleted_ids import Deletion
from shoal.model.machine.head import Head
from shoal.model.machine.machine import (
    Change,
    PolicyCommand,
    RowsAppended,
    StoreCommand,
    StoreState,
    StreamCut,
    StreamDeleted,
    decide,
    simple_changes,
)
from shoal.model.machine.outdated import Outdated
from shoal.model.machine.removed_positions import Removed
from shoal.model.machine.roll_ups import change_of, roll_up_ms_of
from shoal.model.machine.stored_ids import StoredId
from shoal.model.rows import POSITION, STREAM_ID, VERSION
from shoal.raft.log import Kind
from shoal.salvage.directory import DamagedDirectory, DamagedStore
from shoal.salvage.evidence import Evidence
from shoal.salvage.logged import commands_of
from shoal.salvage.losses import Losses, listed
from shoal.salvage.proofs import Displacement, fixes_versions, proven_ends
from shoal.storage.disk.files import Files
from shoal.storage.engine.engine import proposal_of
from shoal.storage.engine.sql_view import SqlView
from shoal.storage.engine.store_db import StoreDb
from shoal.storage.queries.placeholders import note_new_placeholders
from shoal.storage.tables.deletions_db import has_deletions, save_deletion
from shoal.storage.tables.hash_chain import GENESIS
from shoal.storage.tables.oversized import ROW_BYTES, without_oversized
from shoal.types import ANY_VERSION, LOST_MARK, NO_STREAM, STREAM_EXISTS, Query

_COMMIT_BYTES = 4 * 1024 * 1024
_GAP_VERSIONS = 100_000
"""The most placeholders that expected versions may cause, besides one for each lost event of an unknown stream.

Neither a client's mistake nor versions that retention has removed long ago may fill the disk. After lost entries, whose
number of events is unknown, the limit applies to each command alone.
"""
_PLACEHOLDER_ROWS = 2_000


class Start(msgspec.Struct, frozen=True):
    """Where a replay begins.

    - The file has the effects of all entries up to `after`, but its meta table only of those up to `meta_after`.
    - It probably also has those up to `probably`, in which case they change nothing when they are applied again.
    - `heads_known` says that the last version of every stream is known.
    - `exact` says that the next event gets its original position.
    - `meta_current` says that the meta table has the policies and counters as they were after entry `after`.
    """

    after: int
    meta_after: int
    probably: int = 0
    heads_known: bool = True
    exact: bool = True
    meta_current: bool = True


class _View(SqlView):
    """The state of the store before the damage, as far as it is known. `doubted` is set where it is not."""

    def __init__(self, store: StoreDb, evidence: Evidence) -> None:
        super().__init__(store)
        self._evidence = evidence
        self.doubted = False
        self.least_revision = 0
        """Documents count as having at least this revision, so that a lost save cannot make the next one fail."""
        self.unchecked: set[str] = set()
        """The streams that the command appends to at no fixed version. A fixed one shows that it is no retry."""
        sql = (
            "SELECT DISTINCT name FROM kept k JOIN stream s ON s.id = k.stream WHERE candidate IS NULL AND NOT EXISTS "
            "(SELECT 1 FROM by_id i WHERE i.position = k.position AND i.stream = k.stream)"
        )
        self._ids_lost = {name for (name,) in evidence.execute(sql)} | evidence.vacated.keys()
        """The streams with lost events whose ids are unknown, so that a retry of those cannot be recognised."""

    def stored_id(self, stream_id: str, event_id: bytes | str) -> StoredId | None:
        found = super().stored_id(stream_id, event_id)
        if found is not None:
            return found
        # The event may be lost while its id survives in the damaged file's index. A retry is then still a duplicate.
        sql = (
            "SELECT k.version, k.position FROM by_id i JOIN kept k ON k.position = i.position AND k.stream = i.stream "
            "JOIN stream s ON s.id = k.stream WHERE i.event_id = ? AND s.name = ? AND k.candidate IS NULL"
        )
        for version, position in self._evidence.execute(sql, (event_id, stream_id)).fetchall():
            return StoredId(version, position)
        self.doubted |= stream_id in self._ids_lost and stream_id in self.unchecked
        return None

    def first_match(self, query: Query, after: int) -> int | None:
        # This finds the event that makes an append's condition fail. Normally every placeholder does, because its event
        # might have matched. But where this salvage has put one, the original check still saw the real event.
        while (position := super().first_match(query, after)) is not None:
            # A row that was in the damaged store counts as it did then, even if it is an earlier salvage's placeholder.
            surviving_row = self._evidence.one("SELECT candidate FROM kept WHERE position = ?", position)
            if surviving_row or not self.is_lost(position):
                return position
            self.doubted = True
            # The lost event may not have matched, so the search continues at the next event that is no placeholder.
            sql = "SELECT position - 1 FROM event WHERE position > ? AND metadata_type IS NOT ? LIMIT 1"
            following = self._store.connection.execute(sql, (position, LOST_MARK)).get
            if following is None:
                break
            after = following
        return None

    def revision(self, document_id: str) -> int:
        return max(super().revision(document_id), self.least_revision)


class Replayer:
    """Applies entries to the new file of one store, and records in `losses` what is missing or in doubt."""

    def __init__(self, store: StoreDb, evidence: Evidence, losses: Losses, start: Start) -> None:
        self._store = store
        self._evidence = evidence
        self._view = _View(store, evidence)
        self._losses = losses
        self._start = start
        self._doubted = Counter[str]()
        """How many events of each stream were stored although they may originally have been refused."""
        self._first_unsure: dict[str, int] = {}
        """For each stream, the first replayed event that may originally have had a later version."""
        self._shortened: set[str] = set()
        """The streams to which the replay has refused an append that may have been accepted originally."""
        self._displacement = Displacement()
        self._placeholders_left = _GAP_VERSIONS + sum(each.count for each in losses.report.lost_positions)
        self._not_rolled_up: dict[str, None] = {}
        """The streams that the replay has not rolled up as far as the damaged store may have."""
        self._shifted = not start.exact
        """Whether entries were skipped, so that later events may not get their original versions and positions."""
        # The table of streams looks undamaged, but its versions add up to less than the last position. So one of its
        # pages is outdated, and it may be any.
        self._heads_mislead = not start.heads_known and evidence.is_whole("stream")

    def replay(
        self,
        directory: DamagedDirectory,
        damaged: DamagedStore,
        aside: tuple[Files, Path],
        commit: Callable[[int], None],
    ) -> int:
        """Apply the entries, and return the index of the last one. `aside` takes payloads too large for SQLite."""
        start = self._start
        size = 0
        last = start.after
        if not start.heads_known:
            self._extend_to_proven_ends(directory, damaged)
        for record in directory.journal.entries(min(start.after, start.meta_after)):
            if record.index > last + 1:
                self._skip(last + 1, record.index - 1)
            last = max(last, record.index)
            if record.kind is not Kind.NORMAL:
                continue
            proposal = proposal_of(record)
            if len(record.payload) > ROW_BYTES:
                proposal, _ = without_oversized(proposal, *aside, record.index)
            for command in proposal.commands:
                if command.store != damaged.name or isinstance(command, CatalogCommand):
                    continue
                # Policies and corrections are kept in the meta table, which may be older than the rest of the file.
                if record.index > start.after or isinstance(command, PolicyCommand | CorrectTimes):
                    self._apply(record.index, proposal, command, directory.level_after(record.index))
            size += len(record.payload)
            if size >= _COMMIT_BYTES:
                commit(record.index)
                size = 0
        # A journal that has dropped all its entries has no record after the gap.
        if directory.precedes_journal(last):
            self._skip(last + 1, directory.journal.first_index - 1)
        self._repeat_lost_removals()
        if names := [name for name in self._not_rolled_up if (self._view.head(name) or Head(-1)).live]:
            self._losses.report.unknown.append(
                "Some roll-ups of these streams could not be made again. Their events are either still in the "
                f"stream, or missing from its charts: {listed(names)}."
            )
        return last

    def _extend_to_proven_ends(self, directory: DamagedDirectory, damaged: DamagedStore) -> None:
        """Add placeholders for what the journal still tells about the entries that the file had applied."""
        applied = takewhile(lambda each: each[0] <= self._start.after, commands_of(directory, damaged))
        for stream_id, end in proven_ends(command for _, _, command in applied).items():
            head = self._view.head(stream_id)
            if self._knows_head(stream_id) or (head is not None and head.tombstoned):
                continue
            # A stream that has left no other trace would otherwise seem never to have existed.
            if head is None:
                self._losses.open_ended.add(stream_id)
            self._extend(stream_id, end)

    def _repeat_lost_removals(self) -> None:
        """Carry out the deletes and cuts whose entries are lost, but which some state of the file shows."""
        # The vacated versions must go even if this replay went differently from the first.
        vacated = ((name, first, False, 0) for name, first in self._evidence.vacated.items())
        shown = self._evidence.execute("SELECT name, visible_from, tombstoned, recreated_from FROM removal")
        repeated = []
        for name, visible_from, tombstoned, recreated_from in chain(shown, vacated):
            head = self._view.head(name) or Head(-1)
            end = head.version + 1
            # A replayed event may have got too low a version, so the removal stops before the first such event.
            first_kept = min(visible_from, self._first_unsure.get(name, end))
            if head.tombstoned or not (tombstoned or first_kept > head.visible_from):
                continue
            repeated.append(name)
            if self._interval_of(name):
                self._not_rolled_up[name] = None
            if tombstoned:
                self._store.apply(
                    [StreamDeleted(name, Head(head.version, end, tombstoned=True))], self._store.state
                )
            else:
                self._remove(
                    name, head, first_kept, max(head.recreated_from, min(recreated_from, first_kept))
                )
        if repeated:
            self._losses.new_history = True
            self._losses.report.unknown.append(
                "The entries that deleted or shortened these streams are lost, perhaps with appends. The removals "
                f"were repeated from what a backup or the write-ahead log shows: {listed(repeated)}."
            )

    def _remove(self, stream_id: str, head: Head, before: int, recreated_from: int) -> None:
        """Remove the versions below `before`. Those below `recreated_from` were deleted, and the others were cut."""
        store = self._store
        version = head.version
        removed = Removed()
        # A file of the first format has no records of removals, so only the first readable version moves.
        if not has_deletions(store.connection):
            store.apply([StreamDeleted(stream_id, Head(version, before))], store.state)
            return
        if recreated_from < before:
            # Assume the worst, so that a condition which a removed event may have failed is still refused.
            types, tags = (
                {name: store.state.position for (name,) in store.connection.execute(sql)}
                for sql in ("SELECT name FROM type", "SELECT name FROM tag")
            )
            removed = Removed(store.state.position, types, tags)
            # A cut always keeps the last event. If it removes all known ones, a later one must be lost.
            if before > version:
                self._lose(stream_id, 1)
                version += 1
        # The time of the removal is lost, so none of its event ids is remembered.
        deletion = Deletion(
            epoch_us=0, total=0, known_from=before, recreated_from=recreated_from, uncounted=0
        )
        new_head = Head(version, before, deletion=deletion)
        self._cut(StreamCut(stream_id, new_head, removed))
        sql = "DELETE FROM snapshot WHERE stream = ? AND version < ?"
        store.connection.execute(sql, (stream_id, recreated_from))

    def _cut(self, change: StreamCut) -> None:
        """Apply a cut. The hash chain continues from the last removed row, or an earlier one if that is vacated."""
        store = self._store
        head = change.head
        store.flush()
        number = store.connection.execute("SELECT id FROM stream WHERE name = ?", (change.stream_id,)).get
        version, last_hash = store.connection.execute(
            "SELECT version, chain FROM event WHERE stream = ?1 AND version < ?2 UNION ALL "
            "SELECT version, chain FROM deletion WHERE stream = ?1 ORDER BY version DESC LIMIT 1",
            (number, head.visible_from),
        ).get or (-1, GENESIS)
        is_vacated = version < head.visible_from - 1
        if is_vacated:
            # A cut drops the stream's parked events up to the position of the last removed version. A vacated version
            # has no row to give that position, so first cut up to the last row that exists.
            store.apply([replace(change, head=replace(head, visible_from=version + 1))], store.state)
        store.apply([change], store.state)
        # The record of the removal needs a hash, which the missing row cannot give either.
        if is_vacated and head.deletion is not None:
            save_deletion(store.connection, number, head.visible_from - 1, last_hash, head.deletion)

    def _skip(self, first: int, last: int) -> None:
        self._shifted = self._losses.new_history = True
        self._losses.report.unknown.append(
            f"Entries {first} to {last} of the journal are lost, with any appends and deletes in them. One placeholder "
            "marks the place. Later events are listed as unverified, because their versions and positions may differ."
        )
        self._lose(LOST_STREAM, 1)

    def _lose(self, stream_id: str, count: int) -> None:
        for done in range(0, count, _PLACEHOLDER_ROWS):
            state = self._store.state
            head = self._view.head(stream_id) or Head(-1)
            size = min(_PLACEHOLDER_ROWS, count - done)
            rows = [
                placeholder(stream_id, head.version + step, state.position + step, state.epoch_us)
                for step in range(1, size + 1)
            ]
            state.position += size
            heads = [(stream_id, replace(head, version=head.version + size))]
            # False says that no client has chosen a placeholder's id.
            self._store.apply([RowsAppended(rows, [False] * size, heads, state.epoch_us)], state)
            for row in rows:
                self._losses.lose(stream_id, row[VERSION], row[POSITION], estimated=True)
        note_new_placeholders(self._store.connection)

    def _apply(self, index: int, proposal: Proposal, original: StoreCommand, level: int) -> None:
        view = self._view
        view.doubted = False
        view.least_revision = 0
        command = self._adapted(original)
        if command is None:
            return
        if isinstance(command, Append):
            view.unchecked = {each.stream_id for each in command.writes if not fixes_versions(command, each)}
        state = self._store.state
        try:
            change = self._decide(state, command, proposal, level)
        except ShoalError:
            self._note_refusal(original)
            if isinstance(command, RollUpAndCut) and self._may_have_been_accepted(command):
                self._not_rolled_up[command.stream_id] = None
            return  # otherwise the command also failed when it was first applied
        if change is None:
            return
        if isinstance(change, StreamCut):
            self._cut(change)
            return
        self._store.apply([change], state)
        for each in simple_changes([change]):
            if isinstance(each, RowsAppended) and isinstance(command, Append):
                self._note_stored(index, command, each)

    def _note_stored(self, index: int, command: Append, stored: RowsAppended) -> None:
        """Record the doubts about an append that the replay has accepted."""
        view = self._view
        streams = {stream_id for stream_id, _ in stored.heads}
        moved = set(filter(self._may_differ, streams & view.unchecked))
        # An append that lost a race fits the version too, if the winner is lost. Only a placeholder would show the gap.
        moved |= {each for each in streams if self._may_be_short(each) and not self._losses.has_gap_in(each)}
        # If the file already had this entry's effects, an accepted append would now be a duplicate. As it has stored
        # new rows instead, it may originally have been refused.
        if view.doubted or index <= self._start.probably:
            self._losses.doubt(stored.rows[0][POSITION])
            self._doubted.update(row[STREAM_ID] for row in stored.rows)
            moved = streams
        if self._condition_may_differ(command):
            moved = streams
        # An append is stored whole or not at all, so a check that may have failed puts its other streams in doubt.
        for write in command.writes:
            if write.expected_version != ANY_VERSION and self._may_differ(write.stream_id):
                moved |= streams - {write.stream_id}
        self._losses.moved |= moved
        for row in stored.rows:
            stream_id = row[STREAM_ID]
            may_be_short = self._may_be_short(stream_id)
            if may_be_short or self._displacement:
                self._losses.distrust(stream_id, row[VERSION])
            if may_be_short and stream_id in view.unchecked:
                self._first_unsure.setdefault(stream_id, row[VERSION])

    def _note_refusal(self, command: StoreCommand) -> None:
        """Record a refused append or delete, if a loss may be the reason. Otherwise it was refused originally too."""
        if isinstance(command, DeleteStream) and self._may_differ(command.stream_id):
            self._losses.moved.add(command.stream_id)
        if isinstance(command, Append):
            streams = {write.stream_id for write in command.writes}
            if any(map(self._may_differ, streams)) or self._condition_may_differ(command):
                self._losses.refused += 1
                self._losses.moved |= streams
                self._shortened |= streams

    def _decide(
        self, state: StoreState, command: StoreCommand, proposal: Proposal, level: int
    ) -> Change | None:
        """Return the effect of a command, and update `state`. Raises ShoalError if it is refused.

        To refuse a `RollUpAndCut` is always safe: its events stay, and the later ones for that stream are refused too.
        """
        roll_ups = None
        if isinstance(command, RollUpAndCut | RemoveRollUps) and not self._start.meta_current:
            # The meta table's counter is lost or outdated, and a mismatch must not refuse the command.
            command = replace(command, removals=state.roll_up_removals)
        if isinstance(command, RollUpAndCut):
            # If versions have moved, the command would cut other events than those that it has rolled up.
            if command.stream_id in self._doubted or self._safe_end(command) < command.before_version:
                raise Outdated
            # The policy that asked for these roll-ups was lost with the meta table, so the state machine would refuse
            # them. Let it decide only the cut, and attach the roll-ups to its result below.
            if not (self._start.meta_current or self._interval_of(command.stream_id)):
                roll_ups = change_of(
                    command, self._view.head(command.stream_id) or Head(-1), command.removals
                )
                command = CutSkippingRollUps(
                    command.store, command.stream_id, command.before_version, command.removed
                )
        change = decide(
            state, self._view, command, proposal.clock_us, proposal.reading_us, level=level
        ).change
        return replace(change, roll_ups=roll_ups) if roll_ups and isinstance(change, StreamCut) else change

    def _interval_of(self, stream_id: str) -> int | None:
        # This is the length of the stream's roll-up intervals, or None if no policy rolls the stream up.
        return roll_up_ms_of(self._store.state.policies, self._store.state.roll_up_ms, stream_id)

    def _may_have_been_accepted(self, command: RollUpAndCut) -> bool:
        """Return whether a cut that the replay refuses may have succeeded originally, and had events to remove."""
        first = (self._view.head(command.stream_id) or Head(-1)).visible_from
        # The versions may have moved, or an earlier cut is missing, from whose end this one continues.
        unsure = self._may_differ(command.stream_id) or command.first_version > first
        return unsure and command.before_version > first

    def _knows_head(self, stream_id: str) -> bool:
        sql = "SELECT certain FROM stream WHERE name = ?"
        return self._start.heads_known or (
            not self._heads_mislead and bool(self._evidence.one(sql, stream_id))
        )

    def _may_be_short(self, stream_id: str) -> bool:
        """Whether the stream may have had more versions at this point of the journal than it has now."""
        return self._shifted or stream_id in self._shortened or not self._knows_head(stream_id)

    def _may_differ(self, stream_id: str) -> bool:
        """Whether the stream may have had more or fewer versions at this point of the journal than it has now."""
        return self._may_be_short(stream_id) or stream_id in self._losses.moved

    def _condition_may_differ(self, command: Append) -> bool:
        """Whether the append has a condition that may now cover other events than it did."""
        # Without all of the table `removed`, the new file assumes that any removed event may have matched.
        differs = self._shifted or self._doubted or self._shortened or not self._evidence.is_whole("removed")
        return command.condition is not None and bool(differs)

    def _safe_end(self, command: CutStream) -> int:
        """Return the version at which a cut must stop, to spare the events whose versions may be too low."""
        return min(command.before_version, self._first_unsure.get(command.stream_id, command.before_version))

    def _adapted(self, command: StoreCommand) -> StoreCommand | None:
        """Return the command in a form that lost entries or rows cannot make fail, or None to leave it out."""
        now = self._displacement.of
        if isinstance(command, AppendAndSave) and (self._shifted or not self._evidence.is_whole("snapshot")):
            self._view.least_revision = command.document.version - 1
        if isinstance(command, ImportEvents):
            command = self._with_doubted_beginnings(command)
        if isinstance(command, Append):
            writes = [
                replace(w, expected_version=self._expect(w.stream_id, w.expected_version))
                for w in command.writes
            ]
            condition = command.condition and replace(command.condition, after=now(command.condition.after))
            return replace(command, writes=writes, condition=condition)
        if isinstance(command, DeleteStream):
            expected = self._expect(command.stream_id, command.expected_version)
            # A delete must hold even if the versions before it were too many for placeholders.
            version = (self._view.head(command.stream_id) or Head(-1)).version
            if self._may_be_short(command.stream_id) and version < expected < self._store.state.position:
                expected = ANY_VERSION
            return replace(command, expected_version=expected)
        if isinstance(command, CutStream):
            # This only adds the placeholders of lost versions that the cut refers to.
            self._expect(command.stream_id, command.before_version)
            if not isinstance(command, RollUpAndCut):
                return replace(command, before_version=self._safe_end(command))
        if isinstance(command, CorrectTimes) and (new := command.new) is not None:
            return replace(command, new=replace(new, first=now(new.first), last=now(new.last)))
        # A subscription's command may now name the wrong events. Dropping it only causes redeliveries.
        positions_moved = self._shifted or self._displacement
        has_positions = isinstance(command, Settle | ResetSubscription | ReportProjection)
        return None if positions_moved and has_positions else command

    def _with_doubted_beginnings(self, command: ImportEvents) -> ImportEvents:
        """Mark a stream as shortened if it may have lost all its events, so that a later batch cannot recreate it."""
        doubted = {
            name: replace(wanted, is_shortened=True)
            for name, wanted in command.beginnings.items()
            if self._may_be_short(name) and not (self._view.head(name) or Head(-1)).live
        }
        if doubted:  # The original command may have skipped no positions.
            self._shifted = self._losses.new_history = True
        return replace(command, beginnings=command.beginnings | doubted)

    def _expect(self, stream_id: str, expected: int) -> int:
        """Return the version to expect. If the sender had seen versions that are lost, add their placeholders first."""
        head = self._view.head(stream_id) or Head(-1)
        # The sender may have seen more events than the stream's row shows.
        if expected > head.version and not self._start.heads_known:
            self._evidence.execute("UPDATE stream SET certain = 0 WHERE name = ?", (stream_id,))
        # The stream may be ahead only because the replay has stored events that were originally refused.
        if expected >= 0 and 0 < head.version - expected <= self._doubted[stream_id]:
            self._view.doubted = True
            return ANY_VERSION
        # Unless a loss can explain a difference, the check gives its original result.
        if self._may_be_short(stream_id) and not head.tombstoned:
            needs_an_event = expected == STREAM_EXISTS and head.actual == NO_STREAM
            self._extend(stream_id, head.version + 1 if needs_an_event else expected)
            if needs_an_event:
                self._losses.moved.add(stream_id)
        return expected

    def _extend(self, stream_id: str, version: int) -> None:
        """Add placeholders to a stream that may be short, until it has a version that a command proves."""
        missing = version - (self._view.head(stream_id) or Head(-1)).version
        position = self._store.state.position
        # Each version took a position, so a higher one is a client's mistake, unless entries are lost.
        is_possible = version < position
        if missing <= 0 or not (is_possible or self._shifted):
            return
        if missing > max(self._placeholders_left, _GAP_VERSIONS if self._shifted else 0):
            self._losses.moved.add(stream_id)
            if not is_possible:
                return
            missing = 1  # This is enough to keep the stream from looking whole.
        self._placeholders_left -= missing
        # After lost entries, the placeholders may well take the positions that their events had.
        if not self._shifted:
            self._displacement.insert(missing, after=position)
            self._losses.displace(stream_id)
        self._lose(stream_id, missing)
