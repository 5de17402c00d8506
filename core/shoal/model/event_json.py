"""The JSON shape of events and snapshots: as the server writes it, the client reads it, and the CLI prints it.

A JSON response has JSON payloads exactly as stored, and other payloads in base64. A CBOR response has JSON and CBOR
payloads as CBOR values, and other payloads as byte strings.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable
from datetime import UTC, datetime
from functools import lru_cache, partial
from typing import Annotated, Any, TypeVar

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType

from shoal.base.decimals import exact_value
from shoal.base.ids import unpack
from shoal.types import CBOR, JSON, LOST_MARK, Event, Snapshot, timestamp

_LAZY_BYTES = 128
_EMPTY_OBJECT = Raw(b"{}")
_EMPTY_LIST = Raw(b"[]")
_EPOCH = datetime.fromtimestamp(0, UTC)
_recent_timestamp = lru_cache(maxsize=4)(timestamp)
"""Caches the last formatted timestamps, because events that were stored or measured together share one."""

# -- written by the server -------------------------------------------------------------------------


class RecordedEvent(msgspec.Struct, frozen=True):
    """A stored event. A payload that is not JSON is in `data_base64` or `metadata_base64`.

    `epoch_us` (microseconds since 1970) and `timestamp` give the same time in two formats. That time never decreases
    from one position to the next. `clock_time` is the best estimate of when the event happened, and is omitted if it
    equals `timestamp`. `lost` appears only on a placeholder for an event that damage has destroyed.
    """

    stream_id: str
    version: int
    position: int
    epoch_us: int
    timestamp: Annotated[str, Meta(extra_json_schema={"format": "date-time"})]
    event_id: str
    event_type: str
    data_content_type: str
    metadata_content_type: str
    tags: Annotated[Any, Meta(extra_json_schema={"type": "array", "items": {"type": "string"}})]
    data: Any = UNSET
    data_base64: str | UnsetType = UNSET
    metadata: Annotated[Any, Meta(extra_json_schema={"type": "object"})] = UNSET
    metadata_base64: str | UnsetType = UNSET
    clock_time: Annotated[str | UnsetType, Meta(extra_json_schema={"format": "date-time"})] = UNSET
    lost: bool | UnsetType = UNSET


class SavedSnapshot(msgspec.Struct, frozen=True):
    """A stored snapshot. A payload that is not JSON is in `data_base64` or `metadata_base64`."""

    stream_id: str
    version: int
    epoch_us: int
    timestamp: Annotated[str, Meta(extra_json_schema={"format": "date-time"})]
    data: Any = UNSET
    data_base64: str | UnsetType = UNSET
    data_content_type: str = JSON
    metadata: Annotated[Any, Meta(extra_json_schema={"type": "object"})] = UNSET
    metadata_base64: str | UnsetType = UNSET
    metadata_content_type: str = JSON


E = TypeVar("E", bound=RecordedEvent)


def event(recorded: Event, media: str) -> RecordedEvent:
    """Convert an event for a response with the media type `media`."""
    return event_as(RecordedEvent, recorded, media)


def event_as(shape: Callable[..., E], recorded: Event, media: str, *, timed: bool = False) -> E:
    """Convert an event for a response. `shape` is a class, or a `partial` of one that has its additional fields.

    If the result is `timed`, it has `clock_time` even where that equals `timestamp`.
    """
    # This runs for every event that is read, so it avoids keyword arguments and the properties of `Event`.
    if recorded.content_type is None and recorded.metadata_type is None and media != CBOR:
        data = Raw(recorded.data_raw)
        data_base64 = UNSET
        metadata_base64 = UNSET
        metadata = _EMPTY_OBJECT if recorded.metadata_raw is None else Raw(recorded.metadata_raw)
    elif recorded.metadata_type == LOST_MARK:
        # A placeholder is stored with `LOST_MARK` in place of a media type. A response says `lost` instead.
        unmarked = msgspec.structs.replace(recorded, metadata_type=None)
        return event_as(partial(shape, lost=True), unmarked, media, timed=timed)
    else:
        data, data_base64 = _payload(recorded.data_raw, recorded.content_type, media)
        metadata, metadata_base64 = _metadata(recorded, media)
    tags: Any = _EMPTY_LIST if recorded.tags_raw is None else Raw(recorded.tags_raw)
    epoch_us = recorded.epoch_us
    clock_us = epoch_us if recorded.clock_raw is None else recorded.clock_raw
    return shape(
        recorded.stream_id,
        recorded.version,
        recorded.position,
        epoch_us,
        _recent_timestamp(epoch_us),
        unpack(recorded.id_raw),
        recorded.event_type,
        recorded.content_type or JSON,
        recorded.metadata_type or JSON,
        recorded.tags if media == CBOR else tags,
        data,
        data_base64,
        metadata,
        metadata_base64,
        _recent_timestamp(clock_us) if timed or clock_us != epoch_us else UNSET,
    )


def snapshot(saved: Snapshot, media: str) -> SavedSnapshot:
    """Convert a snapshot for a response with the media type `media`."""
    data, data_base64 = _payload(saved.data_raw, saved.content_type, media)
    metadata, metadata_base64 = _metadata(saved, media)
    return SavedSnapshot(
        stream_id=saved.stream_id,
        version=saved.version,
        epoch_us=saved.epoch_us,
        timestamp=timestamp(saved.epoch_us),
        data=data,
        data_base64=data_base64,
        data_content_type=saved.content_type or JSON,
        metadata=metadata,
        metadata_base64=metadata_base64,
        metadata_content_type=saved.metadata_type or JSON,
    )


class LazyValue:
    """A payload in a CBOR response. It is decoded only while it is written, because values take far more memory."""

    __slots__ = ("_content_type", "_raw")

    def __init__(self, raw: bytes, content_type: str | None) -> None:
        self._raw = raw
        self._content_type = content_type

    def decoded(self) -> Any:
        """Return the payload's value."""
        return exact_value(self._raw, self._content_type)


