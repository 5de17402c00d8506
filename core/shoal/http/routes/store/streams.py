"""Routes that read, list, aggregate and delete streams."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Annotated, Any, Final, Literal
from urllib.parse import quote

import msgspec
from aiohttp import web
from msgspec import Meta

from shoal.base.timeouts import DELETE_WAIT_MS
from shoal.errors import (
    BeginningRemoved,
    EventsLost,
    EventsNeeded,
    NotFound,
    StreamNotFound,
    StreamTombstoned,
    WrongExpectedVersion,
)
from shoal.http.formats import ndjson, removals, responses, sse
from shoal.http.protocol import bodies, negotiation, preconditions
from shoal.http.protocol.context import Call
from shoal.http.protocol.params import (
    AcceptRemovals,
    ExpectedVersion,
    PageLimit,
    Pattern,
    ReadQuery,
    Since,
    Text,
    Time,
    Until,
    Version,
)
from shoal.http.protocol.routing import Response, RouteTable
from shoal.http.routes.store.scavenging import HIDDEN
from shoal.http.routes.store.subscriptions import own_names
from shoal.model import event_json
from shoal.model.stored_pages import STORED
from shoal.types import CBOR, JSON, MAX_VERSION, Direction, EventFilter, StreamInfo, StreamPage, StreamsPage

_READ_MEDIA: Final = (*negotiation.PLAIN, negotiation.NDJSON, negotiation.SSE, STORED)
_MISSING: Final = (StreamNotFound, StreamTombstoned)
_CONDITIONS: Final = (preconditions.MATCH, preconditions.NONE_MATCH)
_NOT_MODIFIED: Final = Response(
    "The stream is still at a version listed in `If-None-Match`", headers=("ETag",)
)


class StreamRead(ReadQuery, frozen=True, kw_only=True):
    """Returns a page of the stream's events, beginning at the version `from`.

    Without `from`, the page begins at the first event, or at the last event if `direction` is `backward`.
    """

    from_: Version | None = msgspec.field(name="from", default=None)
    limit: PageLimit | None = None
    direction: Direction = "forward"
    since: Since | None = None
    until: Until | None = None
    accept_removals: AcceptRemovals | None = None


class VersionAt(ReadQuery, frozen=True, kw_only=True):
    """Finds the version that the stream had at the time `at`.

    If the event of that version may have been removed, the node refuses the request, or with `allow_removed` gives -1.
    """

    at: Time
    allow_removed: bool = False


class StreamListing(ReadQuery, frozen=True, kw_only=True):
    """Returns streams in the order of their ids, beginning after the id `after`.

    System streams, whose ids begin with `$`, are included only with `system`, or if `prefix` or `pattern`
    begins with `$`.
    """

    prefix: Text | None = None
    pattern: Pattern | None = None
    after: Text | None = None
    limit: PageLimit | None = None
    system: bool = False


class Deletion(msgspec.Struct, frozen=True, kw_only=True):
    """Deletes all events of the stream. A later append recreates the stream and continues its version numbers.

    With `hard`, the stream is deleted permanently and can never be appended to. Without `hard` or `force`, the delete
    waits for the subscriptions and outputs that still need the events, and is refused if they do not get them in time.

    The expected version can also be given in a header. A parameter that is missing is taken from a JSON or CBOR body.
    """

    hard: bool = False
    expected_version: ExpectedVersion | None = None
    force: Annotated[
        bool, Meta(description="Lets subscriptions and outputs lose the events, and does not wait.")
    ] = False
    wait_ms: Annotated[
        int, Meta(ge=0, le=DELETE_WAIT_MS, description="How long to wait for subscriptions and outputs.")
    ] = DELETE_WAIT_MS
    handler_of: (
        Annotated[
            Text, Meta(description="The subscription whose consumer sends this, and is not waited for.")
        ]
        | None
    ) = None


class Folding(ReadQuery, frozen=True, kw_only=True):
    """Folds the stream's events into one state. `at` is the last version to include.

    Events are folded oldest first, or newest first with `fold=right`. With `finalize`, tagged values such as `{"$sum":
    5}` become plain values. Sums are exact by default, and use doubles with `exact=false`.
    """

    finalize: bool = True
    fold: Literal["left", "right"] = "left"
    at: Version | None = None
    until: Until | None = None
    exact: bool = True


class StoreCounts(msgspec.Struct, frozen=True):
    """The numbers of streams and events that can be read, without system streams and deleted or removed events."""

    streams: int
    events: int


# The handlers read with `consistency="local"`, because the server has already waited for the consistency that a
# `ReadQuery` asks for.
ROUTES: Final = RouteTable()


@ROUTES.add(
    "GET",
    "/streams/{stream_id}",
    "read",
    "Read a stream, or follow it live with `Accept: text/event-stream`",
    {
        200: Response("A page of the stream", responses.StreamEvents, _READ_MEDIA, ("ETag", "Link")),
        304: _NOT_MODIFIED,
    },
    problems=_MISSING,
    headers=(*_CONDITIONS, "Last-Event-ID", removals.HEADER),
)
async def read(call: Call, query: StreamRead) -> web.StreamResponse:
    """Respond with one page, an NDJSON stream or live server-sent events, depending on `Accept`."""
    resumed = await sse.last_event_id(call)
    since, until = query.since, query.until
    if call.media == negotiation.SSE:
        sse.check_live(query.direction, query.limit)
        preconditions.refuse_unsupported(call.request, ())  # a live response has no ETag
        # If the stream was deleted permanently, fail now, before the HTTP status is sent. A missing stream is not an
        # error, because the client may be waiting for its first event.
        # Reading from MAX_VERSION loads no events, but still checks for deletion.
        with suppress(StreamNotFound):
            await call.store.streams.read_page(call.stream_id, MAX_VERSION, 1, consistency="local")
        selection = EventFilter(system=True, since=since, until=until)
        gaps = removals.watch(call, query.accept_removals)
        return await sse.tail_stream(call, selection, query.from_ or 0, resumed, gaps)
    if (same := await _not_modified(call)) is not None:
        return same
    limit = call.page_limit(query.limit)
    if call.media == negotiation.NDJSON:
        return await ndjson.read(call, query.from_, limit, query.direction, since, until)
    page = await page_for(call, query)
    headers = preconditions.page_headers(page.version)
    if page.next is not None:
        kept = {
            "from": page.next,
            "limit": limit,
            "direction": query.direction,
            "since": since,
            "until": until,
        }
        headers["Link"] = _next_link(call, kept)
    return call.respond_with_data(responses.stream_page(page, call.media), headers=headers)


async def page_for(call: Call, query: StreamRead) -> StreamPage:
    """Read the page that a request or a read on a channel asks for."""
    limit = call.page_limit(query.limit)
    return await call.store.streams.read_page(
        call.stream_id,
        query.from_,
        limit,
        query.direction,
        since=query.since,
        until=query.until,
        consistency="local",
    )


async def _not_modified(call: Call) -> web.Response | None:
    """Return a 304 response if the client is up to date, else None. Raises WrongExpectedVersion, InvalidRequest."""
    if not preconditions.given(call.request):
        return None
    version = await call.store.streams.get_version(call.stream_id, consistency="local")
    if version < 0 or not preconditions.client_has_version(call, version):
        return None
    return web.Response(status=304, headers=_head_of(call, version))


def _head_of(call: Call, version: int) -> dict[str, str]:
    return (
        call.context.response_headers(call.store) | preconditions.page_headers(version) | {"Vary": "Accept"}
    )


@ROUTES.add(
    "GET",
    "/streams/{stream_id}/{version}",
    "read",
    "Read one event of a stream",
    Response("The event", event_json.RecordedEvent),
    problems=(*_MISSING, NotFound),
)
async def read_event(call: Call, query: ReadQuery) -> web.StreamResponse:
    """One event by its version."""
    event = await call.store.streams.read_event(call.stream_id, call.version, consistency="local")
    return call.respond_with_data(event_json.event(event, call.media))


@ROUTES.add(
    "GET",
    "/streams/{stream_id}/version_at",
    "read",
    "Find the version that a stream had at a given time",
    Response("The version, or -1 if the stream had no events at that time", responses.Versioned),
    problems=(*_MISSING, BeginningRemoved),
)
async def version_at(call: Call, query: VersionAt) -> web.StreamResponse:
    """The version that the stream had at a given time."""
    version = await call.store.streams.version_at(
        call.stream_id, query.at, consistency="local", allow_removed=query.allow_removed
    )
    return call.respond_with_data(responses.Versioned(version))


@ROUTES.add(
    "HEAD",
    "/streams/{stream_id}",
    "read",
    "Get the version of a stream in the `ETag` header",
    {200: Response("The stream exists", headers=("ETag",)), 304: _NOT_MODIFIED},
    problems=_MISSING,
    headers=_CONDITIONS,
)
async def head(call: Call, query: ReadQuery) -> web.StreamResponse:
    """Respond with the version of the stream as its ETag."""
    if (same := await _not_modified(call)) is not None:
        return same
    version = await call.store.streams.get_version(call.stream_id, consistency="local")
    if version < 0:
        # The stream has no events. Read it only to raise the right error: StreamNotFound or StreamTombstoned.
        await call.store.streams.read_page(call.stream_id, None, 1, consistency="local")
    return web.Response(headers=_head_of(call, version))


@ROUTES.add(
    "GET",
    "/streams",
    "read",
    "List streams",
    Response("A page of streams", responses.StreamList, headers=("Link",)),
)
async def listing(call: Call, query: StreamListing) -> web.StreamResponse:
    """Respond with a page of stream ids and their versions."""
    limit = call.page_limit(query.limit)
    page = await _own_streams(call, query, limit)
    headers = {}
    if page.next is not None:
        kept: dict[str, Any] = {
            "prefix": query.prefix,
            "pattern": query.pattern,
            "limit": limit,
            "after": page.next,
        }
        kept |= {"system": "true"} if query.system else {}
        headers["Link"] = _next_link(call, kept)
    streams = [responses.StreamHead(info.stream_id, info.version, info.has_roll_ups) for info in page.streams]
    return call.respond_with_data(responses.StreamList(streams, page.next), headers=headers)


@ROUTES.add(
    "GET",
    "/counts",
    "read",
    "Count streams and events",
    Response("The numbers", StoreCounts),
    all_streams=True,
)
async def counts(call: Call, query: ReadQuery) -> web.StreamResponse:
    """Respond with the numbers of streams and events. The cost depends only on the number of streams."""
    return call.respond(StoreCounts(*await call.store.streams.count_readable()))


async def _own_streams(call: Call, query: StreamListing, limit: int) -> StreamsPage:
    """Return a page of the streams that the token may read, merging one listing per token pattern if necessary."""
    pattern = _listed(call, query)
    prefix = query.prefix or ""
    system = query.system or prefix.startswith("$") or call.access.names_system(pattern)
    read = partial(call.store.streams.list_page, prefix, after=query.after, count=limit, system=system)
    if pattern is not None or not call.access.patterns:
        return await read(pattern, consistency="local")
    found: list[StreamInfo] = []
    for own in call.access.patterns:
        page = await read(own, consistency="local")
        by_id = {info.stream_id: info for info in (*found, *page.streams)}
        found = [by_id[stream_id] for stream_id in sorted(by_id)[:limit]]
    return StreamsPage(found, found[-1].stream_id if len(found) == limit else None)


def _listed(call: Call, query: StreamListing) -> str | None:
    """Return a pattern that limits a stream listing to the streams that the token may read.

    Returns None if the listing needs no limit, or if no single pattern can express the limit. Raises Forbidden.
    """
    # `covering` is a pattern of the token that includes the whole prefix. `confine` checks the client's pattern, or
    # without one returns the token's pattern that includes all its others.
    covering = call.access.covering(query.prefix) if query.pattern is None and query.prefix else None
    return covering or call.access.confine(query.pattern, "pattern")


@ROUTES.add(
    "DELETE",
    "/streams/{stream_id}",
    "admin",
    "Delete a stream",
    Response("The stream is deleted, or did not exist"),
    problems=(WrongExpectedVersion, StreamTombstoned, EventsNeeded),
    headers=_CONDITIONS,
)
async def delete(call: Call, query: Deletion) -> web.StreamResponse:
    """Delete the stream. Also succeeds if it does not exist."""
    raw = await call.body()
    # A follower forwards the request, because only the leader knows what consumers have leased. The leader gets None.
    if (response := await call.remove_at_leader(raw)) is not None:
        return response
    query = await _with_body(call, query, raw)
    expected = preconditions.single_expected_version(
        query.expected_version, preconditions.expected_by_header(call)
    )
    try:
        await call.store.streams.delete_within(
            query.wait_ms,
            call.stream_id,
            expected,
            hard=query.hard,
            force=query.force,
            handler_of=query.handler_of,
        )
    except EventsNeeded as refusal:
        raise await _without_other_names(call, refusal) from None
    return web.Response(status=204)


async def _without_other_names(call: Call, refusal: EventsNeeded) -> EventsNeeded:
    """Return the refusal without the subscriptions and outputs that the token may not use."""
    if not call.access.patterns:
        return refusal
    known = await own_names(call)
    own = [name for name in refusal.subscriptions if name in known]
    if own == refusal.subscriptions and not refusal.outputs:
        return refusal
    return EventsNeeded(
        f"stream {refusal.stream_id!r} was not deleted, because its events are still needed by "
        f"{', '.join([*map(repr, own), HIDDEN])}. Delete it again later, or force the delete to lose them",
        stream_id=refusal.stream_id,
        subscriptions=[*own, HIDDEN],
    )


async def _with_body(call: Call, query: Deletion, raw: bytes) -> Deletion:
    """Take the parameters that the URL and the headers leave open from the body. Raises InvalidRequest."""
    given = {*call.request.query, *(["expected_version"] if preconditions.given(call.request) else [])}
    # Clients send all kinds of bodies with a DELETE, so one is parsed only if it contains a missing parameter's name.
    names = [name for name in Deletion.__struct_fields__ if name not in given and name.encode() in raw]
    if not names:
        return query
    media = CBOR if call.request.content_type == CBOR else JSON  # `curl -d` declares JSON as a form
    sent = await call.context.bodies.parse(bodies.decode, raw, media, dict[str, Any], call.context.limits)
    taken = {name: sent[name] for name in names if sent.get(name) is not None}
    return bodies.convert(msgspec.structs.asdict(query) | taken, Deletion)


@ROUTES.add(
    "GET",
    "/streams/{stream_id}/aggregate",
    "read",
    "Aggregate a stream, starting from its latest snapshot",
    Response("The state", responses.Folded),
    problems=(*_MISSING, BeginningRemoved, EventsLost),
)
async def aggregate(call: Call, query: Folding) -> web.StreamResponse:
    """Respond with the state that results from folding the stream's events."""
    result = await call.store.aggregate(
        call.stream_id,
        finalize=query.finalize,
        fold=query.fold,
        at=query.at,
        until=query.until,
        consistency="local",
        exact=query.exact,
    )
    return call.respond_with_data(responses.folded(result))


def _next_link(call: Call, kept: Mapping[str, Any]) -> str:
    query = "&".join(
        f"{name}={quote(str(value), safe='')}" for name, value in kept.items() if value is not None
    )
    return f'<{call.request.raw_path.partition("?")[0]}?{query}>; rel="next"'
