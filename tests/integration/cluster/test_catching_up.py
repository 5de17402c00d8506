"""Nodes that catch up in a cluster whose members have changed, and changes that would lose the quorum."""

from __future__ import annotations

import asyncio
import shutil
import threading

import pytest

from shoal.cluster import catch_up, member_progress
from shoal.observe.cluster_findings import of_own_view
from shoal.storage.transfer.exporter import Exporter
from shoal.storage.transfer.incoming_database import IncomingStore
from shoal_host.invitations.admission import next_step
from tests.support.erasure import erased
from tests.support.fakes.cluster_views import cluster_view
from tests.support.fixtures.cluster import in_process_cluster, voters
from tests.support.waiting import equal_to, eventually

pytestmark = pytest.mark.slow


@pytest.fixture
async def cluster(tmp_path, monkeypatch):
    async with in_process_cluster(tmp_path, monkeypatch) as made:
        yield made


async def fill(leader):
    """Append a history that takes several messages to send."""
    for _ in range(20):
        events = [{"event_type": "measured", "data": "x" * 20_000}] * 10
        assert (await leader.http.call("POST", "/v1/streams/history", events)).status == 201


async def add(cluster, node_id):
    leader = await cluster.leader()
    await cluster.start(node_id)
    await leader.change("join", address=cluster.peer_address(node_id))
    await eventually(lambda: leader.node.members.find(node_id).voter)
    assert cluster.up[node_id].node.members.find(node_id), "it was promoted before it had the history"
    await cluster.ready(node_id)


async def retire(cluster, node_id):
    await (await cluster.leader()).change("leave", node_id=node_id)
    await cluster.stop(node_id)


async def test_a_new_node_follows_a_leader_that_joined_later(cluster, caplog):
    await fill(await cluster.grow(1))
    await add(cluster, "n2")
    await cluster.restore_leader("n2")
    await add(cluster, "n3")
    await eventually(lambda: voters(cluster.up["n3"]), equal_to(3))
    assert "removed" not in caplog.text
    assert "split brain" not in caplog.text


async def test_a_new_node_follows_a_leader_that_was_added_again_with_its_old_key(cluster):
    leader = await cluster.grow(2)
    await retire(cluster, "n2")
    await cluster.wipe("n2")
    await fill(leader)
    await add(cluster, "n2")
    await cluster.restore_leader("n2")
    await retire(cluster, "n1")
    await add(cluster, "n3")
    last = await cluster.up["n3"].http.call("GET", "/v1/streams/history?from=199")
    assert [event["version"] for event in last.json["events"]] == [199]


async def test_a_member_that_was_off_while_all_others_were_replaced_catches_up(cluster, caplog):
    await cluster.grow()
    await cluster.stop("n3")
    await add(cluster, "n4")
    await add(cluster, "n5")
    await cluster.restore_leader("n4")
    await retire(cluster, "n1")
    await retire(cluster, "n2")
    caplog.clear()
    back = await cluster.start("n3")
    await eventually(lambda: back.node.members.find("n5") and not back.node.members.find("n2"))
    await cluster.ready("n3")
    assert "was removed" not in caplog.text


async def test_a_copy_from_when_the_founder_was_alone_stops_acknowledging(cluster):
    await cluster.grow(1)
    await cluster.stop("n1")
    await asyncio.to_thread(shutil.copytree, cluster.directory / "n1", cluster.directory / "copy")
    await cluster.start("n1")
    await add(cluster, "n2")
    await add(cluster, "n3")
    await cluster.stop("n1")
    await cluster.wipe("n1")
    (cluster.directory / "copy").rename(cluster.directory / "n1")
    copy = await cluster.start("n1")
    await eventually(
        lambda: copy.node._driver.leader is None and "only voter" in str(copy.node.why_unavailable())
    )
    assert (await copy.http.append("s", 1)).status == 503

    # Follow the advice.
    await cluster.stop("n1")
    await cluster.wipe("n1")
    await add(cluster, "n1")


