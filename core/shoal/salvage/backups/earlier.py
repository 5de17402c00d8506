"""Fills gaps from the folders of backups that a salvage, a restore or a fork has ended.

Their rounds do not lead up to the journal, and a salvage has changed the hashes of events since. So such a folder is
restored into a scratch directory, which also carries out its deletes. It only ever replaces a placeholder that is still
readable, and so undoes no later delete.
"""

# For example, a salvage without backups left a placeholder for version 7 of a stream, and the node's backups continued
# in a new folder. A second salvage finds that event in the old folder, and `fill_gaps` puts it back.
#
# Queries on `Evidence` use the salvage's scratch database. There, `candidate` has every copy of an event that was
# found, `kept` has the events of the new store with the candidate chosen for each, and `stream` has its streams.
# `evidence.one` returns a query's first result, or None. Queries on `_execute` use the restored folder.

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from shutil import rmtree
from typing import Any, Final, NamedTuple

import apsw

from shoal.errors import ShoalError
from shoal.node.backups.restore import import_backups
from shoal.salvage.evidence import Evidence, FoundIn
from shoal.storage.backups.selection import open_files, select
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.files import make_directory
from shoal.storage.disk.generation import FIRST_GENERATION, DataLayout
from shoal.storage.engine.engine import store_file
from shoal.storage.journal.segment import Identity
from shoal.storage.tables.database import open_connection, read_meta
from shoal.types import LOST_MARK, MAX_VERSION

SCRATCH: Final = "earlier"
"""The directory among the new databases into which folders are restored."""

_CACHE_BYTES: Final = 2 * 1024 * 1024
_READABLE: Final = (
    "SELECT s.name, t.name, e.* FROM event e CROSS JOIN stream s ON s.id = e.stream CROSS JOIN type t ON t.id = e.type "
    f"WHERE e.version >= visible_from AND NOT tombstoned AND metadata_type IS NOT '{LOST_MARK}'"
)
# This selects from the tables of `Evidence`. A *gap* is an event of the new store that has no copy, is not verified, or
# is the placeholder of an earlier salvage. The last column is true for such a placeholder.
_GAPS: Final = (
    f"SELECT k.position, k.stream, name, k.version, event_id, metadata_type IS '{LOST_MARK}' FROM kept k "
    "CROSS JOIN stream s ON s.id = k.stream LEFT JOIN candidate c ON c.number = k.candidate "
    f"WHERE k.version >= visible_from AND (k.candidate IS NULL OR NOT verified OR metadata_type = '{LOST_MARK}')"
)


class EarlierFolder(NamedTuple):
    """A folder that the damaged node no longer writes to."""

    path: Path
    is_prefix: bool
    """Whether the node has had all its events, at the same positions."""
    has_lost_entries: bool
    """Whether it may have appends and deletes that the node's last salvage has lost without a placeholder."""

    @property
    def precedes_salvage(self) -> bool:
        """Whether a salvage has ended it, so that all its events and deletes are the node's own."""
        return self.is_prefix or self.has_lost_entries


class EarlierStore:
    """One store as it is at the end of an earlier folder."""

    def __init__(self, folder: EarlierFolder, connection: apsw.Connection) -> None:
        self.folder = folder
        self.written_us = int(read_meta(connection).get("epoch_us", 0))
        self._execute: Callable[..., Any] = connection.execute

    def events(self) -> Iterator[tuple[Any, ...]]:
        """Yield the stream, the type and the columns of each readable event."""
        yield from self._execute(_READABLE)

    def event_at(self, position: int, stream: str, version: int) -> tuple[Any, ...] | None:
        """Return an item of `events`, if there is one at this place."""
        sql = f"{_READABLE} AND position = ? AND s.name = ? AND e.version = ?"
        return next(iter(self._execute(sql, (position, stream, version)).fetchall()), None)

    def has_removed(self, stream: str, version: int) -> bool:
        """Return whether a delete or retention has removed an event."""
        sql = "SELECT 1 FROM stream WHERE name = ? AND (tombstoned OR visible_from > ?)"
        return bool(self._execute(sql, (stream, version)).get)

    def removals(self) -> Iterator[tuple[str, int, bool, bool]]:
        """Yield each stream that lacks events, its first version, whether it is deleted, and whether permanently."""
        yield from self._execute(
            "SELECT name, visible_from, tombstoned OR visible_from > version, tombstoned FROM stream "
            "WHERE tombstoned OR visible_from"
        )

    def shared_through(self, evidence: Evidence) -> int:
        """Return the position up to which the damaged store has had the same events."""
        if self.folder.is_prefix:
            return MAX_VERSION
        # Two histories agree up to where they part, so search backwards for the last event that both have.
        sql = "SELECT 1 FROM candidate WHERE position = ? AND event_id = ? AND epoch_us = ?"
        with closing(self._execute("SELECT position, event_id, epoch_us FROM event ORDER BY 1 DESC")) as rows:
            return next((row[0] for row in rows if evidence.one(sql, *row)), 0)


