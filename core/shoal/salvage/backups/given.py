"""Finds the backups of a damaged node, in what the user names and in the node's own `backup_dir`.

A directory of backups has *folders*, each of one history, and a folder's files are its *points*. An *origin* is a
history from which the node descends, as after a restore. `origins` maps each to the last log entry that the node has of
it. `Given` sorts what it finds into three collections:

- `backups` has the full backups and increments, from named files and from the folders that lead up to the node's state.
- `rounds` has the files of log entries in those folders, which can fill gaps in the journal.
- `earlier` has the folders to which the node no longer writes: those of its origins, those from before an earlier
  salvage, and those that have forked from it.
"""

# A folder's `line` has its path and history, and a point's `entry` is the index of its last log entry. The rounds of an
# earlier folder do not lead up to the journal, so `shoal.salvage.backups.earlier` restores such a folder separately,
# and uses it only for events that would otherwise be placeholders.

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cached_property
from pathlib import Path

from shoal.errors import InvalidRequest, StorageError
from shoal.raft.entry_ids import TERM_IDS
from shoal.raft.log import Kind
from shoal.salvage.backups.earlier import EarlierFolder
from shoal.salvage.backups.reading import Chunks
from shoal.salvage.backups.rows import Backup
from shoal.salvage.directory import DamagedDirectory
from shoal.salvage.report import LEAVE_OUT
from shoal.storage.backups.layout import needed
from shoal.storage.backups.selection import Folder, choose, folders_in
from shoal.storage.tables.database import origins_in
from shoal.storage.tables.schema import SALVAGED


