"""Tests that a time series built from cached summaries equals one computed directly from the events.

The store is changed in arbitrary ways between requests.
"""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from collections import defaultdict
from fnmatch import fnmatchcase
from pathlib import Path
from random import Random
from typing import Any

import cbor2
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shoal.model.series.series import Fields, SeriesQuery
from shoal.model.time.corrections import Correction
from shoal.storage.series import series_chunks, summaries, summaries_db, summary_steps
from shoal.store.common.ports import Scope
from shoal.types import ANY_VERSION, CBOR, Event, NewEvent, timestamp
from tests.support.disk.power_cut import scratch_root
from tests.support.fixtures.nodes import commit, opened, small
from tests.support.series_oracle import summary_of

STREAMS = ["a1", "a2", "b"]
ODD = [None, True, "ON", "é", "2.5", {"$sum": 3}, {"$sum": {"$sum": 3}}, [1], {"v": 1}, 10**400]
FIELDS = [Fields(("v",)), Fields(("v",), ("low",), ("high",)), Fields(("v",), states=True)]
SELECTIONS = [("t", None, Scope()), ("t", None, Scope(("a*",))), (None, "a1", Scope()), ("u", "b", Scope())]


def new_event(random: Random, now_us: int) -> NewEvent:
    names = random.choice([["v"], ["v"], ["v", "low", "high"], ["low"]])
    data = {
        name: random.choice(ODD) if random.random() < 0.2 else random.randint(-99, 99) / 4 for name in names
    }
    at = random.choice([None, timestamp(now_us + random.randint(-40, 40)), timestamp(now_us - 500)])
    if random.random() < 0.1:
        return NewEvent("t", cbor2.dumps(data), data_content_type=CBOR, occurred_at=at)
    return NewEvent(random.choice("tttu"), data, occurred_at=at)


async def change(node: Any, random: Random, step: int, now_us: int) -> None:
    store, stream = node.store("main"), random.choice(STREAMS)
    for each in (stream, random.choice(STREAMS)):
        await store.streams.append(each, ANY_VERSION, [new_event(random, now_us) for _ in range(12)])
    if random.random() < 0.8:
        await commit(node)
    match random.randrange(9):
        case 0:
            await store.streams.delete(stream)
        case 1 | 2:
            await store.streams.scavenge(stream, keep_versions=random.randint(1, 20), require_snapshot=False)
        case 3 | 4:
            first, last = sorted(random.randint(1, store.head) for _ in range(2))
            await store.corrections.add(Correction(str(step), first, last, random.choice([-300, 70])))
        case 5:
            await store.corrections.take_back(str(random.randint(0, step)))
        case 6 if random.random() < 0.3:
            await asyncio.to_thread(shutil.rmtree, node.config.data_dir / "summaries", ignore_errors=True)


def naive(events: list[Event], query: SeriesQuery) -> dict[int, tuple[Any, ...]]:
    times = [event.clock_us for event in events] or [0]
    since = min(times) if query.since_us is None else query.since_us
    until = max(times) if query.until_us is None else query.until_us
    length = max(1, (until - since + query.points - 1) // query.points)
    groups = defaultdict(list)
    for event in sorted(events, key=lambda each: each.clock_us):
        one = summary_of(event.data, query.fields, event.clock_us, event.position)
        if one is not None and since <= event.clock_us <= until:
            groups[since + min((event.clock_us - since) // length, query.points - 1) * length].append(one)
    return {
        start: (
            min(one.minimum for one in group),
            max(one.maximum for one in group),
            group[-1].last,
            len(group),
            sum(one.total for one in group),
        )
        for start, group in groups.items()
    }


async def compare(folder: Path, random: Random) -> None:
    asked = [(random.choice(FIELDS), *selection) for selection in SELECTIONS]
    async with opened(small(folder)) as node:
        store = node.store("main")
        await store.streams.append("first", ANY_VERSION, [NewEvent("other", {})])
        now_us = (await store.streams.read_all(count=1))[0].clock_us
        for step in range(12):
            await change(node, random, step, now_us)
            everything = await store.streams.read_all(count=1_000)
            for fields, kind, stream, scope in random.sample(asked, 3):
                events = [
                    event
                    for event in everything
                    if kind in {None, event.event_type}
                    and stream in {None, event.stream_id}
                    and fnmatchcase(event.stream_id, (*scope.patterns, "*")[0])
                ]
                since = random.choice([None, now_us - 500, now_us + random.randint(-50, 20)])
                until = random.choice([None, now_us + random.randint(-20, 200)])
                query = SeriesQuery(kind, stream, fields, since, until, random.choice([1, 2, 7, 60]))
                found = await store.scans.series(query, scope)
                assert (found.points, found.sampled) == (naive(events, query), False)


@pytest.mark.slow
@settings(max_examples=settings().max_examples // 10)
@given(seed=st.integers(0, 2**32))
def test_summaries_agree_with_reading_every_event(seed: int) -> None:
    with pytest.MonkeyPatch.context() as patch, tempfile.TemporaryDirectory(dir=scratch_root()) as folder:
        patch.setattr(series_chunks, "DIRECT_EVENTS", 0)
        patch.setattr(series_chunks, "CHUNK_EVENTS", 20)
        patch.setattr(summaries_db, "BLOCK_VALUES", 3)
        patch.setattr(summary_steps, "STORED_EVENTS", 10)
        patch.setattr(summary_steps, "PARTIAL_CHUNKS", 2)
        patch.setattr(summaries, "REQUEST_STEPS", 100)
        asyncio.run(compare(Path(folder), Random(seed)))
