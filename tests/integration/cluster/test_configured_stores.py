"""The leader of a cluster creates the stores that its configuration names."""

from __future__ import annotations

from pathlib import Path

import pytest

from shoal.errors import NoQuorum
from shoal.node import leadership
from shoal.node.stores import Stores
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.waiting import eventually


async def test_a_leader_retries_creating_a_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make, failures = Stores.make, [NoQuorum("the other board is slow") for _ in range(3)]

    async def fails_at_first(self: Stores, name: str) -> None:
        if failures:
            raise failures.pop()
        await make(self, name)

    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        first = await cluster.grow(2)
        await first.node.node.drop_store("main")
        monkeypatch.setattr(leadership, "RETRY_S", 0)
        monkeypatch.setattr(Stores, "make", fails_at_first)
        await first.change("transfer-leader", node_id="n2")
        await eventually(lambda: not failures and "main" in first.node.node.stores)
