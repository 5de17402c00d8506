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
from shoal.store.api.projections import catch_up, sqlite_file, waits
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from tests.support.ledger import apply, book, column, ledger, seen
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
@pytest.mark.parametrize("is_within_a_statement", [False, True])
async def test_another_worker_takes_over_from_a_frozen_one(store, url, monkeypatch, is_within_a_statement):
    monkeypatch.setattr(waits, "IDLE_MS", 300)
    for name in ("LOOK_EVERY_MS", "TURN_MS"):
        monkeypatch.setattr(catch_up, name, 100)
    is_frozen, may_wake = threading.Event(), threading.Event()

    def freezing(database, event):
        apply(database, event)
        if event.position == 1_201 and not is_frozen.is_set():
            with database.cursor().copy("COPY seen FROM STDIN") if is_within_a_statement else nullcontext():
                is_frozen.set()
                may_wake.wait()

    # The worker freezes in its third batch, while it has the turn of its process.
    await store.project(projection := ledger(**with_psycopg(url), apply=freezing))
    stored = [each for _ in range(3) for each in await book(store, count=600)]
    frozen = asyncio.create_task(store.project(projection, timeout_ms=None))
    try:
        await eventually(is_frozen.is_set)
        await store.project(projection, timeout_ms=None)
        assert await seen(projection) == stored
    finally:
        may_wake.set()
    assert (await frozen, await seen(projection)) == (stored[-1], stored)


@pytest.fixture
def plain_url():
    """The URL for a user without special rights, who is a member of the role `keeper_DATABASE`."""
    server = shared_postgresql()
    name = server.new_database()
    server.sql(
        f"CREATE ROLE keeper_{name}; CREATE USER user_{name} PASSWORD 'p' IN ROLE keeper_{name}; "
        f"GRANT ALL ON SCHEMA public TO keeper_{name}",
        name,
    )
    return server.url(name, f"user_{name}", "p")


@pytest.mark.slow
async def test_a_frozen_worker_is_ended_from_another_role_which_apply_keeps(store, plain_url, monkeypatch):
    import psycopg

    monkeypatch.setattr(waits, "IDLE_MS", 300)
    for name in ("LOOK_EVERY_MS", "TURN_MS"):
        monkeypatch.setattr(catch_up, name, 100)
    is_frozen, may_wake = threading.Event(), threading.Event()
    role = f"keeper_{plain_url.rpartition('/')[2]}"
    roles = set()

    def freezing(database, event):
        roles.add(database.execute("SELECT current_user").fetchone()[0])
        apply(database, event)
        if not is_frozen.is_set():
            with database.cursor().copy("COPY seen FROM STDIN"):
                is_frozen.set()
                may_wake.wait()

    transaction = partial(psycopg.connect, plain_url, options=f"-c role={role}")
    await store.project(projection := ledger(transaction, apply=freezing))
    stored = await book(store)
    frozen = asyncio.create_task(store.project(projection, timeout_ms=None))
    try:
        await eventually(is_frozen.is_set)
        await store.project(projection, timeout_ms=None)
    finally:
        may_wake.set()
    assert (await frozen, await seen(projection), roles) == (stored[-1], stored, {role})


@pytest.mark.slow
@pytest.mark.parametrize("blocker", ["UPDATE shoal_projections SET events = events", "LOCK seen"])
@pytest.mark.parametrize(
    "limit",
    [
        "ALTER USER user_{name} SET statement_timeout = '900ms'",
        "REVOKE EXECUTE ON FUNCTION pg_terminate_backend FROM PUBLIC",
    ],
    ids=["a short statement_timeout", "no right to end sessions"],
)
async def test_a_limited_user_waits_for_a_lock(store, plain_url, monkeypatch, limit, blocker):
    monkeypatch.setattr(waits, "FIRST_WAIT_MS", 50)
    name = plain_url.rpartition("/")[2]
    await asyncio.to_thread(shared_postgresql().sql, limit.format(name=name), name)
    await store.project(projection := ledger(**with_psycopg(plain_url)))
    stored = await book(store)
    with closing(await connected(plain_url)) as other:
        await asyncio.to_thread(other.execute, blocker)
        call = asyncio.create_task(store.project(projection, timeout_ms=None))
        await asyncio.wait([call], timeout=3)  # Only real time passes the server's limit.
    assert (await call, await seen(projection)) == (stored[-1], stored)


@pytest.mark.slow
async def test_a_short_lock_in_apply_is_waited_for_without_an_error(store, url, monkeypatch):
    monkeypatch.setattr(waits, "FIRST_WAIT_MS", 50)
    calls = []
    await store.project(projection := ledger(**with_psycopg(url)))
    await book(store)
    counting = replace(projection, apply=lambda *arguments: (calls.append(None), apply(*arguments)))
    is_old = "SELECT 1 FROM pg_locks WHERE clock_timestamp() - waitstart > INTERVAL '0.3 seconds'"
    with closing(await connected(url)) as other:
        await asyncio.to_thread(other.execute, "LOCK seen")
        call = asyncio.create_task(store.project(counting))
        await eventually(lambda: asyncio.to_thread(column, projection, is_old))
    assert (await call, len(calls)) == (1, 1)


@pytest.mark.slow
async def test_a_slow_batch_keeps_its_raised_limit_for_the_next_call(store, url, monkeypatch, caplog):
    monkeypatch.setattr(waits, "IDLE_MS", 300)
    calls = []

    def slow(database, event):
        calls.append(None)
        assert len(calls) != 2
        threading.Event().wait(0.5)
        apply(database, event)

    await store.project(projection := ledger(**with_psycopg(url), apply=slow))
    stored = await book(store)
    with pytest.raises(AssertionError):
        await store.project(projection)
    await store.project(projection)
    assert (await seen(projection), caplog.text.count("It tries again")) == (stored, 1)


@pytest.mark.slow
async def test_an_error_of_a_busy_apply_is_not_taken_for_idling(store, url, monkeypatch, caplog):
    monkeypatch.setattr(waits, "IDLE_MS", 500)
    await book(store)
    failing = ledger(
        **with_psycopg(url), apply=lambda database, _: (database.execute("SELECT pg_sleep(0.6)"), 1 / 0)
    )
    with pytest.raises(ZeroDivisionError):
        await store.project(failing)
    assert "It tries again" not in caplog.text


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


async def sessions():
    yield AsyncSession()


@pytest.mark.parametrize(
    "transaction",
    [AsyncSession, lambda: asyncio.sleep(0), lambda: nullcontext(AsyncSession()), partial(sessions)],
    ids=["context manager", "coroutine", "within a blocking one", "generator"],
)
async def test_an_async_session_is_refused_with_the_remedy(store, transaction):
    with pytest.raises(ConfigError, match="cannot use an async database session"):
        ledger(AsyncSession())
    for call in (store.project, store.follow):
        with pytest.raises(ConfigError, match="cannot use an async database session"):
            await call(ledger(transaction))
