"""Writes the new file of a store from the evidence, through the same code that a node uses for appends.

Two databases are involved, and both have a table `stream`. `self._evidence.execute` reads the scratch database, and
`self._execute` works on the new file. In the scratch database, `kept` lists the events to write. Each refers to the
chosen copy of its row in `candidate`, or to none if it is lost and gets a placeholder.

The streams are written first, with their final heads. The events follow in the order of their positions, which computes
their hashes and indexes again. The other tables come last, without the rows that belong to something deleted. Of
several copies of such a row, the best is inserted first, and the others are ignored.
"""

# Suppose that a stream was deleted after version 9, was written again, and retention then cut versions 10 to 14.
# - `recreated_from` is 10, the first version after the delete.
# - `visible_from` is 15, the first readable version.
# - `known_from` is the first removed version whose event id is still remembered, to detect a late retry.
# - `first` is the first version that gets a row in the new file. It equals `visible_from`, except at feature level 1,
#   where the rows of softly deleted events stay and it is 0.
#
# A *private document* is data of the store itself, kept as a snapshot under a stream id with `PRIVATE_PREFIX`. A
# *collection*, such as the alarms, keeps its items in documents that are numbered from 0, its *slots*.

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache, partial
from typing import Any, Final

import msgspec

from shoal.model.encoding.names import COLLECTIONS, PRIVATE_PREFIX
from shoal.model.lost import is_lost, placeholder
from shoal.model.machine.commands import RollUpRow
from shoal.model.machine.deleted_ids import Deletion
from shoal.model.machine.head import Head
from shoal.model.machine.machine import RowsAppended, StoreState
from shoal.model.machine.roll_ups import RollUpsChanged
from shoal.model.machine.sizes import row_bytes
from shoal.model.machine.stored_ids import stored_digest
from shoal.model.rows import DATA, EPOCH_US, Row
from shoal.salvage.evidence import Candidate, Evidence, FoundIn
from shoal.salvage.names import Names
from shoal.storage.engine.store_db import StoreDb
from shoal.storage.queries import queries
from shoal.storage.tables import roll_ups_db
from shoal.storage.tables.deletions_db import has_deletions, save_deletion, short_id
from shoal.storage.tables.hash_chain import row_digest, stream_digest
from shoal.storage.tables.sizes_db import BLOCK

BATCH_ROWS: Final = 2_000
BATCH_BYTES: Final = 4 * 1024 * 1024
_EVENTS: Final = (
    "SELECT k.position, k.version, k.verified, s.name, s.version, s.visible_from, s.first, c.* FROM kept k "
    "CROSS JOIN stream s ON s.id = k.stream LEFT JOIN candidate c ON c.number = k.candidate ORDER BY k.position"
)


