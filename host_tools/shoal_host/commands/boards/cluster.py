"""`shoal cluster`: shows the members and problems of a cluster, and changes its membership."""

from __future__ import annotations

import asyncio
import re
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

import click
import msgspec

from shoal.client.calls import Request
from shoal.client.retry import Effect
from shoal.errors import AlreadyExists, ConfigError, InvalidRequest, NotFound, Unavailable
from shoal.model.machine.feature_levels import LATEST_LEVEL, LevelStatus
from shoal.observe.cluster_findings import is_down
from shoal.observe.cluster_view import Cluster
from shoal_host.admin import lock_out
from shoal_host.admin.cluster_client import (
    POLL_S,
    ClusterClient,
    NodeResponse,
    reported_views,
    views,
    with_cluster,
)
from shoal_host.admin.diagnosis import (
    accepts_writes,
    best_view,
    diagnose,
    margin_of,
    member_rows,
    on_jetstream,
    plain_http,
    printed,
    severity,
)
from shoal_host.arguments.options import NAME, Target, examples, target_options
from shoal_host.commands.boards.cluster_time import time
from shoal_host.commands.boards.invitations import invite, join
from shoal_host.terminal.exits import UNAVAILABLE, exiting_with, one_line
from shoal_host.terminal.output import note, print_json, print_result, print_table
from shoal_host.terminal.prompts import ask_yes_no

ADOPTED_WAIT_S: Final = 300
_ADDRESS: Final = re.compile(r".+:[0-9]{1,5}")
_COLUMNS: Final = ("id", "role", "url", "alive", "lag", "version", "latest_level")


@click.group()
def cluster() -> None:
    """Show the state of a cluster and change its members.

    You can use any node: changes are forwarded to the leader. Changes need a token with the role admin.
    """


cluster.add_command(invite)
cluster.add_command(join)
cluster.add_command(time)


@cluster.command(
    epilog=examples(
        "shoal cluster status", "shoal cluster status --url http://board-1:4589 --url http://board-2:4589"
    )
)
@target_options
def status(*, target: Target, as_json: bool) -> None:
    """Show the members, and what to do if something is wrong.

    The command queries the nodes at --url and all members that they know. The exit code is 0 if the cluster accepts
    writes, and 5 if it does not or if there are two leaders.

    Each member is shown with its version of shoal, and with the latest feature level that it supports.

    With --json it prints one document: {"ok", "cluster", "boards": [{"url", "view", "error", "version",
    "latest_level"}], "findings": [{"level", "what", "do"}]}; `cluster` is the leader's view.
    """
    responses = with_cluster(target, lambda client: client.query_members())
    found = views(responses)
    view = best_view(found)
    findings = diagnose(responses) + plain_http(responses)
    good = accepts_writes(findings)
    with exiting_with(0 if good else UNAVAILABLE):
        if as_json:
            nodes = [_node_fields(each) for each in responses]
            fields = [printed(finding) for finding in findings]
            print_json({"ok": good, "cluster": view, "boards": nodes, "findings": fields})
        else:
            print_table(_COLUMNS, member_rows(view, found))
            click.echo(one_line(_summary(view, margin_of(view, found))))
            for finding in findings:
                to_do = f". To do: {finding.remedy}" if finding.remedy else ""
                click.echo(one_line(f"{severity(finding)}: {finding.what}{to_do}"))


def _node_fields(response: NodeResponse) -> dict[str, Any]:
    view = response.view
    return {
        "url": response.url,
        "view": view,
        "error": response.error and response.error.code,
        "version": view and view.version,
        "latest_level": view and view.latest_level,
    }


