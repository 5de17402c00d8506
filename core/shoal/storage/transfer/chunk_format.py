"""The wire format of a Raft snapshot: its chunks, and how both sides read rows. This module opens no files.

A chunk is `SRSC`, its number (u32), a checksum (u64), then the msgpack of one of the structures below. The
checksum is `xxh3(body, seed=xxh3(magic + number, seed=previous chunk's checksum))`. This chaining detects a chunk that
is changed, truncated, missing or out of order. Numbers are little-endian. The chunks are sent in this order:

    Manifest                          chunk 0, which announces the transfer
    Events ...                        by store and position, while the sender keeps working
    State                             everything from here on is as of one entry
    Events ... Rows ... TableEnd ...  per store the later events, then each other table
    Rows ... TableEnd ...             the catalogue's tables (store "")
    End

The `tagged` table is not sent, because the receiver rebuilds it from the events. The receiver's `reclaim` table ends up
empty, because the receiver removes deleted rows at once. The names of tables and columns are read from the database,
so a new migration needs no change here. An incremental backup has only some roll-ups (see `roll_up_rows`).
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from hashlib import sha256
from typing import Any

import apsw
import msgspec

from shoal.accel.hash import xxh3_64
from shoal.errors import TransferRefused
from shoal.raft.log import Configuration
from shoal.storage.tables.hash_chain import row_digest
from shoal.storage.tables.schema import TOKENS

CHUNK_BYTES = 64 * 1024
STEP_INSTRUCTIONS = 2_000
"""So many of SQLite's instructions make a step. Steps show that a transfer advances while no chunk is sent."""
FORMAT = 1
CATALOG_STORE = ""
MAGIC = b"SRSC"
_LEAD = struct.Struct("<4sI")
_SUM = struct.Struct("<Q")
HEAD_BYTES = _LEAD.size + _SUM.size
_NOT_ROW_BY_ROW = ("event", "tagged", "related", "related_backlog")
"""The tables that `Rows` chunks leave out. Events have their own chunks, and the receiver rebuilds the others."""
IDENTITY_KEYS = ("cluster_id", "incarnation", "digest")
"""Keys of the meta tables whose values are specific to each node."""
MEMBERS_KEYS = ("configuration", "configuration_index", TOKENS)
"""Keys of the catalogue's meta table that store the cluster's members and access tokens. Backups omit these keys."""

_encode = encode_row = msgspec.msgpack.Encoder().encode


class StoreAt(msgspec.Struct, frozen=True, array_like=True):
    """A store and the position at which its transfer starts.

    - `created_index` is the index of the log entry that created the store.
    - Events up to position `after` are not sent.
    - `mark` is the digest of the event at position `after`. A receiver includes it when asking to resume.
    - `size_bytes` is the size of the sender's database file.
    """

    name: str
    created_index: int
    after: int = 0
    mark: bytes = b""
    size_bytes: int = 0

    @property
    def key(self) -> tuple[str, int]:
        """A key that identifies this store, even if the store is dropped and its name is reused."""
        return self.name, self.created_index


