"""Finds problems in the cluster status that each node reports, for `shoal cluster status` and `shoal doctor`."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal
from urllib.parse import urlsplit

from shoal.base.address import is_loopback
from shoal.config.settings import HTTPS_ADVICE
from shoal.errors import Forbidden, ShoalError, Unauthorized
from shoal_host.admin.cluster_client import NodeResponse, View, reported_views

MAX_LAG_ENTRIES = 1_000
"""A member that lags by more entries than this is reported."""
_EARLY_VERSION = "0.1.0"
"""The version of all releases up to the feature level `_LAST_EARLY_LEVEL`. Their cluster status states no version."""
_LAST_EARLY_LEVEL = 3
_BOOTSTRAP_ADVICE = (
    "nodes find each other on one network through a shared secret (--secret-file), or through --seed with the "
    "peer address of another node"
)

Level = Literal["error", "warning", "info"]


@dataclass(frozen=True, slots=True)
class Finding:
    """A problem or notice for the operator, with the recommended action."""

    level: Level
    what: str
    remedy: str

    def fields(self) -> dict[str, str]:
        """The fields that --json prints."""
        return {"level": self.level, "what": self.what, "do": self.remedy}


def best_view(found: Sequence[View]) -> View:
    """Return the most authoritative cluster status: that of the leader with the highest term.

    If no node is leader, return the status from the most up-to-date node.
    """
    return max(found, key=lambda view: (view["role"] == "leader", view["term"], view["last_index"]))


def on_jetstream(view: View) -> bool:
    """Return whether the cluster keeps its log in JetStream. Nodes on old releases report no mode."""
    return view.get("mode") == "jetstream"


def diagnose(responses: Sequence[NodeResponse]) -> list[Finding]:
    """Return the findings for the responses of the queried nodes, the most severe first."""
    found = reported_views(responses)
    if not found:
        return [Finding("error", str(each.error), _remedy(each.error)) for each in responses]
    responses = _without_unproven_removals(responses, best_view(found))
    found = reported_views(responses)
    view = best_view(found)
    findings = [
        *_clusters(found),
        *_conflicts(found),
        *_leaders(found),
        *_quorum(view, {each["node_id"] for each in found}),
        *_nats(view),
        *_down(view, responses),
        *(finding for each in found for finding in _of_node(each)),
        *_members(view),
        *(_non_members(view) if view["members"] else ()),
    ]
    order = ("error", "warning", "info")
    return sorted(findings, key=lambda finding: order.index(finding.level))


def plain_http(responses: Sequence[NodeResponse]) -> list[Finding]:
    """Return a warning if nodes serve other machines without HTTPS, although they have certificates.

    This is no part of `diagnose`, because such a cluster is healthy, and its owner may have chosen this.
    """
    names = sorted({view["node_id"] for view in reported_views(responses) if _serves_plain_http(view)})
    what = f"clients of {', '.join(names)} use plain HTTP, so tokens and events are not encrypted"
    return [Finding("warning", what, HTTPS_ADVICE)] if names else []


def _serves_plain_http(view: View) -> bool:
    if "plain_http" in view:
        return bool(view["plain_http"])
    # An earlier release shows it only by its URL. A node without peer addresses has no cluster's certificate.
    own = (each for each in view["members"] if each["id"] == view["node_id"] and each["addresses"])
    urls = () if on_jetstream(view) else (urlsplit(each["url"]) for each in own)
    return any(url.scheme == "http" and not is_loopback(url.hostname or "") for url in urls)


def accepts_writes(findings: Iterable[Finding]) -> bool:
    """Return True if no finding is an error. The cluster then accepts writes and has no split brain."""
    return all(finding.level != "error" for finding in findings)


def _without_unproven_removals(responses: Sequence[NodeResponse], best: View) -> list[NodeResponse]:
    """Replace each node's claim that it was removed, and its advice, unless a leader with a quorum confirms the claim.

    A node of an earlier release believes any peer that refuses it. And while the cluster has no leader, the data of a
    removed node may be the only copy left.
    """
    leads = best["role"] == "leader" and best["quorum"]["margin"] >= 0
    members = {member["id"] for member in best["members"]}

    def checked(each: NodeResponse) -> NodeResponse:
        view = each.view
        if view is None or not view["removed"]:
            return each
        is_current = leads and best["cluster_id"] == view["cluster_id"] and best["term"] >= view["term"]
        if is_current and view["node_id"] not in members:
            return each
        doubt = "the leader lists a member of that name" if is_current else "no leader confirms that"
        status = f"it does not count itself as a member, but {doubt}. Keep its data"
        return replace(each, view=view | {"removed": False, "unproven": True, "status": status})

    return [checked(each) for each in responses]


def _clusters(found: Sequence[View]) -> Iterator[Finding]:
    ids = sorted({view["cluster_id"] for view in found})
    if len(ids) > 1:
        yield Finding(
            "error",
            f"the queried nodes belong to {len(ids)} clusters: {', '.join(ids)}",
            "specify only nodes that belong to the same cluster",
        )


def _leaders(found: Sequence[View]) -> Iterator[Finding]:
    leaders = sorted((v["term"], v["node_id"]) for v in found if v["role"] == "leader")
    if len({node_id for _, node_id in leaders}) <= 1 or len({v["cluster_id"] for v in found}) > 1:
        return
    leaders_text = " and ".join(f"{node_id} leads in term {term}" for term, node_id in leaders)
    yield Finding(
        "error",
        f"split brain: {leaders_text}",
        "check again in a few seconds: a leader that was cut off notices and steps down. If both remain, somebody ran "
        "`shoal cluster recover` while other nodes were alive, and each group may have events that the other lacks: "
        "save a backup of each with `shoal backup`, then stop one group and add its nodes, empty, to the other",
    )


def _conflicts(found: Sequence[View]) -> Iterator[Finding]:
    """Yield a finding for each node that reports an identity conflict. Nodes on old releases never report one."""
    for view in found:
        what, _, remedy = view.get("conflict", "").partition(". ")
        if what:
            yield Finding("warning" if view["members"] else "error", what, remedy)


def _quorum(view: View, responding: Container[str]) -> Iterator[Finding]:
    quorum = view["quorum"]
    voting = [m for m in view["members"] if m["role"] != "learner"]
    if not view["members"]:
        yield Finding("error", view["status"] or "no cluster has formed yet", _BOOTSTRAP_ADVICE)
    elif quorum["margin"] < 0 and on_jetstream(view):
        yield Finding("error", "the log in JetStream cannot be written", view["status"])
    elif quorum["margin"] < 0:
        missing = [m["id"] for m in voting if not m["alive"]]
        down, running = ", ".join(missing), ", ".join(name for name in missing if name in responding)
        remedy = (
            view["status"] or f"start {down}; only if they are permanently lost, run shoal cluster recover"
        )
        yield Finding(
            "error",
            f"no quorum: {quorum['alive']} of {len(voting)} voters are alive and {quorum['size']} are needed; nothing "
            f"can be written. Unreachable: {down}",
            f"check the network between the nodes, since these are still running: {running}"
            if running
            else remedy,
        )
    elif view["leader"] is None:
        remedy = view["status"] or "wait a second or two: an election is in progress"
        yield Finding("error", "there is no leader", remedy)
    elif quorum["margin"] == 0 and len(voting) > 1:
        what = "no node may fail now: after one more failure, nothing can be written"
        yield Finding("warning", what, _how_to_gain_a_voter(view["members"]))


def _how_to_gain_a_voter(members: Sequence[dict[str, Any]]) -> str:
    if not all(m["alive"] for m in members if m["role"] != "learner"):
        return "bring back the node that is down"
    if learner := next((m["id"] for m in members if m["role"] == "learner" and m["alive"]), None):
        return (
            f"wait until {learner} has caught up and votes, or promote it if it was added with --role learner"
        )
    return "add a node: shoal cluster add NODE, with --role witness if it should never lead"


def _nats(view: View) -> Iterator[Finding]:
    """Yield a finding if a NATS server that stores the log is missing. Nodes on old releases never report one."""
    if (nats := view.get("nats")) and nats["missing"]:
        yield Finding(
            "warning",
            f"the NATS server {', '.join(nats['missing'])} is down or behind",
            "bring it back, and restart no other NATS server until it has caught up",
        )


def _down(view: View, responses: Sequence[NodeResponse]) -> Iterator[Finding]:
    responding = {each["node_id"]: each for each in reported_views(responses)}
    for member in view["members"]:
        name = member["id"]
        if not member["alive"] and name not in responding:
            gone = f"; if it is permanently lost: shoal cluster remove {name}" if view["leader"] else ""
            if on_jetstream(view):
                gone = "; a node that was thrown away leaves the list by itself"
            yield Finding(
                "warning",
                f"{name} is down: neither {view['node_id']} nor this machine can reach it",
                f"check that the board has power and that shoald is running{gone}",
            )
        elif not member["alive"] and not _was_wiped(view, name):
            status = responding[name]["status"]
            where = " ".join(member["addresses"]) or "its peer address"
            yield Finding(
                "warning",
                f"{view['node_id']} cannot reach {name}, although this machine can",
                f"{name} reports: {status}" if status else f"check the network between them, at {where}",
            )
    down = {member["url"].rstrip("/") for member in view["members"] if not member["alive"]}
    listed = {member["url"].rstrip("/") for member in view["members"]}
    for each in responses:
        if each.error is None or each.url in down:
            continue
        is_silent = each.error.facts.get("connection") in ("refused", "failed")
        if is_silent and view["leader"] and each.url not in listed:
            yield Finding(
                "warning",
                f"{str(each.error).partition('; ')[0]}, and no member is listed with this address",
                "if its node was removed from the cluster, take the address out of SHOAL_URL or --url; otherwise "
                "check the address and that node",
            )
        else:
            yield Finding("warning", f"{each.url}: {each.error}", _remedy(each.error))


def _remedy(error: ShoalError | None) -> str:
    if isinstance(error, Unauthorized | Forbidden):
        return "pass a token with --token-file; a new token takes a moment to reach all nodes"
    return "check that shoald is running there and that this machine can reach it"


def _was_wiped(view: View, name: str) -> bool:
    return any(peer["empty"] and peer["id"] == name for peer in view["met"])


def _of_node(view: View) -> Iterator[Finding]:
    name = view["node_id"]
    if view["disk_full"]:
        yield Finding(
            "warning",
            f"the disk of {name} is full: it refuses appends",
            f"free some space on {name}, or delete streams permanently (--hard); reads still work",
        )
    if view["removed"]:
        yield Finding("warning", f"{name}: {view['status']}", f"wipe {name} and add it again, or turn it off")
    elif view.get("unproven"):
        yield Finding(
            "warning",
            f"{name}: {view['status']}",
            "start the members that are down, update those that run an earlier release, and check again with the "
            "--url of every node",
        )
    elif view["status"] and view["members"] and view["leader"] is not None:
        yield Finding("info", f"{name}: {view['status']}", "no action is needed unless this persists")


def _members(view: View) -> Iterator[Finding]:
    for member in view["members"]:
        if member["role"] == "learner" and member["alive"]:
            yield Finding(
                "info",
                f"{member['id']} is a learner and does not vote",
                f"wait: it votes when it has caught up. If it was added with --role learner, run shoal cluster promote "
                f"{member['id']}",
            )
        if (member["lag"] or 0) > MAX_LAG_ENTRIES and member["alive"]:
            yield Finding(
                "warning",
                f"{member['id']} is {member['lag']:,} entries behind",
                "wait, or check its disk and network",
            )


def _non_members(view: View) -> Iterator[Finding]:
    members = {member["id"] for member in view["members"]}
    for peer in view["met"]:
        name = peer["id"]
        if peer["empty"] and name in members:
            what = f"{name} was wiped and waits to be added again"
            yield Finding("warning", what, f"shoal cluster add {name}")
        elif peer["empty"]:
            yield Finding("info", f"{name} waits to be added", f"shoal cluster add {name}")
        elif view["role"] == "leader":  # the members that any other node knows may be outdated
            where = " ".join(peer["addresses"])
            who = f"a second node named {name}, at {where}," if name in members else name
            yield Finding(
                "warning",
                f"{who} holds data of this cluster and is not a member of it",
                "turn it off, and keep its data, which may hold events that the cluster lacks",
            )


def release_of(view: View) -> tuple[str, int]:
    """Return the version of the node that reported `view`, and the latest feature level that it supports.

    The early releases state neither, so they are recognised by the field that each of them added to the status.
    """
    if "version" in view:
        return view["version"], view["latest_level"]
    return _EARLY_VERSION, 3 if "mode" in view else 2 if "conflict" in view else 1


def _reported_release(member: dict[str, Any]) -> tuple[str, int | None]:
    """Like `release_of`, from what another node knows of a member. One that is down may return with any release."""
    level = member.get("latest_level") if member["alive"] else None
    if not level:
        return "unknown", None
    return _EARLY_VERSION if level <= _LAST_EARLY_LEVEL else "unknown", level


def member_rows(view: View, found: Sequence[View]) -> list[tuple[Any, ...]]:
    """Return (id, role, url, alive, lag, version, latest level) for each member in the cluster status `view`.

    If `view` lacks a member's lag, the lag is computed from that member's own status in `found`.
    """
    own = {each["node_id"]: each for each in found}
    rows = []
    for member in view["members"]:
        responses = own.get(member["id"])
        alive = "yes" if member["alive"] else "no"
        lag = member["lag"]
        if lag is None and responses is not None:
            lag = max(0, view["commit_index"] - responses["applied_index"])
        release = _reported_release(member) if responses is None else release_of(responses)
        rows.append((member["id"], member["role"], member["url"], alive, lag, *release))
    return rows
