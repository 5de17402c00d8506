"""Writes the state machine's changes to one store's SQLite file, and serves reads on the writer's connection.

Everything here runs on the writer thread, or without concurrency during recovery. Each INSERT carries many rows,
because apsw must reacquire the GIL after every statement, which is slow while the event loop is busy.
"""

# For example, `apply` gets 100 appends to one stream. It inserts their events at once, but only notes the stream's new
# head and the counts of types, tags and bytes. `flush` writes each of those once, before a commit or a read. The
# store's position and other `_STATE` values likewise wait in the dictionary `db.meta`, until `commit` writes them.
#
# Rows refer to streams, types and tags by row ids, which are called `number` here. An event's `chain` is a hash of the
# event and of its predecessor's hash in the same stream. Other rows have a `digest`, a checksum that reveals damage.
#
# A delete, or a *cut* of a stream's oldest events, hides the events by changing the stream's head. The `Reclaimer`
# removes their rows. `Head.deletion` says how long their ids are remembered, so that late retries are recognised.

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from functools import cache
from itertools import chain as flatten
from pathlib import Path
from typing import Any, LiteralString

import apsw
import msgspec

from shoal.model.machine.clock_periods import DOCUMENT_ID, NO_PERIODS, Periods, decode_periods
from shoal.model.machine.head import Head
from shoal.model.machine.machine import (
    Change,
    NamesRemoved,
    PoliciesChanged,
    RowsAppended,
    SnapshotSaved,
    SnapshotsDeleted,
    StoreState,
    StreamCut,
    StreamDeleted,
    TimesCorrected,
    simple_changes,
)
from shoal.model.machine.retention_policies import from_stored, to_stored
from shoal.model.machine.roll_ups import RollUpsChanged
from shoal.model.machine.sizes import EVENT_ROW_BYTES, row_bytes
from shoal.model.machine.stored_ids import decode_tags
from shoal.model.machine.subscriptions import (
    RowCounts,
    SubscriptionChanged,
    SubscriptionDeleted,
    SubscriptionState,
)
from shoal.model.rows import CLOCK_US, EPOCH_US, OCCURRED_US, POSITION, STREAM_ID, TAGS, VERSION, Row
from shoal.model.time.corrections import decode_corrections, encode_corrections
from shoal.storage.engine.reclaim import Reclaimer
from shoal.storage.queries import queries
from shoal.storage.tables import roll_ups_db
from shoal.storage.tables.database import Database
from shoal.storage.tables.deletions_db import (
    forget_id,
    forget_oldest,
    save_deletion,
    save_removed,
    save_returned,
)
from shoal.storage.tables.hash_chain import GENESIS, link, row_digest, stream_digest
from shoal.storage.tables.related_index import index_rows, unindex
from shoal.storage.tables.schema import CORRECTIONS, STORE_MIGRATIONS
from shoal.storage.tables.sizes_db import BLOCK, add_sizes, forget_sizes
from shoal.storage.tables.subscriptions_db import SubscriptionsDb
from shoal.storage.tables.time_index import add_blocks, lacks_blocks
from shoal.types import ArchivingPolicy

_TAGGED_AT_ONCE = 250
_OPTIONAL_COLUMNS = ("content_type", "metadata", "metadata_type", "tags", "occurred_us")
_BATCHES = (128, 64, 32, 16, 8, 4, 2, 1)
"""The row counts of the prepared INSERT statements. Powers of two cover any count with few statements."""
_STATEMENT_BYTES = 256 * 1024
"""The limit on the payloads in one cached statement. SQLite copies them, and keeps the copies until the next use."""
_STATE = ("position", "epoch_us", "deleted_ids", "policies", "roll_up_ms", "roll_up_removals")
_encode_policies = msgspec.msgpack.encode
_decode_policies = msgspec.msgpack.Decoder(tuple[ArchivingPolicy, ...]).decode
_decode_intervals = msgspec.msgpack.Decoder(dict[str, int]).decode
_CACHED_NAMES = 20_000
RECLAIM_ROWS = 2_000


@cache
def _insert_events(columns: str, count: int) -> str:
    row = f"({','.join('?' * len(columns.split()))})"
    return f"INSERT INTO event ({columns}) VALUES {','.join([row] * count)}"  # noqa: S608 - placeholders


