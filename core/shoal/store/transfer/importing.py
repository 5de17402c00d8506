"""Appends the events of an export or archive to a store. A repeated import stores nothing twice.

Events keep their ids and times, but the store gives them its own versions and positions. Each item of the file takes
these steps:

1. A `Beginning` says at which version the file's events of a stream start. `_begin` checks that the store has the
   earlier events, or that the file has a snapshot of them, which `_save` stores later.
2. `_take` adds an event to the batch, which is grouped by stream.
3. `_flush` appends the batch at once, and the node skips the events that it already has. If that fails because of one
   stream, `_append_to` tries each stream alone, and `_without_known` looks for duplicates that the node did not accept
   as such.

A stream that cannot be imported is *refused*: its remaining events are left out, and those already appended stay.
"""

# For example, retention has removed versions 0 to 99 of a stream, so its export has 100 to 150 and a snapshot at 120.
# In an empty store, the events become versions 0 to 50, and the snapshot is saved at 20. Without the snapshot, the
# stream would look whole but give a wrong aggregate, so it is refused unless its archives were imported first.

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from itertools import takewhile
from typing import Any, Final

from msgspec import Raw, json
from msgspec.structs import replace

from shoal.base.decimals import exact_value
from shoal.errors import (
    BodyTooLarge,
    EventDeleted,
    EventIdReused,
    InvalidRequest,
    NotFound,
    ShoalError,
    StreamNotFound,
    StreamTombstoned,
    WrongExpectedVersion,
)
from shoal.model.encoding.content_digest import content_digest
from shoal.model.encoding.device_numbers import plain_numbers
from shoal.model.encoding.names import SYSTEM_PREFIX
from shoal.model.reads import aggregates
from shoal.model.reads.snapshot_kinds import serves_aggregate
from shoal.model.time.timestamps import Microseconds
from shoal.store.api import Store
from shoal.store.transfer.duplicates import Duplicates
from shoal.store.transfer.export_file import Beginning, DeletedStreams, Reader
from shoal.store.transfer.revivals import Revivals
from shoal.types import ANY_VERSION, CBOR, MAX_VERSION, Event, Limits, NewEvent, Snapshot, StreamWrite

BATCH_EVENTS: Final = 1_000
BATCH_BYTES: Final = 1024 * 1024
REFUSALS: Final = 1_000
"""An import stops after it has refused this many streams."""

_BATCH_STREAMS: Final = Limits().writes_per_append
_OF_ONE_STREAM: Final = (EventIdReused, EventDeleted, StreamTombstoned, InvalidRequest)
"""The errors that a single stream can cause, so that the other streams of a batch may still be accepted."""
_ABOUT_TIME: Final = ("time_quality", "clock", "time_ms")
"""A node derives this metadata from a microcontroller's present clock, so it changes when a record is sent again."""

_Line = tuple[int, Event | Beginning]


