"""Projections meet tokens, lost events, restores, forks, outages and clusters."""

from __future__ import annotations

import asyncio
import logging
import shutil
import sqlite3
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial

import pytest

import shoal
import shoal.sync
from shoal import EventFilter
from shoal.errors import BeginningRemoved, EventsLost, Forbidden, OtherHistory, ShuttingDown, Timeout
from shoal.projections import sqlite
from shoal.store.api.projections import following
from shoal.store.api.projections.catch_up import CatchUp
from shoal.store.api.projections.runner import Runner
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from tests.support.fixtures import tokens
from tests.support.fixtures.backups import back_up, restored
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.nodes import opened, small
from tests.support.ledger import (
    apply,
    book,
    booked,
    followed,
    interrupted,
    ledger,
    seen,
    seen_sync,
    shorten,
    transfer,
)
from tests.support.placeholders import with_gaps
from tests.support.processes.shoald import Shoald
from tests.support.waiting import containing, equal_to, eventually

(ONE,) = booked()


@pytest.mark.parametrize("types", [(), ("booked",)])
async def test_a_token_for_some_streams_serves_a_pattern_that_it_covers(tmp_path, types):
    texts = [await tokens.add(tmp_path, "admin"), await tokens.add(tmp_path, "read", ["account-*"])]
    async with (
        running_node(tmp_path) as node,
        shoal.connect(node.url, token=texts[0]) as owner,
        shoal.connect(node.url, token=texts[1]) as limited,
    ):
        for allow_removed in (False, True):
            with pytest.raises(Forbidden, match="stream_pattern that the token covers"):
                await limited.project(ledger(selection=EventFilter(types), allow_removed=allow_removed))
        projection = ledger(selection=EventFilter(types, stream_pattern="account-*"))
        stored = []
        for _ in range(2):
            stored += await book(owner)
            await book(owner, "secret", 3)
            for stream_id in ("secret", "account-ada"):
                await shorten(owner, stream_id)
            await limited.project(projection)
        await book(owner, count=2)
        await shorten(owner, "account-ada")
        with pytest.raises(BeginningRemoved):
            await limited.project(projection)
        assert await seen(projection) == stored


async def test_a_token_for_some_streams_cannot_probe_the_types_of_other_removals(tmp_path):
    texts = [await tokens.add(tmp_path, "admin"), await tokens.add(tmp_path, "read", ["account-*"])]
    async with (
        running_node(tmp_path) as node,
        shoal.connect(node.url, token=texts[0]) as owner,
        shoal.connect(node.url, token=texts[1]) as limited,
    ):
        for stream_id, event_type in (("secret", "fired"), ("account-ada", "booked")):
            await book(owner, stream_id, 2, event_type=event_type)
            await shorten(owner, stream_id)
        reported = set()
        for event_type in ("fired", "hired"):
            query = shoal.Query((shoal.QueryItem((event_type,)),))
            page = await limited.streams.read_events(EventFilter(query=query, stream_pattern="account-*"))
            reported.add(page.removed_through)
        assert len(reported) == 1


async def test_removals_are_told_apart_after_a_restart_and_a_delete_ends_the_gap(tmp_path):
    projection = ledger()
    async with shoal.open(data_dir=tmp_path) as store:
        stored = await book(store, count=2)
        await store.project(projection)
        stored += await book(store)
        await book(store, "account-bob", 2)
        await book(store, "visits", 2)
        for stream_id in ("account-ada", "account-bob", "visits"):
            await shorten(store, stream_id)
    async with shoal.open(data_dir=tmp_path) as store:
        with pytest.raises(BeginningRemoved):
            await store.project(projection)
        await store.streams.delete("account-bob")
        await store.project(projection)
    assert await seen(projection) == stored


@pytest.mark.parametrize("lost_in", ["account-ada", "$lost"])
async def test_a_lost_event_stops_a_rebuild_before_it_wipes_the_tables(tmp_path, lost_in, caplog):
    await with_gaps(tmp_path, [*[("account-ada", ONE)] * 1_200, (lost_in, None), ("account-ada", ONE)])
    stored = [*range(1, 1_201), 1_202]
    async with shoal.open(data_dir=tmp_path) as store:
        strict = ledger()
        with pytest.raises(EventsLost, match="allow_removed=True"):
            await store.follow(strict)
        await store.project(replace(strict, allow_removed=True))
        assert "leaves out 1 events that were lost" in caplog.text
        with pytest.raises(EventsLost):
            await store.project(replace(strict, revision=2))
        assert await seen(strict) == stored
        await store.project(replace(strict, revision=2, allow_removed=True))
        assert await seen(strict) == stored


