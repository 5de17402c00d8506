"""The route on which `follow` reports how far its tables have come."""

from __future__ import annotations

from typing import Final

from aiohttp import web

from shoal.errors import AlreadyExists, BodyTooLarge
from shoal.http.protocol.context import Call
from shoal.http.protocol.params import NoQuery
from shoal.http.protocol.routing import Body, Response, RouteTable
from shoal.store.common.projection_reports import PROJECTION_NAME, ProjectionReport

ROUTES: Final = RouteTable(
    problems=(AlreadyExists, BodyTooLarge),
    id_schemas={
        "name": {"type": "string", "pattern": f"^{PROJECTION_NAME.pattern}$", "not": {"enum": [".", ".."]}}
    },
)


@ROUTES.add(
    "PUT",
    "/projections/{name}",
    "append",
    "Report the progress of a projection",
    Response("The subscription `$projection:NAME` has the position"),
    Body(ProjectionReport),
    by_leader=True,
    all_streams=True,
)
async def report(call: Call, query: NoQuery) -> web.StreamResponse:
    """Create or move the subscription by which the node notices that a projection has stalled."""
    sent = await call.decoded(ProjectionReport)
    await call.store.subscriptions.progress.projections.report(call.ids["name"], sent)
    return web.Response(status=204)
