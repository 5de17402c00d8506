"""Tests that a node's cached series summaries match its events, also after its databases were replaced."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from shoal.model.series.series import Fields, SeriesQuery
from shoal.node.node import Node
from shoal.storage.recovery import DIVERGED
from shoal.storage.series import series_candidates, series_chunks, summary_steps
from shoal.store.common.ports import Scope
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.backups import back_up, restored
from tests.support.fixtures.cluster import InProcessCluster, in_process_cluster
from tests.support.fixtures.nodes import SEGMENT, commit, opened, small
from tests.support.servers.nats import shared_nats
from tests.support.waiting import eventually

START_US = 1_700_000_000_000_000
QUERY = SeriesQuery("t", None, Fields(("n",)), None, None, 7)
SETTINGS = {"storage.segment_bytes": SEGMENT}


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the limits on reading raw events, so that an exact series can only come from precomputed summaries."""
    for name in ("EXACT_ROWS", "SURVEY_ROWS", "SAMPLE_ROWS"):
        monkeypatch.setattr(series_candidates, name, 5)
    monkeypatch.setattr(series_chunks, "DIRECT_EVENTS", 5)
    monkeypatch.setattr(series_chunks, "CHUNK_EVENTS", 20)
    monkeypatch.setattr(summary_steps, "STORED_EVENTS", 5)


async def record(node: Node, numbers: Iterable[int], stream: str = "s") -> None:
    events = [NewEvent("t", {"n": n}, occurred_at=START_US + n) for n in numbers]
    await node.store("main").streams.append(stream, ANY_VERSION, events)


async def change_the_past(node: Node) -> None:
    """Remove the values 100 to 109 from stream "s", then append the values 0 to 29 as late events."""
    await node.store("main").streams.scavenge("s", keep_versions=90, require_snapshot=False)
    await record(node, range(30), "late")


BEFORE, AFTER = (100, 199, 100), (0, 199, 120)


async def exact(node: Node, leader: Node | None = None) -> tuple[float, float, int]:
    """Waits until `node` has caught up and can compute the time series without sampling.

    Returns the minimum value, the maximum value and the number of events.
    """
    await node.sequencer.wait_applied((leader or node).consensus.commit_index, 20_000)
    await commit(node)
    found = await eventually(
        lambda: node.store("main").scans.series(QUERY, Scope()), lambda found: not found.sampled
    )
    points = found.points.values()
    return min(p.minimum for p in points), max(p.maximum for p in points), sum(p.events for p in points)


def falsify(data_dir: Path) -> None:
    """Change one event of a stopped node, as a failing card might."""
    (path,) = data_dir.glob("db/g*/main-*.db")
    with closing(apsw.Connection(str(path))) as connection:
        connection.execute("UPDATE event SET data = ? WHERE position = 50", (b'{"n":999}',))


def mark_diverged(data_dir: Path) -> None:
    (catalog,) = data_dir.glob("db/g*/catalog.db")
    catalog.with_name(DIVERGED).touch()


async def start(cluster: InProcessCluster, name: str) -> Node:
    member = await cluster.start(name, **SETTINGS)
    await cluster.ready(name)
    return member.node.node


async def start_from_a_copy(cluster: InProcessCluster, name: str) -> Node:
    member = await cluster.start(name, **SETTINGS)
    await eventually(member.node.must_reopen.is_set)
    await cluster.stop(name)
    return await start(cluster, name)


@pytest.mark.slow
async def test_a_follower_stays_exact_when_it_catches_up_from_a_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        leader = (await cluster.grow(3, **SETTINGS)).node.node
        await record(leader, range(100, 200))
        for member in cluster.up.values():
            assert await exact(member.node.node, leader) == BEFORE
        await cluster.stop("n3")
        await change_the_past(leader)
        assert await exact(cluster.up["n2"].node.node, leader) == AFTER

        missed = leader.consensus.commit_index
        # On a busy machine, either may come to lead.
        nodes = [each.node.node for each in cluster.up.values()]
        while any(each._journal.first_index <= missed for each in nodes):
            await leader.store("main").streams.append(
                "pad", ANY_VERSION, [NewEvent("pad", "x" * (SEGMENT // 2))]
            )
            for each in nodes:
                await commit(each)
        assert await exact(await start_from_a_copy(cluster, "n3"), leader) == AFTER


@pytest.mark.slow
async def test_summaries_of_diverged_databases_go_with_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        leader = (await cluster.grow(3, **SETTINGS)).node.node
        await record(leader, range(100, 200))
        await cluster.up["n3"].node.node.sequencer.wait_applied(leader.consensus.commit_index, 20_000)
        await cluster.stop("n3")
        await asyncio.to_thread(falsify, tmp_path / "n3")
        assert await exact(await start(cluster, "n3"), leader) == (100, 999, 100)
        await cluster.stop("n3")
        await asyncio.to_thread(mark_diverged, tmp_path / "n3")
        assert await exact(await start_from_a_copy(cluster, "n3"), leader) == BEFORE


async def test_summaries_of_damaged_databases_go_with_them(tmp_path: Path) -> None:
    async with opened(small(tmp_path)) as node:
        await record(node, range(100, 200))
        catalog = node.engine.catalog.path
    await asyncio.to_thread(falsify, tmp_path)
    async with opened(small(tmp_path)) as node:
        assert await exact(node) == (100, 999, 100)
    await asyncio.to_thread(catalog.write_bytes, b"\xaa" * 8_192)
    async with opened(small(tmp_path)) as node:
        assert await exact(node) == BEFORE


@pytest.mark.slow
async def test_a_restored_node_summarises_its_own_events(tmp_path: Path) -> None:
    async with opened(small(tmp_path / "old")) as node:
        await record(node, range(100, 200))
        backup = await back_up(node, tmp_path / "backup")
        await record(node, range(500, 530))
        assert await exact(node) == (100, 529, 130)
    config = await restored([backup], tmp_path / "new")
    await asyncio.to_thread((tmp_path / "old/summaries").rename, tmp_path / "new/summaries")
    async with opened(config) as node:
        # After the backup, the old node stored 30 more events. Store 30 different events at the same positions.
        await record(node, range(30), "late")
        assert await exact(node) == (0, 199, 130)


@pytest.mark.slow
async def test_a_jetstream_node_stays_exact_when_its_cache_is_replaced(tmp_path: Path) -> None:
    pytest.importorskip("nats", reason="JETSTREAM IS NOT TESTED: install nats-py")
    from tests.support.jetstream_copies import new_log

    async with new_log(shared_nats().urls, tmp_path) as log, log.node("a") as leader:
        await record(leader, range(100, 200))
        async with log.node("b", leads=False) as node:
            assert await exact(node, leader) == await exact(leader) == BEFORE
        await change_the_past(leader)
        for _ in range(2):  # the second database copy purges log entries that node b still needs
            await leader.store("main").streams.append("pad", ANY_VERSION, [NewEvent("pad", 0)])
            await log.copies(leader).make()
        async with log.node("b", leads=False) as node:
            assert node.engine.directory.name == "g2"
            assert await exact(node, leader) == await exact(leader) == AFTER

        await asyncio.to_thread((tmp_path / "b/summaries").rename, tmp_path / "earlier")
        await asyncio.to_thread(falsify, tmp_path / "b")
        async with log.node("b", leads=False) as node:
            assert await exact(node, leader) == (0, 999, 120)
        await asyncio.to_thread(mark_diverged, tmp_path / "b")
        async with log.node("b", leads=False) as node:
            assert await exact(node, leader) == AFTER
