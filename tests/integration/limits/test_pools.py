"""Tests that a store obeys its settings for pool sizes, timeouts and directories."""

from __future__ import annotations

import asyncio
import threading
from contextlib import contextmanager

import pytest
from msgspec import structs

from shoal.base.tagged import Sum
from shoal.config import StoreConfig
from shoal.errors import InternalError, StorageError, Timeout, TooBusy
from shoal.node.node import Dependencies
from shoal.storage.queries import queries
from shoal.testing.clock import FakeClock
from shoal.types import (
    ANY_VERSION,
    NO_STREAM,
    CaughtUp,
    Condition,
    EventFilter,
    Limits,
    NewEvent,
    Query,
    QueryItem,
    StreamWrite,
)
from tests.support.fixtures.nodes import commit, events, inline, opened, run, settle, small
from tests.support.waiting import TIMEOUT_S, at_least, eventually


class Gauge:
    """A blocking query that records how many of its calls ran concurrently."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.now = self.most = 0
        self.resume = threading.Event()

    def __call__(self, _connection):
        with self.lock:
            self.now += 1
            self.most = max(self.most, self.now)
        self.resume.wait(5)
        with self.lock:
            self.now -= 1


async def most_at_once(store, count: int, expected: int) -> int:
    gauge = Gauge()
    reads = [asyncio.ensure_future(store._context.reader.run(gauge)) for _ in range(count)]
    await eventually(lambda: gauge.now, at_least(expected))
    await asyncio.sleep(0.02)
    gauge.resume.set()
    await asyncio.gather(*reads)
    return gauge.most


async def test_reader_pool_size_is_how_many_reads_of_a_store_run_at_once(tmp_path):
    """Stores share the threads, but each has its own limit, so one store's reads cannot starve another store."""
    config = small(tmp_path, StoreConfig("one", reader_pool_size=1), StoreConfig("four", reader_pool_size=4))
    async with opened(config) as node:
        assert await most_at_once(node.store("one"), 6, 1) == 1
        assert await most_at_once(node.store("four"), 6, 4) == 4


def test_the_number_of_reader_threads_equals_the_largest_pool(tmp_path, nothing_blocks_the_loop):
    asked = {}

    def workers(name, threads):
        asked[name] = threads
        return inline(name, threads)

    async def main():
        stores = (StoreConfig("a", reader_pool_size=2), StoreConfig("b", reader_pool_size=7))
        async with opened(small(tmp_path, *stores), Dependencies(clock=FakeClock(), workers=workers)):
            pass

    nothing_blocks_the_loop.deactivate()
    try:
        run(main())
    finally:
        nothing_blocks_the_loop.activate()
    assert asked["reader"] == 7
    assert asked["journal"] == asked["writer"] == 1


async def test_writer_pool_size_is_the_number_of_write_queues(tmp_path):
    """A full queue refuses appends only for the streams assigned to it. A single queue serves every stream."""
    stores = (StoreConfig("one", writer_pool_size=1), StoreConfig("many", writer_pool_size=64))
    async with opened(small(tmp_path, *stores, writer_queue_limit=3)) as node:

        async def refused(name):
            store = node.store(name)
            asked = [store.streams.append(f"s{n}", NO_STREAM, events(1)) for n in range(12)]
            found = await asyncio.gather(*asked, return_exceptions=True)
            return sum(isinstance(each, TooBusy) for each in found)

        assert await refused("one") == 9
        assert await refused("many") < 9


SLOW = "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x+1 FROM c LIMIT 1000000000) SELECT count(*) FROM c"