class Given:
    """The backups for one salvage. `history` is that of the damaged directory, if it can be read."""

    def __init__(
        self, directory: DamagedDirectory, history: str | None, progress: Callable[[str, int, int], None]
    ) -> None:
        self.backups: list[Backup] = []
        self.rounds: dict[str, list[Path]] = {}
        """The rounds, by their history."""
        self.earlier: list[EarlierFolder] = []
        self.notes: list[str] = []
        self._directory = directory
        self._history = history
        self._progress = progress
        self._seen: set[Path] = set()

    def add_named(self, path: Path) -> None:
        """Add a file or a directory that the user has named. Raises InvalidRequest and StorageError."""
        try:
            if path.is_dir():
                self._add_directory(path, is_own=False)
            else:
                self._add_files([Backup(Chunks(path, self._progress), self._history)])
        except OSError as error:
            raise InvalidRequest(f"{path} cannot be read ({error.strerror}): {LEAVE_OUT}") from error
        except (InvalidRequest, StorageError) as error:
            error.add_note(LEAVE_OUT)
            raise

    def add_own(self, path: Path) -> None:
        """Add the node's own directory. Nobody has asked for it, so it must not make the salvage fail."""
        try:
            self._add_directory(path, is_own=True)
        except (OSError, InvalidRequest, StorageError) as error:
            self.notes.append(f"Warning: the node's own backups in {path} cannot be used: {error}.")
        else:
            self.notes.append(f"The node's own backups in {path} were used.")

    def _add_directory(self, path: Path, *, is_own: bool) -> None:
        folders = folders_in(path)
        history = self._history
        origins = origins_in(self._directory.catalog or {})
        # `latest` becomes the folder that fits the node best. That is the last one that has the node's history and
        # agrees with its journal, or else the last one that has forked from the node or belongs to an origin.
        if agreeing := [each for each in folders if each.line.history == history and self._agrees(each)]:
            latest = agreeing[-1]
        elif related := [each for each in folders if each.line.history in (history, *origins)]:
            latest = related[-1]
        elif is_own and (history or not folders):
            raise InvalidRequest("it has none of this node, so check that the right disk is mounted")
        else:
            # No folder is known to be the node's, so choose as a restore does. The lineage ends with the newest folder,
            # after those of its origins. If the choice is in doubt, `choose` raises an error that lists the folders.
            lineage, warnings = choose(path, folders)
            self.notes += [f"{warning}." for warning in warnings]
            latest = lineage[-1]
        # The damaged catalogue may have lost its origins. Those of `latest` are the node's too if it is the node's own
        # folder, or if it must stand for a node whose history is unreadable.
        if agreeing or not history:
            origins |= {name: max(last, origins.get(name, 0)) for name, last in latest.origins.items()}
        for folder in folders:
            if folder.line.path.resolve() not in self._seen:
                self._add_folder(folder, latest, origins, is_own=is_own)

    def _add_folder(self, folder: Folder, latest: Folder, origins: dict[str, int], *, is_own: bool) -> None:
        """Read a folder, list it in `earlier`, or both, unless it is of no use. `latest` fits the node best."""
        history = folder.line.history
        path = folder.line.path
        is_same_history = history == (self._history or latest.line.history)
        # A salvage that keeps the history records it as an origin too, and the node then begins another folder. A
        # folder that ends by that origin's last entry was therefore ended by a salvage, and not by a fork.
        precedes_salvage = is_same_history and folder.points[-1].entry <= origins.get(history, -1)
        # Even the best folder may have forked. The journal can show that only for a folder of its own history.
        is_current = folder == latest and (history != self._history or self._agrees(folder))
        # A folder from before a salvage is read too, if the node's readable history shows that it is the node's.
        if is_current or (precedes_salvage and self._history):
            # A backup that shares neither the history nor an event with the node makes the salvage fail, unless it is
            # optional. Nobody has asked for the node's own backups, and those of an origin are known to be related.
            self._read(folder, is_optional=is_own or history in origins)
        elif is_same_history and not precedes_salvage:
            self.notes.append(f"{path} has forked from this node, so only the events that both had are used.")
        elif self._history in folder.origins:
            self.notes.append(
                f"{path} is of a node that has continued from this data. Its later events and deletes are left out."
            )
        # A folder is earlier if it precedes a salvage, has the node's history without being current, or is an origin's.
        if precedes_salvage or (not is_current if is_same_history else history in origins):
            # A salvage that began a new history has ended the former one just before its own entry, or at it. The
            # folder of that history may have appends and deletes that the salvage lost without leaving a placeholder.
            salvage_index = int((self._directory.catalog or {}).get(SALVAGED, -1))
            lost_entries = not is_same_history and origins[history] in (salvage_index - 1, salvage_index)
            self.earlier.append(
                EarlierFolder(path, is_prefix=precedes_salvage, has_lost_entries=lost_entries)
            )
        self._seen.add(path.resolve())

    def _read(self, folder: Folder, *, is_optional: bool) -> None:
        """Add the rounds of a folder and its latest chain of files, or all its files if that chain is damaged."""
        history = folder.line.history
        files = [each for each in folder.points if each.kind != "round"]
        # A *chain* is a full backup with the increments that lead from it to the given file.
        chain = needed(files[-1], files) if files else []
        backups = [Backup(Chunks(each.path, self._progress), self._history, history) for each in chain]
        # A chain whose first file has a parent lacks its full backup.
        if chain and (chain[0].parent or not all(each.whole for each in backups)):
            others = (each for each in files if each not in chain)
            backups += [Backup(Chunks(each.path, self._progress), self._history, history) for each in others]
        for each in backups:
            each.is_optional = is_optional
        self._add_files(backups)
        self.rounds.setdefault(history, []).extend(
            each.path for each in folder.points if each.kind == "round"
        )

    def _add_files(self, backups: Sequence[Backup]) -> None:
        self.backups += [each for each in backups if each.stores]
        for each in backups:
            if each.file.damaged:
                cost = "all its data could be read" if each.whole else "parts of it cannot be read"
                self.notes.append(
                    f"The backup {each.file.path} is damaged, and {cost}. Make a new full backup."
                )

    def _agrees(self, folder: Folder) -> bool:
        """Return False if the folder has another entry in place of the journal's last command.

        The node has then gone back in time without noticing, and the folder's state would replace its new events.
        """
        if self._last_command is None:
            return True
        index, term = self._last_command
        # The same index with another term means a fork. First compare the last point up to the command, if the journal
        # still has that point's entry. A point's `mark` begins with the random part of that entry's term, in hex.
        last_points = [each for each in folder.points if each.entry <= index][-1:]
        for point in (each for each in last_points if each.mark):
            record = next(self._directory.journal.entries(point.entry - 1), None)
            if (
                record
                and record.index == point.entry
                and not point.mark.startswith(f"{record.term % TERM_IDS:04x}")
            ):
                return False
        # The command's own index may lie within the next point. Only a round has single entries to compare it with.
        next_point = next((each for each in folder.points if each.entry > index), None)
        records = (
            self._directory.journal.records_in(next_point.path)
            if next_point and next_point.kind == "round"
            else []
        )
        return all(each.term == term for each in records if each.index == index)

    @cached_property
    def _last_command(self) -> tuple[int, int] | None:
        """The index and term of the last command that is known to be committed."""
        directory = self._directory
        committed = directory.journal.last_index if directory.role == "single" else directory.catalog_index
        commands = (each for each in directory.journal.entries() if each.kind is Kind.NORMAL)
        return max(((each.index, each.term) for each in commands if each.index <= committed), default=None)


def open_backups(
    directory: DamagedDirectory,
    history: str | None,
    named: Sequence[Path],
    own: Path | None,
    progress: Callable[[str, int, int], None],
) -> Given:
    """Open the `named` backups and the node's `own`. Raises InvalidRequest and StorageError for a named one."""
    given = Given(directory, history, progress)
    for path in named:
        given.add_named(path)
    # Without a history, the named backups say which store is meant.
    if own is not None and (history or not named):
        given.add_own(own)
    return given
