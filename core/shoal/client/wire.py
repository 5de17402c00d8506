"""Converts bodies of requests and responses to and from the values in `shoal.types`.

Event payloads pass through as encoded bytes, and binary payloads are sent as base64. A body is JSON, or CBOR if its
metadata contains binary data.
"""

# Throughout, a payload's content type is None if the payload is JSON. `exact_value(raw, content_type)` decodes a
# payload without rounding its numbers.
#
# Event data can go into a JSON body as `data_base64`. Metadata and snapshots are always sent as values within the body,
# so bytes in them require CBOR, and the JSON values beside them must then be decoded first (see `_value`).

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from decimal import Decimal, InvalidOperation
from typing import Any, Generic, TypeVar

import msgspec
from msgspec import Raw

from shoal.base.decimals import exact_value, read_number
from shoal.base.ids import unpack
from shoal.client.http_messages import Response
from shoal.client.selections import UNLIMITED
from shoal.errors import InternalError, InvalidRequest
from shoal.model import append_frames
from shoal.model.encoding.values import encode_value
from shoal.model.event_json import ReadEvent, ReadSnapshot, microseconds
from shoal.model.machine.commands import ProposedEvent, Write
from shoal.model.machine.subscription_options import in_effect
from shoal.model.stored_pages import STORED, StoredEvent, check_json, events_of
from shoal.model.time.timestamps import YEAR_US
from shoal.store.common.copying import COPYING
from shoal.types import (
    CBOR,
    JSON,
    Beginning,
    Condition,
    Delivered,
    ParkedEvent,
    PausingOptions,
    Query,
    Subscription,
    SubscriptionType,
    decode_payload,
    timestamp,
)

T = TypeVar("T")
E = TypeVar("E")
P = TypeVar("P", "StreamEvents[Any]", "AllEvents[Any]")


_encode = msgspec.json.Encoder(decimal_format="number").encode


class Body(msgspec.Struct, frozen=True):
    """An encoded request body and its media type."""

    raw: bytes
    content_type: str


class ReadDelivered(ReadEvent, kw_only=True):
    """An event that a subscription delivers."""

    lease: str
    attempt: int

    def event(self) -> Delivered:
        """Convert to a `Delivered` event, without decoding the payload."""
        made = self._as(Delivered)
        made.lease = self.lease
        made.attempt = self.attempt
        return made


class ReadParked(ReadEvent, kw_only=True):
    """An event that a subscription has parked."""

    reason: str
    attempts: int
    replaying: bool = False

    def event(self) -> ParkedEvent:
        """Convert to a `ParkedEvent`, without decoding the payload."""
        made = self._as(ParkedEvent)
        made.reason = self.reason
        made.attempts = self.attempts
        made.replaying = self.replaying
        return made


class StreamEvents(msgspec.Struct, Generic[E]):
    """A page of events from one stream."""

    stream_id: str
    version: int
    events: list[E]
    next: int | None
    begins_at: int | None = None


class AllEvents(msgspec.Struct, Generic[E]):
    """A page of events from all streams."""

    events: list[E]
    head: int
    next: int
    removed_through: int | None = None
    removals: int = 0


class Snapshots(msgspec.Struct):
    """All snapshots of a stream."""

    snapshots: list[ReadSnapshot]


class AppendedResponse(msgspec.Struct):
    """The result of an append to one stream. Also used for each stream's entry in `AppendedManyResponse`."""

    stream_id: str
    first_version: int
    version: int
    position: int = 0
    duplicate: bool = False
    skipped: int = 0


class AppendedManyResponse(msgspec.Struct):
    """The result of an append to several streams."""

    position: int
    results: list[AppendedResponse]
    duplicate: bool = False


