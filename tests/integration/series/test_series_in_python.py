"""Tests that one call of `store.series` gives an exact result or warns."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

import shoal
from shoal import ANY_VERSION, NewEvent
from shoal.client import remote
from shoal.errors import ShuttingDown, Timeout
from shoal.storage.series import series_candidates, series_chunks, summaries, summary_steps
from shoal.storage.series.summaries_db import SummariesDb
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.nodes import commit, opened, small

START = datetime(2024, 1, 1, tzinfo=UTC)
EVENTS = [NewEvent("read", {"kwh": n}, occurred_at=START + timedelta(minutes=n)) for n in range(600)]


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the limits, so that an exact series needs more summaries than one request builds."""
    for name in ("EXACT_ROWS", "SURVEY_ROWS", "SAMPLE_ROWS"):
        monkeypatch.setattr(series_candidates, name, 5)
    monkeypatch.setattr(series_chunks, "DIRECT_EVENTS", 5)
    monkeypatch.setattr(series_chunks, "CHUNK_EVENTS", 10)
    monkeypatch.setattr(summary_steps, "STORED_EVENTS", 5)


@pytest.fixture
async def recorded(tmp_path: Path) -> Path:
    """A data directory whose database has the events."""
    async with opened(small(tmp_path)) as node:
        await node.store("main").streams.append("meter", ANY_VERSION, EVENTS)
        await commit(node)
    return tmp_path


@pytest.mark.slow
async def test_an_embedded_store_waits_for_the_summaries(recorded: Path) -> None:
    async with opened(small(recorded)) as node:
        since = START + timedelta(hours=5)
        found = await node.store("main").series("meter", "kwh", since=since, every="1d", increase=True)
    assert [(each.count, each.increase) for each in found.points] == [(300, 300)]


async def test_closing_ends_the_wait(recorded: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    building = asyncio.Event()

    async def build_forever(_self: object) -> None:
        building.set()
        await asyncio.Future()

    monkeypatch.setattr(summaries.StoreSummaries, "_build", build_forever)
    async with opened(small(recorded)) as node:
        call = asyncio.create_task(node.store("main").series("meter", "kwh"))
        await building.wait()
    with pytest.raises(ShuttingDown):
        await call


@pytest.mark.slow
async def test_a_remote_store_asks_again(recorded: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(remote, "SAMPLE_PAUSE_MS", 20)
    async with running_node(recorded) as node, shoal.connect(node.url, timeout_ms=60_000) as store:
        assert [each.count for each in (await store.series("meter", "kwh", every="1d")).points] == [600]


@pytest.mark.slow
async def test_a_remote_store_raises_at_a_sample_when_its_time_is_up(
    recorded: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(remote, "SAMPLE_PAUSE_MS", 60_000)
    async with running_node(recorded) as node, shoal.connect(node.url, timeout_ms=60_000) as store:
        with pytest.raises(Timeout, match="allow_sample=True"):
            await store.series("meter", "kwh")


@pytest.mark.slow
def test_a_blocking_store_raises_if_the_summaries_are_full(
    recorded: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(SummariesDb, "evict", lambda _self: False)
    monkeypatch.setattr(series_candidates, "EXACT_ROWS", 1_500)
    with shoal.sync.open("main", recorded) as store:
        # The time index tells blocks of events apart, so a shorter range helps only if there are several.
        for _ in range(2):
            store.streams.append("meter", ANY_VERSION, [NewEvent("read", {"kwh": 600})] * 750)
    with shoal.sync.open("main", recorded) as store:
        with pytest.raises(Timeout, match="shorter range"):
            store.series("meter", "kwh")
        assert store.series("meter", "kwh", allow_sample=True).sampled
        assert not store.series("meter", "kwh", since=START, until=START + timedelta(minutes=2)).sampled


def test_a_blocking_store_takes_an_offset(tmp_path: Path) -> None:
    with shoal.sync.open("main", tmp_path) as store:
        store.streams.append("meter", ANY_VERSION, EVENTS[:2])
        [point] = store.series("meter", "kwh", every="8h", offset=timedelta(hours=6)).points
    assert point.time == START - timedelta(hours=2)
