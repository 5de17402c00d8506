"""`shoal cluster add --adopt` refuses before it copies or moves anything."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from shoal import ANY_VERSION, NewEvent, connect
from tests.integration.cli.test_cluster import cluster, shoal  # noqa: F401 - a fixture
from tests.support.fixtures import tokens
from tests.support.fixtures.http_node import HttpNode, running_node

# ruff: noqa: F811 - the argument is the imported fixture
pytestmark = pytest.mark.slow


@pytest.fixture
async def alone(tmp_path: Path) -> Path:
    """The data of a node whose last store has the only large values."""
    async with running_node(tmp_path / "alone") as node:
        await node.append("s", 1)
        await node.call("PUT", "/v1/stores/other")
        async with connect(node.url, store="other") as store:
            await store.streams.append("o", ANY_VERSION, [NewEvent("t", 1), NewEvent("t", "x" * 500)])
            await store.snapshots.save("o", 1, {"a": {"b": {"c": {"d": {"e": "x" * 5_000}}}}})
    return tmp_path / "alone"


async def refusal(alone: Path, target: HttpNode, board: str = "n2") -> str:
    """Return what the command says, and check that it has left both sides as they were."""
    result = await shoal("cluster", "add", board, "--adopt", str(alone), "--url", target.url, code=2)
    await assert_untouched(alone, target)
    return result.stderr


async def assert_untouched(alone: Path, target: HttpNode, token: str | None = None) -> None:
    assert await asyncio.to_thread(alone.exists)
    async with connect(target.url, token=token) as store:
        assert [each["name"] for each in (await store.ask("GET", "/v1/stores"))["stores"]] == ["main"]
        assert await store.streams.list_streams() == []


async def test_a_single_node_adopts_nothing(alone, tmp_path):
    async with running_node(tmp_path / "single") as node:
        assert "the target is a single node" in await refusal(alone, node)


async def test_a_running_member_is_not_added_again(alone, cluster):
    leader = await cluster.grow(1)
    for name in ("n1", cluster.peer_address("n1")):
        assert "is running in the cluster" in await refusal(alone, leader.http, name)


@pytest.mark.parametrize(
    ("limits", "refused"),
    [
        ({"limits.event_bytes": 400}, "version 1"),
        ({"limits.event_bytes": 1_000, "limits.body_bytes": 4_000}, "the snapshot of version 1"),
        ({"limits.depth": 4}, "the snapshot of version 1"),
    ],
)
async def test_what_exceeds_a_limit_of_the_cluster_is_found_first(alone, cluster, limits, refused):
    leader = await cluster.grow(1, **limits)
    assert f"would refuse {refused} of stream 'o' of store 'other'" in await refusal(alone, leader.http)


async def test_a_directory_that_cannot_be_moved_is_not_copied(alone, cluster, monkeypatch):
    leader = await cluster.grow(1)
    monkeypatch.setattr("os.path.ismount", lambda path: path == alone)
    assert "cannot be moved aside" in await refusal(alone, leader.http)


@pytest.mark.parametrize(("role", "streams"), [("append", []), ("admin", ["s", "o"])])
async def test_a_token_that_may_not_add_the_node_copies_nothing(alone, cluster, role, streams):
    leader = await cluster.grow(1)
    admin = await tokens.add(tokens.place(leader), "admin")
    weak = await tokens.add(tokens.place(leader), role, streams)
    await tokens.until_known([leader], weak)
    await shoal(
        "cluster", "add", "n2", "--adopt", str(alone), "--url", leader.http.url, "--token", weak, code=6
    )
    await assert_untouched(alone, leader.http, admin)


async def test_a_conflict_leaves_no_empty_store(alone, cluster):
    leader = await cluster.grow(1)
    await leader.http.append("s", 2)
    await shoal("cluster", "add", "n2", "--adopt", str(alone), "--url", leader.http.url, code=3)
    await leader.http.call("DELETE", "/v1/streams/s")
    await assert_untouched(alone, leader.http)