class ReadSubscription(PausingOptions, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """A subscription in a response, with its options as top-level fields. Unknown fields are ignored."""

    name: str
    type: SubscriptionType
    selector: Raw
    start_from: Beginning | int
    checkpoint: int
    created: datetime
    events_removed: bool = False

    def subscription(self) -> Subscription:
        """Convert to a `Subscription`."""
        options = in_effect(
            PausingOptions(**{name: getattr(self, name) for name in PausingOptions.__struct_fields__})
        )
        created_us = microseconds(self.created)
        selector = exact_value(bytes(self.selector), None)
        return Subscription(
            self.name, self.type, selector, self.start_from, options, self.checkpoint, created_us
        )


class AllSubscriptions(msgspec.Struct):
    """All subscriptions."""

    subscriptions: list[ReadSubscription]


class Pulled(msgspec.Struct):
    """The response to a pull: the events that were leased to the consumer."""

    events: list[ReadDelivered]


class ParkedEvents(msgspec.Struct):
    """A page of parked events."""

    events: list[ReadParked]
    next: int | None


class FoldedResponse(msgspec.Struct):
    """The response to an aggregate request: the state folded from a stream's events."""

    version: int
    state: dict[str, Any]


class CheckedMessage(msgspec.Struct):
    """A tail has no gap up to `position`, and accepts `removals` when it continues."""

    position: int
    removals: int


class CaughtUpMessage(msgspec.Struct):
    """The server-sent event that signals that all stored events have been sent."""

    position: int


def decode(raw: bytes, shape: type[T]) -> T:
    """Decode a response body as `shape`. Raises InternalError if the body does not have that shape."""
    try:
        return msgspec.json.decode(raw, type=shape)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise not_understood(error) from error


def page(response: Response, shape: type[P]) -> P:
    """Decode a page, and convert its events to `Event`s. Raises InternalError.

    The page is JSON if the node has release 0.10, or if a proxy has replaced the request's `Accept` header.
    """
    generic: Any = shape
    if response.headers.get("Content-Type") != STORED:
        found: P = decode(response.body, generic[ReadEvent])
        found.events = [each.event() for each in found.events]
        return found
    try:
        found = msgspec.msgpack.decode(response.body, type=generic[StoredEvent])
        found.events = events_of(found.events)
        # For a copy, the node has compared each event with its hash.
        if not COPYING.get():
            check_json(found.events)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise not_understood(error) from error
    return found


class _SeriesPoint(msgspec.Struct, frozen=True, gc=False):
    epoch_us: int
    min: float
    max: float
    last: float
    count: int
    mean: float | None = None
    last_epoch_us: int | None = None
    increase: float | None = None
    time_mean: float | None = None
    reset: bool | None = None


class SeriesBody(msgspec.Struct, frozen=True):
    """A series as a node sends it."""

    points: list[_SeriesPoint]
    interval_us: int
    sampled: bool
    rolled_up_until: str | None = None
    roll_up_us: int | None = None
    lost: int = 0
    ignored: int = 0
    events_without_value: int = 0
    numeric_fields: tuple[str, ...] = ()


def folded(raw: bytes, *, exact: bool) -> tuple[int, dict[str, Any]]:
    """Return the version and the state in the response to an aggregate request. Raises InternalError.

    The response is CBOR, unless a proxy has replaced the request's `Accept` header.
    """
    import cbor2

    try:
        response = msgspec.convert(
            (exact_value if exact else decode_payload)(raw, JSON if raw.startswith(b"{") else CBOR),
            FoldedResponse,
        )
    except (msgspec.MsgspecError, cbor2.CBORError) as error:
        raise not_understood(error) from error
    return response.version, response.state


def not_understood(error: Exception) -> InternalError:
    """Return the error for a response that cannot be decoded."""
    return InternalError(
        f"the node's response is not understood ({error}); do client and node run the same release?",
        outcome="unknown",
    )


def append_body(events: Sequence[ProposedEvent], expected_version: int, reuse_ids: int | None) -> Body:
    """The body of an append to one stream."""
    cbor = _has_binary_metadata(events)
    return _body(_write_fields(events, expected_version, reuse_ids, cbor=cbor), cbor=cbor)


def framed_append(write: Write, reuse_ids: int | None, *, skip_known: bool) -> bytes | None:
    """Encode an append as a `SentAppend` of `shoal.model.append_frames`. Return None if a number is too large."""
    events = [
        (
            # The id takes one of two fields: the first if it is a UUID of 16 bytes, and the second if it is text.
            *((each.event_id, None) if type(each.event_id) is bytes else (None, each.event_id)),
            each.event_type,
            each.data,
            each.content_type,
            each.metadata,
            each.metadata_type,
            each.tags,
            None if each.occurred_us is None else _sent_time(each.occurred_us),
        )
        for each in write.events
    ]
    try:
        return append_frames.encode((write.stream_id, write.expected_version, events, reuse_ids, skip_known))
    except OverflowError:
        return None


def _write_fields(
    events: Sequence[ProposedEvent], expected_version: int, reuse_ids: int | None, *, cbor: bool
) -> dict[str, Any]:
    """Return the fields of an append request for one stream."""
    fields = {"expected_version": expected_version, "events": [_event(event, cbor=cbor) for event in events]}
    return fields if reuse_ids is None else fields | {"reuse_ids": reuse_ids}


def append_many_body(
    writes: Sequence[Write], condition: Condition | None, reuse_ids: Sequence[int | None]
) -> Body:
    """The body of an append to several streams."""
    cbor = any(_has_binary_metadata(write.events) for write in writes)
    body: dict[str, Any] = {
        "writes": [
            {"stream_id": write.stream_id}
            | _write_fields(write.events, write.expected_version, its_reuse_ids, cbor=cbor)
            for write, its_reuse_ids in zip(writes, reuse_ids, strict=True)
        ]
    }
    if condition is not None:
        body["condition"] = {"query": _query_fields(condition.query), "after": condition.after}
    return _body(body, cbor=cbor)


def _query_fields(query: Query) -> dict[str, Any]:
    return {"items": [{"types": list(item.types), "tags": list(item.tags)} for item in query.items]}


def query_body(query: Query, further: dict[str, Any], after: int | None, count: int) -> bytes:
    """The JSON body of a query for events."""
    # `further` has the filters on types and tags that apply in addition to the query.
    return _encode(
        _query_fields(query) | further | {"limit": count} | ({} if after is None else {"after": after})
    )


def snapshot_body(
    data: bytes, content_type: str | None, metadata: bytes | None, metadata_type: str | None
) -> Body:
    """Encode the body of a request to save a snapshot."""
    cbor = content_type is not None or metadata_type is not None
    fields = {"data": _value(data, content_type, cbor=cbor)}
    if metadata is not None:
        fields["metadata"] = _value(metadata, metadata_type, cbor=cbor)
    return _body(fields, cbor=cbor)


def plain_body(fields: dict[str, Any]) -> bytes:
    """Encode a JSON body without event payloads. Raises InvalidRequest for values that JSON cannot express."""
    encoded = {}
    for name, value in fields.items():
        raw, content_type = encode_value(value, UNLIMITED, f"/{name}")
        if content_type is not None:
            raise InvalidRequest(f"/{name} must not contain bytes", pointer=f"/{name}")
        encoded[name] = Raw(raw)
    return _encode(encoded)


def _has_binary_metadata(events: Sequence[ProposedEvent]) -> bool:
    return any(event.metadata_type is not None for event in events)


def _body(value: Any, *, cbor: bool) -> Body:
    if not cbor:
        return Body(_encode(value), JSON)
    import cbor2

    return Body(cbor2.dumps(value), CBOR)


def _event(event: ProposedEvent, *, cbor: bool) -> dict[str, Any]:
    fields: dict[str, Any] = {"event_id": unpack(event.event_id), "event_type": event.event_type}
    if event.content_type is None and not cbor:
        fields["data"] = Raw(event.data)
    else:
        fields["data" if cbor else "data_base64"] = event.data
        fields["data_content_type"] = event.content_type or JSON
    if event.metadata is not None:
        fields["metadata"] = _value(event.metadata, event.metadata_type, cbor=cbor)
    if event.tags is not None:
        fields["tags"] = event.tags
    if event.occurred_us is not None:
        fields["occurred_at"] = _sent_time(event.occurred_us)
    return fields


def _sent_time(time_us: int) -> int | str:
    """Send a time near 1970 as text. The node takes a small number for seconds or milliseconds, and refuses it."""
    return timestamp(time_us) if abs(time_us) < YEAR_US else time_us


def _value(raw: bytes, content_type: str | None, *, cbor: bool) -> Any:
    if not cbor:
        return Raw(raw)
    return _decode_as_written(raw) if content_type is None else exact_value(raw, content_type)


def _number_as_written(text: str) -> float | Decimal:
    """Parse a number so that the node, which turns CBOR back into JSON, stores the same digits: 1.10 stays 1.10."""
    number = read_number(text)
    if _encode(number) != text.encode():
        with suppress(InvalidOperation):  # the exponent has more digits than a Decimal holds
            if str(written := Decimal(text)) == text:
                return written
    return number


_decode_as_written = msgspec.json.Decoder(float_hook=_number_as_written).decode
