"""Checks that backup files can be restored, without storing their events. All functions block.

The files pass through the importer that a restore uses, but only the tables other than `event` are kept, in a scratch
directory. Those tables come last in a backup, and say which events count. So the events are checked in a second pass,
which remembers only the last event of each stream.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from functools import lru_cache
from pathlib import Path
from typing import Any, Final, cast

from shoal.errors import TransferRefused
from shoal.model.machine.stored_ids import decode_tags
from shoal.model.time.event_time import happened_us
from shoal.storage.disk.files import Files
from shoal.storage.disk.generation import NO_GENERATION, DataLayout
from shoal.storage.journal.segment import Identity
from shoal.storage.tables.database import read_meta
from shoal.storage.tables.deletions_db import deletion_table
from shoal.storage.tables.event_chains import Chains
from shoal.storage.tables.event_row import EventRow
from shoal.storage.tables.time_index import BLOCK, has_times
from shoal.storage.tables.verify_store import StoreVerifier, Verification, check_meta
from shoal.storage.transfer.backup_file import BackupFile
from shoal.storage.transfer.chunk_format import ChunkReader, Events, Manifest
from shoal.storage.transfer.importer import Importer
from shoal.storage.transfer.incoming_database import IncomingStore
from shoal.storage.transfer.incoming_generation import IncomingGeneration, StoreKey

_NOBODY: Final = Identity("verify", "verify", bytes(16))
_CACHED_NAMES: Final = 256


class _StoreWithoutEvents(IncomingStore):
    """An incoming store that checks the order of the events that it is given, and then discards them."""

    def begin_after(self, after: int) -> None:
        if after == 0:
            self._last = 0
        self._require(after)

    def _insert(self, table: str, rows: Sequence[Any]) -> None:
        if table != "event":
            super()._insert(table, rows)

    def derive(self) -> None:
        """Do nothing, because all derived data comes from the events."""

    def verify(self, found: Verification) -> None:
        """Verify only the meta table, because `_EventCheck.finish` has verified the others."""
        check_meta(self.connection, self.path.name, found)


class _Scratch(IncomingGeneration):
    """Database files without events."""

    store_class = _StoreWithoutEvents

    def missing_bytes(self, manifest: Manifest) -> dict[Path, int]:  # noqa: ARG002 - its sizes include the events
        return {}


class _EventCheck:
    """Checks the events of one store, in the order of their positions, against the store's other tables."""

    def __init__(self, name: str, store: IncomingStore, found: Verification) -> None:
        self._where = f"store {name}"
        self._found = found
        self._connection = store.connection
        self._head = int(read_meta(store.connection).get("position", 0))
        self._deletion = deletion_table(store.connection)
        self._has_times = has_times(store.connection)
        self._row_of = lru_cache(_CACHED_NAMES)(self._select)
        self._chains = Chains(store.connection, has_events=False)
        self._count = 0
        # One transaction keeps rewriting the same few pages. A commit for each chunk would make the WAL grow.
        store.commit()
        store.connection.execute("BEGIN")

    def take(self, rows: Sequence[Any]) -> None:
        """Check the next events. Like a restore, skip those that were deleted after they had been copied."""
        last: dict[int, EventRow[bytes]] = {}
        for row, broken in self._chains.follow(row for row in rows if row[0] <= self._head):
            event: EventRow[bytes] = EventRow(*row)
            if problem := broken or self._unindexed(event):
                name = self._chains.name_of(event.stream)
                self._found.add(f"{self._where}, stream {name!r}, version {event.version}", problem)
            last[event.stream] = event
            self._count += 1
        # Keep only each stream's last event, without its content. The next chunk continues from its hash, and `finish`
        # compares that with the stream's head.
        self._connection.executemany("DELETE FROM event WHERE stream = ?", [(each,) for each in last])
        self._connection.executemany(
            "INSERT INTO event (position, stream, version, chain, type, event_id, own_id, epoch_us, data) "
            "VALUES (?, ?, ?, ?, 0, 0, 0, 0, x'')",
            [(each.position, each.stream, each.version, each.chain) for each in last.values()],
        )

    def finish(self, on_step: Callable[[], None]) -> None:
        """Check that no event is missing at the end of a stream or of the store, and verify the other tables."""
        self._connection.execute("COMMIT")
        self._found.events += self._count
        removals = f"SELECT 1 FROM stream WHERE tombstoned UNION ALL SELECT 1 FROM {self._deletion}"  # noqa: S608 - a constant
        if self._count != self._head and self._select(f"{removals} LIMIT 1") is None:
            self._found.add(self._where, f"it has {self._count} events, but its head is {self._head}")
        StoreVerifier(self._connection, self._where, self._found, on_step).verify_all_but_events()

    def _select(self, sql: str, *values: Any) -> Any:
        return self._connection.execute(sql, values).fetchone()

    def _unindexed(self, event: EventRow[bytes]) -> str | None:
        tags = () if event.tags is None else decode_tags(event.tags)
        if tags and not all(self._row_of("SELECT 1 FROM tag WHERE name = ?", tag) for tag in tags):
            return "one of its tags is missing from the list of tags"
        if self._has_times:
            sql = "SELECT lowest_us, highest_us FROM clock_block WHERE block = ?"
            block = self._row_of(sql, event.position // BLOCK)
            time_us = (
                happened_us(event.reading, event.epoch_us) if event.occurred_us is None else event.occurred_us
            )
            if block is not None and (None in block or not block[0] <= time_us <= block[1]):
                return "the time index does not agree with the event"
        return None


def verify_backups(
    backups: Sequence[BackupFile], scratch: Path, files: Files, progress: Callable[[int], None]
) -> Verification:
    """Verify a chain of backups that has passed `require_restorable`, using the empty directory `scratch`.

    `progress` is called with the size of each chunk, twice for each. Raises DiskFull, OSError and apsw.IOError.
    """
    found = Verification()
    where = str(backups[-1].path)
    importer = Importer(
        files, DataLayout(scratch), _NOBODY, replaces=NO_GENERATION, generation_class=_Scratch
    )
    with closing(importer):
        try:
            begins: dict[StoreKey, int] = {}
            for number, backup in enumerate(backups):
                where = str(backup.path)
                for chunk in backup.chunks():
                    importer.feed(chunk, events_only=backup is not backups[-1])
                    progress(len(chunk))
                manifest = cast("Manifest", ChunkReader().read(next(backup.chunks())))
                begins |= {store.key: number for store in manifest.stores if store.after == 0}
            with importer.inspecting() as stores:
                _check_events(backups, stores, begins, found, progress)
            if (index := importer.seal().index) != backups[-1].foot.index:
                found.add(
                    where, f"its data is at entry {index}, but its footer names {backups[-1].foot.index}"
                )
        except TransferRefused as error:
            found.add(where, error.facts.get("reason", error.detail))
    return found


def _check_events(
    backups: Sequence[BackupFile],
    stores: dict[StoreKey, IncomingStore],
    begins: dict[StoreKey, int],
    found: Verification,
    progress: Callable[[int], None],
) -> None:
    """Check the events of each store, from the last file that has the store from its beginning (`begins`)."""
    checks = {key: _EventCheck(key[0], store, found) for key, store in stores.items()}
    for number, backup in enumerate(backups):
        reader = ChunkReader()
        for chunk in backup.chunks():
            if isinstance(body := reader.read(chunk), Events):
                key = body.name, body.created_index
                if key in checks and number >= begins.get(key, 0):
                    checks[key].take(body.rows)
            progress(len(chunk))
    for check in checks.values():
        check.finish(lambda: progress(0))
