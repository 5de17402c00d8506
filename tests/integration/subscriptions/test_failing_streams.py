"""While some streams keep failing, the others make progress, the failing ones are retried, and the figures say so."""

from __future__ import annotations

import asyncio
import gc
import shutil
import sys
import tracemalloc
from collections import Counter, defaultdict
from contextlib import suppress

import pytest

import shoal.sync
from shoal import ANY_VERSION, NewEvent
from shoal.errors import EventParked, Timeout
from shoal.model.delivery import delivery, settlement, turns
from shoal.node.node import Dependencies
from shoal.store.subscriptions import parked
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from shoal.types import FailingEvent
from tests.support.fixtures.consumers import append, checkpoint, leases, positions
from tests.support.fixtures.nodes import image, opened, small

MINUTE_MS = 60_000


@pytest.fixture
def clock():
    return FakeClock()


@pytest.fixture
def store(clock):
    return MemoryStore("main", clock)


@pytest.fixture
def small_window(monkeypatch):
    monkeypatch.setattr(delivery, "AHEAD_ITEMS", 16)
    monkeypatch.setattr(settlement, "SETTLED_AHEAD", 4)
    monkeypatch.setattr(parked, "REPLAY_ROWS", 4)


class Worker:
    """Fails on the streams whose names begin with "bad", unless they are `mended`, and acknowledges the rest."""

    def __init__(self, store, clock, *, failure_ms=0, by_position=False):
        self.store = store
        self.clock = clock
        self.failure_ms = failure_ms
        self.by_position = by_position
        self.mended = set()
        self.done = defaultdict(list)
        self.failures = Counter()

    async def take(self, count=10):
        subscriptions = self.store.subscriptions
        failed = set()
        batch = await subscriptions.pull("sub", count)
        for event in (each for each in batch if each.stream_id not in failed):
            if event.stream_id.startswith("bad") and event.stream_id not in self.mended:
                failed.add(event.stream_id)
                self.failures[event.stream_id] += 1
                self.clock.advance(self.failure_ms)
                await subscriptions.nack("sub", [event.lease], reason="refused")
                continue
            self.done[event.stream_id].append(event.version)
            if self.by_position:
                await subscriptions.ack_through("sub", event.position)
            else:
                await subscriptions.ack_leases("sub", [event.lease])
        return batch

    async def rounds(self, times=1, count=10):
        """Take all that is due, and wait for the next retries."""
        for _ in range(times):
            while await self.take(count):
                pass
            self.clock.advance(30_000)


async def figures(store):
    """Return the lag and the parked events, after checking that the metrics, the list and the findings agree."""
    subscriptions = store.subscriptions
    stats = await subscriptions.stats("sub")
    await subscriptions.progress.count_lags()
    metrics = dict(subscriptions.progress.metrics())
    assert (metrics["subscription_lag:main:sub"], metrics["subscription_parked:main:sub"]) == (
        stats.lag,
        stats.parked,
    )
    assert len(await subscriptions.parked("sub", count=None)) == stats.parked
    assert ("subscription-parked" in await kinds_of_findings(store)) == bool(stats.parked)
    return stats.lag, stats.parked


async def kinds_of_findings(store):
    return {each.kind for each in await store.subscriptions.progress.findings(lambda *_: True)}


async def held_up_backlog(store, clock, events):
    """Let the first of a stream's events keep failing, and return the worker."""
    await store.subscriptions.create("all", None, "sub", max_in_flight=10)
    await append(store, *range(events), stream_id="bad")
    await (worker := Worker(store, clock)).rounds(3)
    return worker


def started(directory, clock):
    return opened(small(directory), dependencies=Dependencies(clock=clock))


# -- turns ---------------------------------------------------------------------------------------


async def periodic_run(store, handled, failing):
    """Run the guide's loop until it raises at an event, or has nothing to do."""
    with suppress(KeyError):
        async with store.subscriptions.subscribe("all", None, "sub") as consumer:
            while (await store.subscriptions.stats("sub")).lag:
                event = await anext(consumer)
                if event.stream_id in failing:
                    raise KeyError(event.stream_id)
                handled.append(event.stream_id)
                await consumer.ack(event)
                await consumer.flush()


