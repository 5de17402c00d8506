"""Verifies one store's file by recomputing its hash chains, digests, indexes, counts and positions.

The file is read in slices, each in its own transaction, so that a long verification does not pin the WAL. Events that
are appended meanwhile are left to the next verification.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import apsw
import msgspec

from shoal.accel.hash import xxh3_64
from shoal.model.machine.stored_ids import decode_tags
from shoal.model.machine.subscriptions import SubscriptionState
from shoal.model.rows import EPOCH_US, POSITION, TAGS
from shoal.storage.tables.database import meta_digest, read_meta, read_transaction
from shoal.storage.tables.deletions_db import deletion_table, has_deletions
from shoal.storage.tables.hash_chain import GENESIS, link, row_digest, stream_digest
from shoal.storage.tables.related_index import has_related, index_keys, missing_from_index, unindexed_through
from shoal.storage.tables.schema import STORE_MIGRATIONS, SUBSCRIPTIONS_SINCE, schema_of
from shoal.storage.tables.subscriptions_db import PARKED_COLUMNS, SUBSCRIPTION_COLUMNS, state_of
from shoal.storage.tables.time_index import BLOCK, COMPARED_BLOCKS, has_times

MAX_PROBLEMS = 1_000
SLICE_ROWS = 10_000
_SUMS = (1 << 64) - 1
_STORED_HEAD = "(SELECT value FROM meta WHERE key = 'position')"
_DAMAGED_VALUE = (UnicodeDecodeError, msgspec.MsgspecError, TypeError, ValueError)
"""The errors that decoding a damaged text, number or list can raise."""


class Problem(msgspec.Struct, frozen=True):
    """The location and description of damage that verification found."""

    where: str
    what: str


class Verification(msgspec.Struct):
    """The result of a verification: counts of what was checked, and up to MAX_PROBLEMS problems.

    `pending` is the number of journal entries that will be applied to the databases at the next start.
    """

    segments: int = 0
    records: int = 0
    pending: int = 0
    stores: int = 0
    streams: int = 0
    events: int = 0
    snapshots: int = 0
    problems: list[Problem] = msgspec.field(default_factory=list)
    notes: list[str] = msgspec.field(default_factory=list)
    subscriptions: int = 0

    @property
    def ok(self) -> bool:
        """Whether no problem was found."""
        return not self.problems

    def merge(self, part: Verification) -> None:
        """Add the counts and problems of `part` to this result."""
        self.stores += part.stores
        self.streams += part.streams
        self.events += part.events
        self.snapshots += part.snapshots
        self.subscriptions += part.subscriptions
        for problem in part.problems:
            self.add(problem.where, problem.what)

    def add(self, where: str, what: str) -> None:
        """Record a problem, unless MAX_PROBLEMS have been recorded."""
        if len(self.problems) < MAX_PROBLEMS:
            self.problems.append(Problem(where, what))


class StoreVerifier:
    """Checks one store's database for damage. `pause` is called between batches of rows, and may raise to cancel."""

    def __init__(
        self, connection: apsw.Connection, where: str, found: Verification, pause: Callable[[], None]
    ) -> None:
        self._connection = connection
        self._where = where
        self._found = found
        self._pause = pause
        self._head = 0
        self._tag_sum = 0
        self._deletion = deletion_table(connection)

    def verify(self, *, structure: bool) -> None:
        """Run all checks. If `structure` is set, also run SQLite's integrity check, which is one long read."""
        if structure:
            check_structure(self._connection, self._where, self._found, len(STORE_MIGRATIONS))
        self._run(
            self._meta,
            self._streams,
            self._deletions,
            self._snapshots,
            self._counts,
            self._positions,
            self._events,
            self._times,
            self._tags,
            self._related,
            self._subscriptions,
            self._parked,
        )

    def verify_all_but_events(self) -> None:
        """Check streams, snapshots and subscriptions. The event table needs only the last event of each stream."""
        self._run(self._streams, self._deletions, self._snapshots, self._subscriptions, self._parked)

    def _run(self, *parts: Callable[[], None]) -> None:
        found = self._found
        found.stores += 1
        for part in parts:
            try:
                part()
            except _DAMAGED_VALUE as error:
                found.add(self._where, f"a stored value has the wrong type: {error}")
            except apsw.SQLError as error:
                # This error reveals damage that SQLite's integrity check misses, such as a corrupted column name.
                found.add(self._where, f"the definition of a table is damaged: {error}")

    @contextmanager
    def _snapshot(self) -> Iterator[Callable[..., Any]]:
        self._pause()
        with read_transaction(self._connection):
            yield self._connection.execute

    def _rows(self, sql: str, *first: Any) -> Iterator[tuple[Any, ...]]:
        """Yield the rows of `_slices` one by one."""
        return itertools.chain.from_iterable(self._slices(sql, *first))

    def _slices(self, sql: str, *first: Any) -> Iterator[list[tuple[Any, ...]]]:
        """Yield the rows of `sql` in batches, using keyset pagination.

        `sql` takes two kinds of parameters: the last key read, then a row limit. Each row must begin with its key
        columns. The first batch starts after the key `first`.
        """
        after = first
        while True:
            with self._snapshot() as execute:
                rows = execute(sql, (*after, SLICE_ROWS)).fetchall()
            yield rows
            if len(rows) < SLICE_ROWS:
                return
            after = rows[-1][: len(first)]

    # -- parts -----------------------------------------------------------------------------------

    def _meta(self) -> None:
        with self._snapshot():
            check_meta(self._connection, self._where, self._found)
            self._head = _head(self._connection)

    def _streams(self) -> None:
        sql = (
            "SELECT s.id, name, version, visible_from, tombstoned, chain, digest, "  # noqa: S608 - a constant
            "coalesce((SELECT chain FROM event e WHERE e.stream = s.id AND e.version = s.version), "
            f"(SELECT chain FROM {self._deletion} d WHERE d.stream = s.id AND d.version = s.version)) "
            "FROM stream s WHERE s.id > ? ORDER BY s.id LIMIT ?"
        )
        for _, name, version, visible_from, tombstoned, chain, digest, last in self._rows(sql, -1):
            self._found.streams += 1
            place = f"{self._where}, stream {name!r}"
            if stream_digest(name, version, visible_from, tombstoned, chain) != digest:
                self._found.add(place, "the stream's head is not what was stored")
            if not tombstoned and version >= 0 and last != chain:
                self._found.add(place, f"its last event, version {version}, is missing or changed")

    def _deletions(self) -> None:
        if not has_deletions(self._connection):
            return
        sql = (
            "SELECT d.*, (SELECT name FROM stream WHERE id = d.stream) FROM deletion d "
            "WHERE d.stream > ? ORDER BY d.stream LIMIT ?"
        )
        for *fields, digest, name in self._rows(sql, -1):
            if row_digest(fields) != digest:
                self._found.add(f"{self._where}, stream {name!r}", "its deletion is not what was stored")

        marks = (
            "SELECT kind, name, position, digest FROM removed WHERE (kind, name) > (?, ?) "
            "ORDER BY kind, name LIMIT ?"
        )
        for kind, name, position, digest in self._rows(marks, "", ""):
            if row_digest((kind, name, position)) != digest:
                place = f"{self._where}, {kind} {name!r}"
                self._found.add(place, "the last removed position is not what was stored")

    def _snapshots(self) -> None:
        after: tuple[Any, ...] = ("", -1)
        sql = "SELECT * FROM snapshot WHERE (stream, version) > (?, ?) ORDER BY stream, version LIMIT 1"
        while True:
            with self._snapshot() as execute:
                row = execute(sql, after).fetchone()
            if row is None:
                return
            stream_id, version, *fields, digest = row
            self._found.snapshots += 1
            if row_digest((stream_id, version, *fields)) != digest:
                place = f"{self._where}, snapshot of {stream_id!r} at {version}"
                self._found.add(place, "it is not what was stored")
            after = (stream_id, version)

    def _counts(self) -> None:
        for table, counted in (
            ("type", "SELECT count(*) FROM event e WHERE e.type = n.id"),
            ("tag", "SELECT count(*) FROM tagged x WHERE x.tag = n.id"),
        ):
            sql = f"SELECT id, name, events, ({counted}) FROM {table} n WHERE id > ? ORDER BY id LIMIT ?"  # noqa: S608
            for _, name, kept, real in self._rows(sql, -1):
                if kept != real:
                    place = f"{self._where}, {table} {name!r}"
                    self._found.add(place, f"{real} events have this {table}, but the stored count is {kept}")

    def _positions(self) -> None:
        with self._snapshot() as execute:
            head = _head(self._connection)
            (last, removable) = execute(
                "SELECT (SELECT coalesce(max(position), 0) FROM event), "  # noqa: S608 - a constant
                f"(SELECT count(*) FROM stream WHERE tombstoned) + (SELECT count(*) FROM {self._deletion})"
            ).fetchone()
        if last > head or (last < head and not removable):
            self._found.add(
                self._where, f"the last event is at position {last}, but the stored head is {head}"
            )
        if removable:
            # Skip the check for gaps, because removing events legitimately leaves gaps in the positions.
            return
        sql = "SELECT position FROM event WHERE position > ? ORDER BY position LIMIT ?"
        for expected, (position,) in enumerate(self._rows(sql, 0), start=1):
            if position != expected:
                self._found.add(f"{self._where}, position {position}", "the previous position is missing")
                return

    def _events(self) -> None:
        number, previous, expected = -1, GENESIS, 0
        occurred_us = "e.occurred_us" if has_times(self._connection) else "NULL"
        sql = (
            "SELECT e.stream, e.version, s.name, e.position, e.event_id, t.name, e.epoch_us, e.data, "  # noqa: S608
            "e.content_type, e.metadata, e.metadata_type, e.tags, e.own_id, e.reading_us, e.chain, s.tombstoned, "
            f"{occurred_us}, d.version, d.chain "
            "FROM event e LEFT JOIN stream s ON s.id = e.stream LEFT JOIN type t ON t.id = e.type "
            f"LEFT JOIN {self._deletion} d ON d.stream = e.stream "
            "WHERE (e.stream, e.version) > (?, ?) ORDER BY e.stream, e.version LIMIT ?"
        )
        for stream, version, name, *rest in self._rows(sql, -1, -1):
            *fields, own_id, reading, chain, tombstoned, occurred, deleted, base = rest
            if tombstoned or (deleted is not None and version <= deleted):
                continue  # the event is deleted, but its row has not been removed yet
            if stream != number:
                number, previous, expected = stream, GENESIS, 0
            if deleted is not None and expected <= deleted:
                previous, expected = base, deleted + 1
            place = f"{self._where}, stream {name!r}, version {version}"
            if version != expected:
                self._found.add(place, f"version {expected} is missing before it")
            row = (name, version, *fields)
            reading_us = row[EPOCH_US] if reading is None else reading
            if link(previous, row, bool(own_id), reading_us, occurred) != chain:
                self._found.add(place, "the event is not what was stored")
            self._sum_tags(row[POSITION], _tags_of(row[TAGS]))
            previous, expected = chain, version + 1
            self._found.events += 1

    def _times(self) -> None:
        """Check that the time index covers every event's time. A query by time would miss an uncovered event."""
        block, rows = -1, [()] if has_times(self._connection) else []
        while rows:
            with self._snapshot() as execute:
                rows = execute(COMPARED_BLOCKS, (block,)).fetchall()
            for block, lowest, highest, first, last in rows:
                if first is not None and (
                    None in (lowest, highest) or not lowest <= first <= last <= highest
                ):
                    place = f"{self._where}, positions from {block * BLOCK} on"
                    self._found.add(place, "the time index does not agree with the events")

    def _sum_tags(self, position: int, tags: Iterable[str]) -> None:
        if position <= self._head:
            for tag in tags:
                self._tag_sum = self._tag_sum + _pair_hash(tag, position) & _SUMS

    def _tags(self) -> None:
        """Check the tag index against the events, by checksum first and row by row only on a mismatch."""
        total = 0
        sql = (
            "SELECT x.tag, x.position, g.name FROM tagged x LEFT JOIN tag g ON g.id = x.tag "
            "WHERE (x.tag, x.position) > (?, ?) ORDER BY x.tag, x.position LIMIT ?"
        )
        for _, position, name in self._rows(sql, -1, -1):
            if position <= self._head:
                total = total + _pair_hash(name, position) & _SUMS
        if total != self._tag_sum:
            self._find_wrong_tags()

    def _find_wrong_tags(self) -> None:
        """Report each (tag, position) pair that is in the events but not in the tag index, or the reverse."""
        events = "SELECT e.position, e.tags FROM event e WHERE e.position > ? AND e.tags IS NOT NULL ORDER BY 1 LIMIT ?"
        for rows in self._slices(events, 0):
            with self._snapshot() as execute:
                for position, raw in rows:
                    indexed = "SELECT 1 FROM tagged WHERE position = ? AND tag = (SELECT id FROM tag WHERE name = ?)"
                    here = "SELECT 1 FROM event WHERE position = ?"
                    missing = [
                        tag for tag in _tags_of(raw) if not execute(indexed, (position, tag)).fetchone()
                    ]
                    if missing and execute(here, (position,)).fetchone():
                        self._wrong_tag(position)
        index = (
            "SELECT x.tag, x.position, g.name, e.tags, e.position FROM tagged x LEFT JOIN tag g ON g.id = x.tag "
            "LEFT JOIN event e ON e.position = x.position "
            "WHERE (x.tag, x.position) > (?, ?) ORDER BY x.tag, x.position LIMIT ?"
        )
        for _, position, name, raw, there in self._rows(index, -1, -1):
            if there is None or name not in _tags_of(raw):
                self._wrong_tag(position)

    def _wrong_tag(self, position: int) -> None:
        place = f"{self._where}, position {position}"
        self._found.add(place, "the tag index does not agree with the event")

    def _related(self) -> None:
        """Check that the index of causation and correlation ids has exactly the ids of the events that it covers."""
        if not has_related(self._connection):
            return
        wrong = "the index of causation and correlation ids does not agree with the event"
        after = unindexed_through(self._connection)
        while after < self._head:
            with self._snapshot() as execute:
                events = execute(
                    "SELECT position, metadata, metadata_type FROM event "
                    "WHERE position > ? AND position <= ? AND metadata NOT NULL",
                    (after, after + SLICE_ROWS),
                )
                for position in missing_from_index(self._connection, events):
                    self._found.add(f"{self._where}, position {position}", wrong)
                sql = "SELECT min(position) - 1 FROM event WHERE position > ?"
                after = execute(sql, (after + SLICE_ROWS,)).get or self._head
        sql = (
            "SELECT r.id, r.position, e.metadata, e.metadata_type FROM related r "
            "LEFT JOIN event e ON e.position = r.position WHERE (r.id, r.position) > (?, ?) ORDER BY 1, 2 LIMIT ?"
        )
        for key, position, metadata, media_type in self._rows(sql, b"", -1):
            if key not in index_keys(metadata, media_type):
                self._found.add(f"{self._where}, position {position}", wrong)

    def _subscriptions(self) -> None:
        if (
            schema_of(self._connection) < SUBSCRIPTIONS_SINCE
        ):  # an older schema, which has no subscriptions yet
            return
        # `_rows` pages by a two-column key, so add a constant 0 as the second column. Starting after ("", -1) then also
        # finds a row whose name was corrupted to "".
        sql = (
            f"SELECT name, 0, {SUBSCRIPTION_COLUMNS}, digest, {_STORED_HEAD} FROM subscription "  # noqa: S608 - constants
            "WHERE (name, 0) > (?, ?) ORDER BY name LIMIT ?"
        )
        for name, _, *fields, digest, head in self._rows(sql, "", -1):
            self._found.subscriptions += 1
            place = f"{self._where}, subscription {name!r}"
            if row_digest(fields) != digest:
                self._found.add(place, "it is not what was stored")
            else:
                self._check_settled(place, state_of(fields), head)

    def _check_settled(self, place: str, state: SubscriptionState, head: int) -> None:
        if state.checkpoint > head:
            self._found.add(place, f"its checkpoint is {state.checkpoint}, the head says {head}")
        before = state.checkpoint
        for position in state.settled:
            if not before < position <= head:
                self._found.add(place, f"position {position} cannot be settled after {before}")
            before = position

    def _parked(self) -> None:
        if schema_of(self._connection) < SUBSCRIPTIONS_SINCE:
            return
        sql = (
            f"SELECT {PARKED_COLUMNS}, digest, {_STORED_HEAD}, "  # noqa: S608 - constants
            "EXISTS (SELECT 1 FROM subscription WHERE name = p.subscription) FROM parked p "
            "WHERE (subscription, position) > (?, ?) ORDER BY subscription, position LIMIT ?"
        )
        for name, position, *fields, digest, head, owned in self._rows(sql, "", -1):
            place = f"{self._where}, subscription {name!r}, parked position {position}"
            if row_digest((name, position, *fields)) != digest:
                self._found.add(place, "it is not what was stored")
            if not owned:
                self._found.add(place, "there is no such subscription")
            if not 0 < position <= head:
                self._found.add(place, f"there is no such event: the head says {head}")


def check_structure(connection: apsw.Connection, where: str, found: Verification, schema: int) -> None:
    """Run SQLite's integrity check, and check that this release supports the schema."""
    for (line,) in connection.execute("PRAGMA integrity_check(100)"):
        if line != "ok":
            found.add(where, f"SQLite: {line}")
    if (version := schema_of(connection)) > schema:
        found.add(where, f"the file has schema {version}, but this release supports up to {schema}")


def check_meta(connection: apsw.Connection, where: str, found: Verification) -> None:
    """Check the digest of the meta table."""
    meta = read_meta(connection)
    if meta.keys() - {"digest"} and meta.get("digest") != meta_digest(meta):
        found.add(where, "the meta table does not match its digest")


def _head(connection: apsw.Connection) -> int:
    return int(read_meta(connection).get("position", 0))


def _tags_of(raw: bytes | None) -> set[str]:
    try:
        return set() if raw is None else set(decode_tags(raw))
    except msgspec.MsgspecError:
        return set()  # the hash chain check has already reported these damaged tags


def _pair_hash(tag: str | None, position: int) -> int:
    return xxh3_64(f"{position}\0{tag}".encode("utf-8", "surrogatepass"))
