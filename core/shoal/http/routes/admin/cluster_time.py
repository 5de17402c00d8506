"""Routes that show the time on each node, and that set the time on nodes without a time source."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Annotated, Final

import msgspec
from aiohttp import web
from msgspec import Meta

from shoal.http.protocol.context import Call
from shoal.http.protocol.params import NoQuery
from shoal.http.protocol.routing import Body, Response, RouteTable
from shoal.model.time.event_time import APART_US
from shoal.model.time.shared_time import BoardTime
from shoal.model.time.views import ClusterTime, EventsAhead, TimeOnBoard
from shoal.store.common.time_bounds import first_selected
from shoal.store.local import LocalStore
from shoal.types import EventFilter, timestamp

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


class SetTimeRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The current time, as RFC 3339 with a time zone. In JavaScript: `new Date().toISOString()`."""

    time: Annotated[datetime, Meta(tz=True)]


ROUTES: Final = RouteTable(of_store=False)


@ROUTES.add("GET", "/v1/cluster/time", "read", "Get the time on each node", Response("The time", ClusterTime))
async def show(call: Call, query: NoQuery) -> web.StreamResponse:
    """Respond with each node's time and time source."""
    return call.respond(await _view(call))


@ROUTES.add(
    "POST",
    "/v1/cluster/time",
    "admin",
    "Set the time on nodes that have no time source",
    Response("The time after the change", ClusterTime),
    Body(SetTimeRequest),
    all_streams=True,
)
async def set_time(call: Call, query: NoQuery) -> web.StreamResponse:
    """Set the time on this node, which sends it to the others. Nodes with synchronised clocks keep their time."""
    now = await call.decoded(SetTimeRequest)
    call.context.node.clock.set_time((now.time - _EPOCH) // timedelta(microseconds=1))
    return call.respond(await _view(call))


async def _view(call: Call) -> ClusterTime:
    context = call.context
    known = context.node.clock.node_times()
    own_id = context.node.node_id
    own = known[own_id]
    members = [member["id"] for member in context.cluster.view()["members"]]
    boards = [_on_node(name, known.get(name), own) for name in dict.fromkeys((own_id, *members))]
    ahead = [board.ahead_ms for board in boards if board.ahead_ms is not None]
    return ClusterTime(
        own_id,
        timestamp(own.time_us),
        own.source,
        max(ahead) - min(ahead),
        sorted(boards, key=lambda b: b.id),
        [] if call.access.patterns else await _events_ahead(context.node.stores, own.time_us),
    )


async def _events_ahead(stores: Mapping[str, LocalStore], now_us: int) -> list[EventsAhead]:
    """Find the first and the last event with a future timestamp in each store, using the time index."""
    found = []
    selection = EventFilter(since=now_us + APART_US, system=True)
    for name, store in sorted(stores.items()):
        read = partial(first_selected, store.streams, selection, consistency="local")
        if last := await read("backward"):
            first = await read("forward") or last
            found.append(EventsAhead(name, first.position, last.position, last.clock_time))
    return found


def _on_node(node_id: str, known: BoardTime | None, own: BoardTime) -> TimeOnBoard:
    if known is None:
        return TimeOnBoard(node_id)
    ahead_ms = round((known.time_us - own.time_us) / 1000)
    return TimeOnBoard(node_id, timestamp(known.time_us), known.source, known.known_by or None, ahead_ms)