async def test_a_periodic_consumer_that_dies_at_some_events_handles_all_others(store, clock):
    streams = [f"order-{number}" for number in range(20)]
    for stream_id in streams:
        await append(store, 1, stream_id=stream_id)
    handled = []
    for failing, starts in (({"order-2", "order-7", "order-9"}, 7), ({"order-2", "order-7"}, 3)):
        for _ in range(starts):
            await periodic_run(store, handled, failing)
            clock.advance(MINUTE_MS)
        assert sorted(handled) == sorted({*streams} - failing)


async def test_a_program_that_embeds_its_store_and_dies_at_a_retry_tries_another_at_each_start(
    tmp_path, clock
):
    handled = []
    for start in range(12):
        async with started(tmp_path, clock) as node:
            store = node.store("main")
            for stream_id in "" if start else "abc":
                await append(store, 1, stream_id=stream_id)
            await periodic_run(store, handled, "abc" if start < 9 else "ab")
    assert handled == ["c"]


@pytest.mark.parametrize("runs", [False, True], ids=["loop", "run"])
@pytest.mark.parametrize(("code", "first_after"), [("no address", "good"), (0, "bad")])
def test_an_exit_with_an_error_fails_the_event_and_a_normal_exit_does_not(tmp_path, runs, code, first_after):
    with shoal.sync.open("main", data_dir=tmp_path) as store:
        for stream_id in ("bad", "good"):
            store.streams.append(stream_id, ANY_VERSION, [NewEvent("e", {})])
        subscribed = store.subscriptions.subscribe("all", None, "sub", backoff_ms=[3_600_000])
        with pytest.raises(SystemExit), subscribed as consumer:
            consumer.run(lambda _: sys.exit(code)) if runs else sys.exit(next(consumer) and code)
        assert store.subscriptions.pull("sub")[0].stream_id == first_after


@pytest.mark.parametrize("options", [{}, {"ordered": False, "max_retries": 999}])
async def test_due_retries_and_a_backlog_take_turns(store, clock, monkeypatch, options):
    monkeypatch.setattr(turns, "PASSES", 20)
    await store.subscriptions.create("all", None, "sub", **options)
    for number in range(4):
        await append(store, 1, stream_id=f"bad-{number}")
    await (worker := Worker(store, clock)).rounds(3)
    worker.failure_ms = 20_000
    worker.mended = {"bad-3"}
    await append(store, *range(500), stream_id="good")
    for _ in range(100):
        await worker.take(1)
    assert worker.done["bad-3"] == [0]
    assert len(worker.done["good"]) >= 90


async def test_a_batch_has_few_retries_while_they_are_slow_and_many_once_they_are_quick(store, clock):
    await store.subscriptions.create("all", None, "sub")
    for number in range(50):
        await append(store, 1, stream_id=f"bad-{number}")
    worker = Worker(store, clock, failure_ms=5_000)
    while min(worker.failures.values(), default=0) < 2:
        await worker.take(100)
        clock.advance(1_000)
    assert len(await worker.take(100)) == 1
    worker.failure_ms = 0
    await worker.take(100)
    assert len(await worker.take(100)) > 10


async def test_a_lost_consumers_failure_goes_to_the_event_that_it_got_first(store, clock):
    await store.subscriptions.create("all", None, "sub")
    await append(store, 1, stream_id="bad")
    await Worker(store, clock).rounds(2)
    await append(store, 1, stream_id="crashes")
    await store.subscriptions.leave("sub", "default")
    for _ in range(2):
        batches = store.subscriptions.push("sub", "pushed")
        assert [positions(await anext(batches)) for _ in range(2)] == [[2], [1]]
        await batches.aclose()
    assert await store.subscriptions.failing("sub") == [
        FailingEvent(1, "bad", 0, 2, "refused"),
        FailingEvent(2, "crashes", 0, 2, "its consumer was lost"),
    ]


# -- many failing streams, and long ones ---------------------------------------------------------


