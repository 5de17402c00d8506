"""Stores the new records from a device's log, and atomically saves the sequence number of the last record."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial

import msgspec

from shoal.base.ids import EventIds
from shoal.errors import EventDeleted, EventIdReused, StreamTombstoned
from shoal.features.devices.events import Draft, Drafter, Uploader, writes_of
from shoal.features.devices.log_progress import HighWaterMark, HighWaterMarks, Progress, advance
from shoal.features.devices.wire import Batch
from shoal.store.documents import Revision
from shoal.store.local import LocalStore

_log = logging.getLogger("shoal.devices")


async def load_marks(store: LocalStore, device: str) -> Revision[HighWaterMarks]:
    """Load the number and checksum of the last stored record of each of a device's logs. Raises Unavailable."""
    return await store.documents.load(f"devices/marks/{device}", partial(_decode, device))


def _decode(device: str, content: bytes | None, _secrets: bytes | None) -> HighWaterMarks:
    try:
        return msgspec.json.decode(content or b"[]", type=HighWaterMarks)
    except ValueError as error:
        # It is safe to forget which events were received: if the device resends any, their ids identify them as
        # duplicates.
        _log.warning(
            "the record of which events were received from device %r is damaged (%r). "
            "The device's next batch repairs it, but a gap may be reported. "
            "Run `shoal verify` to check for other damage",
            device,
            str(error),
        )
        return HighWaterMarks()


async def receive(
    store: LocalStore, source: Uploader, batch: Batch, ids: EventIds, now_ms: int
) -> HighWaterMark:
    """Store the new records of a batch from a device's log. Raises Unavailable.

    Returns the mark that identifies the last stored record of that log.
    """
    before = await load_marks(store, source.device)
    parent = source.request.parent
    progress = advance(before.value, source.log, parent, batch, now_ms)
    if progress is None:
        return before.value.of(source.log)
    # The first mark is that of the log that has just advanced. A log with a `parent` was given a new id by its device,
    # so some of its records may already be stored under the ids of the other logs.
    mark, *others = progress.marks.logs
    earlier = [] if parent is None else others
    id_conflicts: set[str] = set()
    # Retry after an event id conflict or a permanently deleted stream. Each retry avoids the error that caused it, so
    # the loop ends.
    while True:
        drafts = await _drafts(store, source, progress)
        # If an event id already exists, the node has probably stored these records but lost its note of the last stored
        # record. In that case, also check for duplicates from the device's current log (`mark`).
        drafts = await _without_stored(store, source, drafts, [mark, *earlier] if id_conflicts else earlier)
        writes = writes_of(drafts, source, id_conflicts, lambda: ids.take(1)[0])
        try:
            await store.documents.save(before, msgspec.json.encode(progress.marks), writes=writes)
        except (EventIdReused, EventDeleted) as error:
            id_conflicts.add(error.stream_id)
        except StreamTombstoned:
            continue  # retry: the next `_drafts` call sees that the stream is now deleted
        else:
            return mark


async def _drafts(store: LocalStore, source: Uploader, progress: Progress) -> list[Draft]:
    def drafted(tombstoned: set[str]) -> list[Draft]:
        drafter = Drafter(source, store.limits, tombstoned)
        return [*map(drafter.of_notice, progress.notices), *map(drafter.of_record, progress.records)]

    drafts = drafted(set())
    streams = {source.own_stream, *(draft.stream for draft in drafts)}
    tombstoned = {stream for stream in streams if await store.streams.is_tombstoned(stream)}
    return drafted(tombstoned) if tombstoned else drafts


async def _without_stored(
    store: LocalStore, source: Uploader, drafts: list[Draft], logs: Sequence[HighWaterMark]
) -> list[Draft]:
    """Return `drafts` without those whose record was already stored from one of the device's `logs`."""
    by_id = {
        source.event_id(mark.log, draft.record.seq): draft
        for mark in logs
        for draft in drafts
        if draft.record is not None and draft.record.seq <= mark.hwm
    }
    if not by_id:
        return drafts
    events = await store.streams.events_with_ids([*by_id])
    stored = {by_id[event.event_id].record for event in events if by_id[event.event_id].is_stored_as(event)}
    return [draft for draft in drafts if draft.record not in stored]
