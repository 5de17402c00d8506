"""Decides what one store held when its file was last written, from the file, the backups and the journal.

The SQL works on the scratch tables that `shoal.salvage.evidence` describes. Above all, `candidate` has every copy of an
event that was found, and `kept` has the events of the new store. A kept event without a candidate is lost.

`of_file` and `of_backups` first collect the copies. `_decide` then takes these steps, and the roll-ups are chosen last:

1. It checks the hash chains, and decides where each stream begins and ends.
2. It finds the store's last position. The meta table *states* one, but may be lost or outdated. Each version of a
   stream took one position, so the last one can also be *counted*. If that count falls short, some heads are not known.
3. It gives each lost event a position, for its placeholder.
4. It finds the log entry after which the journal must be replayed.
5. It fills gaps from the folders of backups to which the node no longer writes.
6. It records in `losses` what is lost or in doubt.
"""

# These names and words recur below:
# - `meta` is the file's meta table, or None if that cannot be trusted. It has the store's last `position`, and
#   `applied_index`, its last log entry. `directory.catalog_index` is the catalogue's last entry, or 0 if it is unknown.
# - `directory.covers(n)` says that the journal has every entry after n.
# - A *tree* is a table or an index of the file. It is *whole* if it has no *gap*, a place where rows may be missing.
#   The scratch tables `by_stream`, `by_id` and `by_type` have what is left of the indexes of events.
# - Each copy of a row has a *source* (`FoundIn`), which ranks it. The best is TREE: the row's own place in the file.
# - A stream's *head* is its row with its last and its first readable version.
# - A *claim* says that some place, its *witness*, has a certain name for a stream. `Names` decides between claims.
# - A kept event is *verified* if its hash proves it. For a lost event, the flag says that its position is known.
# - The stream `$lost` (`LOST_STREAM`) gets the placeholders of lost events whose stream is unknown.
# - `losses.new_history` is set if a position may now belong to another event than before.

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from shoal.model.encoding.names import PRIVATE_PREFIX
from shoal.model.lost import LOST_STREAM
from shoal.model.machine.feature_levels import CUTS
from shoal.model.machine.machine import StoreState
from shoal.salvage.backups.earlier import EarlierFolders, fill_gaps, has_gaps, repeat_deletes
from shoal.salvage.backups.left_out import has_secrets, rows_with_secrets
from shoal.salvage.backups.rows import Backup, add_copied, add_names, add_rows, chain_of, shared_through
from shoal.salvage.directory import DamagedDirectory, DamagedStore
from shoal.salvage.evidence import COPIED, EVENT_TREES, ROLL_UP_TREES, Evidence, FoundIn
from shoal.salvage.gaps import Gaps
from shoal.salvage.logged import Matcher, Reached, add_logged_names, events_with_skips, logged_events
from shoal.salvage.losses import Losses, listed
from shoal.salvage.names import Names
from shoal.salvage.replay import Start
from shoal.salvage.roll_ups.choice import RollUpChooser
from shoal.salvage.roll_ups.copies import add_backed_up, add_logged
from shoal.salvage.sqlite_pages import Gap, open_database
from shoal.salvage.streams import Streams
from shoal.storage.tables.hash_chain import row_digest
from shoal.storage.tables.schema import CORRECTIONS, RECHAINED, STORE_MIGRATIONS
from shoal.types import LOST_MARK, MAX_VERSION

Step = Callable[[str, int], Callable[[], None]]
"""Begins a step with a name and a number of rows, and returns the function to call after each row."""

WITHHELD: Final = "withheld"
"""A store's `meta` key. It says that placeholders may stand for deleted events, so no backup may replace them."""
_SETTINGS: Final = ("policies", "roll_up_ms", "roll_up_removals", CORRECTIONS, WITHHELD)
_SNAPSHOT_DATA: Final = 3
_SNAPSHOT_METADATA: Final = slice(5, 7)
"""The columns of a snapshot's metadata and of its type. A private document has its secrets there."""
_SUBSCRIPTION_CHECKPOINT: Final = 6
_REMOVED_POSITION: Final = 2
_IMPLAUSIBLE_COUNT: Final = 2**61
_PARTS: Final = {
    "snapshot": "Some snapshots, alarms, connectors or records of devices",
    "subscription": "Some subscriptions",
    "parked": "Some parked events of subscriptions",
    "deleted_id": "Some ids of removed events, by which late retries are recognised,",
}


