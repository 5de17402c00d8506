"""Databases of the first release cannot shrink, so they are copied to new files while the node keeps running."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import apsw
import pytest

from shoal.config import Config, StoreConfig
from shoal.errors import DiskFull
from shoal.node.node import Node
from shoal.storage import recovery
from shoal.storage.disk.workers import run_job
from shoal.storage.engine import writer
from shoal.storage.engine.engine import Engine
from shoal.storage.tables.database import LEAST_PAGES
from shoal.storage.tables.related_index import unindexed_through
from shoal.storage.transfer import live_copy
from shoal.storage.transfer.install import INSTALL, remove_replaced
from shoal.storage.transfer.live_copy import Copy, CopyStopped
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.backups import back_up, restored
from tests.support.fixtures.nodes import (
    commit,
    events,
    everything,
    image,
    opened,
    settle,
    small,
    while_healthy,
)
from tests.support.roll_up_rows import hour, keep_roll_ups, roll_up, stored
from tests.support.waiting import eventually, eventually_sync

PAD = 900
EVENTS = 2_500


@pytest.fixture(autouse=True)
def _quick_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "STEP_PAUSE_S", 0.001)


def as_the_first_release_made_them(directory: Path) -> None:
    """Turns off auto-vacuum in the databases, as if shoal's first release had created them.

    The store named `own` keeps auto-vacuum, like a store created by a later release.
    """
    for path in (path for path in directory.rglob("*.db") if "own-" not in path.name):
        connection = apsw.Connection(str(path))
        for sql in ("journal_mode=DELETE", "auto_vacuum=NONE"):
            connection.execute(f"PRAGMA {sql}").fetchall()
        connection.execute("VACUUM")
        assert connection.pragma("auto_vacuum") == 0
        connection.close()


def with_own_directory(tmp_path: Path) -> Config:
    """A configuration in which the store `own` has a separate directory."""
    return small(tmp_path / "data", "main", StoreConfig("own", data_dir=tmp_path / "own"))


@asynccontextmanager
async def filled(config: Config) -> AsyncIterator[Node]:
    """A node with databases in the first release's format. Most events are in the stream `gone`."""
    async with opened(config) as node:
        for name in ("main", "own"):
            await node.store(name).streams.append("kept", ANY_VERSION, events(5, tags=["t"]))
            await node.store(name).streams.append("gone", ANY_VERSION, events(EVENTS, size=PAD, tags=["t"]))
    await asyncio.to_thread(as_the_first_release_made_them, config.data_dir.parent)
    async with opened(config) as node:
        yield node


def files_in(directory: Path) -> dict[str, int]:
    """The databases below a directory, with their sizes."""
    return {str(path.relative_to(directory)): path.stat().st_size for path in directory.rglob("*.db")}


@pytest.mark.slow
async def test_roll_ups_survive_and_the_next_increment_has_only_the_new_ones(tmp_path: Path) -> None:
    config = with_own_directory(tmp_path)
    async with filled(config) as node:
        await keep_roll_ups(store := node.store("main"))
        await roll_up(store, "a", [hour(1, b"in the base")])
        chain = [await back_up(node, tmp_path / "whole")]
        await roll_up(store, "a", [hour(2)])
        await store.streams.delete("gone", hard=True)
        rows = [hour(1, b"in the base"), hour(2)]
        while await asyncio.to_thread((config.data_dir / "db" / "CURRENT").read_text) != "g2":
            rows.append(hour(len(rows) + 1))
            await roll_up(store, "a", rows[-1:])
            await commit(node)
        assert await stored(store) == {"a": rows}
        chain.append(await back_up(node, tmp_path / "increment", chain[0]))
    assert b"in the base" not in (tmp_path / "increment").read_bytes()
    for each in (config, await restored(chain, tmp_path / "restored")):
        async with opened(each) as node:
            assert await stored(node.store("main")) == {"a": rows}


