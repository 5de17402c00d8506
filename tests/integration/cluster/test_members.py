"""Adding and removing members, with three nodes on one event loop over real TLS and HTTP."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from msgspec import structs

from shoal.cluster import cluster_node
from shoal.cluster import members as cluster_members
from shoal.cluster.monitor import ClusterMonitor
from shoal.errors import ConfigError, NoLeader, ShoalError, StorageError
from shoal.model.machine import feature_levels
from shoal.model.machine.commands import CreateStore, SaveSnapshot
from shoal.node import leadership, node
from shoal.peers.hello import OLD_RELEASE
from shoal.raft import membership
from shoal.raft.log import Configuration
from shoal.raft.log import Member as LogMember
from shoal.server.shoald import Shoald
from tests.support.fixtures.cluster import InProcessCluster, in_process_cluster, voters
from tests.support.fixtures.http_node import configured
from tests.support.fixtures.levels import add_next_level
from tests.support.waiting import containing, equal_to, eventually


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InProcessCluster]:
    async with in_process_cluster(tmp_path, monkeypatch) as made:
        yield made


async def test_one_node_grows_to_three(cluster: InProcessCluster) -> None:
    leader = await cluster.grow()
    view = await leader.view()
    assert (view["cluster_id"], view["leader"], view["role"]) == ("reef", "n1", "leader")
    assert {m["id"]: m["role"] for m in view["members"]} == {
        "n1": "leader",
        "n2": "follower",
        "n3": "follower",
    }
    assert view["quorum"] == {"size": 2, "alive": 3, "margin": 1}
    assert (view["status"], view["removed"], view["met"]) == ("", False, [])
    for member in cluster.up.values():
        assert (await member.http.call("GET", "/readyz")).status == 200


@pytest.mark.slow
async def test_a_member_refuses_to_start_in_single_mode(cluster: InProcessCluster) -> None:
    """A cluster member in single mode would accept requests, but could neither lead nor find a leader."""
    leader = await cluster.grow(2)
    await leader.http.append("s", 1)
    await cluster.stop("n2")
    with pytest.raises(ConfigError, match=r"of a cluster \(n1, n2\): start it with --mode cluster"):
        await Shoald(configured(cluster.directory / "n2")).__aenter__()
    await cluster.start("n2")
    await cluster.ready("n2")


async def test_a_node_that_lags_says_by_how_much(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monitor = (await cluster.grow(1)).node.monitor
    monkeypatch.setattr(ClusterMonitor, "lag_ms", 6_000)
    assert "6 s behind" in str(monitor.why_unavailable())


@pytest.mark.slow
async def test_an_empty_node_logs_what_it_waits_for(
    cluster: InProcessCluster, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.INFO, "shoal.cluster"):
        seed = cluster.peer_address("n2")
        await cluster.start("n1", bootstrap_expect=None, seeds=[seed])
        await eventually(lambda: caplog.text, containing("run `shoal cluster add n1`"))
        leader = await cluster.start("n2", bootstrap_expect=1)
        await cluster.ready("n2")
        await leader.change("join", address=cluster.peer_address("n1"))
        await eventually(lambda: caplog.text, containing("this node is a member of the cluster now"))


@pytest.mark.slow
async def test_a_store_that_is_not_replicated_yet_is_not_reported_as_missing(
    cluster: InProcessCluster,
) -> None:
    """The node must respond with "no leader", which makes a client retry. After "not found", a client gives up."""
    await cluster.grow()
    behind = cluster.up["n2"]
    store = behind.node.node._stores._open.pop("main")  # Simulate a node that has just started.
    reply = await behind.http.call("GET", "/v1/streams/s?consistency=local")
    assert (reply.status, reply.code) == (503, "no-leader")
    other = await behind.http.call("GET", "/v1/stores/other/streams/s?consistency=local")
    assert (other.status, other.code) == (404, "not-found")
    behind.node.node._stores._open["main"] = store


@pytest.mark.slow
async def test_a_follower_forwards_membership_changes(cluster: InProcessCluster) -> None:
    leader = await cluster.grow()
    view = await cluster.up["n2"].change("leave", node_id="n3")
    assert (view["node_id"], len(view["members"])) == ("n1", 2)
    assert voters(leader) == 2


@pytest.mark.slow
async def test_leadership_is_transferred_to_the_named_member(cluster: InProcessCluster) -> None:
    leader = await cluster.grow()
    assert (await leader.change("transfer-leader", node_id="n3"))["leader"] == "n3"
    assert (await cluster.leader()) is cluster.up["n3"]
    refused = await cluster.up["n3"].http.call("POST", "/v1/cluster/transfer-leader", {"node_id": "n9"})
    assert (refused.status, refused.code) == (400, "invalid-request")


@pytest.mark.slow
async def test_a_removed_node_reports_its_removal_and_does_not_disrupt_the_cluster(
    cluster: InProcessCluster, caplog: pytest.LogCaptureFixture
) -> None:
    leader = await cluster.grow()
    out = cluster.up["n3"]
    await leader.change("leave", node_id="n3")
    await eventually(lambda: out.node.monitor.removed)
    view = await out.view()
    assert view["removed"]
    assert "move its data directory aside" in view["status"]
    ready = await out.http.call("GET", "/readyz")
    assert (ready.status, ready.code) == (503, "unavailable")
    assert "shoal cluster add n3" in ready.json["detail"]
    await eventually(lambda: caplog.text, containing("this node was removed from the cluster"))
    term = leader.node._driver.term
    await eventually(
        lambda: out.node._driver.core.role, equal_to("pre-candidate")
    )  # The removed node campaigns.
    assert (await leader.http.append("s", 1)).status == 201
    assert leader.node._driver.term == term
    assert {m["id"] for m in (await leader.view())["members"]} == {"n1", "n2"}


@pytest.mark.slow
async def test_a_removed_leader_transfers_leadership_and_leaves(cluster: InProcessCluster) -> None:
    first = await cluster.grow()
    assert (await first.http.append("s", 1)).status == 201
    await first.change("leave", node_id="n1")
    await eventually(lambda: cluster.up["n2"].node._driver.leader in {"n2", "n3"})
    await eventually(lambda: first.node.monitor.removed)
    gone = cluster.up.pop("n1")
    leader = await cluster.leader()
    assert (await leader.http.append("s", 2)).status == 201
    assert {m["id"] for m in (await leader.view())["members"]} == {"n2", "n3"}
    await gone.stack.aclose()


@pytest.mark.slow
async def test_a_removed_node_with_its_data_is_not_added_again(cluster: InProcessCluster) -> None:
    leader = await cluster.grow()
    await leader.change("leave", node_id="n3")
    await cluster.stop("n3")
    await cluster.start("n3")
    await eventually(leader.node.members.non_members)
    refused = await leader.http.call(
        "POST", "/v1/cluster/join", {"node_id": "n3", "address": cluster.peer_address("n3")}
    )
    assert (refused.status, refused.code) == (400, "invalid-request")
    assert "move its data directory aside" in refused.json["detail"]
    assert "--adopt" in refused.json["detail"]


@pytest.mark.slow
async def test_a_discovered_node_that_was_turned_off_is_eventually_forgotten(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = await cluster.grow(2)
    await cluster.start("n3", seeds=[cluster.peer_address("n1")])
    await eventually(leader.node.members.non_members)
    await cluster.stop("n3")
    for _ in range(3):
        leader.node.members.forget_gone()
    assert [discovered["id"] for discovered in (await leader.view())["met"]] == ["n3"], (
        "the node may only be restarting"
    )
    monkeypatch.setattr(cluster_members, "SILENT_MS", 0)
    await eventually(lambda: not leader.node.members.non_members())
    assert leader.node.members.find("n2") is not None
    monkeypatch.undo()
    await cluster.start("n3", seeds=[cluster.peer_address("n1")])
    await eventually(leader.node.members.non_members)


@pytest.mark.slow
async def test_a_wiped_node_is_added_in_place_of_its_old_incarnation(cluster: InProcessCluster) -> None:
    leader = await cluster.grow()
    assert (await leader.http.append("s", 1)).status == 201
    before = leader.node.members.find("n3")
    await cluster.stop("n3")
    await cluster.wipe("n3")
    back = await cluster.start("n3")
    await eventually(leader.node.members.non_members)
    assert (await leader.view())["met"] == [
        {
            "id": "n3",
            "addresses": [cluster.peer_address("n3")],
            "empty": True,
            "key_hash": back.node.transport.identity.key_hash.hex(),
        }
    ]
    await leader.change("join", node_id="n3")
    await eventually(lambda: voters(leader), equal_to(3))
    after = leader.node.members.find("n3")
    assert before is not None
    assert after is not None
    assert before.incarnation != after.incarnation
    await cluster.ready("n3")
    await eventually(lambda: back.node.node.store("main").head, equal_to(1))
    read = await back.http.call("GET", "/v1/streams/s?consistency=local")
    assert [event["data"] for event in read.json["events"]] == [1]


@pytest.mark.slow
async def test_the_name_of_a_running_member_is_refused(cluster: InProcessCluster) -> None:
    leader = await cluster.grow()
    again = await leader.http.call("POST", "/v1/cluster/join", {"node_id": "n2"})
    assert (again.status, again.code) == (409, "already-exists")


@pytest.mark.slow
async def test_a_learner_remains_a_learner_until_it_is_promoted(cluster: InProcessCluster) -> None:
    leader = await cluster.grow(1)
    await cluster.start("n2")
    await leader.change("join", address=cluster.peer_address("n2"), role="learner")
    await cluster.ready("n2")
    await eventually(
        lambda: leader.node._driver.core.followers()["n2"][0] >= leader.node._driver.commit_index
    )
    for _ in range(3):  # Give the leader several chances to promote n2.
        await leader.node.members.reconcile()
    assert (await leader.view())["members"][1]["role"] == "learner"
    await leader.change("promote", node_id="n2")
    assert (await leader.view())["members"][1]["role"] == "follower"


async def test_an_undiscovered_node_is_not_added(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shoal.cluster.members.DISCOVERY_TIMEOUT_S", 0.05)
    leader = await cluster.grow(1)
    reply = await leader.http.call("POST", "/v1/cluster/join", {"node_id": "n7"})
    assert (reply.status, reply.code) == (404, "not-found")
    assert "mode = cluster" in reply.json["detail"]


@pytest.mark.parametrize("address", ["garbage", "127.0.0.1:99999", "127.0.0.1"])
async def test_an_invalid_address_is_refused_immediately(cluster: InProcessCluster, address: str) -> None:
    leader = await cluster.grow(1)
    reply = await leader.http.call("POST", "/v1/cluster/join", {"address": address})
    assert (reply.status, reply.code, reply.json["pointer"]) == (400, "invalid-request", "address")


async def test_a_leader_is_not_added_to_itself(cluster: InProcessCluster) -> None:
    leader = await cluster.grow(1)
    reply = await leader.http.call("POST", "/v1/cluster/join", {"node_id": "n1"})
    assert (reply.status, reply.code) == (409, "already-exists")


@pytest.mark.slow
async def test_a_node_that_was_removed_and_wiped_can_be_added_immediately(cluster: InProcessCluster) -> None:
    """The node can be added although the leader still has its old hello message, which said that it had data."""
    leader = await cluster.grow()
    discovered = leader.node.members.discovered["n3"]
    remembered = structs.replace(discovered, hello=structs.replace(discovered.hello, empty=False))
    await leader.change("leave", node_id="n3")
    await cluster.stop("n3")
    await cluster.wipe("n3")
    await cluster.start("n3", seeds=[])
    leader.node.members.discovered["n3"] = remembered
    await leader.change("join", node_id="n3", address=cluster.peer_address("n3"))
    await eventually(lambda: voters(leader), equal_to(3))


@pytest.mark.slow
async def test_a_leadership_transfer_that_times_out_has_an_unknown_outcome(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = await cluster.grow()
    driver: Any = cluster.up["n2"].node._driver
    monkeypatch.setattr(driver, "receive", lambda *_: None)  # n2 ignores all Raft messages.
    reply = await leader.http.call("POST", "/v1/cluster/transfer-leader", {"node_id": "n2"})
    assert (reply.status, reply.code, reply.json["outcome"]) == (503, "unavailable", "unknown")


@pytest.mark.slow
async def test_requests_fail_immediately_after_a_long_time_without_a_leader(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An immediate refusal shows that the request was not applied, whereas a timeout leaves the outcome unknown."""
    monkeypatch.setattr(leadership, "PATIENCE_MS", 0)
    leader = await cluster.grow()
    await leader.http.append("s", 1)
    await cluster.stop("n1")
    await cluster.stop("n3")
    last = cluster.up["n2"]
    await eventually(lambda: last.node._driver.leader is None and last.node.members.margin < 0)
    for call in (
        last.http.append("s", 2),
        last.http.call("GET", "/v1/streams/s"),
        last.http.call("GET", "/v1/streams/s?consistency=linearizable"),
        last.http.call("POST", "/v1/cluster/leave", {"node_id": "n3"}),
    ):
        refused = await call
        assert (refused.status, refused.code, refused.json["outcome"]) == (503, "no-quorum", "not-applied")
        assert "n1, n3 cannot be reached" in refused.json["detail"]
    assert (await last.http.call("GET", "/v1/streams/s?consistency=local")).json["version"] == 0


