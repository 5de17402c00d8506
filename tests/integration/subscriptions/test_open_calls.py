"""Tests pulls, pushes and acks on a real node whose subscription changes while they are in flight."""

from __future__ import annotations

import asyncio
import time
from contextlib import aclosing
from typing import Any

import pytest

from shoal.errors import AlreadyExists, DiskFull, LeaseExpired, NoLeader, NotFound, ShuttingDown, Timeout
from shoal.model.machine.commands import Settle
from shoal.node.node import Dependencies
from shoal.store.subscriptions import batches as batches_module
from shoal.store.subscriptions import dispatcher as dispatcher_module
from shoal.store.subscriptions import parked as parked_module
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION
from tests.support.fixtures.nodes import events, opened, small
from tests.support.fixtures.subscribed_node import LONG_MS, append, leases, places
from tests.support.waiting import equal_to, eventually


async def append_to(subscriptions: Any) -> None:
    """Appends an event to the store that `subscriptions` belongs to."""
    await subscriptions._streams.append("s", ANY_VERSION, events(1))


@pytest.fixture
def clock():
    return FakeClock()


@pytest.fixture
async def node(tmp_path, clock):
    async with opened(small(tmp_path), Dependencies(clock=clock)) as running:
        yield running


@pytest.fixture
def subscriptions(node):
    return node.store("main").subscriptions


# -- a consumer that leaves while its call is in flight ----------------------------------------------


async def test_leaving_ends_the_waiting_pull_but_not_a_later_one(node, subscriptions):
    await subscriptions.create("all", None, "sub")
    left = asyncio.create_task(subscriptions.pull("sub", 10, LONG_MS, "me"))
    await eventually(lambda: subscriptions._wakeups._count)
    await subscriptions.leave("sub", "me")
    back = asyncio.create_task(subscriptions.pull("sub", 10, LONG_MS, "me"))
    assert await left == []
    with pytest.raises(AlreadyExists):
        await subscriptions.pull("sub", 10, 0, "me")
    await append(node)
    assert places(await back) == [1]


async def test_leaving_ends_the_push_but_not_a_later_one(node, subscriptions):
    await subscriptions.create("all", None, "sub")
    async with aclosing(subscriptions.push("sub", "me")) as old:
        left = asyncio.create_task(anext(old, None))
        await eventually(lambda: subscriptions._wakeups._count)
        await subscriptions.leave("sub", "me")
        new = subscriptions.push("sub", "me")
        waiting = asyncio.create_task(anext(new))
        assert await left is None
    await append(node)
    async with asyncio.timeout(10), aclosing(new):
        assert places(await waiting) == [1]
        assert (await subscriptions.stats("sub")).consumers == ["me"]


async def test_events_leased_to_a_leaving_consumer_go_to_others(node, subscriptions, monkeypatch):
    """The consumer leaves while the events that were leased to it are still being read from SQLite."""
    await append(node)
    await subscriptions.create("all", None, "sub")
    await subscriptions.nack("sub", leases(await subscriptions.pull("sub")), delay_ms=0)
    proceed, read = asyncio.Event(), subscriptions._context.read_applied

    async def slow(*arguments: Any) -> Any:
        await proceed.wait()
        return await read(*arguments)

    monkeypatch.setattr(subscriptions._context, "read_applied", slow)
    reading = asyncio.create_task(subscriptions.pull("sub"))
    await eventually(lambda: subscriptions._dispatchers["sub"].delivery.in_flight)
    await subscriptions.leave("sub", "default")
    proceed.set()
    assert await reading == []
    assert places(await subscriptions.pull("sub", 10, 0, "other")) == [1]


# -- replays that are interrupted by a reset or a replay ---------------------------------------------


async def parked_events(node: Any, subscriptions: Any, count: int) -> None:
    """Appends events, and parks all of them."""
    await append(node, count)
    await subscriptions.create("all", None, "sub", max_in_flight=10_000, ordered=False)
    await subscriptions.nack("sub", leases(await subscriptions.pull("sub", count)), "park")