class Manifest(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """The first chunk, which announces a transfer.

    The transferred state is at or after log entry `index`. The `TransferState` chunk gives the exact entry. In a
    backup, `cluster_id` and `node_id` are empty, and the configuration has no members.
    """

    format: int
    cluster_id: str
    node_id: str
    index: int
    term: int
    configuration: Configuration
    schemas: tuple[int, int]
    """The schema versions (numbers of applied migrations) of the catalogue and of the stores."""
    catalog_bytes: int
    stores: tuple[StoreAt, ...]
    configuration_index: int = 0


class Events(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A chunk with the rows of a store's event table that directly follow position `after`, in order."""

    name: str
    created_index: int
    after: int
    rows: Sequence[Any]


class TransferState(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """A chunk that names a log entry, and lists the stores that exist at that entry.

    All later chunks of the transfer contain the data as it was just after that entry was applied.
    """

    index: int
    term: int
    configuration: Configuration
    configuration_index: int
    stores: tuple[StoreAt, ...]


class Rows(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """A chunk with rows of any table except the event table, in primary key order."""

    store: str
    table: str
    rows: Sequence[Any]


class TableEnd(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """A chunk that marks the end of a table. `digest` covers all rows of the table."""

    store: str
    table: str
    digest: bytes


class End(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """The last chunk of a transfer. `digest` covers the TransferState and all TableEnd chunks."""

    digest: bytes


Body = Manifest | Events | TransferState | Rows | TableEnd | End
_decoder = msgspec.msgpack.Decoder(Body)
_cursor_decoder = msgspec.msgpack.Decoder(tuple[StoreAt, ...])


class ChunkWriter:
    """Encodes the chunks of one transfer, and gives each chunk its number and checksum."""

    def __init__(self) -> None:
        self._number = 0
        self._before = 0

    def write(self, body: Body) -> bytes:
        """Encode the next chunk."""
        content = _encode(body)
        lead = _LEAD.pack(MAGIC, self._number)
        self._before = xxh3_64(content, xxh3_64(lead, self._before))
        self._number += 1
        return b"".join((lead, _SUM.pack(self._before), content))


class ChunkReader:
    """Decodes the chunks of a transfer, and rejects repeated or reordered ones. Chunk 0 starts a new transfer."""

    def __init__(self) -> None:
        self._number = 0
        self._before = 0

    def read(self, chunk: bytes) -> Body:
        """Verify and decode a chunk. Raises TransferRefused."""
        if len(chunk) < HEAD_BYTES or chunk[:4] != MAGIC:
            raise refused("the data is not a chunk")
        _, number = _LEAD.unpack_from(chunk)
        (checksum,) = _SUM.unpack_from(chunk, _LEAD.size)
        before = self._before if number else 0
        if number not in (0, self._number):
            raise refused(f"chunk {number} arrived, but chunk {self._number} was expected")
        content = memoryview(chunk)[HEAD_BYTES:]
        if xxh3_64(content, xxh3_64(chunk[: _LEAD.size], before)) != checksum:
            raise refused(f"chunk {number} is damaged")
        try:
            body: Body = _decoder.decode(content)
        except (msgspec.MsgspecError, RecursionError) as error:
            raise refused(f"chunk {number} cannot be decoded: {error}") from error
        if (number == 0) != isinstance(body, Manifest):
            raise refused(f"chunk {number} has the wrong type, {type(body).__name__}")
        self._number = number + 1
        self._before = checksum
        return body


def refused(why: str) -> TransferRefused:
    """Return the error for a transfer that was refused and can be requested again."""
    return TransferRefused(
        f"the Raft snapshot was refused: {why}; request it again from the cursor (the local data is unchanged)",
        reason=why,
    )


def mark_of(event: Sequence[Any]) -> bytes:
    """Return the digest of an event row. Trailing NULLs are ignored, so adding a column does not change the digest."""
    width = len(event)
    while event[width - 1] is None:
        width -= 1
    return row_digest(event[:width])


def encode_cursor(stores: Sequence[StoreAt]) -> bytes:
    """Encode a cursor, which records how far a receiver has got in each store."""
    return _encode(tuple(stores))


def decode_cursor(cursor: bytes | None) -> dict[tuple[str, int], StoreAt]:
    """Decode a receiver's cursor into its progress in each store (empty for None). Raises TransferRefused."""
    if cursor is None:
        return {}
    try:
        return {store.key: store for store in _cursor_decoder.decode(cursor)}
    except msgspec.MsgspecError as error:
        raise refused(f"the cursor cannot be decoded: {error}") from error


# -- rows ----------------------------------------------------------------------------------------


def other_tables(connection: apsw.Connection) -> list[str]:
    """Return the names of the tables that are sent in `Rows` chunks: all except `event` and its indexes."""
    names = connection.execute(
        "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite%' ORDER BY name"
    )
    return [str(name) for (name,) in names if name not in _NOT_ROW_BY_ROW]


def columns(connection: apsw.Connection, table: str) -> int:
    """Return the number of columns in a table."""
    return len(list(connection.execute("SELECT 1 FROM pragma_table_info(?)", (table,))))


def rows_of(
    connection: apsw.Connection, table: str, without: Sequence[str] = IDENTITY_KEYS
) -> Iterator[tuple[Any, ...]]:
    """Yield all rows of a table in key order. For the meta table, the keys in `without` are omitted."""
    keys = connection.execute("SELECT name FROM pragma_table_info(?) WHERE pk > 0 ORDER BY pk", (table,))
    order = ", ".join(f'"{name}"' for (name,) in keys) or "rowid"
    if table != "meta":
        yield from connection.execute(f'SELECT * FROM "{table}" ORDER BY {order}')  # noqa: S608 - names of our own schema
        return
    marks = ",".join("?" * len(without))
    sql = f"SELECT * FROM meta WHERE key NOT IN ({marks}) ORDER BY key"  # noqa: S608 - only placeholders
    yield from connection.execute(sql, tuple(without))


def digest_of(rows: Iterable[Sequence[Any]]) -> bytes:
    """Return the digest of a table's rows."""
    digest = sha256()
    for row in rows:
        digest.update(encode_row(row))
    return digest.digest()


def whole_digest(state: TransferState, ends: Sequence[TableEnd]) -> bytes:
    """Return the digest of the whole transfer.

    The events are not hashed here. They are still covered, because the stream table holds a hash of each stream's
    events.
    """
    return sha256(_encode((state, tuple(ends)))).digest()
