"""Routes that show the cluster and change its members, its leader and its feature level."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, Final, Literal

import msgspec
from aiohttp import web
from msgspec import Meta

import shoal
from shoal.errors import AlreadyExists, NoLeader, NotFound, OutcomeUnknown, ShoalError
from shoal.http.protocol.context import Call
from shoal.http.protocol.params import NoQuery
from shoal.http.protocol.routing import Body, H, Response, RouteTable
from shoal.model.machine.feature_levels import LATEST_LEVEL, LevelStatus
from shoal.observe.cluster_view import Cluster

_Name = Annotated[str, Meta(min_length=1, max_length=128)]
_Address = Annotated[
    str,
    Meta(min_length=3, max_length=300, description="HOST:PORT at which the other members reach the node."),
]


class Join(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The node to add, by its node id or by the address of its peer port.

    A `learner` receives all events but does not vote. A `witness` votes but stores no events.
    """

    node_id: _Name | None = None
    address: _Address | None = None
    role: Literal["voter", "learner", "witness"] = "voter"


class MemberRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The member of the cluster to change."""

    node_id: _Name


class Transfer(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The member to make the leader. If `node_id` is omitted, the most up-to-date member is chosen."""

    node_id: _Name | None = None


class Recover(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The node id and cluster id, which confirm that the request is meant for this node.

    Recover only when a majority of the nodes is destroyed. Events that were stored only on the destroyed nodes are
    lost, and those nodes must never run again with their old data.
    """

    node_id: _Name
    cluster_id: _Name


class Confirm(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The feature level to activate, which is `latest` in the response of `GET /v1/cluster/level`."""

    level: Annotated[int, Meta(ge=1)]


_CHANGED: Final = Response("The cluster after the change", Cluster)

ROUTES: Final = RouteTable(of_store=False)


def _change(
    name: str,
    body: Any,
    summary: str,
    *problems: type[ShoalError],
    by_leader: bool = True,
    response: Response = _CHANGED,
) -> Callable[[H], H]:
    """Return a decorator that adds a route which changes the cluster."""
    return ROUTES.add(
        "POST",
        f"/v1/cluster/{name}",
        "admin",
        summary,
        response,
        Body(body),
        problems=(NoLeader, OutcomeUnknown, *problems),
        all_streams=True,
        by_leader=by_leader,
    )


@ROUTES.add(
    "GET",
    "/v1/cluster",
    "read",
    "Get the members and the state of the cluster",
    Response("The cluster", Cluster),
)
async def show(call: Call, query: NoQuery) -> web.StreamResponse:
    """Respond with the members, the leader, and how many nodes may fail."""
    return _view(call)


@ROUTES.add(
    "GET",
    "/v1/cluster/progress",
    "read",
    "Get the replication progress of each member from the leader",
    Response("The cluster, as the leader sees it", Cluster),
    problems=(NoLeader,),
    by_leader=True,
)
async def progress(call: Call, query: NoQuery) -> web.StreamResponse:
    """Respond with the leader's view of the cluster, which includes `match_index` and `lag` of each member."""
    return _view(call)


@_change("join", Join, "Add an empty node to the cluster", NotFound, AlreadyExists)
async def join(call: Call, query: NoQuery) -> web.StreamResponse:
    """Add an empty node."""
    sent = await call.decoded(Join)
    await call.context.cluster.members.add(sent.node_id, sent.address, sent.role)
    return _view(call)


@_change("leave", MemberRequest, "Remove a member from the cluster")
async def leave(call: Call, query: NoQuery) -> web.StreamResponse:
    """Remove a member."""
    sent = await call.decoded(MemberRequest)
    await call.context.cluster.members.remove(sent.node_id)
    return _view(call)


@_change("transfer-leader", Transfer, "Make another member the leader")
async def transfer_leader(call: Call, query: NoQuery) -> web.StreamResponse:
    """Transfer leadership to the named member, or by default to the most up-to-date member."""
    sent = await call.decoded(Transfer)
    for finish in call.context.before_transfer:
        await finish()
    await call.context.cluster.members.transfer(sent.node_id)
    return _view(call)


@_change("promote", MemberRequest, "Turn a learner into a voter")
async def promote(call: Call, query: NoQuery) -> web.StreamResponse:
    """Turn a learner into a voter."""
    sent = await call.decoded(MemberRequest)
    await call.context.cluster.members.promote(sent.node_id)
    return _view(call)


@_change(
    "recover",
    Recover,
    "Make this node the only voter after a majority of the nodes was destroyed",
    by_leader=False,
)
async def recover(call: Call, query: NoQuery) -> web.StreamResponse:
    """Make this node the only voter after a majority was destroyed. Events that only the other nodes had are lost."""
    sent = await call.decoded(Recover)
    await call.context.cluster.members.recover(sent.node_id, sent.cluster_id)
    return _view(call)


@_change("accept", MemberRequest, "Accept other hardware, or backups that have forked", by_leader=False)
async def accept(call: Call, query: NoQuery) -> web.StreamResponse:
    """Approve the move of a member to different hardware. The old board must never run again with its old data.

    With the responding node's own id, this ends its finding `history-forked` about backups, if it has one.
    """
    sent = await call.decoded(MemberRequest)
    node = call.context.node
    if not (sent.node_id == node.node_id and node.jobs.accept_fork()):
        await call.context.cluster.accept(sent.node_id)
    return _view(call)


@ROUTES.add(
    "GET",
    "/v1/cluster/level",
    "read",
    "Get the feature level",
    Response("The feature level", LevelStatus),
    by_leader=True,
)
async def level(call: Call, query: NoQuery) -> web.StreamResponse:
    """Respond with the active feature level, and the changes that activating the latest level would bring."""
    return call.respond(call.context.node.feature_level.status())


@_change(
    "confirm",
    Confirm,
    "Confirm the latest feature level",
    response=Response("The feature level after the change", LevelStatus),
)
async def confirm(call: Call, query: NoQuery) -> web.StreamResponse:
    """Activate the latest feature level. Earlier releases can no longer open the data afterwards."""
    sent = await call.decoded(Confirm)
    await call.context.node.feature_level.confirm(sent.level)
    return call.respond(call.context.node.feature_level.status())


def _view(call: Call) -> web.StreamResponse:
    own: dict[str, object] = {
        "mode": call.context.config.mode,
        "latest_level": LATEST_LEVEL,
        "version": shoal.__version__,
    }
    if (name := call.header("Shoal-Store")) is not None:
        store = call.context.node.stores.get(name)
        own |= {"history": store.history if store else "", "lineage": store.lineage if store else []}
    return call.respond(msgspec.convert(call.context.cluster.view() | own, Cluster))
