"""A node that catches up from a Raft snapshot has a complete index of causation and correlation ids."""

from __future__ import annotations

from pathlib import Path

import pytest

from shoal import ANY_VERSION, NewEvent
from shoal.storage.tables.related_index import unindexed_through
from tests.support.fixtures.cluster import in_process_cluster, voters
from tests.support.fixtures.nodes import commit
from tests.support.waiting import equal_to, eventually

SEGMENT_BYTES = 64 * 1024
COUNT = 40


@pytest.mark.slow
async def test_the_index_covers_the_events_of_a_snapshot_and_later_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        leader = await cluster.grow(1, **{"storage.segment_bytes": SEGMENT_BYTES})

        async def append(number: int) -> None:
            metadata = {"causation_id": f"e{number - 1}", "correlation_id": "job"}
            event = NewEvent("t", "x" * (SEGMENT_BYTES // 4), metadata, event_id=f"e{number}")
            await leader.node.node.store("main").streams.append("chain", ANY_VERSION, [event])

        for number in range(COUNT):
            await append(number)
        await commit(leader.node.node)
        joining = await cluster.start("n2")
        await leader.change("join", address=cluster.peer_address("n2"))
        await eventually(joining.node.must_reopen.is_set)  # The snapshot has arrived.
        await cluster.stop("n2")
        follower = (await cluster.start("n2")).node.node
        await eventually(lambda: voters(leader), equal_to(2))
        await cluster.ready("n2")
        await cluster.restore_leader("n1")
        await append(COUNT)
        store = follower.store("main")
        await eventually(lambda: store.head == COUNT + 1)
        await commit(follower)

        ids = [f"e{number}" for number in range(COUNT + 1)]
        assert await store._context.read_applied(unindexed_through) == 0
        assert [each.event_id for each in await store.causation.get_correlated("job")] == ids
        assert [each.event_id for each in (await store.causation.build_graph("e0")).nodes] == ids
        assert (await follower.verify()).problems == []
