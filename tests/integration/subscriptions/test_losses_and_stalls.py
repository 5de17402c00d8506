"""A subscription neither loses events nor stalls without a record or a finding."""

from __future__ import annotations

import asyncio

import pytest

from shoal.base.futures import cancel_and_wait
from shoal.errors import DatabaseCorrupt, DiskFull, Timeout, WrongExpectedVersion
from shoal.model.delivery.losses import Loss
from shoal.model.delivery.stream_choice import StreamChoice
from shoal.model.machine.commands import Append
from shoal.store.reads import needed_events
from shoal.store.streams import losses
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.nodes import opened, small
from tests.support.fixtures.subscribed_node import leases
from tests.support.waiting import containing, equal_to, eventually

MINUTE_MS = 60_000


@pytest.fixture
def clock():
    return FakeClock()


@pytest.fixture
async def store(clock):
    made = MemoryStore("main", clock)
    await made.subscriptions.create("event_type", "p", "sub", ordered=False)
    return made


async def append(store, types="p", stream="s"):
    await store.streams.append(stream, ANY_VERSION, [NewEvent(each, {}) for each in types])


async def records(store):
    if not await store.streams.exists("$retention"):
        return []
    return [Loss.decode(each.data_raw) for each in await store.streams.read("$retention", count=None)]


async def lost(store, *, may_see=True):
    found = await store.subscriptions.progress.findings(lambda *_: may_see)
    return [each.data["count"] for each in found if each.kind == "subscription-lost-events"]


async def stalls(store, *, may_see=True):
    return [each.kind for each in await store.subscriptions.progress.findings(lambda *_: may_see)].count(
        "subscription-stalled"
    )


@pytest.mark.parametrize(("durability", "undecided"), [("lazy", 1_000), ("durable", 1)])
@pytest.mark.parametrize("how", ["soft", "hard", "scavenge"])
async def test_only_needed_events_count_as_lost(store, monkeypatch, how, durability, undecided):
    monkeypatch.setattr(needed_events, "UNDECIDED_EVENTS", undecided)
    subscriptions = store.subscriptions
    await append(store, "pppppxpx")
    parked, _in_flight, retried, acked, skipped = leases(await subscriptions.pull("sub", 5))
    await subscriptions.nack("sub", [parked], "park")
    if durability == "lazy":
        await subscriptions.update("sub", ack_durability=durability)
    await subscriptions.nack("sub", [retried])
    await subscriptions.ack_leases("sub", [acked])
    await subscriptions.nack("sub", [skipped], "skip")
    if how == "scavenge":
        await store.streams.scavenge("s", keep_versions=1, require_snapshot=False, force=True)
    else:
        await store.streams.delete("s", hard=how == "hard", force=True)
    assert await records(store) == [Loss("sub", "s", 2, 6, parked=1, events=3, erased=how == "hard")]
    assert await lost(store) == ([] if how == "hard" else [3])


async def test_retention_keeps_the_events_behind_a_parked_one(store):
    await store.subscriptions.update("sub", ordered=True)
    await append(store, "pppp")
    await store.subscriptions.nack("sub", leases(await store.subscriptions.pull("sub"))[:1], "park")
    await store.retention.set("s", max_count=1)
    await store.retention.enforce()
    assert await lost(store) == []
    assert (await store.subscriptions.stats("sub")).parked == 4


async def test_refused_repeated_and_concurrent_deletes_count_nothing_twice(store):
    await append(store)
    with pytest.raises(WrongExpectedVersion):
        await store.streams.delete("s", expected_version=7, force=True)
    assert await lost(store) == []
    await asyncio.gather(store.streams.delete("s", force=True), store.streams.delete("s", force=True))
    await store.streams.delete("s", force=True)
    assert await lost(store) == [1]


async def test_what_happens_during_the_count_is_considered(tmp_path, monkeypatch):
    async def count_slowly(*arguments):
        await needed_events.count_needed(*arguments)
        await store.subscriptions.nack("sub", leases(await store.subscriptions.pull("sub"))[:1], "park")
        await append(store)

    monkeypatch.setattr(losses, "count_needed", count_slowly)
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        await store.subscriptions.create("all", None, "sub", ordered=False)
        await append(store, "pp")
        await store.streams.delete("s", force=True)
        assert await records(store) == [Loss("sub", "s", 2, 2, parked=1, events=2)]


async def test_repeated_losses_share_a_record_and_one_finding_for_a_day(store, clock):
    for number in range(14):
        await append(store, "pp", f"s{number}")
        await store.streams.delete(f"s{number}", force=True)
    clock.advance(1_000)
    await eventually(lambda: store.head == 28 + 11)
    assert (await records(store))[10:] == [Loss("sub", "s10", 0, 1, 0, 8, ["s11", "s12", "s13"])]
    clock.advance((24 * 60 - 1) * MINUTE_MS)
    assert (await lost(store), await lost(store, may_see=False)) == ([28], [])
    clock.advance(2 * MINUTE_MS)
    assert await lost(store) == []


async def test_each_loss_of_an_output_has_its_own_record(store):
    await store.output_progress.restart("copy", StreamChoice(), 0)
    streams = [f"s{number}" for number in range(losses.SINGLE_RECORDS + 2)]
    for stream in streams:
        await append(store, "x", stream)
        await store.streams.delete(stream, force=True)
    assert [(each.stream_id, each.events) for each in await records(store)] == [(each, 1) for each in streams]


