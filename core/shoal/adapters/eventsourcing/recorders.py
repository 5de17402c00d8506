"""Implements the `eventsourcing` library's recorders, which store events, snapshots and tracking records.

Each aggregate has one stream, whose events have two numbers: shoal's `version`, and the library's `originator_version`
in the metadata. They differ by a constant, the *offset*. If the library counts from 1 and the stream from 0, that is 1.

In the library's terms, a *notification* is an event with its position in the store, and a *tracking record* says which
notification of another application was processed last.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count
from typing import Any, Final
from uuid import UUID

from eventsourcing.persistence import (
    AggregateRecorder,
    ApplicationRecorder,
    DataError,
    IntegrityError,
    Notification,
    ProcessRecorder,
    StoredEvent,
    Subscription,
    Tracking,
    TrackingRecorder,
)

from shoal.adapters.eventsourcing.datastore import Datastore
from shoal.adapters.eventsourcing.layout import VERSION, Layout, metadata, payload, version_of
from shoal.errors import BeginningRemoved, NotFound, StreamNotFound, StreamTombstoned, WrongExpectedVersion
from shoal.sync import Store
from shoal.types import NO_STREAM, Event, NewEvent, Snapshot, StreamWrite

_SEARCHED: Final = 100
"""How many events are read at once in the search for one that was not lost."""


class ShoalRecorder:
    """The base class of the recorders. They access the store inside `with self.datastore.use() as store`."""

    def __init__(self, datastore: Datastore, application: str, purpose: str = "events") -> None:
        self.datastore = datastore
        self._layout = Layout(application, purpose)
        self._tracking = Layout(application, "tracking")

    def _insert(
        self, events: Sequence[StoredEvent], tracking: Tracking | None, others: Sequence[StreamWrite] = ()
    ) -> list[int]:
        """Store `events`, `tracking` and `others` atomically, and return the positions of `events`."""
        streams = [self._layout.stream(event.originator_id) for event in events]
        grouped: dict[str, list[StoredEvent]] = {}
        for stream, event in zip(streams, events, strict=True):
            grouped.setdefault(stream, []).append(event)
        assume_new = True
        with self.datastore.use() as store:
            while True:
                writes = [
                    self._events_write(store, *group, assume_new=assume_new) for group in grouped.items()
                ]
                if tracking is not None:
                    writes.append(self._tracking_write(store, tracking))
                if not writes:
                    return []
                try:
                    results = store.streams.append_many([*writes, *others]).results
                    break
                except WrongExpectedVersion as error:
                    # The conflict is in one of `others`, whose expected versions are the caller's, so a retry cannot
                    # help.
                    if all(write.stream_id != error.stream_id for write in writes):
                        raise
                    # The next attempt reads the streams again, and raises IntegrityError if there is a conflict.
                    assume_new = False
        # A result has the position of its write's last event. The results of `others` come last, and are left out.
        positions = {
            write.stream_id: count(result.position - len(write.events) + 1)
            for write, result in zip(writes, results, strict=False)
        }
        return [next(positions[stream]) for stream in streams]

    def _events_write(
        self, store: Store, stream: str, events: list[StoredEvent], *, assume_new: bool
    ) -> StreamWrite:
        """Return the `StreamWrite` that appends `events` to an aggregate's stream.

        If `assume_new` is set and the first event has version 0 or 1, the stream is assumed not to exist yet. This
        saves a read.
        """
        first_version = events[0].originator_version
        last = None if assume_new and first_version <= 1 else _last_event(store, stream)
        # The versions must follow the stream's last one without a gap. A new stream may begin at any version.
        for expected, event in enumerate(
            events, first_version if last is None else last.version + _offset(store, last) + 1
        ):
            if event.originator_version != expected:
                raise IntegrityError(
                    f"the next version of {stream!r} is {expected}, not {event.originator_version}: "
                    "get the aggregate again, and repeat the command"
                )
        new_events = [self._layout.new_event(event) for event in events]
        return StreamWrite(stream, NO_STREAM if last is None else last.version, new_events)

    def _tracking_write(self, store: Store, tracking: Tracking) -> StreamWrite:
        stream = self._tracking.stream(tracking.application_name)
        last = _last_event(store, stream)
        if last is not None and _processed(last) >= tracking.notification_id:
            raise IntegrityError(
                f"notification {tracking.notification_id} of {tracking.application_name!r} is already processed: "
                f"continue after {_processed(last)}"
            )
        event = NewEvent("notification_processed", {"notification_id": tracking.notification_id})
        return StreamWrite(stream, NO_STREAM if last is None else last.version, [event])


class ShoalAggregateRecorder(ShoalRecorder, AggregateRecorder):
    """Keeps the events of each aggregate in one stream."""

    def insert_events(self, stored_events: Sequence[StoredEvent], **_: Any) -> Sequence[int] | None:
        self._insert(stored_events, None)
        return None

    def select_events(
        self,
        originator_id: UUID | str,
        *,
        gt: int | None = None,
        lte: int | None = None,
        desc: bool = False,
        limit: int | None = None,
    ) -> Sequence[StoredEvent]:
        stream = self._layout.stream(originator_id)
        with self.datastore.use() as store:
            try:
                events = _read(store, stream, gt, lte, limit, desc=desc)
            except (StreamNotFound, StreamTombstoned):
                return []
        return [self._layout.stored_event(event) for event in events]


class ShoalApplicationRecorder(ShoalAggregateRecorder, ApplicationRecorder):
    """A recorder that can also list all events of the application in order.

    An event's notification id is its position in the store.
    """

    def insert_events(self, stored_events: Sequence[StoredEvent], **_: Any) -> Sequence[int]:
        return self._insert(stored_events, None)

    def select_notifications(
        self,
        start: int | None,
        limit: int,
        stop: int | None = None,
        topics: Sequence[str] = (),
        *,
        inclusive_of_start: bool = True,
    ) -> Sequence[Notification]:
        after = max((start or 0) - (1 if inclusive_of_start else 0), 0)
        events = self.datastore.read(self._layout.selection(topics), after, stop, limit)
        return [self._layout.notification(event) for event in events]

    def max_notification_id(self) -> int | None:
        return self.datastore.last_position(self._layout.selection())

    def subscribe(
        self, gt: int | None = None, topics: Sequence[str] = ()
    ) -> Subscription[ApplicationRecorder]:
        return _Subscription(self, self._layout, gt, topics)


class _Subscription(Subscription[ShoalApplicationRecorder]):
    def __init__(
        self, recorder: ShoalApplicationRecorder, layout: Layout, gt: int | None, topics: Sequence[str]
    ) -> None:
        super().__init__(recorder, gt, topics)
        self._layout = layout
        self._datastore = recorder.datastore
        self._tail = recorder.datastore.subscribe(layout.selection(topics), gt)

    def __next__(self) -> Notification:
        return self._layout.notification(self._datastore.receive(self._tail))

    def stop(self) -> None:
        super().stop()
        self._datastore.unsubscribe(self._tail)


class ShoalTrackingRecorder(ShoalRecorder, TrackingRecorder):
    """Records which notifications were processed, in one stream for each upstream application."""

    def insert_tracking(self, tracking: Tracking, *writes: StreamWrite) -> None:
        """Store `tracking` and any additional `writes`, such as a view's updates, in one atomic append."""
        self._insert((), tracking, writes)

    def max_tracking_id(self, application_name: str) -> int | None:
        with self.datastore.use() as store:
            last = _last_event(store, self._tracking.stream(application_name))
        return None if last is None else _processed(last)


