"""Events in their stored form, which a node sends to the Python client as MessagePack instead of JSON.

The node then formats no ids and no times, and the client parses none. The page around the events is the same.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from typing import Any, Final

import msgspec

from shoal.types import JSON, Event

STORED: Final = "application/vnd.shoal.stored+msgpack"
ACCEPT_PAGE: Final = {"Accept": f"{STORED}, {JSON};q=0.9"}
"""The header of a request whose sender can decode both forms."""

StoredEvent = tuple[
    str, int, int, Any, str, int, bytes, str | None, bytes | None, str | None, bytes | None, int | None
]
"""The values of `_FIELDS`. The id is bytes or a str, which no decoder takes as a union."""

_FIELDS: Final = (
    *("stream_id", "version", "position", "id_raw", "event_type", "epoch_us"),
    *("data_raw", "content_type", "metadata_raw", "metadata_type", "tags_raw", "clock_raw"),
)
_values: Final = attrgetter(*_FIELDS)
_skip: Final = msgspec.json.Decoder(msgspec.Raw).decode


def as_stored(events: Sequence[Event]) -> list[Any]:
    """Return the `StoredEvent` of each event."""
    return [*map(_values, events)]


def events_of(stored: Sequence[StoredEvent]) -> list[Event]:
    """Return the events that `as_stored` was given."""
    events = []
    for name, version, at, key, kind, epoch_us, data, form, metadata, metadata_form, tags, clock in stored:
        event = Event(name, version, at, key, kind, epoch_us, data, form, metadata, metadata_form, tags)
        event.clock_raw = clock
        events.append(event)
    return events


def check_json(events: Sequence[Event]) -> None:
    """Raise msgspec.MsgspecError if damage has left invalid JSON in an event, as the decoder of a JSON page would."""
    for each in events:
        if each.content_type is None:
            _skip(each.data_raw)
        if each.metadata_raw is not None and each.metadata_type is None:
            _skip(each.metadata_raw)
        if each.tags_raw is not None:
            _skip(each.tags_raw)
