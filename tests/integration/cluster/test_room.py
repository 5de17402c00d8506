"""Every member stores all events, so each makes room on its own disk."""

from __future__ import annotations

import pytest

from shoal.node import room
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.waiting import equal_to, eventually


@pytest.mark.slow
async def test_a_follower_with_a_smaller_disk_overrides_a_hold_and_the_leader_reports_it(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(room, "PAUSE_S", 0.05)
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        leader = await cluster.grow(3)
        store = leader.node.node.store("main")
        await store.streams.append("s", ANY_VERSION, [NewEvent("e", n) for n in range(10)])
        await store.snapshots.save("s", 0, {}, {"$kind": "Retired/1()"})
        await store.retention.set("s", max_count=2)
        await store.retention.enforce()
        assert (await store.streams.read_page("s")).begins_at == 1
        follower = cluster.up["n2"].node.node
        # This leaves just enough for the journal, so the member is not full yet.
        free_bytes = follower.config.storage.segment_bytes + follower.config.storage.reserve_bytes // 2
        monkeypatch.setattr(follower.dependencies.files, "free_bytes", lambda _: free_bytes)

        async def kinds():
            found = (await leader.http.call("GET", "/v1/health")).json["findings"]
            return [each["data"]["count"] for each in found if each["kind"] == "retention-overridden"]

        await eventually(kinds, equal_to([7]))
        assert (await store.streams.read_page("s")).begins_at == 8