@pytest.mark.slow
async def test_a_removed_node_refuses_writes_with_the_reason(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leadership, "PATIENCE_MS", 0)
    leader = await cluster.grow()
    gone = cluster.up["n3"]
    await leader.change("leave", node_id="n3")
    await eventually(lambda: gone.node.monitor.removed)
    refused = await gone.http.append("s", 1)
    assert (refused.status, refused.code, refused.json["outcome"]) == (503, "unavailable", "not-applied")
    assert "this node was removed from the cluster" in refused.json["detail"]


@pytest.mark.slow
async def test_the_last_node_stops_without_waiting_for_a_quorum(cluster: InProcessCluster) -> None:
    leader = await cluster.grow(2)
    await cluster.stop("n2")
    never = leader.node.node.sequencer.submit(CreateStore("more"), 0, timeout_ms=60_000)
    await asyncio.wait_for(cluster.stop("n1"), node.OUTCOME_S + 5)
    with pytest.raises(ShoalError) as caught:
        await never
    assert isinstance(caught.value, NoLeader) or caught.value.outcome == "unknown"


async def test_the_last_voter_cannot_be_removed(cluster: InProcessCluster) -> None:
    leader = await cluster.grow(1)
    reply = await leader.http.call("POST", "/v1/cluster/leave", {"node_id": "n1"})
    assert (reply.status, reply.code) == (400, "invalid-request")
    assert "last voter" in reply.json["detail"]


