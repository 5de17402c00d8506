"""A projection never applies both a deleted event and the copy that an undone delete has brought back."""

from __future__ import annotations

from contextlib import AsyncExitStack
from io import BytesIO

import pytest

import shoal
from shoal import ANY_VERSION, EventFilter, NewEvent
from shoal.errors import OtherHistory
from shoal.model.machine.deleted_ids import KNOWN_US
from shoal.store.api.projections.source import Source
from shoal.store.common.beginnings import FirstEvent
from shoal.store.transfer.export_file import Header, Reader, RemovedNames, Writer
from shoal.store.transfer.importing import Import
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from tests.support.fixtures.site import Site
from tests.support.ledger import book, ledger, seen

ADA = "account-ada"


@pytest.fixture
def clock():
    return FakeClock()


@pytest.fixture
def store(clock):
    return MemoryStore("main", clock)


async def deleted(store):
    events = await store.streams.read(ADA)
    await store.streams.delete(ADA)
    return events


async def undo(store, events):
    writer = Writer(Header(has_deleted_streams=False, removed=RemovedNames()), None)
    await Import(store, reuse_ids=True).run(Reader(BytesIO(writer.encode(events) + writer.end())))


async def require_refused(store, projection, applied):
    for _ in range(2):
        with pytest.raises(OtherHistory, match=f"a delete of stream '{ADA}' was undone"):
            await store.project(projection)
    assert await seen(projection) == applied


@pytest.mark.parametrize("may_forget", [{}, {"may_forget": ("account-*",)}])
async def test_the_tables_stay_until_they_are_discarded(store, may_forget):
    applied = await book(store, count=2)
    await store.project(projection := ledger(**may_forget))
    await undo(store, await deleted(store))
    await require_refused(store, projection, applied)
    await store.project(projection, discard_tables=True)
    await book(store)
    await store.project(projection)
    assert await seen(projection) == [3, 4, 5]


async def test_an_append_that_reuses_the_ids_is_an_undone_delete_too(store):
    events = [NewEvent("booked", {"cents": 1}, event_id="first")]
    await store.streams.append(ADA, ANY_VERSION, events)
    await store.project(projection := ledger())
    await store.streams.delete(ADA)
    await store.streams.append(ADA, ANY_VERSION, events, reuse_ids=0)
    await require_refused(store, projection, [1])


@pytest.mark.parametrize("case", ["at once", "in several batches", "after a newer event"])
async def test_a_delete_is_undone_after_its_ids_have_expired(store, clock, case):
    for _ in range(3 if case == "in several batches" else 0):
        await book(store, count=900, event_type="opened")
    applied = await book(store)
    await store.project(projection := ledger(selection=EventFilter(types=("booked",))))
    clock.advance(1_000)
    events = await deleted(store)
    clock.advance(KNOWN_US // 1_000 + 1)
    await book(store, ADA if case == "after a newer event" else "other", event_type="opened")
    await undo(store, events)
    await require_refused(store, projection, applied)


async def test_events_that_are_deleted_again_during_the_check_are_not_applied(store, monkeypatch):
    applied = await book(store)
    await store.project(projection := ledger())
    await undo(store, await deleted(store))
    check = Source.first_returned

    async def late(*arguments):
        await store.streams.delete(ADA)
        return await check(*arguments)

    monkeypatch.setattr(Source, "first_returned", late)
    await store.project(projection)
    assert await seen(projection) == applied


async def test_tables_that_never_had_the_deleted_events_continue(store):
    await book(store, "account-bob")
    await store.project(projection := ledger())
    await book(store)
    await undo(store, await deleted(store))
    await store.project(projection)
    assert await seen(projection) == [1, 3]


async def test_a_deleted_stream_that_gets_new_events_stops_nothing(store):
    await book(store)
    await store.project(projection := ledger())
    await deleted(store)
    await book(store)
    await store.project(projection)
    assert await seen(projection) == [1, 2]


async def test_an_undone_delete_of_a_stream_that_is_not_selected_stops_nothing(store):
    await book(store)
    await book(store, "account-bob")
    await store.project(projection := ledger(selection=EventFilter(stream_pattern="account-b*")))
    await store.streams.delete("account-bob")
    await undo(store, await deleted(store))
    await book(store, "account-bob")
    await store.project(projection)
    assert await seen(projection) == [2, 4]


async def test_a_node_remembers_an_undone_delete_through_a_restart_a_restore_and_a_salvage(tmp_path):
    async with AsyncExitStack() as running:
        site = Site(tmp_path, running)
        await site.start()
        async with shoal.connect(site.url) as store:
            applied = await book(store)
            await store.project(projection := ledger())
            await undo(store, await deleted(store))
            await site.back_up()
            for change in (site.start, site.restore):  # The restore also verifies the files.
                await change()
                await require_refused(store, projection, applied)
            await site.salvage()
            (start,) = await store._starts([FirstEvent(ADA, 1, 0)], None)
            assert start.returned_through == 2
