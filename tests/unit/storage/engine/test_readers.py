"""Tests that database readers see a consistent snapshot, reuse their connections, and give helpful errors."""

from __future__ import annotations

import asyncio
import threading

import apsw
import pytest

from shoal.errors import DatabaseCorrupt, NotFound, ShuttingDown
from shoal.storage.engine.writer import Writer
from shoal.types import ANY_VERSION, NO_STREAM
from tests.support.fixtures.nodes import commit, events, opened, small


async def test_all_statements_of_a_read_see_the_same_commit(tmp_path):
    """A read selects a page in one statement and fetches it in another.

    A deletion between the two must not shorten it.
    """
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        await store.streams.append("s", NO_STREAM, events(3))
        await commit(node)
        loop = asyncio.get_running_loop()

        def twice(connection):
            count = "SELECT count(*) FROM event"
            (before,) = connection.execute(count).fetchone()
            asyncio.run_coroutine_threadsafe(more(), loop).result(5)
            (after,) = connection.execute(count).fetchone()
            return before, after

        async def more():
            await store.streams.append("s", ANY_VERSION, events(3))
            await commit(node)

        assert await store._context.reader.run(twice) == (3, 3)
        assert await store._context.reader.run(
            lambda c: c.execute("SELECT count(*) FROM event").fetchone()
        ) == (6,)


async def test_a_connection_is_used_again_also_after_an_error(tmp_path):
    async with opened(small(tmp_path)) as node:
        reader = node.store("main")._context.reader
        await commit(node)
        first = await reader.run(lambda connection: connection)
        with pytest.raises(apsw.SQLError):
            await reader.run(lambda connection: connection.execute("SELECT nonsense"))
        assert await reader.run(lambda connection: connection) is first
        assert not first.in_transaction


async def test_a_reading_connection_cannot_write(tmp_path):
    async with opened(small(tmp_path)) as node:
        await commit(node)
        with pytest.raises(apsw.ReadOnlyError):
            await node.store("main")._context.reader.run(lambda c: c.execute("DELETE FROM event"))


async def test_corruption_is_reported_to_the_node_and_to_the_caller(tmp_path):
    def damaged(_connection):
        raise apsw.CorruptError("malformed")

    async with opened(small(tmp_path)) as node:
        with pytest.raises(DatabaseCorrupt, match="Restart the node"):
            await node.store("main")._context.reader.run(damaged)
        assert isinstance(node.failed.exception(), DatabaseCorrupt)


async def test_reads_of_a_dropped_store_raise_not_found(tmp_path):
    async with opened(small(tmp_path)) as node:
        reader = (await node.create_store("extra"))._context.reader
        await node.drop_store("extra")
        with pytest.raises(NotFound):
            await reader.run_on_writer(lambda connection: connection.execute("SELECT 1").fetchall())


async def test_reads_of_a_closed_store_raise_shutting_down_even_in_flight(tmp_path):
    def interrupted(_connection):
        reader.close()
        raise apsw.CantOpenError("the files are closed")

    async with opened(small(tmp_path)) as node:
        reader = node.store("main")._context.reader
        with pytest.raises(ShuttingDown):
            await reader.run(interrupted)
        for late in (reader.run, reader.run_on_writer):
            with pytest.raises(ShuttingDown):
                await late(lambda connection: connection)


@pytest.mark.parametrize("method", ["run", "run_on_writer"])
async def test_a_read_that_is_cancelled_between_two_statements_ends(tmp_path, method):
    """Cancelling must work here too, although SQLite ignores an interrupt while no statement is running."""
    endless = "WITH RECURSIVE n(x) AS (VALUES (1) UNION ALL SELECT x + 1 FROM n) SELECT max(x) FROM n"
    loop, begun, cancelled, ended = (
        asyncio.get_running_loop(),
        asyncio.Event(),
        threading.Event(),
        asyncio.Event(),
    )

    def search(connection):
        loop.call_soon_threadsafe(begun.set)
        cancelled.wait()
        try:
            connection.execute(endless).fetchall()
        finally:
            loop.call_soon_threadsafe(ended.set)

    async with opened(small(tmp_path)) as node:
        await commit(node)
        read = asyncio.ensure_future(getattr(node.store("main")._context.reader, method)(search))
        await begun.wait()
        read.cancel()
        with pytest.raises(asyncio.CancelledError):
            await read
        cancelled.set()
        await asyncio.wait_for(ended.wait(), 10)


async def test_a_read_on_the_writers_connection_sees_what_is_not_committed(tmp_path):
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        await store.streams.append("s", NO_STREAM, events(3))
        commits = node.stats()["database_commits_total"]
        count = "SELECT (SELECT count(*) FROM event), (SELECT version FROM stream)"
        found = await store._context.read_applied(lambda connection: connection.execute(count).fetchone())
        assert found == (3, 2)
        assert isinstance(node._writer, Writer)
        assert node.stats()["database_commits_total"] == commits
