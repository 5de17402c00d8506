"""Reads the databases in chunks to send a Raft snapshot, without a dump file and without blocking the writer.

Events are immutable, so they are sent first, in many short reads. All other tables must be read as of one log index.
`Exporter.hold` ensures this by opening a read transaction on every database between two SQLite commits.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from hashlib import sha256
from pathlib import Path
from typing import Any, NoReturn

import apsw
import msgspec

from shoal.errors import DatabaseCorrupt, StorageError, TooBusy
from shoal.model.encoding.names import PRIVATE_PREFIX
from shoal.raft.log import Configuration
from shoal.storage.engine.damage import Damage, describe, is_corrupt
from shoal.storage.engine.damaged_reads import unreadable_positions
from shoal.storage.engine.engine import Engine
from shoal.storage.series.roll_up_rows import KEPT, ROWS, OutgoingRollUps, living_lives
from shoal.storage.tables import roll_ups_db
from shoal.storage.tables.database import file_bytes, open_connection, read_meta, read_transaction, wal_bytes
from shoal.storage.tables.event_chains import Chains
from shoal.storage.tables.hash_chain import row_digest
from shoal.storage.tables.schema import RECHAINED, SALVAGED, SCHEMAS, columns_at
from shoal.storage.tables.verify_store import Findings, StoreVerifier, altered_events, are_indexed
from shoal.storage.transfer.chunk_format import (
    CATALOG_STORE,
    CHUNK_BYTES,
    FORMAT,
    IDENTITY_KEYS,
    MEMBERS_KEYS,
    STEP_INSTRUCTIONS,
    ChunkWriter,
    End,
    Events,
    Manifest,
    Rows,
    StoreAt,
    TableEnd,
    TransferState,
    decode_cursor,
    encode_row,
    mark_of,
    other_tables,
    rows_of,
    whole_digest,
)
from shoal.types import MAX_VERSION

CACHE_BYTES = 512 * 1024
_CATALOG = (CATALOG_STORE, 0)
CAUGHT_UP_EVENTS = 5_000
"""`Exporter.events` repeatedly sends each store's new events. It stops once a round sends at most this many."""


