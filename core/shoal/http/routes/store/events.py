"""Routes that read events of all streams: by position, by a query, or one event by its id."""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec
from aiohttp import web
from msgspec import Meta

from shoal.errors import Ambiguous, BodyTooLarge, InvalidRequest, NotFound
from shoal.http.formats import removals, responses, sse
from shoal.http.protocol import negotiation
from shoal.http.protocol.context import Call
from shoal.http.protocol.pacing import STREAMED_PAGE_BYTES
from shoal.http.protocol.params import (
    AcceptRemovals,
    PageLimit,
    Pattern,
    Position,
    ReadQuery,
    Since,
    Text,
    Texts,
    Until,
)
from shoal.http.protocol.routing import Body, Response, RouteTable
from shoal.model import event_json
from shoal.model.encoding.names import check_event_id
from shoal.model.reads.query import check_filter, check_query, scoped, without_board_readings
from shoal.model.stored_pages import STORED
from shoal.store.common.copying import COPYING
from shoal.types import Direction, EventFilter, Limits, Query, QueryItem

_READ_MEDIA: Final = (*negotiation.PLAIN, negotiation.SSE, STORED)


class EventsRead(ReadQuery, frozen=True, kw_only=True):
    """Returns events of all streams in the order of their positions, beginning after the position `after`.

    System streams (`$...`) are included only if `system` is true or `stream_pattern` begins with `$`.
    `board_readings=false` leaves out the readings that the board agent appends to the streams `board-*`.
    """

    after: Position | None = None
    limit: PageLimit | None = None
    direction: Direction = "forward"
    types: Texts | None = None
    tags: Texts | None = None
    tags_match: Literal["any", "all"] = "any"
    stream_pattern: Pattern | None = None
    system: bool = False
    board_readings: bool = True
    since: Since | None = None
    until: Until | None = None
    accept_removals: AcceptRemovals | None = None


class QueryRead(ReadQuery, frozen=True, kw_only=True):
    """The request body selects events by type and tags. These URL parameters work as in `GET /events`."""

    direction: Direction = "forward"
    stream_pattern: Pattern | None = None
    system: bool = False
    since: Since | None = None
    until: Until | None = None
    accept_removals: AcceptRemovals | None = None


class EventById(ReadQuery, frozen=True, kw_only=True):
    """Finds an event by its id. `stream` is needed only if several streams have an event with that id."""

    stream: Text | None = None


