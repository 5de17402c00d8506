"""Finds problems in the body of `GET /v1/cluster`. A node rates its own, and commands compare those of all nodes."""

# After a fork, a view's `forked` lists the members that are shut out, because they have acknowledged events which the
# cluster lacks. While it is still open which side has a quorum, `disputed` lists those that differ from this node.
#
# `due_to` names the cause of a finding, so that all symptoms of one problem are merged into one report.

from __future__ import annotations

from collections.abc import Container, Iterator

from msgspec.structs import asdict

from shoal.base.findings import Finding
from shoal.base.oldest_release import describe_too_old, is_too_old
from shoal.observe import fork_findings
from shoal.observe.cluster_view import Cluster, ClusterMember
from shoal.observe.released_texts import of_text

KINDS = {
    *("no-cluster", "no-quorum", "no-leader", "no-margin", "identity-conflict", "disk-full"),
    *("member-down", "member-removed", "member-learning", "member-behind"),
    *("member-catching-up", "member-too-old", "non-member"),
}
"""The kinds of `of_own_view`, except for that of a fork, which backups can prove too."""
MAX_LAG_ENTRIES = 1_000
"""A member that lags by more entries than this is reported."""
_BOOTSTRAP_ADVICE = (
    "nodes find each other on one network through a shared secret (--secret-file, or the setting "
    "`discovery.secret_file`), or through --seed (the setting `seeds`) with the peer address of another node"
)
_STEPS = {
    "copy": "receiving a copy of the databases: {percent}%",
    "check": "checking its copy of the databases",
    "log": "receiving the cluster's events: {percent}%",
}


def of_progress(member: ClusterMember) -> Finding | None:
    """Say how far a member has caught up, if the leader reports that."""
    if not (progress := member.progress) or is_down(member):
        return None
    name = member.id
    doing = _STEPS.get(progress.step, "catching up").format(percent=progress.percent)
    if progress.stalled:
        remedy = f"see the log of {name}, and check its disk and network"
        return Finding(
            "member-behind", "warning", f"{name} makes no progress in {doing}", remedy, name, asdict(progress)
        )
    return Finding("member-catching-up", "info", f"{name} is {doing}", "", name, asdict(progress))


def is_down(member: ClusterMember) -> bool:
    """Return whether a member is unreachable, except for the moment in which it switches to a checked copy."""
    progress = member.progress
    return not (member.alive or (progress and progress.step == "check" and not progress.stalled))


def is_stalled(member: ClusterMember) -> bool:
    """Return whether a member responds, but the leader reports that it makes no progress in catching up."""
    return bool(member.alive and member.progress and member.progress.stalled)


def is_refused(member: ClusterMember) -> bool:
    """Return whether a member is kept out for its release."""
    return not member.alive and is_too_old(member.latest_level)


def unreachable(view: Cluster) -> list[ClusterMember]:
    """Return the members that are down, without those that are only kept out by a fork or for their release."""
    outside = view.forked
    is_outside = view.node_id in view.forked
    own_side = (each for each in view.members if (each.id in outside) == is_outside)
    return [
        each for each in own_side if is_down(each) and not is_refused(each) and each.id not in view.disputed
    ]


def of_fork(view: Cluster) -> Iterator[Finding]:
    """Yield the fork between members that a node knows of."""
    if outside := view.forked:
        yield fork_findings.of_members([each for each in view.members if each.id in outside])
    elif disputed := view.disputed:
        yield fork_findings.of_dispute(sorted([view.node_id, *disputed]))


def of_own_view(view: Cluster) -> Iterator[Finding]:
    """Yield what a node can tell without asking the others."""
    yield from of_fork(view)
    # Findings such as "disk-low" name the cause "disk-full", without a node. This one must too, to merge with them.
    yield from (each.due_to(each.kind) if each.kind == "disk-full" else each for each in of_node(view))
    if view.removed:
        remedy = "keep its data until `shoal cluster status` with the --url of every node confirms that"
        yield Finding(
            "member-removed", "warning", f"{view.node_id} is no longer a member", remedy, view.node_id
        )
        return
    yield from of_quorum(view)
    for name in (each.id for each in unreachable(view)):
        remedy = "check that the board has power and a network, and that shoald is running"
        yield Finding("member-down", "warning", f"{name} does not respond", remedy, name)
    yield from of_members(view)


def of_node(view: Cluster) -> Iterator[Finding]:
    """Yield the identity conflict and the full disk of the node that reported `view`."""
    name = view.node_id
    if conflict := view.conflict:
        # The text is about a cloned card or a move to other hardware. Without members, no cluster works meanwhile.
        yield of_text("identity-conflict", "warning" if view.members else "critical", conflict, name)
    if view.disk_full:
        remedy = f"free some space on {name}, or remove old events with `shoal scavenge`; reads still work"
        yield Finding(
            "disk-full", "critical", f"the disk of {name} is full: it refuses appends", remedy, name
        )