class Exporter:
    """Sends this node's databases to one receiver, as a Raft snapshot or as a backup.

    Call `begin`, `events`, `hold`, `rest` and `close`, in that order. All except `hold` run on a worker thread, one at
    a time. Between `hold` and the end of `rest`, SQLite cannot truncate its WAL. Therefore call `close` if the receiver
    stalls. Rows are checked against their hashes on the way, and damage raises DatabaseCorrupt.

    Backups set `anonymous`, which omits the cluster id, the node id, the members, and stored secrets (see
    shoal.store.documents).
    """

    def __init__(self, engine: Engine, *, anonymous: bool = False) -> None:
        self._engine = engine
        self._anonymous = anonymous
        self._connections: dict[Path, apsw.Connection] = {}
        self._sent: dict[tuple[str, int], int] = {}
        """The position of the last event that the receiver has, by the store's name and the index of its creation."""
        self._marks: dict[tuple[str, int], bytes] = {}
        """The *mark* of that event, a digest of its row, by which a later transfer recognises it."""
        self._writer = ChunkWriter()
        self._manifest: Manifest | None = None
        self._columns: dict[str, int] = {}
        """The width of each table that the receiver makes for a store. A failed migration leaves files with more."""
        self._state: TransferState | None = None
        self._held_files: dict[tuple[str, int], Path] = {}
        self._first_roll_ups: dict[tuple[str, int], int] = {}
        """For an incremental backup, the id from which each store's roll-ups are sent. Other stores send all."""
        self._events = self._events_left = 0
        self.on_step: Callable[[], None] = lambda: None
        """Called on the reading thread while SQLite works."""
        self.rechained_index = 0
        """After `begin`, the entry before which copies of events may have other hashes, because of a salvage."""
        self.members = 0
        """After `hold`, the number of members, which even an anonymous transfer may tell."""
        self.damage: Damage | None = None
        """The damage that has ended the transfer, if any."""

    def begin(self, cursor: bytes | None, base_index: int = 0) -> Manifest:
        """Plan the transfer of the databases, resuming from the receiver's `cursor` if there is one.

        For an incremental backup, `base_index` is the entry as of which the receiver has the roll-ups of the stores in
        `cursor`. Raises TransferRefused if the cursor is invalid.
        """
        there = decode_cursor(cursor)
        catalog = self._connection(self._engine.catalog.path)
        meta = read_meta(catalog)
        self.rechained_index = int(meta.get(RECHAINED, 0))
        listed: list[Any] = catalog.execute("SELECT name, created_index FROM store ORDER BY name").fetchall()
        stores = [self._plan(name, created_index, there) for name, created_index in listed]
        self._sent = {store.key: store.after for store in stores}
        self._marks = {store.key: there[store.key].mark for store in stores if store.after}
        # The ids of roll-ups grow with the log entry that wrote them, so an increment needs only those from one id on.
        # A salvage rewrites the roll-ups at the entry `SALVAGED`, so a receiver with an older base needs them all.
        if base_index and base_index >= int(meta.get(SALVAGED, 0)):
            self._first_roll_ups = dict.fromkeys(self._marks, roll_ups_db.first_id(base_index + 1))
        identity = self._engine.identity
        configuration, configuration_index = _configuration(meta, anonymous=self._anonymous)
        self._manifest = Manifest(
            FORMAT,
            "" if self._anonymous else identity.cluster_id,
            "" if self._anonymous else identity.node_id,
            int(meta.get("applied_index", 0)),
            int(meta.get("applied_term", 0)),
            configuration,
            SCHEMAS[self._engine.file_level],
            file_bytes(catalog),
            tuple(stores),
            configuration_index,
        )
        self._columns = columns_at(self._manifest.schemas[1])
        return self._manifest

    def events(self) -> Iterator[bytes]:
        """Yield the manifest, then the committed events. Each chunk is read in its own transaction."""
        manifest = self.manifest
        yield self._writer.write(manifest)
        for store in manifest.stores:
            connection = self._connection(self._file(store))
            with self._noting_damage(store.name, connection, None):
                events = int(connection.execute("SELECT total(events) FROM type").get)
                # This estimate is only for `share`. Removed events leave gaps, so the positions alone may count too
                # many.
                self._events_left += min(events, int(read_meta(connection).get("position", 0)) - store.after)
            self._events += events
        sent = CAUGHT_UP_EVENTS + 1
        while sent > CAUGHT_UP_EVENTS:
            sent = 0
            for store in manifest.stores:
                for count, chunk in self._events_of(store):
                    sent += count
                    self._events_left -= count
                    yield chunk

    def hold(self) -> None:
        """Pin the state just committed to SQLite, so that the `rest` method can export it later.

        Must run on the writer thread. Raises StorageError if a database has uncommitted changes, and TooBusy if a
        schema has changed since `begin`.
        """
        engine = self._engine
        state = committed_state(engine, anonymous=self._anonymous)
        if SCHEMAS[engine.file_level] != self.manifest.schemas:
            raise TooBusy("a later feature level was confirmed while the databases were read: begin again")
        self._held_files = {store.key: self._file(store) for store in state.stores}
        self._held_files[_CATALOG] = engine.catalog.path
        for path in self._held_files.values():
            pin(self._connection(path))
        self._state = state
        self.members = len(_configuration(engine.catalog.meta, anonymous=False)[0].members)

    def rest(self) -> Iterator[bytes]:
        """Yield the remaining chunks, from the SQLite read transactions that `hold` opened.

        The WAL files cannot be truncated meanwhile. Raises TooBusy if a WAL file grows too large.
        """
        state = self._held
        yield self._writer.write(state)
        ends: list[TableEnd] = []
        for store in state.stores:
            path = self._file(store)
            for _, chunk in self._events_of(store):
                self._check_wal_size(path)
                yield chunk
            with self._noting_damage(store.name, self._connection(path), None):
                first_roll_up = self._first_roll_ups.get(store.key, 0)
                self._check_tables(store.name, self._connection(path), first_roll_up)
                yield from self._tables(path, store.name, ends, first_roll_up)
            self._connections.pop(path).close()
        yield from self._tables(self._held_files[_CATALOG], CATALOG_STORE, ends)
        self.close()
        yield self._writer.write(End(whole_digest(state, ends)))

    @property
    def share(self) -> float:
        """About how much of the events the receiver has. It stays below 1, because the other tables follow."""
        return max(0.0, min(0.99, 1 - self._events_left / self._events)) if self._events else 0.0

    @property
    def index(self) -> int:
        """The index of the last log entry that the transferred state includes."""
        return self._held.index

    @property
    def cursor(self) -> tuple[StoreAt, ...]:
        """Return the last event sent from each store, so that a later transfer can resume there.

        Call this only after `rest()` has finished.
        """
        keys = [store.key for store in self._held.stores]
        return tuple(StoreAt(*key, self._sent.get(key, 0), self._marks.get(key, b"")) for key in keys)

    @property
    def manifest(self) -> Manifest:
        """The manifest produced by `begin`."""
        if self._manifest is None:
            raise StorageError("the transfer has not begun: call begin() first")
        return self._manifest

    @property
    def _held(self) -> TransferState:
        if self._state is None:
            raise StorageError("the state is not pinned yet: call hold() first")
        return self._state

    def close(self) -> None:
        """Release all resources. An unfinished transfer can be resumed with another exporter."""
        for connection in self._connections.values():
            connection.close()
        self._connections.clear()

    # -- parts -----------------------------------------------------------------------------------

    def _plan(self, name: str, created_index: int, there: dict[tuple[str, int], StoreAt]) -> StoreAt:
        """Choose the position after which a store's events are sent to the receiving node.

        Normally this is the position of the receiver's last event. If this node has a different event at that position,
        all events are sent.
        """
        connection = self._connection(self._engine.file_of(name, created_index))
        had = there.get((name, created_index), StoreAt(name, created_index))
        row = connection.execute("SELECT * FROM event WHERE position = ?", (had.after,)).fetchone()
        # A missing row contradicts nothing, because the event may have been removed since.
        after = had.after if row is None or mark_of(row) == had.mark else 0
        return StoreAt(name, created_index, after, size_bytes=file_bytes(connection))

    def _events_of(self, store: StoreAt) -> Iterator[tuple[int, bytes]]:
        """Yield each chunk with its event count, until no committed events remain."""
        connection = self._connection(self._file(store))
        sql = "SELECT * FROM event WHERE position > ? ORDER BY position"
        chains = Chains(connection)
        while True:
            after = self._sent.get(store.key, 0)
            with (
                self._noting_damage(store.name, connection, after),
                read_transaction(connection),
                closing(connection.execute(sql, (after,))) as found,
            ):
                read, rows = _packed(found, self._columns["event"])
                if not read:
                    return
                # `unproven` is a quick check of the hashes, and `altered_events` examines only what that leaves in
                # doubt.
                if altered := altered_events(connection, chains.unproven(read)):
                    self._stop_at(
                        Damage(
                            store.name,
                            "altered",
                            "the event is not what was stored",
                            (altered[0], altered[0]),
                        )
                    )
                # The receiver gets copies of these indexes, so it would inherit a gap. A row begins with its position.
                if not are_indexed(connection, read[0][0], read[-1][0]):
                    self._stop_at(
                        Damage(store.name, "misleading", "the index of tags or times lacks an event")
                    )
            last = read[-1]
            position, *_ = last
            self._sent[store.key] = int(position)
            self._marks[store.key] = mark_of(last)
            yield len(rows), self._writer.write(Events(store.name, store.created_index, after, rows))

    def _check_tables(self, store: str, connection: apsw.Connection, first_roll_up: int) -> None:
        found = Findings()
        StoreVerifier(connection, store, found).verify_copied_tables(first_roll_up)
        for what, effect in found.effects:
            self._stop_at(Damage(store, effect.kind, what, snapshot=effect.snapshot))

    def _stop_at(self, damage: Damage) -> NoReturn:
        self.damage = damage
        raise DatabaseCorrupt(f"{describe([damage])[0]} ({damage.what})")

    @contextmanager
    def _noting_damage(self, store: str, connection: apsw.Connection, after: int | None) -> Iterator[None]:
        """Set `damage` if the enclosed reads meet any. `after` is the position after which they read events."""
        try:
            yield
        except (apsw.Error, UnicodeDecodeError) as error:
            if is_corrupt(error) or isinstance(error, UnicodeDecodeError):
                positions = (
                    None if after is None else unreadable_positions(connection, after + 1, MAX_VERSION - 1)
                )
                self._stop_at(Damage(store, "unreadable", str(error), positions))
            raise

    def _tables(
        self, path: Path, store: str, ends: list[TableEnd], first_roll_up: int = 0
    ) -> Iterator[bytes]:
        connection = self._connection(path)
        # These are keys of the table `meta`: this node's identity, and for a backup also the members and the tokens.
        left_out = (*IDENTITY_KEYS, *MEMBERS_KEYS) if self._anonymous else IDENTITY_KEYS
        for table in other_tables(connection):
            if store != CATALOG_STORE and table not in self._columns:
                continue
            digest = sha256()
            found = rows_of(connection, table, left_out)
            if table == ROWS:
                # This is the table of roll-ups. An increment sends only the new rows. Before them, under the name
                # `KEPT`, it lists the older rows that still exist, as *runs* of evenly spaced keys. A restore drops all
                # others, so that removed roll-ups do not come back.
                roll_ups = OutgoingRollUps(connection, first_roll_up)
                runs = roll_ups.runs()
                found = roll_ups.rows()
                while rows := _packed(runs)[1]:
                    yield self._writer.write(Rows(store, KEPT, rows))
            elif table == "rolled_up":
                # This table has the count and checksum of each stream's roll-ups. Those of deleted streams are left
                # out.
                found = living_lives(connection)
            elif self._anonymous and table == "snapshot":
                found = map(_without_secrets, found)
            while True:
                _, rows = _packed(found)
                if not rows:
                    break
                for row in rows:
                    digest.update(bytes(row))
                self._check_wal_size(path)
                yield self._writer.write(Rows(store, table, rows))
            ends.append(TableEnd(store, table, digest.digest()))
            yield self._writer.write(ends[-1])

    def _check_wal_size(self, path: Path) -> None:
        limit = self._engine.settings.wal_limit_bytes
        if wal_bytes(path) > limit:
            self.close()
            raise TooBusy(
                f"{path.name} has grown by more than {limit:,} bytes while a Raft snapshot of it was read; "
                "the receiver resumes from its cursor"
            )

    def _file(self, store: StoreAt) -> Path:
        """Return the path of the store's database file, preferring the path that `hold` recorded."""
        return self._held_files.get(store.key) or self._engine.file_of(*store.key)

    def _step(self) -> bool:
        """Serve as SQLite's progress handler. False lets the statement continue."""
        self.on_step()
        return False

    def _connection(self, path: Path) -> apsw.Connection:
        found = self._connections.get(path)
        if found is None:
            found = self._connections[path] = open_connection(
                path, cache_bytes=CACHE_BYTES, vfs=self._engine.settings.vfs, read_only=True
            )
            found.set_progress_handler(self._step, STEP_INSTRUCTIONS)
        return found


