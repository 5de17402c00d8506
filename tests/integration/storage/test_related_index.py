"""Tests that the index of causation and correlation ids is correct.

It is checked while it is being built, and after each operation that changes a database file.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import apsw
import pytest
from msgspec import Raw

from shoal import ANY_VERSION, NewEvent
from shoal.node.node import Dependencies, Node
from shoal.storage.queries import related
from shoal.storage.tables import related_index
from shoal.storage.tables.related_index import begin_backlog, unindexed_through
from shoal.store.common.ports import Relation, Scope
from shoal.testing.clock import FakeClock
from tests.support.fixtures.backups import back_up, restored
from tests.support.fixtures.nodes import FailingFiles, commit, events, image, opened, small

LONG = "a conversation with an id that is longer than the keys of the index"
COUNT = 30


async def fill(node: Node) -> None:
    """Appends a causation chain across three streams, with metadata as JSON, escaped JSON and CBOR."""
    for n in range(COUNT):
        plain = {"causation_id": f"e{n - 1}", "correlation_id": f"{LONG} {n % 2}"}
        escaped = Raw(
            b'{"causa\\u0074ion_id":"e%d","correla\\u0074ion_id":"%s %d"}' % (n - 1, LONG.encode(), n % 2)
        )
        metadata = (plain, escaped, plain | {"binary": b"\xff"})[n % 3]
        await node.store("main").streams.append(
            f"s{n % 3}", ANY_VERSION, [NewEvent("t", n, metadata, event_id=f"e{n}")]
        )
    await commit(node)


async def check(node: Node, numbers: range | list[int] = range(COUNT)) -> None:
    store, even = node.store("main"), [n for n in numbers if n % 2 == 0]
    assert [each.data for each in await store.causation.get_correlated(f"{LONG} 0")] == even
    for direction, order, end in (("forward", 1, store.head), ("backward", -1, 1)):
        found, after = [], None
        while after != end:
            page = await store.scans.related(
                Relation("correlation_id", f"{LONG} 0"), Scope(), after, 4, direction
            )
            found, after = found + page.events, page.next
        assert [each.data for each in found] == even[::order]
    if len(numbers) == COUNT:
        assert [each.data for each in (await store.causation.build_graph("e7")).nodes] == [*numbers]
    assert (await node.verify()).problems == []


async def on_writer(node: Node, job):
    return await node.store("main")._context.read_applied(job)


async def entries(node: Node) -> int:
    return await on_writer(node, lambda connection: connection.execute("SELECT count(*) FROM related").get)


def drop_index(data_dir: Path) -> None:
    """Empty the index and mark all events as unindexed, as they are directly after the schema migration."""
    connection = apsw.Connection(str(next(data_dir.glob("db/g*/main-*.db"))))
    connection.execute("DELETE FROM related")
    begin_backlog(connection)
    connection.close()


async def test_only_events_with_these_ids_are_indexed_and_no_lookup_scans(
    tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setattr(related, "SCAN_POSITIONS", 1)
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        await store.streams.append("plain", ANY_VERSION, [*events(9), NewEvent("t", 1, {"station_id": "x"})])
        assert await entries(node) == 0
        await fill(node)
        assert await entries(node) == 2 * COUNT
        page = await store.scans.related(Relation("causation_id", "e20"), Scope(), None, 9, "forward")
        assert [each.data for each in page.events] == [21]
        await check(node)


@pytest.mark.slow
async def test_deleted_and_scavenged_events_leave_the_index_also_in_a_restored_backup(tmp_path: Path) -> None:
    kept = [23, 26, 29]
    async with opened(small(tmp_path / "old")) as node:
        await fill(node)
        streams = node.store("main").streams
        await streams.delete("s0")
        await streams.delete("s1", hard=True)
        await streams.scavenge("s2", keep_versions=3, require_snapshot=False)
        await check(node, kept)
        await commit(node)
        await check(node, kept)
        assert await entries(node) == 2 * len(kept)
        backup = await back_up(node, tmp_path / "backup")
    async with opened(await restored([backup], tmp_path / "new")) as node:
        assert (await entries(node), await on_writer(node, unindexed_through)) == (2 * len(kept), 0)
        await check(node, kept)


@pytest.mark.slow
async def test_older_events_are_indexed_in_steps_that_survive_a_crash(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(related_index, "STEP_POSITIONS", 7)
    monkeypatch.setattr("shoal.storage.engine.writer.STEP_PAUSE_S", 3_600)
    async with opened(small(tmp_path / "old")) as node:
        await fill(node)
    await asyncio.to_thread(drop_index, tmp_path / "old")
    async with opened(small(tmp_path / "old")) as node:
        await check(node)
        before = await on_writer(node, unindexed_through)
        await commit(node)
        assert await on_writer(node, unindexed_through) == before - 7 > 0
        await check(node)
        await asyncio.to_thread(image, tmp_path / "old", tmp_path / "crashed")
    monkeypatch.setattr("shoal.storage.engine.writer.STEP_PAUSE_S", 0.001)
    async with opened(small(tmp_path / "crashed")) as node, asyncio.timeout(60):
        while await on_writer(node, unindexed_through):
            await check(node)
        assert await entries(node) == 2 * COUNT


async def test_indexing_waits_for_free_space(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with opened(small(tmp_path)) as node:
        await fill(node)
    await asyncio.to_thread(drop_index, tmp_path)
    files = FailingFiles()
    files.free = 32 * 1024 * 1024
    async with opened(small(tmp_path), Dependencies(clock=FakeClock(), files=files)) as node:
        await commit(node)
        assert await entries(node) == 0
        assert caplog.text.count("traces are slow") == 1
        await check(node)
        files.free = None
        await commit(node)
        assert await entries(node) == 2 * COUNT


@pytest.mark.parametrize(
    "damage", ["DELETE FROM related WHERE position = 5", "INSERT INTO related VALUES (x'00', 5)"]
)
async def test_verification_finds_a_wrong_index(tmp_path: Path, damage: str) -> None:
    async with opened(small(tmp_path)) as node:
        await fill(node)
        await on_writer(node, lambda connection: connection.execute(damage).fetchall())
        await commit(node)
        (problem,) = (await node.verify()).problems
        assert problem.where.endswith("position 5")
        assert "index of causation and correlation ids" in problem.what