def _payload(raw: bytes, content_type: str | None, media: str) -> tuple[Any, Any]:
    """Return the values of the fields `data` and `data_base64`. One of the two is UNSET."""
    if media == CBOR:
        payload = LazyValue(raw, content_type)
        return payload if len(raw) > _LAZY_BYTES else payload.decoded(), UNSET
    if content_type is None or content_type == JSON:
        return Raw(raw), UNSET
    return UNSET, b64encode(raw).decode()


def _metadata(holder: Event | Snapshot, media: str) -> tuple[Any, Any]:
    """Return the values of `metadata` and `metadata_base64`, one of them UNSET. Missing metadata becomes `{}`."""
    if holder.metadata_raw is None:
        return {} if media == CBOR else _EMPTY_OBJECT, UNSET
    return _payload(holder.metadata_raw, holder.metadata_type, media)


# -- read by the client ----------------------------------------------------------------------------


EventT = TypeVar("EventT", bound=Event)


class ReadPayload(msgspec.Struct, kw_only=True):
    """Data and metadata of an event or snapshot in a response."""

    data: Raw = Raw(b"")
    data_base64: bytes | None = None
    data_content_type: str = JSON
    metadata: Raw = _EMPTY_OBJECT
    metadata_base64: bytes | None = None
    metadata_content_type: str = JSON

    def raw(self) -> tuple[bytes, str | None, bytes | None, str | None]:
        """Return (data, content type, metadata, metadata type) in the form that `Event` and `Snapshot` use."""
        data_type = self.data_content_type
        metadata_type = self.metadata_content_type
        metadata = self.metadata_base64
        if metadata is None and self.metadata != _EMPTY_OBJECT:
            metadata = bytes(self.metadata)
        return (
            bytes(self.data) if self.data_base64 is None else self.data_base64,
            None if data_type == JSON else data_type,
            None if metadata == b"{}" else metadata,
            None if metadata_type == JSON else metadata_type,
        )


class ReadEvent(ReadPayload):
    """An event in a response."""

    stream_id: str
    version: int
    position: int
    event_id: str
    event_type: str
    epoch_us: int
    clock_time: datetime | None = None
    """None if it equals `epoch_us`."""
    tags: Raw = _EMPTY_LIST
    lost: bool = False

    def event(self) -> Event:
        """Convert to an `Event`, without decoding the payload."""
        return self._as(Event)

    def _as(self, kind: type[EventT]) -> EventT:
        """Return the event as an object of the class `kind`. The caller sets that class's additional fields."""
        # This runs for every event that is read. Positional arguments are several times faster than keywords.
        made = kind(
            self.stream_id,
            self.version,
            self.position,
            self.event_id,
            self.event_type,
            self.epoch_us,
            bytes(self.data),
            None,
            None if self.metadata == _EMPTY_OBJECT else bytes(self.metadata),
            None,
            None if self.tags == _EMPTY_LIST else bytes(self.tags),
        )
        is_json = self.data_content_type == self.metadata_content_type == JSON
        if not (is_json and self.data_base64 is None and self.metadata_base64 is None):
            made.data_raw, made.content_type, made.metadata_raw, made.metadata_type = self.raw()
        if self.lost:
            made.metadata_type = LOST_MARK
        if self.clock_time is not None:
            made.clock_raw = microseconds(self.clock_time)
        return made


