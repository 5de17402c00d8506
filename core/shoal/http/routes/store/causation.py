"""Routes that follow the causation ids and correlation ids in the metadata of events."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Annotated, Final, Literal

import msgspec
from aiohttp import web
from msgspec import Meta

from shoal.errors import Ambiguous, NotFound
from shoal.http.protocol import negotiation
from shoal.http.protocol.context import Call
from shoal.http.protocol.params import Position, ReadQuery, Text
from shoal.http.protocol.routing import Response, RouteTable
from shoal.model import event_json
from shoal.store.common.causation_diagrams import to_dot, to_mermaid
from shoal.store.common.causation_walk import MAX_EVENTS, Edge, TracedEvent
from shoal.types import MAX_VERSION

if TYPE_CHECKING:
    from shoal.store.streams.causation import LocalCausation, Page

_GRAPH_MEDIA: Final = (*negotiation.PLAIN, negotiation.TEXT, "text/vnd.graphviz", "text/vnd.mermaid")
_PROBLEMS: Final = (NotFound, Ambiguous)

TraceLimit = Annotated[
    int, Meta(ge=1, le=MAX_VERSION, description=f"The most events, which is capped at {MAX_EVENTS}.")
]


class CauseRead(ReadQuery, frozen=True, kw_only=True):
    """Returns the event that caused the given event: the one whose id is the given event's `causation_id`.

    `stream` is needed if events in several streams have the given id. In a 404 response, `reason` is `no-cause` if the
    event has no causation id, and `missing-cause` if no event has that id.
    """

    stream: Text | None = None


class CorrelationRead(ReadQuery, frozen=True, kw_only=True):
    """Returns the events with this `correlation_id` in the order of their positions, after the position `after`."""

    after: Position = 0
    limit: TraceLimit = MAX_EVENTS


class EffectsRead(CorrelationRead, frozen=True, kw_only=True):
    """Returns the events that the given event caused directly.

    `stream` is needed if the event id occurs in several streams.
    """

    stream: Text | None = None


class ChainRead(CauseRead, frozen=True, kw_only=True):
    """Returns the chain of causes that leads to the given event, starting at the root cause.

    `stream` is needed if the event id occurs in several streams.
    """

    limit: TraceLimit = MAX_EVENTS


class GraphRead(ChainRead, frozen=True, kw_only=True):
    """Returns the event's root cause, and every event that the root caused directly or indirectly.

    The formats `dot` and `mermaid` return text. If no event has the given id, it is treated as a correlation id, and
    the graph contains the events with that correlation id.
    """

    format: Literal["json", "dot", "mermaid"] = "json"


class EventInTrace(event_json.RecordedEvent, frozen=True):
    """A stored event. `ambiguous` is true if it was chosen as a cause from several events that have the same id."""

    ambiguous: bool = False


class RelatedEvents(msgspec.Struct, frozen=True):
    """A page of events.

    If `truncated` is true, pass `next` as `after` to get the next page. Otherwise `next` is null.
    """

    events: list[event_json.RecordedEvent]
    next: int | None
    truncated: bool


class _Outcome(msgspec.Struct, frozen=True, kw_only=True):
    cycle: bool
    truncated: bool
    missing_cause: str | None


class CausationChain(_Outcome, frozen=True):
    """The chain of events that leads from a root cause to the requested event.

    `cycle` means that the first event's cause is already in the chain. `truncated` means that the chain reached a size
    limit. `missing_cause` is set to the first event's causation id if no readable event has that id.
    """

    events: list[EventInTrace]


class CausationGraph(_Outcome, frozen=True):
    """A causation graph: events, edges from each cause to its effects, and the id of the root event.

    The other fields mean the same as in a causation chain.
    """

    nodes: list[EventInTrace]
    edges: list[Edge]
    root: str


_PAGE: Final = Response("A page of events", RelatedEvents)

# Handlers pass `consistency="local"`, because the server has already waited for the consistency that a `ReadQuery` asks
# for.
ROUTES: Final = RouteTable(problems=_PROBLEMS)


def _causation(call: Call, stream_id: str | None = None) -> LocalCausation:
    """Return the causation API, limited to the token's streams. Raises Forbidden and InvalidRequest."""
    call.check_stream(stream_id)
    return call.store.causation.within(call.access.patterns)


