"""Deterministic ids for imported events, so that sending a file again stores no event twice."""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2b
from typing import Final
from uuid import UUID, uuid5

import msgspec

from shoal.errors import StreamNotFound
from shoal.model.encoding.content_digest import content_digest
from shoal.model.time.timestamps import Span, parse_timestamp
from shoal.store.api import Streams
from shoal.system.scratch import scratch_error
from shoal.types import JSON, Event, NewEvent, timestamp
from shoal_host.event_files.records import Record

_NAMESPACE: Final = UUID("5a3c9c1e-62f7-5d0b-9d5e-6f1f0c8f4b2a")
_CHAINED: Final = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-5[0-9a-f-]{21}")
"""Matches UUIDs of version 5, which `with_chained_ids` generates."""
_PAGE: Final = 1000
# A digest stands for a row's time and content. `counts` says how often the file has had each digest so far, and
# `chained` holds the stored events whose ids came from `with_chained_ids`.
_TABLES: Final = """
CREATE TABLE counts (digest BLOB PRIMARY KEY, rows INTEGER) WITHOUT ROWID;
CREATE TABLE chained (digest BLOB, version INTEGER, id TEXT, PRIMARY KEY (digest, version)) WITHOUT ROWID;
"""


def with_chained_ids(records: Iterable[Record], stream_id: str) -> Iterator[Record]:
    """Yield the records, with a generated id for each event that has none.

    Each id is a hash of the event and the previous id, so equal events get different ids. If a file is edited or
    extended, the events before the first change keep their ids. For tables with a time column, see `RowIds`.
    """
    last = uuid5(_NAMESPACE, stream_id)
    for record in records:
        # `misread` is the event as older releases stored it, with a wrongly parsed time. Hashing it gives their ids.
        event = record.misread or record.event
        time = () if event.occurred_at is None else (event.occurred_at,)
        content = (event.event_type, msgspec.Raw(event.data), event.metadata, event.tags, *time)
        last = uuid5(last, msgspec.json.encode(content).decode(errors="replace"))
        if event.event_id is None:
            event = msgspec.structs.replace(event, event_id=str(last))
        yield record._replace(misread=event) if record.misread else record._replace(event=event)


class RowIds:
    """Generates event ids for the rows of a table with a time column.

    An id is a hash of the stream id, the row's time and content, and the number of identical rows before it.

    Older releases of shoal generated different ids, with `with_chained_ids`. If a row is already in the stream under
    such an id, that id is reused, so the row is not stored twice.
    """

    def __init__(self, stream_id: str) -> None:
        self._stream_id = stream_id
        self._key = blake2b(stream_id.encode()).digest()
        self._read: Span | None = None
        """The range of time whose stored events have been read so far."""
        self._has_chained = False
        self._is_new = False
        """Whether the stream was found not to exist, so that there are no stored ids to look for."""
        # The empty name gives a temporary database, which spills to the disk when it grows.
        self._db = sqlite3.connect("")
        self._db.executescript(_TABLES)

    def close(self) -> None:
        """Remove the temporary database."""
        self._db.close()

    async def with_ids(self, streams: Streams, events: Sequence[NewEvent]) -> list[NewEvent]:
        """Return `events`, the next batch of rows from the file, with their event ids set."""
        times = [parse_timestamp(event.occurred_at, "occurred_at") for event in events]
        await self._load_chained_ids(streams, Span(min(times), max(times)))
        return [
            msgspec.structs.replace(event, event_id=self._id(event, time_us))
            for event, time_us in zip(events, times, strict=True)
        ]

    def with_id(self, event: NewEvent) -> NewEvent:
        """Like `with_ids` for one row, but compare it only with the stored events that `remember` was given."""
        time_us = parse_timestamp(event.occurred_at, "occurred_at")
        return msgspec.structs.replace(event, event_id=self._id(event, time_us))

    def remember(self, stored: Iterable[Event]) -> None:
        """Remember those of the stored events whose ids came from `with_chained_ids`."""
        for event in filter(_is_chained, stored):
            self._note(event)

    def _execute(self, sql: str, values: tuple[object, ...]) -> sqlite3.Cursor:
        try:
            return self._db.execute(sql, values)
        except sqlite3.OperationalError as error:
            raise scratch_error(error) from error

    def _id(self, event: NewEvent, time_us: int) -> str:
        metadata = msgspec.json.encode(event.metadata)
        digest = content_digest(
            event.event_type, event.data, None, metadata, None, event.tags, time_us, exact=True
        )
        counted = "INSERT INTO counts VALUES (?, 1) ON CONFLICT DO UPDATE SET rows = rows + 1"
        self._execute(counted, (digest,))
        (before,) = self._execute("SELECT rows - 1 FROM counts WHERE digest = ?", (digest,)).fetchone()
        if self._has_chained:
            nth = "SELECT id FROM chained WHERE digest = ? ORDER BY version LIMIT 1 OFFSET ?"
            if stored := self._execute(nth, (digest, before)).fetchone():
                return str(stored[0])
        raw = bytearray(blake2b(digest + b"%d" % before, digest_size=16, key=self._key).digest())
        raw[6], raw[8] = raw[6] & 0x0F | 0x80, raw[8] & 0x3F | 0x80  # a UUID of version 8, as in RFC 9562
        return str(UUID(bytes=bytes(raw)))

    async def _load_chained_ids(self, streams: Streams, span: Span) -> None:
        """Read the stored events in the time range `span`, and remember those whose ids came from `with_chained_ids`.

        Parts of the range that were read before are skipped.
        """
        # At first the range is empty. The loop reads what must be added before it, and then after it.
        read = self._read or Span(span.since_us, span.since_us - 1)
        self._read = Span(min(span.since_us, read.since_us), max(span.until_us, read.until_us))
        for since_us, until_us in ((span.since_us, read.since_us - 1), (read.until_us + 1, span.until_us)):
            start: int | None = 0
            while since_us <= until_us and start is not None and not self._is_new:
                try:
                    page = await streams.read_page(
                        self._stream_id, start, _PAGE, since=timestamp(since_us), until=timestamp(until_us)
                    )
                except StreamNotFound:
                    self._is_new = True
                    return
                self.remember(page.events)
                start = page.next

    def _note(self, event: Event) -> None:
        content = (event.data_raw, None, event.metadata_raw, event.metadata_type, event.tags, event.clock_us)
        digest = content_digest(event.event_type, *content, exact=True)
        self._execute(
            "INSERT OR IGNORE INTO chained VALUES (?, ?, ?)", (digest, event.version, event.event_id)
        )
        self._has_chained = True


def _is_chained(event: Event) -> bool:
    return bool(_CHAINED.fullmatch(event.event_id)) and event.data_content_type == JSON
