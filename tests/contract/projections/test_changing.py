"""A projection changes without losing what it has not declared: `may_forget`, `replaces` and further types."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from shoal import EventFilter, Query, QueryItem
from shoal.errors import BeginningRemoved
from shoal.projections import OtherRevision, Projection
from tests.support.ledger import ACCOUNTS, book, column, interrupted, ledger, seen, shorten

# -- may_forget ----------------------------------------------------------------------------------


@pytest.mark.parametrize("may_forget", ["customer-*", ["gone", "customer-?"]])
async def test_erasures_stop_no_revision_whereas_a_deleted_account_does(store, may_forget):
    projection = ledger(selection=EventFilter(), may_forget=may_forget)
    kept = []
    for day in range(3):
        await book(store, f"customer-{day}", 2)
        kept += await book(store, f"account-{day}")
        await store.project(projection)
        await store.streams.delete(f"customer-{day}", hard=True)
        await store.project(projection := replace(projection, revision=projection.revision + 1))
        assert await seen(projection) == kept
    await store.streams.delete("account-0")
    kept += await book(store, "customer-9", 3)
    await store.project(projection)
    with pytest.raises(BeginningRemoved, match="include 1 event "):
        await store.project(replace(projection, revision=9, may_forget="*"))
    assert await seen(projection) == kept


async def test_may_forget_counts_from_the_build_that_has_it(store):
    old = ledger(selection=EventFilter())
    await book(store, "customer-1")
    stays = await book(store)
    second = await book(store, "customer-2")
    await store.project(old)
    with pytest.raises(OtherRevision, match=r"may_forget.*set revision=2"):
        await store.project(replace(old, may_forget="customer-*"))
    await store.streams.delete("customer-1", hard=True)
    new = replace(old, may_forget="customer-*", revision=2)
    with pytest.raises(BeginningRemoved, match=r"discard_tables=True.*may_forget"):
        await store.project(new)
    await store.project(new, discard_tables=True)
    assert await seen(new) == stays + second
    await store.streams.delete("customer-2", hard=True)
    await store.project(replace(new, revision=3))
    assert await seen(new) == stays


async def test_a_shortened_stream_that_may_be_forgotten_also_needs_allow_removed(store):
    projection = ledger(may_forget="account-ada")
    stored = await book(store, count=3)
    await store.project(projection)
    await shorten(store, "account-ada")
    with pytest.raises(BeginningRemoved, match="allow_removed=True"):
        await store.project(replace(projection, revision=2))
    await store.project(replace(projection, revision=2, allow_removed=True))
    assert await seen(projection) == stored[-1:]


# -- replaces ------------------------------------------------------------------------------------


def beside(old, name="second", transaction=None, **others):
    """Return a projection with its own table in the same database."""

    def reset(database):
        database.execute(f"CREATE TABLE IF NOT EXISTS {name} (position)")
        database.execute(f"DELETE FROM {name}")

    def apply(database, event):
        database.execute(f"INSERT INTO {name} VALUES ({event.position})")

    transaction = transaction or old.transaction
    return Projection(
        name, ACCOUNTS, transaction=transaction, reset=reset, apply=apply, **{"replaces": old.name} | others
    )


async def rows(projection):
    return await asyncio.to_thread(column, projection, f"SELECT position FROM {projection.name}")


async def test_once_the_new_tables_are_built_a_delete_stops_neither_projection(store):
    stored = await book(store, "account-bob") + await book(store)
    await store.project(old := ledger())
    await store.project(new := beside(old))
    await store.streams.delete("account-bob")
    for _ in range(2):
        stored += await book(store)
        await store.project(old)
        await store.project(new)
    assert await seen(old) == await rows(new) == stored


@pytest.mark.parametrize("may_forget", [(), "account-bob"])
async def test_the_old_tables_say_what_the_new_ones_may_lose(store, may_forget):
    await book(store, "account-bob")
    stays = await book(store)
    await store.project(old := ledger(may_forget=may_forget))
    await store.streams.delete("account-bob")
    new = beside(old, may_forget="*")
    if not may_forget:
        for refused in (new, replace(new, revision=2)):
            with pytest.raises(BeginningRemoved, match=r"cannot replace 'ledger'.* 1 event "):
                await store.project(refused)
    await store.project(new, discard_tables=not may_forget)
    await store.project(new)
    assert await rows(new) == stays


@pytest.mark.slow
@pytest.mark.parametrize("applied_by_old", ["before the build", "during the build"])
async def test_a_delete_during_a_build_is_refused_however_the_build_is_continued(store, applied_by_old):
    for _ in range(3):
        await book(store, count=600)
    if applied_by_old == "before the build":
        await book(store, "account-bob")
    await store.project(old := ledger())
    new = beside(old)
    with pytest.raises(ZeroDivisionError):  # This interrupts the build after its first batches.
        await store.project(replace(new, apply=lambda _, event: 1 / (event.position - 1_300)))
    await book(store, "account-bob")
    await store.project(old)
    await store.streams.delete("account-bob")
    for attempt in (new, new, replace(new, replaces=None), replace(new, revision=2), beside(new, "third")):
        with pytest.raises(BeginningRemoved, match="cannot replace 'ledger'"):
            await store.project(attempt)
    await store.project(new, discard_tables=True)
    assert await rows(new) == [*range(1, 1_801)]


@pytest.mark.parametrize("was_tried", [False, True])
async def test_a_new_database_is_built_with_a_warning_that_nothing_is_replaced(store, caplog, was_tried):
    stored = await book(store)
    old = ledger(apply=lambda *_: 1 / 0)
    if was_tried:
        with pytest.raises(ZeroDivisionError):
            await store.project(old)
    for _ in range(2):
        await store.project(new := beside(old))
    assert await rows(new) == stored
    assert caplog.text.count("replaces 'ledger', which has no tables in its database") == 1


async def test_a_misspelled_name_does_not_escape_the_check(store):
    stored = await book(store, "account-bob")
    await store.project(old := ledger())
    await store.project(harmless := beside(old, "harmless", replaces="leger", may_forget="*"))
    assert await rows(harmless) == stored
    await store.streams.delete("account-bob")
    with pytest.raises(BeginningRemoved, match=r"'leger', which has no tables here. If 'ledger' is meant"):
        await store.project(beside(old, replaces="leger"))
    await store.project(beside(old, replaces=None))


# -- further types -------------------------------------------------------------------------------


def in_query(*items):
    return EventFilter(query=Query(tuple(QueryItem(*item) for item in items)))


WIDER = {
    "types": (EventFilter(("booked",)), EventFilter(("paid", "booked"))),
    "types of an item": (in_query((("booked",),)), in_query((("booked", "paid"),))),
    "another item": (in_query((("booked",),)), in_query((("booked",),), (("paid",),))),
}


@pytest.mark.parametrize(("narrow", "wide"), WIDER.values(), ids=WIDER)
async def test_a_type_of_which_no_event_was_passed_is_added_without_a_rebuild(store, narrow, wide):
    stored = await book(store, "account-bob", 2)
    await store.project(old := ledger(selection=narrow, may_forget="x"))
    await store.streams.delete("account-bob")
    stored += await book(store, event_type="paid")
    await store.project(old)
    stored += await book(store)
    await store.project(new := replace(old, selection=wide))
    assert await seen(new) == stored
    with pytest.raises(OtherRevision, match="run the newer"):
        await store.project(old)
    with pytest.raises(BeginningRemoved, match="include 2 events"):
        await store.project(replace(new, revision=2))


@pytest.mark.parametrize(("narrow", "wide"), WIDER.values(), ids=WIDER)
@pytest.mark.parametrize("number", [0, 3])
async def test_a_type_is_refused_if_the_tables_pass_its_event_even_at_the_last_moment(
    store, narrow, wide, number
):
    await book(store)
    await store.project(old := ledger(selection=narrow))

    async def overtake():
        await book(store, event_type="paid")
        await book(store)
        await store.project(old)

    if not number:
        await overtake()
    new = ledger(interrupted(old.transaction, number, overtake), wide)
    with pytest.raises(OtherRevision, match=r"passed the event 'paid' at position 2.*revision=2"):
        await store.project(new)
    assert await seen(old) == [1, 3]
    await store.project(replace(new, revision=2))
    assert await seen(old) == [1, 2, 3]


async def test_a_type_is_refused_if_retention_has_removed_a_passed_event_of_it(store):
    await book(store, event_type="paid")
    await book(store)
    await store.project(old := ledger(selection=EventFilter(("booked",))))
    await shorten(store, "account-ada")
    with pytest.raises(BeginningRemoved):
        await store.project(replace(old, selection=EventFilter(("booked", "paid"))))
    await store.project(replace(old, selection=EventFilter(("booked", "new"))))


@pytest.mark.parametrize(
    "changed",
    [
        EventFilter(),
        EventFilter(("booked",)),
        EventFilter(("booked", "other")),
        EventFilter(("booked", "paid", "other"), stream_pattern="account-*"),
        EventFilter(("booked", "paid", "other"), tags=("a",)),
    ],
)
async def test_any_other_change_of_the_selection_needs_a_revision(store, changed):
    await book(store)
    await store.project(old := ledger(selection=EventFilter(("booked", "paid"))))
    with pytest.raises(OtherRevision, match="revision=2"):
        await store.project(replace(old, selection=changed))