async def test_neither_a_lost_event_of_another_stream_nor_the_type_of_placeholders_disturbs_it(tmp_path):
    await with_gaps(tmp_path, [("visits", None), ("account-ada", booked(event_type="$lost")[0])])
    async with shoal.open(data_dir=tmp_path) as store:
        await store.project(projection := ledger())
    assert await seen(projection) == [2]


async def test_after_a_restore_the_tables_stay_until_they_are_discarded(tmp_path):
    projection = ledger()
    async with opened(small(tmp_path / "first")) as node:
        await book(node.store("main"))
        backup = await back_up(node, tmp_path / "backup")
        await book(node.store("main"))
        await node.store("main").project(projection)
    await restored([backup], tmp_path / "second")
    async with running_node(tmp_path / "second") as node, shoal.connect(node.url) as store:
        await book(store, "visits", 2)
        for call in (store.project(projection), store.follow(replace(projection, revision=2))):
            with pytest.raises(OtherHistory, match="discard_tables=True"):
                await call
        assert await seen(projection) == [1, 2]
        await store.project(projection, discard_tables=True)
        later = await book(store)
        await store.project(projection)
        assert await seen(projection) == [1, *later]


@pytest.mark.parametrize("revision", [1, 2])
@pytest.mark.parametrize(("stream_id", "count"), [("account-bob", 1), ("account-bob", 2), ("visits", 5)])
async def test_a_disk_that_went_back_in_time_is_noticed_without_a_backup(
    tmp_path, stream_id, count, revision
):
    projection = ledger()
    async with shoal.open(data_dir=tmp_path / "card") as store:
        await book(store)
    await asyncio.to_thread(shutil.copytree, tmp_path / "card", tmp_path / "image")
    async with shoal.open(data_dir=tmp_path / "card") as store:
        history = store.history
        await book(store, count=3)
        await store.project(projection)
    async with shoal.open(data_dir=tmp_path / "image") as store:
        assert store.history == history
        await book(store, stream_id, count)
        await book(store)
        with pytest.raises(OtherHistory, match=r"gone back in time.*discard_tables=True"):
            await store.project(replace(projection, revision=revision))
    assert await seen(projection) == [1, 2, 3, 4]


async def test_a_follower_reports_an_outage_outlasts_it_and_ends_when_the_store_is_replaced(
    tmp_path, caplog, monkeypatch
):
    monkeypatch.setattr(following, "POLL_S", 0.1)
    node = Shoald(tmp_path / "data")
    projection = ledger()
    try:
        await node.start()
        async with shoal.connect(node.url, timeout_ms=3_000) as store, shoal.connect(node.url) as writer:
            async with followed(store, projection):
                for stop in (node.stop, node.kill9):
                    caplog.clear()
                    await stop()
                    await eventually(lambda: caplog.text, containing("is stalled"))
                    await node.start()
                    (last,) = await book(writer)
                    await eventually(lambda: seen(projection), equal_to([*range(1, last + 1)]))
                    await eventually(lambda: caplog.text, containing("up to date again"))
            follower = asyncio.create_task(store.follow(projection))
            await node.stop()
            await asyncio.to_thread(shutil.rmtree, node.data_dir)
            await node.start()
            with pytest.raises(OtherHistory, match="has another store"):
                await follower
        async with shoal.connect(node.url) as store:
            with pytest.raises(OtherHistory, match="discard_tables=True"):
                await store.follow(projection)
            await store.project(projection, discard_tables=True)
            async with followed(store, projection):
                stored = await book(store)
                await eventually(lambda: seen(projection), equal_to(stored))
    finally:
        await node.close()


