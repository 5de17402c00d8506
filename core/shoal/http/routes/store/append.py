"""Routes that append events to one stream, or to several at once.

This is the server's hottest path. `validate_json` validates the body in one pass. A typed decoder then extracts each
payload as raw bytes, and the journal stores those bytes unchanged.
"""

from __future__ import annotations

import binascii
from base64 import b64decode
from collections.abc import Awaitable, Sequence
from typing import Annotated, Any, Final, Generic, NoReturn, TypeVar

import msgspec
from aiohttp import web
from msgspec import UNSET, Meta, Raw, UnsetType

from shoal.base.ids import EventIds
from shoal.errors import (
    BodyTooLarge,
    ConditionFailed,
    EventDeleted,
    EventIdReused,
    InvalidRequest,
    StreamTombstoned,
    WrongExpectedVersion,
)
from shoal.http.formats import responses
from shoal.http.protocol import bodies, direct_response, long_lists, negotiation, params, preconditions
from shoal.http.protocol.auth import Access
from shoal.http.protocol.bodies import LARGE_BYTES
from shoal.http.protocol.context import HISTORY, Call, Context
from shoal.http.protocol.direct_response import Reply
from shoal.http.protocol.params import ExpectedVersion, Position, ReuseIds, SkipKnown, Text
from shoal.http.protocol.routing import Body, Response, RouteTable
from shoal.http.routes.store.events import QueryItems
from shoal.model.encoding.names import check_writable_stream_id
from shoal.model.encoding.strict_json import validate_json
from shoal.model.machine.commands import ProposedEvent, Write
from shoal.model.machine.payload import check_media_type, prepare, propose, refuse_repeated_ids
from shoal.store.common.checks import check_event_count, check_writes
from shoal.store.local import LocalStore
from shoal.types import (
    ANY_VERSION,
    CBOR,
    JSON,
    AppendedMany,
    Condition,
    Limits,
    NewEvent,
)

E = TypeVar("E")
"""The type of an event in a request: SentEvent in JSON, SentValue in CBOR."""

_ARRAY_DEPTH: Final = 2
"""How many JSON arrays and objects enclose an event's payload in a request body of the form `[event]`.

The form `{"events": [...]}` adds one level. The body of a multi-stream append adds three.
"""

_RIGHT_BODY: Final = (
    f'Send a list of events as {JSON}, such as [{{"event_type": "reading", "data": {{"temperature": 21.5}}}}]'
)
_CONFLICTS: Final = (WrongExpectedVersion, EventIdReused, EventDeleted, StreamTombstoned, BodyTooLarge)

_Payload = Annotated[Raw, Meta(description="Any JSON value. Send either this or `data_base64`.")]
SentTime = Annotated[
    int | str,
    Meta(
        description="When the event happened, if that was earlier than now: RFC 3339 with a time zone, or microseconds "
        "since 1970. A number that looks like seconds or milliseconds is refused.",
        examples=["2026-12-12T18:00:00+01:00"],
    ),
]
_Tags = Annotated[list[Text], Meta(description="Labels by which events can be found. Their order is kept.")]


