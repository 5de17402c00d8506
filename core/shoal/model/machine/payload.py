"""Checks and encodes the events that callers append, so that every reader can decode them.

Each refusal is an InvalidRequest with a JSON pointer (RFC 6901).
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from itertools import repeat
from operator import attrgetter
from typing import Any

from shoal.base.ids import EventIds, pack
from shoal.base.text import plain_text
from shoal.errors import BodyTooLarge, InvalidRequest
from shoal.model.encoding.cbor import decode_cbor
from shoal.model.encoding.names import (
    check_event_id,
    check_event_type,
    check_tags,
    is_ascii_name,
)
from shoal.model.encoding.read_back import read_back
from shoal.model.encoding.strict_json import check_json
from shoal.model.encoding.values import (
    BYTES,
    OnTyped,
    encode_flat,
    encode_metadata,
    encode_value,
    escape_key,
)
from shoal.model.machine.commands import ProposedEvent, TimedEvent
from shoal.model.time.timestamps import occurred
from shoal.types import CBOR, JSON, Limits, NewEvent, NewEventLike

_RESTRICTED_NAME = r"[A-Za-z0-9!#$&^_.+-]{1,127}"
_QUOTED = r'"[^"\\\x00-\x1f\x7f-\U0010ffff]*"'
_PARAMETER = rf"[ \t]*;[ \t]*{_RESTRICTED_NAME}=(?:{_RESTRICTED_NAME}|{_QUOTED})"
_MEDIA_TYPE = re.compile(rf"({_RESTRICTED_NAME}/{_RESTRICTED_NAME})(?:{_PARAMETER})*")
_MEDIA_TYPE_LENGTH = 255
_type_of = attrgetter("event_type")


def prepare(
    event: NewEventLike, limits: Limits, event_id: bytes, on_typed: OnTyped | None = None
) -> ProposedEvent:
    """Check and encode an event. `event_id` is used if the event has no id of its own."""
    event = as_new_event(event)
    declared = event.data_content_type
    if declared is None:
        data, content_type = encode_value(event.data, limits, "/data", on_typed)
    else:
        data, content_type = _encode_declared(event.data, declared, limits)
    metadata = None
    metadata_type = None
    if event.metadata is not None:
        metadata, metadata_type = encode_metadata(event.metadata, limits, "/metadata", on_typed)
    return propose(
        plain_text(event.event_type),
        data,
        content_type,
        metadata,
        metadata_type,
        [*map(plain_text, event.tags)] if isinstance(event.tags, (list, tuple)) else event.tags,
        plain_text(event.event_id),
        event_id,
        limits,
        event.occurred_at,
    )


def prepare_all(
    events: Sequence[NewEventLike], limits: Limits, ids: EventIds, pointer: str = "/events"
) -> list[ProposedEvent]:
    """Check and encode all events for one stream.

    An error locates the invalid field with a JSON pointer, which starts with `pointer` and the event's index.
    """
    if not isinstance(events, (list, tuple)):
        raise InvalidRequest(f"events must be a list, not {type(events).__name__}", pointer=pointer)
    if len(events) > limits.events_per_append:
        raise BodyTooLarge(
            f"the append has {len(events)} events, but at most {limits.events_per_append} are allowed",
            pointer=pointer,
        )
    simple = _prepare_simple(events, limits, ids)
    if simple is not None:
        return simple
    prepared: list[ProposedEvent] = []
    own_ids = False
    try:
        for event, event_id in zip(events, ids.take(len(events)), strict=True):
            prepared.append(prepare(event, limits, event_id, read_back))
            own_ids = own_ids or prepared[-1].own_id
    except InvalidRequest as error:
        where = f"{pointer}/{len(prepared)}{error.pointer}"
        raise type(error)(error.detail, pointer=where) from None
    if own_ids:
        refuse_repeated_ids(prepared, pointer)
    return prepared


def as_new_event(event: Any) -> NewEvent:
    """Return a `NewEvent`, given one or a mapping of its fields. Raises InvalidRequest for any other value."""
    if isinstance(event, NewEvent):
        return event
    if not isinstance(event, Mapping):
        raise InvalidRequest(
            f"an event must be a NewEvent or a mapping of its fields, not {type(event).__name__}", pointer=""
        )
    known = NewEvent.__struct_fields__
    for name in event:
        if name not in known:
            raise InvalidRequest(
                f"an event has no field {name!r:.80}: the valid fields are {', '.join(known)}",
                pointer=f"/{escape_key(str(name))}",
            )
    for name in ("event_type", "data"):
        if name not in event:
            raise InvalidRequest(f"an event needs the field {name}", pointer=f"/{name}")
    return NewEvent(**event)


def _prepare_simple(
    events: Sequence[NewEventLike], limits: Limits, ids: EventIds
) -> list[ProposedEvent] | None:
    """A fast path for events that have only a type and flat dict data. Returns None if any event does not qualify."""
    values: list[Any] = []
    # Remember the last validated event type, to avoid validating it again. `values` serves only as an initial sentinel.
    checked_type: object = values
    for event in events:
        if (
            type(event) is not NewEvent
            or event.event_id is not None
            or event.metadata is not None
            or event.tags is not None
            or event.data_content_type is not None
            or event.occurred_at is not None
        ):
            return None
        if event.event_type is not checked_type:
            if not is_ascii_name(event.event_type, limits.event_type_bytes):
                return None
            checked_type = event.event_type
        values.append(event.data)
    encoded = encode_flat(values, limits.event_bytes)
    if encoded is None:
        return None
    plain: Sequence[Any] = events
    if len(plain) == 1:
        return [ProposedEvent(ids.take(1)[0], False, plain[0].event_type, encoded[0])]  # noqa: FBT003
    return [*map(ProposedEvent, ids.take(len(plain)), repeat(False), map(_type_of, plain), encoded)]  # noqa: FBT003


def propose(
    event_type: str,
    data: bytes,
    content_type: str | None,
    metadata: bytes | None,
    metadata_type: str | None,
    tags: Sequence[str] | None,
    own_id: str | None,
    new_id: bytes,
    limits: Limits,
    occurred_at: Any = None,
    *,
    is_own: bool = False,
) -> ProposedEvent:
    """Make an event from encoded payloads, after checking its names, size and time.

    `is_own` says that the UUID `new_id` comes from the caller, as `own_id` would.
    """
    check_event_type(event_type, limits, "/event_type")
    size = len(data) if metadata is None else len(data) + len(metadata)
    if size > limits.event_bytes:
        raise BodyTooLarge(
            f"data and metadata have {size} bytes, but at most {limits.event_bytes} are allowed",
            pointer="/data",
        )
    if tags is not None:
        check_tags(tags, limits, "/tags")
        tags = list(tags) or None
    if own_id is None:
        event_id: bytes | str = new_id
    else:
        check_event_id(own_id, limits, "/event_id")
        event_id = pack(own_id)
        is_own = True
    fields = (event_id, is_own, event_type, data, content_type, metadata, metadata_type, tags)
    return (
        ProposedEvent(*fields)
        if occurred_at is None
        else TimedEvent(*fields, occurred(occurred_at, "/occurred_at"))
    )


def refuse_repeated_ids(events: Sequence[ProposedEvent], pointer: str = "/events") -> None:
    """Raise InvalidRequest if two of the events have the same caller-supplied id."""
    seen: set[bytes | str] = set()
    for index, event in enumerate(events):
        if event.own_id:
            if event.event_id in seen:
                raise InvalidRequest(
                    "the same event_id occurs twice in one request", pointer=f"{pointer}/{index}/event_id"
                )
            seen.add(event.event_id)


def _encode_declared(data: Any, declared: str, limits: Limits) -> tuple[bytes, str | None]:
    """Encode bytes that have a declared media type. Bytes declared as JSON or CBOR must be valid in that format."""
    if not isinstance(data, BYTES):
        raise InvalidRequest(
            "data_content_type is allowed only if data is bytes", pointer="/data_content_type"
        )
    content_type = check_media_type(declared)
    raw = bytes(data)
    if len(raw) > limits.event_bytes:
        raise BodyTooLarge(
            f"data has {len(raw)} bytes, but at most {limits.event_bytes} are allowed", pointer="/data"
        )
    if content_type is None:
        check_json(raw, limits, "/data")
    elif content_type == CBOR:
        decode_cbor(raw, limits, "/data")
    return raw, content_type


def check_media_type(declared: Any, pointer: str = "/data_content_type") -> str | None:
    """Check a media type, and return the form in which it is stored.

    JSON is stored as None, and CBOR is stored without its parameters. Other types are stored unchanged.
    """
    if type(declared) is str and declared == JSON:
        return None
    match = None
    if type(declared) is str and len(declared) <= _MEDIA_TYPE_LENGTH:
        match = _MEDIA_TYPE.fullmatch(declared)
    if match is None:
        raise InvalidRequest(f"{declared!r:.80} is not a media type such as image/png", pointer=pointer)
    essence = match[1].lower()
    if essence == JSON:
        return None
    return CBOR if essence == CBOR else declared
