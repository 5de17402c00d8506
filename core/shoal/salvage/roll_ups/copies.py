"""Adds the copies of roll-ups in a backup and in the journal to the evidence about a store."""

from __future__ import annotations

from typing import Any

from shoal.model.machine.commands import DeleteStream, RemoveRollUps, RollUpAndCut
from shoal.salvage.backups import Backup
from shoal.salvage.directory import DamagedDirectory, DamagedStore
from shoal.salvage.evidence import Evidence, Source
from shoal.salvage.logged import commands_of
from shoal.salvage.names import Names
from shoal.storage.tables.roll_ups_db import TABLES


def add_backed_up(
    evidence: Evidence, names: Names, backup: Backup, name: str, meta: dict[str, Any] | None, *, current: bool
) -> None:
    """Add the roll-ups of a backup that is not ahead of the file. `meta` is the file's.

    Unless the backup is as `current` as the file, a row may have been removed since. If the store's count of such
    removals does not rule that out, the row is added only if the file's index still has its key.
    """
    removals = "roll_up_removals"
    none_removed = current or (meta is not None and meta.get(removals) == backup.meta(name).get(removals))
    own = {row[0]: names.id_of(row[1]) for _, row in backup.rows(name, "stream")}
    for table, (stream, *fields) in backup.rows(name, *TABLES):
        if (number := own.get(stream)) is None:
            continue
        if table == "rolled_up":
            evidence.add(table, Source.TREE if current else Source.BACKUP, (number, *fields))
        elif none_removed or evidence.one(
            "SELECT 1 FROM roll_up_key WHERE (stream, life, start_us, interval_us) = (?,?,?,?)",
            number,
            *fields[:3],
        ):
            evidence.add_roll_up(Source.TREE if current else Source.BACKUP, (number, *fields[:-1]))


def add_logged(
    evidence: Evidence, names: Names, directory: DamagedDirectory, store: DamagedStore, through: int
) -> None:
    """Add the rows in the entries up to `through`, which the file already has, and note the deletes among them.

    A command may have been refused. So its row is added only if the index has the key, and the stream was cut that far.
    """
    listed = (
        "SELECT life FROM roll_up_key k JOIN stream s ON s.id = k.stream "
        "WHERE stream = ? AND start_us = ? AND interval_us = ? AND life <= ? AND visible_from >= ? ORDER BY life DESC"
    )
    for index, _, command in commands_of(directory, store):
        if index > through:
            break
        if isinstance(command, DeleteStream):
            evidence.execute("INSERT OR IGNORE INTO logged_delete VALUES (?)", (command.stream_id,))
        elif isinstance(command, RollUpAndCut | RemoveRollUps):
            number, first = names.id_of(command.stream_id), command.first_version
            end = command.before_version if isinstance(command, RollUpAndCut) else first
            for row in command.rows:
                if (life := evidence.one(listed, number, *row.key, first, end)) is not None:
                    evidence.add_roll_up(Source.JOURNAL, (number, life, *row.key, row.end_us, row.data))
