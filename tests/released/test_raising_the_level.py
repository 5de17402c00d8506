"""A leader raises the feature level of old data, also through power cuts, and waits out a full disk or damage."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import apsw
import pytest

from shoal.base.oldest_release import OLDEST_RUNNING
from shoal.errors import DatabaseCorrupt, DiskFull, Unavailable
from shoal.model.machine.feature_levels import LATEST_LEVEL
from shoal.node import leadership
from shoal.node.node import Dependencies, Node
from shoal.storage.engine import engine
from shoal.storage.tables.database import Database
from shoal.store.common.imports import Batch, Removals
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NewEvent
from tests.damage.worn_store import PAGE_BYTES, database_of
from tests.support.disk.power_cut import PowerCutDisk
from tests.support.disk.power_cut_images import images
from tests.support.fixtures.backups import back_up, restored
from tests.support.fixtures.cli import run
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.levels import held_at
from tests.support.fixtures.nodes import FailingFiles, events, everything, opened, small
from tests.support.released import data as kept
from tests.support.released.nodes import released_node
from tests.support.released.recording import zero_the_page_with
from tests.support.released.responses import get_all, lost
from tests.support.released.workload import Writer, readings
from tests.support.simulation.seeds import FIRST_SEED, in_soak
from tests.support.waiting import equal_to, eventually

FIRST = "d7668b9"
IMPORTED = Batch(removals=Removals(types=["gone"]))
OLD = pytest.mark.parametrize("commit", kept.commits_below(OLDEST_RUNNING), scope="session")


@pytest.fixture
def data_dir(commit: str, tmp_path: Path) -> Path:
    return kept.unpack(commit, kept.BOARD, tmp_path / "board")


@pytest.fixture(autouse=True)
def hurried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leadership, "RAISE_RETRY_S", 0.01)


def level_of(node: Node) -> int:
    return node.feature_level.status().confirmed


async def delays(node: Node) -> list[str]:
    return [str(each) for each in await node.findings(names=True) if each.kind == "upgrade-delayed"]


def nearly_full() -> FailingFiles:
    files = FailingFiles()
    files.free = 500_000
    return files


async def contents(commit: str, data_dir: Path) -> dict[str, Any]:
    """Everything that the directory holds, read at its own level."""
    with held_at(kept.LEVELS[commit]):
        async with opened(small(data_dir)) as node:
            return await everything(node)


@OLD
@pytest.mark.slow
async def test_the_level_is_raised_once_and_the_previous_release_still_opens_the_data(
    commit: str, data_dir: Path, caplog: pytest.LogCaptureFixture
) -> None:
    recorded = (await asyncio.to_thread(kept.read, commit, "board.json"))["answers"]
    for _ in range(2):
        async with running_node(data_dir) as node:
            assert (await node.call("GET", "/v1/cluster/level")).json["confirmed"] == 9
    assert caplog.text.count(f"the data was raised from feature level {kept.LEVELS[commit]} to 9") == 1
    async with released_node(data_dir) as node:
        assert (await node.call("GET", "/v1/cluster/level")).json["confirmed"] == 9
        assert list(lost(recorded, await get_all(node.session, node.url, recorded))) == []
        assert (await node.call("POST", "/v1/verify")).json["problems"] == []


@pytest.mark.slow
@pytest.mark.parametrize("commit", [FIRST], scope="session")
async def test_what_the_first_release_deleted_is_stored_again(data_dir: Path) -> None:
    again = readings(0, 2)
    async with running_node(data_dir) as node:
        writer = Writer(node.session, node.url)
        for stream_id in ("deleted", "begun-anew"):
            refused = await writer.append(stream_id, again, 409)
            assert (refused["code"], refused["reuse_ids"]) == ("event-deleted", 1)
            await writer.call("POST", f"streams/{stream_id}?reuse_ids=1", again, 201)
    async with running_node(data_dir) as node:
        writer = Writer(node.session, node.url)
        for stream_id in ("deleted", "begun-anew"):
            await writer.append(stream_id, again, 200)
            await writer.call("DELETE", f"streams/{stream_id}", {"force": True}, status=204)
            await writer.call("POST", f"streams/{stream_id}?reuse_ids=1", again, 409)
        assert (await writer.call("POST", "verify"))["problems"] == []


@pytest.mark.parametrize("commit", ["7fdfafe", "99698b2", "b6116b1", FIRST], scope="session")
@pytest.mark.slow_sampled
async def test_no_power_cut_during_the_raise_loses_anything_even_if_the_disk_is_full_afterwards(
    commit: str, data_dir: Path, tmp_path: Path
) -> None:
    before = await contents(commit, data_dir)
    disk = await asyncio.to_thread(PowerCutDisk, data_dir)
    recording = Dependencies(clock=FakeClock(), files=disk.files, vfs=disk.vfs_name)
    try:
        async with opened(small(data_dir), recording) as node:
            disk.mark(level_of(node))
    finally:
        disk.close()
    cuts = images(disk.log, tmp_path / "cut", in_soak(400, otherwise=40), FIRST_SEED)
    schemas = set()
    while image := await asyncio.to_thread(next, cuts, None):
        async with opened(small(image.path), Dependencies(clock=FakeClock(), files=nearly_full())) as node:
            assert await everything(node) == before, image.describe()
            assert level_of(node) >= max(image.marks, default=0), image.describe()
            found = await node._writer.commit_and(
                lambda: tuple(each.schema for each in node.engine.databases())
            )
            backup = None if found in schemas else await back_up(node, tmp_path / "backup")
        if backup is not None:
            schemas.add(found)
            async with opened(await restored([backup], tmp_path / f"restored-{len(schemas)}")) as node:
                assert await everything(node) == before, image.describe()
        async with opened(small(image.path)) as node:
            assert (level_of(node), await everything(node)) == (OLDEST_RUNNING, before), image.describe()
            assert (await node.verify()).problems == [], image.describe()
    assert len(schemas) > 2, "no cut fell between the migrations of two files"


@OLD
@pytest.mark.sampled
async def test_a_nearly_full_disk_delays_the_raise_until_there_is_room(commit: str, data_dir: Path) -> None:
    files = nearly_full()
    async with opened(small(data_dir), Dependencies(clock=FakeClock(), files=files)) as node:
        store = node.store("main")
        (finding,) = await delays(node)
        assert f"still at feature level {kept.LEVELS[commit]}" in finding
        assert "no space" in finding
        with pytest.raises(DiskFull, match="no space"):
            await node.feature_level.confirm(LATEST_LEVEL)
        with pytest.raises(Unavailable, match="needs feature level 9") as refusal:
            await store.imports.append_batch(IMPORTED)
        assert refusal.value.outcome == "not-applied"
        await store.streams.append("new", ANY_VERSION, events(3))
        await store.streams.delete("sensor-0", force=True)
        await store.streams.delete("sensor-1", hard=True)
        if commit != FIRST:
            await store.retention.set("new", max_count=2)
            await store.streams.scavenge("new", keep_versions=1, require_snapshot=False)
        assert level_of(node) == kept.LEVELS[commit]
        files.free = None
        await eventually(lambda: level_of(node), equal_to(OLDEST_RUNNING))
        await store.imports.append_batch(IMPORTED)
        assert (await delays(node), (await node.verify()).problems) == ([], [])


@pytest.mark.parametrize("commit", [FIRST], scope="session")
@pytest.mark.parametrize("failing", ["main", "second", "catalog"])
@pytest.mark.sampled
async def test_a_disk_that_fills_during_a_migration_stops_no_start(
    commit: str, data_dir: Path, failing: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def migrate(database: Database, schema: int, real: Any = Database.migrate_durably) -> None:
        if not database.path.name.startswith(failing):
            return real(database, schema)
        real(database, min(schema, database.schema + 1))
        raise apsw.FullError("database or disk is full")

    before = await contents(commit, data_dir)
    with monkeypatch.context() as patch:
        patch.setattr(Database, "migrate_durably", migrate)
        patch.setattr(leadership, "RAISE_RETRY_S", 3_600)
        for _ in range(2):
            async with opened(small(data_dir)) as node:
                assert (level_of(node), await everything(node)) == (1, before)
                assert "no space" in "".join(await delays(node))
                backup = await back_up(node, data_dir.with_name("backup"))
    for config in (small(data_dir), await restored([backup], data_dir.with_name("restored"))):
        async with opened(config) as node:
            assert (level_of(node), await everything(node)) == (OLDEST_RUNNING, before)


@OLD
@pytest.mark.slow
async def test_damage_delays_the_raise_until_the_data_is_salvaged(commit: str, tmp_path: Path) -> None:
    worn = await asyncio.to_thread(kept.unpack, commit, kept.AGED, tmp_path / "worn")
    await asyncio.to_thread(zero_the_page_with, worn, b'{"n": 50,')
    for number in range(2):
        async with opened(small(worn)) as node:
            assert level_of(node) == kept.LEVELS[commit]
            assert "damaged data cannot be upgraded" in "".join(await delays(node))
            with pytest.raises(DatabaseCorrupt):
                await node.feature_level.confirm(LATEST_LEVEL)
            await node.store("main").streams.append("new", number - 1, [NewEvent("e", number)])
    done = await asyncio.to_thread(run, "salvage", "--data-dir", str(worn), "--to", str(tmp_path / "new"))
    assert done.exit_code in {0, 7}, done.output
    async with opened(small(tmp_path / "new")) as node:
        assert (level_of(node), await delays(node)) == (OLDEST_RUNNING, [])
        assert [each.data for each in await node.store("main").streams.read("new")] == [0, 1]


def zero_the_page_in_the_way(data_dir: Path) -> None:
    """In the recording, SQLite must move page 30 to make room for a new table. No start reads that page."""
    with database_of(data_dir).open("r+b") as file:
        file.seek(29 * PAGE_BYTES)
        file.write(bytes(PAGE_BYTES))


@pytest.mark.parametrize("commit", ["b6116b1"], scope="session")
async def test_damage_that_only_the_migration_meets_stops_no_start(
    commit: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine, "CHECKED_BYTES", 0)  # A start does not read a large file whole.
    worn = await asyncio.to_thread(kept.unpack, commit, kept.AGED, tmp_path / "worn")
    await asyncio.to_thread(zero_the_page_in_the_way, worn)
    for _ in range(2):
        async with opened(small(worn)) as node:
            assert "damaged data cannot be upgraded" in "".join(await delays(node))
            assert level_of(node) == kept.LEVELS[commit]
            assert (await node.store("main").streams.append("new", ANY_VERSION, events(1))).position
    done = await asyncio.to_thread(run, "salvage", "--data-dir", str(worn), "--to", str(tmp_path / "new"))
    assert done.exit_code in {0, 7}, done.output
    async with opened(small(tmp_path / "new")) as node:
        assert (level_of(node), (await node.verify()).problems) == (OLDEST_RUNNING, [])
        assert await node.store("main").streams.get_version("new") == 1
