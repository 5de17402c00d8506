"""An event that is still due is either kept for its subscription, or recorded as lost."""

from __future__ import annotations

import pytest

from shoal.model.delivery import settlement
from shoal.model.delivery.losses import Loss
from shoal.store.reads import needed_events
from shoal.store.streams import losses
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.nodes import opened, small
from tests.support.fixtures.subscribed_node import leases, places
from tests.support.waiting import equal_to, eventually

HOLD_MS = 600_000


@pytest.fixture
def clock():
    return FakeClock()


@pytest.fixture
async def store(clock):
    made = MemoryStore("main", clock)
    await made.subscriptions.create("event_type", "p", "sub", retention_hold_max_ms=HOLD_MS)
    return made


async def append(store, streams):
    for stream_id in streams:
        await store.streams.append(stream_id, ANY_VERSION, [NewEvent("p", {})])


async def records(store):
    if not await store.streams.exists("$retention"):
        return []
    return [Loss.decode(each.data_raw) for each in await store.streams.read("$retention", count=None)]


async def scavenge(store, *, force=False):
    """Scavenge all but the last event of the stream `a`, and return how many events went."""
    return (await store.streams.scavenge("a", keep_versions=1, require_snapshot=False, force=force)).events


async def process_others(store, count):
    for _ in range(count):
        await append(store, "b")
        batch = await store.subscriptions.pull("sub", busy_streams=["a"])
        await store.subscriptions.ack_leases("sub", leases(batch))


# -- events that hold back retention -----------------------------------------------------------------


async def test_overtaken_events_are_kept_also_when_they_are_parked(store, monkeypatch):
    monkeypatch.setattr(settlement, "SETTLED_AHEAD", 2)
    await store.subscriptions.update("sub", ordered=False)
    await append(store, "aaa")
    held = leases(await store.subscriptions.pull("sub"))
    await process_others(store, 6)
    stats = await store.subscriptions.stats("sub")
    assert (stats.checkpoint > 3, stats.holds_after) == (True, 0)
    assert await scavenge(store) == 0
    await store.subscriptions.nack("sub", held[:1], "park")
    assert await scavenge(store) == 0


async def test_parked_events_are_kept_only_for_the_time_limit(store, clock):
    await store.subscriptions.update("sub", ordered=False)
    for streams in ("a", "aa"):
        await append(store, streams)
        await store.subscriptions.nack("sub", leases(await store.subscriptions.pull("sub")), "park")
        clock.advance(HOLD_MS * 0.6)
    await process_others(store, 1)
    assert await scavenge(store) == 1
    assert await records(store) == [Loss("sub", "a", 0, -1, parked=1, events=1)]


@pytest.mark.parametrize("new_leader", [False, True])
async def test_replayed_events_are_kept_until_they_are_processed(store, new_leader):
    await append(store, "aaa")
    await store.subscriptions.nack("sub", leases(await store.subscriptions.pull("sub")), "park")
    assert (await store.subscriptions.stats("sub")).holds_after == 0
    await store.subscriptions.replay_parked("sub")
    if new_leader:
        store.subscriptions.lead(leading=True)
    assert await scavenge(store) == 0
    held = leases(await store.subscriptions.pull("sub", 1))
    assert (await scavenge(store), (await store.subscriptions.stats("sub")).holds_after) == (0, 0)
    await store.subscriptions.ack_leases("sub", held)
    assert (await scavenge(store), await records(store)) == (1, [])


@pytest.mark.parametrize("overtaken", [False, True])
async def test_an_event_that_others_pass_is_kept_only_for_the_hold(store, clock, monkeypatch, overtaken):
    if overtaken:
        monkeypatch.setattr(settlement, "SETTLED_AHEAD", 2)
    await append(store, "aa")
    for removed in (0, 1):
        clock.advance(HOLD_MS * 0.6)
        await process_others(store, 6)
        assert await scavenge(store) == removed
    assert sum(each.events for each in await records(store)) == 1


async def test_a_subscription_that_works_through_an_old_backlog_keeps_it(store, clock):
    await append(store, "aaaa")
    for _ in range(2):
        clock.advance(HOLD_MS * 0.6)
        await append(store, "b")
        await store.subscriptions.ack_leases("sub", leases(await store.subscriptions.pull("sub", 1)))
    assert (await scavenge(store), await records(store)) == (2, [])


async def test_the_hold_ends_only_for_the_part_of_a_backlog_that_was_passed(store, clock):
    await append(store, "abaaa")
    clock.advance(HOLD_MS * 1.2)
    await append(store, "b")
    await store.subscriptions.ack_leases("sub", leases(await store.subscriptions.pull("sub", 2))[1:])
    assert await scavenge(store) == 1


