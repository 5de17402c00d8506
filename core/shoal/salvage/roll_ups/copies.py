"""Adds the copies of roll-ups in backups and in the journal to the evidence about a store."""

# A row's key is its stream, its *life* (the stream's first version after its last delete), its start and its interval.
# The scratch table `roll_up_key` has the keys that the damaged file's index still lists. `rolled_up` has the number and
# the checksum of the rows of each life. `shoal.salvage.roll_ups.choice` later picks among the copies.

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

from shoal.model.machine.commands import DeleteStream, RemoveRollUps, RollUpAndCut
from shoal.salvage.backups.rows import Backup, chain_of
from shoal.salvage.directory import DamagedDirectory, DamagedStore
from shoal.salvage.evidence import Evidence, FoundIn
from shoal.salvage.logged import commands_of
from shoal.salvage.names import Names
from shoal.storage.series.roll_up_rows import KEPT, ROWS, Run

_HAS_KEY: Final = "(stream, life, start_us, interval_us) = (?,?,?,?)"


def add_backed_up(
    evidence: Evidence,
    names: Names,
    backups: Sequence[Backup],
    name: str,
    meta: dict[str, Any] | None,
    *,
    current: bool,
) -> None:
    """Add the roll-ups as of `backups[0]`, which is the newest backup, but not newer than the damaged file.

    `meta` is the file's meta table, and `current` says that the backup is as recent as the file. If it is older, a row
    may have been removed since. Unless the store's count of such removals rules that out, the row is added only if the
    file's index still has its key.
    """
    newest = backups[0]
    removals = "roll_up_removals"
    none_removed = current or (meta is not None and meta.get(removals) == newest.meta(name).get(removals))
    # This maps the row id of each stream in the backup to its row id (`number`) in the damaged file.
    ids_in_file = {row[0]: names.id_of(row[1]) for _, row in newest.rows(name, "stream")}
    # TREE is the most trusted source: the file's intact b-trees. The rows of a current backup are just as good.
    source = FoundIn.TREE if current else FoundIn.BACKUP
    for table, (stream, *fields) in newest.rows(name, "rolled_up"):
        if (number := ids_in_file.get(stream)) is not None:
            evidence.add(table, source, (number, *fields))
    # A row is (id, stream, life, start_us, interval_us, end_us, data, digest).
    for is_latest, (_, stream, *fields, _) in _rows_as_of(evidence, backups, name):
        if (number := ids_in_file.get(stream)) is not None and (
            none_removed or evidence.one(f"SELECT 1 FROM roll_up_key WHERE {_HAS_KEY}", number, *fields[:3])
        ):
            evidence.add_roll_up(source if is_latest else FoundIn.BACKUP, (number, *fields))


def _rows_as_of(
    evidence: Evidence, backups: Sequence[Backup], name: str
) -> Iterator[tuple[bool, Sequence[Any]]]:
    """Yield the rows of the newest backup, and the last copy of each row that it keeps from earlier ones.

    The flag says that the copy cannot be outdated, because no backup of the chain is missing.
    """
    newest = backups[0]
    chain = chain_of(backups[0], backups)
    evidence.execute(
        "CREATE TABLE wanted (stream, life, start_us, interval_us, "
        "PRIMARY KEY (stream, life, start_us, interval_us)) WITHOUT ROWID"
    )
    # An increment has in `ROWS` only the rows that were written since its base. `KEPT` lists the keys of the others, as
    # runs of evenly spaced keys. These are `wanted` until they are found in an earlier backup, newest first.
    for table, row in newest.rows(name, KEPT, ROWS):
        if table == ROWS:
            yield True, row
        else:
            for key in Run(*row).keys():  # noqa: SIM118 - not a dict
                evidence.execute("INSERT OR IGNORE INTO wanted VALUES (?,?,?,?)", key)
    for backup in (chain or backups)[1:]:
        for _, row in backup.rows(name, ROWS) if evidence.one("SELECT 1 FROM wanted") else ():
            if evidence.execute(f"DELETE FROM wanted WHERE {_HAS_KEY} RETURNING 1", row[1:5]).fetchall():
                yield bool(chain), row
    evidence.execute("DROP TABLE wanted")


def add_logged(
    evidence: Evidence, names: Names, directory: DamagedDirectory, store: DamagedStore, through: int
) -> None:
    """Add the rows in the entries up to `through`, which the file already has, and note the deletes among them.

    A command may have been refused. So its row is added only if the index has the key, and the stream was cut that far.
    """
    # A command does not name the life of its rows. That is the latest life which had begun by `first_version`, the
    # stream's first readable version before the command. `visible_from` is the first readable version now, so it must
    # have reached the end of the command's cut.
    life_query = (
        "SELECT life FROM roll_up_key k JOIN stream s ON s.id = k.stream "
        "WHERE stream = ? AND start_us = ? AND interval_us = ? AND life <= ? AND visible_from >= ? ORDER BY life DESC"
    )
    for index, _, command in commands_of(directory, store):
        if index > through:
            break
        if isinstance(command, DeleteStream):
            # A deleted stream's roll-ups stay in the file for a while, and `choice` must not take them for current.
            evidence.execute("INSERT OR IGNORE INTO logged_delete VALUES (?)", (command.stream_id,))
        elif isinstance(command, RollUpAndCut | RemoveRollUps):
            number = names.id_of(command.stream_id)
            first = command.first_version
            # `RemoveRollUps` cuts no events. Its rows are what remains of roll-ups that it removed in part.
            end = command.before_version if isinstance(command, RollUpAndCut) else first
            for row in command.rows:
                if (life := evidence.one(life_query, number, *row.key, first, end)) is not None:
                    evidence.add_roll_up(FoundIn.JOURNAL, (number, life, *row.key, row.end_us, row.data))
