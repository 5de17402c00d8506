"""A projection for tests. Its one table has a row for each call of `apply`, and no key that could hide a repeat."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, contextmanager

from shoal import ANY_VERSION, EventFilter, NewEvent, StreamWrite
from shoal.base.futures import cancel_and_wait
from shoal.projections import Projection, sqlite

ACCOUNTS = EventFilter(stream_pattern="account-*")


def reset(database):
    database.execute("DROP TABLE IF EXISTS seen")
    database.execute("CREATE TABLE seen (turn BIGINT, position BIGINT, cents BIGINT)")
    database.execute("CREATE INDEX seen_by_turn ON seen (turn)")


def apply(database, event):
    values = f"coalesce(max(turn), 0) + 1, {event.position}, {event.data['cents']}"
    database.execute(f"INSERT INTO seen SELECT {values} FROM seen")


def ledger(transaction=None, selection=ACCOUNTS, **others):
    arguments = {"transaction": transaction or sqlite(":memory:"), "reset": reset, "apply": apply}
    return Projection("ledger", selection, **arguments | others)


def column(projection, sql):
    with projection.transaction() as database:
        return [row[0] for row in projection.execute(database, sql).fetchall()]


def seen_sync(projection):
    """The positions of the applied events, in the order of the calls."""
    return column(projection, "SELECT position FROM seen ORDER BY turn")


async def seen(projection):
    return await asyncio.to_thread(seen_sync, projection)


def booked(count=1, cents=1, event_type="booked", **others):
    return [NewEvent(event_type, {"cents": cents}, **others)] * count


async def book(store, stream_id="account-ada", count=1, **others):
    """Append events, and return their positions."""
    last = (await store.streams.append(stream_id, ANY_VERSION, booked(count, **others))).position
    return [*range(last - count + 1, last + 1)]


def transfer_of(parts):
    """The writes of an append of `parts` + 1 events, whose cents add up to 0."""
    return [
        StreamWrite("account-ada", ANY_VERSION, booked(parts, -1)),
        StreamWrite("account-bob", ANY_VERSION, booked(1, parts)),
    ]


async def transfer(store, parts=1):
    last = (await store.streams.append_many(transfer_of(parts))).position
    return [*range(last - parts, last + 1)]


async def shorten(store, stream_id):
    """Remove all events of a stream but the last."""
    await store.streams.scavenge(stream_id, keep_versions=1, require_snapshot=False)


def interrupted(transaction, number, work):
    """Return a `transaction` that awaits `work()` on the caller's loop just before the transaction with this number."""
    loop = asyncio.get_running_loop()
    begun = []

    @contextmanager
    def counting():
        begun.append(None)
        if len(begun) == number:
            asyncio.run_coroutine_threadsafe(work(), loop).result()
        with transaction() as database:
            yield database

    return counting


@asynccontextmanager
async def followed(store, projection):
    """Build the tables, and follow the store during the block. `follow` must not end by itself."""
    await store.project(projection)
    task = asyncio.create_task(store.follow(projection))
    try:
        yield
        assert not task.done(), task.result()
    finally:
        await cancel_and_wait(task)
