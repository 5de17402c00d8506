"""Databases of the first release cannot shrink in place, so a node compacts them while it opens."""

from __future__ import annotations

import asyncio
import re
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import apsw
import pytest

from shoal.config import Config, StoreConfig
from shoal.node.node import Dependencies, Node
from shoal.storage import recovery
from shoal.storage.disk.files import RealFiles
from shoal.storage.disk.generation import layout_of, write_current
from shoal.storage.disk.workers import run_job
from shoal.storage.engine import engine, writer
from shoal.storage.engine.engine import Engine
from shoal.storage.tables.related_index import unindexed_through
from shoal.storage.tables.schema import STORE_MIGRATIONS
from shoal.storage.transfer.compaction import COPY
from shoal.storage.transfer.install import Install, write_intent
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NewEvent
from tests.support.disk.power_cut import PowerCutDisk
from tests.support.disk.power_cut_images import images
from tests.support.fixtures.backups import back_up, restored
from tests.support.fixtures.nodes import commit, events, everything, opened, small, while_healthy
from tests.support.roll_up_rows import hour, keep_roll_ups, roll_up, stored
from tests.support.waiting import eventually

STORES = ("main", "own")
SECRET = "a secret of the stream"


@pytest.fixture(autouse=True)
def _quick_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "STEP_PAUSE_S", 0.001)


def config_in(root: Path) -> Config:
    """A configuration in which the store `own` has a separate directory."""
    return small(root / "data", "main", StoreConfig("own", data_dir=root / "own"))


def turn_off_auto_vacuum(root: Path) -> None:
    for path in root.rglob("*.db"):
        with closing(apsw.Connection(str(path))) as connection:
            connection.execute("PRAGMA auto_vacuum=NONE; VACUUM")
            assert connection.pragma("auto_vacuum") == 0


async def fill(root: Path) -> Config:
    """Make databases in the first release's format. Most of their data is in the stream `gone`."""
    async with opened(config_in(root)) as node:
        for name in STORES:
            await node.store(name).streams.append("kept", ANY_VERSION, events(50, size=900, tags=["t"]))
            await node.store(name).streams.append("gone", ANY_VERSION, events(60, size=50_000, tags=["t"]))
    await asyncio.to_thread(turn_off_auto_vacuum, root)
    return config_in(root)


async def uncompacted(node: Node) -> list[str]:
    return [each.subject for each in await node.findings(names=False) if each.kind == "compaction"]


async def delete_most(node: Node) -> None:
    for name in STORES:
        await node.store(name).streams.delete("gone", hard=True)
    await commit(node)
    await eventually(while_healthy(node, lambda: not node.jobs.erasure.is_pending))
    assert await uncompacted(node) == [*STORES]


@pytest.fixture
async def content(tmp_path: Path) -> dict[str, Any]:
    """Leave two largely unused files of the first release in `tmp_path / "board"`, and return their content."""
    async with opened(await fill(tmp_path / "board")) as node:
        await delete_most(node)
        return await everything(node)


@pytest.fixture
def config(tmp_path: Path) -> Config:
    return config_in(tmp_path / "board")


def files_in(directory: Path) -> dict[str, int]:
    """The sizes of the databases, their WALs and their temporary copies."""
    found = (*directory.rglob("*.db"), *directory.rglob("*-wal"), *directory.rglob(f"{COPY}*"))
    return {str(path.relative_to(directory)): path.stat().st_size for path in found}


async def bytes_in(directory: Path) -> int:
    found = await asyncio.to_thread(files_in, directory)
    assert COPY not in str(found)
    return sum(found.values())


class Disk(apsw.VFS):
    """A SQLite VFS that notes the files that it opens, and fails one write to a file whose name ends with `failing`."""

    def __init__(self) -> None:
        self.name = f"compaction-{id(self)}"
        self.opened: list[str | None] = []
        self.failing = "nothing"
        self.error: type[Exception] = apsw.IOError
        self.writes_left = 5
        super().__init__(self.name, base="")

    def xOpen(self, name, flags):  # noqa: N802 - SQLite defines the name
        self.opened.append(name.filename() if isinstance(name, apsw.URIFilename) else name)
        return File(self, name, flags)


