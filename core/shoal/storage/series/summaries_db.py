"""The file in which a node caches values of time series for fast queries. It can always be rebuilt.

A series is stored as chunks, each of which covers a range of positions. A chunk's values are sorted by time and split
into blocks (shoal.model.series.blocks). The file also holds *entries*, which code above the core has derived from
events. Use it from one thread at a time.
"""

from __future__ import annotations

import json
import logging
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import apsw
import msgspec

from shoal.base.clock import Clock
from shoal.model.series.blocks import Blocks, Values
from shoal.model.time.timestamps import Span
from shoal.storage.disk.files import Files
from shoal.storage.tables.database import open_connection
from shoal.store.common.ports import T

FILE_BYTES: Final = 256 * 1024 * 1024
MEMORY_BYTES: Final = 16 * 1024 * 1024
"""The size limit of the in-memory summaries database, which is used if the disk is nearly full or has failed."""
MAX_SERIES: Final = 10_000
IN_USE_MS: Final = 300_000
"""A series that was used this recently is never evicted from the summary cache. This prevents thrashing."""
RETRY_MS: Final = 600_000
"""After a disk error, how long to wait before using the summaries file again."""
BLOCK_VALUES: Final = 256

_NAME: Final = "series-5.db"
"""The name of the cache file. Increase its number whenever the stored format or its meaning changes.

Cache files with any other name are deleted.
"""
_SCHEMA: Final = """
    PRAGMA locking_mode=EXCLUSIVE;
    PRAGMA wal_autocheckpoint=256;
    PRAGMA foreign_keys=ON;
    CREATE TABLE IF NOT EXISTS series (id INTEGER PRIMARY KEY, key BLOB NOT NULL UNIQUE, removed, corrections);
    CREATE TABLE IF NOT EXISTS chunk (
        id INTEGER PRIMARY KEY, series INTEGER NOT NULL REFERENCES series ON DELETE CASCADE,
        start, stop, anchor, chain, first_us, last_us, is_partial, has_only_values, blocks, versions
    );
    CREATE INDEX IF NOT EXISTS chunk_by_series ON chunk (series, start);
    CREATE TABLE IF NOT EXISTS block (
        chunk INTEGER NOT NULL REFERENCES chunk ON DELETE CASCADE, number, data, PRIMARY KEY (chunk, number)
    );
    CREATE TABLE IF NOT EXISTS field_index (id INTEGER PRIMARY KEY, key TEXT NOT NULL UNIQUE, data)
"""

_log = logging.getLogger(__name__)


class SummariesFullError(Exception):
    """The cache of time series summaries is full, and nothing can be evicted because all of it is in use."""


class SummariesLostError(Exception):
    """The summaries file was discarded after an error.

    This separate type keeps the error from being mistaken for damage to a store.
    """


class Changes(NamedTuple):
    """Changes to a store's existing events.

    `removed` counts the events that were deleted or removed. `corrections` holds the encoded time corrections.
    """

    removed: int
    corrections: str | None


class Chunk(NamedTuple):
    """The events of a time series at the positions from `start` up to, but not including, `stop`.

    - `anchor` and `chain` are the position and the hash of the last event that was read. Another hash at that
      position shows that the store's files were replaced, so that the chunk is invalid.
    - `first_us` and `last_us` are the earliest and latest event times, or None if the chunk is empty. Events that lack
      a value count too.
    - `is_partial` means that the chunk ended early because no more events were needed or stored.
    - `has_only_values` means that each of its events has a value or a blank.
    """

    start: int
    stop: int
    anchor: int
    chain: bytes | None
    first_us: int | None
    last_us: int | None
    is_partial: bool = False
    has_only_values: bool = False

    def overlaps(self, span: Span) -> bool:
        """Whether the chunk may have events in `span`."""
        if self.first_us is None or self.last_us is None:
            return False
        return self.first_us <= span.until_us and self.last_us >= span.since_us


