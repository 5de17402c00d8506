"""Adds the rows of backup files to the evidence about a store.

The *evidence* is a scratch database with every copy of a row that a salvage has found. Its table `candidate` has the
copies of events. A backup may itself be damaged, so its file yields each chunk with a flag, `checked`, which says that
the chunk is intact. Other chunks give only the rows that a hash or a digest can check later.

Rows refer to streams and types by number, and a backup may number them differently from the damaged file. Its rows are
therefore added in this order:

1. `add_names` offers the backup's names, and the caller decides which name belongs to which number.
2. `add_rows` adds the events and deletions, and translates their numbers through the scratch table `theirs`.
3. `add_copied` adds rows of the other tables, where the damaged file may lack them.

A `key` of a store is its name and the index of the entry that created it. An event row begins with its position,
stream, version, type and id.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from shoal.errors import InvalidRequest, StorageError
from shoal.model.encoding.names import PRIVATE_PREFIX
from shoal.model.machine.feature_levels import LATEST_LEVEL
from shoal.salvage.backups.reading import Chunks
from shoal.salvage.digests import mended, resembles
from shoal.salvage.directory import DamagedStore
from shoal.salvage.evidence import COPIED, Evidence, FoundIn
from shoal.salvage.names import Names
from shoal.storage.tables.event_row import EventRow
from shoal.storage.transfer.chunk_format import Events, Manifest, Rows, TransferState
from shoal.storage.transfer.importer import is_supported
from shoal.types import LOST_MARK, MAX_VERSION

_CHAIN_COLUMN = 13
_THEIRS = "SELECT name FROM theirs WHERE kind = ? AND id = ?"
_DISPLACED = (
    f"SELECT 1 FROM candidate WHERE position = ?1 AND metadata_type = '{LOST_MARK}' AND (stream, version) != (?2, ?3) "
    "UNION ALL SELECT 1 FROM by_stream x WHERE stream = ?2 AND version = ?3 AND position != ?1 "
    "AND EXISTS (SELECT 1 FROM candidate WHERE position = x.position AND stream = ?2 AND version = ?3)"
)
"""Finds what an earlier salvage has put at an event's position or version, but not at both."""


_SHAPES: dict[str, Any] = {
    "stream": tuple[int, str, int, int, int, bytes, bytes],
    "type": tuple[int, str, int],
}
"""The tables that are read even in a damaged chunk, because digests or the hashes of events check their rows."""


class _Event(EventRow[bytes], frozen=True, array_like=True, forbid_unknown_fields=True):
    # msgspec cannot check the union `bytes | str`, so `Backup.events` checks this column itself.
    event_id: Any


def _fits(row: Any, shape: Any) -> bool:
    """Whether a row that may be damaged has the types of `shape`, and only plain values of a possible size."""
    with suppress(msgspec.ValidationError):
        msgspec.convert(row, shape, builtin_types=(bytes,))
        return all(
            each <= MAX_VERSION if isinstance(each, int) else isinstance(each, str | bytes | None)
            for each in row
        )
    return False