@pytest.mark.slow
async def test_a_partly_completed_add_of_a_wiped_node_is_reported(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = await cluster.grow()
    await cluster.stop("n3")
    await cluster.wipe("n3")
    await cluster.start("n3")
    await eventually(leader.node.members.non_members)

    def refuses(before: Configuration, learner: LogMember) -> Configuration:
        raise NoLeader("leadership changed meanwhile")

    monkeypatch.setattr(membership, "with_learner", refuses)
    reply = await leader.http.call("POST", "/v1/cluster/join", {"node_id": "n3"})
    assert (reply.status, reply.json["outcome"]) == (503, "unknown")
    assert "Add it again" in reply.json["detail"]
    monkeypatch.undo()
    await leader.change("join", node_id="n3")
    await eventually(lambda: voters(leader), equal_to(3))


async def test_an_exception_in_the_periodic_task_stops_the_node(
    cluster: InProcessCluster, caplog: pytest.LogCaptureFixture
) -> None:
    """A node that kept running without its periodic task would appear healthy but do nothing."""
    member = await cluster.grow(1)

    def breaks() -> None:
        raise ZeroDivisionError("as a defect would")

    member.node._measure = breaks  # type: ignore[method-assign]
    with pytest.raises(StorageError, match="a defect in shoal ended the node"):
        await asyncio.wait_for(member.shoald.run(asyncio.Event()), 10)
    assert "in breaks" in caplog.text


@pytest.mark.slow
async def test_a_follower_reports_the_progress_of_every_member(cluster: InProcessCluster) -> None:
    await cluster.grow(2)
    view = (await cluster.up["n2"].http.call("GET", "/v1/cluster/progress")).json
    assert view["node_id"] == "n1"
    assert [member["match_index"] > 0 for member in view["members"]] == [True, True]


@pytest.mark.slow
async def test_a_new_cluster_begins_at_the_latest_feature_level(cluster: InProcessCluster) -> None:
    leader = await cluster.grow()
    level = await leader.http.call("GET", "/v1/cluster/level")
    assert level.json == {
        "confirmed": feature_levels.LATEST_LEVEL,
        "latest": feature_levels.LATEST_LEVEL,
        "changes": [],
        "waits_for": [],
    }


@pytest.mark.slow
async def test_a_feature_level_is_confirmed_when_every_member_understands_it(
    cluster: InProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = await cluster.grow()
    members = leader.node.members
    now, later = feature_levels.LATEST_LEVEL, feature_levels.LATEST_LEVEL + 1
    add_next_level(monkeypatch)
    asked = await cluster.up["n2"].http.call("GET", "/v1/cluster/level")
    assert asked.json["changes"] == ["Everything is new."]
    assert asked.json["waits_for"] == [
        f"n2 runs a release that supports levels up to {now}",
        f"n3 runs a release that supports levels up to {now}",
    ]
    old_hello = structs.replace(members.discovered["n2"].hello, feature_level=1)
    refusal = members.admission.refusal(structs.replace(members.discovered["n2"], hello=old_hello))
    assert refusal is not None
    assert refusal.reason == OLD_RELEASE
    await members.reconcile()
    monkeypatch.setattr(SaveSnapshot, "level", later)
    for each in cluster.up.values():
        refused = await each.http.call("PUT", "/v1/streams/s/snapshots/0", {"data": 1})
        assert (refused.status, "then run `shoal cluster confirm`" in refused.json["detail"]) == (400, True)
    early = await leader.http.call("POST", "/v1/cluster/confirm", {"level": later})
    assert (early.status, early.json["outcome"]) == (503, "not-applied")
    assert "n2 runs a release" in early.json["detail"]
    monkeypatch.setattr(cluster_node, "LATEST_LEVEL", later)
    for node_id in ("n2", "n3"):  # Update these nodes.
        await cluster.stop(node_id)
        await cluster.start(node_id)
        await cluster.ready(node_id)
    await members.reconcile()
    assert members.configuration.feature_level == now, "nobody has confirmed it"
    other = await leader.http.call("POST", "/v1/cluster/confirm", {"level": now})
    assert (other.status, other.code) == (400, "invalid-request")
    for _ in range(2):  # Confirming is idempotent.
        confirmed = await cluster.up["n2"].http.call("POST", "/v1/cluster/confirm", {"level": later})
        assert (confirmed.status, confirmed.json["confirmed"]) == (200, later)
    assert (await leader.http.call("PUT", "/v1/streams/s/snapshots/0", {"data": 1})).status == 204
    monkeypatch.setattr(cluster_node, "LATEST_LEVEL", now)
    await cluster.start("n4")
    old = await leader.http.call("POST", "/v1/cluster/join", {"address": cluster.peer_address("n4")})
    assert (old.status, old.code) == (400, "invalid-request")
    assert "install shoal" in old.json["detail"]
    await eventually(lambda: cluster.up["n2"].node.members.configuration.feature_level, equal_to(later))
    await cluster.stop("n2")
    monkeypatch.setattr(feature_levels, "LATEST_LEVEL", now)
    with pytest.raises(StorageError, match=f"levels up to {now}"):
        await cluster.start("n2")