def committed_state(engine: Engine, *, anonymous: bool = False) -> TransferState:
    """Return the applied index and term, the configuration and the stores, as committed to SQLite.

    Raises StorageError if a database has uncommitted changes.
    """
    if engine.oldest_applied != engine.applied_index:
        raise StorageError(
            "commit first: the databases have not all committed up to the same log entry in SQLite"
        )
    configuration, index = _configuration(engine.catalog.meta, anonymous=anonymous)
    stores = tuple(StoreAt(*key) for key in sorted(engine.created.items()))
    return TransferState(engine.applied_index, engine.applied_term, configuration, index, stores)


def pin(connection: apsw.Connection) -> None:
    """Open a read transaction, so that the connection keeps seeing the database as it is now."""
    connection.execute("BEGIN")
    # SQLite fixes what a transaction sees at its first read, and not at BEGIN.
    connection.execute("SELECT 1 FROM meta LIMIT 1").fetchall()


def _configuration(meta: dict[str, Any], *, anonymous: bool) -> tuple[Configuration, int]:
    """Return the last applied Raft configuration and its log index.

    If none was ever applied, return an empty configuration and 0.
    """
    stored = meta.get("configuration")
    if stored is None:
        return Configuration(), 0
    configuration = msgspec.msgpack.decode(stored, type=Configuration)
    if anonymous:
        configuration = msgspec.structs.replace(configuration, members=(), retired_keys=b"")
    return configuration, int(meta["configuration_index"])


def _without_secrets(row: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return a row of the snapshot table with any secrets removed.

    Private documents are stored as snapshots, and keep their secrets in the metadata. For those rows the metadata is
    dropped.
    """
    stream_id, *kept, _metadata, _metadata_type, _digest = row
    if not stream_id.startswith(PRIVATE_PREFIX):
        return row
    fields = (stream_id, *kept, None, None)
    return (*fields, row_digest(fields))


def _packed(
    found: Iterable[tuple[Any, ...]], width: int | None = None
) -> tuple[list[tuple[Any, ...]], list[msgspec.Raw]]:
    """Encode as many rows as fit in one chunk, up to the column `width`. Returns the rows and the encodings."""
    rows: list[msgspec.Raw] = []
    size = 0
    read = []
    for row in found:
        read.append(row)
        encoded = encode_row(row[:width])
        rows.append(msgspec.Raw(encoded))
        size += len(encoded)
        # The margin is for the chunk's header and other fields. The last row may still take it beyond `CHUNK_BYTES`.
        if size >= CHUNK_BYTES - 512:
            break
    return read, rows