class SummariesDb:
    """The cached time series summaries of all stores on a node. They always leave `spare_bytes` of the disk free.

    Call `prepare` before each use. The other methods raise SummariesLostError if the file becomes unusable.
    """

    def __init__(
        self, directory: Path, files: Files, clock: Clock, *, spare_bytes: int, vfs: str | None
    ) -> None:
        self._directory = directory
        self._files = files
        self._clock = clock
        self._spare_bytes = spare_bytes
        self._vfs = vfs
        self._connection: apsw.Connection | None = None
        self._on_disk = False
        self._limit_bytes = 0
        self._retry_at_ms = 0
        self._used_ms: dict[int, int] = {}
        """When each series was last used, by its id. A series without an entry may be evicted at once."""

    # -- the file --------------------------------------------------------------------------------

    def prepare(self) -> None:
        """Open the database that caches time series summaries. It is kept in memory if the disk is too full.

        If its file was deleted, a new, empty database is created.
        """
        with self._guarded():
            available_bytes = 0
            if self._clock.monotonic_ms() >= self._retry_at_ms:
                # The file was deleted or never made. Close any connection to it, and remove what is left in the
                # directory, such as files of other formats. A cache in memory needs no file, and is kept.
                if _NAME not in self._names() and (self._on_disk or self._connection is None):
                    self.discard()
                free_bytes = self._files.free_bytes(self._directory.parent) - self._spare_bytes
                # The cache may take half of the space that would be free without it.
                available_bytes = (free_bytes + (self._bytes() if self._on_disk else 0)) // 2
            # Moving from memory back to disk requires twice as much free space as staying on disk. This prevents
            # flapping.
            on_disk = available_bytes > MEMORY_BYTES * (1 if self._on_disk or self._connection is None else 2)
            self._limit_bytes = min(FILE_BYTES, available_bytes) if on_disk else MEMORY_BYTES
            if self._connection is not None and on_disk == self._on_disk:
                return
            # The cache begins empty when it moves between disk and memory. If it opens in memory, an old file would
            # only take up space.
            if self._connection is not None or not on_disk:
                self.discard()
            if on_disk:
                self._files.mkdir(self._directory)
                self._connection = open_connection(
                    self._directory / _NAME, cache_bytes=512 * 1024, vfs=self._vfs
                )
            else:
                self._connection = apsw.Connection(":memory:")
            self._on_disk = on_disk
            self._rows(_SCHEMA)

    def _names(self) -> list[str]:
        try:
            return self._files.names(self._directory)
        except FileNotFoundError:
            return []

    def close(self) -> None:
        """Close the file. The next `prepare` opens it again."""
        connection = self._connection
        self._connection = None
        self._on_disk = False
        self._used_ms.clear()
        if connection is not None:
            connection.close(True)  # noqa: FBT003 - `force`, which is positional

    def discard(self) -> None:
        """Delete all summaries."""
        self.close()
        try:
            for name in self._names():
                with suppress(FileNotFoundError):
                    self._files.unlink(self._directory / name)
        except OSError as error:
            _log.warning(
                "cannot delete the summaries of series: %s. Delete %s yourself", error, self._directory
            )
            self._retry_at_ms = self._clock.monotonic_ms() + RETRY_MS

    def erase(self) -> None:
        """Delete all summaries, so that a power cut cannot bring them back."""
        self.discard()
        if self._directory.is_dir():
            self._files.sync_dir(self._directory)

    @contextmanager
    def _guarded(self) -> Iterator[None]:
        """Discard the whole cache if the database fails. That is why no transaction here has a rollback."""
        try:
            yield
        except (apsw.Error, OSError, zlib.error, msgspec.DecodeError) as error:
            _log.warning(
                "the time series summaries in %s failed and will be rebuilt: %s", self._directory, error
            )
            # Damaged content goes away with the file. After any other error, the disk is avoided for a while.
            if isinstance(error, apsw.Error | OSError) and not isinstance(
                error, apsw.CorruptError | apsw.NotADBError
            ):
                self._retry_at_ms = self._clock.monotonic_ms() + RETRY_MS
            self.discard()
            raise SummariesLostError from error

    def _rows(self, sql: str, *arguments: Any) -> list[Any]:
        if self._connection is None:
            raise SummariesLostError
        with self._guarded():
            return self._connection.execute(sql, arguments).fetchall()

    def _unpacked(self, sql: str, *arguments: Any) -> Any:
        """Return the decoded blob that `sql` selects. zlib's checksum detects damage."""
        rows = self._rows(sql, *arguments)
        with self._guarded():
            # zlib refuses b"", so a missing row counts as damage too.
            return msgspec.msgpack.decode(zlib.decompress(rows[0][0] if rows else b""))

    def _bytes(self) -> int:
        sql = (
            "SELECT (page_count - freelist_count) * page_size "
            "FROM pragma_page_count, pragma_freelist_count, pragma_page_size"
        )
        return int(self._rows(sql)[0][0])

    def evict(self) -> bool:
        """Evict the least recently used series until the limits are met.

        Returns False if the limits cannot be met because all remaining series are in use.
        """
        while (
            self._bytes() > self._limit_bytes or self._rows("SELECT count(*) FROM series")[0][0] > MAX_SERIES
        ):
            cutoff_ms = self._clock.monotonic_ms() - IN_USE_MS
            known = [
                (self._used_ms.get(each, cutoff_ms), each) for (each,) in self._rows("SELECT id FROM series")
            ]
            # With no series left, the default counts as in use, which ends the loop.
            used_ms, series = min(known, default=(cutoff_ms + 1, 0))
            if used_ms > cutoff_ms:
                return False
            self._rows("DELETE FROM series WHERE id = ?; PRAGMA incremental_vacuum", series)
            self._used_ms.pop(series, None)
        return True

    # -- series and their chunks -----------------------------------------------------------------

    def has_room(self) -> bool:
        """Whether half of the cache is free, so that series may be built before anybody asks for them."""
        count = self._rows("SELECT count(*) FROM series")[0][0]
        return bool(2 * self._bytes() < self._limit_bytes and 2 * count < MAX_SERIES)

    def mark_used(self, series: int) -> None:
        """Protect a series from eviction for a while."""
        self._used_ms[series] = self._clock.monotonic_ms()

    def series(self, key: bytes, now: Changes) -> tuple[int, Changes] | None:
        """Find or create the series `key`. Returns None if the series is new and there is no space for it.

        Otherwise returns the series id, and the removals and time corrections (`Changes`) that its summaries already
        reflect.
        """
        rows = self._rows("SELECT id, removed, corrections FROM series WHERE key = ?", key)
        if not rows and not self.evict():
            return None
        sql = "INSERT INTO series VALUES (NULL, ?, ?, ?) RETURNING id, removed, corrections"
        series, *known = (rows or self._rows(sql, key, *now))[0]
        return series, Changes(*known)

    def chunks(self, series: int) -> dict[int, Chunk]:
        """Return the chunks of a series, keyed by chunk id and ordered by position."""
        sql = f"SELECT id, {', '.join(Chunk._fields)} FROM chunk WHERE series = ? ORDER BY start"  # noqa: S608 - constants
        return {row[0]: Chunk(*row[1:]) for row in self._rows(sql, series)}

    def blocks(self, chunk: int) -> Blocks:
        """Return the summary of each block of time series values in the chunk with the id `chunk`."""
        return Blocks(*self._unpacked("SELECT blocks FROM chunk WHERE id = ?", chunk))

    def values(self, chunk: int, block: int) -> Values:
        """Return the values of one block of a chunk."""
        # The rows keep their numbers when `trim` deletes others.
        sql = (
            "SELECT data FROM block WHERE chunk = ?1 AND number = "
            "(SELECT number FROM block WHERE chunk = ?1 ORDER BY number LIMIT 1 OFFSET ?2)"
        )
        return Values(*self._unpacked(sql, chunk, block))

    def versions(self, chunk: int) -> dict[str, int]:
        """Map each stream that a summary chunk covers to the version of its first event in that chunk."""
        return dict(self._unpacked("SELECT versions FROM chunk WHERE id = ?", chunk))

    def add(self, chunks: Iterable[tuple[int, Chunk, Values, dict[str, int]]]) -> list[int]:
        """Store chunks, each with the id of its series, its values and its `versions`. Return the chunks' ids."""
        packed = []
        for series, chunk, values, versions in chunks:
            blocks = values.split(BLOCK_VALUES)
            packed.append(
                ((series, *chunk, _packed(Blocks.of(blocks)), _packed(versions)), [*map(_packed, blocks)])
            )
        numbers = []
        self._rows("BEGIN")
        for row, data in packed:
            sql = f"INSERT INTO chunk VALUES (NULL{', ?' * len(row)}) RETURNING id"  # noqa: S608 - placeholders
            numbers.append(int(self._rows(sql, *row)[0][0]))
            for index, each in enumerate(data):
                self._rows("INSERT INTO block VALUES (?, ?, ?)", numbers[-1], index, each)
        self._rows("COMMIT")
        return numbers

    def trim(self, chunk: int, position: int, versions: dict[str, int]) -> None:
        """Delete a chunk's values before `position`, unless none would stay. Only changed blocks are written."""
        numbers = self._rows("SELECT number FROM block WHERE chunk = ? ORDER BY number", chunk)
        old = [self.values(chunk, index) for index in range(len(numbers))]
        new = [block.from_position(position) for block in old]
        blocks = Blocks.of([block for block in new if block.values])
        if not blocks.events:
            return
        self._rows(
            "BEGIN; UPDATE chunk SET first_us = ?, last_us = ?, blocks = ?, versions = ? WHERE id = ?",
            *(blocks.first_us[0], blocks.last_us[-1], _packed(blocks), _packed(versions), chunk),
        )
        for (number,), before, after in zip(numbers, old, new, strict=True):
            if not after.values:
                self._rows("DELETE FROM block WHERE chunk = ? AND number = ?", chunk, number)
            elif len(after.values) < len(before.values):
                self._rows("REPLACE INTO block VALUES (?, ?, ?)", chunk, number, _packed(after))
        self._rows("COMMIT")

    def remove(self, series: int, chunks: Iterable[int], now: Changes) -> None:
        """Delete chunks of a series, and record that its remaining chunks reflect the changes in `now`."""
        self._rows(
            "BEGIN; DELETE FROM chunk WHERE id IN (SELECT value FROM json_each(?)); "
            "UPDATE series SET removed = ?, corrections = ? WHERE id = ?; COMMIT",
            str([*chunks]),
            *now,
            series,
        )

    # -- entries ---------------------------------------------------------------------------------

    def entries(self, keys: Iterable[str], decode: Callable[[bytes], T]) -> dict[str, T]:
        """Return those of the entries with the given keys that are cached. `decode` gets their MessagePack."""
        # The result is one JSON value, because each row would acquire the GIL again. JSON needs the blobs in hex.
        sql = "SELECT json_group_object(key, hex(data)) FROM field_index WHERE key IN (SELECT value FROM json_each(?))"
        found = json.loads(self._rows(sql, json.dumps([*keys]))[0][0])
        with self._guarded():
            return {key: decode(zlib.decompress(bytes.fromhex(data))) for key, data in found.items()}

    def save_entries(self, entries: Mapping[str, msgspec.Struct]) -> None:
        """Store entries by key. Beyond a quarter of the size limit, the oldest of the others are evicted."""
        self._rows(
            # A replaced row gets a new id, so ids give the order of saving. The key counts twice, for its index.
            "BEGIN; REPLACE INTO field_index SELECT NULL, key, unhex(value) FROM json_each(?); "
            "DELETE FROM field_index WHERE id IN (SELECT id FROM ("
            "SELECT id, sum(length(data) + 2 * length(key)) OVER (ORDER BY id DESC) AS bytes FROM field_index"
            ") WHERE bytes > ? AND id <= (SELECT max(id) FROM field_index) - ?); COMMIT",
            json.dumps({key: _packed(entry).hex() for key, entry in entries.items()}),
            self._limit_bytes // 4,
            len(entries),
        )


def _packed(value: Sequence[Any] | dict[str, int] | msgspec.Struct) -> bytes:
    return zlib.compress(msgspec.msgpack.encode(value), 1)
