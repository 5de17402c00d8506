"""Turns the files and directories that the user names into backups and rounds."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from shoal.errors import InvalidRequest
from shoal.salvage.backups.reading import Chunks
from shoal.salvage.backups.rows import Backup
from shoal.storage.backups.layout import lines_in, needed
from shoal.storage.backups.selection import choose_line


def open_backups(
    paths: Sequence[Path], history: str | None, progress: Callable[[str, int, int], None]
) -> tuple[list[Backup], dict[str, list[Path]], list[str]]:
    """Return the backups, the rounds by their history, and notes for the user. Raises InvalidRequest."""
    backups = [Backup(Chunks(path, progress), history) for path in paths if not path.is_dir()]
    rounds: dict[str, list[Path]] = {}
    notes = []
    for directory in filter(Path.is_dir, paths):
        lines = {line: points for line in lines_in(directory) if (points := line.points())}
        if not lines:
            raise InvalidRequest(
                f"{directory} has no regular backups: check that its disk is mounted, or name each file with --backup"
            )
        points, warnings = choose_line({k: v for k, v in lines.items() if k.history == history} or lines)
        notes += [f"{warning}." for warning in warnings]
        own = next(line.history for line in lines if lines[line] is points)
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
