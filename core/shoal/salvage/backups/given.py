"""Finds the backups of a damaged node, in what the user names and in the node's own `backup_dir`.

A directory of backups has *folders*, each of one history, and a folder's files are its *points*. An *origin* is a
history from which the node descends, as after a restore. `origins` maps each to the last log entry that the node has of
it. `Given` sorts what it finds into three collections:

- `backups` has the full backups and increments, from named files and from the folders that lead up to the node's state.
- `rounds` has the files of log entries in those folders, which can fill gaps in the journal.
- `earlier` has the folders to which the node no longer writes: those of its origins, those from before an earlier
  salvage, and those that have forked from it.
"""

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
        # Prefer a folder of the node's history that agrees with its journal. Next come one that has forked, and one of
        # an origin, which is a history from which the node descends.
        if agreeing := [each for each in folders if each.line.history == history and self._agrees(each)]:
            latest = agreeing[-1]
        elif related := [each for each in folders if each.line.history in (history, *origins)]:
            latest = related[-1]
        elif is_own and (history or not folders):
            raise InvalidRequest("it has none of this node, so check that the right disk is mounted")
        else:
            family, warnings = choose(path, folders)
            self.notes += [f"{warning}." for warning in warnings]
            latest = family[-1]
        if agreeing or not history:
            origins |= {name: max(last, origins.get(name, 0)) for name, last in latest.origins.items()}
        for folder in folders:
            if folder.line.path.resolve() not in self._seen:
                self._add_folder(folder, latest, origins, is_own=is_own)

    def _add_folder(self, folder: Folder, latest: Folder, origins: dict[str, int], *, is_own: bool) -> None:
        """Read a folder, list it in `earlier`, or both, unless it is of no use. `latest` fits the node best."""
        history = folder.line.history
        path = folder.line.path
        # A salvage that keeps the history records it as an origin too, and the node then begins another folder.
        is_same_history = history == (self._history or latest.line.history)
        precedes_salvage = is_same_history and folder.points[-1].entry <= origins.get(history, -1)
        is_current = folder == latest and (history != self._history or self._agrees(folder))
        if is_current or (precedes_salvage and self._history):
            self._read(folder, is_optional=is_own or history in origins)
        elif is_same_history and not precedes_salvage:
            self.notes.append(f"{path} has forked from this node, so only the events that both had are used.")
        elif self._history in folder.origins:
            self.notes.append(
                f"{path} is of a node that has continued from this data. Its later events and deletes are left out."
            )
        # A folder is earlier if it precedes a salvage, has the node's history without being current, or is an origin's.
        if precedes_salvage or (not is_current if is_same_history else history in origins):
            # A salvage that began a new history has ended the former one just before its own entry, or at it.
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
        last_points = [each for each in folder.points if each.entry <= index][-1:]
        # A point's mark begins with the random part of its last entry's term.
        for point in (each for each in last_points if each.mark):
            record = next(self._directory.journal.entries(point.entry - 1), None)
            if (
                record
                and record.index == point.entry
                and not point.mark.startswith(f"{record.term % TERM_IDS:04x}")
            ):
                return False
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
