"""Deterministic ids for imported events, so that sending a file again stores no event twice."""

# The node skips an event whose id it has. There are two kinds of id:
# - A *chained id* is a hash of the event and of all events before it, so it matches only if the file begins as it did
#   in the earlier import.
# - A *row id* is a hash of the stream id, the row's time and content, and the number of equal rows before it. So it
#   also matches in files that only overlap.
# Rows with a time column get row ids, and all others get chained ids. Older releases gave chained ids to those rows
# too, so an import recognises them by either kind.

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from hashlib import blake2b, sha1
from typing import Final, cast

import msgspec
from msgspec.structs import replace

from shoal.base.ids import unpack
from shoal.errors import StreamNotFound
from shoal.model.encoding.content_digest import content_digest
from shoal.model.time.timestamps import EARLIEST_US, LATEST_US, Span
from shoal.store.api import Streams
from shoal.types import JSON, Event, NewEvent, timestamp
from shoal_host.event_files.records import Record
from shoal_host.event_files.spool import Scratch

COUNTED_ROWS: Final = 20_000
"""The most different rows whose counts are kept in memory."""
_NAMESPACE: Final = bytes.fromhex("5a3c9c1e62f75d0b9d5e6f1f0c8f4b2a")
_CHAINED: Final = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-5[0-9a-f-]{21}")
"""Matches UUIDs of version 5, which `Chain` generates."""
_PAGE: Final = 1000
_encode = msgspec.json.encode


def with_ids(records: Iterable[Record], stream_id: str, *, are_timed: bool) -> Iterator[Record]:
    """Yield the records, with a generated id for each event that has none. Raises OSError.

    `are_timed` says that the records have their times from a time column.
    """
    if not are_timed:
        chain = Chain(stream_id, are_timed=False)
        yield from (replace(record, event=chain.event_of(record)) for record in records)
        return
    keyed = blake2b(digest_size=16, key=blake2b(stream_id.encode()).digest())
    with closing(_Counts()) as counts:
        for record in records:
            event = record.event
            digest = _digest(event)
            before = counts.add(cast("int", event.occurred_at), digest)
            hashed = keyed.copy()
            hashed.update(b"%b%d" % (digest, before))
            event = replace(event, event_id=unpack(_uuid(hashed.digest(), 8)))
            yield replace(record, event=event, equal_before=before)


def _uuid(hashed: bytes, version: int) -> bytes:
    """Return a hash as a UUID of RFC 9562."""
    raw = bytearray(hashed[:16])
    raw[6] = raw[6] & 0x0F | version << 4
    raw[8] = raw[8] & 0x3F | 0x80
    return bytes(raw)


def _digest(row: NewEvent) -> bytes:
    """Return what stands for a row's time and content."""
    time_us = int(cast("int", row.occurred_at))
    metadata = _encode(row.metadata)
    return content_digest(row.event_type, row.data, None, metadata, None, row.tags, time_us, exact=True)


class Chain:
    """Generates the chained ids of a stream's records, all of which it must get in their order.

    Equal events get different ids. If a file is edited or extended, the events before the first change keep theirs.
    """

    def __init__(self, stream_id: str, *, are_timed: bool) -> None:
        self._last = _NAMESPACE
        self._are_timed = are_timed
        self._extend(stream_id.encode())

    def event_of(self, record: Record) -> NewEvent:
        """Return the event with its chained id. A row with a time column is returned as older releases stored it."""
        event = record.misread or record.event
        at = timestamp(cast("int", event.occurred_at)) if self._are_timed else event.occurred_at
        time = () if at is None else (at,)
        content = _encode((event.event_type, msgspec.Raw(event.data), event.metadata, event.tags, *time))
        self._extend(content.decode(errors="replace").encode())
        if self._are_timed or event.event_id is None:
            return replace(event, event_id=unpack(self._last))
        return event

    def _extend(self, name: bytes) -> None:
        self._last = _uuid(sha1(self._last + name, usedforsecurity=False).digest(), 5)


class _Counts:
    """Counts equal rows. Those have equal times, so a sorted file rarely looks at the counts that have left memory."""

    def __init__(self) -> None:
        self._recent: dict[tuple[int, bytes], int] = {}
        self._earlier = Scratch(
            "CREATE TABLE counts (time INTEGER, digest BLOB, rows INTEGER, PRIMARY KEY (time, digest)) WITHOUT ROWID"
        )
        # All times in `_earlier` lie between these two.
        self._since_us = LATEST_US
        self._until_us = EARLIEST_US

    def close(self) -> None:
        self._earlier.close()

    def add(self, time_us: int, digest: bytes) -> int:
        """Count a row, and return how many equal rows have come before it."""
        key = (time_us, digest)
        before = self._recent.get(key, 0)
        if not before and self._since_us <= time_us <= self._until_us:
            before = sum(self._earlier.read("SELECT rows FROM counts WHERE time = ? AND digest = ?", *key))
        self._recent[key] = before + 1
        if len(self._recent) >= COUNTED_ROWS:
            counts = sorted([(*each, rows) for each, rows in self._recent.items()])
            self._earlier.write("INSERT OR REPLACE INTO counts VALUES (?, ?, ?)", counts)
            self._since_us = min(self._since_us, counts[0][0])
            self._until_us = max(self._until_us, counts[-1][0])
            self._recent.clear()
        return before


class FormerIds:
    """Finds the rows that a stream has under chained ids, so that they are not stored again under row ids."""

    def __init__(self, stream_id: str) -> None:
        self._stream_id = stream_id
        self._read: Span | None = None
        """The range of time whose stored events have been read so far."""
        self.has_chained = False
        self._is_new = False
        """Whether the stream was found not to exist, so that there are no stored ids to look for."""
        self._chained = Scratch(
            "CREATE TABLE chained (digest BLOB, version INTEGER, id TEXT, PRIMARY KEY (digest, version)) WITHOUT ROWID"
        )

    def close(self) -> None:
        """Remove the temporary database."""
        self._chained.close()

    async def rows_to_send(self, streams: Streams, rows: list[Record]) -> list[Record]:
        """Read the stored events of the time of `rows`, and return `to_send` of each row."""
        times = cast("list[int]", [row.event.occurred_at for row in rows])
        await self._load(streams, Span(min(times), max(times)))
        return [*map(self.to_send, rows)] if self.has_chained else rows

    def to_send(self, row: Record) -> Record:
        """Return the row with the chained id under which `remember` has got it, if there is one."""
        nth = "SELECT id FROM chained WHERE digest = ? ORDER BY version LIMIT 1 OFFSET ?"
        for event_id in (
            self._chained.read(nth, _digest(row.event), row.equal_before) if self.has_chained else ()
        ):
            return replace(row, event=replace(row.event, event_id=event_id))
        return row

    def remember(self, stored: Sequence[Event]) -> None:
        """Remember those of the stored events that have chained ids."""
        found = [(_stored_digest(each), each.version, each.event_id) for each in filter(is_chained, stored)]
        self._chained.write("INSERT OR IGNORE INTO chained VALUES (?, ?, ?)", found)
        self.has_chained |= bool(found)

    async def _load(self, streams: Streams, span: Span) -> None:
        """Pass the stored events of `span` to `remember`, apart from those that were read before."""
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


def _stored_digest(event: Event) -> bytes:
    content = (event.data_raw, None, event.metadata_raw, event.metadata_type, event.tags, event.clock_us)
    return content_digest(event.event_type, *content, exact=True)


def is_chained(event: Event) -> bool:
    """Return whether a stored event may be a row with a chained id."""
    return bool(_CHAINED.fullmatch(event.event_id)) and event.data_content_type == JSON