async def test_a_member_is_not_removed_if_the_rest_would_have_no_quorum(cluster):
    leader = await cluster.grow()
    await cluster.stop("n3")
    await eventually(lambda: not leader.node.members.alive("n3"))
    refused = await leader.http.call("POST", "/v1/cluster/leave", {"node_id": "n2"})
    assert refused.status == 400
    assert "shoal cluster remove n3" in refused.json["detail"]
    await leader.change("leave", node_id="n3")
    await leader.change("leave", node_id="n2")
    assert (await leader.http.append("s", 1)).status == 201


async def test_a_learner_that_is_down_is_not_promoted(cluster):
    leader = await cluster.grow(1)
    await cluster.start("n2")
    await leader.change("join", address=cluster.peer_address("n2"), role="learner")
    await cluster.ready("n2")
    await cluster.stop("n2")
    await eventually(lambda: not leader.node.members.alive("n2"))
    refused = await leader.http.call("POST", "/v1/cluster/promote", {"node_id": "n2"})
    assert "n2 cannot be reached" in refused.json["detail"]
    assert (await leader.http.append("s", 1)).status == 201


async def test_a_former_card_with_a_members_name_does_not_hide_that_member(cluster):
    leader = await cluster.grow()
    await cluster.stop("n3")
    (cluster.directory / "n3").rename(cluster.directory / "former")
    await add(cluster, "n3")
    await asyncio.to_thread(shutil.copytree, cluster.directory / "tls/n3", cluster.directory / "tls/former")
    former = await cluster.start("former")
    await eventually(lambda: former.node.monitor.removed and leader.node.members.non_members())
    assert leader.node.node.feature_level.status().waits_for == []
    assert leader.node.members.margin == 1
    assert not cluster.up["n3"].node.monitor.removed
    assert (await cluster.up["n3"].view())["conflict"] == ""


async def test_a_copy_outlasts_long_steps_and_shows_them(cluster, monkeypatch, caplog):
    sender_done, receiver_done = threading.Event(), threading.Event()

    def work(connection, done):
        count = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 999) SELECT count(*) FROM n"
        while not done.wait(0.01):
            connection.execute(count).fetchall()

    async def stays_at(text):
        def shown():
            return next_step(cluster_view(**leader.node.view()), "n2", "", None, added=True).text

        await eventually(shown, equal_to(text))
        await asyncio.sleep(3)
        assert shown() == text
        for member in cluster.up.values():
            assert [each.level for each in of_own_view(cluster_view(**member.node.view()))] == ["info"]

    monkeypatch.setattr(catch_up, "SILENCE_S", 2)
    monkeypatch.setattr(member_progress, "STALLED_MS", 2_000)
    monkeypatch.setattr(Exporter, "_check_tables", lambda _, _name, db, _first: work(db, sender_done))
    monkeypatch.setattr(IncomingStore, "verify", lambda store, _: work(store.connection, receiver_done))
    leader = await cluster.grow(1)
    await fill(leader)
    await leader.http.append("gone", 1)
    await leader.node.node.store("main").streams.delete("gone", hard=True)
    await erased(leader.node.node)  # this empties the journal
    await cluster.start("n2")
    try:
        await leader.change("join", address=cluster.peer_address("n2"))
        await stays_at("n2 is receiving a copy of the databases: 99%")
        sender_done.set()
        await stays_at("n2 is checking its copy of the databases")
        assert (await leader.view())["members"][1]["progress"]["step"] == "check"
        assert "interrupted" not in caplog.text
        await cluster.stop("n2")  # this does not wait for the check
    finally:
        sender_done.set()
        receiver_done.set()
    await eventually((await cluster.start("n2")).node.must_reopen.is_set)
    await cluster.stop("n2")
    await cluster.start("n2")
    await eventually(lambda: voters(leader) == 2 and "progress" not in leader.node.view()["members"][1])
