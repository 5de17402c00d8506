"""What a cluster does about stores and subscriptions while its leader changes."""

from __future__ import annotations

import asyncio

import pytest

import shoal
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.nodes import events
from tests.support.fixtures.subscribed_node import leases, places


@pytest.fixture
async def cluster(tmp_path, monkeypatch):
    async with in_process_cluster(tmp_path, monkeypatch) as made:
        yield made


@pytest.mark.slow
async def test_dropping_stores_during_a_transfer_restarts_no_task(cluster, caplog):
    leader = await cluster.grow()
    paths = [f"/v1/stores/s{number}" for number in range(12)]
    for path in paths:
        assert (await leader.http.call("PUT", path)).status == 201
    await leader.change("transfer-leader", node_id="n2")
    # The new leader is now loading the tasks of these stores.
    dropped = await asyncio.gather(*(cluster.up["n2"].http.call("DELETE", path) for path in paths))
    assert {each.status for each in dropped} == {204}
    await cluster.up["n2"].change("transfer-leader", node_id="n1")
    assert [each for each in caplog.messages if "failed" in each] == []


@pytest.mark.slow
async def test_a_replay_through_a_follower_finds_the_events_that_the_leader_has_parked_lazily(cluster):
    leader = await cluster.grow()
    async with shoal.connect(leader.http.url) as store:
        await store.streams.append("a", shoal.ANY_VERSION, events(2))
        subscriptions = store.subscriptions
        await subscriptions.create("all", None, "s", ordered=True, ack_durability="lazy")
        await subscriptions.nack("s", leases(await subscriptions.pull("s"))[:1], "park")
        replayed = await cluster.up["n2"].http.call("POST", "/v1/subscriptions/s/parked/replay")
        assert replayed.json == {"replayed": 2}
        assert places(await subscriptions.pull("s")) == [1, 2]