class File(apsw.VFSFile):
    def __init__(self, disk, name, flags):
        self._disk = disk
        self._fails = str(disk.opened[-1]).endswith(disk.failing)
        super().__init__("", name, flags)

    def xWrite(self, data, offset):  # noqa: N802 - SQLite defines the name
        self._disk.writes_left -= self._fails
        if self._fails and self._disk.writes_left == 0:
            raise self._disk.error("the disk refuses")
        super().xWrite(data, offset)


@pytest.fixture
def disk() -> Iterator[Disk]:
    vfs = Disk()
    yield vfs
    vfs.unregister()


async def test_a_start_compacts_old_files_without_leaving_their_directories(tmp_path, config, content, disk):
    before = await bytes_in(tmp_path)
    async with opened(config, Dependencies(clock=FakeClock(), vfs=disk.name)) as node:
        assert await bytes_in(tmp_path) < before // 8
        # SQLite gives no name to a file that it puts into the system's temporary directory.
        assert None not in disk.opened
        assert {each for each in disk.opened if each.endswith(COPY)} == {
            str(tmp_path / "board" / each / "db" / COPY) for each in ("data", "own")
        }
        assert await everything(node) == content
        assert (await node.verify()).problems == []
        assert await uncompacted(node) == []


@pytest.mark.slow
async def test_a_compacted_file_shrinks_without_another_start(config, content):
    async with opened(config) as node:
        streams, database = node.store("main").streams, node.engine.stores["main"].db
        await streams.append("more", ANY_VERSION, events(60, size=50_000))
        await commit(node)
        before = database.size_bytes
        await streams.delete("more", hard=True)
        await eventually(while_healthy(node, lambda: database.size_bytes < before // 4))


@pytest.mark.slow
async def test_a_file_that_is_mostly_in_use_does_not_delay_the_start(tmp_path):
    config = await fill(tmp_path)
    async with opened(config) as node:
        await node.store("main").streams.delete("kept", hard=True)
    async with opened(config) as node:
        assert not node.engine.stores["main"].db.can_shrink
        assert await uncompacted(node) == []


def test_no_table_has_rowids_that_a_vacuum_may_change():
    with closing(apsw.Connection(":memory:")) as connection:
        connection.execute(";".join(STORE_MIGRATIONS))
        with_rowids = "SELECT name FROM pragma_table_list WHERE NOT wr AND name NOT LIKE 'sqlite%'"
        for (table,) in connection.execute(with_rowids).fetchall():
            keys = connection.execute("SELECT type FROM pragma_table_info(?) WHERE pk", (table,)).fetchall()
            assert keys == [("INTEGER",)], table


@pytest.mark.slow
async def test_roll_ups_and_the_causation_index_survive_and_the_next_increment_has_only_new_rows(tmp_path):
    config = await fill(tmp_path)
    effect = NewEvent("t", {}, {"causation_id": "e0", "correlation_id": "job"}, event_id="e1")
    async with opened(config) as node:
        await keep_roll_ups(store := node.store("main"))
        await roll_up(store, "a", [hour(1, b"in the base")])
        await store.streams.append("chain", ANY_VERSION, [NewEvent("t", {}, event_id="e0"), effect])
        chain = [await back_up(node, tmp_path / "whole")]
        await roll_up(store, "a", [hour(2)])
        await delete_most(node)
    async with opened(config) as node:
        assert await uncompacted(node) == []
        chain.append(await back_up(node, tmp_path / "increment", chain[0]))
    assert b"in the base" not in (tmp_path / "increment").read_bytes()
    for each in (config, await restored(chain, tmp_path / "restored")):
        async with opened(each) as node:
            store = node.store("main")
            assert await stored(store) == {"a": [hour(1, b"in the base"), hour(2)]}
            assert await store._context.read_applied(unindexed_through) == 0
            assert [event.event_id for event in await store.causation.get_effects("e0")] == ["e1"]


@pytest.mark.slow
# apsw also reports an error of a VFS as unraisable.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("error", [apsw.FullError, apsw.IOError])
@pytest.mark.parametrize("failing", [COPY, "main-4.db-wal", "main-4.db"])
async def test_a_failed_write_is_logged_and_the_node_opens(
    tmp_path, config, content, disk, caplog, failing, error
):
    disk.failing = failing
    disk.error = error
    async with opened(config, Dependencies(clock=FakeClock(), vfs=disk.name)) as node:
        assert re.search(r"main-4.db failed: .*(disk refuses|disk is full|disk I/O error)", caplog.text)
        assert COPY not in str(await asyncio.to_thread(files_in, tmp_path))
        assert await everything(node) == content
        assert "own" not in await uncompacted(node)
        await node.store("main").streams.append("new", ANY_VERSION, events(3))
        await commit(node)
        assert (await node.verify()).problems == []
        later = await everything(node)
    async with opened(config) as node:
        assert await uncompacted(node) == []
        assert await everything(node) == later


@pytest.mark.slow
async def test_a_compaction_that_cannot_fit_is_not_begun(config, content, caplog):
    class Scarce(RealFiles):
        def free_bytes(self, path: Path) -> int:
            return 100_000 if path.name == "db" else super().free_bytes(path)

    async with opened(config, Dependencies(clock=FakeClock(), files=Scarce())) as node:
        assert "but only 100,000 are free" in caplog.text
        assert await uncompacted(node) == [*STORES]
        assert await everything(node) == content


@pytest.mark.slow
async def test_a_damaged_file_is_left_as_it_is_for_a_salvage(config, content, monkeypatch, caplog):
    """SQLite would copy this file without an error, and without the pages that nothing leads to any more."""
    (path,) = await asyncio.to_thread(lambda: [*config.data_dir.rglob("main-*.db")])

    def cut_off_pages() -> None:
        with closing(apsw.Connection(str(path))) as connection:
            connection.execute("CREATE TABLE lost (data); INSERT INTO lost VALUES (?)", (SECRET,))
            connection.execute("PRAGMA writable_schema=ON; DELETE FROM sqlite_schema WHERE name = 'lost'")

    await asyncio.to_thread(cut_off_pages)
    monkeypatch.setattr(engine, "CHECKED_BYTES", 0)  # A start does not check every page of a large file.
    async with opened(config) as node:
        assert "failed: the file is damaged" in caplog.text
        assert await everything(node) == content
    assert SECRET.encode() in await asyncio.to_thread(path.read_bytes)


@pytest.mark.slow
async def test_the_start_after_an_interrupted_compaction_only_cleans_up(
    tmp_path, config, content, monkeypatch, caplog
):
    for name in (f"data/db/{COPY}", f"own/db/{COPY}", f"own/db/{COPY}-journal"):
        (tmp_path / "board" / name).write_text("half")
    open_databases = recovery.open_databases

    def open_with_space(*arguments: Any, **options: Any) -> Engine:
        assert COPY not in str(files_in(tmp_path))
        return open_databases(*arguments, **options)

    monkeypatch.setattr(recovery, "open_databases", open_with_space)
    async with opened(config) as node:
        assert "main-4.db was interrupted" in caplog.text
        assert await uncompacted(node) == [*STORES]
    async with opened(config) as node:
        assert await uncompacted(node) == []
        assert await everything(node) == content


@pytest.mark.slow
async def test_a_power_cut_at_any_point_of_a_compaction_loses_nothing(tmp_path, config, content):
    recorded = await asyncio.to_thread(PowerCutDisk, tmp_path / "board")
    async with opened(
        config, Dependencies(clock=FakeClock(), files=recorded.files, vfs=recorded.vfs_name)
    ) as node:
        assert await uncompacted(node) == []
    recorded.close()
    cuts = images(recorded.log, tmp_path / "image", 60, 1)
    interrupted = 0
    while image := await asyncio.to_thread(next, cuts, None):
        interrupted += COPY in str(await asyncio.to_thread(files_in, image.path))
        async with opened(config_in(image.path)) as node:
            assert await everything(node) == content, image.describe()
            assert (await node.verify()).problems == [], image.describe()
            assert COPY not in str(await asyncio.to_thread(files_in, image.path))
    assert interrupted > 10


@pytest.mark.slow
@pytest.mark.parametrize("compacted", [False, True])
async def test_a_hard_delete_is_erased_before_and_after_a_compaction(tmp_path, compacted):
    config = await fill(tmp_path)
    async with opened(config) as node:
        await node.store("main").streams.append("private", ANY_VERSION, [NewEvent("t", {"text": SECRET})])
        if compacted:
            await delete_most(node)
    async with opened(config) as node:
        assert node.engine.stores["main"].db.can_shrink == compacted
        await node.store("main").streams.delete("private", hard=True)

    def files_with_secret() -> list[Path]:
        return [
            each for each in tmp_path.rglob("*") if each.is_file() and SECRET.encode() in each.read_bytes()
        ]

    assert await asyncio.to_thread(files_with_secret) == []


@pytest.mark.slow
@pytest.mark.parametrize("reached", ["copy", "intent", "switch"])
async def test_a_copy_that_an_earlier_release_left_unfinished_is_removed_or_installed(
    tmp_path, config, content, reached
):
    """Releases up to 0.9 compacted by copying all databases to the next generation."""
    layout = layout_of(config)
    async with opened(config) as node:
        await node.store("main").streams.append("before", ANY_VERSION, events(1))
        await commit(node)
        index, journal = node.engine.applied_index, node._journal
        stores = sorted(node.engine.created.items())
        install = Install(index, journal.term_at(index), journal.configuration, 1, "g2", "g1", stores)

        def copy() -> None:
            for name, database in zip(("", *STORES), node.engine.databases(), strict=True):
                (directory := layout.of_store("g2", name) if name else layout.directory("g2")).mkdir(
                    exist_ok=True
                )
                database.connection.execute("VACUUM INTO ?", (str(directory / database.path.name),))

        await run_job(node._threads.writer, copy)
        await node.store("main").streams.append("after", ANY_VERSION, events(1))
        later = await everything(node)
        await asyncio.to_thread(
            shutil.copytree,
            tmp_path / "board",
            tmp_path / "cut",
            ignore=shutil.ignore_patterns("*-shm", "LOCK"),
        )
    cut = layout_of(config_in(tmp_path / "cut"))
    if reached != "copy":
        await asyncio.to_thread(write_intent, RealFiles(), cut, install)
    if reached == "switch":
        await asyncio.to_thread(write_current, RealFiles(), cut.root, "g2")
    async with opened(config_in(tmp_path / "cut")) as node:
        assert await everything(node) == later
    left = await asyncio.to_thread(files_in, tmp_path / "cut")
    assert len(left) == 3
    assert {"g2" in name for name in left} == {reached != "copy"}


@pytest.mark.parametrize("is_in_use", [False, True])
async def test_an_erasure_removes_a_received_snapshot_unless_it_is_in_use(tmp_path, is_in_use):
    piece = tmp_path / "db" / "g2" / "main-4.db"
    async with opened(small(tmp_path)) as node:
        if is_in_use:
            await asyncio.to_thread(lambda: node.make_importer().close())
        await asyncio.to_thread(piece.parent.mkdir, exist_ok=True)
        await asyncio.to_thread(piece.write_text, SECRET)
        await node.store("main").streams.append("private", ANY_VERSION, events(1))
        await node.store("main").streams.delete("private", hard=True)
    assert await asyncio.to_thread(piece.exists) == is_in_use
