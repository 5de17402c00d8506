"""A database file that is filled from a Raft snapshot and then verified. No other connection has it open."""

# The events arrive first, while the sender keeps working. The other tables follow, all as of one log entry. Then
# `derive` makes the events agree with those tables and builds the indexes, and `verify` checks the result.
#
# Several transfers may fill one file, as when an interrupted one is resumed, or when a restore applies incremental
# backups. Each continues the events and replaces the other tables, except `ROWS`, the table of roll-ups. An incremental
# backup has only the new roll-ups. Before them, it lists the keys of the earlier ones that still exist, as *runs* of
# evenly spaced keys. The runs arrive as rows of `KEPT`, which is not a real table. Earlier roll-ups that are in no run
# are removed.

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import closing
from itertools import chain, islice
from pathlib import Path
from tempfile import SpooledTemporaryFile
from typing import Any

import apsw

from shoal.model.machine.machine import StoreState
from shoal.model.machine.stored_ids import decode_tags
from shoal.storage.engine.engine import CHECKPOINT_BYTES
from shoal.storage.engine.reclaim import Reclaimer
from shoal.storage.series.roll_up_rows import KEPT, ROWS, IncomingRollUps, Run
from shoal.storage.tables.database import meta_digest, open_connection, read_meta, wal_bytes
from shoal.storage.tables.deletions_db import has_deletions
from shoal.storage.tables.related_index import (
    begin_backlog,
    has_related,
    index_keys,
)
from shoal.storage.tables.schema import migrate, schema_of
from shoal.storage.tables.verify_store import StoreVerifier, Verification, check_meta
from shoal.storage.transfer.chunk_format import columns, digest_of, mark_of, other_tables, refused, rows_of
from shoal.storage.transfer.external_sort import Entry, sorted_entries

CACHE_BYTES = 8 * 1024 * 1024
SLICE_ROWS = 10_000
STATEMENT_ROWS = 200
SCRATCH_MEMORY_BYTES = 1024 * 1024
_POSITION_COLUMN = 0


class Incoming:
    """A database file that is being received. Rows not yet committed to SQLite are lost if the process ends."""

    def __init__(self, path: Path, migrations: tuple[str, ...], *, vfs: str | None) -> None:
        self.path = path
        self.connection = open_connection(path, cache_bytes=CACHE_BYTES, vfs=vfs)
        try:
            self.migrate(migrations)
        except BaseException:
            self.connection.close()
            raise

    def migrate(self, migrations: tuple[str, ...]) -> None:
        """Apply those of `migrations` that the database file does not have yet."""
        if self.schema < len(migrations):
            self.commit()
            migrate(self.connection, migrations, self.path.name)
        self.tables = other_tables(self.connection)
        self._columns = {table: columns(self.connection, table) for table in (*self.tables, "event")}

    @property
    def schema(self) -> int:
        """The number of migrations applied to the file."""
        return schema_of(self.connection)

    @property
    def applied(self) -> tuple[int, int]:
        """The index and term of the last log entry that was applied to this database file."""
        meta = read_meta(self.connection)
        return int(meta.get("applied_index", 0)), int(meta.get("applied_term", 0))

    def clear(self) -> None:
        """Delete all rows except events and roll-ups, which the transfer may continue."""
        self._begin()
        for table in self.tables:
            if table != ROWS:
                self.connection.execute(f'DELETE FROM "{table}"')  # noqa: S608 - names of our own schema

    def insert(self, table: str, rows: Sequence[Any]) -> None:
        """Insert rows. Raises TransferRefused if the table or the number of columns is wrong."""
        if table not in self.tables:
            raise refused(f"rows were sent for the unknown table {table!r}")
        self._check(table, rows)
        self._insert(table, rows)

    def _check(self, table: str, rows: Sequence[Any]) -> None:
        if {*map(type, rows)} - {list, tuple} or {*map(len, rows)} - {self._columns[table]}:
            raise refused(f"a row of table {table!r} has the wrong number of columns")

    def _insert(self, table: str, rows: Sequence[Any]) -> None:
        self._begin()
        marks = ",".join("?" * self._columns[table])
        into = f'INTO "{table}" VALUES ({marks})'
        if table != "event":
            with self.connection:
                self.connection.executemany(f"INSERT OR FAIL {into}", rows)
            return
        # Events need no savepoint, because a transfer resumes after the last stored one. FAIL is the quickest way to
        # insert, since SQLite need not be able to undo each statement.
        try:
            self.connection.executemany(f"INSERT OR FAIL {into}", rows)
        except apsw.ConstraintError:
            # During the transfer, the sender may delete an event that it has already sent, and reuse the id for a new
            # event. REPLACE then overwrites the deleted event.
            self.connection.executemany(f"INSERT OR REPLACE {into}", rows)

    def digest_of(self, table: str) -> bytes:
        """The digest of a table's stored rows. Raises TransferRefused for an unknown table."""
        if table not in self.tables:
            raise refused(f"rows were sent for the unknown table {table!r}")
        return digest_of(rows_of(self.connection, table))

    def put_identity(self, cluster_id: str, incarnation: bytes) -> None:
        """Write this node's cluster id and data directory id (`incarnation`), which the sender omits."""
        self._begin()
        own = {"cluster_id": cluster_id, "incarnation": incarnation.hex()}
        digest = meta_digest({**read_meta(self.connection), **own})
        self.connection.executemany(
            "INSERT OR REPLACE INTO meta VALUES (?, ?)", [*own.items(), ("digest", digest)]
        )
        self.commit()

    def verify(self, found: Verification) -> None:
        """Verify the file, and add any problems to `found`."""
        check_meta(self.connection, self.path.name, found)

    def _begin(self) -> None:
        if not self.connection.in_transaction:
            self.connection.execute("BEGIN IMMEDIATE")

    def commit(self) -> None:
        """Commit the open transaction, and checkpoint the WAL if it has grown large."""
        if self.connection.in_transaction:
            self.connection.execute("COMMIT")
        if wal_bytes(self.path) >= CHECKPOINT_BYTES:
            self.connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)

    def rollback(self) -> None:
        """Roll back the open transaction, if there is one."""
        if self.connection.in_transaction:
            self.connection.execute("ROLLBACK")

    def make_durable(self) -> None:
        """Commit, checkpoint and sync the file."""
        self.commit()
        self.connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)

    def close(self) -> None:
        """Roll back any open transaction and close the file."""
        self.rollback()
        self.connection.close()