class SentEvent(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """An event to append. Without `event_id`, the store assigns a UUIDv7.

    Data that is not JSON is sent as `data_base64`, with its media type in `data_content_type`.
    """

    event_type: Text
    data: _Payload | UnsetType = UNSET
    metadata: bodies.SentObject | UnsetType = UNSET
    tags: _Tags | None = None
    event_id: Text | None = None
    data_base64: str | None = None
    data_content_type: Text | None = None
    occurred_at: SentTime | None = None


class SentValue(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """An event to append, in CBOR, where `data` may contain byte strings."""

    event_type: Text
    data: Any = UNSET
    metadata: dict[str, Any] | None = None
    tags: _Tags | None = None
    event_id: Text | None = None
    data_base64: str | None = None
    data_content_type: Text | None = None
    occurred_at: SentTime | None = None


class SentEvents(msgspec.Struct, Generic[E], frozen=True, forbid_unknown_fields=True):
    """Events to append to a stream. The append succeeds only if the stream is at `expected_version`."""

    events: list[E]
    expected_version: ExpectedVersion | UnsetType = UNSET
    reuse_ids: ReuseIds | None = None
    skip_known: SkipKnown | None = None


class SentCondition(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Refuses the append if an event that matches the query was stored after the position `after`."""

    query: QueryItems
    after: Position = 0


class SentWrite(msgspec.Struct, Generic[E], frozen=True, forbid_unknown_fields=True):
    """One stream's part of a multi-stream append. The stream must be at `expected_version`."""

    stream_id: Text
    events: list[E]
    expected_version: ExpectedVersion = ANY_VERSION
    reuse_ids: ReuseIds | None = None


class SentWrites(msgspec.Struct, Generic[E], frozen=True, forbid_unknown_fields=True):
    """Events for several streams. Either all of them are stored, or none."""

    writes: Annotated[list[SentWrite[E]], Meta(min_length=1)]
    condition: SentCondition | None = None
    skip_known: SkipKnown | None = None


class AppendQuery(msgspec.Struct, frozen=True):
    """Appends the events in the request body to the stream, which is created if it does not exist.

    The expected version can be given in the query, the body or a header, but only in one of them.
    """

    expected_version: ExpectedVersion | None = None
    reuse_ids: ReuseIds | None = None
    skip_known: SkipKnown | None = None


class AppendManyQuery(msgspec.Struct, frozen=True):
    """Appends events to several streams at once. `skip_known` can be given in the query or in the body."""

    skip_known: SkipKnown | None = None


_decode_list = msgspec.json.Decoder(list[SentEvent]).decode
_decode_object = msgspec.json.Decoder(SentEvents[SentEvent]).decode
_encode = msgspec.json.Encoder().encode
_Outcome = tuple[int, dict[str, str], responses.Appended]
"""The status, headers and body of the response to an append."""
_Sent = Sequence[SentEvent | SentValue]
_Writes = SentWrites[SentEvent] | SentWrites[SentValue]


ROUTES: Final = RouteTable()


@ROUTES.add(
    "POST",
    "/streams/{stream_id}",
    "append",
    "Append events to a stream",
    {
        201: Response("The events are stored durably", responses.Appended, headers=("ETag", "Location")),
        200: Response(
            "Nothing new was stored: the events were already stored, or the request had none",
            responses.Appended,
            headers=("ETag",),
        ),
    },
    Body(list[SentEvent] | SentEvents[SentEvent]),
    problems=_CONFLICTS,
    headers=(preconditions.MATCH, preconditions.NONE_MATCH),
)
async def append(call: Call, query: AppendQuery) -> web.StreamResponse:
    """Append the events in the request body atomically."""
    context = call.context
    stream_id = call.stream_id
    raw = await call.body()
    content_type = call.request.headers.get("Content-Type")
    # A large body is parsed in a thread, which needs its own id generator, because the shared one is not thread-safe.
    ids = context.event_ids(in_thread=len(raw) > LARGE_BYTES)
    events, body = await context.bodies.parse(_events, raw, content_type, context.limits, ids)
    # Free the body's memory before waiting for the commit.
    del raw
    store = call.store
    path = call.request.raw_path.partition("?")[0]
    appending = _submit(store, stream_id, query, events, body, preconditions.expected_by_header(call), path)
    status, headers, result = await appending
    if call.media != JSON:
        return call.respond(result, status=status, headers=headers | {"Content-Type": call.media})
    return Reply(status, _encode(result), headers)


async def append_json(
    context: Context,
    store: LocalStore,
    stream_id: str,
    query: AppendQuery,
    path: str,
    echo: dict[str, str],
    raw: bytes,
) -> bytes:
    """A fast version of `append` for a small JSON body, which returns the encoded HTTP response.

    It does not handle precondition headers.
    """
    events, body = _events(raw, JSON, context.limits, context.ids)
    status, headers, result = await _submit(store, stream_id, query, events, body, None, path)
    context.requests[status] += 1
    # `echo` has the header that repeats the request's id, if the client has sent one.
    return direct_response.encode(status, headers | echo, _encode(result))


def _submit(
    store: LocalStore,
    stream_id: str,
    query: AppendQuery,
    events: list[ProposedEvent],
    body: SentEvents[Any],
    expected_by_header: int | None,
    path: str,
) -> Awaitable[_Outcome]:
    """Combine the options of the query, the body and the headers, and submit the append. Raises InvalidRequest."""
    expected = preconditions.single_expected_version(
        query.expected_version, body.expected_version, expected_by_header
    )
    # The store takes one value for each write, and this append has only one.
    reuse_ids = (_given_once("reuse_ids", query.reuse_ids, body.reuse_ids),)
    skip_known = bool(_given_once("skip_known", query.skip_known, body.skip_known))
    write = Write(stream_id, expected, events)
    appending = store.streams.append_proposed([write], reuse_ids=reuse_ids, skip_known=skip_known)
    return _outcome(appending, store, write, path, skip_known=skip_known)


async def _outcome(
    appending: Awaitable[AppendedMany], store: LocalStore, write: Write, path: str, *, skip_known: bool
) -> _Outcome:
    appended = (await appending).results[0]
    # As a number, the result is the stream's version after the append.
    version = int(appended)
    first = appended.first_version
    duplicate = appended.duplicate
    skipped = appended.skipped if skip_known else UNSET
    result = responses.Appended(write.stream_id, first, version, appended.position, duplicate, skipped)
    headers = {"ETag": f'"{version}"', "Content-Type": JSON, HISTORY: store.history, "Vary": "Accept"}
    if duplicate or not write.events:
        return 200, headers, result
    headers["Location"] = f"{path}/{first}"
    return 201, headers, result


@ROUTES.add(
    "POST",
    "/append",
    "append",
    "Append events to several streams at once",
    {
        201: Response("The events are stored durably", responses.AppendedToMany),
        200: Response(
            "Nothing new was stored: the events were already stored, or the request had none",
            responses.AppendedToMany,
        ),
    },
    Body(SentWrites[SentEvent]),
    problems=(*_CONFLICTS, ConditionFailed),
)
async def append_many(call: Call, query: AppendManyQuery) -> web.StreamResponse:
    """Append to several streams if the condition holds. Either all events are stored, or none."""
    context = call.context
    access = call.access
    raw = await call.body()
    content_type = call.request.headers.get("Content-Type")
    ids = context.event_ids(in_thread=len(raw) > LARGE_BYTES)
    parsed = await context.bodies.parse(_writes, raw, content_type, context.limits, ids, access)
    del raw
    writes, condition, reuse_ids, skip_in_body = parsed
    skip_known = bool(_given_once("skip_known", query.skip_known, skip_in_body))
    many = await call.store.streams.append_proposed(writes, condition, reuse_ids, skip_known=skip_known)
    results = [
        responses.AppendedToStream(
            each.stream_id,
            each.first_version,
            int(each),
            *((each.position, each.skipped) if skip_known else ()),
        )
        for each in many.results
    ]
    new = not many.duplicate and any(write.events for write in writes)
    skipped = many.skipped if skip_known else UNSET
    return call.respond(
        responses.AppendedToMany(many.position, results, many.duplicate, skipped), status=201 if new else 200
    )


def _events(
    raw: bytes, content_type: str | None, limits: Limits, ids: EventIds
) -> tuple[list[ProposedEvent], SentEvents[Any]]:
    """Decode and validate an append's body. Return its events, and its options without the events as sent."""
    try:
        sent, pointer = _read_events(raw, content_type, limits)
    except InvalidRequest as error:
        # Add an example to the error, unless the body already looks like a list of events or an object with `events`.
        if b"event_type" in raw and (b'"events"' in raw or not raw.lstrip().startswith(b"{")):
            raise
        raise type(error)(f"{error.detail}. {_RIGHT_BODY}", **error.facts) from error
    events = propose_all(sent.events, limits, ids, pointer)
    sent.events.clear()  # they refer to `raw`, which could otherwise not be freed
    return events, sent


def _writes(
    raw: bytes, content_type: str | None, limits: Limits, ids: EventIds, access: Access
) -> tuple[list[Write], Condition | None, list[int | None], bool | None]:
    """Validate a multi-stream append. Return its writes, condition, `reuse_ids` and `skip_known`. Raises Forbidden."""
    sent = _read_writes(raw, content_type, limits)
    _check_writes(sent, limits, access)
    writes = [_write(write, limits, ids, f"/writes/{index}") for index, write in enumerate(_parts(sent))]
    reuse_ids = [write.reuse_ids for write in _parts(sent)]
    if sent.condition is None:
        return writes, None, reuse_ids, sent.skip_known
    # A condition tests the events of all streams, so its result would reveal some that a limited token may not see.
    access.check_unlimited("a condition")
    query = sent.condition.query.as_query(limits, "/condition/query")
    return writes, Condition(query, sent.condition.after), reuse_ids, sent.skip_known


def _read_events(raw: bytes, content_type: str | None, limits: Limits) -> tuple[SentEvents[Any], str]:
    """Decode a body that is either an object or a bare list of events. Also return the JSON pointer to the events."""
    if negotiation.body_type(content_type) == CBOR:
        value = bodies.cbor_events(raw, bodies.deeper(limits, _ARRAY_DEPTH + 1))
        if isinstance(value, list):
            return SentEvents(bodies.convert(value, list[SentValue])), ""
        return bodies.convert(value, SentEvents[SentValue]), "/events"
    is_list = raw.lstrip(b" \t\r\n")[:1] == b"["
    long_lists.check_events(raw, limits)
    validate_json(raw, bodies.deeper(limits, _ARRAY_DEPTH if is_list else _ARRAY_DEPTH + 1))
    try:
        if is_list:
            return SentEvents(_decode_list(raw)), ""
        return _decode_object(raw), "/events"
    except msgspec.ValidationError as error:
        raise params.invalid(error) from error


def _read_writes(raw: bytes, content_type: str | None, limits: Limits) -> _Writes:
    deeper = bodies.deeper(limits, _ARRAY_DEPTH + 3)
    if negotiation.body_type(content_type) == CBOR:
        return bodies.convert(bodies.cbor_events(raw, deeper), SentWrites[SentValue])
    return bodies.decode_events(raw, SentWrites[SentEvent], deeper)


def _parts(sent: _Writes) -> Sequence[SentWrite[SentEvent] | SentWrite[SentValue]]:
    """Return the writes under one type, so that the type checker can follow a loop over either kind."""
    return sent.writes


def _write(
    sent: SentWrite[SentEvent] | SentWrite[SentValue], limits: Limits, ids: EventIds, pointer: str
) -> Write:
    expected = preconditions.check_expected_version(sent.expected_version, f"{pointer}/expected_version")
    return Write(sent.stream_id, expected, propose_all(sent.events, limits, ids, f"{pointer}/events"))


def _check_writes(sent: _Writes, limits: Limits, access: Access) -> None:
    parts = _parts(sent)
    check_writes([write.stream_id for write in parts], sum(len(write.events) for write in parts), limits)
    for index, write in enumerate(parts):
        check_writable_stream_id(write.stream_id, limits, f"/writes/{index}/stream_id")
        access.check(write.stream_id)


def propose_all(sent: _Sent, limits: Limits, ids: EventIds, pointer: str) -> list[ProposedEvent]:
    """Validate and return the events. An error's JSON pointer is prefixed with `pointer` and the event's index."""
    check_event_count(len(sent), limits, pointer)
    proposed: list[ProposedEvent] = []
    try:
        for event, new_id in zip(sent, ids.take(len(sent)), strict=True):
            proposed.append(_propose(event, new_id, limits))
    except InvalidRequest as error:
        # The number of accepted events is the index of the one that failed.
        raise type(error)(error.detail, pointer=f"{pointer}/{len(proposed)}{error.pointer}") from error
    if len(proposed) > 1:
        refuse_repeated_ids(proposed, pointer)
    return proposed


def _propose(sent: SentEvent | SentValue, new_id: bytes, limits: Limits) -> ProposedEvent:
    if isinstance(sent, SentValue) or sent.data_base64 is not None or sent.data_content_type is not None:
        return prepare(_new_event(sent), limits, new_id)
    if sent.data is UNSET:
        _refuse_data("an event needs either `data` or `data_base64`")
    metadata = None if sent.metadata is UNSET else bodies.sent_metadata(sent.metadata)
    # Each None is the content type of the payload before it, and means JSON.
    return propose(
        sent.event_type,
        bytes(sent.data),
        None,
        metadata,
        None,
        sent.tags,
        sent.event_id,
        new_id,
        limits,
        sent.occurred_at,
    )


def _new_event(sent: SentEvent | SentValue) -> NewEvent:
    """Convert an event on the slow path, used for binary payloads and CBOR. JSON values keep their original bytes."""
    data = sent.data
    metadata = sent.metadata
    declared = sent.data_content_type
    if isinstance(metadata, Raw):
        raw = bodies.sent_metadata(metadata)
        metadata = None if raw is None else Raw(raw)
    if sent.data_base64 is not None:
        if data is not UNSET:
            _refuse_data("an event may have `data` or `data_base64`, not both")
        data = from_base64(sent.data_base64)
    elif data is UNSET:
        _refuse_data("an event needs either `data` or `data_base64`")
    elif declared is not None and not isinstance(data, bytes) and check_media_type(declared) is None:
        # The declared type is JSON, which is what a value without a type is stored as.
        declared = None
    metadata = None if metadata is UNSET else metadata
    return NewEvent(sent.event_type, data, metadata, sent.tags, sent.event_id, declared, sent.occurred_at)


def _refuse_data(detail: str) -> NoReturn:
    raise InvalidRequest(detail, pointer="/data")


def from_base64(text: str) -> bytes:
    """Decode a binary payload. Raises InvalidRequest."""
    try:
        return b64decode(text, validate=True)
    except (binascii.Error, ValueError) as error:
        raise InvalidRequest(f"data_base64 is not base64: {error}", pointer="/data_base64") from error


def _given_once(name: str, in_query: int | None, in_body: int | None) -> int | None:
    if in_query is not None and in_body is not None:
        raise InvalidRequest(f"{name} is given twice: in the query and the body", pointer=name)
    return in_body if in_query is None else in_query
