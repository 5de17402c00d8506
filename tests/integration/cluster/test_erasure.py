"""Tests that every member of a cluster erases a hard-deleted stream, and that a member that was down catches up."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from shoal.node import erasure
from tests.support.erasure import erased, fill, holders
from tests.support.fixtures.cluster import in_process_cluster, voters
from tests.support.waiting import equal_to, eventually


@pytest.mark.slow
@pytest.mark.parametrize("role", ["voter", "witness"])
async def test_all_members_erase_and_a_witness_waits_for_the_member_that_is_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, role: str
) -> None:
    for name in ("GATHER_S", "POLL_S", "LAGGING_S"):
        monkeypatch.setattr(erasure, name, 0.05)
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        leader = await cluster.grow(2)
        third = await cluster.start("n3")
        await leader.change("join", address=cluster.peer_address("n3"), role=role)
        await eventually(lambda: voters(leader), equal_to(3))
        await cluster.ready("n3")
        node = leader.node.node
        await fill(node, 5)
        await cluster.stop("n2")
        assert holders(tmp_path / "n2")
        await node.store("main").streams.delete("person", hard=True)
        await erased(node)
        assert holders(tmp_path / "n1") == []
        if role == "witness":
            (problem,) = (await third.http.call("GET", "/v1/health")).json["problems"]
            assert "waits until every member with databases has the delete" in problem
            assert holders(tmp_path / "n3")
        returned = await cluster.start("n2")
        await eventually(returned.shoald.must_reopen.is_set)  # it has received a copy of the databases
        await cluster.stop("n2")
        # The next erasure must keep the entries that follow the copy, or the member would need another one.
        await node.store("main").streams.delete("another", hard=True)
        await eventually(lambda: node.jobs.erasure.erased_index == node._journal.erasing_index)
        await asyncio.sleep(0.3)
        assert node.jobs.erasure.is_pending
        await cluster.start("n2")
        await erased(node)
        await eventually(lambda: holders(tmp_path), equal_to([]))
        await cluster.ready("n2")
        found = await cluster.up["n2"].http.call("GET", "/v1/streams/kept?consistency=local")
        assert len(found.json["events"]) == 15
        await erased(third.node.node)
