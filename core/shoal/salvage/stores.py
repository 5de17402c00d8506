"""Salvages one store: examines it, writes its new file, replays the journal, and counts what was kept."""

# An *examination* decides what the store held at some log entry, and the journal's later entries are then *replayed*
# onto that. Its *evidence* is a scratch database, in which the table `candidate` has every copy of an event that was
# found, and `kept` has the events chosen for the new file.
#
# A backup has these attributes:
# - `index` is its last log entry.
# - `stores` maps a store's *key*, its name and the log entry that created it, to its last position.
# - `whole` says that it is intact, and `has_heads` that at least some rows of its table of streams were found.
# - `same_history` says that all of it is an earlier state of the damaged directory.
# - `related` is weaker: it is known to belong to that directory, if only by a shared event.
#
# *Earlier* folders have the backups from before a previous salvage, restore or fork. *Private documents* are shoal's
# own records, such as alarms and connectors, which are stored as snapshots.

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from copy import deepcopy
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final

import apsw
import msgspec

from shoal.model.encoding.alarm_items import alarm_items
from shoal.model.encoding.names import (
    ALARM_COLLECTION,
    COLLECTIONS,
    PRIVATE_PREFIX,
    is_session,
)
from shoal.model.machine.feature_levels import FIRST_LEVEL
from shoal.model.receipts import DOCUMENTS
from shoal.salvage.backups.earlier import EarlierFolders
from shoal.salvage.backups.rows import Backup, chain_of
from shoal.salvage.directory import DamagedDirectory, DamagedStore
from shoal.salvage.evidence import Evidence, FoundIn
from shoal.salvage.examination import Examination
from shoal.salvage.logged import logged_events
from shoal.salvage.losses import Losses, listed
from shoal.salvage.rebuild import Rebuilder
from shoal.salvage.replay import Replayer
from shoal.salvage.report import StoreReport
from shoal.salvage.unplaced import EXPORT, Unplaced
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.files import make_directory
from shoal.storage.disk.generation import FIRST_GENERATION, DataLayout
from shoal.storage.engine.engine import CHECKPOINT_BYTES, store_file
from shoal.storage.engine.store_db import StoreDb
from shoal.storage.queries import queries
from shoal.storage.tables.roll_ups_db import LIFE, has_roll_ups
from shoal.storage.tables.schema import SCHEMAS
from shoal.types import LOST_MARK

Progress = Callable[[str, int, int], None]
"""Takes the current step, such as "reading main", and how much of the step's total is done. It is called often."""

CACHE_BYTES: Final = 16 * 1024 * 1024
_TICK_ROWS: Final = 500


