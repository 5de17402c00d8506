"""A write costs nothing for the tails and subscriptions that it does not concern, and the others miss nothing."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest
from msgspec.structs import replace

from shoal.errors import BeginningRemoved, ShuttingDown, StreamTombstoned
from shoal.model.delivery import selectors
from shoal.model.delivery.losses import Loss
from shoal.model.reads.query import scoped
from shoal.store.common.imports import Batch, OriginalVersion, Removals
from shoal.store.reads import needed_events
from shoal.store.reads.gaps import GapWatch
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from shoal.types import ANY_VERSION, EventFilter, NewEvent, Query, QueryItem

MINE = ("user-1-a", "mine", ["shop", "user:1"])
OTHERS = ("user-2-a", "other", ["shop", "user:2"])
TAILS = {
    "stream": (EventFilter(), "user-1-a"),
    "type": (EventFilter(types=("mine", "unused")), None),
    "any tag": (EventFilter(tags=("user:1", "unused")), None),
    "all tags": (EventFilter(tags=("shop", "user:1"), tags_match="all"), None),
    "prefix": (EventFilter(stream_pattern="user-1-*"), None),
    "pattern": (EventFilter(stream_pattern="*-1-?"), None),
    "shared tag": (EventFilter(tags=("shop",), stream_pattern="user-1-*"), None),
    "shared prefix": (EventFilter(tags=("user:1",), stream_pattern="user-*"), None),
    "query": (EventFilter(query=Query((QueryItem(("unused",)), QueryItem(("mine",), ("shop",))))), None),
    "token": (scoped(EventFilter(), ("unused", "user-1-*")), None),
}


@pytest.fixture
async def store():
    return MemoryStore("main", FakeClock())


async def append(store, stream_id, event_type, tags, count=1):
    return await store.streams.append(stream_id, ANY_VERSION, [NewEvent(event_type, {}, tags=tags)] * count)


async def cut(store, stream_id):
    return await store.streams.scavenge(stream_id, keep_versions=1, require_snapshot=False)


async def settle():
    for _ in range(20):
        await asyncio.sleep(0)


@asynccontextmanager
async def following(store, selection, stream_id=None, gaps=None):
    """Yield the positions of each page that a tail reads after it has caught up, and the task that reads them."""
    pages = []

    async def follow():
        async for events, _ in store.streams.tail_pages(selection, 0, stream_id, gaps=gaps):
            pages.append([each.position for each in events])

    task = asyncio.create_task(follow())
    await settle()
    pages.clear()
    try:
        yield pages, task
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


@pytest.mark.parametrize("name", TAILS)
async def test_a_tail_reads_only_when_an_event_matches(store, name):
    async with following(store, *TAILS[name]) as (first, _), following(store, *TAILS[name]) as (second, _):
        for _ in range(2):
            await append(store, *OTHERS, count=2)
            await cut(store, OTHERS[0])
            await store.streams.delete(OTHERS[0])
            await append(store, *MINE)
            await settle()
    assert first == second == [[3], [6]]


async def test_tails_that_share_a_tag_are_not_all_asked_about_its_events(store, monkeypatch):
    asked = []
    compile_filter = selectors.compile_filter
    monkeypatch.setattr(
        selectors,
        "compile_filter",
        lambda each: lambda *event: asked.append(1) or compile_filter(each)(*event),
    )
    tails = [
        store.streams.tail(EventFilter(tags=("shop",), stream_pattern=f"user-{n}-*")) for n in range(3, 23)
    ]
    for tail in tails:
        await anext(tail)
    waits = [asyncio.create_task(anext(tail)) for tail in tails]
    await settle()
    await append(store, *MINE)
    for tail in tails:
        await tail.aclose()
    await asyncio.gather(*waits, return_exceptions=True)
    assert len(asked) == 1


async def test_a_sleeping_tail_ends_with_its_stream_and_with_the_store(store):
    await append(store, *MINE)
    async with (
        following(store, *TAILS["stream"]) as (_, of_stream),
        following(store, *TAILS["type"]) as (_, of_type),
    ):
        await store.streams.delete(MINE[0], hard=True)
        await settle()
        assert isinstance(of_stream.exception(), StreamTombstoned)
        assert not of_type.done()
        store._context.close()
        await settle()
        assert isinstance(of_type.exception(), ShuttingDown)


async def test_a_tail_looks_for_gaps_once_for_all_the_events_that_it_has_passed(store):
    """The position of that check lets a client connect again without a false gap."""
    gaps = GapWatch(None)
    async with following(store, *TAILS["shared tag"], gaps) as (pages, _):
        for number in range(2, 6):
            await append(store, f"user-{number}-a", "other", ["shop"], count=2)
        for number in range(2, 6):
            await cut(store, f"user-{number}-a")
            await settle()
        assert pages == [[]]
        assert gaps.checked[0] == 8


async def test_a_tail_that_sleeps_through_removals_meets_no_false_gap(store):
    """One cut has the tail's type, and another its stream, but neither has both."""
    selection = EventFilter(types=("mine",), stream_pattern="user-1-*")
    async with following(store, selection, None, GapWatch(0)) as (pages, task):
        await append(store, "user-1-a", "other", None, count=2)
        await append(store, "user-2-a", "mine", None, count=2)
        await cut(store, "user-1-a")
        await cut(store, "user-2-a")
        await append(store, *MINE)
        await settle()
        assert not task.done()
    assert [each for page in pages for each in page] == [5]