class Item(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Matches events that have one of `types` and all of `tags`. An empty list imposes no restriction."""

    types: list[Text] = []
    tags: list[Text] = []


class QueryItems(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Selects the events that match at least one of `items`."""

    items: Annotated[list[Item], Meta(min_length=1)]

    def as_query(self, limits: Limits, pointer: str) -> Query:
        """Convert the query to the store's type. Raises InvalidRequest."""
        query = Query(tuple(QueryItem(tuple(item.types), tuple(item.tags)) for item in self.items))
        check_query(query, limits, pointer)
        return query


class SentQuery(QueryItems, frozen=True, forbid_unknown_fields=True):
    """A query. The page begins after the position `after` and has at most `limit` events.

    Besides an item, an event must match `types`, `tags` and `tags_match`, which work as in `GET /events`.
    """

    after: Position | msgspec.UnsetType = msgspec.UNSET
    limit: PageLimit | None = None
    types: list[Text] = []
    tags: list[Text] = []
    tags_match: Literal["any", "all"] = "any"


# The handlers read with `consistency="local"`, because the server has already waited for the consistency that a
# `ReadQuery` asks for.
ROUTES: Final = RouteTable()


@ROUTES.add(
    "GET",
    "/events",
    "read",
    "Read events of all streams in order, or follow them live with `Accept: text/event-stream`",
    Response("A page of events", responses.AllEvents, _READ_MEDIA),
    headers=("Last-Event-ID", removals.HEADER),
)
async def read(call: Call, query: EventsRead) -> web.StreamResponse:
    """Respond with a page of events in the order of positions, or with a live tail."""
    resumed = await sse.last_event_id(call)
    requested = EventFilter(
        types=query.types or (),
        tags=query.tags or (),
        tags_match=query.tags_match,
        stream_pattern=query.stream_pattern,
        system=query.system,
        since=query.since,
        until=query.until,
    )
    selection = confined(call, requested)
    if not query.board_readings:
        selection = without_board_readings(selection)
    if call.media == negotiation.SSE:
        sse.check_live(query.direction, query.limit)
        after = (query.after or 0) if resumed is None else resumed
        return await sse.tail_all(call, selection, after, removals.watch(call, query.accept_removals))
    if COPYING.get() and query.direction == "forward":
        # On a slow link, a full page of an export would hide its progress, and hold memory until it is cut off.
        call.reads.page_bytes = STREAMED_PAGE_BYTES
    page = await call.store.streams.read_events(
        selection,
        query.after,
        call.page_limit(query.limit),
        query.direction,
        consistency="local",
        accept_removals=removals.of_page(call, query.accept_removals),
    )
    return call.respond_with_data(responses.all_page(page, call.media))


def confined(call: Call, selection: EventFilter) -> EventFilter:
    """Return `selection` restricted to the streams that the token grants. Raises Forbidden, InvalidRequest."""
    access = call.access
    pattern = access.confine(selection.stream_pattern)
    system = selection.system or access.names_system(pattern)
    selection = msgspec.structs.replace(selection, stream_pattern=pattern, system=system)
    _check(selection, call.context.limits)
    return scoped(selection, access.patterns)


def _check(selection: EventFilter, limits: Limits) -> None:
    """Like `check_filter`, but errors name query parameters instead of JSON pointers. Raises InvalidRequest."""
    try:
        check_filter(selection, limits)
    except InvalidRequest as error:
        raise InvalidRequest(
            error.detail.removeprefix("/"), pointer=error.pointer.removeprefix("/")
        ) from error


@ROUTES.add(
    "POST",
    "/query",
    "read",
    "Read the events that match a query",
    Response("A page of events", responses.AllEvents, (*negotiation.PLAIN, STORED)),
    Body(SentQuery),
    problems=(BodyTooLarge,),
    headers=(removals.HEADER,),
    interruptible=True,
)
async def query_events(call: Call, query: QueryRead) -> web.StreamResponse:
    """Respond with the events that a query selects, in the order of positions."""
    limits = call.context.limits
    sent = await call.decoded(SentQuery)
    requested = EventFilter(
        query=sent.as_query(limits, ""),
        types=tuple(sent.types),
        tags=tuple(sent.tags),
        tags_match=sent.tags_match,
        system=query.system,
        stream_pattern=query.stream_pattern,
        since=query.since,
        until=query.until,
    )
    selection = confined(call, requested)
    after = None if sent.after is msgspec.UNSET else sent.after
    if after and query.direction == "forward":
        await call.store.require_reached(after, "/after")
    page = await call.store.streams.read_events(
        selection,
        after,
        call.page_limit(sent.limit),
        query.direction,
        consistency="local",
        accept_removals=removals.of_page(call, query.accept_removals),
    )
    body = responses.all_page(page, call.media)
    return call.respond_with_data(msgspec.structs.replace(body, removed_through=page.removed_through or 0))


@ROUTES.add(
    "GET",
    "/events/{event_id}",
    "read",
    "Find an event by its id",
    Response("The event", event_json.RecordedEvent),
    problems=(NotFound, Ambiguous),
)
async def find(call: Call, query: EventById) -> web.StreamResponse:
    """Respond with the event that has the given id."""
    event_id = call.ids["event_id"]
    check_event_id(event_id, call.context.limits)
    call.check_stream(query.stream)
    event = await call.store.streams.find_event(
        event_id, query.stream, consistency="local", patterns=call.access.patterns
    )
    return call.respond_with_data(event_json.event(event, call.media))
