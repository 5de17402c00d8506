"""What must hold after every procedure."""

from __future__ import annotations

import json
import re
import time
from typing import Any

from tests.support.aged.boards import Board, NotYet, expect, replace_directory
from tests.support.aged.cluster import Cluster
from tests.support.waiting import anything, eventually_sync

SUBSCRIPTION = "shipping"
POLICY = "log"
INTRUSION_S = 1.5
"""How long a node that must stay out gets to come in. A member needs a fraction of this."""

_ALARMING_LOG = re.compile(r"this node was removed|Traceback")
_DESTRUCTIVE_ADVICE = re.compile(r"\bwipe\b|aside|was removed|cluster recover")


def check(cluster: Cluster) -> None:
    """The cluster takes events, its running members agree and lack nothing, and its advice harms none of them."""
    for board in cluster.running:
        board.disconnect()
    cluster.write()
    leader = settle(cluster)
    stored = [
        eventually_sync(lambda board=board: _stored(cluster, board), anything, ignoring=NotYet)
        for board in cluster.running
        if cluster.roles[board.name] != "witness"
    ]
    assert all(each == stored[0] for each in stored), "the members have different events"
    for board in cluster.running:
        eventually_sync(lambda board=board: _check_tokens(cluster, board), anything, ignoring=NotYet)
        alarming = [line for line in board.log.splitlines() if _ALARMING_LOG.search(line)]
        assert not alarming, f"{board.name} is a healthy member, and logs {alarming}"
    check_advice(cluster)
    eventually_sync(lambda: _check_settings(cluster, leader), anything, ignoring=NotYet)


def _check_settings(cluster: Cluster, board: Board) -> None:
    assert cluster.get(board, f"/v1/subscriptions/{SUBSCRIPTION}")["checkpoint"] == cluster.checkpoint
    assert [policy["name"] for policy in cluster.get(board, "/v1/retention")["policies"]] == [POLICY]


def settle(cluster: Cluster) -> Board:
    """Wait until the running members have the expected roles and follow one leader, and return the leader."""

    def attempt() -> Board:
        views = [cluster.view(board) for board in cluster.running]
        for view in views:
            assert not view["removed"], f"{view['node_id']} is a member, and says: {view['status']}"
        for view in views:
            roles = {member["id"]: _role(member) for member in view["members"]}
            alive = {member["id"] for member in view["members"] if member["alive"]}
            expect(roles == cluster.roles, view)
            expect(alive == {board.name for board in cluster.running}, view)
            # A witness is listed as such before it votes, so only the quorum shows that it has caught up.
            expect(view["quorum"]["alive"] == sum(roles[name] != "learner" for name in alive), view)
            expect(view["leader"] == views[0]["leader"], views)
            expect(cluster.roles.get(view["leader"]) == "voter" and view["leader"] in alive, view)
            expect(view["commit_index"] == views[0]["commit_index"], views)
            expect(not (view["status"] or view["conflict"]), view)
            for member in view["members"]:
                expect(not member["alive"] or member["url"] == cluster[member["id"]].url, view)
        return cluster[views[0]["leader"]]

    return eventually_sync(attempt, anything, ignoring=NotYet)


def lead(cluster: Cluster, name: str) -> None:
    """Make a member the leader. An overloaded machine may cause an election at any time, so this tries again."""

    def attempt() -> None:
        if settle(cluster).name != name:
            done = cluster.run(f"cluster transfer-leader {name}")
            expect(done.returncode == 0 and settle(cluster).name == name, done)

    eventually_sync(attempt, anything, ignoring=NotYet)


def _role(member: dict[str, Any]) -> str:
    return "voter" if member["role"] in {"leader", "follower"} else member["role"]


