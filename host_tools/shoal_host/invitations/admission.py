"""Decides, from a view of the cluster, what the inviter does next. The functions are pure.

The *inviter* is the running `shoal cluster invite`. It admits the node `name`, and with --replace removes the member
`old`. The two names are equal if a new board takes over the name of a dead one.

A *view* is a node's response to `GET /v1/cluster`. A new node first appears in its list `met`, which has the nodes that
were discovered but are not members. Once added, it is a learner in `members`, and it votes when it has caught up.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Literal, NamedTuple

from shoal.base.findings import command, label
from shoal.errors import AlreadyExists, InvalidRequest, NotFound, Unavailable
from shoal.observe.cluster_findings import is_down, of_progress
from shoal.observe.cluster_view import Cluster, ClusterMember
from shoal.observe.locality import ADVICE, local_parts


class Next(NamedTuple):
    """What the inviter does next, and what both owners' terminals say meanwhile."""

    action: Literal["wait", "add", "remove", "finish"]
    text: str


def member_of(view: Cluster, node_id: str | None) -> ClusterMember | None:
    """Return the member with this name, if there is one."""
    return next((member for member in view.members if member.id == node_id), None)


def check_invitation(view: Cluster, name: str, old: str | None) -> None:
    """Raise a ShoalError unless the cluster can take the node `name`, in place of `old` if that is given."""
    if view.mode in {"single", "jetstream"}:
        raise InvalidRequest(
            f"this node runs in the mode {view.mode}. To grow a single node, run this command on its board"
        )
    if view.leader is None:
        raise Unavailable(
            "the cluster has no leader, so its members cannot change: start the nodes that are down. "
            "If most are lost for good, run `shoal cluster recover` first"
        )
    if old is not None and member_of(view, old) is None:
        names = ", ".join(member.id for member in view.members)
        raise NotFound(f"{old} is not a member: pass one of {names} to --replace, or leave that out")
    if (member := member_of(view, name)) is None:
        return
    if member.alive:
        advice = "choose another name" if old in {None, name} else f"finish with `shoal cluster remove {old}`"
        raise AlreadyExists(f"{name} is a running member already: {advice}")
    if old != name:
        raise AlreadyExists(
            f"{name} is a member that is down: start it, choose another name, or pass --replace {name}"
        )


def local_urls(store: str, noun: str, name: str, urls: Iterable[str | None]) -> Iterator[str]:
    """Warn of each URL that belongs to one board, in an input, output or alarm as listed without its secrets."""
    # `local_parts` gives "address" for a loopback address, and "file" for the path of a certificate file. Either may
    # stop working when another board becomes the leader.
    for url in filter(None, urls):
        for key in local_parts(url):
            how = f": see {command(store, noun, 'set', name, '--help')}" if key == "address" else ""
            yield f"warning: {label(store, noun, name)} uses {url}. {ADVICE[key]}{how}"


def local_defaults(store: str, urls: list[str]) -> Iterator[str]:
    """Warn likewise of the default targets of a store's alarms."""
    for url in urls:
        for key in local_parts(url):
            how = f": see {command(store, 'alarm', 'notify', '--help')}" if key == "address" else ""
            yield f"warning: {label(store, 'the default target', url)} belongs to one board. {ADVICE[key]}{how}"


def next_step(view: Cluster, name: str, key_hash: str, old: str | None, *, added: bool) -> Next:
    """Return the next step for the node that was enrolled with `key_hash`.

    The old member leaves last, so that a new board that never arrives costs the cluster nothing.
    """
    # Compare the key as well as the name, because whoever has a join token can get a certificate with this name too.
    if any(met.id == name and met.key_hash == key_hash for met in view.met):
        return Next("add", f"adding {name} to the cluster")
    member = member_of(view, name)
    # If the new node takes over the old one's name, `member` is still the old one until the new one is `added`.
    if member is None or (old == name and not added):
        return Next("wait", f"waiting for {name} to connect to the members' peer ports (usually TCP 4590)")
    if member.role == "learner" and not is_down(member):
        return Next("wait", str(of_progress(member) or f"{name} is receiving the cluster's events"))
    if not member.alive:
        return Next("wait", f"waiting for {name} to respond at {' or '.join(member.addresses)}")
    if old != name and member_of(view, old) is not None:
        return Next("remove", f"removing {old} from the cluster")
    alive = view.quorum.alive
    margin = max(0, view.quorum.margin)
    advice = "" if margin else ". Until one more node runs, appends stop if any node fails"
    return Next("finish", f"{name} has joined and votes: {alive} nodes run, and {margin} may fail{advice}")