async def all_of(subscriptions: Any) -> list[int]:
    """Pulls and acks until no event is left, and returns the sorted positions."""
    found: list[int] = []
    while batch := await subscriptions.pull("sub", 100):
        found += places(batch)
        await subscriptions.ack_leases("sub", leases(batch))
    return sorted(found)


async def test_a_skip_takes_all_pages_of_parked_events(node, subscriptions, monkeypatch):
    monkeypatch.setattr(parked_module, "REPLAY_ROWS", 5)
    await parked_events(node, subscriptions, 12)
    assert await subscriptions.skip_parked("sub") == 12
    assert await subscriptions.parked("sub") == []
    assert (await subscriptions.stats("sub")).first_waiting is None


@pytest.mark.parametrize("decided", [False, True])
async def test_a_skip_that_timed_out_frees_its_stream_only_if_it_is_decided(
    node, subscriptions, monkeypatch, decided
):
    await append(node)
    await subscriptions.create("all", None, "sub", ordered=True)
    await subscriptions.nack("sub", leases(await subscriptions.pull("sub")), "park")
    proposed: list[Any] = []

    async def time_out(*arguments: Any) -> None:
        proposed.extend(arguments)
        raise Timeout("no answer", outcome="unknown")

    with monkeypatch.context() as patched:
        patched.setattr(subscriptions._context, "submit", time_out)
        with pytest.raises(Timeout):
            await subscriptions.skip_parked("sub")
    if decided:
        await subscriptions._context.submit(*proposed)
    await append(node)
    assert await all_of(subscriptions) == ([2] if decided else [])


@pytest.mark.parametrize(("to", "left"), [(20, 20), ("end", 0)])
async def test_a_reset_in_the_middle_of_a_replay_drops_it_only_if_it_goes_to_the_end(
    to, left, node, subscriptions, monkeypatch
):
    monkeypatch.setattr(parked_module, "REPLAY_ROWS", 5)
    await parked_events(node, subscriptions, 20)
    await subscriptions.replay_parked("sub")
    await subscriptions.pull("sub", 5)
    await subscriptions.reset("sub", to)
    assert await all_of(subscriptions) == list(range(1, left + 1))
    assert await subscriptions.parked("sub") == []
    assert (await subscriptions.stats("sub")).first_waiting is None


async def test_events_replayed_while_a_page_of_replays_is_read_are_delivered_too(
    node, subscriptions, monkeypatch
):
    monkeypatch.setattr(parked_module, "REPLAY_ROWS", 5)
    await parked_events(node, subscriptions, 20)
    await subscriptions.replay_parked("sub", 15)
    first = await subscriptions.pull("sub", 5)
    await subscriptions.nack("sub", leases(first), "park")
    read = subscriptions._context.read_applied

    async def slow(query: Any, *arguments: Any) -> Any:
        found = await read(query, *arguments)
        if query is subscriptions._context.queries.replaying:
            monkeypatch.setattr(subscriptions._context, "read_applied", read)
            await subscriptions.replay_parked("sub", 5)
        return found

    monkeypatch.setattr(subscriptions._context, "read_applied", slow)
    assert await all_of(subscriptions) == list(range(1, 16))


async def test_a_reset_while_a_pull_looks_for_replays_loses_no_event(node, subscriptions, monkeypatch):
    await append(node, 4)
    await subscriptions.create("all", None, "sub")
    read = subscriptions._context.read_applied

    async def slow(query: Any, *arguments: Any) -> Any:
        found = await read(query, *arguments)
        if query is subscriptions._context.queries.replaying:
            monkeypatch.setattr(subscriptions._context, "read_applied", read)
            await subscriptions.reset("sub", "beginning")
        return found

    monkeypatch.setattr(subscriptions._context, "read_applied", slow)
    assert await subscriptions.pull("sub", 2) == []
    assert await all_of(subscriptions) == [1, 2, 3, 4]


