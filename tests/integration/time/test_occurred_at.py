"""Tests that event times survive a crash, a backup and a higher feature level, and that corruption is found."""

from __future__ import annotations

from pathlib import Path

import pytest

from shoal.errors import EventIdReused, Unavailable
from shoal.model.time.corrections import Correction
from shoal.node.node import Dependencies, Node
from shoal.storage.tables.time_index import BLOCK
from shoal.testing.clock import START_US, FakeClock
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.backups import back_up, restored
from tests.support.fixtures.levels import held_at
from tests.support.fixtures.nodes import events, everything, image, opened, small
from tests.support.waiting import eventually

HOUR_US = 3_600_000_000
OLD = NewEvent("measured", 21.5, event_id="m-1", occurred_at="2015-05-01T00:00:00Z")


async def fill(node: Node, clock: FakeClock, hours: int = 20) -> None:
    """Appends 300 events in each hour."""
    for _ in range(hours):
        await node.store("main").streams.append("s", ANY_VERSION, events(300))
        clock.advance(HOUR_US / 1000)


async def in_hour(node: Node, number: int) -> int:
    """Count the events that a time range read returns for hour `number`, counted from `START_US`."""
    since = START_US + number * HOUR_US
    found = await node.store("main").streams.read_range("s", since, since + HOUR_US - 1)
    assert {event.clock_us for event in found} <= {since}
    return len(found)


@pytest.mark.slow
async def test_level_1_files_support_time_queries_and_occurred_at_requires_level_2(tmp_path: Path) -> None:
    clock = FakeClock()
    with held_at(1):
        async with opened(small(tmp_path / "old"), Dependencies(clock=clock)) as node:
            await fill(node, clock)
            whole = await back_up(node, tmp_path / "whole")
            assert [await in_hour(node, number) for number in (0, 7, 19, 20)] == [300, 300, 300, 0]
            with pytest.raises(Unavailable, match="shoal cluster confirm"):
                await node.store("main").streams.append("s", ANY_VERSION, [OLD])
    async with opened(small(tmp_path / "old"), Dependencies(clock=clock)) as node:
        streams = node.store("main").streams
        await streams.append("s", ANY_VERSION, [OLD])
        node._writer.commit()
        await eventually(lambda: not node._engine.stores["main"].lacks_blocks)
        assert [await in_hour(node, number) for number in (0, 7, 19, 20)] == [300, 300, 300, 0]
        assert [event.data for event in await streams.read_until("s", "2015-12-31T00:00:00Z")] == [21.5]
        assert (await node.verify()).problems == []
        increment = await back_up(node, tmp_path / "increment", whole)
        was = await everything(node)
    size = (tmp_path / "increment").stat().st_size
    assert size < (tmp_path / "whole").stat().st_size / 10, "the increment has only the new event"
    async with opened(await restored([whole, increment], tmp_path / "new")) as again:
        assert await everything(again) == was


async def test_occurred_at_survives_a_crash(tmp_path: Path) -> None:
    clock = FakeClock()
    async with opened(small(tmp_path / "a"), Dependencies(clock=clock)) as node:
        await node.store("main").streams.append("s", ANY_VERSION, [*events(2), OLD])
        clock.advance(1)
        await node.store("main").streams.append("s", ANY_VERSION, events(1))
        was = await everything(node)
        copy = image(tmp_path / "a", tmp_path / "b")
    async with opened(small(copy), Dependencies(clock=clock)) as node:
        assert await everything(node) == was
        streams = node.store("main").streams
        assert (await streams.append("s", ANY_VERSION, [OLD])).duplicate
        with pytest.raises(EventIdReused):
            await streams.append("s", ANY_VERSION, [NewEvent("measured", 21.5, event_id="m-1")])
        last = await streams.read_event("s", (await streams.append("s", ANY_VERSION, events(1))).version)
        assert last.clock_us == START_US + 1000, "occurred_at must not affect the node's clock"


async def test_a_correction_does_not_change_occurred_at(tmp_path: Path) -> None:
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        await store.streams.append("s", ANY_VERSION, [OLD, *events(BLOCK)])
        for is_stored in (False, True):
            if is_stored:
                await store.corrections.take_back("late")
                node._writer.commit()
            await store.corrections.add(Correction("late", 1, BLOCK, -HOUR_US))
            found = await store.streams.read("s", 0, 3)
            assert [event.clock_us - START_US for event in found[1:]] == [-HOUR_US] * 2
            assert found[0].clock_time == "2015-05-01T00:00:00.000000Z"
            assert len(await store.streams.read_until("s", START_US - 1)) == BLOCK
            assert len(await store.streams.read_until("s", "2015-05-01T00:00:00Z")) == 1
        assert (await node.verify()).problems == []


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (
            "UPDATE event SET occurred_us = occurred_us + 1 WHERE occurred_us IS NOT NULL",
            "not what was stored",
        ),
        ("UPDATE clock_block SET lowest_us = lowest_us + 1", "time index does not agree"),
        ("UPDATE clock_block SET highest_us = NULL", "time index does not agree"),
    ],
)
async def test_a_changed_time_is_found(tmp_path: Path, change: str, expected: str) -> None:
    async with opened(small(tmp_path)) as node:
        await node.store("main").streams.append("s", ANY_VERSION, [OLD, *events(BLOCK)])
        node._writer.commit()
        assert (await node.verify()).problems == []
        await node._writer.commit_and(
            lambda: node._engine.stores["main"].db.connection.execute(change).close()
        )
        (problem,) = (await node.verify()).problems
        assert expected in problem.what