class Backup:
    """A backup file. `same_history` says that all of it is an earlier state of the damaged directory.

    One from before a restore or a salvage may also have events that the directory never had. It is used only up to the
    last event that both have.
    """

    def __init__(self, file: Chunks, history: str | None, own: str = "") -> None:
        self.file = file
        # `own` is the history of the folder in which the file was found, or "" for a file that the user has named.
        self.history = own or file.head.history
        # These become the backup's last log entry and its feature level, if an intact chunk states them.
        self.index = 0
        self.level = LATEST_LEVEL
        self.whole = True
        """Whether every chunk is intact or could be repaired."""
        self.has_heads = False
        """Whether any rows of the table `stream` were found, even in a damaged chunk."""
        self.is_optional = False
        """Whether the salvage continues if nothing shows that the backup belongs to the directory."""
        self.stores: dict[tuple[str, int], int] = {}
        """The last known position of each store, by its name and index of creation."""
        for body, checked in file:
            self.whole &= checked
            if checked and isinstance(body, Manifest) and not is_supported(body):
                raise StorageError(
                    f"{file.path} was made by shoal {file.head.release}, whose database format this release cannot "
                    "read: install that release or a later one"
                )
            if checked and isinstance(body, Manifest | TransferState):
                self.index = body.index
                self.level = body.configuration.feature_level
                # Until a store's events are seen, its position is `after`, which the backup's events follow.
                self.stores = {each.key: self.stores.get(each.key, each.after) for each in body.stores}
            elif checked and isinstance(body, Events):
                self.stores[body.name, body.created_index] = body.rows[-1][0]
            self.has_heads |= isinstance(body, Rows) and body.table == "stream"
        if not (self.stores or self.whole or own):
            raise InvalidRequest(
                f"{file.path} is no backup, or nothing in it can be read: salvage without this file. For regular "
                "backups, name their directory"
            )
        self.same_history = self.related = self.is_of(history)
        """`related` says that the backup is known to belong to the directory, by its history or by a shared event."""

    def is_of(self, history: str | None) -> bool:
        """Whether the backup has this history. Histories are random, so one character can differ only by damage."""
        if history is None or len(history) != len(self.history):
            return False
        return sum(one != other for one, other in zip(history, self.history, strict=True)) <= 1

    def require_related(self) -> None:
        """Raise InvalidRequest if no event has shown that the backup belongs to the damaged directory."""
        if not (self.related or self.is_optional):
            raise InvalidRequest(
                f"{self.file.path} is a backup of another store: it has a different history, and none of its events "
                "can be read in the damaged directory. Leave it out, or use `shoal restore` to get its content",
                pointer="backup",
            )

    def rows(self, name: str, *tables: str) -> Iterator[tuple[str, Sequence[Any]]]:
        """Yield the rows of some tables of a store, each with the name of its table."""
        for body, checked in self.file:
            if isinstance(body, Rows) and body.store == name and body.table in tables:
                # A row of a table in `_SHAPES` only needs the right types. Any other row needs an intact chunk.
                shape = _SHAPES.get(body.table)
                yield from (
                    (body.table, row) for row in body.rows if (_fits(row, shape) if shape else checked)
                )

    def events(self, key: tuple[str, int]) -> Iterator[Sequence[Any]]:
        """Yield the event rows of a store. Only their hashes show whether they are unchanged."""
        for body, _ in self.file:
            if isinstance(body, Events) and (body.name, body.created_index) == key:
                yield from (
                    row for row in body.rows if _fits(row, _Event) and isinstance(row[4], str | bytes)
                )

    def named_events(
        self, evidence: Evidence, key: tuple[str, int]
    ) -> Iterator[tuple[Sequence[Any], str | None, str | None]]:
        """Yield each event row with the names of its stream and type, which stay in the table `theirs`."""
        evidence.execute("DELETE FROM theirs")
        for table, (number, name, *rest) in self.rows(key[0], "stream", "type"):
            # `rest` has the version, first readable version, tombstone, hash and digest. With the digest, `mended`
            # repairs a flipped bit, which may be in the name.
            head = table == "stream" and mended((name, *rest[:2], bool(rest[2]), rest[3]), rest[4])
            evidence.execute(
                "INSERT OR IGNORE INTO theirs VALUES (?,?,?)", (table, number, head[0] if head else name)
            )
        # `named` has the names that were settled for the damaged file. They fill in for those that the backup has lost.
        if self.same_history and not self.whole:
            evidence.execute("INSERT OR IGNORE INTO theirs SELECT * FROM named")
        for row in self.events(key):
            yield row, evidence.one(_THEIRS, "stream", row[1]), evidence.one(_THEIRS, "type", row[3])

    def meta(self, name: str) -> dict[str, Any]:
        """Return the meta table of a store."""
        return {key: value for _, (key, value) in self.rows(name, "meta")}


def chain_of(last: Backup, backups: Sequence[Backup]) -> list[Backup]:
    """Return `last` and the backups that it continues, or nothing if one of those is missing."""
    chain = [last]
    # An increment names its base by that file's digest. `resembles` allows for slight damage to either value.
    while base := chain[-1].file.head.base:
        bases = [each for each in backups if each not in chain and resembles(base, each.file.digest)]
        if not bases:
            return []
        chain.append(bases[0])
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
                        if each.is_of(backup.history):
                            each.same_history = each.related = True
                    return