class Examination:
    """Fills the evidence about a store. Without a call of `of_file` or `of_backups`, the store is empty.

    Afterwards `state` and `settings` are those of the store, and `start` says which entries it lacks.
    """

    def __init__(
        self,
        evidence: Evidence,
        directory: DamagedDirectory,
        store: DamagedStore,
        earlier: EarlierFolders,
        step: Step,
    ) -> None:
        self.evidence = evidence
        self.names = Names(evidence)
        self.losses = Losses(store.name)
        self.state = StoreState()
        self.settings: dict[str, Any] = {}
        """The values of the meta table that the new file keeps, such as the retention policies."""
        self.start = Start(store.created_index - 1, store.created_index - 1)
        self._directory = directory
        self._store = store
        self._key = (store.name, store.created_index)
        self._earlier = earlier
        self._step = step
        self._used: set[Backup] = set()

    def of_backups(self, chain: Sequence[Backup], level: int) -> None:
        """Take the store as it is in a backup. `chain` begins with the last increment."""
        # The damaged file may still show deletes and cuts that came after the backup, and those must not be undone.
        with open_database(self._store.path, STORE_MIGRATIONS, opener=self._directory.opener) as file:
            self.evidence.read_removals(file)
        # Private documents are stored as snapshots, whose first two columns are the name and the version.
        documents = {row[:2]: row for row in rows_with_secrets(self._directory, self._store)}
        self._add_backups(chain)
        for table, row in chain[0].rows(self._store.name, *COPIED):
            # The backup stands in for the file, so its rows get the best source, TREE. A document without its secrets
            # gets BACKUP instead, so that a copy with the secrets wins.
            source = FoundIn.TREE
            if table == "snapshot" and has_secrets(row[0]):
                # A backup leaves secrets out, but the file or the journal may have them.
                row_with_secrets = documents.get((row[0], row[1]))
                source = FoundIn.BACKUP
                if row_with_secrets is not None and row_with_secrets[_SNAPSHOT_DATA] == row[_SNAPSHOT_DATA]:
                    whole = (*row[: _SNAPSHOT_METADATA.start], *row_with_secrets[_SNAPSHOT_METADATA])
                    self.evidence.add(table, FoundIn.TREE, (*whole, row_digest(whole)))
            if not self.evidence.add(table, source, row):
                self.losses.report.dropped.append(f"A row of the table {table} is altered in the backup.")
        newest = chain[0]
        name = self._store.name
        if not newest.whole:
            # A damaged backup may lack any row, including the record of a delete, so give these trees a gap. Only a
            # stream that still has its row in this backup is then known not to be deleted.
            for tree in (*EVENT_TREES, *COPIED, "stream", "deletion", "reclaim"):
                self.evidence.gaps[tree].append(Gap(tree, 0, None, None, "the backup is damaged"))
            for table, row in newest.rows(name, "stream"):
                self.evidence.add(table, FoundIn.TREE, row)
            self.losses.report.dropped.append(
                "Snapshots, subscriptions, alarms, policies or roll-ups may be lost, because the backup is damaged."
            )
        meta = newest.meta(name) or {"applied_index": newest.index, "position": newest.stores[self._key]}
        self._decide(meta, None, level, current_backup=newest.whole)
        self._choose_roll_ups(chain, current=True)

    def of_file(self, backups: Sequence[Backup], level: int, progress: Callable[[int, int], None]) -> None:
        """Take the store from its damaged file, and fill the gaps from `backups`, of which the newest is first."""
        evidence = self.evidence
        store = self._store
        with open_database(store.path, STORE_MIGRATIONS, opener=self._directory.opener) as file:
            evidence.read(file, lambda: progress(min(file.pages_read, file.page_count), file.page_count))
            evidence.read_removals(file)
        if not file.page_count:
            self.losses.report.unknown.append(
                f"{store.path} is missing or empty. If the store has a data_dir of its own, pass the node's "
                "configuration. To get the store as it is in a backup, use `shoal restore`."
            )
        # A snapshot has its stream's name, which may be lost elsewhere. It lacks the stream's id, so 0 stands for any.
        for _, (name, *_) in evidence.others("snapshot"):
            evidence.claim("stream", 0, name, "snapshot")
        add_logged_names(evidence, self._directory, store)
        # The file is up to date through this entry, which may be later than the last that its meta table names. If the
        # entry is unknown, `MAX_VERSION` makes every backup count as older than the file.
        file_index = (
            max(store.applied_index if store.meta else 0, self._directory.catalog_index) or MAX_VERSION
        )
        # A backup that is ahead of the file gives only events, because the journal is replayed from the file's entry.
        replay_after = store.applied_index if store.meta else file_index
        # A backup from before an earlier salvage also gives only events, because that salvage may have moved the ends
        # of streams. The remaining backups of this history are `earlier` states of the file, and are used in full.
        last_salvage_index = max(
            (each or {}).get(RECHAINED, 0) for each in (store.meta, self._directory.catalog)
        )
        earlier = [
            each for each in backups if each.same_history and last_salvage_index <= each.index <= replay_after
        ]
        self._add_backups(earlier, [each for each in backups if each not in earlier])
        # `reached` is the last of the journal's appends that has left a trace in the file, or None.
        reached = Matcher(evidence, self.names).match(self._directory, store)
        newest = next(iter(earlier), None)
        meta = store.meta
        # A backup is *current* if it is intact and has the file's very state, so that nothing in it was deleted since.
        # If the journal has dropped entries after `file_index`, the file was newer than it claims.
        current = newest is not None and newest.whole and newest.index == file_index
        current &= not self._directory.precedes_journal(file_index)
        if newest is not None and (left_out := add_copied(evidence, newest, store.name, current=current)):
            self.losses.report.dropped.append(
                "The backup's snapshots of these streams are left out, because they may have been deleted since: "
                f"{listed(left_out)}."
            )
        self._decide(meta, reached, level, current_backup=current)
        self._choose_roll_ups(earlier, current=current)
        if meta is None and newest is not None and CORRECTIONS in (older := newest.meta(store.name)):
            self.settings[CORRECTIONS] = older[CORRECTIONS]
        unused = [str(each.file.path) for each in backups if each not in self._used]
        if unused and evidence.one("SELECT 1 FROM kept WHERE candidate IS NULL"):
            self.losses.report.unknown.append(
                "These backups may hold what is lost, but were not used, because nothing that is left of this store "
                f"shows that they belong to its history: {listed(unused)}. To get the store as it is in a backup, "
                "use `shoal restore`."
            )
        fate = "lost" if newest is None else "lost or as old as the backup"
        self.losses.report.dropped += [
            f"{what} may be {fate}, because their table is damaged."
            for tree, what in _PARTS.items()
            if not evidence.is_whole(tree)
        ]

    def _choose_roll_ups(self, backups: Sequence[Backup], *, current: bool) -> None:
        evidence = self.evidence
        store = self._store
        applied = self.start.after
        if backups:
            add_backed_up(evidence, self.names, backups, store.name, store.meta, current=current)
        dropped = self.losses.report.dropped
        has_traces = evidence.one(
            "SELECT 1 FROM roll_up UNION ALL SELECT 1 FROM roll_up_key UNION ALL SELECT 1 FROM rolled_up"
        )
        if has_traces:
            add_logged(evidence, self.names, self._directory, store, applied)
            tick = self._step(
                f"checking the roll-ups of {store.name}", evidence.one("SELECT count(*) FROM roll_up")
            )
            chooser = RollUpChooser(evidence, has_last_entries=self._directory.covers(applied, applied))
            dropped += chooser.choose(tick)
        in_use = has_traces or "roll_up_ms" in (store.meta or {})
        if in_use and not current and not any(map(evidence.is_whole, ROLL_UP_TREES)):
            dropped.append("All roll-ups of some streams may be lost, because their tables are damaged.")

    def vacate(self, first_left: Callable[[str], int]) -> bool:
        """Correct the evidence if a replay has removed placeholders that may stand for events of unknown streams.

        `first_left` returns the first version of a stream that the replay has left. Returns whether anything changed.
        """
        report = self.losses.report
        # A placeholder's position may be a guess, and may really have held an event of an unknown stream. If the replay
        # of a delete or a cut removes that placeholder, nothing would mark the loss, so `$lost` takes the position
        # over. That is unnecessary if every position is accounted for by a known stream.
        if self.start.heads_known and not report.lost_positions:
            return False
        if not Gaps(self.evidence, self.state.position, lambda: None).vacate(self.names, first_left):
            return False
        report.lost_positions = []
        sql = "SELECT version, position FROM kept WHERE stream = ? AND candidate IS NULL ORDER BY version"
        for version, position in self.evidence.execute(sql, (self.names.id_of(LOST_STREAM),)):
            self.losses.lose(LOST_STREAM, version, position, estimated=False)
        return True

    def _add_backups(self, earlier: Sequence[Backup], others: Sequence[Backup] = ()) -> None:
        """Add all of the `earlier` backups, and those events of the `others` that the file once had."""
        evidence = self.evidence
        meta = self._store.meta or {}
        # This maps each usable backup to the last position that is taken from it.
        through = dict.fromkeys(earlier, MAX_VERSION)
        for backup in others:
            # A backup *shares* the file's events up to the last position at which both have the same one. A backup of
            # the same history also shares all up to the file's stated end. Its later events may never have been there.
            stated = int(meta.get("position", 0)) if backup.same_history else 0
            if position := max(stated, shared_through(evidence, backup, self._key)):
                # This proves that the backup belongs to this node (`related`), and so do the backups that it continues.
                for each in chain_of(backup, others) or [backup]:
                    each.related = True
                    through[each] = max(position, through.get(each, 0))
        self._used.update(through)
        for backup in through:
            add_names(evidence, backup, self._store.name, heads=backup in earlier)
        self.names.resolve()
        for backup, position in through.items():
            tick = self._step(f"reading {backup.file.path.name}", backup.stores[self._key])
            add_rows(evidence, self.names, backup, self._key, position, tick)
        if WITHHELD in meta or not meta:
            # A placeholder may stand for a deleted event, which a backup must not bring back.
            evidence.execute(
                "DELETE FROM candidate AS c WHERE source = ? AND EXISTS "
                "(SELECT 1 FROM candidate WHERE position = c.position AND metadata_type = ? AND source != c.source)",
                (FoundIn.BACKUP, LOST_MARK),
            )

    def _decide(
        self, meta: dict[str, Any] | None, reached: Reached | None, level: int, *, current_backup: bool
    ) -> None:
        evidence = self.evidence
        one = self.evidence.one
        stated = int((meta or {}).get("position", 0))
        streams = Streams(
            evidence,
            self.names,
            has_deletions=level >= CUTS,
            current_backup=current_backup,
            last_position=stated,
        )
        streams.decide(self._step(f"checking {self._store.name}", one("SELECT count(*) FROM candidate")))
        counted = int(one("SELECT total(version + 1) FROM stream"))
        end = self._last_position(stated, counted, trusted=meta is not None)
        evidence.execute("DELETE FROM kept WHERE position > ?", (end,))
        missing = end - one("SELECT count(*) FROM kept")
        gaps = Gaps(evidence, end, self._step(f"placing the lost events of {self._store.name}", missing))
        sum_misleads = gaps.sum_may_hide_versions()
        gaps.place_lost_versions()
        gaps.place_lost_positions(self.names)
        if gaps.end > end:
            self.losses.new_history = True
            self.losses.report.unknown.append(
                f"The log went on after position {end}, but its end is not known."
            )
        end = gaps.end
        # The last timestamp and the count of removed ids must never go back. The meta table may be outdated, so each is
        # raised to the highest value that the rows show.
        last_us = one(
            "SELECT max(epoch_us) FROM kept CROSS JOIN candidate ON number = candidate WHERE verified"
        )
        self.state = StoreState(
            end,
            max(int((meta or {}).get("epoch_us", 0)), last_us or 0),
            max(
                int((meta or {}).get("deleted_ids", 0)),
                one("SELECT max(total) FROM deletion WHERE total < ?", _IMPLAUSIBLE_COUNT) or 0,
            ),
        )
        self._find_start(meta, reached, heads_known=counted >= end and not sum_misleads)
        self._use_earlier_folders(streams, placeholders=meta is not None and WITHHELD not in meta)
        self._describe(streams)

    def _use_earlier_folders(self, streams: Streams, *, placeholders: bool) -> None:
        # This is step 5. `stores` has this store as each of those folders shows it. A stream is *withheld* if it may
        # have been deleted, so its gaps are not filled. Those of earlier salvages are filled only with `placeholders`.
        stores = self._earlier.stores(self._key, has_gaps=has_gaps(self.evidence))
        fill_gaps(self.evidence, stores, set(streams.findings.withheld), placeholders=placeholders)
        # An earlier salvage may have lost deletes that such a folder still shows, so they are repeated now. The result
        # of `repeat_deletes` is the streams that it leaves alone, because the delete could cost later events.
        for store in (each for each in stores if each.folder.has_lost_entries):
            logged = {each.stream_id for each in logged_events(self._directory, self._store)}
            if names := repeat_deletes(self.evidence, store, logged):
                self.losses.report.unknown.append(
                    f"{store.folder.path} shows that events of these streams were removed, which an earlier salvage "
                    f"has brought back. Check them, as they have other events too: {listed(names)}."
                )

    def _last_position(self, stated: int, counted: int, *, trusted: bool) -> int:
        """Return the store's last position. An outdated meta table states too low a one."""
        one = self.evidence.one
        # A placeholder in `$lost` may stand at a position that a removed event is also counted for.
        counted -= one("SELECT version + 1 FROM stream WHERE name = ?", LOST_STREAM) or 0
        verified = one("SELECT position FROM kept WHERE verified ORDER BY position DESC") or 0
        # A single index entry may be damaged, so a position beyond the stated one needs two indexes that agree.
        listed_twice = one(
            "SELECT position FROM by_id i WHERE position > ? AND EXISTS (SELECT 1 FROM by_stream x WHERE "
            "x.position = i.position AND x.stream = i.stream) ORDER BY position DESC",
            stated,
        )
        # A subscription's checkpoint and the record of a removed event also prove that the store reached a position.
        named_positions = [
            values[_SUBSCRIPTION_CHECKPOINT] for _, values in self.evidence.others("subscription")
        ]
        named_positions += [values[_REMOVED_POSITION] for _, values in self.evidence.others("removed")]
        end = int(max(stated, counted, verified, listed_twice or 0, *named_positions))
        following = "SELECT 1 FROM by_type WHERE position = ?1 UNION SELECT 1 FROM by_id WHERE position = ?1"
        # If the meta table is lost or has proved outdated, one index is enough for positions that follow directly.
        while (not trusted or end > stated) and one(following, end + 1):
            end += 1
        return end

    def _find_start(self, meta: dict[str, Any] | None, reached: Reached | None, *, heads_known: bool) -> None:
        """Set `settings` and `start`. If the meta table is lost or outdated, the file's last entry must be inferred.

        `reached` is the last of the journal's appends that has left a trace in the file, if any has.
        """
        directory = self._directory
        report = self.losses.report
        end = self.state.position
        meta_index = int((meta or {}).get("applied_index", self._store.created_index - 1))
        is_meta_current = meta is not None and meta.get("position") == self.state.position
        self.settings = {key: value for key, value in (meta or {}).items() if key in _SETTINGS}
        if is_meta_current:
            self.start = Start(after=meta_index, meta_after=meta_index, heads_known=heads_known)
            return
        # The replay can bring an outdated table up to date only if the journal reaches as far as the file did.
        if meta is None or not directory.covers(meta_index, max(meta_index + 1, directory.catalog_index)):
            self.settings.pop("policies", None)  # an outdated policy could remove events that must stay
            self.settings.pop("roll_up_ms", None)
            report.dropped.append(
                "Retention policies and corrections of times may be lost: check and set them again."
            )
        # The replay begins after the entry `after`. `exact` says that its first event will get its original position.
        whole = self.evidence.is_whole
        if reached is not None:
            after, exact = self._entry_at_end(reached)
        elif whole("event"):
            # The intact table of events has none of the journal's appends, so all of them are still to be applied.
            after = max(meta_index, directory.journal.first_index - 1)
            exact = True
        elif heads_known and whole("stream") and end and directory.catalog_index:
            # Damage may hide the traces of the appends, but the intact heads account for every position. The
            # catalogue's last entry is then the best estimate of the file's.
            after = directory.catalog_index
            exact = False
        else:
            # Nothing shows how far the file came. The replay reports the entries that the journal lacks as lost.
            after = meta_index
            exact = False
        self.start = Start(
            after=after,
            meta_after=meta_index,
            # The file probably has the entries up to here already, so an append among them is reported as doubtful.
            probably=directory.catalog_index,
            heads_known=heads_known,
            exact=exact,
            meta_current=False,
        )
        if not exact:
            self.losses.new_history = True
            report.unknown.append(f"The last position is not recorded, so events may be lost after {end}.")

    def _entry_at_end(self, reached: Reached) -> tuple[int, bool]:
        """Return the entry that appended the store's last position, and whether the numbers of events add up."""
        after = reached.entry
        lacking = self.state.position - reached.position
        for logged in events_with_skips(self.evidence, self.names, self._directory, self._store):
            # An entry is applied as a whole, so its other commands count even when no event is lacking any more.
            if logged.entry > reached.entry and (lacking > 0 or logged.entry == after):
                after = logged.entry
                lacking -= 1 + logged.skipped
        if lacking > 0:  # The journal has too few events, so the file is ahead of it or the match was wrong.
            after = max(reached.entry, self._directory.catalog_index or self._directory.journal.last_index)
        return after, lacking == 0

    def _describe(self, streams: Streams) -> None:
        losses = self.losses
        findings = streams.findings
        if findings.withheld:
            self.settings[WITHHELD] = 1
        sql = (
            "SELECT name, k.version, position, candidate IS NULL, verified FROM kept k "
            "CROSS JOIN stream s ON s.id = k.stream "
            "WHERE (candidate IS NULL OR NOT verified) AND k.version >= visible_from ORDER BY position"
        )
        for name, version, position, lost, verified in self.evidence.execute(sql):
            if lost:
                losses.lose(name, version, position, estimated=not verified)
            else:
                losses.distrust(name, version)
        losses.report.from_backups = self.evidence.one(
            "SELECT count(*) FROM kept k CROSS JOIN candidate c ON number = candidate CROSS JOIN stream s "
            "ON s.id = k.stream WHERE source = ? AND k.version >= visible_from AND name NOT GLOB '$*'",
            FoundIn.BACKUP,
        )
        if not self.start.heads_known:
            # Of some streams only the name is left, in the index of names or in a snapshot.
            sql = (
                "SELECT name FROM named WHERE kind = 'stream' "
                "UNION SELECT name FROM claim WHERE witness = 'snapshot' AND instr(name, ?) != 1 "
                "EXCEPT SELECT name FROM stream WHERE certain"
            )
            losses.open_ended.update(name for (name,) in self.evidence.execute(sql, (PRIVATE_PREFIX,)))
        # These streams have readable versions, but no verified event whose hash would prove their name. `min` over the
        # comparison is true only if every witness of the name is an index.
        only_indexed = self.evidence.execute(
            "SELECT name FROM stream s WHERE version >= visible_from AND NOT EXISTS "
            "(SELECT 1 FROM kept WHERE stream = s.id AND candidate NOT NULL AND verified) AND id > 0 AND name IN "
            "(SELECT name FROM claim WHERE kind = 'stream' AND id IN (0, s.id) GROUP BY name "
            "HAVING min(witness = 'index'))"
        )
        for names, sentence in (
            (
                [name for (name,) in only_indexed],
                "Only an index has the names of these streams, so damage may have changed them",
            ),
            (
                findings.withheld,
                "It cannot be known whether these streams were deleted, so their events are left out",
            ),
            (
                findings.vanished,
                "The file no longer has the first events of these streams, so they count as deleted",
            ),
            (
                findings.without_deletion,
                "It cannot be known whether these streams were deleted or only shortened",
            ),
        ):
            if names:
                losses.report.unknown.append(f"{sentence}: {listed(names)}.")