class ReadSnapshot(ReadPayload):
    """A snapshot in a response."""

    stream_id: str
    version: int
    epoch_us: int

    def snapshot(self) -> Snapshot:
        """Convert to a `Snapshot`, without decoding the payload."""
        return Snapshot(self.stream_id, self.version, self.epoch_us, *self.raw())


def microseconds(time: datetime) -> int:
    """Convert a timestamp from a response to microseconds since 1970."""
    since = time - _EPOCH
    # This is twice as fast as a division.
    return (since.days * 86_400 + since.seconds) * 1_000_000 + since.microseconds


# -- printed by commands ---------------------------------------------------------------------------


class PrintedEvent(msgspec.Struct, gc=False):
    """An event as `--json` prints it.

    A CBOR payload appears both decoded and in base64, because JSON cannot distinguish byte strings from text.
    """

    stream_id: str
    version: int
    position: int
    event_id: str
    event_type: str
    data: Any
    data_base64: str | UnsetType
    metadata: Any
    tags: Raw
    epoch_us: int
    timestamp: str
    clock_time: str
    data_content_type: str
    metadata_content_type: str
    lost: bool | UnsetType = UNSET
    metadata_base64: str | UnsetType = UNSET


def printed(event: Event) -> PrintedEvent:
    """Convert an event for `--json`."""
    # This runs for every event that is printed, so it avoids keyword arguments and the properties of `Event`.
    epoch_us = event.epoch_us
    made = PrintedEvent(
        event.stream_id,
        event.version,
        event.position,
        unpack(event.id_raw),
        event.event_type,
        Raw(event.data_raw),
        UNSET,
        _EMPTY_OBJECT if event.metadata_raw is None else Raw(event.metadata_raw),
        _EMPTY_LIST if event.tags_raw is None else Raw(event.tags_raw),
        epoch_us,
        _recent_timestamp(epoch_us),
        _recent_timestamp(epoch_us if event.clock_raw is None else event.clock_raw),
        event.content_type or JSON,
        JSON,
    )
    if made.data_content_type != JSON:
        made.data = printed_payload(event.data_raw, event.content_type).get("data", UNSET)
        made.data_base64 = b64encode(event.data_raw).decode()
    if event.metadata_type == LOST_MARK:
        made.lost = True
    elif event.metadata_type == CBOR:
        made.metadata = _printed_metadata(event.metadata_raw, CBOR)
        made.metadata_content_type = CBOR
        made.metadata_base64 = b64encode(event.metadata_raw or b"").decode() or UNSET
    return made


def event_fields(event: Event) -> dict[str, Any]:
    """Return the fields that `--json` prints, so that a command can add others."""
    fields = msgspec.structs.asdict(printed(event))
    return {name: value for name, value in fields.items() if value is not UNSET}


def snapshot_fields(snapshot: Snapshot) -> dict[str, Any]:
    """Return the snapshot's fields for CLI output."""
    return {
        "stream_id": snapshot.stream_id,
        "version": snapshot.version,
        **printed_payload(snapshot.data_raw, snapshot.content_type),
        "metadata": _printed_metadata(snapshot.metadata_raw, snapshot.metadata_type),
        "epoch_us": snapshot.epoch_us,
        "timestamp": timestamp(snapshot.epoch_us),
    }


def printed_payload(raw: bytes, content_type: str | None) -> dict[str, Any]:
    """Return a dict with the payload under `data` if it is JSON or CBOR, and under `data_base64` otherwise."""
    if content_type in {None, JSON}:
        return {"data": Raw(raw)}
    if content_type == CBOR:
        import cbor2

        return {"data": cbor2.loads(raw)}
    return {"data_base64": b64encode(raw).decode()}


def _printed_metadata(raw: bytes | None, content_type: str | None) -> Any:
    return {} if raw is None else printed_payload(raw, content_type)["data"]
