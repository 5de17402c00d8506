"""A higher revision rebuilds the tables, but never wipes what the store cannot reproduce."""

from __future__ import annotations

import asyncio
from contextlib import contextmanager
from dataclasses import replace

import pytest

from shoal import EventFilter
from shoal.errors import BeginningRemoved, Timeout
from shoal.projections import OtherRevision
from tests.support.ledger import apply, book, column, interrupted, ledger, seen, shorten


def doubled(database, event):
    apply(database, event)
    database.execute(f"UPDATE seen SET cents = 2 * cents WHERE position = {event.position}")


async def cents(projection):
    return sum(await asyncio.to_thread(column, projection, "SELECT cents FROM seen"))


async def built(store):
    """Return a projection that includes three cents, and its next revision, which counts each twice."""
    await book(store, "account-ada", 2)
    await book(store, "account-bob")
    await store.project(old := ledger())
    return old, replace(old, revision=2, apply=doubled)


async def test_a_higher_revision_rebuilds_once_and_locks_out_the_older_code(store):
    old, new = await built(store)
    resets = []
    counting = replace(new, reset=lambda database: resets.append(new.reset(database)))
    await asyncio.gather(*(store.project(replace(counting)) for _ in range(4)))
    assert (await cents(new), len(resets)) == (6, 1)
    await book(store)
    for discard_tables in (False, True):
        with pytest.raises(OtherRevision, match="set revision=3"):
            await store.project(old, discard_tables=discard_tables)
    assert await cents(new) == 6
    await store.project(replace(old, revision=3))
    assert await cents(old) == 4


async def test_a_changed_selection_needs_a_new_revision(store):
    old, _ = await built(store)
    await book(store, "visits")
    wider = replace(old, selection=EventFilter())
    with pytest.raises(OtherRevision, match=r'"account-\*".*set revision=2'):
        await store.project(wider)
    await store.project(replace(wider, revision=2))
    assert await seen(old) == [1, 2, 3, 4]


@pytest.mark.parametrize("allow_removed", [False, True])
@pytest.mark.parametrize("loss", ["delete", "erase", "delete and append again", "shorten"])
async def test_tables_that_the_store_cannot_reproduce_stay_until_they_are_discarded(
    store, loss, allow_removed
):
    old, new = await built(store)
    new = replace(new, allow_removed=allow_removed)
    if loss == "shorten":
        await shorten(store, "account-ada")
    else:
        await store.streams.delete("account-bob", hard=loss == "erase")
    await book(store, "account-bob" if loss == "delete and append again" else "account-eve")
    with pytest.raises(
        BeginningRemoved, match=r"include 1 event .*revision 1 again.*discard_tables=True.*allow_removed=True"
    ):
        await store.project(new)
    assert await cents(old) == 3
    await store.project(old)
    assert await cents(old) == 4
    await store.project(replace(new, allow_removed=loss == "shorten"), discard_tables=True)
    await store.project(new)
    assert await cents(new) == 6


@pytest.mark.parametrize("discard_tables", [False, True])
async def test_the_tables_stay_if_the_new_selection_has_a_gap(store, discard_tables):
    old, new = await built(store)
    await book(store, "visits", 2)
    await shorten(store, "visits")
    with pytest.raises(BeginningRemoved):
        await store.project(replace(new, selection=EventFilter()), discard_tables=discard_tables)
    await store.project(old)
    assert await cents(old) == 3


async def test_the_tables_stay_if_the_new_code_fails_at_once(store):
    old, new = await built(store)
    with pytest.raises(ZeroDivisionError):
        await store.project(replace(new, apply=lambda *_: 1 / 0))
    await store.project(old)
    assert await cents(old) == 3


async def test_what_an_older_worker_applies_during_the_check_counts_too(store):
    old, new = await built(store)

    async def apply_and_delete():
        await book(store, "account-eve")
        await store.project(old)
        await store.streams.delete("account-eve")

    with pytest.raises(BeginningRemoved):
        await store.project(replace(new, transaction=interrupted(old.transaction, 3, apply_and_delete)))
    assert await cents(old) == 4


async def test_older_workers_that_never_rest_cannot_hold_off_a_rebuild(store):
    old, new = await built(store)
    loop = asyncio.get_running_loop()

    async def advance():
        if await asyncio.to_thread(column, old, "SELECT revision FROM shoal_projections") == [1]:
            await book(store)
            await store.project(old)

    @contextmanager
    def always_second():
        asyncio.run_coroutine_threadsafe(advance(), loop).result()
        with old.transaction() as database:
            yield database

    await store.project(replace(new, transaction=always_second))
    await store.project(new)
    assert await cents(new) == 2 * len(await store.streams.read_all()) > 6


async def test_a_worker_continues_with_tables_that_another_has_discarded_during_its_check(store):
    old, new = await built(store)
    await store.streams.delete("account-bob")
    discarding = interrupted(old.transaction, 3, lambda: store.project(new, discard_tables=True))
    await store.project(replace(new, transaction=discarding))
    assert await cents(new) == 4


@pytest.mark.slow
@pytest.mark.parametrize("number", range(10, 14))
async def test_another_worker_may_discard_the_tables_in_the_middle_of_a_build(store, number):
    stored = [each for _ in range(3) for each in await book(store, count=600)]
    other = ledger()

    async def discard():
        with pytest.raises(Timeout):
            await store.project(other, discard_tables=True, timeout_ms=0)

    await store.project(ledger(interrupted(other.transaction, number, discard)))
    assert await seen(other) == stored


async def test_discarding_rebuilds_the_same_revision_each_time(store):
    old, _ = await built(store)
    await store.project(replace(old, apply=doubled), discard_tables=True)
    assert await cents(old) == 6
    await store.project(old, discard_tables=True)
    assert await cents(old) == 3


@pytest.mark.slow
async def test_retention_that_overtakes_a_rebuild_stops_it(store):
    for account in ("ada", "ada", "bob"):
        await book(store, f"account-{account}", 700)
    await store.project(old := ledger())
    overtaken = interrupted(old.transaction, 4, lambda: shorten(store, "account-bob"))
    with pytest.raises(BeginningRemoved, match="allow_removed=True"):
        await store.project(ledger(overtaken, revision=2))
    assert await seen(old) == [*range(1, 701)]
