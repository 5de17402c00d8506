"""How `eventsourcing` records are stored in shoal: stream names, application tags, payloads and metadata."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final
from urllib.parse import quote
from uuid import UUID

import msgspec
from eventsourcing.persistence import DataError, Notification, StoredEvent

from shoal.errors import InvalidRequest
from shoal.model.encoding.strict_json import check_json
from shoal.types import Event, EventFilter, Limits, NewEvent

VERSION: Final = "originator_version"
"""The metadata key for the aggregate's version in `eventsourcing`, which can differ from the stream version."""
_TEXT_ID: Final = "originator_id_is_text"
_LIMITS: Final = Limits()


class Layout:
    """Maps one application's records to streams. Each `purpose`, such as "events", gets separate streams."""

    def __init__(self, application: str, purpose: str = "events") -> None:
        # URL-quoting escapes wildcards and separators, so that one application's pattern cannot match another's
        # streams.
        self.name = quote(application or "unnamed", safe="")
        if purpose != "events":
            self.name += "@" + quote(purpose, safe="")
        self.tag = f"application:{self.name}"
        """The tag on each of this application's events, which lets a read select them through the tag index."""

    def stream(self, key: UUID | str) -> str:
        """Return the stream id for an aggregate's id, or for the name of an upstream application."""
        return f"{self.name}:{key}"

    def selection(self, topics: Sequence[str] = ()) -> EventFilter:
        """Select the application's events that have one of `topics`, or all its events."""
        return EventFilter(types=tuple(topics), tags=(self.tag,), stream_pattern=self.stream("*"))

    def new_event(self, stored: StoredEvent) -> NewEvent:
        """Convert an `eventsourcing` `StoredEvent` to a shoal `NewEvent`."""
        return NewEvent(stored.topic, payload(stored.state), metadata(stored), [self.tag])

    def stored_event(self, event: Event) -> StoredEvent:
        """Convert a shoal event back to the `StoredEvent` of the eventsourcing library. Raises DataError."""
        if event.lost:
            raise DataError(
                f"version {event.version} of stream {event.stream_id!r} was lost to damage, so the aggregate cannot be "
                "rebuilt: salvage the store again with a backup that has the event, or save a later snapshot"
            )
        return StoredEvent(*self._originator(event), event.event_type, event.data_raw)

    def notification(self, event: Event) -> Notification:
        """Convert an event to a notification, whose id is the event's position. Raises DataError."""
        require_survivor(event)
        return Notification(*self._originator(event), event.event_type, event.data_raw, event.position)

    def _originator(self, event: Event) -> tuple[UUID | str, int]:
        key = event.stream_id.removeprefix(self.stream(""))
        version = version_of(event)
        return key if _TEXT_ID in event.metadata else UUID(key), version


def require_survivor(event: Event) -> None:
    """Raise DataError if `event` is a placeholder, because the library has no way to show a gap."""
    if event.lost:
        raise DataError(
            f"the event at position {event.position} was lost to damage: salvage the store again with a backup that "
            f"has it, or do without it by reading up to position {event.position - 1}, and then after {event.position}"
        )


def payload(state: bytes) -> msgspec.Raw | bytes:
    """Return `state` as raw JSON if the store would return that JSON unchanged, or else as bytes.

    Reads preserve JSON byte for byte only if it is a single line with no leading or trailing whitespace.
    """
    state = bytes(state)
    if state != state.strip() or b"\n" in state or b"\r" in state:
        return state
    try:
        check_json(state, _LIMITS)
    except InvalidRequest:
        return state
    return msgspec.Raw(state)


def metadata(stored: StoredEvent) -> dict[str, Any]:
    """Return the event metadata that records the aggregate's version, and whether its id is a UUID or text."""
    if isinstance(stored.originator_id, UUID):
        return {VERSION: stored.originator_version}
    return {VERSION: stored.originator_version, _TEXT_ID: True}


def version_of(event: Event) -> int:
    """Return the version number that the `eventsourcing` library gave the event.

    Raises DataError if another program appended the event.
    """
    version = event.metadata.get(VERSION)
    if not isinstance(version, int):
        raise DataError(
            f"event {event.version} of stream {event.stream_id!r} has no {VERSION} in its metadata: "
            "only the eventsourcing library may append to this stream"
        )
    return version
