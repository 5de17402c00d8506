"""Tests that deleting events frees space at once for reuse, and that the file then shrinks in small steps."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path

import pytest

from shoal.errors import DiskFull
from shoal.node.node import Dependencies, Node
from shoal.storage.disk.workers import run_job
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
    while_healthy,
)
from tests.support.waiting import eventually

PAD = 900


@pytest.fixture(autouse=True)
def _quick_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "STEP_PAUSE_S", 0.001)


async def fill(node: Node, stream: str = "gone", count: int = 2_000) -> None:
    """Appends and commits events, about two megabytes by default."""
    await node.store("main").streams.append(stream, ANY_VERSION, events(count // 2, size=PAD))
    await node.store("main").streams.append(stream, ANY_VERSION, events(count - count // 2, size=PAD))
    await commit(node)


def database_of(node: Node) -> Database:
    """The database of the store `main`."""
    return node._engine.stores["main"].db


async def pages_of(node: Node) -> int:
    """The size of that database in pages, read on the writer thread, which alone may use the connection."""
    return await run_job(node._threads.writer, lambda: database_of(node).connection.pragma("page_count"))


async def test_a_file_shrinks_after_a_hard_delete_without_further_writes(tmp_path: Path) -> None:
    async with opened(small(tmp_path)) as node:
        await fill(node, "kept", 20)
        await fill(node)
        await node.hold(node._engine.make_durable)
        path = database_of(node).path
        before = await asyncio.to_thread(lambda: path.stat().st_size)
        assert before > 2_000 * PAD
        await node.store("main").streams.delete("gone", hard=True)
        await eventually(while_healthy(node, lambda: path.stat().st_size < before // 10))
        assert node.stats()["database_bytes:main"] < before // 10
        assert node.stats()["database_free_bytes:main"] < before // 10
        assert len(await node.store("main").streams.read("kept")) == 20
        assert (await node.verify()).problems == []


@pytest.mark.slow
async def test_removal_pauses_for_appends_but_keeps_up_with_heavy_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "BUSY_FACTOR", 3_600_000)
    async with opened(small(tmp_path)) as node:
        streams, store = node.store("main").streams, node._engine.stores["main"]
        for _ in range(5):
            await streams.append("gone", ANY_VERSION, events(1_000))
        await streams.delete("gone", hard=True)
        an_hour_away = asyncio.get_running_loop().time() + 3_000
        await eventually(
            while_healthy(
                node, lambda: (step := node._writer._vacuum_timer) is not None and step.when() > an_hour_away
            )
        )
        assert store.reclaiming
        await streams.append("new", ANY_VERSION, events(1_000, size=300))
        await eventually(while_healthy(node, lambda: not store.reclaiming))


@pytest.mark.slow
async def test_deleting_many_small_streams_frees_space_too(tmp_path: Path) -> None:
    """A small stream's rows are removed as soon as the delete is applied, rather than later in the background."""
    async with opened(small(tmp_path)) as node:
        streams = [f"s{n}" for n in range(40)]
        for stream in streams:
            await fill(node, stream, 50)
        await node.hold(node._engine.make_durable)
        path = database_of(node).path
        before = await asyncio.to_thread(lambda: path.stat().st_size)
        for stream in streams:
            await node.store("main").streams.delete(stream)
        await eventually(while_healthy(node, lambda: path.stat().st_size < before // 4))


@pytest.mark.slow
async def test_vacuum_resumes_after_a_node_was_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "STEP_PAUSE_S", 3_600)
    async with opened(small(tmp_path / "live")) as node:
        await fill(node)
        await node.store("main").streams.delete("gone", hard=True)
        await commit(node)
        await node._retention.drop_now()  # Otherwise a segment could go during the copy.
        killed = await asyncio.to_thread(image, tmp_path / "live", tmp_path / "killed")
    monkeypatch.setattr(writer, "STEP_PAUSE_S", 0.001)
    async with opened(small(killed)) as node:
        path = database_of(node).path
        await eventually(while_healthy(node, lambda: path.stat().st_size < 400 * PAD))


async def test_each_commit_releases_a_limited_number_of_pages(tmp_path: Path) -> None:
    """The limit keeps the writer's thread from being busy for more than a few milliseconds."""
    async with opened(small(tmp_path)) as node:
        await fill(node)
        connection = database_of(node).connection
        sizes = []
        release_free_pages = database_of(node).release_free_pages

        def watched(most: int) -> None:
            before = connection.pragma("page_count")
            release_free_pages(most)
            sizes.append(before - connection.pragma("page_count"))

        database_of(node).release_free_pages = watched  # type: ignore[method-assign]
        await node.store("main").streams.delete("gone", hard=True)
        await eventually(while_healthy(node, lambda: sum(sizes) > 400))
        assert max(sizes) <= 260  # The limit allows for a few of SQLite's pointer map pages.


async def test_a_file_keeps_a_few_free_pages_for_future_events(tmp_path: Path) -> None:
    """Shrinking the file now and growing it again later would cause needless writes to the SD card."""
    async with opened(small(tmp_path)) as node:
        await fill(node, "kept")
        await fill(node, "gone", 200)
        pages = await pages_of(node)
        await node.store("main").streams.delete("gone", hard=True)
        for _ in range(5):
            await commit(node)
        assert database_of(node).free_bytes > 100 * PAD
        assert await pages_of(node) == pages


@pytest.mark.slow
async def test_write_ahead_logs_are_truncated_when_the_node_is_idle(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "QUIET_S", 0.05)
    async with opened(small(tmp_path)) as node:
        await fill(node, count=4_000)
        await eventually(while_healthy(node, lambda: database_of(node).wal_bytes() == 0))
        assert len(await node.store("main").streams.read("gone", count=5_000)) == 4_000


async def test_appends_resume_if_the_next_segment_has_taken_the_freed_space(tmp_path, monkeypatch):
    monkeypatch.setattr("shoal.storage.disk.free_space.RETRY_S", 3_600)
    files = FailingFiles()
    config = small(tmp_path, reserve_bytes=2 * SEGMENT)
    async with opened(config, Dependencies(clock=FakeClock(), files=files)) as node:
        append = partial(node.store("main").streams.append, "s", ANY_VERSION)
        assert await hold_reserve(node)
        files.free = 2 * SEGMENT - 1
        with pytest.raises(DiskFull):
            for _ in range(100):
                await append(events(1, size=SEGMENT // 10))
        files.free += 1
        await asyncio.to_thread(node._journal.prepare_spare)
        files.free -= SEGMENT
        node._free_space.keep()
        await eventually(while_healthy(node, lambda: node.sequencer.disk_full is None))
        await append(events(1, size=SEGMENT // 10))


async def test_a_full_disk_accepts_appends_again_after_a_delete(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Free pages inside the databases count as free space, so a delete lets appends resume.

    The file system itself only has room for the file that reserves space for emergencies.
    """
    monkeypatch.setattr("shoal.storage.engine.engine.SCARCE_BYTES", SEGMENT)  # the WAL has room
    files = FailingFiles()
    async with opened(
        small(tmp_path, reserve_bytes=4 * SEGMENT), Dependencies(clock=FakeClock(), files=files)
    ) as node:
        database_of(node).release_free_pages = lambda _: None  # type: ignore[method-assign] # keep freed pages in file
        store = node.store("main")
        await fill(node)
        await asyncio.to_thread(node._reserve.release)
        files.free = 4 * SEGMENT
        assert not await hold_reserve(node)
        node._free_space.mark_full()
        with pytest.raises(DiskFull):
            await store.streams.append("later", ANY_VERSION, events(1))
        await store.streams.delete("gone", hard=True)
        await eventually(while_healthy(node, lambda: database_of(node).free_bytes > 1_000 * PAD))
        await settle(node)
        node._free_space.keep()
        await eventually(while_healthy(node, lambda: node.sequencer.disk_full is None))
        await store.streams.append("later", ANY_VERSION, events(1))
        assert node._journal.floor_bytes == 0