def stand_in(backups: Sequence[Backup]) -> Backup:
    """Return the backup that takes the place of a lost directory, and mark those of its history."""
    newest = max(backups, key=lambda each: (each.whole or each.has_heads, each.index, each.whole))
    # Damage may have left a backup's history empty. `max` then picks one that is not.
    history = newest.history or max(each.history for each in backups)
    for each in backups:
        each.same_history = each.related = each.is_of(history) or not each.history
    return newest


def shared_through(evidence: Evidence, backup: Backup, key: tuple[str, int]) -> int:
    """Return the last position at which the backup and the damaged file have the same event, or 0."""
    sql = "SELECT 1 FROM candidate WHERE position = ? AND chain = ?"
    return max(
        (row[0] for row in backup.events(key) if evidence.one(sql, row[0], row[_CHAIN_COLUMN])), default=0
    )


def add_names(evidence: Evidence, backup: Backup, name: str, *, heads: bool) -> None:
    """Add the names in a backup, and perhaps the heads of its streams."""
    # Heads count only from a backup that is an earlier state of the file. Any other may show events or deletes that the
    # file never had, so it only *claims* that a number has a name, and `Names` weighs that claim by its source.
    for table, row in backup.rows(name, "stream", "type", "tag"):
        if heads:
            evidence.add(table, FoundIn.BACKUP, row)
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
    for (position, _, version, _, *rest), stream, type_name in backup.named_events(evidence, key):
        number = names.id_of(stream or "")
        # `through` is MAX_VERSION if the whole backup is an earlier state of the file. Any other backup may precede a
        # salvage that has guessed positions, so its event is left out if the file contradicts its place.
        usable = position <= through and number is not None and type_name is not None
        if usable and (through == MAX_VERSION or not evidence.one(_DISPLACED, position, number, version)):
            evidence.add("event", FoundIn.BACKUP, (position, number, version, type_name, *rest))
        tick()
    for _, row in backup.rows(key[0], "deletion") if through == MAX_VERSION else ():
        if fields := mended(row[:-1], row[-1]):
            number = names.id_of(evidence.one(_THEIRS, "stream", fields[0]))
            evidence.execute(
                "INSERT INTO deletion VALUES (?,?,?,?,?,?,?,?,?)", (FoundIn.BACKUP, number, *fields[1:])
            )


def add_copied(evidence: Evidence, backup: Backup, name: str, *, current: bool) -> list[str]:
    """Add a backup's snapshots, subscriptions and the like, where those of the damaged file cannot be read.

    Unless the backup is as `current` as the file, a snapshot may have been deleted since. It is then added only if the
    file still has its key. Returns the streams whose snapshots were left out for this reason.
    """
    # A snapshot's key is its stream and version. If the file's own row is intact, the backup's is neither needed nor
    # reported. If the row is broken, `partial` has its leading values, which prove that it was not deleted.
    intact_keys = {tuple(values[:2]) for _, values in evidence.others("snapshot")}
    broken_keys = {tuple(gap.partial[:2]) for gap in evidence.gaps["snapshot"]}
    left_out = set()
    for table, row in backup.rows(name, *COPIED):
        if not _may_be_missing(evidence, table, row):
            continue
        # Snapshots under `PRIVATE_PREFIX` are the store's internal data. They are added like the rows of other tables.
        if (
            current
            or table != "snapshot"
            or row[0].startswith(PRIVATE_PREFIX)
            or tuple(row[:2]) in broken_keys
        ):
            evidence.add(table, FoundIn.BACKUP, row)
        elif tuple(row[:2]) not in intact_keys:
            left_out.add(row[0])
    return sorted(left_out)


def _may_be_missing(evidence: Evidence, table: str, row: Sequence[Any]) -> bool:
    """Whether the row's key is that of a broken row in the damaged file, or lies in one of the table's gaps."""
    # `COPIED` gives the number of leading columns that form each table's key.
    key = tuple(row[: COPIED[table]])
    if table == "deleted_id":  # its keys have mixed types, and an id that is remembered too long does no harm
        return not evidence.is_whole(table)
    # A gap is either one broken row, whose leading values are in `partial`, or the range of keys above `after` and up
    # to `before`. A bound of None leaves that side open.
    return any(
        tuple(gap.partial[: len(key)]) == key
        if len(gap.partial) >= len(key)
        else (gap.after is None or tuple(gap.after[: len(key)]) < key)
        and (gap.before is None or key <= tuple(gap.before[: len(key)]))
        for gap in evidence.gaps[table]
    )
