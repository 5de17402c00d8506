"""A removal respects the subscriptions as they are when it is stored, or records the loss.

Each test starts a removal, and changes a subscription after every possible number of turns of the event loop.
"""

from __future__ import annotations

import asyncio
from itertools import count

import pytest

from shoal.errors import DiskFull, Unavailable
from shoal.model.delivery.losses import Loss
from shoal.model.delivery.stream_choice import StreamChoice
from shoal.store.pipeline.redefinitions import Redefinitions
from shoal.types import ANY_VERSION
from tests.support.fixtures.nodes import events, inline_dependencies, opened, small

LAST_ONLY = {"keep_versions": 1, "require_snapshot": False}


@pytest.fixture(autouse=True)
def blocking_is_fine(nothing_blocks_the_loop):
    """Allows blocking calls, because these nodes run in one thread, so that every run takes the same turns."""
    nothing_blocks_the_loop.deactivate()
    yield
    nothing_blocks_the_loop.activate()


async def enforce(store, name):
    await store.retention.set(name, max_count=1)
    await store.retention.enforce()
    await store.retention.remove(name)


REMOVALS = {
    "scavenge": lambda store, name: store.streams.scavenge(name, **LAST_ONLY),
    "batch": lambda store, name: store.streams.scavenge_matching(f"{name}*", **LAST_ONLY),
    "policy": enforce,
    "forced": lambda store, name: store.streams.scavenge(name, force=True, **LAST_ONLY),
    "delete": lambda store, name: store.streams.delete(name, force=True),
}


async def new(subscriptions, name):
    return lambda: subscriptions.create("stream", name, name)


async def selector(subscriptions, name):
    await subscriptions.create("stream", "other", name)
    return lambda: subscriptions.update(name, selector=name)


async def reset(subscriptions, name):
    await subscriptions.create("stream", name, name, start_from="end")
    return lambda: subscriptions.reset(name, "beginning")


async def readable(store, name):
    return len(await store.streams.read(name, allow_removed=True)) if await store.streams.exists(name) else 0


async def recorded(store, name):
    records = await store.streams.read("$retention") if await store.streams.exists("$retention") else []
    losses = (Loss.decode(each.data_raw) for each in records)
    return sum(each.events for each in losses if each.subscription == name)


async def turns(number):
    for _ in range(number):
        await asyncio.sleep(0)


@pytest.mark.sampled
@pytest.mark.parametrize("prepare", [new, reset, selector])
@pytest.mark.parametrize("removal", REMOVALS)
async def test_an_event_that_was_due_after_the_change_stays_or_is_recorded(tmp_path, removal, prepare):
    async with opened(small(tmp_path), inline_dependencies()) as node:
        store = node.store("main")
        store.retention.stop_timer()
        for delay in count():
            name = f"order-{delay:03}"
            await store.streams.append(name, ANY_VERSION, events(5))
            change = await prepare(store.subscriptions, name)
            removing = asyncio.create_task(REMOVALS[removal](store, name))
            await turns(delay)
            if removing.done():
                break
            await change()
            due = (await store.subscriptions.stats(name)).lag
            await removing
            assert await readable(store, name) + await recorded(store, name) >= due, delay
            await store.subscriptions.unsubscribe(name)
        await removing
        assert await readable(store, name) <= 1


@pytest.mark.slow
async def test_a_forced_removal_that_begins_again_records_no_loss_twice(tmp_path):
    async with opened(small(tmp_path), inline_dependencies()) as node:
        store = node.store("main")
        for delay in range(40):
            name = f"order-{delay}"
            await store.streams.append(name, ANY_VERSION, events(5))
            await store.subscriptions.create("stream", name, name)
            removing = asyncio.create_task(REMOVALS["forced"](store, name))
            await turns(delay)
            await store.subscriptions.create("stream", name, f"{name}-too")
            await removing
            assert await recorded(store, name) == 4, delay


async def churn(store, stream_id):
    for number in count():
        await store.subscriptions.create("stream", stream_id, f"short-{number}", start_from="end")
        await store.subscriptions.unsubscribe(f"short-{number}")


@pytest.mark.parametrize("removal", ["scavenge", "delete"])
async def test_changes_of_other_streams_subscriptions_hold_up_no_removal(tmp_path, removal):
    async with opened(small(tmp_path), inline_dependencies()) as node:
        store = node.store("main")
        await store.streams.append("order", ANY_VERSION, events(5))
        changing = asyncio.create_task(churn(store, "other"))
        await REMOVALS[removal](store, "order")
        changing.cancel()
        assert await readable(store, "order") <= 1


@pytest.mark.parametrize("removal", ["scavenge", "delete"])
async def test_a_removal_that_is_always_outdated_says_so_and_removes_nothing(tmp_path, monkeypatch, removal):
    async with opened(small(tmp_path), inline_dependencies()) as node:
        store = node.store("main")
        await store.streams.append("order", ANY_VERSION, events(5))
        monkeypatch.setattr(Redefinitions, "outdate", lambda *_: True)
        with pytest.raises(Unavailable, match="try again") as caught:
            await REMOVALS[removal](store, "order")
        assert (caught.value.outcome, await readable(store, "order")) == ("not-applied", 5)


@pytest.mark.slow
async def test_a_replayed_event_stays_or_is_recorded(tmp_path):
    async with opened(small(tmp_path), inline_dependencies()) as node:
        store = node.store("main")
        for delay in range(40):
            name = f"order-{delay}"
            await store.streams.append(name, ANY_VERSION, events(2))
            await store.subscriptions.create("stream", name, name, ordered=False)
            first, second = await store.subscriptions.pull(name, 2)
            await store.subscriptions.nack(name, [first.lease], "park")
            await store.subscriptions.ack_leases(name, [second.lease])
            removing = asyncio.create_task(REMOVALS["scavenge"](store, name))
            await turns(delay)
            await store.subscriptions.replay_parked(name)
            await removing
            assert await readable(store, name) + await recorded(store, name) == 2, delay


async def test_an_output_that_begins_again_forgets_its_parked_events_unless_the_disk_is_full(tmp_path):
    async with opened(small(tmp_path), inline_dependencies()) as node:
        store = node.store("main")
        await store.streams.append("order", ANY_VERSION, events(2))
        await store.output_progress.restart("out", StreamChoice(), 0)
        with store.output_progress.feed("out") as feed:
            await feed.finish(await feed.next(2), {1: "refused"})
            await feed.saved()
        node.sequencer.disk_full = DiskFull("the disk is full")
        with pytest.raises(DiskFull):
            await store.output_progress.restart("out", StreamChoice("o*"), 0)
        node.sequencer.disk_full = None
        await store.streams.append("other", ANY_VERSION, events(1))
        assert (await store.subscriptions.stats("$output:out")).parked == 1
        await store.output_progress.restart("out", StreamChoice("o*"), 0)
        stats = await store.subscriptions.stats("$output:out")
        assert (stats.parked, stats.lag) == (0, 3)
