"""Tests that the last surviving node reports a lost quorum, and can be recovered as a one-node cluster."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from shoal import telemetry
from tests.support.fixtures.cluster import InProcessCluster, in_process_cluster, voters
from tests.support.waiting import equal_to, eventually


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InProcessCluster]:
    async with in_process_cluster(tmp_path, monkeypatch) as made:
        yield made


async def destroy(cluster: InProcessCluster, *node_ids: str) -> None:
    for node_id in node_ids:
        await cluster.stop(node_id)
        await cluster.wipe(node_id)


@pytest.mark.slow
async def test_the_last_of_three_recovers_and_others_are_added(cluster: InProcessCluster) -> None:
    await cluster.grow()
    leader = await cluster.leader()
    for number in range(5):
        assert (await leader.http.append("s", number)).status == 201
    last = cluster.up["n2"]
    await eventually(
        lambda: last.node.node.sequencer.decider.applied_index == leader.node._driver.commit_index
    )
    await destroy(cluster, "n1", "n3")
    await eventually(lambda: last.node.members.margin < 0 and last.node._driver.leader is None)
    ready = await last.http.call("GET", "/readyz")
    assert (ready.status, ready.code) == (503, "no-quorum")
    assert "shoal cluster recover" in ready.json["detail"]

    view = await last.change("recover", node_id="n2", cluster_id="reef")
    assert [member["id"] for member in view["members"]] == ["n2"]
    await cluster.ready("n2")
    assert (await last.http.append("s", 5)).status == 201

    await cluster.stop("n2")
    last = await cluster.start("n2")  # The recovery survives a restart.
    await cluster.ready("n2")
    for node_id in ("n1", "n4"):
        await cluster.start(node_id)
        await last.change("join", address=cluster.peer_address(node_id))
        await cluster.ready(node_id)
    await eventually(lambda: voters(last), equal_to(3))
    for node_id in ("n1", "n2", "n4"):
        await eventually(lambda node_id=node_id: cluster.up[node_id].node.node.store("main").head == 6)
        read = await cluster.up[node_id].http.call("GET", "/v1/streams/s?consistency=local")
        assert [event["data"] for event in read.json["events"]] == list(range(6))


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("body", "text"),
    [
        ({"node_id": "n2", "cluster_id": "reef"}, "another name was typed"),
        ({"node_id": "n1", "cluster_id": "reed"}, "another name was typed"),
        ({"node_id": "n1", "cluster_id": "reef"}, "the cluster has a quorum"),
    ],
)
async def test_recovery_is_refused_with_wrong_names_or_a_quorum(
    cluster: InProcessCluster, body: dict[str, Any], text: str
) -> None:
    leader = await cluster.grow(2)
    refused = await leader.http.call("POST", "/v1/cluster/recover", body)
    assert (refused.status, refused.code) == (400, "invalid-request")
    assert text in refused.json["detail"]
    assert voters(leader) == 2


@pytest.mark.slow
async def test_a_node_that_the_others_removed_cannot_be_recovered(
    cluster: InProcessCluster,
) -> None:
    """The node was down when it was removed, so its own log still lists it as a member."""
    leader = await cluster.grow()
    await cluster.stop("n3")
    await leader.change("leave", node_id="n3")
    out = await cluster.start("n3")
    await eventually(lambda: out.node.monitor.removed)
    assert out.node.members.find("n3") is not None
    await eventually(lambda: out.node.members.margin < 0)
    refused = await out.http.call("POST", "/v1/cluster/recover", {"node_id": "n3", "cluster_id": "reef"})
    assert (refused.status, refused.code) == (400, "invalid-request")
    assert "report that this node was removed" in refused.json["detail"]
    assert voters(leader) == 2


@pytest.mark.slow
async def test_telemetry_and_metrics_follow_the_quorum(cluster: InProcessCluster) -> None:
    received: list[tuple[str, ...]] = []
    names = [
        telemetry.CLUSTER_QUORUM_LOST,
        telemetry.CLUSTER_QUORUM_RESTORED,
        telemetry.CLUSTER_NODE_UP,
        telemetry.CLUSTER_NODE_DOWN,
    ]
    leader = await cluster.grow(2)
    telemetry.attach("test", names, lambda event, *_: received.append(event[2:]))
    try:
        page = (await leader.http.call("GET", "/metrics")).body.decode()
        assert "shoal_is_leader 1.0" in page
        assert "shoal_quorum_margin 0.0" in page
        assert "shoal_peers_connected 1.0" in page
        assert 'shoal_follower_lag_entries{node="n2"}' in page
        await cluster.stop("n2")
        await eventually(lambda: ("quorum", "lost") in received and ("node", "down") in received)
        page = (await leader.http.call("GET", "/metrics")).body.decode()
        assert "shoal_quorum_margin -1.0" in page
        await cluster.start("n2")
        await eventually(lambda: ("quorum", "restored") in received and ("node", "up") in received)
    finally:
        telemetry.detach("test")


@pytest.mark.slow
async def test_former_members_with_data_are_reported_as_a_split_brain(cluster: InProcessCluster) -> None:
    """One node is forcibly recovered as a single-node cluster. It reports a split brain if the old members return."""
    received: list[Any] = []
    telemetry.attach(
        "test", [telemetry.CLUSTER_SPLIT_BRAIN_DETECTED], lambda *arguments: received.append(arguments[2])
    )
    try:
        await cluster.grow()
        await cluster.stop("n1")
        await cluster.stop("n3")
        last = cluster.up["n2"]
        await eventually(lambda: last.node._driver.leader is None and last.node.members.margin < 0)
        await last.change("recover", node_id="n2", cluster_id="reef")
        await cluster.ready("n2")
        # Wait until the two stopped nodes are forgotten.
        await eventually(lambda: not last.node.members.discovered)
        assert received == []
        await cluster.start("n1")
        await cluster.start("n3")
        await eventually(lambda: received)
        assert received[0]["nodes"] == "n1,n3"
        assert {m["id"] for m in (await last.view())["members"]} == {"n2"}
    finally:
        telemetry.detach("test")


@pytest.mark.slow
async def test_removed_members_that_still_run_are_not_a_split_brain(
    cluster: InProcessCluster, caplog: pytest.LogCaptureFixture
) -> None:
    first = await cluster.grow()
    first.node.monitor.tick()
    for node_id in ("n2", "n3"):
        await first.change("leave", node_id=node_id)
    first.node.monitor.tick()  # the leader forgets n2 and n3, which then reconnect as non-members
    await eventually(lambda: len(first.node.members.non_members()), equal_to(2))
    first.node.monitor.tick()
    assert "split brain" not in caplog.text
    first.node.monitor._removed_keys.clear()  # as after a restart
    first.node.monitor.tick()
    assert "split brain" not in caplog.text