class ShoalProcessRecorder(ShoalTrackingRecorder, ShoalApplicationRecorder, ProcessRecorder):
    """Atomically stores new events together with the id of the notification that was just processed."""

    def insert_events(self, stored_events: Sequence[StoredEvent], **kwargs: Any) -> Sequence[int]:
        return self._insert(stored_events, kwargs.get("tracking"))


class ShoalSnapshotRecorder(ShoalRecorder, AggregateRecorder):
    """Saves `eventsourcing` snapshots as shoal snapshots, so that deleting the aggregate's stream deletes them too."""

    def insert_events(self, stored_events: Sequence[StoredEvent], **_: Any) -> None:
        new: dict[tuple[str, int], StoredEvent] = {}
        with self.datastore.use() as store:
            for stored in stored_events:
                stream = self._layout.stream(stored.originator_id)
                last = _last_event(store, stream)
                version = stored.originator_version - (0 if last is None else _offset(store, last))
                if (stream, version) in new or _has_snapshot(store, stream, version):
                    raise IntegrityError(
                        f"{stream!r} already has a snapshot of version {stored.originator_version}"
                    )
                new[stream, version] = stored
            for (stream, version), stored in new.items():
                store.snapshots.save(
                    stream, version, payload(stored.state), {**metadata(stored), "topic": stored.topic}
                )

    def select_events(
        self,
        originator_id: UUID | str,
        *,
        gt: int | None = None,
        lte: int | None = None,
        desc: bool = False,
        limit: int | None = None,
    ) -> Sequence[StoredEvent]:
        def selected(snapshots: Sequence[Snapshot]) -> list[StoredEvent]:
            return [
                StoredEvent(originator_id, version, snapshot.metadata["topic"], snapshot.data_raw)
                for snapshot in snapshots
                if (version := snapshot.metadata.get(VERSION)) is not None
                and (gt is None or version > gt)
                and (lte is None or version <= lte)
            ]

        stream = self._layout.stream(originator_id)
        with self.datastore.use() as store:
            try:
                if desc and limit == 1 and (latest := selected([store.snapshots.load(stream)])):
                    return latest
                found = selected(store.snapshots.list(stream))
            except (NotFound, StreamNotFound, StreamTombstoned):
                return []
        return (found[::-1] if desc else found)[:limit]


