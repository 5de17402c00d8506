"""Workers in their own processes, with the real drivers and databases."""

from __future__ import annotations

import asyncio
import signal
import sqlite3
import sys
import threading
from contextlib import AsyncExitStack, closing, contextmanager
from functools import partial

import pytest

import shoal
from shoal.store.api.projections import waits
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from tests.support import ROOT
from tests.support.fixtures.http_node import running_node
from tests.support.ledger import book, ledger, seen, transfer
from tests.support.processes import projection_worker
from tests.support.processes.shoald import clean_environ
from tests.support.servers.postgresql import shared_postgresql
from tests.support.waiting import equal_to, eventually

pytestmark = pytest.mark.slow

DRIVERS = [
    *(("SQLite", driver) for driver in ("sqlite3", "sqlalchemy", "django")),
    *(("PostgreSQL", driver) for driver in ("psycopg", "pool", "sqlalchemy", "django")),
]


@pytest.fixture
def server():
    return shared_postgresql()


def positions_in_file(path):
    with closing(sqlite3.connect(path, timeout=60)) as database:
        return [position for (position,) in database.execute("SELECT position FROM seen ORDER BY turn")]


def positions_in(server, name):
    return [*map(int, server.sql("SELECT position FROM seen ORDER BY turn", name))]


def restart(server):
    server.process.send_signal(signal.SIGQUIT)
    server.process.wait()
    server.start()


async def start_worker(stack, *arguments):
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", projection_worker.__name__, *arguments),
        cwd=ROOT,
        env=clean_environ(),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    stack.push_async_callback(process.communicate)
    stack.callback(lambda: process.returncode is None and process.kill())
    return process


@pytest.mark.parametrize(("database", "driver"), DRIVERS)
async def test_workers_are_exact_through_kills_and_a_crash_of_the_database(database, driver, tmp_path):
    if database == "SQLite":
        server, place = None, str(tmp_path / "ledger.db")
        applied = partial(asyncio.to_thread, positions_in_file, place)
    else:
        server = await asyncio.to_thread(shared_postgresql)
        name = await asyncio.to_thread(server.new_database)
        place = server.url(name)
        applied = partial(asyncio.to_thread, positions_in, server, name)
    async with (
        running_node(tmp_path / "board") as node,
        shoal.connect(node.url) as store,
        AsyncExitStack() as stack,
    ):
        start = partial(start_worker, stack, driver, place, node.url)
        stored = [each for _ in range(12) for each in await transfer(store, 99)]
        doomed = await start("blocking", "1050")
        assert await doomed.wait() == -signal.SIGKILL, await doomed.stderr.read()
        assert await applied() == stored[:900]

        workers = [await start(kind) for kind in ("blocking", "async")]
        for worker in workers:
            assert await worker.stdout.readline() == b"1200\n", await worker.stderr.read()
        for _ in range(20):
            stored += await transfer(store)
        await eventually(applied, equal_to(stored))
        if server:
            await asyncio.to_thread(restart, server)
        # Each must work on its own afterwards.
        for worker in workers:
            for _ in range(3):
                stored += await transfer(store)
                await eventually(applied, equal_to(stored))
            worker.terminate()
            complaints = (await worker.communicate())[1].decode()
            assert worker.returncode == 0, complaints
            assert server or not complaints


@pytest.mark.parametrize("isolation", ["read\\ committed", "serializable"])
async def test_no_caller_fails_because_another_was_faster_in_postgresql(server, isolation):
    import psycopg

    store = MemoryStore("main", FakeClock())
    stored = await book(store, count=20)
    for _ in range(3):
        url = server.url(await asyncio.to_thread(server.new_database))
        transaction = partial(psycopg.connect, url, options=f"-c default_transaction_isolation={isolation}")
        for revision in (1, 2):
            await asyncio.gather(*(store.project(ledger(transaction, revision=revision)) for _ in range(5)))
            assert await seen(ledger(transaction)) == stored


async def test_a_connection_in_autocommit_is_refused_before_it_changes_a_table(server):
    import psycopg

    name = await asyncio.to_thread(server.new_database)
    store = MemoryStore("main", FakeClock())
    with pytest.raises(psycopg.Error, match="must not be in autocommit"):
        await store.project(ledger(partial(psycopg.connect, server.url(name), autocommit=True)))
    assert await asyncio.to_thread(server.sql, "SELECT to_regclass('seen')", name) == [""]


async def test_a_user_who_may_not_create_tables_is_told_so_and_can_continue_those_that_exist(server):
    import psycopg

    name = await asyncio.to_thread(server.new_database)
    await asyncio.to_thread(server.sql, f"CREATE USER of_{name} PASSWORD 'plain'")
    limited = ledger(partial(psycopg.connect, server.url(name, f"of_{name}", "plain")))
    store = MemoryStore("main", FakeClock())
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        await store.project(limited)
    await store.project(ledger(partial(psycopg.connect, server.url(name))))
    grant = f"GRANT SELECT, INSERT, UPDATE ON seen, shoal_projections TO of_{name}"
    await asyncio.to_thread(server.sql, grant, name)
    stored = await book(store)
    await store.project(limited)
    assert await seen(limited) == stored


def without_an_encoding(server, _name):
    server.sql("CREATE DATABASE no_encoding ENCODING 'SQL_ASCII' TEMPLATE template0")
    return projection_worker.with_psycopg(server.url("no_encoding"))


def with_pg8000(server, name):
    from sqlalchemy import NullPool, create_engine, text

    engine = create_engine(server.url(name).replace("postgresql:", "postgresql+pg8000:"), poolclass=NullPool)
    return {"transaction": engine.begin, "execute": lambda connection, sql: connection.execute(text(sql))}


def with_peewee(server, name):
    from peewee import PostgresqlDatabase

    database = PostgresqlDatabase(server.url(name))

    @contextmanager
    def transaction():
        with database:
            yield database

    return {"transaction": transaction, "execute": PostgresqlDatabase.execute_sql}


@pytest.mark.parametrize("driver", [without_an_encoding, with_pg8000, with_peewee])
async def test_less_usual_drivers_build_continue_and_wait_for_a_lock(server, driver, monkeypatch):
    monkeypatch.setattr(waits, "FIRST_WAIT_MS", 50)
    store = MemoryStore("main", FakeClock())
    access = await asyncio.to_thread(lambda: driver(server, server.new_database()))
    projection = ledger(
        **access,
        reset=lambda database: projection.execute(
            database, "CREATE TABLE seen (turn SERIAL, position BIGINT)"
        ),
        apply=lambda database, event: projection.execute(
            database, f"INSERT INTO seen (position) VALUES ({event.position})"
        ),
    )
    stored = await book(store, count=2)
    await store.project(projection)
    stored += await book(store)
    is_locked, may_unlock = threading.Event(), threading.Event()

    def lock():
        with projection.transaction() as database:
            projection.execute(database, "LOCK shoal_projections")
            is_locked.set()
            may_unlock.wait()

    locking = asyncio.create_task(asyncio.to_thread(lock))
    try:
        await eventually(is_locked.is_set)
        call = asyncio.create_task(store.project(projection, timeout_ms=None))
        await asyncio.wait([call], timeout=0.5)  # The server ends the first waits in real time.
    finally:
        may_unlock.set()
        await locking
    assert (await call, await seen(projection)) == (stored[-1], stored)