@pytest.mark.slow
async def test_old_files_get_smaller_while_events_are_appended_and_read(tmp_path: Path) -> None:
    config = with_own_directory(tmp_path)
    current = config.data_dir / "db" / "CURRENT"
    async with filled(config) as node:
        before = await asyncio.to_thread(files_in, tmp_path)
        assert sum(before.values()) > 2 * EVENTS * PAD
        store = node.store("main")
        for name in ("main", "own"):
            await node.store(name).streams.delete("gone", hard=True)
        appended = 0
        done = False
        while not done:
            assert await store.streams.append("new", ANY_VERSION, events(1)) == appended
            appended += 1
            assert len(await store.streams.read_all(count=10_000)) == 5 + appended
            assert not node.failed.done(), node.failed.exception()
            done = await asyncio.to_thread(
                lambda: current.read_text() == "g2" and not (config.data_dir / "db" / INSTALL).exists()
            )
        after = await asyncio.to_thread(files_in, tmp_path)
        assert sorted(after) == ["data/db/g2/catalog.db", "data/db/g2/main-4.db", "own/db/g2/own-5.db"]
        assert sum(after.values()) < sum(before.values()) // 10
        await node.create_store("later")
        await node.store("own").streams.append("new", ANY_VERSION, events(3))
        await commit(node)
        assert (await node.verify()).problems == []
        live = await everything(node)
    async with opened(config) as again:
        assert await everything(again) == live
        kinds = await run_job(
            again._threads.writer,
            lambda: {each.connection.pragma("auto_vacuum") for each in again._engine.databases()},
        )
        assert kinds == {2}  # 2 is SQLite's incremental auto-vacuum mode.


@pytest.mark.slow
async def test_the_causation_index_keeps_the_events_from_before_and_during_compaction(tmp_path: Path) -> None:
    config = with_own_directory(tmp_path)
    async with filled(config) as node:
        streams, replaced = node.store("main").streams, node._engine.stores["main"].db.path
        ids: list[str] = []

        async def extend_chain() -> None:
            metadata = {"causation_id": ids[-1] if ids else "command", "correlation_id": "job"}
            ids.append(f"e{len(ids)}")
            await streams.append("chain", ANY_VERSION, [NewEvent("t", {}, metadata, event_id=ids[-1])])

        await extend_chain()
        await streams.append("gone", ANY_VERSION, [NewEvent("t", {}, {"causation_id": "e0"})])
        await commit(node)
        await streams.delete("gone", hard=True)
        async with asyncio.timeout(30):
            while await asyncio.to_thread(replaced.exists):
                await extend_chain()
    async with opened(config) as node:
        store = node.store("main")
        assert await store._context.read_applied(unindexed_through) == 0
        assert [each.event_id for each in await store.causation.get_correlated("job")] == ids
        assert [each.event_id for each in await store.causation.get_effects("e0")] == ["e1"]
        assert (await node.verify()).problems == []


@pytest.mark.slow
async def test_deletes_commit_early_only_if_that_frees_disk_space(tmp_path: Path) -> None:
    """A delete triggers an early SQLite commit only if the file would shrink, because commits wear the flash.

    This file has no auto-vacuum, so a small delete cannot shrink it.
    """
    async with filled(with_own_directory(tmp_path)) as node:
        streams, database = node.store("main").streams, node._engine.stores["main"].db
        await streams.append("some", ANY_VERSION, events(700, size=PAD))
        await commit(node)
        await streams.delete("some")
        await settle(node)
        assert await run_job(node._threads.writer, lambda: database.surplus_pages) > LEAST_PAGES
        assert not await run_job(node._threads.writer, lambda: database.has_much_free)
        await streams.delete("gone")
        await eventually(while_healthy(node, lambda: not database.path.exists()))


@pytest.mark.slow
async def test_a_store_created_during_compaction_is_not_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The compacted copy of the databases lacks the new store, so the node must discard that copy."""
    config = with_own_directory(tmp_path)
    made = asyncio.Event()
    async with filled(config) as node:
        loop, make = asyncio.get_running_loop(), Copy.make

        def make_slowly(copy: Copy) -> None:
            make(copy)
            asyncio.run_coroutine_threadsafe(node.create_store("meanwhile"), loop).result()
            loop.call_soon_threadsafe(made.set)

        monkeypatch.setattr(Copy, "make", make_slowly)
        await node.store("main").streams.delete("gone", hard=True)
        async with asyncio.timeout(30):
            await made.wait()
        await eventually(while_healthy(node, lambda: node.jobs.compaction._task is None))
        assert sorted(await asyncio.to_thread(files_in, config.data_dir / "db")) == [
            "g1/catalog.db", "g1/main-4.db", f"g1/meanwhile-{node._engine.created['meanwhile']}.db",
        ]  # fmt: skip
        await node.store("meanwhile").streams.append("s", ANY_VERSION, events(1))
        live = await everything(node)
    async with opened(config) as again:
        assert await everything(again) == live


@pytest.mark.slow
async def test_dropping_a_store_during_compaction_cancels_only_the_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The test drops a store just before compaction copies its database file, so the file no longer exists."""
    caplog.set_level("INFO")
    config = with_own_directory(tmp_path)
    async with filled(config) as node:
        await node.create_store("extra")
        path = node._engine.path_of("extra")
        loop, make = asyncio.get_running_loop(), Copy.make

        async def drop() -> None:
            await node.drop_store("extra")
            await commit(node)

        def make_without_it(copy: Copy) -> None:
            asyncio.run_coroutine_threadsafe(drop(), loop).result()
            assert not path.exists()
            make(copy)

        monkeypatch.setattr(Copy, "make", make_without_it)
        await node.store("main").streams.delete("gone", hard=True)
        await eventually(
            while_healthy(node, lambda: "stores were created or dropped meanwhile" in caplog.text)
        )
        await eventually(while_healthy(node, lambda: node.jobs.compaction._task is None))
        live = await everything(node)
    async with opened(config) as again:
        assert await everything(again) == live


