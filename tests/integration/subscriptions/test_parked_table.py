"""An ordered subscription keeps its order, whatever happens while it asks the table of parked events."""

from __future__ import annotations

import asyncio

import pytest

from shoal.errors import Timeout
from shoal.store.subscriptions import parked as parked_module
from shoal.store.subscriptions.source import EventCursor
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.subscribed_node import leases, places


@pytest.fixture(params=["durable", "lazy"])
async def store(request):
    made = MemoryStore("main", FakeClock())
    await made.subscriptions.create("event_type", "p", "sub", ordered=True, ack_durability=request.param)
    return made


async def append(store, streams):
    for stream_id in streams:
        await store.streams.append(stream_id, ANY_VERSION, [NewEvent("p", {})])


async def park_next(store, count=1):
    await store.subscriptions.nack("sub", leases(await store.subscriptions.pull("sub", count)), "park")


async def stored(store):
    await store.subscriptions._dispatchers["sub"].writer.flush()


async def drained(store):
    found = []
    while True:
        await stored(store)
        if not (batch := await store.subscriptions.pull("sub", 100, 20)):
            await stored(store)
            return found
        found += places(batch)
        await store.subscriptions.ack_leases("sub", leases(batch))


def after_next(store, monkeypatch, query_name, act):
    """Run `act` when the next query of this name has its result, but has not returned it yet."""
    context = store.subscriptions._context
    read = context.read_applied

    async def slow(query, *arguments):
        found = await read(query, *arguments)
        if query is getattr(context.queries, query_name):
            monkeypatch.setattr(context, "read_applied", read)
            await act()
        return found

    monkeypatch.setattr(context, "read_applied", slow)


def questions(store, monkeypatch):
    """Return a list that gets the streams of each further question."""
    context = store.subscriptions._context
    read, asked = context.read_applied, []

    async def counting(query, *arguments):
        if query is context.queries.first_parked_of_streams:
            asked.append(set(arguments[1]))
        return await read(query, *arguments)

    monkeypatch.setattr(context, "read_applied", counting)
    return asked


async def test_other_streams_keep_the_fast_path_with_one_question_for_each(store, monkeypatch):
    await append(store, "a")
    await park_next(store)
    await stored(store)
    await append(store, "bcbcbc")
    asked = questions(store, monkeypatch)
    for _ in range(2):
        batch = await store.subscriptions.pull("sub", 3)
        await store.subscriptions.ack_leases("sub", leases(batch))
    assert [each - {"a"} for each in asked] == [{"b", "c"}]
    assert not store.subscriptions.progress.delivery_of("sub").window


async def test_a_small_pull_passes_a_long_blocked_stream_with_few_questions(store, monkeypatch):
    await store.streams.append("a", ANY_VERSION, [NewEvent("p", {})] * 500)
    await append(store, "b")
    await park_next(store)
    asked = questions(store, monkeypatch)
    assert places(await store.subscriptions.pull("sub", 1)) == [501]
    assert len(asked) < 10


async def test_a_new_event_does_not_pass_one_that_is_parked_during_the_question(store, monkeypatch):
    await append(store, "ba")
    await park_next(store)
    held = await store.subscriptions.pull("sub")
    await append(store, "ac")

    async def park():
        await store.subscriptions.nack("sub", leases(held), "park")
        await stored(store)

    after_next(store, monkeypatch, "first_parked_of_streams", park)
    assert await drained(store) == [4]
    assert places(await store.subscriptions.parked("sub")) == [1, 2, 3]


@pytest.mark.parametrize(("call", "expected"), [("replay_parked", [1, 2]), ("skip_parked", [])])
async def test_a_replay_or_skip_during_the_question_leaves_nothing_parked(store, monkeypatch, call, expected):
    await append(store, "a")
    await park_next(store)
    await stored(store)
    await append(store, "a")
    calls = []

    async def begin():
        calls.append(asyncio.create_task(getattr(store.subscriptions, call)("sub")))
        await asyncio.wait(calls, timeout=0.05)

    after_next(store, monkeypatch, "first_parked_of_streams", begin)
    assert await store.subscriptions.pull("sub") == []
    assert await calls[0] == 2
    assert await drained(store) == expected
    assert await store.subscriptions.parked("sub") == []
    assert (await store.subscriptions.stats("sub")).first_waiting is None


