"""Keeps the rows of a file by stream in a temporary file, so that memory grows with neither rows nor streams."""

from __future__ import annotations

import pickle
import sqlite3
from collections import defaultdict
from collections.abc import Iterator
from itertools import chain
from typing import Any, Final, Generic, TypeVar

from shoal.system.scratch import scratch_error

HELD_BYTES: Final = 512 * 1024
"""Rows are collected up to about this size, and then written as one chunk for each stream."""
_ROW_BYTES: Final = 400
"""The memory that a row takes besides its data."""

T = TypeVar("T")


class Scratch:
    """A temporary database, which SQLite keeps in memory until it grows. Its methods raise OSError."""

    def __init__(self, schema: str) -> None:
        self._schema = schema
        self._db: sqlite3.Connection | None = None

    def close(self) -> None:
        """Remove the database."""
        if self._db is not None:
            self._db.close()

    def write(self, sql: str, rows: list[tuple[Any, ...]]) -> None:
        """Run a statement for each of the rows."""
        try:
            if self._db is None and rows:
                self._db = sqlite3.connect("")
                self._db.executescript(self._schema)
            if self._db is not None:
                self._db.executemany(sql, rows)
        except sqlite3.OperationalError as error:
            raise scratch_error(error) from error

    def read(self, sql: str, *values: object) -> Iterator[Any]:
        """Yield the first column of a query's rows."""
        try:
            for row in () if self._db is None else self._db.execute(sql, values):
                yield row[0]
        except sqlite3.OperationalError as error:
            raise scratch_error(error) from error


class Spool(Generic[T]):
    """Takes rows in any order of their streams. It then yields each stream's id and rows, sorted by id, many times."""

    def __init__(self) -> None:
        self._scratch = Scratch(
            "CREATE TABLE chunks (stream TEXT, rows BLOB); CREATE INDEX streams ON chunks (stream)"
        )
        self._held = defaultdict[str, list[T]](list)
        self._held_bytes = 0

    def close(self) -> None:
        """Remove the temporary file."""
        self._scratch.close()

    def add(self, stream_id: str, row: T, data_bytes: int) -> None:
        """Take a stream's next row. Raises OSError."""
        self._held[stream_id].append(row)
        self._held_bytes += data_bytes + _ROW_BYTES
        if self._held_bytes >= HELD_BYTES:
            self._write()

    def __iter__(self) -> Iterator[tuple[str, _Rows[T]]]:
        self._write()
        for stream_id in self._scratch.read("SELECT DISTINCT stream FROM chunks ORDER BY stream"):
            yield stream_id, _Rows(self._scratch, stream_id)

    def _write(self) -> None:
        chunks = [(stream_id, pickle.dumps(rows)) for stream_id, rows in self._held.items()]
        self._scratch.write("INSERT INTO chunks VALUES (?, ?)", chunks)
        self._held.clear()
        self._held_bytes = 0


class _Rows(Generic[T]):
    """The rows of one stream, which can be read many times."""

    def __init__(self, scratch: Scratch, stream_id: str) -> None:
        self._scratch = scratch
        self._stream_id = stream_id

    def __iter__(self) -> Iterator[T]:
        chunks = self._scratch.read(
            "SELECT rows FROM chunks WHERE stream = ? ORDER BY rowid", self._stream_id
        )
        return chain.from_iterable(map(pickle.loads, chunks))
