"""Tests for subscriptions on a real node, including restarts, live delivery and resource use.

Only a decided acknowledgement counts as settled, and a confirmed acknowledgement survives a power cut.
"""

from __future__ import annotations

import asyncio
import gc
import tracemalloc
from decimal import Decimal
from typing import Any

import pytest

from shoal.errors import LeaseExpired, NotFound, ShuttingDown
from shoal.node.node import Dependencies
from shoal.store.subscriptions import source as source_module
from shoal.testing.clock import FakeClock
from tests.support.fixtures.nodes import image, opened, small
from tests.support.fixtures.subscribed_node import LONG_MS, append, leases, places
from tests.support.waiting import equal_to, eventually


def rows_of(connection: Any, table: str) -> int:
    return connection.execute(f"SELECT count(*) FROM {table}").fetchone()[0]


@pytest.fixture
async def node(tmp_path):
    async with opened(small(tmp_path)) as running:
        yield running


@pytest.fixture
def subscriptions(node):
    return node.store("main").subscriptions


# -- restarts ----------------------------------------------------------------------------------------


async def test_a_confirmed_ack_survives_a_power_cut_and_other_events_are_redelivered(tmp_path):
    async with opened(small(tmp_path / "a")) as node:
        await append(node, 4)
        subscriptions = node.store("main").subscriptions
        await subscriptions.create("all", None, "sub")
        found = await subscriptions.pull("sub")
        assert await subscriptions.ack_leases("sub", leases(found)[:1] + leases(found)[2:3]) == 1
        cut = image(tmp_path / "a", tmp_path / "b")
    async with opened(small(cut)) as node:
        subscriptions = node.store("main").subscriptions
        assert places(await subscriptions.pull("sub")) == [2, 4]


async def test_an_ack_from_before_a_restart_settles_unless_the_event_is_leased_again(tmp_path):
    async with opened(small(tmp_path)) as node:
        await append(node, 4)
        subscriptions = node.store("main").subscriptions
        await subscriptions.create("all", None, "sub")
        before = await subscriptions.pull("sub")
    async with opened(small(tmp_path)) as node:
        subscriptions = node.store("main").subscriptions
        await subscriptions.ack_leases("sub", [before[1].lease])
        again = await subscriptions.pull("sub")
        assert places(again) == [1, 3, 4]
        with pytest.raises(LeaseExpired):
            await subscriptions.ack_leases("sub", [before[0].lease])
        assert await subscriptions.ack_leases("sub", leases(again)) == 4


@pytest.mark.slow
async def test_an_event_that_always_crashes_the_node_is_parked_and_its_neighbours_are_not(tmp_path):
    directory = tmp_path / "0"
    poison, retries = 2, 3
    async with opened(small(directory)) as node:
        await append(node, 3)
        await node.store("main").subscriptions.create("all", None, "sub", max_retries=retries, ordered=False)
    for run_number in range(1, 20):
        async with opened(small(directory)) as node:
            subscriptions = node.store("main").subscriptions
            while found := await subscriptions.pull("sub", 10):
                if poison in places(found):
                    break
                await subscriptions.ack_leases("sub", leases(found))
            else:
                break
            directory = image(directory, tmp_path / str(run_number))  # the node crashes before the ack
    async with opened(small(directory)) as node:
        subscriptions = node.store("main").subscriptions
        (parked,) = await subscriptions.parked("sub")
        assert parked.position == poison
        assert parked.attempts == retries + 1
        assert (await subscriptions.get("sub")).checkpoint == 3


async def test_a_lazy_ack_returns_at_once_and_is_stored_after_the_interval_or_on_close(tmp_path):
    async with opened(small(tmp_path)) as node:
        await append(node, 3)
        subscriptions = node.store("main").subscriptions
        await subscriptions.create(
            "all", None, "sub", ack_durability="lazy", checkpoint_interval_ms=3_600_000
        )
        found = await subscriptions.pull("sub")
        written = node.stats()["journal_bytes_total"]
        for event in found:
            await subscriptions.ack_leases("sub", [event.lease])
        assert node.stats()["journal_bytes_total"] == written
        assert (await subscriptions.get("sub")).checkpoint == 0
    async with opened(small(tmp_path)) as node:
        subscriptions = node.store("main").subscriptions
        assert (await subscriptions.get("sub")).checkpoint == 3
        await subscriptions.update("sub", checkpoint_interval_ms=10)
        await append(node, 1)
        await subscriptions.ack_leases("sub", leases(await subscriptions.pull("sub")))
        await eventually(
            lambda: node.sequencer.decider.stores["main"].subscriptions["sub"].checkpoint, equal_to(4)
        )


