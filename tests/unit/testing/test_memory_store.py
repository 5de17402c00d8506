"""What is particular to `MemoryStore`: its clock, its event loops, and what it leaves behind.

tests/contract checks that it behaves like the other stores.
"""

from __future__ import annotations

import asyncio
import gc
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest

from shoal import ANY_VERSION, NO_STREAM, NewEvent
from shoal.errors import InvalidRequest, OtherHistory, WrongExpectedVersion
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from shoal.types import Condition, Query, QueryItem, StreamWrite

HOUR_MS = 3_600_000


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture
def store(clock: FakeClock) -> MemoryStore:
    return MemoryStore("main", clock)


async def append(store: MemoryStore, count: int = 1) -> None:
    await store.streams.append("a", ANY_VERSION, [NewEvent("noted", {}) for _ in range(count)])


async def versions(store: MemoryStore) -> list[int]:
    return [event.version for event in await store.streams.read("a", allow_removed=True)]


async def leased(store: MemoryStore, **options):
    """Create the subscription `work`, and return its one event, which the consumer `default` holds."""
    await append(store)
    await store.subscriptions.create("stream", "a", "work", start_from="beginning", **options)
    (event,) = await store.subscriptions.pull("work")
    return event


async def turns() -> None:
    for _ in range(20):
        await asyncio.sleep(0)


@pytest.mark.parametrize(
    "arguments", [{"direction": "backwards"}, {"count": -1}, {"start": -1}, {"consistency": "strong"}]
)
async def test_a_read_that_the_real_store_refuses_is_refused(store, arguments):
    await append(store)
    with pytest.raises(InvalidRequest):
        await store.streams.read("a", **arguments)


async def test_a_snapshot_that_was_saved_before_its_events_does_not_cover_them(store):
    await store.snapshots.save("a", 3, {})
    await append(store, 6)
    with pytest.raises(InvalidRequest):
        await store.streams.scavenge("a", keep_versions=5)


async def test_concurrent_writers_conflict(store):
    async def write():
        version = await store.streams.get_version("a")
        await store.streams.append("a", version, [NewEvent("noted", {})])

    first, second = await asyncio.gather(write(), write(), return_exceptions=True)
    assert first is None
    assert isinstance(second, WrongExpectedVersion)


async def test_a_changed_history_is_noticed(store):
    before = store.history
    store.history = "restored"
    await store.require_history("restored")
    with pytest.raises(OtherHistory):
        await store.require_history(before)


# -- the clock -----------------------------------------------------------------------------------


async def test_events_have_the_time_of_the_clock_even_if_it_is_long_ago():
    store = MemoryStore("main", FakeClock(1_600_000_000_000_000))
    await append(store)
    assert (await store.streams.read_event("a", 0)).epoch_us == 1_600_000_000_000_000


async def test_a_waiting_pull_gets_a_retry_exactly_when_the_clock_reaches_it(store, clock):
    event = await leased(store, backoff_ms=[HOUR_MS], consumer_timeout_ms=HOUR_MS)
    await store.subscriptions.nack("work", [event.lease])
    pull = asyncio.create_task(store.subscriptions.pull("work", wait_ms=5_000))
    clock.advance(HOUR_MS - 1)
    await turns()
    assert not pull.done()
    clock.advance(1)
    await turns()
    assert [each.attempt for each in pull.result()] == [2]


async def test_an_event_is_delivered_again_after_its_ack_timeout(store, clock):
    await leased(store, ack_timeout_ms=1_000, backoff_ms=[])
    assert await store.subscriptions.pull("work") == []
    clock.advance(HOUR_MS)
    assert [each.attempt for each in await store.subscriptions.pull("work", consumer="other")] == [2]


async def test_the_next_call_sees_what_a_timer_has_done(store, clock):
    event = await leased(store, ack_durability="lazy", checkpoint_interval_ms=1_000)
    await store.subscriptions.ack_leases("work", [event.lease])
    await turns()
    assert (await store.subscriptions.stats("work")).checkpoint == 0
    clock.advance(1_000)
    assert (await store.subscriptions.stats("work")).checkpoint == 1


async def test_advancing_the_clock_does_not_fail_a_queued_append(store, clock):
    await append(store)
    writes, condition = (
        [StreamWrite("b", NO_STREAM, [NewEvent("new", {})])],
        Condition(Query([QueryItem(["new"])])),
    )
    appending = asyncio.create_task(store.streams.append_many(writes, condition))
    await asyncio.sleep(0)
    clock.advance(HOUR_MS)
    await versions(store)
    assert (await appending).position == 2