async def test_a_tail_that_is_woken_too_late_reports_its_gap(store):
    tail = store.streams.tail(EventFilter(types=("mine",)), 0)
    await anext(tail)
    await append(store, *MINE, count=2)
    await cut(store, MINE[0])
    with pytest.raises(BeginningRemoved):
        await anext(tail)


@pytest.mark.parametrize("remove", [cut, lambda store, stream_id: store.streams.delete(stream_id)])
async def test_a_removal_asks_nothing_for_subscriptions_of_other_events(store, monkeypatch, remove):
    work = []

    def counted(owner, name):
        call = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *given: work.append(name) or call(*given))

    async def cost(stream_id):
        await append(store, stream_id, "other", ["shop"], count=3)
        work.clear()
        await remove(store, stream_id)
        return [*work]

    counted(store._context, "read_applied")
    counted(needed_events, "Needed")
    counted(selectors, "compile_filter")
    costs = []
    for batch in range(2):
        for number in range(10 * batch, 1 + 30 * batch):
            await store.subscriptions.create("tags", [f"user:{number}"], f"tag-{number}")
            await store.subscriptions.create("event_type", f"type-{number}", f"type-{number}")
        await cost(f"first-{batch}")
        costs.append(await cost(f"second-{batch}"))
    assert costs[0] == costs[1]
    await append(store, "needed", "other", ["shop", "user:17"], count=2)
    assert (await cut(store, "needed")).events == 0
    await store.streams.delete("needed", force=True)
    [record] = await store.streams.read("$retention")
    assert Loss.decode(record.data_raw).subscription == "tag-17"


async def test_a_sleeping_tail_learns_of_the_gap_that_an_import_brings(store):
    await append(store, *MINE)
    async with following(store, *TAILS["prefix"], GapWatch(0)) as (_, task):
        [event] = await store.streams.read(MINE[0])
        removals = Removals({"user-1-b": OriginalVersion(5, shortened=True)})
        await store.imports.append_batch(Batch([replace(event, stream_id="user-1-b")], removals=removals))
        await settle()
        assert isinstance(task.exception(), BeginningRemoved)


async def test_an_event_that_is_parked_just_before_it_is_counted_is_recorded_as_lost(store, monkeypatch):
    await store.subscriptions.create("tags", ["user:1"], "sub")
    await append(store, *MINE)
    leases = [each.lease for each in await store.subscriptions.pull("sub")]
    context = store._context
    read = context.read_applied

    async def park_first(query, *arguments):
        if query == context.queries.stream_rows and leases:
            await store.subscriptions.nack("sub", [leases.pop()], "park")
        return await read(query, *arguments)

    monkeypatch.setattr(context, "read_applied", park_first)
    await store.streams.delete(MINE[0], force=True)
    [record] = await store.streams.read("$retention")
    assert Loss.decode(record.data_raw).parked == 1
