"""Adds the rows of backup files to the evidence about a store."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from shoal.errors import InvalidRequest, StorageError
from shoal.model.encoding.names import PRIVATE_PREFIX
from shoal.salvage.directory import DamagedStore
from shoal.salvage.evidence import COPIED, Evidence, Source
from shoal.salvage.names import Names
from shoal.storage.transfer.backup_file import BackupFile
from shoal.storage.transfer.chunk_format import ChunkReader, Events, Manifest, Rows
from shoal.storage.transfer.importer import is_supported
from shoal.types import LOST_MARK, MAX_VERSION

_CHAIN_COLUMN = 13
_DISPLACED = (
    f"SELECT 1 FROM candidate WHERE position = ?1 AND metadata_type = '{LOST_MARK}' AND (stream, version) != (?2, ?3) "
    "UNION ALL SELECT 1 FROM by_stream x WHERE stream = ?2 AND version = ?3 AND position != ?1 "
    "AND EXISTS (SELECT 1 FROM candidate WHERE position = x.position AND stream = ?2 AND version = ?3)"
)
"""Finds what an earlier salvage has put at an event's position or version, but not at both."""


class Backup:
    """A backup file. `same_history` says that all of it is an earlier state of the damaged directory.

    One from before a restore or a salvage may also have events that the directory never had. It is used only up to the
    last event that both have.
    """

    def __init__(self, file: BackupFile, history: str | None) -> None:
        manifest = ChunkReader().read(next(file.chunks()))
        if not isinstance(manifest, Manifest) or not is_supported(manifest):
            raise StorageError(
                f"{file.path} was made by shoal {file.head.release}, whose database format this release cannot "
                "read: install that release or a later one"
            )
        self.file = file
        self.index = file.foot.index
        self.same_history = file.head.history == history
        self.related = self.same_history

    def has(self, key: tuple[str, int]) -> bool:
        """Whether the backup has the store with this name and index of creation."""
        return any(store.key == key for store in self.file.foot.stores)

    def require_related(self) -> None:
        """Raise InvalidRequest if no event has shown that the backup belongs to the damaged directory."""
        if not self.related:
            raise InvalidRequest(
                f"{self.file.path} is a backup of another store: it has a different history, and none of its events "
                "can be read in the damaged directory. Leave it out, or use `shoal restore` to get its content",
                pointer="backup",
            )

    def rows(self, name: str, *tables: str) -> Iterator[tuple[str, Sequence[Any]]]:
        """Yield the rows of some tables of a store, each with the name of its table."""
        reader = ChunkReader()
        for chunk in self.file.chunks():
            body = reader.read(chunk)
            if isinstance(body, Rows) and body.store == name and body.table in tables:
                yield from ((body.table, row) for row in body.rows)

    def events(self, key: tuple[str, int]) -> Iterator[Sequence[Any]]:
        """Yield the event rows of a store."""
        reader = ChunkReader()
        for chunk in self.file.chunks():
            body = reader.read(chunk)
            if isinstance(body, Events) and (body.name, body.created_index) == key:
                yield from body.rows

    def meta(self, name: str) -> dict[str, Any]:
        """Return the meta table of a store."""
        return {key: value for _, (key, value) in self.rows(name, "meta")}


def chain_of(last: Backup, backups: Sequence[Backup]) -> list[Backup]:
    """Return `last` and the backups that it continues, or nothing if one of those is missing."""
    by_digest = {each.file.digest: each for each in backups}
    chain = [last]
    while base := chain[-1].file.head.base:
        if base not in by_digest:
            return []
        chain.append(by_digest[base])
    return chain


def recognise(backups: Sequence[Backup], stores: Sequence[DamagedStore]) -> None:
    """Find the backups of the directory's history, if neither the journal nor the catalogue says which that is.

    A backup has it if a store's file ends at the same entry, at the same position and in the same microsecond.
    """
    for backup in backups:
        for store in stores:
            own = store.meta or {}
            if own.get("position") and store.applied_index == backup.index:
                theirs = backup.meta(store.name)
                if all(theirs.get(key) == own.get(key) for key in ("position", "epoch_us")):
                    for each in backups:
                        if each.file.head.history == backup.file.head.history:
                            each.same_history = each.related = True
                    return