async def test_a_pull_that_is_cancelled_while_it_reads_replays_loses_none(node, subscriptions, monkeypatch):
    await parked_events(node, subscriptions, 3)
    await subscriptions.replay_parked("sub")
    asked = asyncio.Event()

    async def never_returns(*_: Any) -> None:
        asked.set()
        await asyncio.Event().wait()

    with monkeypatch.context() as patch:
        patch.setattr(subscriptions._context, "read_applied", never_returns)
        pulling = asyncio.create_task(subscriptions.pull("sub"))
        await asked.wait()
        pulling.cancel()
        with pytest.raises(asyncio.CancelledError):
            await pulling
    assert await all_of(subscriptions) == [1, 2, 3]


# -- redelivery --------------------------------------------------------------------------------------


async def test_redelivered_batches_are_limited_in_bytes(node, subscriptions, monkeypatch):
    monkeypatch.setattr(batches_module, "AHEAD_BYTES", 10_000)
    await append(node, 8, size=3_000)
    await subscriptions.create("all", None, "sub", ordered=True)
    while await subscriptions.pull("sub", 8):
        pass
    await append(node, 2, stream="s")
    await subscriptions.leave("sub", "default")
    found = []
    while batch := await subscriptions.pull("sub", 10):
        found.append(batch)
        assert sum(len(event.data_raw) for event in batch) <= 16_000
        await subscriptions.ack_leases("sub", leases(batch))
    stats = await subscriptions.stats("sub")
    # An event that was left out of a full batch does not count as delivered.
    assert (stats.delivered, stats.redeliveries) == (18, 8)
    assert [at for batch in found for at in places(batch)] == list(range(1, 11))
    assert (await subscriptions.get("sub")).checkpoint == 10


async def test_deleted_events_are_settled_even_if_the_redelivered_batch_is_cut(
    node, subscriptions, monkeypatch
):
    monkeypatch.setattr(batches_module, "AHEAD_BYTES", 10_000)
    await append(node, 2, stream="gone")
    await append(node, 8, size=6_000)
    await append(node, 2, stream="gone")
    await subscriptions.create("all", None, "sub", strategy="round_robin")
    while await subscriptions.pull("sub", 12):
        pass
    await node.store("main").streams.delete("gone")
    await subscriptions.leave("sub", "default")
    assert await all_of(subscriptions) == list(range(3, 11))
    assert (await subscriptions.get("sub")).checkpoint == 13  # the record of the loss


# -- a call that fails does not affect the others ----------------------------------------------------


async def test_a_cancelled_pull_does_not_stall_other_waiting_pulls(node, subscriptions, monkeypatch):
    """Two pulls share one read of new events. Cancelling the pull that started the read must not stall the other."""
    await subscriptions.create("all", None, "sub", strategy="round_robin")
    standing = asyncio.create_task(subscriptions.pull("sub", 10, LONG_MS, "standing"))
    await eventually(lambda: subscriptions._wakeups._count)
    dispatcher = subscriptions._dispatchers["sub"]
    read, reading = dispatcher._batches.cursor.peek, asyncio.Event()

    async def slow(count: int) -> Any:
        monkeypatch.setattr(dispatcher._batches.cursor, "peek", read)
        await read(count)
        reading.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(dispatcher._batches.cursor, "peek", slow)
    going = asyncio.create_task(subscriptions.pull("sub", 10, LONG_MS, "going"))
    await reading.wait()
    going.cancel()
    with pytest.raises(asyncio.CancelledError):
        await going
    await append(node)
    async with asyncio.timeout(LONG_MS / 2_000):
        assert places(await standing) == [1]