def _traced(call: Call, event: TracedEvent) -> EventInTrace:
    return event_json.event_as(partial(EventInTrace, ambiguous=event.ambiguous), event, call.media)


def _respond_with_page(call: Call, page: Page) -> web.StreamResponse:
    found, after = page
    events = [event_json.event(each, call.media) for each in found]
    return call.respond_with_data(RelatedEvents(events, after, truncated=after is not None))


@ROUTES.add(
    "GET",
    "/events/{event_id}/cause",
    "read",
    "Find the event that caused an event",
    Response("The cause", EventInTrace),
)
async def cause(call: Call, query: CauseRead) -> web.StreamResponse:
    """Respond with the cause of an event."""
    found = await _causation(call, query.stream).cause(call.ids["event_id"], query.stream)
    return call.respond_with_data(_traced(call, found))


@ROUTES.add("GET", "/events/{event_id}/effects", "read", "Find the events that an event caused", _PAGE)
async def effects(call: Call, query: EffectsRead) -> web.StreamResponse:
    """Respond with a page of the events that an event caused."""
    read = _causation(call, query.stream).effects_page
    limit = min(query.limit, MAX_EVENTS)
    return _respond_with_page(call, await read(call.ids["event_id"], query.stream, query.after, limit))


@ROUTES.add("GET", "/correlations/{id}", "read", "Find the events of a correlation", _PAGE, problems=())
async def correlated(call: Call, query: CorrelationRead) -> web.StreamResponse:
    """Respond with a page of the events that have the given correlation id."""
    read = _causation(call).correlated_page
    limit = min(query.limit, MAX_EVENTS)
    return _respond_with_page(call, await read(call.ids["id"], query.after, limit))


@ROUTES.add(
    "GET",
    "/events/{event_id}/chain",
    "read",
    "Read the chain from the root cause to an event",
    Response("The chain", CausationChain),
)
async def chain(call: Call, query: ChainRead) -> web.StreamResponse:
    """Respond with an event's causation chain, from its root cause to the event itself."""
    found = await _causation(call, query.stream).get_chain(
        call.ids["event_id"], query.stream, limit=query.limit, consistency="local"
    )
    fields = msgspec.structs.asdict(found)
    fields["events"] = [_traced(call, each) for each in found]
    return call.respond_with_data(CausationChain(**fields))


@ROUTES.add(
    "GET",
    "/events/{event_id}/graph",
    "read",
    "Read the graph of an event's causes and effects",
    Response("The graph", CausationGraph, _GRAPH_MEDIA),
)
async def graph(call: Call, query: GraphRead) -> web.StreamResponse:
    """Respond with an event's causation graph, as structured data or as DOT or Mermaid source."""
    if query.format == "json":
        # The server has chosen among all of `_GRAPH_MEDIA`. Choose again among `PLAIN`, which is JSON and CBOR, because
        # the text types suit only diagrams.
        call.media = negotiation.response_type(call.request.headers.get("Accept"))
    found = await _causation(call, query.stream).build_graph(
        call.ids["event_id"], query.stream, limit=query.limit, consistency="local"
    )
    if query.format == "json":
        fields = msgspec.structs.asdict(found)
        fields["nodes"] = [_traced(call, each) for each in found.nodes]
        return call.respond_with_data(CausationGraph(**fields))
    text = await asyncio.to_thread(to_dot if query.format == "dot" else to_mermaid, found)
    media = negotiation.TEXT if call.media in negotiation.PLAIN else call.media
    return call.respond_with_bytes(text.encode(), f"{media}; charset=utf-8")
