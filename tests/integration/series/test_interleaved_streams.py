"""Tests that streams which are read together get the results of reading every event."""

from __future__ import annotations

import asyncio
import json
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import apsw
import pytest

from shoal.model.series.series import Fields, SeriesQuery
from shoal.sensors.latest import indexing
from shoal.sensors.latest.field_index import FieldIndex, Sample, outlines, shape_of
from shoal.sensors.latest.index_cache import INDEXING, cached_indexes
from shoal.sensors.latest.reading import latest_values
from shoal.storage.series import series_chunks, summary_steps
from shoal.store.common.ports import Scope
from shoal.types import ANY_VERSION, NewEvent, StreamWrite
from tests.support.fixtures.nodes import commit, opened, small
from tests.support.series_oracle import number_at

NAMES = [f"s{number}" for number in range(6)]
PAST_US = 1_600_000_000_000_000
ODD: list[Any] = [
    {"l2": 11},
    {"l1": "1e999"},
    {"l1": "1e100"},
    {"l1": "on"},
    {"x": "y" * 2_000, "big": 1},
    [1],
    5,
]


def new_event(random: Random, at: int) -> NewEvent:
    data = (
        random.choice(ODD)
        if random.random() < 0.1
        else {"l1": random.randint(10, 99), "m": random.randint(0, 9)}
    )
    late = random.choice([0] * 30 + [-1_000, 1_000])
    return NewEvent(random.choice("t" * 20 + "u"), data, occurred_at=PAST_US + at + late)


async def fill(node: Any, random: Random, rounds: range) -> None:
    for start in rounds[::20]:
        writes = [
            [StreamWrite(name, ANY_VERSION, [new_event(random, at)]) for name in NAMES]
            for at in range(start, start + 20)
        ]
        await asyncio.gather(*map(node.store("main").streams.append_many, writes))
    await commit(node)


@pytest.mark.parametrize(
    ("one", "other", "same"),
    [
        (b'{"a":12,"t":"10:00"}', b'{"a":97,"t":"23:59"}', True),
        (b'{"co2":400}', b'{"co2":812}', True),
        (b'{"pm25 %b":"9 %","co2":4}', b'{"pm25 %b":"8 %","co2":7}', True),
        (b'{"l1":1}', b'{"l2":1}', False),
        (b'{"a":1,":2":1}', b'{"a":1,":3":1}', False),
        (b'{"a":"1e100"}', b'{"a":"1e999"}', False),
        (b'{"a":"\\u0000"}', b'{"a":"\\u0041"}', False),
        (b"[%b]" % (b"1" * 309), b"[%b]" % (b"9" * 309), False),
    ],
)
def test_outlines_ignore_only_the_digits_that_cannot_change_a_field(
    one: bytes, other: bytes, same: bool
) -> None:
    found = outlines(one + b"\0" + other)
    assert (found[0] == found[1]) == same
    assert [shape_of(json.loads(each)) for each in found] == [
        shape_of(json.loads(each)) for each in (one, other)
    ]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
async def test_the_field_indexes_equal_those_of_all_events(tmp_path: Path, seed: int, monkeypatch) -> None:
    monkeypatch.setattr(indexing, "STEP_EVENTS", 4)
    monkeypatch.setattr(indexing, "SCAN_EVENTS", 30)
    random = Random(seed)
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        for rounds in (range(80), range(80, 100)):
            await fill(node, random, rounds)
            for names in (NAMES[:1], NAMES):
                await latest_values(store, names, Scope())
            await store.scans.cache.wait(INDEXING)
            found = await cached_indexes(store, NAMES)
            for name in NAMES:
                wanted = FieldIndex()
                wanted.add(
                    (
                        each.event_type,
                        Sample(each.clock_us, each.position, each.version, each.clock_us, each.data),
                    )
                    for each in await store.streams.read(name, count=1_000)
                )
                assert found[name].fields.fields == wanted.fields


@pytest.mark.slow
@pytest.mark.parametrize("event_type", [None, "t"])
async def test_later_streams_are_summarised_together_and_exactly(
    tmp_path: Path, event_type, monkeypatch
) -> None:
    monkeypatch.setattr(series_chunks, "DIRECT_EVENTS", 0)
    monkeypatch.setattr(series_chunks, "CHUNK_EVENTS", 25)
    monkeypatch.setattr(summary_steps, "STORED_EVENTS", 1)
    together = []

    def recorded(*arguments: Any) -> Any:
        together.append({(each.stream_id, each.fields.value) for each in arguments[2]})
        return series_chunks.read_chunks(*arguments)

    monkeypatch.setattr(summary_steps, "read_chunks", recorded)
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        await fill(node, Random(1), range(60))
        for name in NAMES:
            events = [
                each for each in await store.streams.read(name) if event_type in {None, each.event_type}
            ]
            for path in (("l1",), ("m",)):
                query = SeriesQuery(event_type, name, Fields(path), None, None, 1)
                (point,) = (await store.scans.series(query, Scope())).points.values()
                values = [value for each in events if (value := number_at(each.data, path)) is not None]
                assert (point.minimum, point.maximum, point.events) == (min(values), max(values), len(values))
                assert point.total == pytest.approx(sum(values))
    assert {name for name, _ in together[0]} == {"s0"}
    assert {(name, path) for name in NAMES[3:] for path in (("l1",), ("m",))} in together


def spoil_the_last_stream(data_dir: Path) -> None:
    with closing(apsw.Connection(str(next(data_dir.glob("db/*/main-*.db"))))) as connection:
        connection.execute(
            "UPDATE event SET data = x'7b00' WHERE version = 3 AND stream = (SELECT max(id) FROM stream)"
        )


async def test_a_damaged_neighbour_spoils_no_other_stream(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(series_chunks, "DIRECT_EVENTS", 0)
    monkeypatch.setattr(summary_steps, "STORED_EVENTS", 1)
    async with opened(small(tmp_path)) as node:
        for name in NAMES * 30:
            await node.store("main").streams.append(name, ANY_VERSION, [NewEvent("t", {"m": 1})])
    await asyncio.to_thread(spoil_the_last_stream, tmp_path)
    async with opened(small(tmp_path)) as node:
        scans = node.store("main").scans
        for name in NAMES[:-1]:
            found = await scans.series(SeriesQuery(None, name, Fields(("m",)), None, None, 1), Scope())
            assert [each.events for each in found.points.values()] == [30]
        found = await latest_values(node.store("main"), NAMES, Scope())
        assert [each.incomplete or None for each in found] == [None] * 5 + ["damaged"]