async def test_a_question_that_fails_is_asked_again(store, monkeypatch):
    await append(store, "aa")
    first, second = leases(await store.subscriptions.pull("sub"))
    await store.subscriptions.nack("sub", [second], "park")
    await store.subscriptions.replay_parked("sub")
    await store.subscriptions.nack("sub", [first], "park")
    await stored(store)

    async def time_out():
        raise Timeout("too slow")

    after_next(store, monkeypatch, "first_parked_of_streams", time_out)
    with pytest.raises(Timeout):
        await store.subscriptions.pull("sub")
    assert await drained(store) == []


async def test_an_event_that_is_deleted_during_the_question_is_not_delivered(store, monkeypatch):
    await append(store, "a")
    await park_next(store)
    await append(store, "bc")
    after_next(store, monkeypatch, "first_parked_of_streams", lambda: store.streams.delete("b", force=True))
    assert places(await store.subscriptions.pull("sub")) == [3]


async def test_a_replay_that_is_acknowledged_while_replays_are_read_is_not_delivered_again(
    store, monkeypatch
):
    await append(store, "ab")
    await park_next(store, 2)
    await store.subscriptions.replay_parked("sub", 1)
    held = await store.subscriptions.pull("sub")
    await store.subscriptions.replay_parked("sub")

    async def ack():
        await store.subscriptions.ack_leases("sub", leases(held))
        await stored(store)

    after_next(store, monkeypatch, "replaying", ack)
    assert await drained(store) == [2]


async def test_an_event_that_joins_a_replay_is_found_behind_the_pages_of_other_streams(store, monkeypatch):
    monkeypatch.setattr(parked_module, "REPLAY_ROWS", 2)
    await append(store, "abbbbbba")
    await park_next(store, 8)
    await store.subscriptions.replay_parked("sub")
    found = []
    for _ in range(4):
        await append(store, "a")
        batch = await store.subscriptions.pull("sub", 2)
        found += batch
        await store.subscriptions.ack_leases("sub", leases(batch))
    order = [*places(found), *await drained(store)]
    assert sorted(order) == list(range(1, 13))
    assert [each for each in order if not 1 < each < 8] == [1, 8, 9, 10, 11, 12]
    assert await store.subscriptions.parked("sub") == []
    assert (await store.subscriptions.stats("sub")).first_waiting is None


async def test_a_replay_that_is_requested_while_a_pull_reads_is_delivered_by_that_pull(store, monkeypatch):
    await append(store, "a")
    await park_next(store)
    peek = EventCursor.peek

    async def slow(cursor, count):
        monkeypatch.undo()
        await store.subscriptions.replay_parked("sub")
        return await peek(cursor, count)

    monkeypatch.setattr(EventCursor, "peek", slow)
    assert places(await store.subscriptions.pull("sub")) == [1]


@pytest.mark.parametrize("is_stored", [False, True])
async def test_each_new_event_is_parked_behind_the_first(store, is_stored):
    await append(store, "a")
    await park_next(store)
    if is_stored:
        await stored(store)
    for _ in range(2):
        await append(store, "a")
        assert await store.subscriptions.pull("sub") == []


async def test_a_stream_is_asked_about_again_if_an_event_before_its_parked_one_is_retried(store):
    await append(store, "aa")
    first, second = leases(await store.subscriptions.pull("sub"))
    await store.subscriptions.nack("sub", [second], "park")
    await store.subscriptions.nack("sub", [first], delay_ms=0)
    assert await drained(store) == [1]
    await append(store, "a")
    assert await drained(store) == []
