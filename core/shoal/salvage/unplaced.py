"""Exports the readable events that the new store lacks, and that nothing proves to be deleted."""

# For example, an event's row survives, but the name of its stream is lost. It cannot go into the new store, so it goes
# into a file that the owner can inspect and import, with a stream such as `unknown-stream-7`.
#
# The `add_` methods collect such events in the scratch table `unplaced`, and `write` exports that table. Copies count
# as one event if they have the same position and `digest`, which covers the id and the data. The column `stream` is
# NULL if the name is lost. `_deleted_before` returns MAX_VERSION for a stream that was deleted permanently.

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from shoal.base.portable.files import open_file, set_mode, sync_all
from shoal.errors import ShoalError
from shoal.model.encoding.names import check_stream_id
from shoal.model.event_copies import as_new
from shoal.model.machine.payload import prepare
from shoal.model.machine.stored_ids import encode_tags
from shoal.salvage.backups.earlier import EarlierStore
from shoal.salvage.backups.rows import Backup
from shoal.salvage.evidence import FoundIn
from shoal.salvage.examination import Examination
from shoal.salvage.logged import Logged
from shoal.salvage.losses import Losses
from shoal.storage.engine.sql_view import SqlView
from shoal.storage.engine.store_db import StoreDb
from shoal.storage.tables.event_row import EventRow
from shoal.storage.tables.hash_chain import row_digest
from shoal.store.transfer.export_file import Header, Writer
from shoal.system.ownership import give_to_owner, if_supported
from shoal.types import LOST_MARK, MAX_VERSION, Event, Limits, timestamp

EXPORT: Final = "unplaced-{}.jsonl"
# The old store may have allowed larger events than the default does. MAX_VERSION only serves as a huge number.
_LIMITS: Final = Limits(event_bytes=MAX_VERSION)