async def test_concurrent_acks_share_a_log_entry(node, subscriptions):
    await append(node, 50)
    await subscriptions.create("all", None, "sub")
    found = await subscriptions.pull("sub")
    before = node.stats()["entries_total"]
    checkpoints = await asyncio.gather(*(subscriptions.ack_leases("sub", [event.lease]) for event in found))
    assert set(checkpoints) == {50}
    assert node.stats()["entries_total"] - before <= 2


# -- live --------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_switching_between_catch_up_and_live_delivery_causes_no_gap_or_duplicate(node, subscriptions):
    """Appends continue while the consumer catches up, falls behind the live events, and catches up again."""
    await append(node, 500, kind="a")
    total = 3_000

    async def produce() -> None:
        for _ in range((total - 500) // 50):
            await append(node, 25, kind="a")
            await append(node, 25, kind="b", stream="t")

    producing = asyncio.create_task(produce())
    seen: list[int] = []
    async with subscriptions.subscribe("event_type", "a", "sub") as consumer, asyncio.timeout(30):
        async for event in consumer:
            seen.append(event.position)
            await consumer.ack(event)
            if len(seen) == 500 + (total - 500) // 2:
                break
    await producing
    page = await node.store("main").streams.read_by_event_types(["a"], 10_000)
    assert seen == places(page)


async def test_events_that_overflow_the_live_buffer_are_read_from_the_store(node, subscriptions, monkeypatch):
    monkeypatch.setattr(source_module, "RECEIVED_ROWS", 5)
    await subscriptions.create("all", None, "sub")
    waiting = asyncio.create_task(subscriptions.pull("sub", 100, LONG_MS))
    await eventually(lambda: subscriptions._wakeups._count)
    await append(node, 40)
    found = await waiting
    found += await subscriptions.pull("sub", 100)
    assert places(found) == list(range(1, 41))


async def test_an_event_deleted_while_it_waits_is_not_delivered(node, subscriptions):
    await append(node, 3, stream="gone")
    await append(node, 3, stream="kept")
    await subscriptions.create("all", None, "sub", backoff_ms=[])
    first = await subscriptions.pull("sub", 1)
    await node.store("main").streams.delete("gone", force=True)
    await subscriptions.nack("sub", leases(first))
    found = await subscriptions.pull("sub")
    assert {event.stream_id for event in found} == {"kept"}
    assert await subscriptions.ack_leases("sub", leases(found)) == 8  # two records of the loss


async def test_a_rare_type_is_found_without_reading_other_events(node, subscriptions):
    await append(node, 3_000, kind="common")
    await append(node, 1, kind="rare")
    await node.store("main").streams.read_all(count=1)
    row_counts: list[int] = []
    read = source_module.matching_rows

    def counted(*arguments: Any) -> Any:
        rows, reached = read(*arguments)
        row_counts.append(len(rows))
        return rows, reached

    source_module.matching_rows = counted
    try:
        await subscriptions.create("event_type", "rare", "sub")
        assert places(await subscriptions.pull("sub")) == [3_001]
    finally:
        source_module.matching_rows = read
    assert sum(row_counts) <= 1


# -- ends --------------------------------------------------------------------------------------------


async def test_a_waiting_pull_fails_when_the_subscription_is_deleted_or_the_store_closes(tmp_path):
    async with opened(small(tmp_path)) as node:
        subscriptions = node.store("main").subscriptions
        await subscriptions.create("all", None, "one")
        await subscriptions.create("all", None, "two")
        waiting = [asyncio.create_task(subscriptions.pull(name, 1, LONG_MS)) for name in ("one", "two")]
        await eventually(lambda: len(subscriptions._dispatchers), equal_to(2))
        await subscriptions.unsubscribe("one")
        with pytest.raises(NotFound):
            await waiting[0]
    with pytest.raises(ShuttingDown):
        await waiting[1]
    with pytest.raises(ShuttingDown):
        await subscriptions.pull("two")


async def test_a_reset_redelivers_events_to_a_waiting_consumer(node, subscriptions):
    await append(node, 2)
    await subscriptions.create("all", None, "sub")
    found = await subscriptions.pull("sub")
    await subscriptions.ack_leases("sub", leases(found))
    waiting = asyncio.create_task(subscriptions.pull("sub", 10, LONG_MS))
    await eventually(lambda: subscriptions._wakeups._count)
    await subscriptions.reset("sub", "beginning")
    again = await waiting
    assert places(again) == [1, 2]
    with pytest.raises(LeaseExpired):
        await subscriptions.ack_leases("sub", leases(found))
    assert await subscriptions.ack_leases("sub", leases(again)) == 2


async def test_a_pull_that_is_cancelled_holds_no_event(node, subscriptions, monkeypatch):
    """One pull is cancelled while it waits for events, and another while it reads the event that it has leased."""
    await subscriptions.create("all", None, "sub", strategy="round_robin")
    waiting = asyncio.create_task(subscriptions.pull("sub", 10, LONG_MS))
    await eventually(lambda: subscriptions._wakeups._count)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    assert not subscriptions._wakeups._count
    await append(node, 1)
    await subscriptions.nack("sub", leases(await subscriptions.pull("sub")), delay_ms=0)
    with monkeypatch.context() as patch:
        patch.setattr(subscriptions._context, "read_applied", lambda *_: asyncio.Event().wait())
        reading = asyncio.create_task(subscriptions.pull("sub"))
        await eventually(lambda: subscriptions._dispatchers["sub"].delivery.in_flight)
        reading.cancel()
        with pytest.raises(asyncio.CancelledError):
            await reading
    assert places(await subscriptions.pull("sub", 10, 0, "other")) == [1]


# -- leaks -------------------------------------------------------------------------------------------


async def create_and_delete(subscriptions, numbers: range) -> None:
    """For each number, creates a subscription, consumes two events from it, and deletes it. Runs 50 at a time."""

    async def cycle(number: int) -> None:
        name = f"sub-{number}"
        await subscriptions.create("event_type", "e", name)
        found = await subscriptions.pull(name, 2)
        await subscriptions.nack(name, leases(found)[:1], "park")
        await subscriptions.ack_leases(name, leases(found)[1:])
        await subscriptions.unsubscribe(name)

    for start in numbers[::50]:
        await asyncio.gather(*(cycle(number) for number in range(start, start + 50)))


@pytest.mark.slow
async def test_deleted_subscriptions_leave_no_state_behind(node, subscriptions):
    await append(node, 5)
    await create_and_delete(subscriptions, range(50))
    tasks = len(asyncio.all_tasks())
    await create_and_delete(subscriptions, range(1_000, 1_100))
    assert len(asyncio.all_tasks()) == tasks
    assert not subscriptions._dispatchers
    assert not subscriptions.progress._counts
    assert not subscriptions._wakeups._count
    assert not subscriptions._context.memory.subscriptions
    for table in ("subscription", "parked"):
        assert await subscriptions._context.read_applied(rows_of, table) == 0


@pytest.mark.slow
async def test_thousands_of_subscriptions_leave_no_memory_behind(node, subscriptions):
    async def held_after(numbers: range) -> int:
        await create_and_delete(subscriptions, numbers)
        gc.collect()
        return tracemalloc.get_traced_memory()[0]

    await append(node, 5)
    # The first cycles fill bounded buffers. They are traced too, or what replaces them would count as growth.
    tracemalloc.start()
    try:
        before = await held_after(range(300))
        grown = await held_after(range(1_000, 5_000)) - before
    finally:
        tracemalloc.stop()
    assert grown < 200_000, f"{grown} bytes more after 4,000 cycles"


@pytest.mark.slow
async def test_idle_subscriptions_release_their_dispatchers(tmp_path):
    clock = FakeClock()
    async with opened(small(tmp_path), Dependencies(clock=clock)) as node:
        subscriptions = node.store("main").subscriptions
        await append(node, 1)
        for number in range(100):
            await subscriptions.create("all", None, f"sub-{number}")
            (event,) = await subscriptions.pull(f"sub-{number}")
            await subscriptions.ack_leases(f"sub-{number}", [event.lease])
            clock.advance(31_000)
            for dispatcher in subscriptions._dispatchers.values():
                dispatcher._tick()
        assert len(subscriptions._dispatchers) <= 40
        stats = await subscriptions.stats("sub-0")
        assert (stats.delivered, stats.lag, stats.consumers) == (1, 0, [])


async def test_a_selector_of_level_1_stays_the_same_subscription(tmp_path):
    """Feature level 1 rounded the numbers in a selector. Repeating the create call must still be idempotent."""
    selector = {"n": Decimal("0.1234567890123456789")}
    async with opened(small(tmp_path)) as node:
        subscriptions = node.store("main").subscriptions
        made = await subscriptions.create("event_payload", {"n": 0.12345678901234568}, "sub")
        assert await subscriptions.create("event_payload", selector, "sub") == made
        assert (await subscriptions.create("event_payload", selector, "new")).selector == selector
