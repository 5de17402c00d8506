"""Tests that cached summaries of time series are built on demand, stay within limits, and can be rebuilt."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

from shoal.model.series.series import Fields, Series, SeriesQuery
from shoal.node.node import Dependencies
from shoal.storage.disk.workers import run_job
from shoal.storage.series import series_candidates, series_chunks, summaries, summaries_db, summary_steps
from shoal.store.common.ports import Scope
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.nodes import FailingFiles, commit, opened, small

START_US = 1_700_000_000_000_000
COUNT = 600
ALL = SeriesQuery(None, "s", Fields(("n",)), None, None, 7)
EXPECTED = (0, COUNT - 1, COUNT)


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"EXACT_ROWS": 50, "SURVEY_ROWS": 10, "SAMPLE_ROWS": 10}.items():
        monkeypatch.setattr(series_candidates, name, value)
    monkeypatch.setattr(series_chunks, "DIRECT_EVENTS", 20)
    monkeypatch.setattr(series_chunks, "CHUNK_EVENTS", 100)
    monkeypatch.setattr(summary_steps, "STORED_EVENTS", 20)
    monkeypatch.setattr(summaries_db, "BLOCK_VALUES", 16)


@pytest.fixture
def chunks_read(monkeypatch: pytest.MonkeyPatch) -> list[range]:
    """Records the range of positions that is passed to each `read_chunks` call."""
    gaps: list[range] = []

    def recorded(*arguments: Any) -> Any:
        gaps.append(arguments[-1])
        return series_chunks.read_chunks(*arguments)

    monkeypatch.setattr(summary_steps, "read_chunks", recorded)
    return gaps


async def fill(node: Any, numbers: Iterable[int] = range(COUNT), stream: str = "s") -> None:
    events = [NewEvent("t", {"n": n, "m": -n}, occurred_at=START_US + abs(n)) for n in numbers]
    await node.store("main").streams.append(stream, ANY_VERSION, events)
    await commit(node)


async def ask(node: Any, query: SeriesQuery = ALL) -> Series:
    return await node.store("main").scans.series(query, Scope())


def building(node: Any) -> asyncio.Task[None] | None:
    return node._stores._caches["main"]._jobs.get(summaries._BUILDING)


async def built(node: Any) -> None:
    if task := building(node):
        await task


async def exact(node: Any, query: SeriesQuery = ALL) -> tuple[float, float, int]:
    """Wait until the summaries are built, then return the exact minimum, maximum and event count of the series."""
    await ask(node, query)
    await built(node)
    found = await ask(node, query)
    assert not found.sampled
    points = found.points.values()
    return min(p.minimum for p in points), max(p.maximum for p in points), sum(p.events for p in points)


async def on_disk(node: Any) -> dict[str, bytes]:
    """Returns the contents of the series summary files, after their worker thread has finished its queued jobs."""
    paths = node.config.data_dir.glob("summaries/*")
    return await run_job(node._threads.summaries, lambda: {path.name: path.read_bytes() for path in paths})


def damage(data_dir: Path, kept_bytes: int) -> None:
    for path in data_dir.glob("summaries/*"):
        path.write_bytes(path.read_bytes()[:kept_bytes].ljust(path.stat().st_size, b"\xaa"))


async def test_a_series_is_sampled_until_its_summaries_are_built_and_a_restart_keeps_them(
    tmp_path, chunks_read
):
    async with opened(small(tmp_path)) as node:
        await fill(node)
        assert (await ask(node)).sampled
        assert await exact(node) == EXPECTED
    chunks_read.clear()
    async with opened(small(tmp_path)) as node:
        assert await exact(node) == EXPECTED
    assert chunks_read == []


@pytest.mark.slow
async def test_appends_small_series_and_refreshes_write_no_summaries(tmp_path):
    async with opened(small(tmp_path)) as node:
        await fill(node)
        await fill(node, range(20), "few")
        await ask(node, ALL._replace(stream_id="few"))
        assert await on_disk(node) == {}
        await exact(node)
        before = await on_disk(node)
        await fill(node, range(5))
        assert await exact(node) == (0, COUNT - 1, COUNT + 5)
        await fill(node)
        assert await on_disk(node) == before != {}


@pytest.mark.slow
async def test_only_the_requested_time_is_summarised(tmp_path, chunks_read):
    async with opened(small(tmp_path)) as node:
        for start in (0, 800, 1_600):
            await fill(node, range(start, start + 800))
        assert await exact(node, ALL._replace(since_us=START_US + 2_100)) == (2_100, 2_399, 300)
        assert min(gap.start for gap in chunks_read) == 2_048
        assert await exact(node, ALL._replace(until_us=START_US + 99)) == (0, 99, 100)
        assert await exact(node) == (0, 2_399, 2_400)


async def test_a_removal_rebuilds_only_the_chunks_that_lost_events(tmp_path, chunks_read):
    by_type = ALL._replace(event_type="t", stream_id=None)
    async with opened(small(tmp_path)) as node:
        await fill(node)
        await fill(node, range(1_000, 1_200), "other")
        await exact(node, by_type)
        chunks_read.clear()
        await node.store("main").streams.scavenge("other", keep_versions=190, require_snapshot=False)
        assert await exact(node, by_type) == (0, 1_199, COUNT + 190)
        assert chunks_read == [range(601, 701)]
        await node.store("main").streams.delete("s", hard=True)
        assert await exact(node, by_type) == (1_010, 1_199, 190)


@pytest.mark.slow
async def test_a_stream_sheds_removed_values_without_reading_events_again(tmp_path, chunks_read):
    async with opened(small(tmp_path)) as node:
        await fill(node)
        await exact(node)
        chunks_read.clear()
        for first in (1, 16, 50, 99):
            await node.store("main").streams.scavenge(
                "s", keep_versions=COUNT - first, require_snapshot=False
            )
            assert await exact(node) == (first, COUNT - 1, COUNT - first)
            assert min((await ask(node)).points) == START_US + first
        assert chunks_read == []


async def test_a_sample_has_no_increase(tmp_path):
    growth = ALL._replace(points=1, increase=True)
    async with opened(small(tmp_path)) as node:
        await fill(node)
        found = await ask(node, growth)
        assert (found.sampled, found.increases) == (True, {})
        await built(node)
        assert (await ask(node, growth)).increases == {START_US: COUNT - 1}


async def test_a_wrong_field_is_explained_and_does_not_stay_sampled(tmp_path):
    wrong = ALL._replace(fields=Fields(("x",)))
    async with opened(small(tmp_path)) as node:
        await fill(node)
        await ask(node, wrong)
        await built(node)
        found = await ask(node, wrong)
    assert (found.points, found.sampled, found.numeric_fields) == ({}, False, ("n", "m"))


async def test_few_large_events_become_exact(tmp_path, monkeypatch):
    monkeypatch.setattr(series_candidates, "EXACT_BYTES", 40)
    monkeypatch.setattr(series_chunks, "CHUNK_BYTES", 10)
    async with opened(small(tmp_path)) as node:
        await fill(node, range(10))
        assert await exact(node) == (0, 9, 10)


@pytest.mark.slow
@pytest.mark.parametrize("kept_bytes", [0, 100, 8_192])
async def test_a_damaged_file_is_rebuilt_and_does_not_stop_the_node(tmp_path, caplog, kept_bytes):
    async with opened(small(tmp_path)) as node:
        await fill(node)
        await exact(node)
    await asyncio.to_thread(damage, tmp_path, kept_bytes)
    async with opened(small(tmp_path)) as node:
        assert await exact(node) == EXPECTED
        assert not node.failed.done()
        assert await on_disk(node)
    assert "will be rebuilt" in caplog.text


@pytest.mark.slow
async def test_the_file_can_be_deleted_during_and_after_building(tmp_path):
    async with opened(small(tmp_path)) as node:
        await fill(node)
        await ask(node)
        for _ in range(2):
            await asyncio.to_thread(shutil.rmtree, tmp_path / "summaries")
            assert await exact(node) == EXPECTED


@pytest.mark.slow
@pytest.mark.parametrize("later", [range(0, -COUNT, -1), range(0, -50, -1)])
async def test_summaries_do_not_outlive_the_events_when_older_files_are_copied_back(tmp_path, later):
    data, old = tmp_path / "data", tmp_path / "old"
    async with opened(small(data)) as node:
        await fill(node, range(5))
    await asyncio.to_thread(shutil.copytree, data, old)
    async with opened(small(data)) as node:
        await fill(node)
        await exact(node)
    await asyncio.to_thread(shutil.copytree, data / "summaries", old / "summaries")
    async with opened(small(old)) as node:
        await fill(node, later)
        assert await exact(node) == (min(later), 4, len(later) + 5)


@pytest.mark.slow
async def test_dropping_a_store_deletes_its_summaries(tmp_path):
    async with opened(small(tmp_path)) as node:
        await fill(node)
        await exact(node)
        await node.drop_store("main")
        assert await on_disk(node) == {}
        await node.create_store("main")
        await fill(node, range(1, COUNT + 1))
        assert await exact(node) == (1, COUNT, COUNT)


@pytest.mark.slow
async def test_a_full_disk_gets_its_space_back_and_series_stay_exact(tmp_path):
    files = FailingFiles()
    async with opened(small(tmp_path), Dependencies(files=files)) as node:
        await fill(node)
        await exact(node)
        files.free = 0
        node._free_space.mark_full()
        assert await on_disk(node) == {}
        assert await exact(node) == EXPECTED
        assert await on_disk(node) == {}
        files.free = None
        assert await exact(node) == EXPECTED
        assert await on_disk(node)


async def test_series_stay_exact_if_the_file_cannot_be_created(tmp_path, caplog):
    await asyncio.to_thread((tmp_path / "summaries").write_text, "in the way")
    async with opened(small(tmp_path)) as node:
        await fill(node)
        assert await exact(node) == EXPECTED
    assert "Not a directory" in caplog.text


@pytest.mark.slow
async def test_at_the_limit_only_idle_series_are_evicted(tmp_path, monkeypatch, caplog):
    # A series with extremes is never built before it is asked for.
    other, clock = ALL._replace(fields=Fields(("m",), ("m",))), FakeClock()
    async with opened(small(tmp_path), Dependencies(clock=clock)) as node:
        await fill(node)
        await exact(node)
        monkeypatch.setattr(
            summaries_db, "FILE_BYTES", await run_job(node._threads.summaries, node._summaries_db._bytes)
        )
        for _ in range(2):
            assert (await ask(node, other)).sampled
            await built(node)
        assert caplog.text.count("are full") == 1
        assert not (await ask(node)).sampled
        clock.advance(summaries_db.IN_USE_MS)
        assert await exact(node, other) == (1 - COUNT, 0, COUNT)


async def test_closing_the_node_stops_building(tmp_path, monkeypatch, caplog, chunks_read):
    monkeypatch.setattr(series_chunks, "CHUNK_EVENTS", 1)
    async with opened(small(tmp_path)) as node:
        await fill(node)
        await ask(node)
    await asyncio.sleep(0)
    assert building(node).cancelled()
    assert len(chunks_read) < COUNT
    assert "summaries" not in caplog.text