async def test_a_loss_outlasts_a_restart_but_not_its_subscription(tmp_path, monkeypatch):
    monkeypatch.setattr(losses, "SINGLE_RECORDS", 0)
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        for name in ("kept", "renewed"):
            await store.subscriptions.create("stream", "ß", name)
        await append(store, stream="ß")
        await store.streams.delete("ß", force=True)
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        await store.subscriptions.unsubscribe("renewed")
        await store.subscriptions.create("all", None, "renewed")
        assert await lost(store) == [1]


async def test_a_record_that_is_refused_does_not_fail_the_delete_and_is_written_later(
    store, clock, monkeypatch
):
    def refuse_appends(command, *rest):
        if isinstance(command, Append):
            raise DiskFull("no room")
        return submit(command, *rest)

    await append(store)
    submit = store._context.submit
    with monkeypatch.context() as patch:
        patch.setattr(store._context, "submit", refuse_appends)
        await store.streams.delete("s", force=True)
    clock.advance(1_000)
    await eventually(lambda: store.head, equal_to(2))
    assert await lost(store) == [1]


@pytest.mark.parametrize("error", [DatabaseCorrupt, Timeout])
async def test_events_that_cannot_be_read_are_deleted_and_estimated(store, monkeypatch, error):
    def fail(*_):
        raise error("unreadable")

    await store.subscriptions.create("event_type", "other", "unaffected")
    await append(store, "px")
    with monkeypatch.context() as patch:
        patch.setattr(store._context.queries, "stream_rows", fail)
        await store.streams.delete("s", force=True)
    assert await records(store) == [Loss("sub", "s", 0, 1, events=2, estimated=True)]


@pytest.fixture
async def connected(store):
    attending = asyncio.create_task(store.subscriptions.keep_alive("sub", "default", 600_000))
    await eventually(lambda: store.subscriptions._dispatchers, containing("sub"))
    yield attending
    await cancel_and_wait(attending)


@pytest.mark.parametrize("pulls", [False, True])
async def test_a_stall_begins_five_minutes_after_an_event_is_due_and_outlasts_the_consumer(
    store, clock, connected, pulls
):
    await append(store, "x")
    clock.advance(60 * MINUTE_MS)
    assert not await stalls(store)
    await append(store, "pp")
    if pulls:
        await store.subscriptions.pull("sub")
    for expected in (0, 0, 0, 0, 1):
        clock.advance(MINUTE_MS + 1)
        assert await stalls(store) == expected
    assert not await stalls(store, may_see=False)
    await cancel_and_wait(connected)
    assert await stalls(store)


@pytest.mark.parametrize("action", ["extend", "ack_leases", None])
async def test_a_poller_stalls_unless_it_acknowledges_or_extends(store, clock, action):
    await append(store, "p" * 20)
    for _ in range(16):
        taken = leases(await store.subscriptions.pull("sub", 1))
        if action:
            await getattr(store.subscriptions, action)("sub", taken)
        clock.advance(20_000)
    assert await stalls(store) == (action is None)


@pytest.mark.usefixtures("connected")
async def test_a_long_retry_delay_is_no_stall(store, clock):
    await store.subscriptions.update("sub", ordered=True)
    await append(store, "pp")
    await store.subscriptions.nack(
        "sub", leases(await store.subscriptions.pull("sub"))[:1], delay_ms=10 * MINUTE_MS
    )
    for _ in range(3):
        clock.advance(4 * MINUTE_MS)
        await store.subscriptions.pull("sub")
        assert not await stalls(store)


async def test_a_nightly_job_with_a_longer_pause_is_no_stall(store, clock):
    await store.subscriptions.update("sub", stall_after_ms=24 * 60 * MINUTE_MS)
    for _ in range(2):
        await append(store, "pp")
        clock.advance(23 * 60 * MINUTE_MS)
        assert not await stalls(store)
        taken = leases(await store.subscriptions.pull("sub", 1))
        assert not await stalls(store)
        await store.subscriptions.ack_leases("sub", taken)


async def test_a_consumer_that_only_comes_and_goes_is_stalled_until_it_acknowledges(store, clock):
    await append(store, "pp")
    for expected in (0, 0, 1, 1):
        await store.subscriptions.pull("sub")
        await store.subscriptions.leave("sub", "default")
        clock.advance(2 * MINUTE_MS)
        assert await stalls(store) == expected
    await store.subscriptions.ack_leases("sub", leases(await store.subscriptions.pull("sub", 1)))
    assert not await stalls(store)


@pytest.mark.slow
@pytest.mark.usefixtures("connected")
@pytest.mark.parametrize("workers", [1, 2])
async def test_a_stuck_handler_is_a_stall_with_or_without_an_idle_worker(store, clock, workers):
    began = asyncio.Event()

    async def hang(event):
        began.set()
        await asyncio.Event().wait()

    await append(store, "pp")
    async with store.subscriptions.subscribe("event_type", "p", "sub", pool_size=workers) as consumer:
        running = asyncio.create_task(consumer.run(hang, max_work_ms=0))
        await began.wait()
        for _ in range(3):
            clock.advance(2 * MINUTE_MS)
            await asyncio.sleep(0.15)  # An idle worker pulls in real time.
        found = await stalls(store)
        await cancel_and_wait(running)
    assert found