@pytest.mark.slow
@pytest.mark.parametrize(
    "why", ["the disk has no room", "appends need the room", "the write load is too high", "it closes"]
)
async def test_a_failed_copy_changes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, why: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    config = with_own_directory(tmp_path)
    monkeypatch.setattr(live_copy, "STEPS", 100)
    if why == "the disk has no room":
        monkeypatch.setattr(live_copy, "MARGIN_BYTES", 1 << 60)
    elif why == "the write load is too high":
        monkeypatch.setattr(live_copy, "ROUNDS", 0)
    async with filled(config) as node:
        if why == "appends need the room":
            node._free_space._segment_bytes = 1 << 60
        elif why == "it closes":
            node.jobs.compaction._make_copy.keywords["stopping"] = lambda: True
        await node.store("main").streams.delete("gone", hard=True)
        await eventually(while_healthy(node, lambda: "compaction is postponed" in caplog.text))
        await eventually(while_healthy(node, lambda: node.jobs.compaction._task is None))
        assert sorted(await asyncio.to_thread(files_in, config.data_dir / "db")) == [
            "g1/catalog.db",
            "g1/main-4.db",
        ]
        live: dict[str, Any] = await everything(node)
    async with opened(config) as again:
        assert await everything(again) == live


async def test_startup_removes_an_interrupted_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Startup removes a database copy left by an interrupted compaction, before it opens the databases.

    Otherwise the copy could leave too little disk space to open them.
    """
    config = with_own_directory(tmp_path)
    copied = asyncio.Event()
    async with filled(config) as node:
        loop, make = asyncio.get_running_loop(), Copy.make

        def make_and_signal(copy: Copy) -> None:
            make(copy)
            loop.call_soon_threadsafe(copied.set)
            raise CopyStopped("power is cut")

        monkeypatch.setattr(Copy, "make", make_and_signal)
        monkeypatch.setattr(Copy, "close", lambda copy: copy._copied.close())
        await node.store("main").streams.delete("gone", hard=True)
        async with asyncio.timeout(30):
            await copied.wait()
        await eventually(while_healthy(node, lambda: node.jobs.compaction._task is None))
        live = await everything(node)
    assert "data/db/g2/catalog.db" in await asyncio.to_thread(files_in, tmp_path)
    open_databases = recovery.open_databases

    def open_with_space(*arguments: Any, **options: Any) -> Engine:
        assert not any((config.data_dir / "db" / "g2").iterdir())
        return open_databases(*arguments, **options)

    monkeypatch.setattr(recovery, "open_databases", open_with_space)
    async with opened(config) as again:
        assert sorted(await asyncio.to_thread(files_in, tmp_path)) == [
            "data/db/g1/catalog.db", "data/db/g1/main-4.db", "own/db/own-5.db",
        ]  # fmt: skip
        assert await everything(again) == live


@pytest.mark.slow
async def test_a_power_cut_while_the_old_files_are_removed_loses_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the uncompacted database files still exist at startup, the node repeats the switch to the compacted files.

    It then replays the log entries that were written after the compaction.
    """
    remove_old, cut = Copy.remove_old, asyncio.Event()
    live: dict[str, Any] = {}
    async with filled(with_own_directory(tmp_path / "board")) as node:
        loop = asyncio.get_running_loop()

        async def resume() -> None:
            for _ in range(3):
                await node.store("main").streams.append("new", ANY_VERSION, events(100, size=PAD))
                await node._writer.commit_and(lambda: None)
                await commit(node)
                await run_job(node._threads.journal, lambda: None)
            live.update(await everything(node))

        def remove_later(copy: Copy) -> None:
            asyncio.run_coroutine_threadsafe(resume(), loop).result()
            image(tmp_path / "board", tmp_path / "cut")
            remove_old(copy)
            loop.call_soon_threadsafe(cut.set)

        monkeypatch.setattr(Copy, "remove_old", remove_later)
        await node.store("main").streams.delete("gone", hard=True)
        async with asyncio.timeout(30):
            await cut.wait()
        await eventually(while_healthy(node, lambda: node.jobs.compaction._task is None))
        await node.store("main").streams.append("new", ANY_VERSION, events(1))
        await commit(node)
        await run_job(node._threads.journal, lambda: None)
        assert node._journal.segment_count < 5  # The journal is truncated again once compaction has ended.
    async with opened(with_own_directory(tmp_path / "cut")) as again:
        assert await everything(again) == live


