"""Tests that the rows of interleaved streams wait for each other, and are then removed in the order of the file."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import apsw
import pytest

from shoal.model.reads.query import scoped
from shoal.node.node import Dependencies, Node
from shoal.storage.engine import reclaim, store_db, writer
from shoal.storage.queries import places, queries
from shoal.store.common.ports import Bounds
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, EventFilter, NewEvent, StreamWrite
from tests.support.fixtures.nodes import commit, events, image, opened, run, settle, small
from tests.support.waiting import eventually

STREAMS = [f"room-{number:02}" for number in range(20)]
EACH = 400
HALF = EACH // 2
ALL = len(STREAMS) * EACH + 2


@pytest.fixture(scope="module")
def filled(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A store whose streams were written in turn, between the two events of the stream `door`."""

    async def fill(data_dir: Path) -> Path:
        async with opened(small(data_dir)) as node:
            streams = node.store("main").streams
            await streams.append("door", ANY_VERSION, events(1))
            for number in range(EACH):
                event = [NewEvent("e", {"pad": "x" * 80}, event_id=f"id-{number:04}")]
                await streams.append_many([StreamWrite(name, ANY_VERSION, event) for name in STREAMS])
            await streams.append("door", ANY_VERSION, events(1))
        return data_dir

    return run(fill(tmp_path_factory.mktemp("filled") / "data"))