async def test_followers_and_readers_stay_exact_through_a_change_of_leader(tmp_path, monkeypatch):
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        await cluster.grow()
        urls = [member.http.url for member in cluster.up.values()]
        connect = partial(shoal.connect, timeout_ms=60_000)
        projection = ledger()
        async with connect(*urls) as writer, connect(*urls[::-1]) as reader, connect(*urls) as worker:
            stored = []
            async with followed(worker, projection):
                for turn in range(20):
                    if turn == 10:
                        await cluster.restore_leader("n1")
                        await cluster.stop("n1")
                    stored += await transfer(writer)
                    if turn % 2:
                        await reader.project(replace(projection))
                        assert await seen(projection) == stored
                    else:
                        await eventually(lambda: seen(projection), equal_to(stored))


@pytest.mark.parametrize("is_remote", [False, True])
async def test_closing_an_async_store_ends_its_follower(tmp_path, is_remote, monkeypatch):
    monkeypatch.setattr(following, "POLL_S", 3_600)
    projection = ledger()
    async with running_node(tmp_path / "board") as node:
        async with shoal.connect(node.url) if is_remote else shoal.open(data_dir=tmp_path / "own") as store:
            await store.project(projection)
            follower = asyncio.create_task(store.follow(projection))
            stored = await book(store)
            await eventually(lambda: seen(projection), equal_to(stored))
        with pytest.raises(ShuttingDown):
            await follower


@pytest.mark.parametrize("fails", [False, True])
def test_a_blocking_follower_returns_when_its_store_is_closed_during_a_batch(tmp_path, caplog, fails):
    def close_store(database, event):
        apply(database, event)
        store.close()
        assert not fails

    projection = ledger(sqlite(tmp_path / "ledger.db"))
    with shoal.sync.open(data_dir=tmp_path / "data") as store:
        store.project(projection)
        store.streams.append("account-ada", shoal.NO_STREAM, booked(2))
        store.follow(replace(projection, apply=close_store))
    assert seen_sync(projection) == ([] if fails else [1, 2])
    assert ("`apply` failed" in caplog.text) == fails


async def test_a_call_ends_if_another_worker_continues_with_a_shorter_history():
    store, restored_store = MemoryStore("main", FakeClock()), MemoryStore("main", FakeClock())
    restored_store.history = "restored"
    await store.project(other := ledger())
    for _ in range(3):
        await book(store, count=600)
    stored = await book(restored_store)

    async def restore():
        store.streams = restored_store.streams
        await restored_store.project(other, discard_tables=True)

    assert await store.project(ledger(interrupted(other.transaction, 4, restore)), timeout_ms=None) == 1
    assert await seen(other) == stored


def test_a_locked_database_is_waited_for_until_the_deadline_or_a_close(tmp_path):
    path = tmp_path / "ledger.db"
    attempts = []

    @contextmanager
    def impatient():
        attempts.append(None)
        if len(attempts) == 6:
            meanwhile()
        with closing(sqlite3.connect(path, timeout=0)) as database, database:
            yield database

    with (
        shoal.sync.open(data_dir=tmp_path / "data") as store,
        closing(sqlite3.connect(path)) as other_program,
    ):
        store.project(ledger(sqlite(path)))
        for meanwhile, call in ((other_program.rollback, store.project), (store.close, store.follow)):  # noqa: B007 - `impatient` calls it
            store.streams.append("account-ada", shoal.ANY_VERSION, booked())
            other_program.execute("BEGIN IMMEDIATE")
            attempts.clear()
            with pytest.raises(sqlite3.OperationalError, match="locked"):
                store.project(ledger(impatient), timeout_ms=0)
            call(ledger(impatient))
            assert seen_sync(ledger(sqlite(path))) == [1]


async def test_a_long_rebuild_logs_its_progress_and_says_how_to_finish_its_check(caplog):
    caplog.set_level(logging.INFO, "shoal.projections")
    store = MemoryStore("main", FakeClock())
    for _ in range(7):
        await book(store, count=900)
    await store.project(projection := ledger())
    assert caplog.messages == []
    clock = FakeClock()

    async def slowly(call):
        clock.advance(6_000)
        return await call

    runner = Runner(store, slowly, clock=clock)
    with pytest.raises(Timeout, match="timeout_ms=None"):
        await CatchUp(runner, replace(projection, revision=2), 10_000).run()
    await CatchUp(runner, replace(projection, revision=2), None).run()
    for line in (
        "is rebuilding",
        "checked its events up to position 5000 of 6300",
        "1800 of 6300",
        "caught up",
    ):
        assert line in caplog.text
