"""Tests that tailing a store yields the stored events and then the new ones, each once and in order."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

import pytest

from shoal.errors import StreamTombstoned
from shoal.types import ANY_VERSION, NO_STREAM, CaughtUp, EventFilter, NewEvent, Query, QueryItem

ALL = EventFilter()


async def append(store, *data: object, stream_id: str = "s", event_type: str = "e") -> None:
    await store.streams.append(
        stream_id, ANY_VERSION, [NewEvent(event_type, value, tags=[f"t-{value}"]) for value in data]
    )


async def take(tail, count: int) -> list[object]:
    """Returns the next `count` items of an event iterator. Each item is an event's data, or CaughtUp."""
    async with asyncio.timeout(10):
        items = [await anext(tail) for _ in range(count)]
    return [item if isinstance(item, CaughtUp) else item.data for item in items]


async def test_a_tail_yields_stored_events_and_then_new_ones(store):
    await append(store, 1, 2)
    async with aclosing(store.streams.tail(ALL, 0)) as tail:
        assert await take(tail, 3) == [1, 2, CaughtUp(2)]
        await append(store, 3)
        await append(store, 4, 5, stream_id="other")
        assert await take(tail, 3) == [3, 4, 5]


async def test_an_empty_store_is_caught_up_at_once(store):
    async with aclosing(store.streams.tail(ALL, 0)) as tail:
        assert await take(tail, 1) == [CaughtUp(0)]
        await append(store, 1)
        assert await take(tail, 1) == [1]


async def test_a_tail_starts_after_a_position(store):
    await append(store, 1, 2, 3)
    async with aclosing(store.streams.tail(ALL, 2)) as tail:
        assert await take(tail, 2) == [3, CaughtUp(3)]


async def test_a_tail_without_a_position_yields_only_new_events(store):
    await append(store, 1, 2)
    async with aclosing(store.streams.tail(ALL)) as tail:
        assert await take(tail, 1) == [CaughtUp(2)]
        await append(store, 3)
        assert await take(tail, 1) == [3]


@pytest.mark.parametrize(
    ("selection", "found"),
    [
        (EventFilter(types=("x",)), [2, 6]),
        (EventFilter(types=("x", "y")), [2, 3, 6]),
        (EventFilter(tags=("t-1", "t-5")), [1, 5]),
        (EventFilter(stream_pattern="a*"), [1, 2, 5]),
        (EventFilter(query=Query((QueryItem(("y",)), QueryItem((), ("t-6",))))), [3, 6]),
        (EventFilter(types=("x",), stream_pattern="b"), [6]),
    ],
)
async def test_the_filter_applies_before_and_after_catching_up(store, selection, found):
    await append(store, 1, stream_id="a1")
    await append(store, 2, stream_id="a2", event_type="x")
    await append(store, 3, stream_id="b", event_type="y")
    async with aclosing(store.streams.tail(selection, 0)) as tail:
        early = [value for value in found if value <= 3]
        assert await take(tail, len(early) + 1) == [*early, CaughtUp(3)]
        await append(store, 4, stream_id="b")
        await append(store, 5, stream_id="a3")
        await append(store, 6, stream_id="b", event_type="x")
        late = [value for value in found if value > 3]
        assert await take(tail, len(late)) == late


async def test_one_stream_only(store):
    await append(store, 1, stream_id="a/b")
    await append(store, 2, stream_id="c")
    async with aclosing(store.streams.tail(ALL, 0, stream_id="a/b")) as tail:
        first, caught_up = await take(tail, 2)
        assert first == 1
        assert isinstance(caught_up, CaughtUp)
        await append(store, 3, stream_id="c")
        await append(store, 4, stream_id="a/b")
        assert await take(tail, 1) == [4]


async def test_a_tail_waits_for_a_stream_that_does_not_exist_yet(store):
    async with aclosing(store.streams.tail(ALL, 0, stream_id="later")) as tail:
        assert await take(tail, 1) == [CaughtUp(0)]
        await append(store, 1, stream_id="later")
        assert await take(tail, 1) == [1]