class Import:
    """Imports files into `store`, and counts the results. A stream that cannot be imported does not stop the others.

    - `keep_order` preserves the order of events across streams, which needs many small appends.
    - `require_snapshot=False` accepts a stream whose oldest events were removed, even without a snapshot of them. It
      also accepts placeholders of lost events. No append can make a placeholder, so they become ordinary events.
    - `reuse_ids` imports events even if they belonged to a stream that was deleted from the store.
    """

    def __init__(
        self,
        store: Store,
        *,
        keep_order: bool = False,
        require_snapshot: bool = True,
        reuse_ids: bool = False,
    ) -> None:
        self.stored = 0
        self.duplicates = Duplicates()
        self.revivals = Revivals()
        """What is wrong with the deleted streams that `reuse_ids` has brought back."""
        self.left_out = 0
        """How many events were not imported, because their stream is a system stream or was refused."""
        self.placeholders = 0
        """How many placeholders were taken as ordinary events."""
        self.refused: dict[str, str] = {}
        """Maps the id of each stream that could not be imported to the reason."""
        self.awaiting_snapshot: dict[str, Snapshot] = {}
        """Snapshots, by stream id, that wait to be saved until the event at their version has been imported."""
        self.deleted = DeletedStreams()
        """The streams that were deleted while the files were exported."""
        self.in_flight = False
        """Whether an append was sent whose result is not known."""
        self._store = store
        self._keep_order = keep_order
        self._require_snapshot = require_snapshot
        self._reuse_ids = reuse_ids
        self._skip_known = True
        self._beginning: Beginning | None = None
        """The `Beginning` that was just read. It belongs to the next event, which may be in the next batch."""
        self._recreated_from: dict[str, int] = {}
        """Maps the id of each archived stream that was deleted and recreated to its first version after recreation."""
        self._batch: dict[str, list[Event]] = {}
        self._lines: dict[tuple[str, int], int] = {}
        """Maps the (stream id, version) of each item that is being imported to its line number in the file."""

    async def run(self, reader: Reader, progress: Callable[[], object] = lambda: None) -> None:
        """Import one file, and call `progress` after each batch. Raises DamagedFile and the errors of an append."""
        match reader.header.origin:
            case {"stream_id": str(stream_id), "recreated_from": int(recreated_from)}:
                self._recreated_from[stream_id] = recreated_from
        batches = _batches(reader)
        while lines := await asyncio.to_thread(lambda: next(batches, None)):
            self._lines = {(item.stream_id, item.version): number for number, item in lines}
            for _, item in lines:
                if isinstance(item, Beginning):
                    self._beginning = item
                else:
                    await self._take(item)
            await self._flush()
            progress()
            if len(self.refused) >= REFUSALS:
                raise InvalidRequest(f"the import stopped after it had refused {len(self.refused):,} streams")
        self.deleted = DeletedStreams(
            [*self.deleted.names, *reader.deleted.names], self.deleted.unnamed + reader.deleted.unnamed
        )

    async def _take(self, event: Event) -> None:
        stream_id = event.stream_id
        batch = self._batch
        beginning, self._beginning = self._beginning, None
        if beginning is not None and not stream_id.startswith(SYSTEM_PREFIX):
            await self._begin(beginning, event)
        if event.lost and self._require_snapshot:
            await self._flush()
            self._refuse(event, _why_not_lost(event))
        if stream_id in batch:
            # Joining an earlier group would put the event ahead of the groups of the streams that were added since.
            if stream_id != next(reversed(batch)) and (self._keep_order or self._precedes_cause(event)):
                await self._flush()
        elif len(batch) >= _BATCH_STREAMS:
            await self._flush()
        if stream_id in self.refused or stream_id.startswith(SYSTEM_PREFIX):
            self.left_out += 1
            return
        batch.setdefault(stream_id, []).append(event)
        self.placeholders += event.lost
        snapshot = self.awaiting_snapshot.get(stream_id)
        if snapshot is not None and event.version >= snapshot.version:
            await self._flush()
            if stream_id not in self.refused:
                await self._save(snapshot, event)
                del self.awaiting_snapshot[stream_id]

    def _precedes_cause(self, event: Event) -> bool:
        """Return whether adding `event` to the batch would store it before the event that caused it.

        This can happen because a batch is stored one stream at a time.
        """
        if b"causation_id" not in (event.metadata_raw or b""):
            return False
        cause = event.metadata.get("causation_id")
        later = takewhile(lambda stream_id: stream_id != event.stream_id, reversed(self._batch))
        return any(other.event_id == cause for stream_id in later for other in self._batch[stream_id])

    async def _begin(self, beginning: Beginning, first: Event) -> None:
        """Check that the imported events, starting with `first`, can be appended to their stream.

        If the stream also needs the snapshot from `beginning`, note that in `awaiting_snapshot`.
        """
        stream_id = beginning.stream_id
        snapshot = beginning.snapshot
        recreated_from = self._recreated_from.get(stream_id, 0)
        try:
            page = await self._store.streams.read_page(stream_id, None, 1)
        except StreamNotFound:
            page = None
        except StreamTombstoned as error:
            self._refuse(first, error.detail)
            return
        # `stored_first` is the store's copy of `first`, as after an earlier import. There are three cases:
        # 1. The store lacks the stream, or has it from `first` on with nothing removed (`begins_at` is None).
        # 2. It has `first`, and has or had events before it.
        # 3. It has the stream without `first`, so the file must continue where the store ends.
        # `reason` says why the result would have a gap, or is None.
        stored_first = page and await self._find(stream_id, first.event_id)
        if page is None or (
            stored_first and page.begins_at is None and page.events[0].version == stored_first.version
        ):
            # The stream begins with `first` in this store, so the file must make up for any earlier events.
            reason = _why_uncovered(beginning) if first.version != recreated_from else None
        elif stored_first:
            # The import may go ahead: the store already has the events before `first`, or a snapshot of them.
            reason = None
            # The file's snapshot is taken only if the store numbers the events as the file does.
            if stored_first.version != first.version:
                return
        else:
            last_page = await self._store.streams.read_page(stream_id, page.version, 1)
            stored_count = page.version + 1 - page.events[0].version if page.begins_at is None else None
            reason = _why_not_continued(last_page.events[-1], first, stored_count, recreated_from)
        if reason is None and snapshot is not None:
            self.awaiting_snapshot[stream_id] = snapshot
        elif reason is not None and self._require_snapshot:
            self._refuse(
                first,
                f"{reason}, so its aggregate would be wrong. Import its archives first, oldest first and into an empty "
                "stream, or pass --no-snapshot to import the events anyway",
            )

    async def _save(self, snapshot: Snapshot, event: Event) -> None:
        """Save `snapshot`, converting its version from the file's numbering to the store's.

        `event` is an event from the file that has just been stored. The conversion uses the difference between its
        version in the file and its version in the store.
        """
        stream_id = event.stream_id
        store = self._store
        stored = await store.streams.find_event(event.event_id, stream_id)
        version = stored.version - (event.version - snapshot.version)
        page = await store.streams.read_page(stream_id, None, 1)
        state = _value(snapshot.data_raw, snapshot.content_type)
        if page.begins_at is None and version < page.events[0].version:
            # The converted version is lower than that of the stream's first event, so the snapshot cannot be saved
            # there. Apply `event` to the snapshot's state, and save the result at the version of `event`.
            saved = exact_value(snapshot.data_raw, snapshot.content_type)
            version = stored.version
            state = aggregates.foldl([event], saved, exact=True)
        if version >= (page.begins_at or 0) and not await store.snapshots.exists_at(stream_id, version):
            metadata = _value(snapshot.metadata_raw, snapshot.metadata_type)
            await store.snapshots.save(stream_id, version, state, metadata)

    async def _flush(self) -> None:
        batch = dict(self._batch)
        self._batch.clear()
        if len(batch) > 1:
            with suppress(*_OF_ONE_STREAM):  # on failure, append each stream separately to find the culprit
                await self._append(batch)
                return
        for stream_id, events in batch.items():
            await self._append_to(stream_id, events)

    async def _append_to(self, stream_id: str, events: list[Event]) -> None:
        """Append those of `events` that are not stored yet. If they are rejected, add the stream to `refused`."""
        # This identifies the deletion whose event ids may be reused. The node names it in EventDeleted.
        deletion = None
        while events and stream_id not in self.refused:
            try:
                await self._append({stream_id: events}, deletion)
            except EventIdReused as error:
                events = await self._without_known(events, error)
            except EventDeleted as error:
                # With `reuse_ids`, the append is tried once more, and then names that deletion.
                if not self._reuse_ids or deletion is not None:
                    self._refuse(events[0], f"{error.detail} (--reuse-ids does that)")
                deletion = error.reuse_ids
            except StreamTombstoned as error:
                self._refuse(events[0], error.detail)
            except InvalidRequest as error:
                if error.pointer.endswith("occurred_at"):
                    raise  # the node's feature level is too low for `occurred_at`, so abort the whole import
                if isinstance(error, BodyTooLarge) and len(events) > 1:
                    await self._append_to(stream_id, events[: len(events) // 2])
                    events = events[len(events) // 2 :]
                else:
                    self._refuse(events[0], error.detail)
            else:
                return
        self.left_out += len(events)

    async def _append(self, batch: Mapping[str, list[Event]], deletion: int | None = None) -> None:
        writes = [
            StreamWrite(name, ANY_VERSION, [*map(as_new, events)], deletion) for name, events in batch.items()
        ]
        self.in_flight = True
        try:
            result = await self._store.streams.append_many(writes, skip_known=self._skip_known)
        except ShoalError as error:
            self.in_flight = error.outcome == "unknown"
            if not (isinstance(error, InvalidRequest) and self._skip_known and error.pointer == "skip_known"):
                raise
            # The node is too old for `skip_known`. Retry without that option. From now on, the importer finds
            # duplicates itself.
            self._skip_known = False
            await self._append(batch, deletion)
            return
        self.in_flight = False
        count = sum(map(len, batch.values()))
        duplicates = count if result.duplicate else result.skipped
        self.stored += count - duplicates
        for appended in result.results if duplicates else ():
            await self.duplicates.add(
                self._store.streams, appended, [*map(as_new, batch[appended.stream_id])]
            )
        for appended in result.results if self._reuse_ids else ():
            await self.revivals.add(self._store.streams, appended, batch[appended.stream_id])

    async def _without_known(self, events: list[Event], error: EventIdReused) -> list[Event]:
        """Return those of `events` that are not stored yet, by comparing them with one page of their stream.

        This comparison ignores timestamps, whereas the node's own duplicate check does not.
        """
        stream_id = events[0].stream_id
        # The page begins at the stored event whose id the node has refused, or else at the first of `events`.
        anchor = await self._find(stream_id, error.event_id) or await self._find(
            stream_id, events[0].event_id
        )
        page = anchor and await self._store.streams.read_page(stream_id, anchor.version, len(events))
        digests = {event.event_id: _digest(event) for event in page.events} if page else {}
        new = [event for event in events if event.event_id not in digests]
        for event in events:
            if event.event_id in digests and digests[event.event_id] != _digest(event):
                self._refuse(
                    event, f"the store has another event with the id {event.event_id!r}: use another store"
                )
                return events
        self.duplicates.readable += len(events) - len(new)
        # The caller retries with the result. So each further step runs only if no event has been recognised yet, and
        # the last one refuses the stream.
        if len(new) == len(events):
            new = events[await self._count_removed(events) :]
        # A microcontroller's record may differ when it is sent again. Once removed, it is recognised by its id alone.
        if len(new) == len(events):
            new = [each for each in events if each.event_id != error.event_id or not _is_device_record(each)]
            self.duplicates.removed += len(events) - len(new)
        if len(new) == len(events):
            self._refuse(events[0], f"the store has removed another event with the id {error.event_id!r}")
        return new

    async def _count_removed(self, events: list[Event]) -> int:
        """Count the leading `events` that the store once held and has since removed.

        The store remembers only their ids, so a read cannot find them. Instead, this sends an append with an impossible
        expected version, which stores nothing but still recognises duplicates.
        """
        count = len(events)
        while count:
            timed = [*map(as_new, events[:count])]
            # The node's check includes `occurred_at`, and the file does not say whether the original append had one.
            for sent in ([replace(event, occurred_at=None) for event in timed], timed):
                with suppress(EventIdReused, WrongExpectedVersion):
                    result = await self._store.streams.append(
                        events[0].stream_id, MAX_VERSION, sent, skip_known=self._skip_known
                    )
                    await self.duplicates.add(self._store.streams, result, sent)
                    return count
            count //= 2
        return 0

    async def _find(self, stream_id: str, event_id: str) -> Event | None:
        try:
            return await self._store.streams.find_event(event_id, stream_id)
        except NotFound:
            return None

    def _refuse(self, event: Event, reason: str) -> None:
        line = self._lines[event.stream_id, event.version]
        self.refused.setdefault(event.stream_id, f"line {line}: {reason}")


def _batches(reader: Reader) -> Iterator[list[_Line]]:
    """Yield batches of the file's items, with their line numbers.

    For an archive, a `Beginning` item with the stream's first version is inserted before each stream's events.
    """
    lines: list[_Line] = []
    size = 0
    stream_id = None
    is_archive = reader.header.kind == "archive"
    for item in reader:
        if is_archive and item.stream_id != stream_id:
            stream_id = item.stream_id
            lines.append((reader.line, Beginning(stream_id, item.version)))
        if len(lines) >= BATCH_EVENTS or (lines and reader.size - size > BATCH_BYTES):
            yield lines
            lines = []
            size = reader.size
        lines.append((reader.line, item))
    yield lines


def _why_not_lost(placeholder: Event) -> str:
    """Return why a stream is imported only up to `placeholder`, and what to do."""
    return (
        f"version {placeholder.version} is a placeholder for a lost event, which an import cannot store. Use `shoal "
        "backup` and `shoal restore` to keep the gap, or pass --no-snapshot to import the rest anyway: placeholders "
        "then become ordinary events, and aggregates ignore the gap"
    )


def _why_uncovered(beginning: Beginning) -> str | None:
    """Return why a stream whose oldest events are missing cannot be imported, or None if it can.

    The import file must have a usable snapshot that replaces the events before `beginning`.
    """
    snapshot = beginning.snapshot
    lacking = f"the file lacks its events before version {beginning.version}"
    if snapshot is None:
        return f"{lacking} and has no snapshot of them"
    # The imported stream would look whole, so `load` would start from its first event once the state's class changes.
    if not serves_aggregate(snapshot):
        return (
            f"{lacking}, and their snapshot holds a program's state, which only `shoal backup` can carry over"
        )
    if snapshot.version < beginning.version and not isinstance(snapshot.data, Mapping):
        return f"{lacking}, and their snapshot is not an object that the next event can be folded into"
    return None


def _why_not_continued(last: Event, first: Event, held: int | None, recreated_from: int) -> str | None:
    """Return why the file's `first` event cannot directly follow the store's `last` event, or None if it can.

    Deleting and recreating a stream shifts its versions, so event counts are compared as well as versions. `held` is
    the number of events that the stream has in the store, or None if old events were removed. `recreated_from` is the
    version at which the stream was recreated in the source store, or 0 if no recreation is known.
    """
    begins = f"the file has it from version {first.version}"
    if held != first.version - recreated_from:
        if recreated_from and held is not None:
            return (
                f"{begins}. It was deleted and began again at version {recreated_from}, "
                f"but the store has {held:,} events"
            )
        if last.version != first.version - 1:
            return f"{begins}, but in the store it ends at {last.version}"
    # The store's `last` event cannot precede the file's `first` event if its timestamp is later. Timestamps are the
    # only check, because the file does not name the event before `first`.
    if last.clock_us > max(first.epoch_us, first.clock_us):
        return f"{begins}, but the store has other, newer events before that version"
    return None


def as_new(event: Event) -> NewEvent:
    """Return what an import appends for an event."""
    return NewEvent(
        event.event_type,
        event.data_raw,
        _value(event.metadata_raw, event.metadata_type),
        event.tags or None,
        event.event_id,
        event.data_content_type,
        Microseconds(event.clock_us),
    )


def _value(raw: bytes | None, content_type: str | None) -> Any:
    """Return a stored payload in a form that a store accepts. JSON stays encoded, so that no digit changes."""
    if raw is None:
        return None
    return Raw(raw) if content_type is None else exact_value(raw, content_type)


def _digest(event: Event) -> bytes:
    data = event.data_raw
    metadata = event.metadata_raw
    if _is_device_record(event):
        data = plain_numbers(data, cbor=event.content_type == CBOR)
        fields = json.decode(metadata or b"", type=dict[str, Raw])
        metadata = json.encode({key: value for key, value in fields.items() if key not in _ABOUT_TIME})
    content = (data, event.content_type, metadata, event.metadata_type, event.tags)
    return content_digest(event.event_type, *content, exact=True)


def _is_device_record(event: Event) -> bool:
    """Return whether a node has made the event from a record in a microcontroller's log."""
    if event.metadata_type is not None or b'"crc"' not in (event.metadata_raw or b""):
        return False
    match event.metadata:
        case {"device": str(device), "crc": int()}:
            return event.event_id.startswith(f"{device}/")
    return False
