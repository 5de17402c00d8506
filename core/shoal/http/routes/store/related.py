"""The route that finds the events with a correlation id or a causation id."""

from __future__ import annotations

from typing import Final

from aiohttp import web

from shoal.errors import InvalidRequest
from shoal.http.formats import responses
from shoal.http.protocol.context import Call
from shoal.http.protocol.params import (
    PageLimit,
    Position,
    ReadQuery,
    Text,
)
from shoal.http.protocol.routing import Response, RouteTable
from shoal.store.common.ports import Relation, Scope
from shoal.types import Direction

ROUTES: Final = RouteTable()


class RelatedRead(ReadQuery, frozen=True, kw_only=True):
    """Returns the events whose metadata has the given `correlation_id` or `causation_id`. Give exactly one of the two.

    While the index of these ids is still being built, each page scans only a limited number of positions. A page may
    then be empty even though later pages have events.
    """

    correlation_id: Text | None = None
    causation_id: Text | None = None
    after: Position | None = None
    limit: PageLimit | None = None
    direction: Direction = "forward"


@ROUTES.add(
    "GET",
    "/related",
    "read",
    "Find the events with a correlation id or a causation id",
    Response("A page of events", responses.AllEvents),
)
async def related(call: Call, query: RelatedRead) -> web.StreamResponse:
    """Respond with a page of the events that have the given correlation id or causation id."""
    ids = {"correlation_id": query.correlation_id, "causation_id": query.causation_id}
    given = [Relation(key, value) for key, value in ids.items() if value is not None]
    if len(given) != 1:
        raise InvalidRequest(
            "give exactly one of `correlation_id` and `causation_id`", pointer="correlation_id"
        )
    scope = Scope(call.access.patterns, call.access.names_system(None))
    page = await call.store.scans.related(
        given[0], scope, query.after, call.page_limit(query.limit), query.direction
    )
    return call.respond_with_data(responses.all_page(page, call.media))