async def test_catching_up_skips_deleted_events(store):
    await append(store, 1, stream_id="gone")
    await append(store, 2)
    await store.streams.delete("gone")
    async with aclosing(store.streams.tail(ALL, 0)) as tail:
        assert await take(tail, 2) == [2, CaughtUp(2)]


async def test_writes_during_catch_up_cause_no_gaps_or_duplicates(store):
    for n in range(20):
        await store.streams.append(f"early-{n % 3}", ANY_VERSION, [NewEvent("e", n)] * 10)

    async def write(writer: int) -> None:
        for _ in range(20):
            await store.streams.append(f"w-{writer}", ANY_VERSION, [NewEvent("e", writer)] * 2)

    writers = asyncio.gather(*(write(writer) for writer in range(5)))
    positions: list[int] = []
    caught_up = 0
    async with aclosing(store.streams.tail(ALL, 0)) as tail, asyncio.timeout(20):
        while len(positions) < 400:
            item = await anext(tail)
            if isinstance(item, CaughtUp):
                caught_up += 1
            else:
                positions.append(item.position)
        await writers
        await append(store, "last")
        while caught_up == 0:
            item = await anext(tail)
            caught_up += isinstance(item, CaughtUp)
    assert positions == list(range(1, 401))
    assert caught_up == 1


async def test_concurrent_tails_yield_the_same_events(store):
    tails = [store.streams.tail(ALL, 0) for _ in range(5)]
    for tail in tails:
        assert await take(tail, 1) == [CaughtUp(0)]
    await append(store, 1, 2, 3)
    for tail in tails:
        assert await take(tail, 3) == [1, 2, 3]
        await tail.aclose()


@pytest.mark.sampled
async def test_a_slow_reader_misses_nothing(store):
    async with aclosing(store.streams.tail(ALL, 0)) as tail:
        assert await take(tail, 1) == [CaughtUp(0)]
        for n in range(0, 5_000, 500):
            await store.streams.append("s", ANY_VERSION, [NewEvent("e", n + i) for i in range(500)])
        assert await take(tail, 5_000) == list(range(5_000))


async def test_a_closed_tail_does_not_block_appends(store):
    async with aclosing(store.streams.tail(ALL, 0)) as tail:
        await take(tail, 1)
    assert await store.streams.append("s", NO_STREAM, [NewEvent("e", 1)]) == 0


@pytest.mark.parametrize("deleted_before", [True, False])
async def test_a_tail_of_a_stream_ends_when_the_stream_is_tombstoned(store, deleted_before):
    await append(store, 1, stream_id="gone")
    if deleted_before:
        await store.streams.delete("gone", hard=True)
    async with aclosing(store.streams.tail(ALL, 0, stream_id="gone")) as tail, asyncio.timeout(10):
        if not deleted_before:
            assert await take(tail, 2) == [1, CaughtUp(1)]
            await store.streams.delete("gone")  # A soft delete must not end the live read.
            await append(store, 2, stream_id="gone")
            assert await take(tail, 1) == [2]
            await store.streams.delete("gone", hard=True)
        with pytest.raises(StreamTombstoned):
            await anext(tail)


@pytest.mark.parametrize("selection", [EventFilter(types=("kept",)), EventFilter(tags=("t-2", "t-4"))])
async def test_the_filter_also_applies_to_the_tail_of_one_stream(store, selection):
    await append(store, 1)
    await append(store, 2, event_type="kept")
    async with aclosing(store.streams.tail(selection, 0, stream_id="s")) as tail:
        assert await take(tail, 2) == [2, CaughtUp(2)]
        await append(store, 3)
        await append(store, 4, event_type="kept")
        assert await take(tail, 1) == [4]


async def test_an_entered_tail_gets_what_is_appended_before_its_first_read(store):
    await append(store, 1)
    async with store.streams.tail(ALL) as tail:
        await append(store, 2)
        assert await take(tail, 1) == [2]
    assert [item async for item in tail] == []