def _last_event(store: Store, stream: str) -> Event | None:
    try:
        return next(iter(store.streams.read(stream, None, 1, "backward")), None)
    except StreamNotFound:
        return None


def _offset(store: Store, last: Event) -> int:
    """Return by how much the library's versions exceed those of the stream that ends with `last`. Raises DataError."""
    survivor = last
    # A lost event is a placeholder without the library's version, so the offset comes from an earlier event.
    while survivor.lost:
        earlier = (
            store.streams.read(
                last.stream_id, survivor.version - 1, _SEARCHED, "backward", allow_removed=True
            )
            if survivor.version
            else []
        )
        if not earlier:
            raise DataError(
                f"all events of stream {last.stream_id!r} were lost to damage: salvage the store again with a backup "
                "that has them, or delete the stream"
            )
        survivor = next((event for event in earlier if not event.lost), earlier[-1])
    return version_of(survivor) - survivor.version


def _processed(record: Event) -> int:
    """Return the notification id in a tracking record. Raises DataError if the record was lost."""
    if record.lost:
        raise DataError(
            f"the last tracking record in stream {record.stream_id!r} was lost to damage: append an event of the type "
            'notification_processed with the data {"notification_id": N}, where N is the last processed notification'
        )
    return int(record.data["notification_id"])


def _has_snapshot(store: Store, stream: str, version: int) -> bool:
    """Return whether the `eventsourcing` library saved a snapshot of this version.

    A snapshot that a shoal retention policy saved does not count.
    """
    try:
        return VERSION in store.snapshots.load_at(stream, version).metadata
    except NotFound:
        return False


def _read(
    store: Store, stream: str, gt: int | None, lte: int | None, limit: int | None, *, desc: bool
) -> list[Event]:
    """Read the events with `gt` < version <= `lte`, in the eventsourcing library's numbering.

    Raises BeginningRemoved.
    """
    low = 0
    start = None
    if gt is not None or lte is not None:
        last = _last_event(store, stream)
        if last is None:
            return []
        offset = _offset(store, last)
        low = 0 if gt is None else max(gt + 1 - offset, 0)
        high = last.version if lte is None else min(lte - offset, last.version)
        start = high if desc else low
        limit = high + 1 - low if limit is None else min(limit, high + 1 - low)
    if limit is not None and limit <= 0:
        return []
    events = store.streams.read(stream, start, limit, "backward" if desc else "forward", allow_removed=True)
    oldest = min((event.version for event in events), default=low + 1)
    # An aggregate that is built without its first events would be wrong. `low` is the oldest wanted version in shoal's
    # numbering. If the result lacks it, as an empty one does, it may have been removed, unless `limit` ended a backward
    # read early. `begins_at` is set only after such a removal.
    if oldest > low and not (desc and len(events) == limit):
        begins_at = store.streams.read_page(stream, None, 1).begins_at
        if begins_at is not None:
            raise BeginningRemoved(stream, begins_at)
    # Filter by `lte` again. If the stream was deleted and recreated, its versions do not start at 0, so the read may
    # have returned events beyond `lte`.
    return [event for event in events if lte is None or event.lost or version_of(event) <= lte]
