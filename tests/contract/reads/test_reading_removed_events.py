"""A read or a tail that needs removed events raises, unless it has asked only for what there is."""

from __future__ import annotations

import asyncio
from random import Random

import pytest
import pytest_asyncio

from shoal.errors import BeginningRemoved
from shoal.types import ANY_VERSION, CaughtUp, EventFilter, NewEvent, Query, QueryItem

LONG_AGO = "2000-01-01T00:00:00Z"
PAID = Query((QueryItem(types=("paid",)),))


async def append(store, stream_id, count, event_type="paid") -> int:
    events = [NewEvent(event_type, {}, tags=[stream_id])] * count
    return (await store.streams.append(stream_id, ANY_VERSION, events)).position


async def keep(store, stream_id, count) -> None:
    await store.streams.scavenge(stream_id, keep_versions=count, require_snapshot=False)


async def stored(tail) -> list[int]:
    """Return the positions that a tail yields until it has caught up."""
    found = []
    async with asyncio.timeout(30), tail:
        async for item in tail:
            if isinstance(item, CaughtUp):
                break
            found.append(item.position)
    return found


@pytest_asyncio.fixture(loop_scope="session")
async def till(store):
    """The till has positions 1 to 30, of which the first 20 are removed. The door has positions 31 to 33."""
    await append(store, "till", 30)
    await append(store, "door", 3, "opened")
    await keep(store, "till", 10)
    return store.streams


async def test_a_read_of_everything_or_from_inside_the_gap_raises_until_the_gap_is_accepted(till):
    async def events_of(page):
        return (await page).events

    reads = [
        lambda **how: till.read("till", **how),
        lambda **how: till.read("till", 0, None, **how),
        lambda **how: till.read("till", 19, 10, **how),
        lambda **how: till.read("till", direction="backward", **how),
        lambda **how: till.read("till", until="2999-01-01T00:00:00Z", **how),
        lambda **how: till.read_until("till", "2999-01-01T00:00:00Z", 10, **how),
        lambda **how: till.read_all(19, 10, **how),
        lambda **how: till.read_all(31, 11, "backward", **how),
        lambda **how: till.read_by_event_types(["paid"], **how),
        lambda **how: till.read_by_event_types(["paid"], {"after": 5, "limit": 10}, **how),
        lambda **how: till.read_by_tags(["till"], count=None, **how),
        lambda **how: events_of(till.query(PAID, **how)),
        lambda **how: events_of(till.query(PAID, 5, 10, **how)),
        lambda **how: events_of(till.read_events(EventFilter(stream_pattern="t*"), count=None, **how)),
    ]
    for read in reads:
        with pytest.raises(BeginningRemoved, match="allow_removed=True"):
            await read()
        assert sorted(event.position for event in await read(allow_removed=True)) == [*range(21, 31)]


async def test_a_backward_read_raises_only_if_it_continues_into_the_gap(till):
    assert len(await till.read("till", 24, 5, "backward")) == 5
    with pytest.raises(BeginningRemoved) as raised:
        await till.read("till", 24, 6, "backward")
    assert (raised.value.stream_id, raised.value.first_version) == ("till", 20)
    assert len(await till.read_all(26, 5, "backward")) == 5


async def test_the_first_events_the_latest_events_and_a_read_since_a_time_give_what_there_is(till):
    for found in (
        await till.read("till", count=50),
        await till.read("till", 0, 50),
        await till.read("till", 20),
        await till.read("till", None, 50, "backward"),
        await till.read("till", 29, 50, "backward"),
        await till.read("till", since=LONG_AGO),
        await till.read_range("till", LONG_AGO, "2999-01-01T00:00:00Z"),
        await till.read_by_tags(["till"], count=50),
        await till.read_by_tags(["till"], after=20),
        await till.read_by_event_types(["paid"], since=LONG_AGO),
        (await till.query(PAID, count=50)).events,
        (await till.read_all(None, 50, "backward"))[3:],
    ):
        assert sorted(event.position for event in found) == [*range(21, 31)]


async def test_a_selection_that_lacks_nothing_is_not_disturbed(store, till):
    await append(store, "shop", 2)
    for selection, count in (
        (EventFilter(stream_pattern="door"), 3),
        (EventFilter(types=("opened",)), 3),
        (EventFilter(tags=("shop",)), 2),
        (EventFilter(types=("paid",), stream_pattern="s*"), 2),
        (EventFilter(query=Query((QueryItem(tags=("door",)),))), 3),
    ):
        assert len((await till.read_events(selection, 1, None)).events) == count
        assert len(await stored(till.tail(selection, 1))) == count
    assert len(await stored(till.tail(EventFilter(), 1, "door"))) == 3
    assert await stored(till.tail(EventFilter(types=("refunded",)), 1, "till")) == []
    await till.delete("till")
    assert len(await till.read_all()) == 5
    await append(store, "till", 1)
    assert len(await till.read("till", 1)) == 1