@pytest.mark.usefixtures("small_window")
@pytest.mark.parametrize(
    "options", [{}, {"max_retries": 99}, {"ack_durability": "lazy"}, {"strategy": "by_stream"}]
)
async def test_more_streams_may_fail_than_the_window_holds(store, clock, options):
    await store.subscriptions.create("all", None, "sub", max_in_flight=10, **options)
    streams = [f"bad-{number}" for number in range(60)]
    for stream_id in streams:
        await append(store, 0, 1, stream_id=stream_id)
    await append(store, 0, stream_id="good")
    await (worker := Worker(store, clock)).rounds(4)
    assert worker.done == {"good": [0]}
    assert worker.failures == dict.fromkeys(streams, 4)
    assert await figures(store) == (120, 0)
    listed = await store.subscriptions.failing("sub", count=999)
    assert [(each.stream_id, each.attempts, each.reason) for each in listed] == [
        (each, 4, "refused") for each in streams
    ]
    worker.mended = {*streams}
    await worker.rounds(2)
    assert worker.done == {"good": [0]} | {each: [0, 1] for each in streams}


@pytest.mark.usefixtures("small_window")
async def test_failing_events_that_rest_are_listed_and_skipped_after_a_restart(tmp_path, clock):
    streams = [f"bad-{number}" for number in range(40)]
    async with started(tmp_path, clock) as node:
        await (store := node.store("main")).subscriptions.create("all", None, "sub", max_in_flight=10)
        for stream_id in streams:
            await append(store, 0, 1, stream_id=stream_id)
        await Worker(store, clock).rounds(2)
    async with started(tmp_path, clock) as node:
        subscriptions = (store := node.store("main")).subscriptions
        assert await subscriptions.skip_parked("sub", position=41) == 1
        await store.streams.delete("bad-0", force=True)
        listed = [each.stream_id for each in await subscriptions.failing("sub", count=999)]
        assert listed == [each for each in streams if each not in ("bad-0", "bad-20")]
        assert await subscriptions.skip_parked("sub") == 38
        worker = Worker(store, clock)
        worker.mended = {*streams}
        await worker.rounds()
        assert worker.done == {each: [1] for each in streams[1:]}


@pytest.mark.usefixtures("small_window")
async def test_one_pull_gets_past_a_held_up_backlog_before_it_gets_the_retry(store, clock):
    worker = await held_up_backlog(store, clock, 1)
    await append(store, *range(300), stream_id="bad")
    await append(store, 0, stream_id="good")
    assert [each.stream_id for each in await worker.take()] == ["good"]


@pytest.mark.usefixtures("small_window")
@pytest.mark.parametrize("by_position", [False, True])
async def test_a_held_up_backlog_is_lag_until_it_is_processed(store, clock, by_position):
    worker = await held_up_backlog(store, clock, 100)
    assert await checkpoint(store) > 50
    assert await figures(store) == (100, 0)
    assert await kinds_of_findings(store) == {"subscription-retrying"}
    with pytest.raises(Timeout, match="position 1 last failed with: refused"):
        await store.subscriptions.wait_for("sub", 100, 0)
    worker.mended = {"bad"}
    worker.by_position = by_position
    await worker.rounds()
    assert worker.done == {"bad": [*range(100)]}
    assert await figures(store) == (0, 0)


@pytest.mark.usefixtures("small_window")
async def test_a_backlog_that_the_checkpoint_has_passed_stalls_without_a_consumer(tmp_path, clock):
    async with started(tmp_path, clock) as node:
        await held_up_backlog(store := node.store("main"), clock, 100)
        assert await checkpoint(store) == 100
    async with started(tmp_path, clock) as node:
        clock.advance(6 * MINUTE_MS)
        store = node.store("main")
        assert await kinds_of_findings(store) == {"subscription-stalled"}
        await store.subscriptions.skip_parked("sub", position=1)
        clock.advance(6 * MINUTE_MS)
        assert await kinds_of_findings(store) == {"subscription-stalled"}


@pytest.mark.slow
@pytest.mark.usefixtures("small_window")
async def test_memory_does_not_grow_with_the_events_behind_failing_ones(store, clock):
    def held_bytes():
        gc.collect()
        own = tracemalloc.take_snapshot().filter_traces(
            [tracemalloc.Filter(True, "*/shoal/model/delivery/*")]
        )
        return sum(each.size for each in own.traces)

    await store.subscriptions.create("all", None, "sub", max_in_flight=10)
    worker = Worker(store, clock)
    sizes = []
    tracemalloc.start()
    try:
        for events in (3, 100):
            for number in range(30):
                await append(store, *range(events), stream_id=f"bad-{number}")
            await worker.rounds(3)
            sizes.append(held_bytes())
    finally:
        tracemalloc.stop()
    assert await figures(store) == (30 * 103, 0)
    assert sizes[1] < 2 * sizes[0]