@cluster.command(
    "transfer-leader",
    epilog=examples("shoal cluster transfer-leader", "shoal cluster transfer-leader board-2"),
)
@click.argument("node", metavar="[NODE]", type=NAME, required=False)
@target_options
def transfer_leader(node: str | None, *, target: Target, as_json: bool) -> None:
    """Make another node the leader.

    Without NODE, the most up-to-date member is chosen. Writes wait for a moment, and nothing is lost.
    """
    view = with_cluster(target, lambda client: _transfer(client, node))
    print_result(view, f"{view.leader or node or 'another node'} is now the leader", as_json=as_json)


async def _transfer(client: ClusterClient, node: str | None) -> Cluster:
    found = reported_views(await client.query_members())
    old_leader = max(found, key=lambda view: (bool(view.leader), view.term)).leader if found else None
    return await client.change(
        "transfer-leader",
        {"node_id": node},
        lambda view: view.leader == node if node else view.leader != old_leader,
    )


@cluster.command(
    epilog=examples(
        "shoal cluster add board-4",
        "shoal cluster add 192.168.1.14:4590 --role witness",
        "shoal cluster add board-4 --adopt ./shoal-data --url http://board-1:4589",
    )
)
@click.argument("board", metavar="NODE|HOST:PORT", type=NAME)
@click.option(
    "--role",
    type=click.Choice(("voter", "learner", "witness")),
    default="voter",
    show_default=True,
    help="A learner never votes. A witness votes, keeps only the events that another member lacks, "
    "and never stays the leader.",
)
@click.option(
    "--adopt",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    metavar="DATA_DIR",
    help="First copy this directory's events to the cluster. "
    "Run the command on the new node while shoald is stopped.",
)
@target_options
def add(board: str, *, role: str, adopt: Path | None, target: Target, as_json: bool) -> None:
    """Add an empty node. It votes when it has caught up.

    Name it by its node id or by its peer address. It must run with --mode cluster and a certificate of this
    cluster. A wiped node replaces the member of the same name.

    A node that has events is refused. To keep its events, stop it and pass --adopt, which appends them to the
    cluster's streams, verifies the copy, and moves the data directory aside. Then start the node, and it is
    added. It is safe to repeat an interrupted adoption.

    Adoption keeps events, with their order and versions, and snapshots. It leaves out subscriptions, policies, deleted
    streams and all else, and says so. The cluster assigns new positions, and keeps the snapshots that it has already.
    Each event's time is kept as its `occurred_at`.
    If the cluster already has the first events of a stream, only the later events are appended. If the cluster has
    different events in a stream of the same name, nothing is written.
    """
    body = {"role": role, "address" if _ADDRESS.fullmatch(board) else "node_id": board}
    if adopt is None:
        try:
            view = _change(target, "join", body, lambda view: board in _names(view))
        except AlreadyExists as error:
            error.add_note("if it has a new card, wait until the board has started, and add it again")
            raise
        votes = (
            "it is a learner until `shoal cluster promote`"
            if role == "learner"
            else "it votes when it has caught up"
        )
        print_result(view, f"{board} was added; {votes}", as_json=as_json)
        note(f"if {board} runs as a service, give its agent a token: run `sudo shoal service install` there")
        _warn_of_members_down(view)
        return
    from shoal_host.admin.adopt import adopt as copy_events

    adopted = asyncio.run(copy_events(adopt, target, board))
    note(
        f"{adopted.events} events of {adopted.streams} streams are in the cluster, digest {adopted.digest[:16]}"
    )
    note(
        f"{adopt} was moved to {adopted.moved_to}; waiting for you to start {board} with an empty data directory"
    )
    view = with_cluster(target, lambda client: _add_when_discovered(client, board, body))
    print_result(
        msgspec.to_builtins(view) | {"adopted": asdict(adopted)}, f"{board} is added", as_json=as_json
    )
    _warn_of_members_down(view)