def of_quorum(view: Cluster, responding: Container[str] = ()) -> Iterator[Finding]:
    """Say if writes are impossible or at risk. `responding` has the nodes that are known to run."""
    # Its `margin` is how many more voters may fail, and is negative without a quorum.
    quorum = view.quorum
    voting = [m for m in view.members if m.role != "learner"]
    if view.node_id in view.forked:
        what = f"{view.node_id} serves only local reads, because its history has forked"
        yield Finding("no-quorum", "critical", what, "ask the other members")
    elif view.joining:
        yield Finding("member-catching-up", "info", view.status, "", view.node_id)
    elif not view.members:
        yield Finding("no-cluster", "critical", view.status or "no cluster has formed yet", _BOOTSTRAP_ADVICE)
    elif quorum.margin < 0 and view.mode == "jetstream":
        yield Finding("no-quorum", "critical", "the log in JetStream cannot be written", view.status)
    elif quorum.margin < 0:
        missing = [m.id for m in voting if not m.alive]
        reached = (m.id for m in unreachable(view) if m.id in missing and m.id in responding)
        down = ", ".join(missing)
        running = ", ".join(reached)
        remedy = view.status or f"start {down}; only if they are permanently lost, run shoal cluster recover"
        yield Finding(
            "no-quorum",
            "critical",
            f"no quorum: {quorum.alive} of {len(voting)} voters are alive and {quorum.size} are needed; nothing "
            f"can be written. Unreachable: {down}",
            f"check the network between the nodes, since these are still running: {running}"
            if running
            else remedy,
        )
    elif view.leader is None:
        remedy = view.status or "wait a second or two: an election is in progress"
        yield Finding("no-leader", "critical", "there is no leader", remedy)
    elif quorum.margin == 0 and len(voting) > 1:
        what = "no node may fail now: after one more failure, nothing can be written"
        causes = (f"member-{'too-old' if is_refused(m) else 'down'} {m.id}" for m in voting if is_down(m))
        stalled = (f"member-behind {m.id}" for m in voting if is_stalled(m))
        cause = fork_findings.KIND if view.forked else next(causes, None) or next(stalled, None)
        yield Finding("no-margin", "warning", what, _how_to_gain_a_voter(view)).due_to(cause)


def _how_to_gain_a_voter(view: Cluster) -> str:
    members = view.members
    if not all(m.alive for m in members if m.role != "learner"):
        return "bring back the node that is down"
    if stalled := next((m.id for m in members if m.role != "learner" and is_stalled(m)), None):
        return f"repair {stalled}, which does not keep up with the leader"
    if learner := next((m.id for m in members if m.role == "learner" and m.alive), None):
        return (
            f"wait until {learner} has caught up and votes, or promote it if it was added with --role learner"
        )
    # This node is a service, or was set up by an invitation, so further nodes join by invitation too.
    if view.invites:
        return "add a node: run `sudo shoal cluster invite NAME` on the board that has shoal-ca"
    return "add a node: shoal cluster add NODE, with --role witness if it should never lead"


def of_members(view: Cluster) -> Iterator[Finding]:
    """Yield the members that are not up to date, and the nodes that are no members."""
    members = {member.id: member for member in view.members}
    for name, member in members.items():
        if progress := of_progress(member):
            yield progress
            continue
        if is_refused(member):
            yield of_text("member-too-old", "warning", describe_too_old(name), name)
        if member.role == "learner" and member.alive:
            remedy = (
                "wait: it votes when it has caught up. If it was added with --role learner, run shoal cluster promote "
                f"{name}"
            )
            yield Finding("member-learning", "info", f"{name} is a learner and does not vote", remedy, name)
        if (member.lag or 0) > MAX_LAG_ENTRIES and member.alive:
            what = f"{name} is {member.lag:,} entries behind"
            yield Finding("member-behind", "warning", what, "wait, or check its disk and network", name)
    # `met` lists the discovered nodes that are no members. An `empty` one has no data.
    for peer in view.met if members else ():
        name = peer.id
        if peer.empty and name in members:
            what = f"{name} was wiped and waits to be added again"
            yield Finding("non-member", "warning", what, f"shoal cluster add {name}", name)
        elif peer.empty:
            yield Finding(
                "non-member", "info", f"{name} waits to be added", f"shoal cluster add {name}", name
            )
        elif view.role == "leader":  # the members that any other node knows may be outdated
            where = " ".join(peer.addresses)
            who = f"a second node named {name}, at {where}," if name in members else name
            what = f"{who} holds data of this cluster and is not a member of it"
            remedy = "turn it off, and keep its data, which may hold events that the cluster lacks"
            yield Finding("non-member", "warning", what, remedy, name)
