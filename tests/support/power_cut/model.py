"""An independent model of what a store must contain after each response, for the power-cut suite."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from shoal.types import NO_STREAM, Appended, AppendedMany, StreamWrite
from tests.support.power_cut.subscriptions import Subscribed, SubscriptionsModel


class StoredEvent(NamedTuple):
    """The event that must be at a position. `event_id` is None if the store generated the id."""

    stream_id: str
    version: int
    event_id: str | None
    event_type: str
    data: Any
    metadata: Mapping[str, Any] | None
    tags: Sequence[str] | None


class StreamState(NamedTuple):
    """A stream's last version, its first readable version, and whether it is tombstoned.

    `recreated_from` is the first version appended after the stream was last deleted. Versions from `recreated_from` to
    just before `visible_from` were scavenged.
    """

    version: int = -1
    visible_from: int = 0
    tombstoned: bool = False
    recreated_from: int = 0

    @property
    def actual(self) -> int:
        """The result of `get_version`."""
        return self.version if self.visible_from <= self.version and not self.tombstoned else -1


class State(NamedTuple):
    """A store's state, without the events themselves. Two equal states stand for the same point in its history.

    `removed` holds the highest position that was scavenged: in the whole store, for each event type, and for each tag.
    Under a stream's name, it holds the last position at which deleted events have returned to that stream.
    """

    position: int
    streams: frozenset[tuple[str, StreamState]]
    snapshots: frozenset[tuple[str, int, str]]
    subscribed: Subscribed = Subscribed()
    removed: frozenset[tuple[str, str, int]] = frozenset()


class Model:
    """A reference model of a store, which records its events and its expected state after each change."""

    def __init__(self) -> None:
        self.events: list[StoredEvent] = []
        self.streams: dict[str, StreamState] = {}
        self.snapshots: dict[tuple[str, int], str] = {}
        self.removed: dict[tuple[str, str], int] = {}
        self._saved_after: dict[tuple[str, int, str], int] = {}
        self.subscriptions = SubscriptionsModel(Subscribed())
        self.states: list[State] = []
        self.note()

    def until(self, step: int) -> Model:
        """Returns a copy of the model as it was after `step`, as if a power cut had ended the run there."""
        cut = Model()
        cut.states = self.states[: step + 1]
        last = cut.states[-1]
        cut.events = self.events[: last.position]
        cut.streams = dict(last.streams)
        cut.subscriptions = SubscriptionsModel(last.subscribed)
        cut.snapshots = {(stream_id, version): data for stream_id, version, data in last.snapshots}
        cut.removed = {(kind, name): position for kind, name, position in last.removed}
        cut._saved_after = dict(self._saved_after)
        return cut

    def actual(self, stream_id: str) -> int:
        """The expected result of `get_version`."""
        return self._stream(stream_id).actual

    def _stream(self, stream_id: str) -> StreamState:
        return self.streams.get(stream_id, StreamState())

    def appended(self, writes: Sequence[StreamWrite], response: AppendedMany) -> None:
        """Records an accepted append, and checks that its response is correct."""
        if response.duplicate:
            return
        for write, result in zip(writes, response.results, strict=True):
            self._append_to(write, result)
        if any(write.events for write in writes):
            same("position", response.position, len(self.events))
        self.note()

    def _append_to(self, write: StreamWrite, result: Appended) -> None:
        before = self.streams.get(write.stream_id, StreamState())
        if not write.events:
            same("version of nothing appended", int(result), before.actual)
            return
        deleted = self._events_between(write.stream_id, 0, before.recreated_from)
        if {event.event_id for _, event in deleted if event.event_id} & {
            event.event_id for event in write.events
        }:
            self.removed["any", write.stream_id] = len(self.events) + len(write.events)
        version = before.version
        for event in write.events:
            version += 1
            self.events.append(
                StoredEvent(
                    write.stream_id,
                    version,
                    event.event_id,
                    event.event_type,
                    event.data,
                    event.metadata,
                    event.tags,
                )
            )
        same("versions", (result.first_version, int(result)), (before.version + 1, version))
        same("position", result.position, len(self.events))
        self.streams[write.stream_id] = before._replace(version=version)

    def deleted(self, stream_id: str, *, hard: bool) -> None:
        """Records a delete."""
        before = self.streams.get(stream_id)
        if before is None or before.tombstoned or (before.actual == NO_STREAM and not hard):
            return
        self.streams[stream_id] = StreamState(before.version, before.version + 1, hard, before.version + 1)
        self.snapshots = {key: data for key, data in self.snapshots.items() if key[0] != stream_id}
        self.subscriptions.forget_stream(stream_id)
        self.note()

    def beginning_removed(self, stream_id: str, first_version: int) -> None:
        """Records the removal of a stream's events before a version."""
        before = self.streams[stream_id]
        if before.actual == NO_STREAM or not before.visible_from < first_version:
            return
        same("the last event stays", first_version <= before.version, True)
        gone = list(self._events_between(stream_id, before.visible_from, first_version))
        for position, event in gone:
            names = [("any", ""), ("type", event.event_type), *(("tag", tag) for tag in event.tags or ())]
            for name in names:
                self.removed[name] = max(position, self.removed.get(name, 0))
            # A snapshot may have been saved for this version before the event was appended. That snapshot does not
            # include the event, so remove it.
            saved = (stream_id, event.version)
            if saved in self.snapshots and self._saved_after[*saved, self.snapshots[saved]] < position:
                del self.snapshots[saved]
        self.streams[stream_id] = before._replace(visible_from=first_version)
        self.subscriptions.forget_stream(stream_id, gone[-1][0])
        self.note()

    def _events_between(self, stream_id: str, first: int, end: int) -> Iterator[tuple[int, StoredEvent]]:
        for position, event in enumerate(self.events, 1):
            if event.stream_id == stream_id and first <= event.version < end:
                yield position, event

    def saved(self, stream_id: str, version: int, data: str) -> None:
        """Records a snapshot that the store accepted, and checks that its stream and version were not deleted."""
        same(
            "a snapshot's stream was deleted", stream_id in self.streams and self.actual(stream_id) < 0, False
        )
        same("a snapshot's version was deleted", version < self._stream(stream_id).recreated_from, False)
        self.snapshots[stream_id, version] = data
        self._saved_after[stream_id, version, data] = len(self.events)
        self.note()

    def forgot(self, stream_id: str, version: int) -> None:
        """Records a deleted snapshot."""
        self.snapshots.pop((stream_id, version), None)
        self.note()

    def readable(self) -> list[str | None]:
        """Return the stream id of each event in order, or None for an event that is no longer readable."""
        return [event.stream_id if self.shows(event) else None for event in self.events]

    def shows(self, event: StoredEvent) -> bool:
        """Whether the event can be read."""
        stream = self.streams[event.stream_id]
        return not stream.tombstoned and event.version >= stream.visible_from

    def note(self) -> None:
        """Appends the model's current state to `states`."""
        snapshots = frozenset((*key, data) for key, data in self.snapshots.items())
        self.states.append(
            State(
                len(self.events),
                frozenset(self.streams.items()),
                snapshots,
                self.subscriptions.now,
                frozenset((*name, position) for name, position in self.removed.items()),
            )
        )


def same(what: str, found: object, wanted: object) -> None:
    """Raises AssertionError with both values if they differ. Pytest does not rewrite `assert` in this module."""
    if found != wanted:
        raise AssertionError(f"{what}: {found!r}, not {wanted!r}")
