"""Tests that the latest values include rare fields, survive wrong clocks, and say what they leave out."""

from __future__ import annotations

import asyncio
from pathlib import Path
from random import Random
from typing import Any

import aiohttp
import pytest

import shoal
from shoal.model.time.corrections import Correction
from shoal.node import erasure
from shoal.node.node import Node
from shoal.sensors.latest import index_cache, indexing
from shoal.sensors.latest.fields import LatestStream
from shoal.sensors.latest.index_cache import INDEXING
from shoal.sensors.latest.reading import latest_values
from shoal.server.shoald import Shoald
from shoal.store.common.ports import Scope
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from shoal.types import ANY_VERSION, NewEvent
from tests.support.erasure import erased
from tests.support.fixtures.http_node import HttpNode, configured
from tests.support.fixtures.nodes import commit, opened, small
from tests.support.waiting import eventually

PAST_US = 1_600_000_000_000_000
FUTURE_US = 2_200_000_000_000_000


async def record(node: Node, *data: Any, at: int | None = None) -> None:
    events = [NewEvent("t", each, occurred_at=at) for each in data]
    await node.store("main").streams.append("s", ANY_VERSION, events)


async def newest(node: Node) -> LatestStream:
    (found,) = await latest_values(node.store("main"), ["s"], Scope())
    return found


def values(stream: LatestStream) -> dict[str, Any]:
    return {each.field: each.value for each in stream.fields}


async def test_a_rare_field_is_found_in_the_background_and_at_once_after_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(indexing, "STEP_EVENTS", 2)
    wanted = {"celsius": 20, "battery": 80, "door": "open"}
    async with opened(small(tmp_path)) as node:
        await record(node, {"battery": 81}, {"battery": 80, "door": "open"}, *[{"celsius": 20}] * 400)
        await commit(node)
        found = await newest(node)
        assert (values(found), found.incomplete) == ({"celsius": 20}, "indexing")
        await asyncio.wait_for(node.store("main").scans.cache.wait(INDEXING), 60)
    async with opened(small(tmp_path)) as node:
        found = await newest(node)
        assert values(found) == wanted
        assert not found.incomplete


async def test_a_store_without_a_cache_finds_rare_fields_too() -> None:
    async with MemoryStore("main", FakeClock()) as store:
        events = [NewEvent("t", {"rare": 1}), *[NewEvent("t", {"n": 2})] * 50]
        await store.streams.append("s", ANY_VERSION, events)
        (found,) = await latest_values(store, ["s"], Scope())
    assert values(found) == {"rare": 1, "n": 2}


