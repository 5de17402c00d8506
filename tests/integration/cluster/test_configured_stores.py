"""The leader of a cluster creates the stores that its configuration names."""

from __future__ import annotations

import asyncio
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


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("GET", "/v1/stores/barn/streams", None),
        ("GET", "/v1/stores/barn/outputs", None),
        ("POST", "/v1/stores/barn/streams/tank", b'[{"event_type": "level", "data": 3}]'),
        ("POST", "/write?db=barn", b"tank litres=3"),
    ],
)
async def test_clients_are_told_to_retry_until_the_leader_has_created_a_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str, path: str, body: bytes | None
) -> None:
    make = Stores.make
    began = asyncio.Event()
    may_finish = asyncio.Event()

    async def slowly(self: Stores, name: str) -> None:
        began.set()
        await may_finish.wait()
        await make(self, name)

    async def statuses() -> set[int]:
        headers = {"Content-Type": "application/json"}
        nodes = [member.http for member in cluster.up.values()]
        return {(await node.call(method, path, data=body, headers=headers)).status for node in nodes}

    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        first = await cluster.grow(2, store=["main", "barn"])
        await cluster.restore_leader("n2")
        second = cluster.up["n2"]
        await eventually(lambda: second.node.node.leads and "barn" in second.node.node.stores)
        await second.node.node.drop_store("barn")
        assert (await second.http.call("GET", "/v1/stores/barn")).status == 404

        monkeypatch.setattr(Stores, "make", slowly)
        await cluster.restore_leader("n1")
        await eventually(began.is_set)
        assert await statuses() == {503}
        assert (await first.http.call("GET", "/v1/stores/misspelt")).status == 404

        may_finish.set()
        await eventually(lambda: "barn" in first.node.node.stores)
        assert await statuses() <= {200, 201, 204}
        assert first.node.node.store("main").head == 0