# -- crashes of the node -------------------------------------------------------------------------


@pytest.mark.usefixtures("small_window")
@pytest.mark.parametrize("others", [0, 30], ids=["ahead of the checkpoint", "passed by the checkpoint"])
async def test_an_event_in_flight_at_each_crash_waits_for_its_backoff_and_is_never_parked(
    tmp_path, clock, others
):
    async with started(tmp_path / "0", clock) as node:
        await (store := node.store("main")).subscriptions.create(
            "all", None, "sub", backoff_ms=[1_000, 9_000]
        )
        await append(store, 0, 1, stream_id="bad")
        for _ in range(others):
            await append(store, 0, stream_id="good")
        await Worker(store, clock).rounds()
        assert positions(await store.subscriptions.pull("sub", 1)) == [1]
        image(tmp_path / "0", tmp_path / "1")
    for start, backoff_ms in enumerate([1_000, 9_000, 9_000, 9_000], 1):
        async with started(tmp_path / str(start), clock) as node:
            store = node.store("main")
            await append(store, 0, stream_id="good")
            clock.advance(backoff_ms - 1)
            await (worker := Worker(store, clock)).take()
            assert ([*worker.done], worker.failures) == (["good"], {})
            clock.advance(1)
            assert positions(await store.subscriptions.pull("sub", 1)) == [1]
            assert await figures(store) == (2, 0)
            image(tmp_path / str(start), tmp_path / str(start + 1))
        await asyncio.to_thread(shutil.rmtree, tmp_path / str(start))
    async with started(tmp_path / "5", clock) as node:
        subscriptions = node.store("main").subscriptions
        assert [(each.position, each.attempts) for each in await subscriptions.failing("sub")] == [(1, 5)]
        assert await subscriptions.skip_parked("sub", position=1) == 1
        assert positions(await subscriptions.pull("sub")) == [2]


@pytest.mark.usefixtures("small_window")
async def test_a_new_leader_accepts_the_ack_of_a_retry_that_the_checkpoint_has_passed(store, clock):
    await held_up_backlog(store, clock, 100)
    retry = await store.subscriptions.pull("sub", 1)
    store._context.leadership.term += 1
    store.subscriptions.lead(leading=True)
    assert await store.subscriptions.pull("sub") == []
    await store.subscriptions.ack_leases("sub", leases(retry))
    assert positions(await store.subscriptions.pull("sub", 1)) == [2]


# -- parked heads --------------------------------------------------------------------------------


async def park_heads(store, **streams):
    await store.subscriptions.create("all", None, "sub", max_in_flight=10)
    for stream_id, events in streams.items():
        await append(store, *range(events), stream_id=stream_id)
        await store.subscriptions.nack("sub", leases(await store.subscriptions.pull("sub", 1)), "park")
        assert await store.subscriptions.pull("sub") == []


@pytest.mark.usefixtures("small_window")
@pytest.mark.parametrize("events", [3, 5, 50])
@pytest.mark.parametrize(("verb", "first"), [("skip", 1), ("replay", 0)])
async def test_the_events_behind_a_parked_head_go_with_it(store, clock, events, verb, first):
    await park_heads(store, a=events, b=2)
    assert await figures(store) == (0, events + 2)
    assert await getattr(store.subscriptions, f"{verb}_parked")("sub", position=1) == 1
    assert await figures(store) == (events - first, 2)
    await append(store, 0, stream_id="a")
    await (worker := Worker(store, clock)).rounds()
    assert worker.done == {"a": [*range(first, events + 1)]}


@pytest.mark.usefixtures("small_window")
async def test_the_limit_of_a_replay_counts_heads(store, clock):
    await park_heads(store, a=9, b=3, c=3)
    assert await store.subscriptions.replay_parked("sub", 2) == 2
    await (worker := Worker(store, clock)).rounds()
    assert worker.done == {"a": [*range(9)], "b": [0, 1, 2]}
    assert await store.subscriptions.skip_parked("sub") == 3
    assert await figures(store) == (0, 0)


