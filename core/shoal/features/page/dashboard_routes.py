"""Routes of the dashboard, which holds the charts that the web page shows in every browser."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from aiohttp import web
from msgspec import Meta

from shoal.errors import AlreadyExists
from shoal.features.page.dashboard import (
    MAX_CHARTS,
    ChartQuery,
    DashboardChart,
    load_charts,
    revision_of,
    save_charts,
)
from shoal.http.protocol.auth import Access
from shoal.http.protocol.context import Call
from shoal.http.protocol.params import NoQuery, ReadQuery
from shoal.http.protocol.routing import Body, Response, RouteTable


class Dashboard(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The charts of a store's dashboard, in order.

    To avoid overwriting another client's changes, send the `revision` that you last read. The request then fails with
    `already-exists` if the charts have changed since. Without `revision`, the charts are always replaced.
    """

    charts: Annotated[list[DashboardChart], Meta(max_length=MAX_CHARTS)]
    revision: str | None = None


_DASHBOARD: Final = Response("The dashboard", Dashboard)

ROUTES: Final = RouteTable()


@ROUTES.add("GET", "/dashboard", "read", "Get the dashboard", _DASHBOARD)
async def show(call: Call, query: ReadQuery) -> web.StreamResponse:
    """Respond with the charts that the token may see.

    A token that is limited to some streams sees a chart only if it may read the chart's stream or its whole stream
    pattern.
    """
    charts = [each for each in await load_charts(call.store) if _may_see(call.access, each.query)]
    return call.respond_with_data(Dashboard(charts, revision_of(charts)))


def _may_see(access: Access, query: ChartQuery) -> bool:
    # The token must cover every stream that the chart can match, because a chart's title and field may reveal
    # information about those streams.
    return access.covers(query.stream_pattern or "*") if query.stream is None else access.allows(query.stream)


@ROUTES.add(
    "PUT",
    "/dashboard",
    "admin",
    "Replace the dashboard",
    _DASHBOARD,
    Body(Dashboard),
    problems=(AlreadyExists,),
    all_streams=True,
)
async def put(call: Call, query: NoQuery) -> web.StreamResponse:
    """Replace all charts."""
    sent = await call.decoded(Dashboard)
    await save_charts(call.store, sent.charts, sent.revision)
    return call.respond(Dashboard(sent.charts, revision_of(sent.charts)))
