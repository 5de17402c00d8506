"""Tests the header by which a refusal lists what the node can do."""

from __future__ import annotations

import pytest

from tests.support.fixtures.cluster import in_process_cluster


@pytest.mark.slow
async def test_a_follower_passes_on_what_its_leader_supports(tmp_path, monkeypatch) -> None:
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        leader = await cluster.grow(2)
        follower = next(each for each in cluster.up.values() if each is not leader)
        reply = await follower.http.call("POST", "/v1/alarms/missing/test")
    assert reply.status == 404
    assert {"archives", "skip-known"} < set(reply.headers["Shoal-Supports"].split(", "))
