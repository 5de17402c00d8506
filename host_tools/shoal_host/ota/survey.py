"""Queries the health of a cluster's members, and prepares the restart of one member."""

from __future__ import annotations

import asyncio
from typing import Final, NamedTuple

from shoal.errors import Forbidden, NoLeader, NotFound, ShoalError, Unauthorized, Unavailable
from shoal.firmware.device import DeviceStatus
from shoal.observe.cluster_view import Cluster, ClusterMember
from shoal_host.admin.cluster_client import ClusterClient, views
from shoal_host.ota.planner import Member, costs_quorum, problems, successor
from shoal_host.ota.waiting import ProgressLog, polls
from shoal_host.terminal.exits import UNAVAILABLE, Failure

_ELECTION_S: Final = 5


class Survey(NamedTuple):
    """The state of a cluster at one moment.

    `urls` has an entry for each member that responded. `devices` has an entry for each member that runs shoal's
    firmware image. `listed` has the members as the leader reports them.
    """

    members: list[Member]
    urls: dict[str, str]
    devices: dict[str, DeviceStatus]
    listed: list[ClusterMember]


async def device_status(cluster: ClusterClient, url: str) -> DeviceStatus | ShoalError:
    """Return a board's status, or the error if the query fails. Raises Unauthorized and Forbidden."""
    try:
        return await cluster.device(url).status()
    except (Unauthorized, Forbidden):
        raise
    except ShoalError as error:
        return error


async def survey(cluster: ClusterClient) -> Survey:
    """Query the current state of all members. Raises Unavailable if no leader responds."""
    asked = await cluster.query_members(of_any_cluster=True)
    own = {view.node_id: view for view in views(asked)}
    if len({view.cluster_id for view in own.values()}) > 1:
        raise Failure("these boards are not one cluster: pass only the boards of a single cluster with --url")
    urls = {each.view.node_id: each.url for each in asked if each.view is not None}
    responses = await asyncio.gather(*(device_status(cluster, url) for url in urls.values()))
    states = dict(zip(urls, responses, strict=True))
    earlier = max(own.values(), key=lambda view: (view.term, view.role == "leader"))
    # Ask the leader again, so that the members' progress is newer than the commit index that they must have reached.
    leader = await cluster.view(urls[earlier.node_id])
    if leader.role != "leader":
        raise NoLeader("no leader of the cluster responds")
    members = [
        Member(
            each.id,
            each.role,
            problem_of(each, own.get(each.id), states.get(each.id), earlier.commit_index),
        )
        for each in leader.members
    ]
    devices = {
        each.name: state for each in members if isinstance(state := states.get(each.name), DeviceStatus)
    }
    return Survey(members, urls, devices, leader.members)


def problem_of(
    member: ClusterMember, own: Cluster | None, device: DeviceStatus | ShoalError | None, committed: int
) -> str:
    """Return the reason why a member is unhealthy, or "" if it is healthy.

    - `member`: the member's state according to the leader.
    - `own`: its state according to itself.
    - `device`: the status of its board agent.
    - `committed`: the commit index that the member must have reached. It is slightly out of date on purpose, because
      under load a healthy member always lags a little.
    """
    if own is None or not member.alive:
        return "does not respond"
    if own.status or own.disk_full:
        return f"has a problem ({own.status or 'its disk is full'})"
    if (member.match_index or 0) < committed:
        return "has not caught up"
    if not isinstance(device, DeviceStatus):
        # NotFound means that the member does not run the firmware image, which is no fault.
        return "" if isinstance(device, NotFound) else f"does not report its firmware ({device})"
    if device.update is not None and device.update.phase in {"installing", "trying"}:
        return f"is {device.update.phase} a version"
    return ""


async def transfer_leadership(cluster: ClusterClient, leader: str) -> None:
    """Transfer leadership to the member named `leader`. Raises ShoalError."""
    ProgressLog(leader).report("taking over as the leader")
    await cluster.change("transfer-leader", {"node_id": leader}, lambda view: view.leader == leader)


async def prepare_restart(cluster: ClusterClient) -> None:
    """Wait until the board at `cluster.urls[0]` can restart safely, moving leadership away if necessary.

    Raises Failure if the cluster might lose its quorum.
    """
    why = "the board is still the leader"
    async for _ in polls(_ELECTION_S):
        try:
            view = await cluster.view(cluster.urls[0])
            if len(view.members) <= 1 or view.removed:
                return
            members = (await survey(cluster)).members
            if costs_quorum(members, view.node_id):
                why = problems(members) or "it has too few voters"
            elif leader := successor(members, view.node_id):
                await transfer_leadership(cluster, leader)
            else:
                return
        except Unavailable as error:
            why = str(error)
    raise Failure(
        f"the board was not restarted, because the cluster might lose its quorum ({why}). Fix that and try again, "
        "or run the command with --allow-outage",
        UNAVAILABLE,
    )
