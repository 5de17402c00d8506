"""Checks whole rows of the event table against their hash chains, for the copies of a store.

A copy only needs to know whether its events are sound. `StoreVerifier` is slower, because it also reads around damaged
pages, and tells an altered event from one that follows an altered hash.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

import apsw
import msgspec

from shoal.storage.tables.deletions_db import deletion_table
from shoal.storage.tables.hash_chain import GENESIS, link
from shoal.storage.tables.slices import UNREADABLE
from shoal.types import MAX_VERSION

FOLLOWED_STREAMS: Final = 20_000
"""For how many streams the last hash is kept in memory. For the others, the preceding event is looked up."""
_CACHED_TYPES: Final = 1_000
_FIRST_COLUMNS: Final = 14
"""The rows of feature level 1 lack the last column."""


class _Stream(msgspec.Struct, gc=False):
    """`version` and `chain` are those of the last event that was checked or deleted."""

    name: str | None
    deleted: int
    """The last version that was deleted or cut, or -1."""
    version: Any
    chain: Any


class Chains:
    """Follows the hash chains of a store's streams through rows that come in the order of their positions.

    The file has the store's other tables. If it lacks the events, it must have the last row of each stream that an
    earlier call of `follow` has yielded.
    """

    def __init__(self, connection: apsw.Connection, *, has_events: bool = True) -> None:
        self._connection = connection
        self._has_events = has_events
        self._streams: dict[int, _Stream] = {}
        self._types: dict[int, str | None] = {}

    def follow(self, rows: Iterable[Sequence[Any]]) -> Iterator[tuple[Sequence[Any], str | None]]:
        """Yield each row whose event is not deleted, with what is wrong with it, if anything.

        The memory grows with the number of streams in `rows`, so pass a large table in parts.
        """
        streams = self._streams
        types = self._types
        if len(streams) > FOLLOWED_STREAMS:
            streams.clear()
        if len(types) > _CACHED_TYPES:
            types.clear()
        sql = (
            "SELECT s.name, iif(s.tombstoned, ?, coalesce(d.version, -1)), coalesce(d.version, -1), "  # noqa: S608 - a constant
            f"coalesce(d.chain, ?) FROM stream s LEFT JOIN {deletion_table(self._connection)} d ON d.stream = s.id "
            "WHERE s.id = ?"
        )
        for row in rows:
            full: Sequence[Any] = row if len(row) > _FIRST_COLUMNS else (*row, None)
            # `at` is the position, `kind` the type, `key` the event id, `us` the store's timestamp, `read` the clock's
            # reading, and `when` the sender's time. A `form` is a media type.
            at, number, version, kind, key, own, us, read, data, form, meta, m_form, tags, chain, when = full
            stream = streams.get(number) or self._begin(sql, number, version)
            if kind not in types:
                types[kind] = self._connection.execute("SELECT name FROM type WHERE id = ?", (kind,)).get
            fields = (stream.name, version, at, key, types[kind], us, data, form, meta, m_form, tags)
            problem = None
            # Damage can give a value any type.
            if type(version) is not int or type(stream.version) is not int or type(stream.chain) is not bytes:
                problem = "the event is not what was stored"
            elif version <= stream.deleted:
                continue
            elif version != stream.version + 1:
                problem = f"version {stream.version + 1} is missing before it"
            elif link(stream.chain, fields, bool(own), us if read is None else read, when) != chain:
                problem = "the event is not what was stored"
            stream.version = version
            stream.chain = chain
            yield row, problem

    def _begin(self, sql: str, number: int, version: Any) -> _Stream:
        """Look up a stream, and what precedes its event `version`."""
        execute = self._connection.execute
        found = execute(sql, (MAX_VERSION, GENESIS, number)).fetchall()
        is_known = found and type(found[0][1]) is int
        stream = self._streams[number] = _Stream(*found[0] if is_known else (None, -1, -1, GENESIS))
        if version != stream.deleted + 1 or not self._has_events:
            # If the preceding event cannot be read, `follow` reports that it is missing.
            with suppress(*UNREADABLE):
                sql = (
                    "SELECT version, chain FROM event WHERE stream = ? AND version > ? AND version < ? "
                    "ORDER BY version DESC LIMIT 1"
                )
                limit = version if self._has_events else MAX_VERSION
                if found := execute(sql, (number, stream.deleted, limit)).fetchall():
                    stream.version, stream.chain = found[0]
        return stream

    def name_of(self, number: int) -> str | None:
        """Return the name of the stream of a row that the last call of `follow` has yielded."""
        return self._streams[number].name

    def unproven(self, rows: Sequence[Sequence[Any]]) -> list[int]:
        """Return the positions of those of the file's `rows` that break a chain, or that a search misses."""
        # The scan that read `rows` did not use the keys in the B-tree's inner pages. Only a search shows damage there.
        sql = "SELECT value FROM json_each(?) LEFT JOIN event ON position = value WHERE position IS NULL"
        missed = self._connection.execute(sql, (msgspec.json.encode([row[0] for row in rows]).decode(),))
        return [at for (at,) in missed] + [row[0] for row, problem in self.follow(rows) if problem]