def _stored(cluster: Cluster, board: Board) -> list[tuple[int, str]]:
    """Check a member's own events and snapshots, and return the position and id of each event."""
    events, page = [], {"next": 0, "head": 1}
    while page["next"] < page["head"]:
        page = cluster.get(board, f"/v1/events?consistency=local&limit=10000&after={page['next']}")
        events += page["events"]
    found = {(event["stream_id"], event["version"]): event["data"]["text"] for event in events}
    lost = [key for key, text in cluster.events.items() if found.get(key) != text]
    expect(not lost, f"{board.name} lacks {len(lost)} events, such as {lost[:3]}")
    expect(
        len(events) == len(cluster.events), f"{board.name} has {len(events)} events of {len(cluster.events)}"
    )
    for stream, version in cluster.snapshots.items():
        snapshot = cluster.get(board, f"/v1/streams/{stream}/snapshots/{version}?consistency=local")
        assert snapshot["data"] == {"of": stream}
    return [(event["position"], event["event_id"]) for event in events]


def _check_tokens(cluster: Cluster, board: Board) -> None:
    for tokens, wanted in ((cluster.valid_tokens, 200), (cluster.revoked_tokens, 401)):
        for token in tokens:
            status, _ = board.get("/v1/cluster", token, cluster.ca_file)
            expect(status == wanted, f"{board.name} responds to a token with {status}, not {wanted}")


def check_advice(cluster: Cluster) -> None:
    """`shoal cluster status` and `shoal doctor` succeed, reach every running member, and threaten none."""
    status = json.loads(cluster.shoal("cluster status --json"))
    reached = {board["view"]["node_id"] for board in status["boards"] if board["view"]}
    assert reached >= {board.name for board in cluster.running}, status["boards"]
    steps = eventually_sync(lambda: _doctor_steps(cluster), anything, ignoring=NotYet)
    for finding in (*status["findings"], *steps):
        text = f"{finding['what']}. {finding['do']}"
        if _DESTRUCTIVE_ADVICE.search(text):
            assert not any(board.name in text for board in cluster.running), text


def _doctor_steps(cluster: Cluster) -> list[dict[str, str]]:
    """Run `shoal doctor`, which must succeed. Raises NotYet if its only complaint is an election.

    Members reconnect after a change of keys, and on a busy machine that can take longer than the election timeout.
    """
    done = cluster.run("doctor --json")
    output = f"shoal doctor --json: {done.stdout}{done.stderr}"
    assert done.stdout, output
    steps = json.loads(done.stdout)["steps"]
    failures = [step["what"] for step in steps if step["result"] == "FAILS"]
    if failures and all("an election takes" in what or what == "there is no leader" for what in failures):
        raise NotYet(output)
    assert done.returncode == 0, output
    return steps


def check_outsiders(cluster: Cluster) -> None:
    """Removed nodes that run again with their data, and a member with a retired key, get no events."""
    outsiders = [board for board in cluster.removed if board.data.exists()]
    cluster.start(*outsiders)
    name = next(reversed(cluster.retired_keys), None)
    if name is None:
        _check_kept_out(cluster, outsiders)
    else:
        member, keys = cluster[name], cluster.home / "present-keys"
        role = cluster.roles[name]
        member.stop()
        replace_directory(keys, member.tls)
        replace_directory(member.tls, cluster.home / cluster.retired_keys[name])
        member.trusts = member.tls / "ca.pem"
        cluster.start(member)
        del cluster.roles[name]
        _check_kept_out(cluster, [*outsiders, member])
        cluster.roles[name] = role
        member.stop()
        member.trusts = None
        replace_directory(member.tls, keys)
        cluster.start(member)
    for board in outsiders:
        board.kill()
    check(cluster)


def _check_kept_out(cluster: Cluster, outsiders: list[Board]) -> None:
    cluster.write()
    written = max(cluster.view(board)["commit_index"] for board in cluster.running)
    time.sleep(INTRUSION_S)
    for board in outsiders:
        view = cluster.view(board)
        assert view["leader"] is None, f"{board.name} got in: {view}"
        assert view["last_index"] < written, f"{board.name} got in: {view}"
