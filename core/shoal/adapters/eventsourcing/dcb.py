"""Implements the `eventsourcing` library's recorder for dynamic consistency boundaries (DCB) on shoal."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Self

from eventsourcing.dcb.api import (
    DCBAppendCondition,
    DCBEvent,
    DCBQuery,
    DCBReadResponse,
    DCBRecorder,
    DCBSequencedEvent,
    DCBSubscription,
    TDCBRecorder_co,
)
from eventsourcing.persistence import ProgrammingError

from shoal.adapters.eventsourcing.datastore import Datastore
from shoal.adapters.eventsourcing.layout import Layout, payload, require_survivor
from shoal.sync import Tail
from shoal.types import ANY_VERSION, Condition, Event, EventFilter, NewEvent, Query, QueryItem, StreamWrite


class ShoalDCBRecorder(DCBRecorder):
    """Stores an application's events in one stream.

    Each event gets an extra tag that identifies the application. That tag must come last, because reads strip the last
    tag.
    """

    def __init__(self, datastore: Datastore, application: str) -> None:
        self.datastore = datastore
        self._layout = Layout(application, "dcb")
        self._stream = self._layout.stream("events")

    def append(self, events: Sequence[DCBEvent], condition: DCBAppendCondition | None = None) -> int:
        if not events:
            raise ProgrammingError("an append needs at least one event")
        new = [
            NewEvent(event.type, payload(event.data), tags=[*event.tags, self._layout.tag])
            for event in events
        ]
        guard = None
        if condition is not None:
            guard = Condition(self._query(condition.fail_if_events_match), condition.after or 0)
        with self.datastore.use() as store:
            return store.streams.append_many([StreamWrite(self._stream, ANY_VERSION, new)], guard).position

    def read(
        self, query: DCBQuery | None = None, *, after: int | None = None, limit: int | None = None
    ) -> DCBReadResponse:
        if limit is not None:
            events = list(self.datastore.read(self._selection(query), after or 0, None, limit))
            return _ReadResponse(iter(events), events[-1].position if events else None)
        # Read only up to `head`, the current last position, and return `head` too. The caller can use it in an append
        # condition to detect matching events that arrived after this read.
        # `head` also counts the placeholders of destroyed events in other streams, because any placeholder after
        # `head` would fail that condition.
        head = self.datastore.last_position(EventFilter(tags=(self._layout.tag,)))
        return _ReadResponse(self.datastore.read(self._selection(query), after or 0, head or 0, None), head)

    def subscribe(self, query: DCBQuery | None = None, *, after: int | None = None) -> DCBSubscription[Self]:
        return _Subscription(self, self.datastore, self.datastore.subscribe(self._selection(query), after))

    def _query(self, query: DCBQuery | None) -> Query:
        """Restrict `query` to this application's events. An empty query matches all of those events."""
        tag = self._layout.tag
        items = [QueryItem(tuple(item.types), (*item.tags, tag)) for item in query.items] if query else []
        return Query(tuple(items) or (QueryItem(tags=(tag,)),))

    def _selection(self, query: DCBQuery | None) -> EventFilter:
        return EventFilter(query=self._query(query), stream_pattern=self._stream)


def _sequenced(event: Event) -> DCBSequencedEvent:
    require_survivor(event)
    return DCBSequencedEvent(DCBEvent(event.event_type, event.data_raw, event.tags[:-1]), event.position)


class _ReadResponse(DCBReadResponse):
    def __init__(self, events: Iterator[Event], head: int | None) -> None:
        self._events = events
        self._head = head

    @property
    def head(self) -> int | None:
        return self._head

    def __next__(self) -> DCBSequencedEvent:
        return _sequenced(next(self._events))


class _Subscription(DCBSubscription[TDCBRecorder_co]):
    def __init__(self, recorder: TDCBRecorder_co, datastore: Datastore, tail: Tail) -> None:
        super().__init__(recorder)
        self._datastore = datastore
        self._tail = tail

    def __next__(self) -> DCBSequencedEvent:
        return _sequenced(self._datastore.receive(self._tail))

    def stop(self) -> None:
        super().stop()
        self._datastore.unsubscribe(self._tail)
