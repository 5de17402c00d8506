"""Turns the files and directories that the user names into backups and rounds."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from shoal.salvage.backups.reading import Chunks
from shoal.salvage.backups.rows import Backup
from shoal.storage.backups.layout import needed
from shoal.storage.backups.selection import choose, folders_in


def open_backups(
    paths: Sequence[Path], history: str | None, progress: Callable[[str, int, int], None]
) -> tuple[list[Backup], dict[str, list[Path]], list[str]]:
    """Return the backups, the rounds by their history, and notes for the user. Raises InvalidRequest."""
    backups = [Backup(Chunks(path, progress), history) for path in paths if not path.is_dir()]
    rounds: dict[str, list[Path]] = {}
    notes = []
    for directory in filter(Path.is_dir, paths):
        folders = folders_in(directory)
        family, warnings = choose(directory, [f for f in folders if f.line.history == history] or folders)
        notes += [f"{warning}." for warning in warnings]
        own, points = family[-1].line.history, family[-1].points
        rounds.setdefault(own, []).extend(each.path for each in points if each.kind == "round")
        files = [each for each in points if each.kind != "round"]
        chain = needed(files[-1], files) if files else []
        found = [Backup(Chunks(each.path, progress), history, own) for each in chain]
        if chain and (chain[0].parent or not all(each.whole for each in found)):
            found += [
                Backup(Chunks(each.path, progress), history, own) for each in files if each not in chain
            ]
        backups += found
    for each in backups:
        if each.file.damaged:
            cost = "all its data could be read" if each.whole else "parts of it cannot be read"
            notes.append(f"The backup {each.file.path} is damaged, and {cost}. Make a new full backup.")
    return [each for each in backups if each.stores], rounds, notes