async def test_a_head_releases_nothing_behind_an_event_that_is_parked_for_its_own_reason(store, clock):
    await store.subscriptions.create("all", None, "sub")
    await append(store, *range(4))
    first, _, third, _ = leases(await store.subscriptions.pull("sub"))
    for lease in (third, first):
        await store.subscriptions.nack("sub", [lease], "park")
    assert await store.subscriptions.skip_parked("sub", position=4) == 1
    assert await figures(store) == (0, 3)
    assert await store.subscriptions.skip_parked("sub", position=1) == 1
    await (worker := Worker(store, clock)).rounds()
    assert worker.done == {"s": [1]}
    with pytest.raises(EventParked, match="position 3"):
        await store.subscriptions.wait_for("sub", 4, 0)


@pytest.mark.usefixtures("small_window")
@pytest.mark.parametrize("durability", ["durable", "lazy"])
async def test_a_backlog_behind_an_event_that_runs_out_of_retries_is_parked_too(store, clock, durability):
    worker = await held_up_backlog(store, clock, 100)
    await store.subscriptions.update("sub", max_retries=3, ack_durability=durability)
    await worker.rounds()
    assert await figures(store) == (0, 100)


# -- resets --------------------------------------------------------------------------------------


@pytest.mark.usefixtures("small_window")
@pytest.mark.parametrize("events", [5, 100], ids=["in the window", "in the table"])
@pytest.mark.parametrize("to", ["end", "beyond", "checkpoint", 0])
async def test_only_a_reset_forward_drops_a_held_up_backlog(store, clock, events, to):
    worker = await held_up_backlog(store, clock, events)
    await append(store, 0, 1, stream_id="bad")
    worker.mended = {"bad"}
    named = {"beyond": events + 1, "checkpoint": await checkpoint(store)}
    await store.subscriptions.reset("sub", named.get(to, to))
    first = {"end": events + 2, "beyond": events + 1}.get(to, 0)
    assert await figures(store) == (events + 2 - first, 0)
    await worker.rounds()
    assert worker.done["bad"] == [*range(first, events + 2)]


@pytest.mark.usefixtures("small_window")
async def test_a_waiting_consumer_gets_nothing_of_what_a_reset_is_dropping(store, clock):
    await held_up_backlog(store, clock, 100)
    await store.subscriptions.nack("sub", leases(await store.subscriptions.pull("sub", 1)))
    waiting = asyncio.create_task(store.subscriptions.pull("sub", 10, 10_000))
    await asyncio.sleep(0)
    await store.subscriptions.reset("sub", "end")
    await append(store, 0, stream_id="bad")
    assert positions(await waiting) == [101]


# -- acknowledgements by position ----------------------------------------------------------------


@pytest.mark.parametrize("is_repeat", [False, True])
async def test_an_ack_by_position_leaves_a_retry_that_was_sent_after_its_event(store, is_repeat):
    subscriptions = store.subscriptions
    await subscriptions.create("all", None, "sub", backoff_ms=[])
    for stream_id in "ab":
        await append(store, 0, stream_id=stream_id)
    batches = subscriptions.push("sub", "pushed")
    first, _ = await anext(batches)
    await subscriptions.nack("sub", [first.lease])
    if is_repeat:
        await subscriptions.ack_through("sub", 2)
    assert positions(await anext(batches)) == [1]
    assert await subscriptions.ack_through("sub", 2) == 0
    assert await subscriptions.ack_through("sub", 1) == 2
    await batches.aclose()


async def test_a_batch_ascends_so_that_its_last_position_covers_it(store, clock):
    await store.subscriptions.create("all", None, "sub")
    await append(store, 0, stream_id="bad")
    await Worker(store, clock).rounds(2)
    await append(store, 0, 1, stream_id="good")
    for expected in ([2, 3], [1]):
        assert positions(await store.subscriptions.pull("sub")) == expected
        await store.subscriptions.ack_through("sub", expected[-1])
    assert await checkpoint(store) == 3