@pytest.mark.slow
async def test_a_disk_error_in_the_last_step_of_compaction_loses_no_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = with_own_directory(tmp_path)

    def remove_and_fail(*arguments: Any) -> None:
        remove_replaced(*arguments)
        raise OSError(errno.EIO, "it cannot be synced")

    monkeypatch.setattr(live_copy, "remove_replaced", remove_and_fail)
    async with filled(config) as node:
        await node.store("main").streams.delete("gone", hard=True)
        async with asyncio.timeout(30):
            await asyncio.wait({node.failed})
        assert "it cannot be synced" in str(node.failed.exception())
        live = await everything(node)
    async with opened(config) as again:
        assert await everything(again) == live


@pytest.mark.slow
@pytest.mark.parametrize("last_entries", [-1, 200])
async def test_a_full_disk_while_a_copy_catches_up_cancels_only_the_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, last_entries: int
) -> None:
    """The disk fills up while compaction replays new log entries into its database copy.

    The replay runs on a separate thread, or on the writer thread if few entries remain.
    """
    caplog.set_level("INFO")
    config = with_own_directory(tmp_path)

    def fill_up(_copy: Copy, _copied: Engine) -> None:
        raise apsw.FullError("database or disk is full")

    monkeypatch.setattr(live_copy, "LAST_ENTRIES", last_entries)
    monkeypatch.setattr(Copy, "_apply_again", fill_up)
    async with filled(config) as node:
        await node.store("main").streams.delete("gone", hard=True)
        await eventually(while_healthy(node, lambda: "the disk has no space for the copy" in caplog.text))
        await eventually(while_healthy(node, lambda: node.jobs.compaction._task is None))
        await node.store("main").streams.append("new", ANY_VERSION, events(3))
        assert "g2" not in str(await asyncio.to_thread(files_in, tmp_path))
        live = await everything(node)
    async with opened(config) as again:
        assert await everything(again) == live


@pytest.mark.slow
async def test_an_import_from_another_node_waits_for_a_running_compaction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If they ran at the same time, the import and the compaction would write into the same new directory."""
    making, make = asyncio.Event(), Copy.make
    async with filled(with_own_directory(tmp_path)) as node:
        loop = asyncio.get_running_loop()

        def make_when_asked(copy: Copy) -> None:
            loop.call_soon_threadsafe(making.set)
            eventually_sync(lambda: node.jobs.compaction._stopping)
            make(copy)

        monkeypatch.setattr(Copy, "make", make_when_asked)
        await node.store("main").streams.delete("gone", hard=True)
        async with asyncio.timeout(30):
            await making.wait()
        importer = await asyncio.to_thread(node.make_importer)
        # The import replaces the original database directory, not the compacted copy.
        assert importer._incoming.replaces == node._engine.directory.name
        await asyncio.to_thread(importer.close)
        await commit(node)
        assert (await asyncio.to_thread(node.make_importer)).cursor  # A second import can start.


@pytest.mark.slow
async def test_compaction_on_a_full_disk_releases_the_reserve(tmp_path: Path) -> None:
    config = small(tmp_path / "data", "main", "own", reserve_bytes=1 << 16)
    reserve = config.data_dir / "reserve"
    async with filled(config) as node:
        await eventually(while_healthy(node, reserve.exists))
        await run_job(node.helper, lambda: None)
        node._free_space.close()  # so that the disk stays full
        node._free_space.full = DiskFull("the disk is full")
        await node.store("main").streams.delete("gone")
        await eventually(
            while_healthy(node, lambda: (config.data_dir / "db" / "CURRENT").read_text() == "g2")
        )
        assert not await asyncio.to_thread(reserve.exists)
