"""`project` applies each event once and in order, and leaves no gap in silence."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import contextmanager
from dataclasses import replace

import pytest

from shoal import EventFilter, Query, QueryItem
from shoal.errors import BeginningRemoved, ConfigError, Timeout
from shoal.projections import OtherRevision, sqlite
from tests.support.ledger import (
    apply,
    book,
    column,
    interrupted,
    ledger,
    seen,
    shorten,
    transfer,
)


async def test_the_tables_include_what_was_acknowledged_before(store):
    projection = ledger()
    assert (await store.project(projection), await seen(projection)) == (0, [])
    stored = await book(store, count=2)
    await book(store, "visits")
    stored += await transfer(store)
    (last,) = await book(store, "visits")
    for _ in range(2):
        assert (await store.project(projection), await seen(projection)) == (last, stored)


async def test_the_events_of_one_append_and_only_those_have_the_same_timestamp(store):
    calls = [transfer(store, 2) if each % 3 else book(store, count=each % 2 + 1) for each in range(30)]
    appends = sorted(await asyncio.gather(*calls))
    by_time = {}
    for event in await store.streams.read_all(count=None):
        by_time.setdefault(event.epoch_us, []).append(event.position)
    assert [*by_time.values()] == appends


@pytest.mark.slow
async def test_every_transaction_ends_between_appends(store):
    stored = [each for parts in (600, 600, 2_100, 1, 998, 1) for each in await transfer(store, parts)]
    database = sqlite(":memory:")
    sums = []

    @contextmanager
    def watched():
        with database() as connection:
            yield connection
            if connection.execute("SELECT 1 FROM sqlite_schema WHERE name = 'seen'").fetchall():
                sums.append(connection.execute("SELECT total(cents), count(*) FROM seen").fetchone())

    await store.project(ledger(watched))
    assert {cents for cents, _ in sums} == {0}
    assert len({count for _, count in sums}) > 2
    assert await seen(ledger(database)) == stored


async def test_simultaneous_callers_each_read_their_own_write(store):
    projection = ledger()

    async def request():
        positions = await transfer(store)
        assert await store.project(projection) >= positions[-1]
        assert {*positions} <= {*await seen(projection)}
        return positions

    stored = await asyncio.gather(*(request() for _ in range(12)))
    assert await seen(projection) == sorted(each for positions in stored for each in positions)


@pytest.mark.parametrize("number", range(1, 8))
async def test_another_worker_may_come_first_at_any_transaction(store, number):
    stored = await book(store, count=2)
    other = ledger()

    async def overtake():
        stored.extend(await book(store))
        await store.project(other)

    await store.project(ledger(interrupted(other.transaction, number, overtake)))
    assert await seen(other) == stored == [1, 2, 3]


async def test_no_transaction_is_open_while_the_store_is_asked(store, monkeypatch):
    database = sqlite(":memory:")
    open_now, asked_with = [], []
    read_events = store.streams.read_events

    @contextmanager
    def transaction():
        open_now.append(None)
        try:
            with database() as connection:
                yield connection
        finally:
            open_now.pop()

    async def reading(*arguments, **named):
        asked_with.append(len(open_now))
        return await read_events(*arguments, **named)

    monkeypatch.setattr(store.streams, "read_events", reading)
    for revision in (1, 1, 2):
        await book(store)
        await store.project(ledger(transaction, revision=revision))
    assert {*asked_with} == {0}


@pytest.mark.parametrize("error", [KeyError, StopIteration])
async def test_a_failing_event_is_named_and_undoes_its_batch(store, error):
    def failing(database, event):
        apply(database, event)
        if event.version == 2:
            raise error

    projection = ledger()
    first = await book(store)
    await store.project(projection)
    later = await book(store, count=3)
    with pytest.raises(RuntimeError if error is StopIteration else error) as raised:
        await store.project(replace(projection, apply=failing))
    assert "'account-ada@2', at position 3" in (raised.value.__cause__ or raised.value).__notes__[0]
    assert await seen(projection) == first
    await store.project(projection)
    assert await seen(projection) == first + later


async def test_an_apply_that_commits_is_refused_until_the_tables_are_rebuilt(store):
    def committing(database, event):
        with database:
            apply(database, event)

    projection = ledger()
    await store.project(projection)
    stored = await book(store, count=2)
    with pytest.raises(sqlite3.OperationalError, match=r"must not .* commit"):
        await store.project(replace(projection, apply=committing))
    with pytest.raises(OtherRevision, match="has committed") as raised:
        await store.project(projection)
    await store.project(replace(projection, revision=raised.value.facts["revision"]))
    assert await seen(projection) == stored


async def test_a_first_reset_that_commits_needs_no_new_revision_once_it_is_corrected(store):
    projection = ledger()
    stored = await book(store)
    script = "CREATE TABLE seen (turn, position, cents)"
    with pytest.raises(sqlite3.OperationalError, match="executescript"):
        await store.project(replace(projection, reset=lambda database: database.executescript(script)))
    await store.project(projection)
    assert await seen(projection) == stored


@pytest.mark.parametrize("is_built", [False, True])
async def test_a_transaction_that_does_not_commit_is_refused(store, is_built):
    projection = ledger()

    @contextmanager
    def forgetful():
        with projection.transaction() as database:
            yield database
            database.rollback()

    if is_built:
        await store.project(projection)
    await book(store)
    with pytest.raises(ConfigError, match="must commit"):
        await store.project(replace(projection, transaction=forgetful))


async def test_an_apply_that_returns_a_coroutine_is_refused(store):
    await book(store)
    with pytest.raises(ConfigError, match="apply: give a function without `async`"):
        await store.project(ledger(apply=lambda *_: asyncio.sleep(0)))


async def test_a_failure_at_the_commit_names_its_batch(store):
    def reset(database):
        database.execute("CREATE TABLE parent (id PRIMARY KEY)")
        database.execute("CREATE TABLE child (id REFERENCES parent DEFERRABLE INITIALLY DEFERRED)")

    await book(store, count=2)
    with pytest.raises(sqlite3.IntegrityError, match="batch up to position 2"):
        await store.project(
            ledger(reset=reset, apply=lambda database, _: database.execute("INSERT INTO child VALUES (1)"))
        )


@pytest.mark.slow
async def test_simultaneous_callers_do_not_each_read_the_whole_backlog(store, monkeypatch):
    await store.project(projection := ledger())
    stored = [each for _ in range(8) for each in await book(store, count=499)]
    read_events = store.streams.read_events
    read = []

    async def reading(*arguments, **named):
        read.extend((page := await read_events(*arguments, **named)).events)
        return page

    monkeypatch.setattr(store.streams, "read_events", reading)
    await asyncio.gather(*(store.project(projection) for _ in range(6)))
    assert await seen(projection) == stored
    assert len(read) < 3 * len(stored)


@pytest.mark.slow
async def test_calls_that_time_out_keep_their_progress(store):
    projection = ledger()
    stored = [each for _ in range(4) for each in await book(store, count=600)]
    counts = []
    while len(counts) < 10 and counts[-1:] != [len(stored)]:
        try:
            await store.project(projection, timeout_ms=0)
        except Timeout as error:
            assert "call `project` again" in str(error)
        counts.append(len(await seen(projection)))
    assert counts == sorted({*counts}) != [len(stored)]
    assert await seen(projection) == stored


@pytest.mark.slow
async def test_other_streams_move_the_checkpoint_only_now_and_then(store):
    projection = ledger()
    await book(store)
    positions = []
    for count in (1, 10, 1_000, 10):
        await book(store, "visits", count)
        await store.project(projection)
        positions += await asyncio.to_thread(column, projection, "SELECT position FROM shoal_projections")
    assert positions == [1, 1, 1_012, 1_012]


# -- removed and deleted events ------------------------------------------------------------------

SELECTIONS = {
    "pattern": EventFilter(stream_pattern="account-*"),
    "pattern and type": EventFilter(("booked",), stream_pattern="account-*"),
    "pattern and system": EventFilter(stream_pattern="account-*", system=True),
    "tags": EventFilter(tags=("a:1", "b")),
    "query": EventFilter(query=Query((QueryItem(("booked",), ("a:1",)),))),
}


@pytest.mark.parametrize("selection", [*SELECTIONS.values(), EventFilter()], ids=[*SELECTIONS, "all"])
async def test_events_that_were_removed_unapplied_stop_it_until_it_allows_that(store, selection):
    projection = ledger(selection=selection)
    first = await book(store, tags=("a:1",))
    await store.project(projection)
    later = await book(store, count=2, tags=("a:1",))
    await shorten(store, "account-ada")
    with pytest.raises(BeginningRemoved, match="allow_removed=True"):
        await store.project(projection)
    assert await seen(projection) == first
    await store.project(replace(projection, allow_removed=True))
    last = await book(store, tags=("a:1",))
    await store.project(projection)
    assert await seen(projection) == first + later[1:] + last


@pytest.mark.parametrize("selection", SELECTIONS.values(), ids=SELECTIONS)
async def test_neither_other_streams_nor_applied_events_disturb_it_when_they_are_removed(store, selection):
    projection = ledger(selection=selection)
    stored = []
    for _ in range(3):
        stored += await book(store, tags=("a:1",))
        await book(store, "visits", 3)
        for stream_id in ("visits", "account-ada"):
            await shorten(store, stream_id)
        await store.project(projection)
    assert await seen(projection) == stored


@pytest.mark.parametrize("count", [0, 1])
async def test_one_call_that_allows_a_gap_passes_it_even_if_no_selected_event_follows(store, count):
    projection = ledger(selection=SELECTIONS["pattern and type"])
    await store.project(projection)
    stored = await book(store, "account-bob") if count else []
    await book(store)
    await book(store, event_type="closed")
    await shorten(store, "account-ada")
    await store.project(replace(projection, allow_removed=True))
    await store.project(projection)
    assert await seen(projection) == stored


async def test_a_removal_is_noticed_after_others_were_found_harmless(store):
    projection = ledger()
    await book(store, "visits", 3)
    await shorten(store, "visits")
    await store.project(projection)
    await book(store, count=2)
    await shorten(store, "account-ada")
    with pytest.raises(BeginningRemoved):
        await store.project(projection)


async def test_a_worker_does_not_miss_removed_events_that_another_has_applied(store):
    other = ledger()
    await store.project(other)
    stored = await book(store, count=3)

    async def overtake():
        await store.project(other)
        await shorten(store, "account-ada")

    loop = asyncio.get_running_loop()
    pending = [overtake]

    @contextmanager
    def slow():
        with other.transaction() as database:
            yield database
        while pending:
            asyncio.run_coroutine_threadsafe(pending.pop()(), loop).result()

    assert await store.project(ledger(slow)) == stored[-1]
    assert await seen(other) == stored


@pytest.mark.parametrize("hard", [False, True])
async def test_a_stream_that_was_deleted_before_it_was_applied_does_not_count(store, hard):
    await book(store, "account-bob", 3)
    stored = await book(store)
    await shorten(store, "account-bob")
    await store.streams.delete("account-bob", hard=hard)
    projection = ledger()
    await store.project(projection)
    assert await seen(projection) == stored
