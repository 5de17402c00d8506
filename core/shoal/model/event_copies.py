"""The forms in which an output or an import sends events to another store."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Sequence
from typing import Any

import msgspec
from msgspec import Raw

from shoal.base.decimals import exact_value
from shoal.base.ids import unpack
from shoal.model.sites.reports import Standing
from shoal.model.time.timestamps import YEAR_US, Microseconds
from shoal.types import Event, NewEvent, timestamp


class CopiedEvent(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True, gc=False):
    """An event of another store. Data that is not JSON is in `data_base64`, and CBOR metadata in `metadata_base64`."""

    stream_id: str
    event_id: str
    event_type: str
    occurred_at: int | str
    tags: list[str] | None = None
    data: Raw | msgspec.UnsetType = msgspec.UNSET
    metadata: Raw | msgspec.UnsetType = msgspec.UNSET
    data_base64: str | None = None
    data_content_type: str | None = None
    metadata_base64: str | None = None


class Copies(msgspec.Struct, forbid_unknown_fields=True):
    """Events copied from another store, in their original order."""

    events: list[CopiedEvent]


class Received(msgspec.Struct, omit_defaults=True):
    """A store's response to events that were copied to it from another store.

    For each event that was not stored, `refused` maps its index in the request to the reason. `skipped` counts
    the events that the store already had. `site` responds to the first request of an output's connection.
    """

    refused: dict[int, str]
    skipped: int = 0
    site: Standing | None = None


def encode_copies(events: Sequence[Event]) -> bytes:
    """Encode events as the JSON body of a request that copies them to another store. Payloads are not decoded."""
    return msgspec.json.encode(Copies([*map(_output, events)]))


def _output(event: Event) -> CopiedEvent:
    copy = copy_of(event)
    if event.lost:  # the receiver cannot store a placeholder, so it gets an ordinary event that says so
        copy.metadata = Raw(b'{"lost":true}')
    return copy


def copy_of(event: Event) -> CopiedEvent:
    """Return the event as it is sent. A placeholder becomes an ordinary event."""
    # Send a time near 1970 as text. The receiver would mistake such a small number for seconds, and refuse it.
    time = time_us if abs(time_us := event.clock_us) >= YEAR_US else timestamp(time_us)
    copy = CopiedEvent(event.stream_id, unpack(event.id_raw), event.event_type, time, event.tags or None)
    if event.content_type is None:
        copy.data = Raw(event.data_raw)
    else:
        copy.data_base64 = b64encode(event.data_raw).decode()
        copy.data_content_type = event.content_type
    if event.metadata_raw is not None:
        if event.metadata_type is None:
            copy.metadata = Raw(event.metadata_raw)
        else:
            copy.metadata_base64 = b64encode(event.metadata_raw).decode()
    return copy


def as_new(event: Event) -> NewEvent:
    """Return what an append needs to store a copy of the event, with its id and its time."""
    return NewEvent(
        event.event_type,
        event.data_raw,
        payload_value(event.metadata_raw, event.metadata_type),
        event.tags or None,
        event.event_id,
        event.data_content_type,
        Microseconds(event.clock_us),
    )


def payload_value(raw: bytes | None, content_type: str | None) -> Any:
    """Return a stored payload in a form that a store accepts. JSON stays encoded, so that no digit changes."""
    if raw is None:
        return None
    return Raw(raw) if content_type is None else exact_value(raw, content_type)