@pytest.fixture
async def node(filled: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    monkeypatch.setattr(writer, "STEP_PAUSE_S", 0.001)
    monkeypatch.setattr(store_db, "RECLAIM_ROWS", 150)
    data_dir = await asyncio.to_thread(image, filled, tmp_path / "data")
    async with opened(small(data_dir), Dependencies(clock=FakeClock())) as running:
        yield running


async def on_writer(node: Node, query: Callable[..., Any]) -> Any:
    return await node.store("main")._context.read_applied(query)


async def rows(node: Node) -> int:
    return await on_writer(node, lambda connection: connection.execute("SELECT count(*) FROM event").get)


async def until_rows(node: Node, count: int) -> None:
    await eventually(
        lambda: rows(node), lambda found: found == count and (not writer.needs_more_commits(node.engine))
    )


async def cut(node: Node, name: str, before: int = HALF) -> None:
    await node.store("main").streams.scavenge(name, before_version=before, require_snapshot=False)
    await settle(node)


async def pass_time(node: Node, time_ms: int) -> None:
    node.dependencies.clock.advance(time_ms)
    await commit(node)


async def pages(node: Node, *counters: int) -> int:
    """Return the sum of SQLite's page counters for the writer's connection, and reset them."""
    return await on_writer(node, lambda db: sum(db.status(each, reset=True)[0] for each in counters))


async def steps(node: Node, query: Callable[[apsw.Connection], object]) -> int:
    """Return how many hundred instructions SQLite runs for a query."""

    def counted(connection: apsw.Connection) -> int:
        calls: list[None] = []
        connection.set_progress_handler(lambda: bool(calls.append(None)), 100)
        query(connection)
        return len(calls)

    return await on_writer(node, counted)


@pytest.mark.slow
async def test_slow_cuts_of_one_stream_after_the_other_write_each_page_about_once(node: Node) -> None:
    size = await on_writer(node, lambda connection: connection.pragma("page_count"))
    await pages(node, apsw.SQLITE_DBSTATUS_CACHE_WRITE)
    for name in STREAMS:
        await cut(node, name)
        await pass_time(node, 4_000)
    await pass_time(node, reclaim.QUIET_MS)
    await until_rows(node, ALL - HALF * len(STREAMS))
    assert await pages(node, apsw.SQLITE_DBSTATUS_CACHE_WRITE) < 3.5 * size
    assert (await node.verify()).problems == []


@pytest.mark.parametrize("waits", [True, False])
async def test_a_retry_of_a_removed_event_is_recognised(node: Node, waits: bool) -> None:
    await cut(node, STREAMS[0])
    await pass_time(node, 0 if waits else reclaim.QUIET_MS)
    await until_rows(node, ALL if waits else ALL - HALF)
    await node.store("main").streams.append(
        STREAMS[0], ANY_VERSION, [NewEvent("e", {"pad": "x" * 80}, event_id="id-0007")]
    )
    assert node.store("main").head == ALL


async def test_a_timer_ends_the_wait_on_an_idle_node(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reclaim, "QUIET_MS", 20)
    await cut(node, STREAMS[0])
    node.dependencies.clock.advance(20)
    await until_rows(node, ALL - HALF)


async def test_a_steady_flow_of_cuts_does_not_postpone_the_removal_forever(node: Node) -> None:
    for before in range(10, 90, 10):
        await cut(node, STREAMS[0], before)
        await pass_time(node, reclaim.QUIET_MS // 2)
    await commit(node)
    assert await rows(node) < ALL


async def test_a_stream_that_is_cut_again_during_a_pass_loses_all_its_rows(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "STEP_PAUSE_S", 3_600)
    monkeypatch.setattr(store_db, "RECLAIM_ROWS", 30)
    await cut(node, STREAMS[0])
    await pass_time(node, reclaim.QUIET_MS)
    await commit(node)
    assert ALL - HALF < await rows(node) < ALL
    await cut(node, STREAMS[0], HALF + 50)
    for _ in range(16):
        await pass_time(node, reclaim.QUIET_MS)
    assert await rows(node) == ALL - HALF - 50


async def test_rows_do_not_wait_on_a_full_disk(node: Node) -> None:
    await cut(node, STREAMS[0])
    node._free_space.mark_full()
    await until_rows(node, ALL - HALF)


@pytest.mark.slow
async def test_the_rows_of_a_hard_delete_do_not_wait(node: Node) -> None:
    await cut(node, STREAMS[0])
    await node.store("main").streams.delete(STREAMS[1], hard=True)
    await until_rows(node, ALL - EACH)


async def test_waiting_rows_are_removed_after_a_restart(node: Node) -> None:
    await cut(node, STREAMS[0])
    assert await rows(node) == ALL
    await node.close()
    async with opened(node.config) as again:
        await until_rows(again, ALL - HALF)


async def test_a_small_cut_does_not_scan_the_file(node: Node) -> None:
    await node.store("main").streams.delete("door")
    await pages(node, apsw.SQLITE_DBSTATUS_CACHE_MISS)
    await pass_time(node, reclaim.QUIET_MS)
    for _ in range(3):
        await commit(node)
    assert await pages(node, apsw.SQLITE_DBSTATUS_CACHE_MISS) < 40
    assert await rows(node) == ALL - 2


async def test_a_read_from_the_start_skips_the_rows_that_wait(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(places, "LISTED_EVENTS", 10)
    await cut(node, STREAMS[-1], EACH - 1)  # with these rows, the others are not dense
    for name in STREAMS[:-1]:
        await cut(node, name)
    assert await rows(node) == ALL
    bounds = Bounds(1, ALL, "forward", 3, 1 << 20)
    assert await steps(node, lambda connection: queries.event_rows(connection, EventFilter(), bounds)) < 100
    await commit(node)
    found = await node.store("main").streams.read_all(count=3)
    assert [(each.stream_id, each.version) for each in found] == [
        ("door", 0),
        (STREAMS[0], HALF),
        (STREAMS[1], HALF),
    ]


@pytest.mark.sampled
@pytest.mark.parametrize("direction", ["forward", "backward"])
@pytest.mark.parametrize(
    ("selection", "found"),
    [
        (EventFilter(stream_pattern="none-*"), []),
        (EventFilter(stream_pattern="*-none", types=("e",)), []),
        (EventFilter(stream_pattern="none-*", since=0), []),
        (scoped(EventFilter(types=("e",)), ("none-*", "other")), []),
        (scoped(EventFilter(stream_pattern="room-*"), ("door",)), []),
        (EventFilter(stream_pattern="d*"), [1, ALL]),
        (EventFilter(stream_pattern="d*", types=("e",)), [1, ALL]),
    ],
)
async def test_a_pattern_that_matches_few_events_scans_no_others(
    node: Node, selection: EventFilter, found: list[int], direction: Any
) -> None:
    bounds = Bounds(1, ALL, direction, 10, 1 << 20)
    page, reached = await on_writer(
        node, lambda connection: queries.event_rows(connection, selection, bounds)
    )
    assert ([row[2] for row in page], reached) == (
        (found, ALL) if direction == "forward" else (found[::-1], 1)
    )
    assert await steps(node, lambda connection: queries.event_rows(connection, selection, bounds)) < 20


async def test_the_lag_of_a_pattern_is_counted_from_its_first_event(node: Node) -> None:
    bounds = Bounds(2, ALL, "forward", 0, 0)
    for pattern, first in {"none-*": ALL + 1, "door": ALL, "room-0?": 2}.items():
        selection = EventFilter(stream_pattern=pattern)
        assert await on_writer(node, lambda db, s=selection: places.first_possible(db, s, bounds)) == first


async def test_a_policy_with_nothing_to_remove_takes_one_query(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, asked = node.store("main"), []
    await store.retention.set("room-*", max_count=EACH - 1, max_bytes=10**9)
    read = store._context.reader.run_on_writer
    monkeypatch.setattr(
        store._context.reader, "run_on_writer", lambda *each: asked.append(each) or read(*each)
    )
    await store.retention.enforce()
    assert len(asked) == 1
