"""Stores the new log records that a device has sent, atomically with the number of the last one."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial

import msgspec

from shoal.base.ids import EventIds
from shoal.devices.events import Draft, Drafter, Source, writes_of
from shoal.devices.log_progress import Mark, Marks, Progress, advance
from shoal.devices.wire import Batch
from shoal.errors import EventDeleted, EventIdReused, StreamTombstoned
from shoal.store.documents import Revision
from shoal.store.local import LocalStore

_log = logging.getLogger("shoal.devices")


async def load_marks(store: LocalStore, device: str) -> Revision[Marks]:
    """Load the high-water marks of a device's logs. Raises Unavailable."""
    return await store.documents.load(f"devices/marks/{device}", partial(_decode, device))


def _decode(device: str, content: bytes | None, _secrets: bytes | None) -> Marks:
    try:
        return msgspec.json.decode(content or b"[]", type=Marks)
    except ValueError as error:  # losing the high-water marks is safe: event ids prevent duplicates
        _log.warning(
            "the stored progress of device %r is damaged (%r). The next batch restores the progress, but may report "
            "a gap. Run `shoal verify` to check for other damage",
            device,
            str(error),
        )
        return Marks()


async def receive(store: LocalStore, source: Source, batch: Batch, ids: EventIds, now_ms: int) -> Mark:
    """Store a batch's new records, and return the high-water mark of the device's log. Raises Unavailable."""
    before, parent = await load_marks(store, source.device), source.request.parent
    progress = advance(before.value, source.log, parent, batch, now_ms)
    if progress is None:
        return before.value.of(source.log)
    mark, *others = progress.marks.logs
    earlier = [] if parent is None else others
    id_conflicts: set[str] = set()
    # This loop terminates: each retry is caused by one stream, and no stream fails twice for the same reason.
    while True:
        drafts = await _drafts(store, source, progress)
        # An event id conflict suggests that the node stored these records before, but has since evicted their log's
        # high-water mark. After a conflict, check the device's current log for duplicates, and not only its earlier
        # logs.
        drafts = await _without_stored(store, source, drafts, [mark, *earlier] if id_conflicts else earlier)
        writes = writes_of(drafts, source, id_conflicts, lambda: ids.take(1)[0])
        try:
            await store.documents.save(before, msgspec.json.encode(progress.marks), writes=writes)
        except (EventIdReused, EventDeleted) as error:
            id_conflicts.add(error.stream_id)
        except StreamTombstoned:
            continue  # the stream was deleted just now; the next `_drafts` call detects that
        else:
            return mark


async def _drafts(store: LocalStore, source: Source, progress: Progress) -> list[Draft]:
    def drafted(tombstoned: set[str]) -> list[Draft]:
        drafter = Drafter(source, store.limits, tombstoned)
        return [*map(drafter.of_notice, progress.notices), *map(drafter.of_record, progress.records)]

    drafts = drafted(set())
    streams = {source.own_stream, *(draft.stream for draft in drafts)}
    tombstoned = {stream for stream in streams if await store.streams.is_tombstoned(stream)}
    return drafted(tombstoned) if tombstoned else drafts


async def _without_stored(
    store: LocalStore, source: Source, drafts: list[Draft], logs: Sequence[Mark]
) -> list[Draft]:
    """Return `drafts` without the records that have already been stored as part of any of `logs`."""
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
