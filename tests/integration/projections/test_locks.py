"""No lock outlasts a call's timeout, and no frozen worker keeps the others out of PostgreSQL."""

# Each blocker stays until the call has ended, so a wait without a limit would hang the test.

from __future__ import annotations

import asyncio
import sqlite3
import threading
from contextlib import closing, contextmanager, nullcontext
from dataclasses import replace
from functools import partial

import pytest

from shoal.errors import ConfigError
from shoal.projections import sqlite
from shoal.store.api.projections import sqlite_file, waits
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from tests.support.ledger import apply, book, column, followed, ledger, seen
from tests.support.processes.projection_worker import with_psycopg
from tests.support.servers.postgresql import shared_postgresql
from tests.support.waiting import containing, eventually

HOUR_S = 3_600


@pytest.fixture
def store():
    return MemoryStore("main", FakeClock())


@pytest.fixture
def url():
    server = shared_postgresql()
    return server.url(server.new_database())


def with_sqlalchemy(url):
    from sqlalchemy import NullPool, create_engine, text
    from sqlalchemy.orm import sessionmaker

    engine = create_engine(url.replace("postgresql:", "postgresql+psycopg:"), poolclass=NullPool)
    return {
        "transaction": sessionmaker(engine).begin,
        "execute": lambda session, sql: session.execute(text(sql)),
    }


def connected(url):
    import psycopg

    return asyncio.to_thread(psycopg.connect, url)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("blocker", "revision"),
    [
        ("UPDATE shoal_projections SET events = events", 1),
        ("LOCK shoal_projections", 1),
        ("LOCK seen", 1),
        ("SELECT * FROM seen", 2),
    ],
    ids=["the claim", "the read of the checkpoint", "apply", "reset"],
)
async def test_a_wait_in_postgresql_ends_with_the_timeout(store, url, blocker, revision):
    import psycopg

    await store.project(projection := ledger(**with_psycopg(url)))
    stored = await book(store)
    projection = replace(projection, revision=revision)
    with closing(await connected(url)) as other:
        await asyncio.to_thread(other.execute, blocker)
        with pytest.raises(psycopg.errors.LockNotAvailable, match="until its timeout_ms"):
            await store.project(projection, timeout_ms=200)
    await store.project(projection)
    assert await seen(projection) == stored


@pytest.mark.slow
async def test_a_rebuild_that_waits_says_so_lets_queries_through_and_finishes(
    store, url, monkeypatch, caplog
):
    monkeypatch.setattr(waits, "FIRST_LOG_MS", 0)
    stored = await book(store)
    await store.project(projection := ledger(**with_psycopg(url)))
    with closing(await connected(url)) as report:
        await asyncio.to_thread(report.execute, "SELECT * FROM seen")
        rebuild = asyncio.create_task(store.project(replace(projection, revision=2), timeout_ms=None))
        waiting = partial(asyncio.to_thread, column, projection, "SELECT 1 FROM pg_locks WHERE NOT granted")
        await eventually(waiting)
        assert await seen(projection) == stored
        await eventually(lambda: caplog.text, containing("still waiting for a lock"))
    assert await rebuild == stored[-1]


@pytest.mark.slow
async def test_another_worker_takes_over_from_a_frozen_one(store, url, monkeypatch):
    monkeypatch.setattr(waits, "IDLE_MS", 300)
    is_frozen, may_wake = threading.Event(), threading.Event()

    def freezing(database, event):
        apply(database, event)
        is_frozen.set()
        may_wake.wait()

    await store.project(projection := ledger(**with_psycopg(url)))
    stored = await book(store, count=2)
    frozen = asyncio.create_task(store.project(replace(projection, apply=freezing)))
    try:
        await eventually(is_frozen.is_set)
        async with followed(store, projection):
            assert await seen(projection) == stored
    finally:
        may_wake.set()
    assert (await frozen, await seen(projection)) == (stored[-1], stored)


@pytest.mark.slow
@pytest.mark.parametrize("driver", [with_psycopg, with_sqlalchemy])
async def test_an_apply_that_outlasts_the_idle_limit_and_the_timeout_finishes(
    store, url, driver, monkeypatch, caplog
):
    monkeypatch.setattr(waits, "IDLE_MS", 100)

    def slow(database, _event):
        projection.execute(database, "INSERT INTO done VALUES (1)")
        threading.Event().wait(0.5)

    projection = ledger(
        reset=lambda database: projection.execute(database, "CREATE TABLE done (one INT)"),
        apply=slow,
        **driver(url),
    )
    await book(store)
    await store.project(projection, timeout_ms=0)
    assert await asyncio.to_thread(column, projection, "SELECT * FROM done") == [1]
    assert "It tries again" in caplog.text


@pytest.mark.slow
async def test_the_limits_do_not_stay_in_the_programs_connection(store, url):
    with closing(await connected(url)) as connection:

        @contextmanager
        def transaction():
            with connection.transaction():
                yield connection

        await book(store)
        await store.project(projection := ledger(transaction))
        for name in ("lock_timeout", "idle_in_transaction_session_timeout"):
            assert await asyncio.to_thread(column, projection, f"SHOW {name}") == ["0"]


@pytest.mark.parametrize("blocker", ["BEGIN IMMEDIATE", "BEGIN EXCLUSIVE"])
@pytest.mark.parametrize("is_own", [False, True])
def test_a_wait_for_another_process_in_sqlite_ends_with_the_timeout(
    store, tmp_path, monkeypatch, blocker, is_own
):
    monkeypatch.setattr(sqlite_file, "PROCESS_WAIT_S", HOUR_S)
    path = tmp_path / "ledger.db"
    with (
        closing(sqlite3.connect(path, timeout=HOUR_S, check_same_thread=False)) as own,
        closing(sqlite3.connect(path)) as other,
    ):
        asyncio.run(store.project(ledger(lambda: own)))
        projection = ledger((lambda: own) if is_own else sqlite(path))
        stored = asyncio.run(book(store))
        other.execute(blocker)
        with pytest.raises(sqlite3.OperationalError, match="until its timeout_ms"):
            asyncio.run(store.project(projection, timeout_ms=0))
        other.rollback()
        assert asyncio.run(store.project(projection)) == stored[-1]
        assert column(projection, "PRAGMA busy_timeout") == [HOUR_S * 1_000]


def test_a_wait_for_another_thread_in_sqlite_ends_with_the_timeout(store, monkeypatch):
    monkeypatch.setattr(sqlite_file, "THREAD_WAIT_S", HOUR_S)
    projection = ledger()
    with projection.transaction(), pytest.raises(sqlite3.OperationalError, match=r"another thread"):
        asyncio.run(store.project(projection, timeout_ms=0))


class AsyncSession:
    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        pass

    async def execute(self, _sql):
        pass


@pytest.mark.parametrize(
    "transaction",
    [AsyncSession, lambda: asyncio.sleep(0), lambda: nullcontext(AsyncSession())],
    ids=["context manager", "coroutine", "within a blocking one"],
)
async def test_an_async_session_is_refused_with_the_remedy(store, transaction):
    for call in (store.project, store.follow):
        with pytest.raises(ConfigError, match="cannot use an async database session"):
            await call(ledger(transaction))