def _warn_of_members_down(view: Cluster) -> None:
    """Name the members that are down, because a new name replaces none of them."""
    for member in view.members:
        # The new member is the last one, and the leader may not have connected to it yet.
        is_new = member is view.members[-1] and member.role in {"learner", "witness"}
        if is_down(member) and not is_new:
            cost = "" if member.role == "learner" else ", and still counts towards the size of the quorum"
            remedy = f"Start it or, if it is permanently lost, run `shoal cluster remove {member.id}`"
            note(one_line(f"warning: {member.id} is down{cost}. {remedy}"))


async def _add_when_discovered(client: ClusterClient, board: str, body: dict[str, str]) -> Cluster:
    """Add the node as soon as it has started. Raises NotFound if it does not start in time."""
    try:
        async with asyncio.timeout(ADOPTED_WAIT_S):
            while True:
                with suppress(NotFound):
                    return await client.change("join", body, lambda view: board in _names(view))
                await asyncio.sleep(POLL_S)
    except TimeoutError:
        raise NotFound(
            f"the events were copied to the cluster, but {board} was not discovered "
            f"in {ADOPTED_WAIT_S} s: start it, then shoal cluster add {board}"
        ) from None


@cluster.command(epilog=examples("shoal cluster remove board-3"))
@click.argument("node", metavar="NODE", type=NAME)
@target_options
def remove(node: str, *, target: Target, as_json: bool) -> None:
    """Remove a member, even one that is permanently lost.

    If the member is the leader, it transfers the leadership first. The command is refused if too few of the remaining
    voters run to store events. The tokens of the board's agent and program are revoked.

    Stop the node after removing it. Until then it keeps serving local reads of its data, even to tokens that you revoke
    later. To add the node again, invite it, or move its data directory aside, start the node and add it.
    """
    tokens = with_cluster(target, lock_out.tokens_before)
    view = _change(target, "leave", {"node_id": node}, lambda view: node not in _names(view))
    print_result(view, f"{node} is no longer a member", as_json=as_json)
    note(
        f"stop {node} if it still runs: it serves local reads, "
        "and keeps accepting tokens that you revoke from now on"
    )
    note(f"if {node} made the backups, set them up on another member, and check with `shoal status`")
    with_cluster(target, lambda client: lock_out.report(client, node, tokens))


@cluster.command(epilog=examples("shoal cluster promote board-4"))
@click.argument("node", metavar="NODE", type=NAME)
@target_options
def promote(node: str, *, target: Target, as_json: bool) -> None:
    """Turn a learner into a voting member."""
    view = _change(target, "promote", {"node_id": node}, lambda view: node in _names(view, voting=True))
    print_result(view, f"{node} is now a voter", as_json=as_json)


@cluster.command(epilog=examples("shoal cluster accept board-3"))
@click.argument("node", metavar="NODE", type=NAME)
@target_options
def accept(node: str, *, target: Target, as_json: bool) -> None:
    """Accept other hardware, or backups that have forked.

    When a member's card is moved to another board, the member neither votes nor acknowledges events until you run this
    command. The previous board must never run again with its old data. You can use any node for this command, even
    while there is no leader.

    This also ends the finding `history-forked` about a node's backups, once you have imported the missing events. For
    that, pass the --url of the node that has the finding, which may be a single node.
    """
    view = _change(target, "accept", {"node_id": node}, lambda view: node in _names(view))
    text = (
        f"{node} is accepted. If it has left another board, that one must never run again with the old data"
    )
    print_result(view, text, as_json=as_json)