def shared_through(evidence: Evidence, backup: Backup, key: tuple[str, int]) -> int:
    """Return the last position at which the backup and the damaged file have the same event, or 0."""
    sql = "SELECT 1 FROM candidate WHERE position = ? AND chain = ?"
    return max(
        (row[0] for row in backup.events(key) if evidence.one(sql, row[0], row[_CHAIN_COLUMN])), default=0
    )


def add_names(evidence: Evidence, backup: Backup, name: str, *, heads: bool) -> None:
    """Add the names in a backup, and perhaps the heads of its streams."""
    for table, row in backup.rows(name, "stream", "type", "tag"):
        if heads:
            evidence.add(table, Source.BACKUP, row)
        else:
            evidence.claim(table, row[0], row[1], "backup" if backup.same_history else "other history")


def add_rows(
    evidence: Evidence,
    names: Names,
    backup: Backup,
    key: tuple[str, int],
    through: int,
    tick: Callable[[], None],
) -> None:
    """Add a backup's events up to position `through`, and its deletions too if that is MAX_VERSION."""
    execute = evidence.execute
    execute("CREATE TABLE theirs (kind, id, own, PRIMARY KEY (kind, id)) WITHOUT ROWID")
    for table, (number, name, *_) in backup.rows(key[0], "stream", "type"):
        execute(
            "INSERT INTO theirs VALUES (?,?,?)",
            (table, number, name if table == "type" else names.id_of(name)),
        )
    own = "SELECT own FROM theirs WHERE kind = ? AND id = ?"
    for position, stream, version, event_type, *rest in backup.events(key):
        number, type_name = evidence.one(own, "stream", stream), evidence.one(own, "type", event_type)
        usable = position <= through and number is not None and type_name is not None
        if usable and (through == MAX_VERSION or not evidence.one(_DISPLACED, position, number, version)):
            evidence.add("event", Source.BACKUP, (position, number, version, type_name, *rest))
        tick()
    for _, (stream, *fields, _) in backup.rows(key[0], "deletion") if through == MAX_VERSION else ():
        number = evidence.one(own, "stream", stream)
        execute("INSERT INTO deletion VALUES (?,?,?,?,?,?,?,?,?)", (Source.BACKUP, number, *fields))
    execute("DROP TABLE theirs")


def add_copied(evidence: Evidence, backup: Backup, name: str, *, current: bool) -> list[str]:
    """Add a backup's snapshots, subscriptions and the like, where those of the damaged file cannot be read.

    Unless the backup is as `current` as the file, a snapshot may have been deleted since. It is then added only if the
    file still has its key. Returns the streams whose snapshots were left out for this reason.
    """
    keys = {tuple(values[:2]) for _, values in evidence.others("snapshot")}
    broken = {tuple(gap.partial[:2]) for gap in evidence.gaps["snapshot"]}
    left_out = set()
    for table, row in backup.rows(name, *COPIED):
        if not _may_be_missing(evidence, table, row):
            continue
        if current or table != "snapshot" or row[0].startswith(PRIVATE_PREFIX) or tuple(row[:2]) in broken:
            evidence.add(table, Source.BACKUP, row)
        elif tuple(row[:2]) not in keys:
            left_out.add(row[0])
    return sorted(left_out)


def _may_be_missing(evidence: Evidence, table: str, row: Sequence[Any]) -> bool:
    key = tuple(row[: COPIED[table]])
    if table == "deleted_id":  # its keys have mixed types, and an id that is remembered too long does no harm
        return not evidence.is_whole(table)
    return any(
        tuple(gap.partial[: len(key)]) == key
        if len(gap.partial) >= len(key)
        else (gap.after is None or tuple(gap.after[: len(key)]) < key)
        and (gap.before is None or key <= tuple(gap.before[: len(key)]))
        for gap in evidence.gaps[table]
    )
