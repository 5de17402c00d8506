"""What deleted events took on the disk comes back: for later events at once, for everybody else in small steps."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from shoal.errors import DiskFull
from shoal.node.node import Dependencies, Node
from shoal.storage.engine import writer
from shoal.storage.tables.database import Database
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION
from tests.support.fixtures.nodes import (
    SEGMENT,
    FailingFiles,
    commit,
    events,
    hold_reserve,
    image,
    opened,
    settle,
    small,
)

PAD = 900


@pytest.fixture(autouse=True)
def _quick_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "STEP_PAUSE_S", 0.001)


async def fill(node: Node, stream: str = "gone", count: int = 2_000) -> None:
    """Some megabytes."""
    await node.store("main").streams.append(stream, ANY_VERSION, events(count // 2, size=PAD))
    await node.store("main").streams.append(stream, ANY_VERSION, events(count - count // 2, size=PAD))
    await commit(node)


def database_of(node: Node) -> Database:
    """The file of the store `main`."""
    return node._engine.stores["main"].db


async def until(node: Node, condition: Callable[[], bool]) -> None:
    """Wait while the writer works, which nobody asks to commit."""
    async with asyncio.timeout(20):
        while not await asyncio.to_thread(condition):
            await asyncio.sleep(0.01)
            assert not node.failed.done()


async def test_a_file_gets_shorter_after_a_delete_for_ever_without_further_writes(tmp_path: Path) -> None:
    async with opened(small(tmp_path)) as node:
        await fill(node, "kept", 20)
        await fill(node)
        await node.hold(node._engine.make_durable)
        path = database_of(node).path
        before = await asyncio.to_thread(lambda: path.stat().st_size)
        assert before > 2_000 * PAD
        await node.store("main").streams.delete("gone", hard=True)
        await until(node, lambda: path.stat().st_size < before // 10)
        assert node.stats()["database_bytes:main"] < before // 10
        assert node.stats()["database_free_bytes:main"] < before // 10
        assert len(await node.store("main").streams.read("kept")) == 20
        assert (await node.verify()).problems == []


async def test_removal_pauses_for_appends_but_keeps_up_with_many(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "BUSY_FACTOR", 3_600_000)
    async with opened(small(tmp_path)) as node:
        streams, store = node.store("main").streams, node._engine.stores["main"]
        for _ in range(5):
            await streams.append("gone", ANY_VERSION, events(1_000))
        await streams.delete("gone", hard=True)
        an_hour_away = asyncio.get_running_loop().time() + 3_000
        await until(
            node, lambda: (step := node._writer._vacuum_timer) is not None and step.when() > an_hour_away
        )
        assert store.reclaiming
        await streams.append("new", ANY_VERSION, events(1_000, size=300))
        await until(node, lambda: not store.reclaiming)


async def test_many_small_streams_make_room_too(tmp_path: Path) -> None:
    """Their rows go with the delete itself."""
    async with opened(small(tmp_path)) as node:
        streams = [f"s{n}" for n in range(40)]
        for stream in streams:
            await fill(node, stream, 50)
        await node.hold(node._engine.make_durable)
        path = database_of(node).path
        before = await asyncio.to_thread(lambda: path.stat().st_size)
        for stream in streams:
            await node.store("main").streams.delete(stream)
        await until(node, lambda: path.stat().st_size < before // 4)


async def test_a_start_goes_on_where_a_killed_board_was(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "STEP_PAUSE_S", 3_600)
    async with opened(small(tmp_path / "live")) as node:
        await fill(node)
        await node.store("main").streams.delete("gone", hard=True)
        await commit(node)
        killed = await asyncio.to_thread(image, tmp_path / "live", tmp_path / "killed")
    monkeypatch.setattr(writer, "STEP_PAUSE_S", 0.001)
    async with opened(small(killed)) as node:
        path = database_of(node).path
        await until(node, lambda: path.stat().st_size < 400 * PAD)


async def test_each_commit_gives_back_only_a_little(tmp_path: Path) -> None:
    """The writer's thread is free again after some milliseconds."""
    async with opened(small(tmp_path)) as node:
        await fill(node)
        connection = database_of(node).connection
        sizes = []
        release_free_pages = database_of(node).release_free_pages

        def watched() -> None:
            before = connection.pragma("page_count")
            release_free_pages()
            sizes.append(before - connection.pragma("page_count"))

        database_of(node).release_free_pages = watched  # type: ignore[method-assign]
        await node.store("main").streams.delete("gone", hard=True)
        await until(node, lambda: sum(sizes) > 400)
        assert max(sizes) <= 260  # and with them pages that say where others are


async def test_a_file_keeps_a_few_free_pages_for_the_events_to_come(tmp_path: Path) -> None:
    """Giving back a page and taking it again would write to the flash twice."""
    async with opened(small(tmp_path)) as node:
        await fill(node, "kept")
        await fill(node, "gone", 200)
        pages = database_of(node).connection.pragma("page_count")
        await node.store("main").streams.delete("gone", hard=True)
        for _ in range(5):
            await commit(node)
        assert database_of(node).free_bytes > 100 * PAD
        assert database_of(node).connection.pragma("page_count") == pages


async def test_logs_of_sqlite_are_emptied_once_all_is_quiet(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "QUIET_S", 0.05)
    async with opened(small(tmp_path)) as node:
        await fill(node, count=4_000)
        await until(node, lambda: database_of(node).wal_bytes() == 0)
        assert len(await node.store("main").streams.read("gone", count=5_000)) == 4_000


async def test_a_full_disk_takes_events_again_once_others_were_deleted(tmp_path: Path) -> None:
    """The disk has room for the reserve and no more; what is free in the databases counts for the rest."""
    files = FailingFiles()
    async with opened(
        small(tmp_path, reserve_bytes=4 * SEGMENT), Dependencies(clock=FakeClock(), files=files)
    ) as node:
        database_of(node).release_free_pages = lambda: None  # type: ignore[method-assign] # as in a file of the first release
        store = node.store("main")
        await fill(node)
        await asyncio.to_thread(node._reserve.release)
        files.free = 4 * SEGMENT
        assert not await hold_reserve(node)
        node._room.mark_full()
        with pytest.raises(DiskFull):
            await store.streams.append("later", ANY_VERSION, events(1))
        await store.streams.delete("gone", hard=True)
        await until(node, lambda: database_of(node).free_bytes > 1_000 * PAD)
        await settle(node)
        node._room.keep()
        await until(node, lambda: node.sequencer.disk_full is None)
        await store.streams.append("later", ANY_VERSION, events(1))
        assert node._journal.floor_bytes == 0