@cluster.command(
    epilog=examples(
        "shoal cluster recover --url http://board-2:4589",
        "shoal cluster recover --url http://board-2:4589 --confirm board-2@reef",
    )
)
@click.option(
    "--confirm",
    metavar="NODE@CLUSTER",
    help="Confirm without a prompt, by naming the surviving node and its cluster. For scripts.",
)
@target_options
def recover(confirm: str | None, *, target: Target, as_json: bool) -> None:
    """Continue with ONE node after most nodes were destroyed.

    Acknowledged events that only the destroyed nodes had are lost.

    The node at --url becomes a cluster of one and keeps all its data. Choose the survivor with the highest log entry.
    Then add the other nodes again, with empty data directories. They must never run with their old data, or there would
    be two diverging stores. The command is refused while a majority is alive.
    """
    if len(target.urls) != 1:
        raise ConfigError("--url", "specify exactly one node: the surviving node that is to continue alone")
    responses = with_cluster(target, lambda client: client.query_members())
    # The first response is that of the node at --url. If it has no view, `views` raises its error.
    view = responses[0].view or views(responses[:1])[0]
    if on_jetstream(view):
        raise InvalidRequest(
            "this cluster runs on JetStream, where one running node is enough. If the log is lost, use "
            "`shoal restore FILE --nats`"
        )
    _require_latest_log(view, views(responses))
    wanted = f"{view.node_id}@{view.cluster_id}"
    if confirm is None and as_json:
        raise InvalidRequest(_unconfirmed(wanted), pointer="--confirm")
    if confirm is None:
        for line in _warning(view):
            note(one_line(line))
        confirm = _prompt_for_confirmation(wanted)
    node_id, at, cluster_id = confirm.rpartition("@")
    if confirm != wanted or not at:
        raise InvalidRequest(
            f"the confirmation does not match: type {wanted}. Nothing was changed", pointer="--confirm"
        )
    body = {"node_id": node_id, "cluster_id": cluster_id}
    done = with_cluster(
        target, lambda client: client.post(client.urls[0], "/v1/cluster/recover", body, Cluster)
    )
    text = (
        f"{node_id} continues alone from log entry {view.last_index}; move the data directories of the other nodes "
        "aside, then add them. The tokens of their agents and programs end with their membership"
    )
    print_result(done, text, as_json=as_json)


@cluster.command(
    epilog=examples("shoal cluster confirm", "shoal cluster confirm --yes --url http://board-1:4589")
)
@click.option("--yes", is_flag=True, help="Do not ask. For scripts.")
@target_options
def confirm(*, yes: bool, target: Target, as_json: bool) -> None:
    """Confirm an upgrade once the new release works well.

    After an upgrade, the data keeps the format of the previous release, so that you can go back to that release.
    Confirming activates the newest rules and file formats of the installed release. The previous release can then no
    longer open the data.

    Confirm only when the new release works well on every node. The command lists what will change. It works the same
    way for a single node and for a cluster.
    """
    level = with_cluster(
        target, lambda client: client.fetch(Request("GET", "/v1/cluster/level"), LevelStatus)
    )
    if level.latest < LATEST_LEVEL:
        _require_no_later_release(level, target)
    if level.confirmed == level.latest:
        print_result(
            level,
            f"nothing to confirm: the data is at feature level {level.latest}, the latest",
            as_json=as_json,
        )
        return
    if level.waits_for:
        raise Unavailable(f"not yet: {'; '.join(level.waits_for)}. Update every node, then confirm")
    for line in _describe_level_change(level):
        note(one_line(line))
    if not yes and not ask_yes_no("Confirm?"):
        raise InvalidRequest("nothing was changed; in a script, pass --yes", pointer="--yes")
    done = with_cluster(target, lambda client: _confirm_level(client, level.latest))
    print_result(done, f"the data is at feature level {done.confirmed} now", as_json=as_json)


async def _confirm_level(client: ClusterClient, level: int) -> LevelStatus:
    body = msgspec.json.encode({"level": level})
    return await client.fetch(
        Request("POST", "/v1/cluster/confirm", Effect.IDEMPOTENT, body=body), LevelStatus
    )