class StoreSalvage:
    """Writes the new files of the stores of `directory` at feature level `level`."""

    def __init__(
        self,
        directory: DamagedDirectory,
        backups: Sequence[Backup],
        earlier: EarlierFolders,
        layout: DataLayout,
        level: int,
        dependencies: Dependencies,
        progress: Progress,
    ) -> None:
        self._directory = directory
        self._backups = sorted(backups, key=lambda each: (each.index, each.whole), reverse=True)
        self._earlier = earlier
        self._layout = layout
        self._level = level
        self._dependencies = dependencies
        self._progress = progress
        self.rechained = False
        """Whether events may have other hashes than before."""
        self.has_placeholders = False

    def path_of(self, store: DamagedStore) -> Path:
        """Return the path of a store's new file."""
        return self._layout.of_store(FIRST_GENERATION, store.name) / store_file(
            store.name, store.created_index
        )

    def salvage(self, store: DamagedStore) -> Losses:
        """Write the new file of a store. The caller later adds the last applied entry, and the node's identity."""
        with ExitStack() as stack:
            examination = self._examine(store, stack)
            path = self.path_of(store)
            make_directory(self._dependencies.files, path.parent)
            losses = self._write(examination, store)
            with self._open(store) as new:
                # A placeholder's position may be a guess, and may really have held an event of an unknown stream. If a
                # replayed delete or cut removes that placeholder, nothing marks the loss. So `vacate` gives such
                # positions to the stream `$lost`, and the file is written again. This cannot be done beforehand,
                # because only a replay shows which deletes and cuts are accepted.
                must_rewrite = examination.vacate(partial(_first_left, new))
            if must_rewrite:
                for each in path.parent.glob(path.name + "*"):
                    self._dependencies.files.unlink(each)
                losses = self._write(examination, store)
            with self._open(store) as new:
                self.rechained |= not losses.nothing or losses.report.from_backups > 0
                self._count(new, losses.finish(partial(_first_readable, new)))
                self._export(examination, losses, store, new)
        return losses

    def _export(self, examination: Examination, losses: Losses, store: DamagedStore, new: StoreDb) -> None:
        """Write the events that were found, but have no place in the new store, to a file that can be imported."""
        key = (store.name, store.created_index)
        report = losses.report
        backups = [each for each in self._backups if key in each.stores]
        backup_is_ahead = any(each.same_history and each.stores[key] > new.state.position for each in backups)
        # `report.unknown` describes possible further losses. `lost_earlier` counts the placeholders of past salvages.
        may_lack_events = backup_is_ahead or losses.has_gaps or report.unknown
        earlier = self._earlier.stores(key, has_gaps=report.lost_earlier > 0)
        # Only a folder that a salvage has ended is sure to hold nothing but this node's own events.
        earlier = [each for each in earlier if each.folder.precedes_salvage]
        if may_lack_events or earlier:
            # This estimates the work. An event advances the progress when it is collected, and when it is written.
            total = examination.evidence.one("SELECT 2 * count(*) FROM candidate")
            unplaced = Unplaced(examination, new, self._step(f"exporting what {store.name} lacks", total))
            if may_lack_events:
                unplaced.add_rows(backups, key)
                unplaced.add_logged(logged_events(self._directory, store), losses)
            for each in earlier:
                unplaced.add_earlier(each)
            report.exported = unplaced.write(self._layout.data_dir / EXPORT.format(store.name))
            report.export = EXPORT.format(store.name) if report.exported else None
            self._dependencies.files.sync_dir(self._layout.data_dir)

    def _open(self, store: DamagedStore) -> closing[StoreDb]:
        schema = SCHEMAS[self._level].store
        vfs = self._dependencies.vfs
        return closing(StoreDb(self.path_of(store), cache_bytes=CACHE_BYTES, schema=schema, vfs=vfs))

    def _write(self, examination: Examination, store: DamagedStore) -> Losses:
        """Write the file and replay the journal. Returns the losses of the examination and those of the replay."""
        losses = deepcopy(examination.losses)
        with self._open(store) as new:
            from_backup = self._rebuild(examination, new)
        with self._open(store) as new:
            self._replay(examination, losses, store, new)
            receipts = PRIVATE_PREFIX + DOCUMENTS
            if losses.has_gaps:  # The receipts would keep other stores from sending the lost events again.
                new.connection.execute("DELETE FROM snapshot WHERE instr(stream, ?) = 1", (receipts,))
            from_backup = [
                name for name in from_backup if not name.startswith(receipts) and _lacks_secrets(new, name)
            ]
        # Backups omit secrets. A *session* is the document with an MQTT input's client id.
        if records := [name.removeprefix(PRIVATE_PREFIX) for name in from_backup if not is_session(name)]:
            losses.report.dropped.append(
                f"These records are as old as the backup, and lack their passwords and keys: {listed(records)}."
            )
        if inputs := [name.split("/")[-2] for name in from_backup if is_session(name)]:
            losses.report.dropped.append(
                "These MQTT inputs have lost their client ids, so they will not get the messages that the broker has "
                f"kept for them: {listed(inputs)}."
            )
        return losses

    def _examine(self, store: DamagedStore, stack: ExitStack) -> Examination:
        """Choose what the journal is replayed onto. The first of these that is possible wins.

        1. Nothing, if the journal has the store's whole life, because a replay cannot miss any damage.
        2. The damaged file with its gaps filled from backups, if that loses nothing.
        3. An intact backup that the journal continues, or that is no older than the file.
        4. The damaged file with its losses.
        """
        directory = self._directory
        key = (store.name, store.created_index)
        # This is the last log entry that the damaged databases are known to have applied.
        reached = max(store.applied_index, directory.catalog_index)
        # If the journal may lack its last entries, only the file's meta table can tell how far the store had come.
        knows_end = not directory.end_may_be_lost or store.meta is not None
        backups = [each for each in self._backups if key in each.stores]
        examination = self._begin(store, stack)
        if directory.is_replaced:
            # No store could be read in the directory, so backups stand in for it. The first one supplies the store's
            # state, so prefer the newest that still says which streams exist.
            if usable := [each for each in backups if each.same_history and each.index <= reached]:
                usable.sort(key=lambda each: not (each.whole or each.has_heads))
                examination.of_backups(usable, usable[0].level)
            return examination
        newest = max((each.index for each in backups if each.same_history), default=0)
        # The journal has the store's whole life. `covers` asks for every entry after its first argument.
        is_logged = knows_end and directory.covers(store.created_index - 1, reached)
        # A backup that is ahead of the journal may have later deletes.
        is_latest = newest <= directory.journal.last_index
        # This is choice 1. If a backup is not known to be related, the file is read first, to find a shared event.
        if is_logged and is_latest and all(each.related for each in backups):
            return examination
        level = min(self._level, directory.level_after(reached))
        if store.schema is not None:
            # The file's schema limits its level. The journal does so only if a configuration has survived in it.
            level = min(
                level if directory.configuration.members else self._level,
                max((n for n, each in SCHEMAS.items() if each.store <= store.schema), default=FIRST_LEVEL),
            )
        examination.of_file(backups, level, self._throttled(f"reading {store.name}"))
        # This is choice 2. The replay begins after the entry `start.after`, and must reach the newest backup.
        if examination.losses.nothing and directory.covers(examination.start.after, newest):
            return examination
        # Choice 1 was only put off to check the backups.
        if is_logged and is_latest:
            return self._begin(store, stack)
        # The file does not suffice. Try the newest intact backup that the journal continues, or that is no older than
        # the file.
        for backup in (each for each in backups if each.same_history and each.whole):
            continued = knows_end and directory.covers(backup.index, reached)
            # Damage can make `reached` too low. So the backup must also have the file's last position, and must not end
            # before entries that the journal has dropped, because the file had applied those.
            newer = (
                backup.index >= reached
                and not directory.precedes_journal(backup.index)
                and backup.meta(store.name)["position"] >= examination.state.position
            )
            # If `reached` is before the store's creation, the file's age is unknown. An incremental backup is usable
            # only with its `chain`, the backups that it builds on.
            if (continued or (newer and reached >= store.created_index)) and (
                chain := chain_of(backup, backups)
            ):
                file_has_events = examination.evidence.one(
                    "SELECT 1 FROM candidate WHERE source != ?", FoundIn.BACKUP
                )
                examination = self._begin(store, stack)
                examination.of_backups(chain, min(self._level, directory.level_after(backup.index)))
                # The file may have what the backups lack.
                if file_has_events and examination.losses.has_gaps:
                    examination = self._begin(store, stack)
                    examination.of_file(backups, level, self._throttled(f"reading {store.name}"))
                    break
                return examination
        return self._begin(store, stack) if is_logged else examination

    def _begin(self, store: DamagedStore, stack: ExitStack) -> Examination:
        """Discard the previous examination, and return an empty one. Left empty, it has the whole journal replayed."""
        stack.close()
        path = self._layout.directory(FIRST_GENERATION) / "salvage.scratch"
        stack.callback(path.unlink, missing_ok=True)
        evidence = stack.enter_context(closing(Evidence(path, self._dependencies.vfs)))
        return Examination(evidence, self._directory, store, self._earlier, self._step)

    def _rebuild(self, examination: Examination, new: StoreDb) -> list[str]:
        """Fill the new file from the evidence. Return the private documents that had to be taken from a backup."""
        evidence = examination.evidence
        rebuilder = Rebuilder(evidence, examination.names, new, partial(_commit, new))
        new.db.begin()
        new.db.put_meta(**examination.settings)
        total = evidence.one("SELECT count(*) + (SELECT count(*) FROM kept_roll_up) FROM kept")
        rebuilder.write(examination.state, self._step(f"writing {examination.losses.report.name}", total))
        return rebuilder.from_backup

    def _replay(self, examination: Examination, losses: Losses, store: DamagedStore, new: StoreDb) -> None:
        def commit(index: int) -> None:
            _commit(new)
            self._progress(
                f"replaying the journal for {store.name}", index, self._directory.journal.last_index
            )

        replayer = Replayer(new, examination.evidence, losses, examination.start)
        # Payloads that are too large for SQLite are set aside in this directory.
        aside = (self._dependencies.files, self._layout.root / "oversized")
        commit(replayer.replay(self._directory, store, aside, commit))

    def _count(self, new: StoreDb, report: StoreReport) -> None:
        execute = new.connection.execute
        report.events, placeholders = execute(
            "SELECT total(metadata_type IS NOT ?1 AND s.name NOT GLOB '$*'), total(metadata_type IS ?1) FROM event e "
            "CROSS JOIN stream s ON s.id = e.stream WHERE e.version >= visible_from AND NOT tombstoned",
            (LOST_MARK,),
        ).get
        report.events = int(report.events)
        report.lost_earlier = max(0, int(placeholders) - report.lost_events)
        self.has_placeholders |= placeholders > 0
        # This selects the names with the prefix ?1, because the byte 0xFF never occurs in UTF-8.
        private = "stream >= ?1 AND stream < ?1 || x'ff'"
        report.kept = {
            "snapshots": execute(
                f"SELECT count(*) FROM snapshot WHERE NOT ({private})", (PRIVATE_PREFIX,)
            ).get,
            "subscriptions": len(new.subscriptions()),
            "policies": len(new.state.policies),
        }
        rolled_up = f"SELECT count(*) FROM rolled_up r JOIN stream s ON s.id = r.stream WHERE life = {LIFE}"
        if has_roll_ups(new.connection) and (streams := execute(rolled_up).get):
            report.kept["streams with roll-ups"] = streams
        for name in COLLECTIONS:
            sql = f"SELECT data, max(version) FROM snapshot WHERE {private} GROUP BY stream"
            documents = execute(sql, (PRIVATE_PREFIX + name,))
            items = dict.fromkeys(item for data, _ in documents for item in msgspec.json.decode(data))
            report.kept[name] = len(alarm_items(items).alarms if name == ALARM_COLLECTION else items)

    def _throttled(self, step: str) -> Callable[[int, int], None]:
        calls = count()
        return lambda done, total: None if next(calls) % _TICK_ROWS else self._progress(step, done, total)

    def _step(self, step: str, total: int) -> Callable[[], None]:
        rows = count()
        show = self._throttled(step)
        return lambda: show(min(next(rows), total), total)


def _lacks_secrets(store: StoreDb, document_id: str) -> bool:
    """Whether a document from a backup still lacks the metadata with its secrets, which a replay may restore."""
    sql = "SELECT metadata IS NULL FROM snapshot WHERE stream = ? ORDER BY version DESC LIMIT 1"
    return bool(store.connection.execute(sql, (document_id,)).get)


def _first_readable(store: StoreDb, stream_id: str) -> int:
    head = queries.head(store.connection, stream_id)
    return 0 if head is None else head.visible_from


def _first_left(store: StoreDb, stream_id: str) -> int:
    """Return the first version whose row the stream needs. After a soft delete at feature level 1, it needs all."""
    head = queries.head(store.connection, stream_id)
    return head.visible_from if head is not None and (head.tombstoned or head.deletion is not None) else 0


def _commit(store: StoreDb) -> None:
    # The index 0 records no applied entry. That is added when the salvage seals the file.
    store.commit(0, 0)
    if store.db.wal_bytes() >= CHECKPOINT_BYTES:
        store.db.connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
