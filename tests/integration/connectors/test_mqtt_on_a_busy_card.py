"""A broker never repeats a message of QoS 0, so an input must stay connected while the leader's card is busy."""

from __future__ import annotations

import asyncio
import time

import pytest

from shoal.storage.journal.journal import Journal
from tests.integration.connectors.test_mqtt import broker  # noqa: F401 - a fixture
from tests.integration.connectors.test_mqtt_discovery_nodes import set_input, until_running, until_stored
from tests.support.fixtures.cluster import in_process_cluster

# ruff: noqa: F811 - the imported fixture is an argument of the test


@pytest.mark.slow
async def test_a_sync_of_three_seconds_costs_no_election_and_no_reading(tmp_path, monkeypatch, broker):
    sync, stalls = Journal._sync, [3]

    def busy(journal):
        if stalls and journal._segments[-1].path.is_relative_to(tmp_path / "n1"):
            time.sleep(stalls.pop())
        return sync(journal)

    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        leader = await cluster.grow(3)
        await set_input(leader.http, url=broker.url, topics=["door"])
        await until_running(leader.http)
        term = (await leader.view())["term"]
        monkeypatch.setattr(Journal, "_sync", busy)
        for value in range(16):
            await asyncio.to_thread(broker.publish, "door", str(value), 0)
            await asyncio.sleep(0.2)
        assert (stalls, (await leader.view())["term"]) == ([], term)
        await until_stored(leader.http, *range(16))