def _require_no_later_release(level: LevelStatus, target: Target) -> None:
    """Raise Unavailable if the leader's `level` would make an unfinished update look complete.

    The leader runs an earlier release than this command, and so takes its own level for the latest. That level may be
    confirmed only if it is not in force yet and no member is known to support a later one.
    """
    found = reported_views(with_cluster(target, lambda client: client.query_members()))
    if level.confirmed == level.latest or any(v.latest_level > level.latest for v in found):
        leader = next((view.leader for view in found if view.leader), "the leader")
        raise Unavailable(
            f"not yet: {leader} runs a release that supports levels up to {level.latest}, and the data is at level "
            f"{level.confirmed} of {LATEST_LEVEL}. Update every node, then confirm"
        )
    note(
        f"The leader runs an earlier release than this command. For level {LATEST_LEVEL}, update every node and "
        "confirm again."
    )


def _describe_level_change(level: LevelStatus) -> list[str]:
    before, after = level.confirmed, level.latest
    return [
        f"The data is at feature level {before}; level {after} changes this:",
        *(f"- {change}" for change in level.changes),
        f"Releases that know only level {before} can then no longer open the data.",
        "To go back to such a release, you would have to restore an earlier backup.",
    ]


def _prompt_for_confirmation(wanted: str) -> str:
    """Prompt for the confirmation. Raises InvalidRequest if there is no input."""
    try:
        return str(click.prompt(f"Type {wanted} to continue", default="", show_default=False, err=True))
    except click.Abort:
        if sys.stdin.isatty():  # at a terminal, Abort means that the user pressed Ctrl-C
            raise
        raise InvalidRequest(_unconfirmed(wanted), pointer="--confirm") from None


def _unconfirmed(wanted: str) -> str:
    return f"nothing was changed: no confirmation was typed; in a script, pass --confirm {wanted}"


def _require_latest_log(view: Cluster, found: list[Cluster]) -> None:
    """Raise InvalidRequest if another responding node has a more recent log."""
    own = (view.last_term, view.last_index)
    further = [
        other.node_id
        for other in found
        if other.cluster_id == view.cluster_id and (other.last_term, other.last_index) > own
    ]
    if further:
        raise InvalidRequest(
            f"STOP: {', '.join(further)} has newer entries than {view.node_id}, which would be lost. "
            "Nothing was changed. Recover the node with the newer entries or, if you cannot, turn it off first",
            pointer="--url",
        )


def _warning(view: Cluster) -> list[str]:
    others = [m.id for m in view.members if m.id != view.node_id]
    return [
        f"{view.node_id} of {view.cluster_id} has entry {view.last_index} of term {view.last_term}.",
        "This node will continue as a cluster of one.",
        "Acknowledged events that only the other nodes had are lost, and their positions are assigned again.",
        f"These nodes must never run again with their data: {', '.join(others) or 'none'}.",
    ]


def _summary(view: Cluster, margin: int) -> str:
    quorum = view.quorum
    if not view.members:
        return f"cluster {view.cluster_id} has not formed on this node"
    may = "nothing can be written" if margin < 0 else f"{margin} may fail" if margin else "none may fail"
    return (
        f"cluster {view.cluster_id}, leader {view.leader or 'none'}, term {view.term}; "
        f"quorum: {quorum.size} needed, {quorum.alive} alive, {may}{_of_nats(view)}"
    )


def _of_nats(view: Cluster) -> str:
    if not (nats := view.nats):
        return ""
    margin = nats.margin
    may = "too few respond" if margin < 0 else f"{margin or 'none'} may fail"
    return f"; NATS servers: {nats.servers}, {may}"


def _names(view: Cluster, *, voting: bool = False) -> set[str]:
    """Return the node ids and peer addresses of all members. With `voting`, leave out the learners."""
    members = [member for member in view.members if not voting or member.role != "learner"]
    return {name for member in members for name in (member.id, *member.addresses)}


def _change(target: Target, what: str, body: dict[str, str], done: Callable[[Cluster], bool]) -> Cluster:
    """Ask the leader for the change `what`. If the outcome is unknown, `done` tells from a view whether it happened."""
    return with_cluster(target, lambda client: client.change(what, body, done))