@contextmanager
def without_short_timeout(store):
    """Suspend the store's timeout for calls that must succeed, because a busy machine can delay any call."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(store._context, "timeout_ms", 60_000)
        patch.setattr(store._context.reader, "_timeout_ms", 60_000)
        yield


async def test_a_read_past_the_stores_timeout_is_interrupted_and_the_connection_stays_usable(tmp_path):
    stores = (StoreConfig("quick", timeout_ms=30), StoreConfig("patient", timeout_ms=60_000))
    async with opened(small(tmp_path, *stores)) as node:
        reader = node.store("quick")._context.reader
        with pytest.raises(Timeout, match="ask for less"):
            await reader.run(lambda connection: connection.execute(SLOW).fetchall())
        with without_short_timeout(node.store("quick")):
            assert await node.store("quick").streams.list_streams() == []
        slow = asyncio.ensure_future(
            node.store("patient")._context.reader.run(lambda connection: connection.execute(SLOW).fetchall())
        )
        await asyncio.sleep(0.1)
        assert not slow.done()
        slow.cancel()  # this interrupts the query, which would otherwise delay closing
        async with asyncio.timeout(5):
            await node.close()


@pytest.mark.slow
async def test_a_read_on_the_writers_connection_times_out_and_keeps_uncommitted_writes(tmp_path):
    async with opened(small(tmp_path, StoreConfig("main", timeout_ms=100))) as node:
        store = node.store("main")
        with without_short_timeout(store):
            await store.streams.append("s", NO_STREAM, events(3))
        with pytest.raises(Timeout, match="ask for less"):
            await store._context.read_applied(lambda connection: connection.execute(SLOW).fetchall())
        with without_short_timeout(store):
            await store.streams.append("s", 2, events(2))
            await commit(node)
            assert (await store._context.reader.run(queries.head, "s")).version == 4


async def test_a_read_times_out_on_schedule_while_the_writer_is_busy(tmp_path):
    """A commit on a slow card takes seconds, which must not delay the timeout of a read."""
    async with opened(small(tmp_path, StoreConfig("main", timeout_ms=40))) as node:
        busy, ran = threading.Event(), []
        node._threads.writer.submit(lambda: busy.wait(5))
        with pytest.raises(Timeout):
            await node.store("main")._context.read_applied(lambda _connection: ran.append(1))
        busy.set()
        await settle(node)
        assert ran == []


async def test_listing_streams_does_not_wait_for_the_writer(tmp_path):
    async with opened(small(tmp_path)) as node:
        store, busy = node.store("main"), threading.Event()
        await store.streams.append("s", NO_STREAM, events(1))
        node._threads.writer.submit(lambda: busy.wait(2 * TIMEOUT_S))
        try:
            async with asyncio.timeout(TIMEOUT_S):
                assert await store.streams.list_streams() == ["s"]
        finally:
            busy.set()


async def test_a_read_that_times_out_while_queued_never_runs(tmp_path):
    config = small(tmp_path, StoreConfig("main", reader_pool_size=1, timeout_ms=40))
    async with opened(config) as node:
        reader = node.store("main")._context.reader
        ran = []
        gauge = Gauge()
        first = asyncio.ensure_future(reader.run(gauge))
        waiting = asyncio.ensure_future(reader.run(lambda _connection: ran.append(1)))
        with pytest.raises(Timeout):
            await waiting
        gauge.resume.set()
        with pytest.raises(Timeout):
            await first
        await commit(node)
        assert ran == []
        with without_short_timeout(node.store("main")):
            assert await node.store("main").streams.list_streams() == []


async def test_the_timeout_of_a_store_applies_to_its_appends(tmp_path):
    clock = FakeClock()
    stores = (StoreConfig("quick", timeout_ms=50), StoreConfig("patient", timeout_ms=60_000))
    async with opened(small(tmp_path, *stores), Dependencies(clock=clock)) as node:
        block = threading.Event()
        node._threads.journal.submit(lambda: block.wait(5))
        appends = [
            node.store(name).streams.append("s", NO_STREAM, events(1)) for name in ("quick", "patient")
        ]
        asked = [asyncio.ensure_future(append) for append in appends]
        await asyncio.sleep(0.01)
        clock.advance(51)
        with pytest.raises(Timeout) as caught:
            await asked[0]
        assert caught.value.outcome == "unknown"
        assert not asked[1].done()
        block.set()
        assert await asked[1] == 0
        with without_short_timeout(node.store("quick")):
            assert await node.store("quick").streams.get_version("s") == 0


async def test_a_stores_own_directory_holds_its_file(tmp_path):
    config = small(tmp_path / "data", StoreConfig("main"), StoreConfig("far", data_dir=tmp_path / "far"))
    async with opened(config) as node:
        for name in ("main", "far"):
            await node.store(name).streams.append("s", NO_STREAM, events(3))
        await commit(node)
        assert list((tmp_path / "far" / "db").glob("far-*.db"))
        assert not list((tmp_path / "data" / "db").rglob("far-*.db"))
    async with opened(config) as node:
        assert len(await node.store("far").streams.read("s")) == 3
        await node.drop_store("far")
        assert not list((tmp_path / "far" / "db").glob("far-*.db"))


async def test_the_file_of_another_node_in_a_stores_directory_is_refused(tmp_path):
    far = StoreConfig("main", data_dir=tmp_path / "far")
    async with opened(small(tmp_path / "one", far)) as node:
        await node.store("main").streams.append("s", ANY_VERSION, events(1))
        await settle(node)
    with pytest.raises(StorageError, match="another journal"):
        async with opened(small(tmp_path / "two", far)):
            pass


ENDLESS = "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c) SELECT count(*) FROM c"


def when_none(kind):
    return Condition(Query((QueryItem((kind,)),)))


@pytest.fixture
def an_endless_condition(monkeypatch):
    """Makes the search for events of type `endless` run until it is interrupted."""
    original = queries.first_match

    def first_match(connection, query, *arguments):
        if query.items[0].types == ("endless",):
            connection.execute(ENDLESS).fetchall()
        return original(connection, query, *arguments)

    monkeypatch.setattr(queries, "first_match", first_match)


async def test_appends_do_not_wait_for_readers(tmp_path):
    """An append looks up stream versions and checks its condition on threads that readers do not use."""
    async with opened(small(tmp_path, StoreConfig("main", reader_pool_size=2))) as node:
        store = node.store("main")
        await store.streams.append("s", NO_STREAM, events(1))
        await commit(node)
        gauge = Gauge()
        reads = [asyncio.ensure_future(store._context.reader.run(gauge)) for _ in range(6)]
        assert await store.streams.append("new", NO_STREAM, events(1)) == 0
        writes = [StreamWrite("other", NO_STREAM, events(1))]
        assert (await store.streams.append_many(writes, when_none("x"))).position == 3
        assert not any(read.done() for read in reads)
        gauge.resume.set()
        await asyncio.gather(*reads)


@pytest.mark.slow
@pytest.mark.usefixtures("an_endless_condition")
async def test_an_expensive_condition_delays_only_its_own_append_which_times_out(tmp_path):
    async with opened(small(tmp_path, StoreConfig("main", timeout_ms=1_500)), Dependencies()) as node:
        streams = node.store("main").streams
        await streams.append("s", NO_STREAM, events(1))
        await commit(node)
        expensive = [
            asyncio.ensure_future(
                streams.append_many([StreamWrite("s", ANY_VERSION, events(1))], when_none("endless"))
            )
            for _ in range(5)
        ]
        for n in range(3):
            assert await streams.append(f"n{n}", NO_STREAM, events(1)) == 0
            await streams.append_many([StreamWrite("s", ANY_VERSION, events(1))], when_none("x"))
        assert not any(append.done() for append in expensive)
        for error in await asyncio.gather(*expensive, return_exceptions=True):
            assert isinstance(error, Timeout)
            assert error.outcome == "not-applied"
        assert await streams.get_version("s") == 3
        assert not node.failed.done()


@pytest.mark.usefixtures("an_endless_condition")
async def test_an_append_that_is_cancelled_leaves_no_search_behind(tmp_path):
    async with opened(small(tmp_path, StoreConfig("main", reader_pool_size=1))) as node:
        streams = node.store("main").streams
        await streams.append("s", NO_STREAM, events(1))
        await commit(node)
        append = asyncio.ensure_future(
            streams.append_many([StreamWrite("s", ANY_VERSION, events(1))], when_none("endless"))
        )
        await asyncio.sleep(0.1)
        append.cancel()
        assert len(await streams.read_all()) == 1  # on the only reader


async def test_a_condition_that_sqlite_refuses_fails_only_its_own_append(tmp_path, monkeypatch):
    def refused(connection, *_arguments):
        connection.execute("SELECT nonsense")

    async with opened(small(tmp_path)) as node:
        streams = node.store("main").streams
        await streams.append("s", NO_STREAM, events(1))
        await commit(node)
        monkeypatch.setattr(queries, "first_match", refused)
        with pytest.raises(InternalError):
            await streams.append_many([StreamWrite("s", ANY_VERSION, events(1))], when_none("x"))
        assert await streams.append("s", 0, events(1)) == 1
        assert not node.failed.done()


async def test_small_pages_do_not_keep_folds_and_tails_from_working(tmp_path):
    config = structs.replace(small(tmp_path), limits=Limits(page_events=2))
    async with opened(config) as node:
        store = node.store("main")
        await store.streams.append("s", NO_STREAM, [NewEvent("e", {"n": Sum(1)}) for _ in range(5)])
        for fold in ("left", "right"):
            assert (await store.aggregate("s", fold=fold)).state == {"n": 5}
        for stream_id in (None, "s"):
            tail = store.streams.tail(EventFilter(), 0, stream_id)
            found = [await anext(tail) for _ in range(6)]
            assert [event.version for event in found[:5]] == [0, 1, 2, 3, 4]
            assert isinstance(found[5], CaughtUp)
            await tail.aclose()