class StoreDb:
    """A store's file, open for writing."""

    def __init__(
        self,
        path: Path,
        *,
        cache_bytes: int,
        schema: int | None = None,
        begins_after: int = 0,
        vfs: str | None = None,
    ) -> None:
        self.db = Database(
            path,
            STORE_MIGRATIONS,
            cache_bytes=cache_bytes,
            schema=schema,
            begins_after=begins_after,
            vfs=vfs,
        )
        self._streams: dict[str, tuple[int, bytes]] = {}
        """Caches each stream's row id and the hash of its last event. It has every stream in `_moved`."""
        self._types: dict[str, int] = {}
        self._tags: dict[str, int] = {}
        self._moved: dict[str, Head] = {}
        """The heads that appends have changed, and that `flush` has yet to write."""
        self._type_counts: dict[int, int] = {}
        self._tag_counts: dict[int, int] = {}
        """Like `_type_counts`, it has by how much the number of events of each id has changed since `flush`."""
        self._sizes: dict[tuple[int, int], int] = {}
        """The bytes appended since `flush`, by the stream's row id and the block of versions."""
        self.rows_written = 0
        """Counts the appended events, and the deletes and cuts."""
        self.damaged = False
        """Whether the file is known to be damaged. It then gets only the writes that commands need.

        Removing rows and releasing pages would follow pointers that may be wrong, and destroy what can be salvaged.
        """
        self.commit_soon = False
        """Whether to commit to SQLite early, because readers cannot see a pending change until then."""
        try:
            self.reclaimer = Reclaimer(self.db.connection, self._remove)
            self.lacks_blocks = lacks_blocks(self.db.connection, self.state.position)
            """Whether older events are still missing from the time index (shoal.storage.tables.time_index)."""
            self.clock_periods = self._read_clock_periods()
            """The periods without a synchronised clock when the file was opened, or None if they are damaged."""
            self.deleted_roll_ups = roll_ups_db.DeletedRollUps(self.db.connection)
            self._subscriptions = SubscriptionsDb(self.db)
        except BaseException:
            self.db.close()
            raise

    @property
    def state(self) -> StoreState:
        """The store's replicated state, as recorded in the meta table."""
        meta = self.db.meta
        return StoreState(
            int(meta.get("position", 0)),
            int(meta.get("epoch_us", 0)),
            int(meta.get("deleted_ids", 0)),
            decode_corrections(meta.get(CORRECTIONS)),
            tuple(map(from_stored, _decode_policies(meta["policies"]))) if "policies" in meta else (),
            _decode_intervals(meta["roll_up_ms"]) if "roll_up_ms" in meta else {},
            int(meta.get("roll_up_removals", 0)),
        )

    def _read_clock_periods(self) -> Periods | None:
        try:
            sql = "SELECT data FROM snapshot WHERE stream = ?"
            data = self.db.connection.execute(sql, (DOCUMENT_ID,)).get
            return NO_PERIODS if data is None else decode_periods(data)
        except (apsw.CorruptError, ValueError, TypeError):  # the checks of the file report the damage
            return None

    @property
    def last_event_us(self) -> int:
        """The time of the last event, with clock corrections applied, or 0 in an empty store."""
        try:
            return queries.last_event_us(self.db.connection) or self.state.epoch_us
        except apsw.CorruptError:  # the next read or write of events reports the damage
            return self.state.epoch_us

    def greatest_uuid(self) -> bytes | None:
        """Return the greatest event id that is a UUID, or None if the index of ids is damaged."""
        try:
            return queries.greatest_uuid(self.db.connection)
        except apsw.CorruptError:  # a later lookup of an event id will report the damaged index
            return None

    def subscription(self, name: str) -> SubscriptionState | None:
        """Return a subscription's applied state, even if its row has not been flushed yet."""
        return self._subscriptions.states.get(name)

    def subscriptions(self) -> dict[str, SubscriptionState]:
        """Map each subscription's name to its applied state."""
        return dict(self._subscriptions.states)

    @property
    def parked_counts(self) -> dict[str, RowCounts]:
        """The rows in the table `parked` of each subscription that has any. Safe to read from any thread."""
        return self._subscriptions.parked_counts

    # -- applying --------------------------------------------------------------------------------

    def apply(self, changes: Sequence[Change], state: StoreState, index: int = 0) -> None:
        """Apply changes in the open transaction. `state` is the store's state after them, at the log entry `index`."""
        self.db.begin()
        self.db.meta |= {"position": state.position, "epoch_us": state.epoch_us}
        if state.deleted_ids:  # Omit the key while it is 0: files at feature level 1 must not have it.
            self.db.meta["deleted_ids"] = state.deleted_ids
        appended: list[RowsAppended] = []
        for change in simple_changes(changes):
            if isinstance(change, RowsAppended):
                appended.append(change)  # consecutive appends are batched into one statement
                continue
            self._append(appended)
            appended = []
            match change:
                case StreamDeleted():
                    self._delete(change)
                case PoliciesChanged():
                    self.db.meta["policies"] = _encode_policies([*map(to_stored, change.policies)])
                    if state.roll_up_ms or "roll_up_ms" in self.db.meta:
                        self.db.meta["roll_up_ms"] = _encode_policies(state.roll_up_ms)
                case StreamCut():
                    self._cut(change, index)
                case NamesRemoved():
                    save_removed(self.db.connection, change.removed)
                    self.rows_written += len(change.removed.types) + len(change.removed.tags)
                case RollUpsChanged():
                    self._save_roll_ups(change, index)
                    self.db.meta["roll_up_removals"] = state.roll_up_removals
                case SnapshotSaved():
                    self._save_snapshot(change)
                case SnapshotsDeleted():
                    self._delete_snapshots(change)
                case TimesCorrected():
                    self.db.put_meta(**{CORRECTIONS: encode_corrections(state.corrections)})
                    self.commit_soon = True
                case SubscriptionChanged() | SubscriptionDeleted():
                    self._subscriptions.apply(change)
        self._append(appended)

    def commit(self, index: int, term: int) -> None:
        """Commit the open SQLite transaction. `index` is the last log entry that the node has applied."""
        self.db.begin()
        self.flush()
        self.lacks_blocks = not self.damaged and add_blocks(self.db.connection, self.state.position)
        meta = self.db.meta
        self.db.put_meta(**{"position": 0, "epoch_us": 0} | {key: meta[key] for key in _STATE if key in meta})
        self.db.commit(index, term)

    def flush(self) -> None:
        """Write the buffered rows to SQLite. The buffer saves rewriting a frequently changed row each time."""
        if self._moved:
            self.db.connection.executemany(
                "UPDATE stream SET version=?, chain=?, digest=? WHERE id=?",
                [self._stream_row(name, head) for name, head in self._moved.items()],
            )
            self._moved.clear()
        self._flush_counts("type", self._type_counts)
        self._flush_counts("tag", self._tag_counts)
        if self._sizes:
            add_sizes(self.db.connection, self._sizes)
            self._sizes.clear()
        self._subscriptions.flush()

    def _flush_counts(self, table: str, counts: dict[int, int]) -> None:
        if counts:
            self.db.connection.executemany(
                f"UPDATE {table} SET events=events+? WHERE id=?",  # noqa: S608 - our own table names
                [(count, number) for number, count in counts.items()],
            )
            counts.clear()

    def _stream_row(self, name: str, head: Head) -> tuple[int, bytes, bytes, int]:
        number, chain = self._streams[name]
        digest = stream_digest(name, head.version, head.visible_from, head.tombstoned, chain)
        return head.version, chain, digest, number

    @property
    def connection(self) -> apsw.Connection:
        """The write connection, for reads that must also see changes not yet committed to SQLite."""
        self.flush()
        return self.db.connection

    def rollback(self) -> None:
        """Roll back the open transaction, and clear the caches and buffers."""
        self.db.rollback()
        for kept in (
            self._streams,
            self._types,
            self._tags,
            self._moved,
            self._type_counts,
            self._tag_counts,
            self._sizes,
        ):
            kept.clear()
        self._subscriptions.load()
        self.deleted_roll_ups.load()
        self.reclaimer.resume()

    def _append(self, changes: list[RowsAppended]) -> None:
        if not changes:
            return
        for change in changes:
            # `freed` lists the deleted events whose ids the new rows reuse. Their rows must go first.
            if change.freed or change.returned:
                self._free(change.freed)
                returned = {*change.returned, *(stream_id for stream_id, _ in change.freed)}
                lasts = {row[STREAM_ID]: row[POSITION] for row in change.rows if row[STREAM_ID] in returned}
                save_returned(self.db.connection, lasts)
        rows = [*flatten.from_iterable(change.rows for change in changes)]
        columns = self._columns(changes, rows)
        names = ", ".join(columns)
        width = len(columns)
        # Interleave the columns, so that the values lie row after row, as the statements need them.
        values: list[Any] = [None] * (width * len(rows))
        for place, column in enumerate(columns.values()):
            values[place::width] = column
        start = 0
        largest = max(map(len, columns["data"]))
        if "metadata" in columns:
            largest += max(map(len, filter(None, columns["metadata"])), default=0)
        execute = self.db.connection.execute
        can_cache = largest <= _STATEMENT_BYTES
        for size in _BATCHES:
            while len(values) - start >= size * width and (size == 1 or size * largest <= _STATEMENT_BYTES):
                execute(
                    _insert_events(names, size), values[start : start + size * width], can_cache=can_cache
                )
                start += size * width
        if "tags" in columns:
            self._index_tags(rows)
        if "metadata" in columns:
            # This indexes the causation and correlation ids, which stand in the metadata.
            index_rows(self.db.connection, rows)
        self.rows_written += len(rows)

    def _columns(self, changes: list[RowsAppended], rows: list[Row]) -> dict[str, Sequence[Any]]:
        """Transpose `rows` into the columns of the event table, and update the event count of each type.

        Stream and type names are replaced by their numeric ids. Working column by column is much faster than row by
        row.
        """
        # The order is that of `shoal.model.rows.Row`. `optional` has the first four of `_OPTIONAL_COLUMNS`.
        _, versions, positions, ids, types, epochs, data, *optional, _, occurred = zip(*rows, strict=True)
        streams, readings, links = self._extend_streams(changes)
        kinds = {name: self._type(name) for name in dict.fromkeys(types)}
        for name, count in Counter(types).items():
            self._type_counts[kinds[name]] = self._type_counts.get(kinds[name], 0) + count
        columns: dict[str, Sequence[Any]] = {
            "position": positions,
            "stream": streams,
            "version": versions,
            "type": [*map(kinds.__getitem__, types)],
            "event_id": ids,
            "own_id": [*flatten.from_iterable(change.own for change in changes)],
            "epoch_us": epochs,
            "reading_us": readings,
            "data": data,
            "chain": links,
        }
        # Leave out columns whose values are all NULL. That is faster, and it is required at feature level 1, where the
        # table has no `occurred_us` column.
        others = zip(_OPTIONAL_COLUMNS, (*optional, occurred), strict=True)
        return columns | {name: column for name, column in others if column.count(None) < len(rows)}

    def _extend_streams(self, changes: list[RowsAppended]) -> tuple[list[int], list[int | None], list[bytes]]:
        """Update each stream's head, hash chain and size for the appended rows.

        Return three lists, each with one item per row: the stream's numeric id, the value for the `reading_us` column,
        and the row's hash in the chain.
        """
        heads = dict(flatten.from_iterable(change.heads for change in changes))
        known = {stream_id: self._stream(stream_id, head) for stream_id, head in heads.items()}
        sizes = self._sizes
        numbers: list[int] = []
        readings: list[int | None] = []
        links: list[bytes] = []
        for change in changes:
            reading = change.reading_us
            # `own_id` says that the client chose the event's id. `reading` is the leader's estimate of the real time.
            for row, own_id in zip(change.rows, change.own):  # noqa: B905 - equal lengths; `strict` is slow
                number, chain = known[row[STREAM_ID]]
                chain = link(chain, row[:CLOCK_US], own_id, reading, row[OCCURRED_US])
                known[row[STREAM_ID]] = number, chain
                numbers.append(number)
                # NULL stands for a clock reading that equals `epoch_us`.
                readings.append(None if reading == row[EPOCH_US] else reading)
                links.append(chain)
                place = number, row[VERSION] // BLOCK
                sizes[place] = sizes.get(place, 0) + row_bytes(row) + EVENT_ROW_BYTES
        self._streams |= known
        self._moved |= heads
        return numbers, readings, links

    def _index_tags(self, rows: Sequence[Row]) -> None:
        counts = self._tag_counts
        tagged = [(row[POSITION], tags) for row in rows if (tags := row[TAGS]) is not None]
        # An append may have hundreds of thousands of tags, so they are written in parts.
        for start in range(0, len(tagged), _TAGGED_AT_ONCE):
            pairs = [
                (self._tag(name), position)
                for position, tags in tagged[start : start + _TAGGED_AT_ONCE]
                for name in dict.fromkeys(decode_tags(tags))
            ]
            self.db.connection.executemany("INSERT INTO tagged VALUES (?,?)", pairs)
            for tag, _ in pairs:
                counts[tag] = counts.get(tag, 0) + 1
            if len(counts) > _CACHED_NAMES:
                self._flush_counts("tag", counts)

    def _delete(self, change: StreamDeleted) -> None:
        head = change.head
        number, chain = self._put_head(change.stream_id, head)
        self.db.connection.execute("DELETE FROM snapshot WHERE stream=?", (change.stream_id,))
        # This drops the stream's parked events, which can no longer be replayed.
        self._subscriptions.forget_stream(change.stream_id)
        self.deleted_roll_ups.add(number)
        if head.deletion is not None:
            save_deletion(self.db.connection, number, head.version, chain, head.deletion)
            # This delete adds remembered ids, so drop a batch of expired ones in return. If more may be left,
            # `expiring` makes the reclaimer continue with them.
            self.reclaimer.expiring |= not self.damaged and forget_oldest(self.db.connection, self.state)
        # A soft delete at feature level 1 has no `deletion`, and its rows stay in the file.
        if head.deletion is not None or head.tombstoned:
            self._begin_to_reclaim(number, head)

    def _put_head(self, stream_id: str, head: Head) -> tuple[int, bytes]:
        """Write a stream's head after a delete or truncation. Returns the stream's row id and hash chain value."""
        self.flush()
        self.rows_written += 1
        number, chain = self._stream(stream_id, head)
        if head.tombstoned:  # the hash would confirm a guess of the erased data
            chain = GENESIS
            self._streams[stream_id] = number, chain
        digest = stream_digest(stream_id, head.version, head.visible_from, head.tombstoned, chain)
        self.db.connection.execute(
            "UPDATE stream SET version=?, visible_from=?, tombstoned=?, chain=?, digest=? WHERE id=?",
            (head.version, head.visible_from, head.tombstoned, chain, digest, number),
        )
        forget_sizes(self.db.connection, number, head.version + 1 if head.tombstoned else head.visible_from)
        return number, chain

    def _begin_to_reclaim(self, number: int, head: Head) -> None:
        if self.damaged:
            self.db.connection.execute("INSERT OR IGNORE INTO reclaim VALUES (?)", (number,))
        else:
            self.reclaimer.add(number, head, self.state, RECLAIM_ROWS)

    def _cut(self, change: StreamCut, index: int) -> None:
        head = change.head
        number, last_hash = self._put_head(change.stream_id, head)
        execute = self.db.connection.execute
        if not head.live and head.deletion is not None:
            # An import has skipped versions. They have no rows, so the hash chain continues from where it ended.
            save_deletion(self.db.connection, number, head.version, last_hash, head.deletion)
            # A snapshot that was saved before the import cannot reflect the missing events.
            execute("DELETE FROM snapshot WHERE stream=? AND version<=?", (change.stream_id, head.version))
        if change.roll_ups is not None:
            self._save_roll_ups(change.roll_ups, index)
        last: list[Any] = execute(
            "SELECT position, chain FROM event WHERE stream=? AND version=?", (number, head.visible_from - 1)
        ).fetchall()
        # `last` has at most one row, the last event that is cut. The stream's hash chain continues from its hash.
        for position, chain in last:
            if head.deletion is not None:
                save_deletion(self.db.connection, number, head.visible_from - 1, chain, head.deletion)
            self._subscriptions.forget_stream(change.stream_id, position)
        # Delete the snapshots of removed versions that were saved before their event was appended, as they cannot
        # reflect that event. Do it now, while the removed events' timestamps are still in the table.
        execute(
            "DELETE FROM snapshot WHERE stream=?1 AND version < ?2 AND EXISTS (SELECT 1 FROM event e "
            "WHERE e.stream=?3 AND e.version=snapshot.version AND e.epoch_us > snapshot.epoch_us)",
            (change.stream_id, head.visible_from, number),
        )
        # Keep the types and tags, so that an append condition can tell whether a removed event might have matched.
        save_removed(self.db.connection, change.removed)
        self._begin_to_reclaim(number, head)

    def _free(self, ids: Iterable[tuple[str, bytes | str]]) -> None:
        """Make the ids of deleted events reusable, by purging those events and their duplicate-detection rows now."""
        for stream_id, event_id in ids:
            number = self._scalar("SELECT id FROM stream WHERE name=?", stream_id)
            forget_id(self.db.connection, number, event_id)
            self._remove("event_id=? AND stream=?", event_id, number)

    @property
    def reclaiming(self) -> bool:
        """Whether `reclaim` has work to do. Rows that wait for further removals do not count."""
        return self.reclaimer.is_busy

    def reclaim(self, rows: int | None = None) -> None:
        """Remove one batch of at most `rows` deleted events from the file, or else a batch of expired event ids.

        Both kinds of rows are already invisible to readers.
        """
        self.db.begin()
        self.reclaimer.step(self.state, min(RECLAIM_ROWS, rows or RECLAIM_ROWS))

    def _remove(self, condition: LiteralString, *values: Any) -> None:
        """Remove the events that match `condition`, and update the tag index and the type and tag counts.

        Most of the work is done in SQL, because Python code on this thread delays the event loop.
        """
        execute = self.db.connection.execute
        events = f"FROM event WHERE {condition}"
        # The unary plus keeps SQLite from choosing the index of types for the grouping, over one that serves
        # `condition`.
        for kind, count in execute(f"SELECT type, count(*) {events} GROUP BY +type", values):
            self._type_counts[kind] = self._type_counts.get(kind, 0) - count
        for position, tags in list(execute(f"SELECT position, tags {events} AND tags NOT NULL", values)):
            for name in dict.fromkeys(decode_tags(tags)):
                tag = self._tag(name)
                execute("DELETE FROM tagged WHERE tag=? AND position=?", (tag, position))
                self._tag_counts[tag] = self._tag_counts.get(tag, 0) - 1
        unindex(self.db.connection, condition, values)
        execute(f"DELETE {events}", values)

    def _save_roll_ups(self, change: RollUpsChanged, index: int) -> None:
        number = self._scalar("SELECT id FROM stream WHERE name=?", change.stream_id)
        roll_ups_db.save(self.db.connection, number, change, index)

    def _save_snapshot(self, change: SnapshotSaved) -> None:
        command = change.command
        fields = (
            command.stream_id,
            command.version,
            change.epoch_us,
            command.data,
            command.content_type,
            command.metadata,
            command.metadata_type,
        )
        self.db.connection.execute(
            "INSERT OR REPLACE INTO snapshot VALUES (?,?,?,?,?,?,?,?)",
            (*fields, row_digest(fields)),
            can_cache=len(command.data) + len(command.metadata or b"") <= _STATEMENT_BYTES,
        )

    def _delete_snapshots(self, change: SnapshotsDeleted) -> None:
        if change.version is None:
            self.db.connection.execute("DELETE FROM snapshot WHERE stream=?", (change.stream_id,))
        else:
            self.db.connection.execute(
                "DELETE FROM snapshot WHERE stream=? AND version=?", (change.stream_id, change.version)
            )

    # -- names -----------------------------------------------------------------------------------

    def _stream(self, stream_id: str, head: Head) -> tuple[int, bytes]:
        known = self._streams.get(stream_id)
        if known is not None:
            return known
        found = self.db.connection.execute(
            "SELECT id, chain FROM stream WHERE name=?", (stream_id,)
        ).fetchone()
        if found is None:
            digest = stream_digest(stream_id, head.version, head.visible_from, head.tombstoned, GENESIS)
            self.db.connection.execute(
                "INSERT INTO stream (name, version, visible_from, tombstoned, chain, digest) VALUES (?,?,?,?,?,?)",
                (stream_id, head.version, head.visible_from, head.tombstoned, GENESIS, digest),
            )
            found = (self.db.connection.last_insert_rowid(), GENESIS)
        # `flush` takes the hashes of the moved heads from this cache, so it must run before the cache is cleared.
        if len(self._streams) >= _CACHED_NAMES:
            self.flush()
            self._streams.clear()
        number, chain = found
        self._streams[stream_id] = number, chain
        return number, chain

    def _type(self, name: str) -> int:
        return self._number(self._types, "type", name)

    def _tag(self, name: str) -> int:
        return self._number(self._tags, "tag", name)

    def _number(self, cache: dict[str, int], table: str, name: str) -> int:
        number = cache.get(name)
        if number is None:
            number = self._scalar(f"SELECT id FROM {table} WHERE name=?", name)  # noqa: S608 - our own table names
            if number == 0:
                self.db.connection.execute(f"INSERT INTO {table} (name, events) VALUES (?, 0)", (name,))  # noqa: S608
                number = self.db.connection.last_insert_rowid()
            if len(cache) >= _CACHED_NAMES:
                cache.clear()
            cache[name] = number
        return number

    def _scalar(self, sql: str, *arguments: Any) -> int:
        return int(self.db.connection.execute(sql, arguments).get or 0)

    def close(self) -> None:
        """Close the file; an open transaction is rolled back."""
        self.db.close()