class EarlierFolders:
    """Restores each folder when it is first needed. `close` removes the results."""

    def __init__(
        self,
        folders: Sequence[EarlierFolder],
        target: DataLayout,
        dependencies: Dependencies,
        progress: Callable[[str, int, int], None],
    ) -> None:
        self.notes: list[str] = []
        self._folders = folders
        self._scratch = target.root / SCRATCH
        self._dependencies = dependencies
        self._progress = progress
        self._restored: dict[EarlierFolder, Path] = {}
        self._connections = ExitStack()

    def stores(self, key: tuple[str, int], *, has_gaps: bool) -> list[EarlierStore]:
        """Return a store in the folders that may have what it lacks. This closes those of the previous call."""
        self._connections.close()
        # `key` is the store's name and the index of the entry that created it.
        found = []
        for folder in (each for each in self._folders if has_gaps or each.has_lost_entries):
            if folder not in self._restored:
                self._restored[folder] = self._restore(folder.path)
            if (path := self._restored[folder] / store_file(*key)).exists():
                opened = open_connection(path, cache_bytes=_CACHE_BYTES, vfs=self._dependencies.vfs)
                found.append(EarlierStore(folder, self._connections.enter_context(closing(opened))))
        return found

    def _restore(self, folder: Path) -> Path:
        layout = DataLayout(self._scratch / str(len(self._restored)))
        make_directory(self._dependencies.files, layout.root)

        def progress(_size: int) -> None:
            self._progress(f"restoring {folder.name}", 0, 0)

        try:
            chosen = select(folder, None, progress)
            backups, rounds = open_files(chosen.paths, progress)
            import_backups(
                backups, layout, Identity("", "", b""), self._dependencies, progress, rounds=rounds
            )
        except (ShoalError, OSError) as error:
            rmtree(layout.data_dir)
            self.notes.append(f"Warning: {folder} may have what is lost, but cannot be restored: {error}.")
        else:
            self.notes += [f"Warning: {each}." for each in chosen.warnings]
        return layout.directory(FIRST_GENERATION)

    def close(self) -> None:
        """Remove the restored folders."""
        self._connections.close()
        if self._scratch.exists():
            rmtree(self._scratch)


def has_gaps(evidence: Evidence) -> bool:
    """Return whether the new store would have a placeholder, or an event that no hash verifies."""
    return evidence.one(_GAPS) is not None


def fill_gaps(
    evidence: Evidence, stores: Sequence[EarlierStore], withheld: Collection[str], *, placeholders: bool
) -> None:
    """Fill the gaps outside the `withheld` streams. Those of earlier salvages are filled only with `placeholders`."""
    # No deleted event may come back. The `withheld` streams may have been deleted, and `placeholders` is false if an
    # earlier salvage's placeholders may stand for such events. The removals in `ancestors` are the node's own, so they
    # hold even if an older folder still has the event.
    ancestors = [each for each in stores if each.folder.precedes_salvage]
    for store in stores:
        sql = f"{_GAPS} AND k.position <= ? ORDER BY k.position"
        for position, number, name, version, own_id, is_old_placeholder in evidence.execute(
            sql, (store.shared_through(evidence),)
        ):
            if name in withheld or (is_old_placeholder and not placeholders):
                continue
            found = store.event_at(position, name, version)
            if found is None or any(each.has_removed(name, version) for each in ancestors):
                continue
            # The skipped fields are the stream's name, and the row's position, stream number, version and type number.
            _, event_type, _, _, _, _, event_id, *rest = found
            # A sender may have repeated the lost event since, and a stream holds each id only once.
            is_used = evidence.one(
                "SELECT 1 FROM used_id WHERE stream = ? AND event_id = ?", number, event_id
            )
            if event_id == own_id or not is_used:
                evidence.add(
                    "event", FoundIn.BACKUP, (position, number, version, event_type, event_id, *rest)
                )
                evidence.execute(
                    "UPDATE kept SET candidate = last_insert_rowid(), verified = 1 WHERE position = ?",
                    (position,),
                )


def repeat_deletes(evidence: Evidence, store: EarlierStore, logged: Collection[str]) -> list[str]:
    """Add the deletes that an earlier salvage has lost to `evidence`, so that this salvage carries them out.

    Returns the streams that are left alone, because repeating their removal could cost later events. `logged` has the
    streams to which the journal appends.
    """
    doubtful = []
    for name, visible_from, is_deleted, tombstoned in store.removals():
        # This finds the stream only if the new store would show events that the folder has removed.
        sql = "SELECT id, version FROM stream WHERE name = ? AND visible_from < min(?, version + 1)"
        for number, version in evidence.execute(sql, (name, visible_from)).fetchall():
            sql = "SELECT 1 FROM candidate WHERE stream = ? AND epoch_us > ?"
            # The repeated delete takes the whole stream. That is safe only if the folder shows the whole stream as
            # deleted, and nothing was appended to it after the folder's last write.
            if is_deleted and name not in logged and not evidence.one(sql, number, store.written_us):
                # The last three columns are `visible_from`, `tombstoned` and `recreated_from`.
                removal = (number, name, version + 1, tombstoned, version + 1)
                evidence.execute("INSERT OR IGNORE INTO removal VALUES (?,?,?,?,?)", removal)
            else:
                doubtful.append(name)
    return doubtful