class IncomingCatalog(Incoming):
    """The incoming catalogue. During the transfer, it lists the stores whose files have been created."""

    def stores(self) -> list[tuple[str, int]]:
        """Return the name of each store and the index of the entry that created it, sorted."""
        return sorted(
            (str(name), int(index))
            for name, index in self.connection.execute("SELECT name, created_index FROM store")
        )

    def add_store(self, name: str, created_index: int) -> None:
        """Record durably that a store's file has been created."""
        self._begin()
        self.connection.execute("INSERT OR REPLACE INTO store VALUES (?, ?)", (name, created_index))
        self.make_durable()

    def remove_store(self, name: str, created_index: int) -> None:
        """Remove a store from the list durably, before its file is deleted."""
        self._begin()
        self.connection.execute(
            "DELETE FROM store WHERE name = ? AND created_index = ?", (name, created_index)
        )
        self.make_durable()


class IncomingStore(Incoming):
    """The incoming database file of one store."""

    def __init__(self, path: Path, migrations: tuple[str, ...], *, vfs: str | None) -> None:
        self._is_resumed = path.exists()
        super().__init__(path, migrations, vfs=vfs)
        self._last = self.last()[0]
        self._roll_ups = IncomingRollUps(self.connection)

    def clear(self) -> None:
        """Delete all rows except events and roll-ups, and prepare for the next transfer's runs."""
        super().clear()
        self._roll_ups = IncomingRollUps(self.connection)

    def insert(self, table: str, rows: Sequence[Any]) -> None:
        """Insert rows, or take runs of roll-ups. Raises TransferRefused."""
        if table in (KEPT, ROWS) and ROWS in self.tables:
            self._begin()
            if table == KEPT:
                self._roll_ups.keep(Run(*row) for row in rows)
                return
            # New roll-ups follow the last run, so the earlier ones beyond that run can be removed now.
            self._roll_ups.end_runs()
        super().insert(table, rows)

    def digest_of(self, table: str) -> bytes:
        """The digest of the rows that this transfer has stored in a table. Raises TransferRefused."""
        if table == ROWS and ROWS in self.tables:
            self._begin()
            return digest_of(self._roll_ups.received())
        return super().digest_of(table)

    def last(self) -> tuple[int, bytes]:
        """Return the position and the digest of the last event, or (0, b"") if there is no event."""
        row = self.connection.execute("SELECT * FROM event ORDER BY position DESC LIMIT 1").fetchone()
        return (0, b"") if row is None else (int(row[_POSITION_COLUMN]), mark_of(row))

    def begin_after(self, after: int) -> None:
        """Prepare to receive the events that follow position `after`.

        `after` must be the position of the last stored event. It may also be 0, which deletes the stored events.
        """
        self._last = self.last()[0]
        if after == 0 and self._last:
            self._begin()
            self.connection.execute("DELETE FROM event")
            self._last = 0
        self._require(after)

    def append(self, after: int, rows: Sequence[Any]) -> None:
        """Insert the events that follow position `after`. Raises TransferRefused."""
        self._require(after)
        self._check("event", rows)
        for row in rows:
            position = row[_POSITION_COLUMN]
            if position <= after:
                raise refused(f"position {position!r} arrived after position {after}")
            after = position
        self._insert("event", rows)
        self._last = after

    def _require(self, after: int) -> None:
        if after != self._last:
            raise refused(
                f"{self.path.name} ends at position {self._last}, but the sender resumed after position {after}"
            )

    def derive(self) -> None:
        """Rebuild the derived data: remove deleted events, index tags and related ids, and count the events."""
        self._begin()
        execute = self.connection.execute
        execute(
            # Events arrive before the other tables, so their stream may have been deleted since they were sent.
            "DELETE FROM event WHERE stream IN (SELECT id FROM stream WHERE tombstoned) "
            "OR position > coalesce((SELECT value FROM meta WHERE key = 'position'), 0)"
        )
        if has_deletions(self.connection):
            self._remove_deleted()
        # `reclaim` lists the streams whose deleted events still await removal. This file has none left.
        execute("DELETE FROM reclaim")
        self._fill("tagged", self._tag_entries())
        if has_related(self.connection):
            self._fill("related", self._related_entries())
            # `related` indexes the correlation and causation ids. The 0 records that no event remains to be indexed.
            begin_backlog(self.connection, 0)
        execute("UPDATE type SET events = (SELECT count(*) FROM event WHERE type = type.id)")
        execute("UPDATE tag SET events = (SELECT count(*) FROM tagged WHERE tag = tag.id)")
        self.commit()

    def _commit_step(self) -> None:
        """Commit to SQLite the rows that `derive` has written so far, to limit the WAL's size.

        After a crash, `derive` starts again from the beginning.
        """
        self.commit()
        self._begin()

    def _remove_deleted(self) -> None:
        """Remove the received rows of deleted events in the order of the file, and record their ids as deleted."""
        meta = read_meta(self.connection)
        # The ids are kept so that a late retry of an append is recognised. For that, `Reclaimer.step` needs the store's
        # time and its count of deleted ids. It does not need the store's position, which is left at 0.
        state = StoreState(0, int(meta.get("epoch_us", 0)), int(meta.get("deleted_ids", 0)))
        execute = self.connection.execute
        execute(
            "DELETE FROM reclaim; INSERT INTO reclaim SELECT s.id FROM deletion d JOIN stream s ON s.id = d.stream "
            "WHERE EXISTS (SELECT 1 FROM event e WHERE e.stream = d.stream AND e.version <= d.version)"
        )
        reclaimer = Reclaimer(
            self.connection,
            lambda condition, *values: execute(f"DELETE FROM event WHERE {condition}", values),  # noqa: S608 - constants
        )
        while execute("SELECT 1 FROM reclaim LIMIT 1").get:
            reclaimer.step(state, SLICE_ROWS)
            self._commit_step()

    def verify(self, found: Verification) -> None:
        """Verify the store's hash chains, digests, tags and counts, and add any problems to `found`."""
        verifier = StoreVerifier(self.connection, self.path.name, found)
        # A file that an earlier process has left may have been damaged since, even in the indexes that SQLite keeps.
        if self._is_resumed:
            verifier.verify(structure=False)
        else:
            verifier.verify_received()

    def _fill(self, table: str, entries: Generator[Entry]) -> None:
        """Rebuild an index in the order of its keys. In any other order, each commit would rewrite most pages."""
        self.connection.execute(f"DELETE FROM {table}")  # noqa: S608 - names of our own schema
        with (
            closing(entries),
            SpooledTemporaryFile(SCRATCH_MEMORY_BYTES, dir=str(self.path.parent)) as scratch,
        ):
            ordered = sorted_entries(entries, scratch)
            inserted = 0
            # One statement for each entry would take three times as long.
            while values := [*chain.from_iterable(islice(ordered, STATEMENT_ROWS))]:
                marks = ",".join(["(?, ?)"] * (len(values) // 2))
                self.connection.execute(f"INSERT OR FAIL INTO {table} VALUES {marks}", values)  # noqa: S608 - as above
                inserted += STATEMENT_ROWS
                if inserted % SLICE_ROWS == 0:
                    self._commit_step()
            self._commit_step()

    def _related_entries(self) -> Generator[Entry]:
        sql = "SELECT position, metadata, metadata_type FROM event WHERE metadata NOT NULL ORDER BY position"
        with closing(self.connection.execute(sql)) as rows:
            for position, metadata, media_type in rows:
                for key in index_keys(metadata, media_type):
                    yield key, position

    def _tag_entries(self) -> Generator[Entry]:
        execute = self.connection.execute
        tag_ids = dict(execute("SELECT name, id FROM tag"))
        with closing(
            execute("SELECT position, tags FROM event WHERE tags NOT NULL ORDER BY position")
        ) as rows:
            for position, raw in rows:
                for tag in set(decode_tags(raw)):
                    yield tag_ids.get(tag), position
