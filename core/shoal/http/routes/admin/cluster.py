"""Routes that show the cluster and change its members, its leader and its feature level."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

import msgspec
from aiohttp import web
from msgspec import Meta

from shoal.errors import AlreadyExists, NoLeader, NotFound, OutcomeUnknown
from shoal.http.protocol.context import Call
from shoal.http.protocol.params import NoQuery
from shoal.http.protocol.routing import Body, Response, Route
from shoal.model.machine.feature_levels import LevelStatus

_Name = Annotated[str, Meta(min_length=1, max_length=128)]
_Address = Annotated[
    str, Meta(min_length=3, max_length=300, description="HOST:PORT at which the other boards reach it.")
]


class Join(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The board to add, by its node id or by the address of its peer port.

    A `learner` receives all events but does not vote. A `witness` votes but stores no events.
    """

    node_id: _Name | None = None
    address: _Address | None = None
    role: Literal["voter", "learner", "witness"] = "voter"


class MemberRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The member of the cluster to change."""

    node_id: _Name


class Transfer(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The member that becomes the leader. Without `node_id`, the one that is most up to date."""

    node_id: _Name | None = None


class Recover(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Confirms that the request is meant for this node, by its node id and cluster id.

    Only for use when a majority of the boards is destroyed: events that only those boards had are lost, and none of
    them may ever run again with its data.
    """

    node_id: _Name
    cluster_id: _Name


class Confirm(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The feature level to put in force: `latest` in the answer of `GET /v1/cluster/level`."""

    level: Annotated[int, Meta(ge=1)]


class ClusterMember(msgspec.Struct, frozen=True):
    """A member of the cluster. `alive` says whether the node that answers has heard from it in the last 1.25 s.

    `match_index` is the last log entry that it has, and `lag` the number of committed entries that it lacks. Only the
    leader knows these.
    """

    id: str
    url: str
    role: str
    match_index: int | None
    lag: int | None
    alive: bool
    addresses: list[str]


class Quorum(msgspec.Struct, frozen=True):
    """`size` voters must be alive for appends to succeed, and `alive` of them are.

    `margin` more may fail. If it is negative, the cluster cannot store events.
    """

    size: int
    alive: int
    margin: int


class DiscoveredNode(msgspec.Struct, frozen=True):
    """A board that was found on the network and is not a member. It can be added if it is `empty`."""

    id: str
    addresses: list[str]
    empty: bool


class Cluster(msgspec.Struct, frozen=True):
    """The cluster, as the node that answers sees it.

    `met` lists boards that were found and are not members, and `removed` is true if the node itself is no member any
    more. `status` describes what is wrong with the node, or is empty. `conflict` describes boards that have the same
    identity (because a memory card was copied) or that run on other hardware than before, and what to do about it.
    """

    cluster_id: str
    node_id: str
    role: str
    leader: str | None
    term: int
    commit_index: int
    applied_index: int
    last_index: int
    last_term: int
    members: list[ClusterMember]
    quorum: Quorum
    met: list[DiscoveredNode]
    disk_full: bool
    removed: bool
    status: str
    conflict: str = ""


async def show(call: Call, query: NoQuery) -> web.StreamResponse:
    """Answer with the members, the leader, and how many boards may fail."""
    return _view(call)


async def progress(call: Call, query: NoQuery) -> web.StreamResponse:
    """Answer with the cluster as the leader sees it, which alone knows `match_index` and `lag` of the members."""
    return _view(call)


async def join(call: Call, query: NoQuery) -> web.StreamResponse:
    """Add an empty board."""
    sent = await call.decoded(Join, call.context.limits)
    await call.context.cluster.members.add(sent.node_id, sent.address, sent.role)
    return _view(call)


async def leave(call: Call, query: NoQuery) -> web.StreamResponse:
    """Remove a member."""
    sent = await call.decoded(MemberRequest, call.context.limits)
    await call.context.cluster.members.remove(sent.node_id)
    return _view(call)


async def transfer_leader(call: Call, query: NoQuery) -> web.StreamResponse:
    """Make another member the leader: the one that is named, or the one that is most up to date."""
    sent = await call.decoded(Transfer, call.context.limits)
    await call.context.cluster.members.transfer(sent.node_id)
    return _view(call)


async def promote(call: Call, query: NoQuery) -> web.StreamResponse:
    """Turn a learner into a voter."""
    sent = await call.decoded(MemberRequest, call.context.limits)
    await call.context.cluster.members.promote(sent.node_id)
    return _view(call)


async def recover(call: Call, query: NoQuery) -> web.StreamResponse:
    """Continue with this board as the only voter, after a majority was destroyed. What only the others had is lost."""
    sent = await call.decoded(Recover, call.context.limits)
    await call.context.cluster.members.recover(sent.node_id, sent.cluster_id)
    return _view(call)


async def accept(call: Call, query: NoQuery) -> web.StreamResponse:
    """Accept a member that runs on other hardware than before. The old board must never run again with its data."""
    sent = await call.decoded(MemberRequest, call.context.limits)
    await call.context.cluster.accept(sent.node_id)
    return _view(call)


async def level(call: Call, query: NoQuery) -> web.StreamResponse:
    """Answer with the feature level in force, and with what the latest one would change."""
    return call.respond(call.context.node.feature_level.status())


async def confirm(call: Call, query: NoQuery) -> web.StreamResponse:
    """Put the latest feature level in force. Earlier releases can no longer open the data afterwards."""
    sent = await call.decoded(Confirm, call.context.limits)
    await call.context.node.feature_level.confirm(sent.level)
    return call.respond(call.context.node.feature_level.status())


def _view(call: Call) -> web.StreamResponse:
    return call.respond(msgspec.convert(call.context.cluster.view(), Cluster))


_CHANGED: Final = Response("The cluster after the change", Cluster)


def _change(
    name: str,
    handler: Any,
    body: Any,
    summary: str,
    *problems: Any,
    by_leader: bool = True,
    answer: Response = _CHANGED,
) -> Route[Any]:
    return Route(
        "POST",
        f"/v1/cluster/{name}",
        handler,
        NoQuery,
        "admin",
        summary,
        {200: answer},
        body=Body(body),
        problems=(NoLeader, OutcomeUnknown, *problems),
        of_store=False,
        all_streams=True,
        by_leader=by_leader,
    )


ROUTES: Final[tuple[Route[Any], ...]] = (
    Route(
        "GET",
        "/v1/cluster",
        show,
        NoQuery,
        "read",
        "Get the members and the state of the cluster",
        {200: Response("The cluster", Cluster)},
        of_store=False,
    ),
    Route(
        "GET",
        "/v1/cluster/progress",
        progress,
        NoQuery,
        "read",
        "Get from the leader how far each member is",
        {200: Response("The cluster, as the leader sees it", Cluster)},
        problems=(NoLeader,),
        of_store=False,
        by_leader=True,
    ),
    Route(
        "GET",
        "/v1/cluster/level",
        level,
        NoQuery,
        "read",
        "Get the feature level",
        {200: Response("The feature level", LevelStatus)},
        of_store=False,
        by_leader=True,
    ),
    _change(
        "confirm",
        confirm,
        Confirm,
        "Confirm the latest feature level",
        answer=Response("The feature level after the change", LevelStatus),
    ),
    _change("join", join, Join, "Add an empty board to the cluster", NotFound, AlreadyExists),
    _change("leave", leave, MemberRequest, "Remove a member from the cluster"),
    _change("transfer-leader", transfer_leader, Transfer, "Make another member the leader"),
    _change("promote", promote, MemberRequest, "Turn a learner into a voter"),
    _change("accept", accept, MemberRequest, "Accept a member on other hardware", by_leader=False),
    _change(
        "recover", recover, Recover, "Continue with one board after a majority was destroyed", by_leader=False
    ),
)