@pytest.mark.parametrize("stored", [False, True])
async def test_a_reading_from_the_future_counts_from_its_arrival(tmp_path: Path, stored: bool) -> None:
    async with opened(small(tmp_path)) as node:
        await record(node, {"celsius": 4, "time": FUTURE_US // 10**6}, at=FUTURE_US)
        assert values(await newest(node)) == {"celsius": 4}
        await record(node, {"celsius": 13})
        if stored:
            await commit(node)
        found = await newest(node)
        odd, right = await node.store("main").streams.read("s")
    assert (values(found), found.epoch_us, odd.clock_us) == ({"celsius": 13}, right.clock_us, FUTURE_US)
    assert found.first_epoch_us <= found.epoch_us


async def test_large_and_odd_events_and_changed_kinds_give_their_latest_values(tmp_path: Path) -> None:
    deep: Any = 1
    for _ in range(60):
        deep = {"a": deep}
    async with opened(small(tmp_path)) as node:
        await record(node, {"state": 1, "huge": 10**30, "deep": deep, "é\0": 1}, 5, None, [], "text")
        await record(node, *[{"state": "ON"}] * 40, {"image": "x" * 70_000, "lux": 3})
        in_memory = await newest(node)
        await commit(node)
        assert await newest(node) == await newest(node) == in_memory
    assert values(in_memory) == {"lux": 3, "state": "ON", "huge": 1e30, "deep" + ".a" * 60: 1}


async def test_a_late_value_becomes_the_latest_when_the_newer_ones_are_removed(tmp_path: Path) -> None:
    async with opened(small(tmp_path)) as node:
        await record(node, *[{"rare": 1}] * 5)
        await record(node, {"rare": 2}, at=PAST_US)
        await record(node, *[{"n": 0}] * 40)
        await commit(node)
        assert values(await newest(node))["rare"] == 1
        await node.store("main").streams.scavenge("s", keep_versions=41, require_snapshot=False)
        assert values(await newest(node)) == {"rare": 2, "n": 0}


async def test_a_time_correction_reaches_the_cached_time_of_a_rare_field(tmp_path: Path) -> None:
    async with opened(small(tmp_path)) as node:
        await record(node, {"rare": 1}, *[{"n": 0}] * 40)
        await commit(node)
        before = {each.field: each.epoch_us for each in (await newest(node)).fields}
        await node.store("main").corrections.add(Correction("boot", 1, 41, -(10**9)))
        await commit(node)
        assert {each.field: each.epoch_us + 10**9 for each in (await newest(node)).fields} == before


async def test_an_erasure_removes_the_cached_values(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(erasure, "GATHER_S", 0.01)
    async with opened(small(tmp_path)) as node:
        await record(node, *[{"secret": 1}] * 50)
        await commit(node)
        await newest(node)
        assert [*tmp_path.rglob("summaries/*")]
        await node.store("main").streams.delete("s", hard=True)
        await erased(node)
        assert not [*tmp_path.rglob("summaries/*")]


async def cache_a_rare_field(directory: Path) -> None:
    async with opened(small(directory)) as node:
        await record(node, {"rare": 1}, *[{"n": 0}] * 50)
        await commit(node)
        assert values(await newest(node)) == {"rare": 1, "n": 0}
    assert [*directory.rglob("summaries/*")]


@pytest.mark.parametrize("change", ["scavenge", "delete"])
async def test_what_an_embedded_store_removes_is_not_served_from_a_nodes_cache(
    tmp_path: Path, change: str
) -> None:
    await cache_a_rare_field(tmp_path)
    async with shoal.open(data_dir=tmp_path) as store:
        if change == "scavenge":
            await store.streams.scavenge("s", keep_versions=50, require_snapshot=False)
        else:
            await store.streams.delete("s")
        await store.streams.append("s", ANY_VERSION, [NewEvent("t", {"n": 2})] * 60)
    async with opened(small(tmp_path)) as node:
        assert values(await newest(node)) == {"n": 2}


async def test_an_embedded_store_erases_what_a_node_has_cached(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(erasure, "GATHER_S", 0.01)
    await cache_a_rare_field(tmp_path)
    async with shoal.open(data_dir=tmp_path) as store:
        await store.streams.delete("s", hard=True)
        await eventually(lambda: not [*tmp_path.rglob("summaries/*")])


async def test_closing_the_node_stops_indexing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(indexing, "STEP_EVENTS", 2)
    monkeypatch.setattr(index_cache, "BACKGROUND_STEPS", 0)  # so that the work never ends by itself
    async with opened(small(tmp_path)) as node:
        await record(node, *[{"celsius": 20}] * 400)
        await commit(node)
        assert (await newest(node)).incomplete == "indexing"
        cache = node.store("main").scans.cache
    await asyncio.wait_for(cache.wait(INDEXING), 10)
    assert cache._jobs[INDEXING].cancelled()
    assert INDEXING not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_the_latest_values_agree_with_reading_every_event(tmp_path: Path, seed: int) -> None:
    random = Random(seed)
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        for step in range(30):
            choice = random.random() if step else 1
            if choice < 0.1:
                await store.streams.delete("s")
            elif choice < 0.4:
                await store.streams.scavenge("s", keep_versions=random.randint(1, 60), require_snapshot=False)
            elif choice < 0.5:
                await store.corrections.add(Correction(str(step), 1, store.head, -(10**15) // (step + 1)))
            times = [None, *(PAST_US + n for n in range(5))]  # few times, so that many events have the same
            new = [
                NewEvent("t", {name: random.random()}, occurred_at=random.choice(times))
                for name in random.choices("abcde", [20, 8, 4, 1, 1], k=40)
            ]
            await store.streams.append("s", ANY_VERSION, new)
            if random.random() < 0.8:
                await commit(node)
            events = sorted(await store.streams.read("s", count=1_000), key=lambda each: each.clock_us)
            assert values(await newest(node)) == {k: v for each in events for k, v in each.data.items()}


async def test_the_response_says_when_it_leaves_fields_out(tmp_path: Path) -> None:
    async with Shoald(configured(tmp_path)) as shoald, aiohttp.ClientSession() as session:
        node = HttpNode(shoald.urls[0], session)
        for count in (24, 30, 300):
            event = NewEvent("t", {f"f{number}": 1 for number in range(count)})
            await shoald._node.store("main").streams.append(f"s{count}", ANY_VERSION, [event])

        async def shown(query: str) -> list[tuple[Any, ...]]:
            streams = (await node.call("GET", f"/v1/latest{query}")).json["streams"]
            return [
                (len(each["fields"]), each.get("omitted_fields"), each.get("incomplete")) for each in streams
            ]

        assert await shown("") == [(24, None, None), (24, 6, None), (24, 232, "too_many_fields")]
        assert await shown("?stream=s30") == [(30, None, None)]
