"""Stores the new records of a batch and moves the mark of their log, in one command."""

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
    """The marks of a device. Raises Unavailable."""
    return await store.documents.load(f"devices/marks/{device}", partial(_decode, device))


def _decode(device: str, content: bytes | None, _secrets: bytes | None) -> Marks:
    try:
        return msgspec.json.decode(content or b"[]", type=Marks)
    except ValueError as error:  # as with a forgotten mark, the ids of its events prevent duplicates
        _log.warning(
            "the stored progress of device %r is damaged (%r). Its next batch restores it, and may be reported as "
            "a gap. Run `shoal verify` to check for other damage",
            device,
            str(error),
        )
        return Marks()


async def receive(store: LocalStore, source: Source, batch: Batch, ids: EventIds, now_ms: int) -> Mark:
    """Store what a batch adds, and return the mark of its log when that is committed. Raises Unavailable."""
    before, parent = await load_marks(store, source.device), source.request.parent
    progress = advance(before.value, source.log, parent, batch, now_ms)
    if progress is None:
        return before.value.of(source.log)
    mark, *others = progress.marks.logs
    earlier = [] if parent is None else others
    taken_in: set[str] = set()
    while True:  # each refusal names a stream, which is not refused for the same reason again
        drafts = await _drafts(store, source, progress)
        # If ids are taken, this may be a log whose mark was forgotten.
        drafts = await _not_stored(store, source, drafts, [mark, *earlier] if taken_in else earlier)
        writes = writes_of(drafts, source, taken_in, lambda: ids.take(1)[0])
        try:
            await store.documents.save(before, msgspec.json.encode(progress.marks), writes=writes)
        except (EventIdReused, EventDeleted) as error:
            taken_in.add(error.stream_id)
        except StreamTombstoned:
            continue  # it was deleted just now, and `_drafts` will see that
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


async def _not_stored(
    store: LocalStore, source: Source, drafts: list[Draft], logs: Sequence[Mark]
) -> list[Draft]:
    """The drafts without those whose records are stored under one of these logs."""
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
