"""Tests that an event position returned by the leader is valid on every node.

Such a position may become invalid only when the cluster is recovered from a single surviving node.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import shoal
from shoal.errors import OtherHistory
from shoal.types import ANY_VERSION, EventFilter, NewEvent
from shoal_host.local.cluster_layout import free_ports
from tests.support.fixtures.cluster import InProcessCluster, in_process_cluster
from tests.support.waiting import equal_to, eventually

ALL = EventFilter()


@pytest.fixture
async def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[InProcessCluster]:
    async with in_process_cluster(tmp_path, monkeypatch) as made:
        yield made


def condition(after: int) -> Any:
    """The body of an append that succeeds only if no event of type `other` exists after position `after`."""
    return {
        "writes": [{"stream_id": "t", "events": [{"event_type": "t", "data": 1}]}],
        "condition": {"query": {"items": [{"types": ["other"]}]}, "after": after},
    }


async def test_a_follower_accepts_every_position_that_its_leader_has_returned(
    cluster: InProcessCluster,
) -> None:
    """A follower accepts a position that it has not applied yet, even in a read with `local` consistency."""
    leader = await cluster.grow(2)
    follower = cluster.up["n2"].http
    for number in range(20):
        position = (await leader.http.append("s", number)).json["position"]
        read = await follower.call("GET", f"/v1/events?after={position}&consistency=local")
        assert (read.status, read.json["events"]) == (200, []), read.body
    for node in (leader.http, follower):
        position = (await node.append("s", 1)).json["position"]
        for other in (follower, leader.http):
            assert (await other.call("POST", "/v1/append", condition(position))).status == 201
    refused = await follower.call("POST", "/v1/append", condition(1_000))
    assert (refused.status, refused.code) == (400, "invalid-request")
    assert refused.json["head"] == leader.node.node.store("main").head


@pytest.mark.slow
async def test_a_client_that_read_events_that_a_recovered_node_lacks_gets_an_error(
    cluster: InProcessCluster,
) -> None:
    await cluster.grow()
    leader = await cluster.leader()
    away = next(node_id for node_id in cluster.up if cluster.up[node_id] is not leader)
    await leader.http.append("s", 1)
    await eventually(lambda: cluster.up[away].node.node.store("main").head, equal_to(1))
    await cluster.stop(away)
    await leader.http.append("s", 2, 3)
    async with shoal.connect(leader.http.url) as before:
        page = await before.streams.read_events(ALL)
        assert page.head == 3

    for node_id in list(cluster.up):
        await cluster.stop(node_id)
        await cluster.wipe(node_id)
    last = await cluster.start(away)
    await eventually(lambda: last.node.members.margin < 0 and last.node._driver.leader is None)
    await last.change("recover", node_id=away, cluster_id="reef")
    await cluster.ready(away)
    assert (await last.http.append("s", "two", "three", "four")).json["position"] == 4

    async with shoal.connect(last.http.url) as after:
        with pytest.raises(OtherHistory):
            await after.streams.read_events(ALL, page.next, history=before.history)
        assert len(await after.streams.read_all()) == 4
        history = after.history
    assert history != before.history

    await cluster.stop(away)
    last = await cluster.start(away)
    await cluster.ready(away)
    joined = await cluster.start("n9")
    await last.change("join", address=cluster.peer_address("n9"))
    await cluster.ready("n9")
    for member in (last, joined):
        response = await member.http.call("GET", "/v1/events?after=4", headers={"Shoal-History": history})
        assert (response.status, response.headers["Shoal-History"]) == (200, history)


@pytest.mark.slow
async def test_a_client_follows_a_recovered_node_which_refuses_the_former_leases(
    cluster: InProcessCluster,
) -> None:
    await cluster.grow()
    last_id, last = next(iter(cluster.up.items()))
    async with shoal.connect(last.http.url) as store:
        await store.streams.append("s", ANY_VERSION, [NewEvent("e", 1)])
        await store.subscriptions.create("all", None, "mail")
        (event,) = await store.subscriptions.pull("mail")
        await store.streams.append("other", ANY_VERSION, [NewEvent("e", 1)])
        await eventually(lambda: last.node.node.store("main").head, equal_to(2))
        for node_id in set(cluster.up) - {last_id}:
            await cluster.stop(node_id)
        await eventually(lambda: last.node.members.margin < 0 and last.node._driver.leader is None)
        await last.change("recover", node_id=last_id, cluster_id="reef")
        await cluster.ready(last_id)
        assert await store.streams.append("s", ANY_VERSION, [NewEvent("e", 2)]) == 1
        assert len(await store.streams.read("s")) == 2
    refused = await last.http.call("POST", "/v1/subscriptions/mail/ack", {"leases": [event.lease]})
    assert refused.code == "lease-expired"


@pytest.mark.slow
async def test_a_client_refuses_a_new_cluster_of_the_same_name_at_its_addresses(
    cluster: InProcessCluster,
) -> None:
    listens = {f"n{number}": f"127.0.0.1:{port}" for number, port in enumerate(free_ports(2), 1)}

    async def begin() -> None:
        for node_id in listens:
            cluster.peer_address(node_id)
        for node_id, listen in listens.items():
            await cluster.start(node_id, listen=listen)
        for node_id in listens:
            await cluster.ready(node_id)

    await begin()
    async with shoal.connect(*(f"http://{listen}" for listen in listens.values())) as store:
        await store.streams.append("s", ANY_VERSION, [NewEvent("e", 1)])
        for node_id in listens:
            await cluster.stop(node_id)
            await cluster.wipe(node_id)
        await begin()
        with pytest.raises(OtherHistory, match="has another store"):
            await store.streams.append("s", ANY_VERSION, [NewEvent("e", 2)])
    assert (await cluster.leader()).node.node.store("main").head == 0