class Rebuilder:
    """Fills the empty file `store`. `commit` must commit what has been written, and keep SQLite's log short."""

    def __init__(self, evidence: Evidence, names: Names, store: StoreDb, commit: Callable[[], None]) -> None:
        self._evidence = evidence
        self._type_name = lru_cache(maxsize=20_000)(partial(names.name_of, "type"))
        self._store = store
        self._connection = store.db.connection
        self._execute: Callable[..., Any] = self._connection.execute
        self._commit = commit
        self.from_backup: list[str] = []
        """The ids of the documents that were taken from a backup."""

    def write(self, state: StoreState, tick: Callable[[], None]) -> None:
        """Write the streams, the events and the other tables. `state` is the store's state after the last event."""
        self._store.db.begin()
        self._write_streams()
        batch: list[RowsAppended] = []
        size = 0
        for change in self._events():
            batch.append(change)
            size += row_bytes(change.rows[0])
            if len(batch) >= BATCH_ROWS or size >= BATCH_BYTES:
                # Each change has one `Row`, whose field 2 is the position. The full state follows the last batch.
                self._store.apply(batch, StoreState(change.rows[0][2]))
                self._commit()
                batch = []
                size = 0
            tick()
        self._store.apply(batch, state)
        self._store.flush()
        self._write_snapshots()
        self._write_subscriptions(state.position)
        if has_deletions(self._connection):
            self._write_removed(state.position)
        self._write_roll_ups(tick)
        self._commit()

    def _write_streams(self) -> None:
        sql = "SELECT id, name, version, visible_from, tombstoned, chain, deletion FROM stream ORDER BY id < 0, id"
        for number, name, version, visible_from, tombstoned, chain, deletion in self._evidence.execute(sql):
            head = (name, version, visible_from, tombstoned, chain)
            # A stream keeps its id, because copied rows such as those of `deleted_id` refer to it. A negative id was
            # made up by `Names.add_stream` for a stream without a known id, and one of 2**31 or more is implausibly
            # large. For these, None lets SQLite choose a new id. The query sorts both kinds after the other streams, so
            # that the new id cannot be one that another stream needs.
            row_id = number if 0 < number < 2**31 else None
            self._execute("INSERT INTO stream VALUES (?,?,?,?,?,?,?)", (row_id, *head, stream_digest(*head)))
            if deletion is not None:
                removal = msgspec.msgpack.decode(deletion, type=Deletion)
                save_deletion(
                    self._connection, self._connection.last_insert_rowid(), visible_from - 1, chain, removal
                )

    def _events(self) -> Iterator[RowsAppended]:
        epoch_us = self._evidence.one(
            "SELECT epoch_us FROM kept CROSS JOIN candidate ON number = candidate WHERE verified ORDER BY kept.position"
        )
        for position, version, verified, name, last, visible_from, first, *fields in self._evidence.execute(
            _EVENTS
        ):
            candidate = Candidate.of(fields)
            row: Row = placeholder(name, version, position, epoch_us or 0)
            own_id = False
            reading_us = row[EPOCH_US]
            # `fields` has the columns of the table `candidate`, which are all NULL if the event is lost. Its
            # placeholder has the time of the last verified event before it, or else that of the first one.
            if fields[0] is not None:
                # This is a `Row` (see `shoal.model.rows`). `hashed` gives its fields from the stream id to the tags,
                # and the 0 fills the place of `CLOCK_US`. The clock's reading is passed separately, as `reading_us`.
                stored: Any = (
                    *candidate.hashed(name, self._type_name(candidate.type) or ""),
                    0,
                    candidate.occurred_us,
                )
                # The version comes from `kept`, because the placeholders in `$lost` may have been numbered again.
                row = (name, version, *stored[2:])
                own_id = bool(candidate.own_id)
                reading_us = candidate.reading
                epoch_us = candidate.epoch_us if verified else epoch_us
            # An event before `first` was removed. Its id is remembered if its row was still in use in the damaged file,
            # which is what the sources up to ORPHAN mean.
            if version >= first:
                yield RowsAppended([row], [own_id], [(name, Head(last, visible_from))], reading_us)
            elif fields[0] is not None and candidate.source <= FoundIn.ORPHAN and not is_lost(row):
                self._remember_id(row)

    def _remember_id(self, row: Row) -> None:
        """Keep the id of a deleted event whose row was not removed yet, so that a late retry is still noticed."""
        name, version, position, event_id, event_type = row[:5]
        head = queries.head(self._connection, name)
        if head is not None and head.deletion is not None and version >= head.deletion.known_from:
            # A retry of a cut event counts as a duplicate, which needs its position and a digest of its content.
            # `row[DATA:-2]` is the data and the metadata with their content types, and the tags. `row[-1]` is
            # `occurred_us`. An event that was deleted with its stream keeps only its id.
            was_cut = version >= head.recreated_from
            stored = (
                (position, stored_digest((event_type, *row[DATA:-2], row[-1]))) if was_cut else (None, None)
            )
            self._store.db.begin()
            self._execute(
                "INSERT OR REPLACE INTO deleted_id SELECT id, ?, ?, ?, ? FROM stream WHERE name = ?",
                (short_id(event_id), version, *stored, name),
            )

    # -- other tables ----------------------------------------------------------------------------

    def _insert(self, table: str, values: Sequence[Any]) -> bool:
        self._execute(f"INSERT OR IGNORE INTO {table} VALUES ({','.join('?' * len(values))})", values)
        return bool(self._connection.changes())

    def _write_snapshots(self) -> None:
        for source, values in self._evidence.others("snapshot"):
            name, version = values[:2]
            head = queries.head(self._connection, name)
            if head is not None and (head.tombstoned or version < head.recreated_from):
                continue
            private = name.startswith(PRIVATE_PREFIX)
            # A backup's copy of a private document is used only if no version of that document was written yet.
            if private and source == FoundIn.BACKUP and queries.snapshot_sizes(self._connection, name):
                continue
            if self._insert("snapshot", values) and private and source == FoundIn.BACKUP:
                self.from_backup.append(name)
        for collection in COLLECTIONS:
            self._fill_slots(f"{PRIVATE_PREFIX}{collection}/")

    def _fill_slots(self, prefix: str) -> None:
        """Put empty documents in place of lost ones, because a collection is read only up to its first missing slot."""
        # A slot is a number, and ':' is the character after '9'.
        sql = "SELECT DISTINCT stream FROM snapshot WHERE stream > ?1 AND stream < ?1 || ':'"
        slots = {int(name.removeprefix(prefix)) for (name,) in self._execute(sql, (prefix,))}
        for slot in set(range(max(slots, default=0))) - slots:
            # The columns are stream, version, epoch_us, data, content_type, metadata and metadata_type.
            fields = (f"{prefix}{slot}", 0, 0, b"{}", None, b"{}", None)
            self._insert("snapshot", (*fields, row_digest(fields)))

    def _write_subscriptions(self, end: int) -> None:
        for _, values in self._evidence.others("subscription"):
            self._insert("subscription", values)
        readable = (
            "SELECT 1 FROM subscription, event e JOIN stream s ON s.id = e.stream "
            "WHERE subscription.name = ? AND e.position = ? AND e.version >= s.visible_from"
        )
        for _, values in self._evidence.others("parked"):
            # A row begins with the subscription and the position. Both must still exist.
            if values[1] <= end and self._execute(readable, values[:2]).fetchall():
                self._insert("parked", values)

    def _write_roll_ups(self, tick: Callable[[], None]) -> None:
        sql = (
            "SELECT name, k.life, start_us, interval_us, end_us, data FROM kept_roll_up k "
            "CROSS JOIN roll_up r ON r.rowid = k.copy"
        )
        size = 0
        for name, life, *fields in self._evidence.execute(sql):
            row = RollUpRow(*fields)
            number = self._execute("SELECT id FROM stream WHERE name = ?", (name,)).get
            self._store.db.begin()
            roll_ups_db.save(self._connection, number, RollUpsChanged(name, life, [row]))
            size += len(row.data)
            if size >= BATCH_BYTES:
                self._commit()
                size = 0
            tick()

    def _write_removed(self, end: int) -> None:
        """Write the ids and the last positions of removed events, and adjust the sizes of their streams."""
        for _, values in self._evidence.others("deleted_id"):
            # A row begins with the stream, the id and the version. It is kept only if that version is still removed.
            sql = "SELECT 1 FROM deletion WHERE stream = ? AND version >= ?"
            if self._execute(sql, (values[0], values[2])).fetchall():
                self._insert("deleted_id", values)
        # The table `removed` has the last position of a removed event for each type and tag, and for "any" event.
        # Append conditions are checked against it. A table *is whole* if the damaged file lacks none of its rows.
        for source, values in self._evidence.others("removed"):
            # A backup's row must not replace a lost one: its position may be too old, and let a condition pass wrongly.
            if source != FoundIn.BACKUP or self._evidence.is_whole("removed"):
                self._insert("removed", values)
        if not self._evidence.is_whole("removed") and self._execute("SELECT 1 FROM deletion").fetchone():
            # Assume the worst, so that a condition which a removed event may have failed is still refused.
            sql = (
                "SELECT max(position) - 1 FROM (SELECT position FROM event UNION ALL SELECT ?) "
                "WHERE position - 1 NOT IN (SELECT position FROM event)"
            )
            # This is the highest position without an event, and so the latest that a removed event can have had.
            last = self._execute(sql, (end + 1,)).get
            # The scratch table `claim` has every name that was found for a stream, type or tag, even a doubtful one.
            named = self._evidence.execute("SELECT DISTINCT kind, name FROM claim WHERE kind != 'stream'")
            for kind, name in (("any", ""), *named):
                self._insert("removed", (kind, name, last, row_digest((kind, name, last))))
        # `stream_size` has the bytes of each `BLOCK` versions of a stream, and its readers assume that they are spread
        # over all those versions, including removed ones. Only readable events were written, so the block with the
        # first of them is scaled up, by its number of versions over its number of readable ones.
        self._execute(
            "UPDATE stream_size SET bytes = bytes * (min(s.version + 1, (block + 1) * ?1) - block * ?1) "
            "/ (min(s.version + 1, (block + 1) * ?1) - s.visible_from) FROM stream s "
            "WHERE s.id = stream AND block = s.visible_from / ?1 AND s.version >= s.visible_from",
            (BLOCK,),
        )
