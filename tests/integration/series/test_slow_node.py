"""A first series on a node on which each of its steps takes longer than the store's timeout."""

from __future__ import annotations

import asyncio
import time
from functools import wraps

import pytest

from shoal import ANY_VERSION, NewEvent
from shoal.model.series.series import Fields, SeriesQuery
from shoal.sensors.latest import index_cache
from shoal.sensors.latest.reading import latest_values
from shoal.storage.queries import queries
from shoal.storage.series import series_candidates, series_chunks, summary_steps
from shoal.store.common.ports import Scope
from shoal.store.series.scans import LocalScans
from tests.support.fixtures.nodes import commit, opened, small

TIMEOUT_MS = 50
EVENTS = 3_000
QUERY = SeriesQuery(None, "a", Fields(("n",)), None, None, 50)


def slowed(step):
    @wraps(step)
    def run(*arguments):
        time.sleep(1.5 * TIMEOUT_MS / 1_000)
        return step(*arguments)

    return run


@pytest.fixture
async def node(tmp_path, monkeypatch):
    monkeypatch.setattr(series_candidates, "SURVEY_ROWS", 100)
    monkeypatch.setattr(series_candidates, "SAMPLE_ROWS", 100)
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        await store.streams.append("a", ANY_VERSION, [NewEvent("reading", {"n": n}) for n in range(EVENTS)])
        await commit(node)
        yield node


def slow_down(store, monkeypatch, *steps):
    for part in (store._context.reader, store.scans._summaries):
        monkeypatch.setattr(part, "_timeout_ms", TIMEOUT_MS)
    for module, name in steps:
        monkeypatch.setattr(module, name, slowed(getattr(module, name)))


async def test_first_series_are_samples_and_a_later_one_is_exact(node, monkeypatch):
    store = node.store("main")
    await store.descriptions.index()
    with monkeypatch.context() as briefly:
        briefly.setattr(store._context, "timeout_ms", TIMEOUT_MS)
        scans = LocalScans(store._context, store.scans._summaries)
    slow_down(store, monkeypatch, (series_chunks, "is_large"), (summary_steps, "step"), (queries, "series"))
    charts = await asyncio.gather(*(scans.series(QUERY, Scope()) for _ in range(4)))
    assert charts[0].sampled
    assert {max(point.maximum for point in each.points.values()) for each in charts} == {EVENTS - 1}
    await scans._summaries.wait_built()
    assert not node.jobs._parts.workplace.failures.findings(names=True)
    later = await scans.series(QUERY, Scope())
    assert (later.sampled, sum(point.events for point in later.points.values())) == (False, EVENTS)


async def test_the_latest_values_do_not_wait_for_a_slow_index(node, monkeypatch):
    store = node.store("main")
    slow_down(store, monkeypatch, (index_cache, "_update"))
    cached_indexes = index_cache.cached_indexes

    async def indexes_in_a_hurry(*arguments):
        try:
            return await cached_indexes(*arguments)
        finally:  # The read of the newest events is not slowed, and must not fail on a busy machine.
            monkeypatch.setattr(store._context.reader, "_timeout_ms", 5_000)

    monkeypatch.setattr(index_cache, "cached_indexes", indexes_in_a_hurry)
    (stream,) = await latest_values(store, ["a"], Scope())
    assert [each.value for each in stream.fields] == [EVENTS - 1]