async def test_retention_by_count_is_enforced_every_ten_seconds(store, clock):
    await store.retention.set("*", max_count=2)
    await append(store, 4)
    clock.advance(9_999)
    assert await versions(store) == [0, 1, 2, 3]
    clock.advance(1)
    assert await versions(store) == [2, 3]


async def test_retention_by_age_does_not_wait_for_a_day(store, clock):
    await store.retention.set("*", max_age_ms=HOUR_MS)
    await append(store, 2)
    clock.advance(HOUR_MS // 2)
    await append(store, 2)
    assert await versions(store) == [0, 1, 2, 3]
    clock.advance(HOUR_MS // 2 + 1)
    assert await versions(store) == [2, 3]


async def test_retention_keeps_what_a_subscription_still_needs(store, clock):
    await store.subscriptions.create("stream", "a", "work", start_from="beginning")
    await store.retention.set("*", max_count=1)
    await append(store, 3)
    clock.advance(HOUR_MS)
    assert await versions(store) == [0, 1, 2]


# -- event loops and threads ---------------------------------------------------------------------


async def wait_for_an_append(store: MemoryStore) -> None:
    waiting = asyncio.create_task(store.wait_for(store.head + 1, 5_000))
    pulling = asyncio.create_task(store.subscriptions.pull("work", wait_ms=5_000))
    await turns()
    await append(store)
    await waiting
    await store.subscriptions.ack_leases("work", [event.lease for event in await pulling])


def test_several_event_loops_and_threads_use_it_in_turn(store):
    asyncio.run(store.subscriptions.create("stream", "a", "work"))
    for _ in range(2):
        asyncio.run(wait_for_an_append(store))
        with ThreadPoolExecutor(1) as thread:
            thread.submit(asyncio.run, wait_for_an_append(store)).result()
    assert asyncio.run(store.subscriptions.stats("work")).checkpoint == store.head == 4


def test_leases_and_timers_outlive_an_event_loop(store, clock):
    event = asyncio.run(leased(store, backoff_ms=[1_000]))
    asyncio.run(store.subscriptions.nack("work", [event.lease]))
    assert asyncio.run(store.subscriptions.pull("work")) == []
    clock.advance(1_000)
    assert [each.attempt for each in asyncio.run(store.subscriptions.pull("work"))] == [2]


def test_an_event_loop_may_be_closed_while_acks_are_being_stored(store, clock):
    async def begin():
        event = await leased(store, ack_durability="lazy", checkpoint_interval_ms=1_000)
        await store.subscriptions.ack_leases("work", [event.lease])
        await turns()
        clock.advance(1_000)

    async def go_on():
        await store.subscriptions.update("work", ack_durability="durable")
        await asyncio.wait_for(wait_for_an_append(store), 5)

    loop = asyncio.new_event_loop()
    loop.run_until_complete(begin())
    loop.close()
    asyncio.run(go_on())
    assert asyncio.run(store.subscriptions.stats("work")).checkpoint == 2


def test_a_consumer_may_be_left_running_when_an_event_loop_ends(store):
    async def consume(name):
        handled = asyncio.Queue()

        async def work():
            async with store.subscriptions.subscribe(
                "stream", "a", "work", start_from="beginning"
            ) as consumer:
                await consumer.run(handled.put)

        tasks.append(asyncio.create_task(work()))
        await store.streams.append("a", ANY_VERSION, [NewEvent(name, {})])
        event = await asyncio.wait_for(handled.get(), 5)
        await turns()
        return event.event_type

    tasks = []
    assert [asyncio.run(consume(name)) for name in ("first", "second")] == ["first", "second"]


def test_it_leaves_no_task_thread_or_file_behind(clock, tmp_path, monkeypatch):
    async def use(store):
        await store.retention.set("*", max_count=1)
        await leased(store)
        clock.advance(HOUR_MS)
        async with store:
            await store.streams.append("b", NO_STREAM, [NewEvent("noted", {})])
        assert await versions(store) == [0]
        assert asyncio.all_tasks() == {asyncio.current_task()}
        assert set(threading.enumerate()) <= threads

    monkeypatch.chdir(tmp_path)
    threads, store = set(threading.enumerate()), MemoryStore("main", clock)
    asyncio.run(use(store))
    context = weakref.ref(store._context)
    del store
    gc.collect()
    assert context() is None
    assert list(tmp_path.iterdir()) == []