class Unplaced:
    """Collects each such event once. Its copies may be in backups, in the damaged file and in the journal."""

    def __init__(self, examination: Examination, new: StoreDb, tick: Callable[[], None]) -> None:
        self._evidence = examination.evidence
        self._names = examination.names
        self._new = new
        self._view = SqlView(new)
        # This is called once for each event, to show progress.
        self._tick = tick
        self._deleted_before = lru_cache(maxsize=20_000)(self._proven_removal)

    def add_rows(self, backups: Sequence[Backup], key: tuple[str, int]) -> None:
        """Add the events of the backups, and then those of the file, whose names are less certain."""
        # `key` identifies the store in a backup, by its name and the index of the log entry that created it.
        name_of = lru_cache(maxsize=20_000)(self._names.name_of)
        for backup in backups:
            for row, stream, event_type in backup.named_events(self._evidence, key):
                self._add_row(EventRow(*row), stream, event_type)
        for each in self._evidence.candidates("source != ?", FoundIn.BACKUP):
            self._add_row(each, name_of("stream", each.stream), name_of("type", each.type))

    def add_earlier(self, store: EarlierStore) -> None:
        """Add the events that an earlier salvage has lost. They are compared by id, as positions may have moved."""
        for stream, event_type, *columns in store.events():
            row: EventRow[bytes] = EventRow(*columns)
            if self._view.stored_id(stream, row.event_id) is None:
                self._add_row(row, stream, event_type)

    def _add_row(self, row: EventRow[Any], stream: str | None, kind: str | None) -> None:
        self._tick()
        # A placeholder has no content to rescue, and a deleted event must not come back.
        if row.metadata_type == LOST_MARK or (stream and row.version < self._deleted_before(stream)):
            return
        # Skip an event that the new store has. Its id or its hash (`chain`) suffices, as the other may be damaged.
        sql = "SELECT 1 FROM event WHERE position = ? AND (event_id = ? OR chain = ?)"
        if self._new.connection.execute(sql, (row.position, row.event_id, row.chain)).get:
            return
        fields = row.hashed(stream or f"unknown-stream-{row.stream}", kind or f"unknown-type-{row.type}")
        self._add((*fields, row.reading, row.occurred_us), stream)

    def add_logged(self, events: Iterator[Logged], losses: Losses) -> None:
        """Add the journal's events of each stream that may lack some. An entry does not say if it was accepted."""
        report = losses.report
        position = self._new.state.position
        lacking = {each.stream for each in report.lost}
        # A collected event whose stream is unknown (NULL) matches any stream.
        sql = "SELECT 1 FROM unplaced WHERE digest = ? AND coalesce(stream = ?, 1)"
        for _, _, stream, event, epoch_us, reading_us, *_ in events:
            self._tick()
            if (
                # A loss that is tied to no stream may have hit any of them. The event is exported unless its stream has
                # a tombstone, or the new store or the export has it already.
                (stream in lacking or report.lost_positions or report.unknown)
                and self._deleted_before(stream) < MAX_VERSION
                and self._view.stored_id(stream, event.event_id) is None
                and not self._evidence.one(sql, row_digest((event.event_id, event.data)), stream)
            ):
                # The journal has no positions or versions, so these events are numbered after the end of the store.
                position += 1
                leading = (stream, 0, position, event.event_id, event.event_type, epoch_us)
                content = (event.data, event.content_type, event.metadata, event.metadata_type)
                tags = encode_tags(event.tags) if event.tags else None
                self._add((*leading, *content, tags, reading_us, event.occurred_us), stream)

    def _add(self, row: tuple[Any, ...], stream: str | None) -> None:
        event = Event.of_row(row)
        self._evidence.execute(
            "INSERT OR IGNORE INTO unplaced VALUES (?,?,?,?)",
            (event.position, row_digest((event.id_raw, event.data_raw)), stream, msgspec.msgpack.encode(row)),
        )

    def _proven_removal(self, stream: str) -> int:
        """Return the version before which a row with a digest, or a replayed command, has removed the events."""
        one = self._evidence.one
        end = f"SELECT max(iif(tombstoned, {MAX_VERSION}, visible_from))"
        # The scratch table `stream` has what the salvage has concluded, which is no proof. The others come from rows
        # with valid digests: `head` has the states of streams, `removal` their cuts, and `deletion` their deletes.
        assumed, *proven = (
            one(f"{end} FROM {table} WHERE name = ?", stream) or 0 for table in ("stream", "head", "removal")
        )
        proven.append(
            one("SELECT max(version) + 1 FROM deletion WHERE stream = ?", self._names.id_of(stream)) or 0
        )
        # If the new store has removed more than the salvage assumed, a replayed command has done that.
        now = self._new.connection.execute(f"{end} FROM stream WHERE name = ?", (stream,)).get or 0
        return int(max(*proven, now if now > assumed else 0))

    def write(self, path: Path) -> int:
        """Write the export if it has any events, and return their number."""
        if not self._evidence.one("SELECT 1 FROM unplaced"):
            return 0
        writer = Writer(Header(origin={"salvage": True}), None)
        with os.fdopen(open_file(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            give_to_owner(file.fileno(), path.parent)
            with if_supported():
                set_mode(file.fileno(), 0o600)
            for (row,) in self._evidence.execute("SELECT fields FROM unplaced ORDER BY position"):
                event = _valid(Event.of_row(tuple(msgspec.msgpack.decode(row))))
                file.write(writer.encode([self._without_conflict(event)]))
                self._tick()
            file.write(writer.end())
            file.flush()
            sync_all(file.fileno())
        return writer.events

    def _without_conflict(self, event: Event) -> Event:
        """Change the stream or id of an event if the new store, or an earlier line, would make an import refuse it."""
        if (head := self._view.head(event.stream_id)) is not None and head.tombstoned:
            event = replace(event, stream_id=f"unplaced-{event.stream_id[:120]}")
        # Derive new ids until one is free in the stream. The insert returns no row if an earlier line has that id.
        sql = "INSERT OR IGNORE INTO used_id VALUES (?, ?) RETURNING 1"
        while (
            self._view.stored_id(event.stream_id, event.id_raw) is not None
            or not self._evidence.execute(sql, (event.stream_id, event.id_raw)).fetchall()
        ):
            event = replace(event, id_raw=row_digest((event.id_raw, event.position)))
        return event


def _valid(event: Event) -> Event:
    """Return the event without the fields that damage has made invalid. Invalid data is kept as bytes."""
    if _is_valid(event):
        return event
    event_id = row_digest((event.id_raw,))
    numbers = (max(event.version, 0), max(event.position, 1))
    valid = Event(
        "unknown-stream", *numbers, event_id, "unknown-type", 0, event.data_raw, "application/octet-stream"
    )
    # Starting from a valid stand-in, take over each of the event's fields that keeps it valid. `metadata_type` comes
    # first, because the metadata cannot be decoded without it.
    for name in ("metadata_type", *event.__struct_fields__):
        if _is_valid(better := replace(valid, **{name: getattr(event, name)})):
            valid = better
    return valid


def _is_valid(event: Event) -> bool:
    with suppress(ShoalError, ValueError, OverflowError, RecursionError):
        check_stream_id(event.stream_id, _LIMITS)
        prepare(as_new(event), _LIMITS, b"")
        timestamp(event.epoch_us)
        return event.version >= 0 and event.position > 0
    return False
