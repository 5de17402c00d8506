"""Bodies of responses about streams, events, snapshots and stores, in JSON or CBOR."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from shoal.base.tagged import Sum, read_tag
from shoal.errors import InvalidRequest
from shoal.model.encoding.cbor import GREATEST_INTEGER, LEAST_INTEGER, MAX_DIGITS
from shoal.model.event_json import RecordedEvent, SavedSnapshot, event_as
from shoal.model.stored_pages import STORED, as_stored
from shoal.types import AggregateResult, Event, EventsPage, StreamPage


class StreamEvents(msgspec.Struct, frozen=True):
    """A page of a stream. `version` is the version of the stream's last event.

    `next` is the version at which the next page begins, or null on the last page. `begins_at` is present if the oldest
    events of the stream were removed, and is the version of the first remaining event.
    """

    stream_id: str
    version: int
    events: list[RecordedEvent]
    next: int | None
    begins_at: int | UnsetType = UNSET


class AllEvents(msgspec.Struct, frozen=True):
    """A page of events of all streams. `head` is the last position in the store.

    `next` is the value of `after` for the next page. If it equals `head`, there are no further events yet.

    `removed_through` is the last position at which retention or scavenging may have removed a selected event. In a
    forward read, the positions beyond `after` count, and in a backward read those from `next` on. Without such a gap,
    it is absent, or 0 for a query. To accept the gaps that exist now, pass `removals` as `accept_removals`.
    """

    events: list[RecordedEvent]
    head: int
    next: int
    removed_through: int | UnsetType = UNSET
    removals: int | UnsetType = UNSET


class SnapshotList(msgspec.Struct, frozen=True):
    """The snapshots of a stream in ascending order of versions."""

    snapshots: list[SavedSnapshot]


def _events(events: Sequence[Event], media: str) -> list[RecordedEvent]:
    return as_stored(events) if media == STORED else [event_as(RecordedEvent, each, media) for each in events]


def stream_page(page: StreamPage, media: str) -> StreamEvents:
    """Convert a page of a stream to a response body for the media type `media`."""
    events = _events(page.events, media)
    begins_at = UNSET if page.begins_at is None else page.begins_at
    return StreamEvents(page.stream_id, page.version, events, page.next, begins_at)


def all_page(page: EventsPage, media: str) -> AllEvents:
    """Convert a page of all streams to a response body for the media type `media`."""
    events = _events(page.events, media)
    return AllEvents(events, page.head, page.next, page.removed_through or UNSET, page.removals or UNSET)


class Appended(msgspec.Struct, frozen=True):
    """The result of an append: the versions of its first and its last event, and the position of the last.

    `duplicate` is true if nothing was stored because an earlier request had stored the same events. With `skip_known`,
    `skipped` is the number of events that the stream already had.
    """

    stream_id: str
    first_version: int
    version: int
    position: int
    duplicate: bool
    skipped: int | UnsetType = UNSET


class AppendedToStream(msgspec.Struct, frozen=True):
    """One stream's part of a multi-stream append: the versions of the first and the last event added to the stream.

    With `skip_known`, the result also has the `position` of the last event and the number of `skipped` events.
    """

    stream_id: str
    first_version: int
    version: int
    position: int | UnsetType = UNSET
    skipped: int | UnsetType = UNSET


class AppendedToMany(msgspec.Struct, frozen=True):
    """The result of an append to several streams. `position` is the position of the last event.

    `duplicate` is true if nothing was stored because an earlier request had stored the same events. If the request set
    `skip_known`, `skipped` counts the events that were already stored.
    """

    position: int
    results: list[AppendedToStream]
    duplicate: bool
    skipped: int | UnsetType = UNSET


class StreamHead(msgspec.Struct, frozen=True, omit_defaults=True):
    """A stream, and the version of its last event. Only a list of streams says which of them have roll-ups."""

    stream_id: str
    version: int
    has_roll_ups: bool = False


class Versioned(msgspec.Struct, frozen=True):
    """A version of a stream."""

    version: int


class StreamList(msgspec.Struct, frozen=True):
    """A page of streams, sorted by id. `next` is the value of `after` for the next page, or null on the last page."""

    streams: list[StreamHead]
    next: str | None


class Folded(msgspec.Struct, frozen=True):
    """The state that results from folding a stream's events, and the version of the last event that it includes."""

    version: int
    state: dict[str, Any]


def folded(result: AggregateResult) -> Folded:
    """Convert an aggregate to a response body. Raises InvalidRequest if a sum is too long for clients to parse."""
    for name, value in result.state.items():
        tagged = read_tag(value)
        number = tagged.value if isinstance(tagged, Sum) else tagged
        if type(number) is int and not LEAST_INTEGER <= number <= GREATEST_INTEGER:
            raise InvalidRequest(
                f"the sum of the field {name[:80]!r} has more than {MAX_DIGITS} digits, which JSON and "
                "CBOR parsers refuse: use the parameter `at` to fold fewer events",
                pointer="at",
            )
    return Folded(result.version, result.state)


class StoreName(msgspec.Struct, frozen=True):
    """A store. `head` is the position of its last event, 0 if it is empty."""

    name: str
    head: int


class StoreList(msgspec.Struct, frozen=True):
    """The stores, sorted by name."""

    stores: list[StoreName]