@pytest.mark.parametrize(
    ("meanwhile", "error", "comes"),
    [("reset", LeaseExpired, [2]), ("deleted and made again", NotFound, [1, 2])],
)
async def test_an_ack_by_event_settles_nothing_in_the_next_generation(
    node, subscriptions, monkeypatch, meanwhile, error, comes
):
    """An ack has no effect if the subscription is reset or recreated while the ack is looking up its events."""
    await append(node, 2)
    await subscriptions.create("all", None, "sub")
    await subscriptions.ack_leases("sub", leases(await subscriptions.pull("sub", 1)))
    await subscriptions.pull("sub")
    read = subscriptions._streams.read_event

    async def slow(*arguments: Any) -> Any:
        found = await read(*arguments)
        if meanwhile == "reset":
            await subscriptions.reset("sub", 1)
        else:
            await subscriptions.unsubscribe("sub")
            await subscriptions.create("all", None, "sub")
        return found

    monkeypatch.setattr(subscriptions._streams, "read_event", slow)
    with pytest.raises(error):
        await subscriptions.ack_events("sub", [("s", 0), ("s", 1)])
    assert subscriptions._dispatchers["sub"].delivery.in_flight == 0
    assert places(await subscriptions.pull("sub")) == comes


async def test_a_waiting_consumer_does_not_retry_in_a_busy_loop_while_the_disk_is_full(
    node, subscriptions, clock, monkeypatch
):
    await append(node)
    await subscriptions.create("all", None, "sub", ack_timeout_ms=1_000, backoff_ms=[])
    found = await subscriptions.pull("sub")
    submit, tries = subscriptions._context.submit, 0

    def refused(command: Any, *arguments: Any) -> Any:
        nonlocal tries
        if not isinstance(command, Settle):
            return submit(command, *arguments)
        tries += 1
        raise DiskFull("no room")

    monkeypatch.setattr(dispatcher_module, "PAUSE_S", 0.05)
    began = time.monotonic()
    with monkeypatch.context() as patch:
        patch.setattr(subscriptions._context, "submit", refused)
        clock.advance(1_000)
        # This pull notices that the lease has expired. Recording the failed delivery then raises DiskFull.
        found = await subscriptions.pull("sub")
        waiting = asyncio.create_task(subscriptions.pull("sub", 10, LONG_MS))
        dispatcher = subscriptions._dispatchers["sub"]
        await eventually(lambda: dispatcher._calls.waiting)
        dispatcher.writer.schedule()
        for _ in range(1_000):
            await asyncio.sleep(0)
        assert tries <= 3 + (time.monotonic() - began) / dispatcher_module.PAUSE_S
    await eventually(
        lambda: subscriptions._context.memory.subscriptions["sub"].attempts
    )  # retried automatically
    await subscriptions.ack_leases("sub", leases(found))
    await append(node)
    assert places(await waiting) == [2]


async def test_a_stream_deleted_while_the_first_consumer_joins_is_not_blocked(
    node, subscriptions, monkeypatch
):
    await append(node, 2)
    await subscriptions.create("all", None, "sub", ordered=True)
    await subscriptions.nack("sub", leases(await subscriptions.pull("sub", 1)), "park")
    await subscriptions.leave("sub", "default")
    subscriptions._drop_idle()
    assert not subscriptions._dispatchers
    read = subscriptions._context.read_applied

    async def slow(*arguments: Any) -> Any:
        found = await read(*arguments)
        monkeypatch.setattr(subscriptions._context, "read_applied", read)
        await node.store("main").streams.delete("s", force=True)
        await append(node)
        return found

    monkeypatch.setattr(subscriptions._context, "read_applied", slow)
    assert places(await subscriptions.pull("sub")) == [4]  # the record of the loss has a position too


async def test_a_reset_during_the_first_pull_unblocks_the_streams(node, subscriptions, monkeypatch):
    await append(node, 1)
    await subscriptions.create("all", None, "sub", ordered=True)
    await subscriptions.nack("sub", leases(await subscriptions.pull("sub")), "park")
    await subscriptions.leave("sub", "default")
    subscriptions._drop_idle()
    read = subscriptions._context.read_applied

    async def slow(*arguments: Any) -> Any:
        found = await read(*arguments)
        monkeypatch.setattr(subscriptions._context, "read_applied", read)
        await subscriptions.reset("sub", "beginning")
        return found

    monkeypatch.setattr(subscriptions._context, "read_applied", slow)
    assert places(await subscriptions.pull("sub", 10, LONG_MS)) == [1]