async def test_a_replay_that_was_removed_by_force_holds_nothing(store):
    await append(store, "aa")
    first, second = leases(await store.subscriptions.pull("sub"))
    await store.subscriptions.nack("sub", [first], "park")
    await store.subscriptions.ack_leases("sub", [second])
    await store.subscriptions.replay_parked("sub")
    await store.subscriptions.pull("sub")
    await scavenge(store, force=True)
    assert (await store.subscriptions.stats("sub")).holds_after != 0


async def test_old_events_have_not_waited_for_a_subscription_that_was_just_reset(store, clock):
    await append(store, "aab")
    clock.advance(2 * HOLD_MS)
    await store.subscriptions.reset("sub", "beginning")
    await store.subscriptions.ack_leases("sub", leases(await store.subscriptions.pull("sub"))[-1:])
    assert await scavenge(store) == 0


# -- events that are removed in flight ---------------------------------------------------------------


@pytest.mark.parametrize("how", ["delete", "erase", "scavenge"])
@pytest.mark.parametrize("end", ["retry", "park", "leave", "timeout", "reset", "new leader", "ack", "skip"])
async def test_a_removed_event_is_lost_when_its_consumer_gives_it_back(store, clock, monkeypatch, how, end):
    monkeypatch.setattr(needed_events, "UNDECIDED_EVENTS", 1)
    subscriptions = store.subscriptions
    await append(store, "aaaa" if how == "scavenge" else "aaa")
    done, *held = leases(await subscriptions.pull("sub", 3))
    await (
        scavenge(store, force=True) if how == "scavenge" else store.streams.delete("a", hard=how == "erase")
    )
    await subscriptions.ack_leases("sub", [done])
    assert await records(store) == []
    match end:
        case "leave":
            await subscriptions.leave("sub", "default")
        case "timeout":
            clock.advance(30_000)
        case "reset":
            await subscriptions.reset("sub", "beginning")
        case "new leader":
            subscriptions.lead(leading=True)
        case "ack":
            await subscriptions.ack_leases("sub", held)
        case _:
            await subscriptions.nack("sub", held, end)
    expected = [] if end in ("ack", "skip") else [Loss("sub", "a", 1, 2, events=2, erased=how == "erase")]
    await eventually(lambda: records(store), equal_to(expected))
    clock.advance(60_000)
    assert places(await subscriptions.pull("sub")) == ([4] if how == "scavenge" else [])
    assert await records(store) == expected


async def test_an_event_that_is_deleted_between_its_lease_and_its_read_is_recorded(store, monkeypatch):
    context = store.subscriptions._context
    read = context.read_applied

    async def delete_first(query, *arguments):
        if query is context.queries.events_at:
            await store.streams.delete("a")
        return await read(query, *arguments)

    await append(store, "a")
    await store.subscriptions.nack("sub", leases(await store.subscriptions.pull("sub")), delay_ms=0)
    monkeypatch.setattr(context, "read_applied", delete_first)
    assert await store.subscriptions.pull("sub") == []
    await eventually(lambda: records(store), equal_to([Loss("sub", "a", 0, 0, events=1)]))


async def test_a_node_that_stops_records_the_removed_events_in_flight(tmp_path):
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        await store.subscriptions.create("event_type", "p", "sub")
        await append(store, "aa")
        await store.subscriptions.pull("sub")
        await store.streams.delete("a")
    async with opened(small(tmp_path)) as node:
        assert await records(node.store("main")) == [Loss("sub", "a", 0, 1, events=2)]


async def test_a_deleted_subscription_loses_nothing(store):
    await append(store, "a")
    await store.subscriptions.pull("sub")
    await store.streams.delete("a")
    await store.subscriptions.unsubscribe("sub")
    await store.streams.losses.recorded()
    assert await records(store) == []


async def test_an_event_that_is_parked_during_the_count_of_a_scavenge_is_recorded(store, monkeypatch):
    async def count_slowly(*arguments):
        await needed_events.count_needed(*arguments)
        await store.subscriptions.nack("sub", held, "park")

    await append(store, "aa")
    held = leases(await store.subscriptions.pull("sub", 1))
    monkeypatch.setattr(losses, "count_needed", count_slowly)
    await scavenge(store, force=True)
    assert await records(store) == [Loss("sub", "a", 0, -1, parked=1, events=1)]


async def test_a_delete_records_the_events_that_were_appended_and_committed_during_its_count(
    tmp_path, monkeypatch
):
    async def count_slowly(*arguments):
        await append(store, "a")
        await needed_events.count_needed(*arguments)
        await append(store, "a")
        await eventually(lambda: store.subscriptions._context.memory.base, equal_to(3))

    monkeypatch.setattr(losses, "count_needed", count_slowly)
    async with opened(small(tmp_path, commit_rows=1)) as node:
        store = node.store("main")
        await store.subscriptions.create("event_type", "p", "sub")
        await append(store, "a")
        await store.streams.delete("a", force=True)
        assert await records(store) == [Loss("sub", "a", 0, 2, events=3)]
