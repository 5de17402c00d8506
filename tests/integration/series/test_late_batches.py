"""Tests that a stream's latest values are still found after many events with older timestamps arrive."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

from shoal.node.node import Node
from shoal.sensors.latest import query
from shoal.sensors.latest.fields import LatestStream
from shoal.sensors.latest.reading import latest_values
from shoal.store.common.ports import Scope
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.nodes import commit, opened, small

START_US = 1_600_000_000_000_000
NEWEST = 10**6


async def record(node: Node, seconds: Iterable[int], stream: str = "s") -> None:
    events = [NewEvent("t", {"n": each}, occurred_at=START_US + each * 10**6) for each in seconds]
    for start in range(0, len(events), 500):
        await node.store("main").streams.append(stream, ANY_VERSION, events[start : start + 500])


async def newest(node: Node) -> LatestStream:
    (found,) = await latest_values(node.store("main"), ["s"], Scope())
    return found


def values(stream: LatestStream) -> dict[str, Any]:
    return {each.field: each.value for each in stream.fields}


async def test_a_large_late_batch_hides_nothing_in_memory_or_in_sqlite(tmp_path: Path) -> None:
    async with opened(small(tmp_path)) as node:
        await record(node, [NEWEST])
        await record(node, range(2_500))
        in_memory = await newest(node)
        await commit(node)
        assert await newest(node) == in_memory
    assert values(in_memory) == {"n": NEWEST}
    assert (in_memory.epoch_us, in_memory.version) == (START_US + NEWEST * 10**6, 2_500)


async def test_a_current_event_after_a_late_batch_does_not_end_the_search(tmp_path: Path) -> None:
    async with opened(small(tmp_path)) as node:
        await record(node, [NEWEST])
        await record(node, range(20))
        await node.store("main").streams.append("s", ANY_VERSION, [NewEvent("t", {"battery": 80})])
        await commit(node)
        assert values(await newest(node)) == {"battery": 80, "n": NEWEST}


async def test_a_removed_event_is_not_the_latest(tmp_path: Path) -> None:
    async with opened(small(tmp_path)) as node:
        await record(node, [NEWEST, NEWEST - 1, *range(200)])
        await commit(node)
        await node.store("main").streams.scavenge("s", keep_versions=201, require_snapshot=False)
        assert values(await newest(node)) == {"n": NEWEST - 1}


@pytest.mark.parametrize("interleaved", [False, True])
async def test_the_search_skips_old_blocks_and_says_when_it_reaches_its_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, interleaved: bool
) -> None:
    monkeypatch.setattr(query, "SEARCHED_EVENTS", 0)
    async with opened(small(tmp_path)) as node:
        await record(node, [NEWEST])
        for start in range(0, 4_000, 1_000):
            await record(node, range(start, start + 1_000))
            # Give every block of positions one recent event, so that the time index cannot skip any block.
            if interleaved:
                await record(node, [NEWEST], "other")
        await commit(node)
        found = await newest(node)
    assert (values(found), found.sampled) == ({"n": NEWEST}, interleaved)