async def test_a_consumer_that_joins_while_the_store_closes_gets_an_error(node, subscriptions, monkeypatch):
    await subscriptions.create("all", None, "sub", ordered=True)
    read = subscriptions._context.read_applied

    async def slow(*arguments: Any) -> Any:
        found = await read(*arguments)
        await subscriptions.close()
        return found

    monkeypatch.setattr(subscriptions._context, "read_applied", slow)
    with pytest.raises(ShuttingDown):
        await subscriptions.pull("sub")
    assert not subscriptions._dispatchers


@pytest.mark.parametrize("made_again", [False, True])
async def test_waiting_calls_fail_when_the_store_is_dropped(node, subscriptions, made_again):
    await subscriptions.create("all", None, "pulled")
    await subscriptions.create("all", None, "pushed")
    pushed = subscriptions.push("pushed", "me")
    calls = (
        subscriptions.pull("pulled", 10, LONG_MS),
        anext(pushed),
        node.store("main").wait_for(1, LONG_MS),
    )
    waiting = [asyncio.ensure_future(call) for call in calls]
    await eventually(lambda: subscriptions._wakeups._count, equal_to(2))
    await node.drop_store("main")
    if made_again:
        await node.create_store("main")
    for call in (*waiting, subscriptions.pull("pulled"), subscriptions.list(), append_to(subscriptions)):
        with pytest.raises(NotFound) as caught:
            await call
        assert caught.value.facts == {"store": "main"}


async def test_closing_a_push_removes_its_consumer_at_once(node, subscriptions):
    await append(node)
    await subscriptions.create("all", None, "sub")
    async with aclosing(subscriptions.push("sub", "me")) as pushed:
        await anext(pushed)
    assert subscriptions._dispatchers["sub"].delivery.consumers.names == []


async def test_a_pull_that_began_in_an_earlier_term_delivers_nothing(node, subscriptions, monkeypatch):
    """Between the two terms, another leader may have delivered the events that the pull has read."""
    await node.store("main").streams.append("s", -2, events(1))
    await subscriptions.create("all", None, "sub", ordered=True)
    context = subscriptions._context
    read_applied = context.read_applied

    async def read_slowly(*arguments):
        found = await read_applied(*arguments)
        subscriptions.lead(leading=False)
        subscriptions.lead(leading=True)
        return found

    monkeypatch.setattr(context, "read_applied", read_slowly)
    with pytest.raises(NoLeader):
        await subscriptions.pull("sub")
    assert not subscriptions._dispatchers
    monkeypatch.setattr(context, "read_applied", read_applied)
    assert len(await subscriptions.pull("sub")) == 1
    subscriptions.lead(leading=True)
    assert not subscriptions._dispatchers, "leases from an earlier term are discarded"


# -- long retries ------------------------------------------------------------------------------------


async def test_retries_are_reported_a_minute_after_the_first_failure_until_they_end(
    node, subscriptions, clock
):
    async def reported(*, may_see: bool = True) -> list[Any]:
        return [(each.kind, each.data) for each in await subscriptions.progress.findings(lambda *_: may_see)]

    await subscriptions.create("all", None, "sub", backoff_ms=[], ordered=False)
    await append(node)
    for _ in range(2):
        assert await reported() == []
        await subscriptions.nack("sub", leases(await subscriptions.pull("sub")))
        clock.advance(30_000)
    await append(node)
    other, failing = leases([*await subscriptions.pull("sub"), *await subscriptions.pull("sub")])
    await subscriptions.ack_leases("sub", [other])
    assert await reported() == [
        (
            "subscription-retrying",
            {
                "count": 1,
                "position": 1,
                "stream_id": "s",
                "version": 0,
                "store": "main",
                "cause": "subscription-stalled main/sub",
            },
        )
    ]
    assert await reported(may_see=False) == []
    await subscriptions.ack_leases("sub", [failing])
    assert await reported() == []