async def test_a_page_reports_the_gap_until_it_is_accepted(store, till):
    page = await till.read_events(EventFilter(), 5, 2)
    assert page.removed_through == 20
    assert (await till.read_events(EventFilter(), 20)).removed_through == 0
    assert (await till.read_events(EventFilter(), 5, accept_removals=page.removals)).removed_through == 0
    await keep(store, "till", 9)
    assert (await till.read_events(EventFilter(), 5, accept_removals=page.removals)).removed_through == 21


async def test_version_at_does_not_take_a_removed_event_for_none(store):
    times = [f"2020-01-0{day}T00:00:00Z" for day in (1, 2, 3)]
    await store.streams.append("s", ANY_VERSION, [NewEvent("e", {}, occurred_at=each) for each in times])
    assert await store.streams.version_at("s", LONG_AGO) == -1
    await keep(store, "s", 1)
    assert await store.streams.version_at("s", times[2]) == 2
    with pytest.raises(BeginningRemoved):
        await store.streams.version_at("s", times[1])
    assert await store.streams.version_at("s", times[1], allow_removed=True) == -1


@pytest.mark.parametrize(
    ("selection", "stream_id"),
    [(EventFilter(types=("paid",)), None), (EventFilter(query=PAID), None), (EventFilter(), "till")],
    ids=["type", "query", "stream"],
)
async def test_a_tail_raises_from_inside_the_gap_but_not_from_the_beginning(till, selection, stream_id):
    with pytest.raises(BeginningRemoved, match="allow_removed=True") as raised:
        await stored(till.tail(selection, 19, stream_id))
    assert raised.value.facts["position"] == 20
    for tail in (
        till.tail(selection, 19, stream_id, allow_removed=True),
        till.tail(selection, 20, stream_id),
        till.tail(selection, 0, stream_id),
    ):
        assert await stored(tail) == [*range(21, 31)]


async def test_a_count_beyond_all_events_and_a_start_beyond_the_end_are_no_gap(till):
    assert len(await till.read("till", 0, 2**31 - 1)) == 10
    assert len(await till.read("till", 2**31, 2**31 - 1, "backward")) == 10
    assert await till.read("till", 30) == []


async def test_retention_that_removes_its_own_records_disturbs_no_reader(store):
    await append(store, "till", 3)
    await store.subscriptions.create("all", None, "late")
    for keep_versions in (2, 1):
        await store.streams.scavenge("till", keep_versions=keep_versions, require_snapshot=False, force=True)
    await keep(store, "$retention", 1)
    assert await store.streams.read_all(after=3) == []
    with pytest.raises(BeginningRemoved):
        await store.streams.read_events(EventFilter(system=True), 3, None)


async def test_a_counted_read_accepts_an_old_gap_on_a_later_page_but_no_new_one(store, monkeypatch):
    await append(store, "hall", 30, "entered")
    await append(store, "till", 30)
    await keep(store, "till", 10)
    read_events = store.streams.read_events
    between_pages = []

    async def in_small_pages(selection, after, count, *others, **options):
        page = await read_events(selection, after, min(count, 10), *others, **options)
        while between_pages:
            await keep(store, "hall", between_pages.pop())
        return page

    monkeypatch.setattr(store.streams, "read_events", in_small_pages)
    assert len(await store.streams.read_all(count=100)) == 40
    between_pages.append(25)
    assert len(await store.streams.read_all(count=100)) == 40
    between_pages.append(5)
    with pytest.raises(BeginningRemoved):
        await store.streams.read_all(count=100)


@pytest.mark.parametrize("seed", range(3))
async def test_a_continued_read_is_whole_or_raises_and_a_whole_stream_never_raises(store, seed):
    random = Random(seed)
    every: dict[int, tuple[str, str]] = {}
    for _ in range(25):
        stream_id, event_type = random.choice(["a-1", "a-2", "b-1"]), random.choice("xy")
        count = random.randint(1, 4)
        last = await append(store, stream_id, count, event_type)
        every |= dict.fromkeys(range(last - count + 1, last + 1), (stream_id, event_type))
        if (chance := random.random()) < 0.3:
            await keep(store, stream_id, random.randint(1, 6))
        elif chance < 0.4:
            await store.streams.delete(stream_id)
            every = {position: each for position, each in every.items() if each[0] != stream_id}
        after = random.randint(0, last)
        start, types = random.choice(["", "a", "a-2", "b"]), random.choice(["", "x", "y"])
        selection = EventFilter(tuple(types), stream_pattern=f"{start}*")
        wanted = [
            position
            for position, (name, kind) in every.items()
            if position > after and name.startswith(start) and kind.startswith(types)
        ]
        try:
            page = await store.streams.read_events(selection, after, None)
        except BeginningRemoved:
            page = await store.streams.read_events(selection, after, None, allow_removed=True)
            assert types or len(page.events) < len(wanted)
        else:
            assert [event.position for event in page.events] == wanted
