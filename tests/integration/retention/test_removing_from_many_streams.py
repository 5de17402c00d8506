"""Tests that retention and scavenging go through a shop in pages and batches, and protect each order all the same."""

from __future__ import annotations

import logging
from random import Random
from uuid import UUID

import msgspec
import pytest

from shoal.errors import Unavailable
from shoal.model.time.steady_time import STEADY_MS
from shoal.node.node import Dependencies
from shoal.storage.queries import queries, retention
from shoal.store import retention as plans
from shoal.store.streams import near_limits, removal_batch, scavenging
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NO_STREAM, RetentionPolicy, StreamWrite
from tests.support.archives import archived, disk, first_version, with_archives
from tests.support.fixtures.nodes import commit, events, opened, small

DAY_MS = 86_400_000
LIMITS = {"age": {"max_age_ms": DAY_MS // 2}, "count": {"max_count": 1}, "size": {"max_bytes": 1}}
LAST_ONLY = {"keep_versions": 1, "require_snapshot": False}


async def shop(node, count, prefix="order"):
    """Append orders of three events with random names, and return those in the order of their creation."""
    store = node.store("main")
    store.retention.stop_timer()
    random = Random(count)
    names = [f"{prefix}-{UUID(int=random.getrandbits(128))}" for _ in range(count)]
    for start in range(0, count, 100):
        await store.streams.append_many(
            [StreamWrite(name, NO_STREAM, events(3)) for name in names[start : start + 100]]
        )
    return names


async def first_versions(store, names):
    return [await first_version(store, name) for name in names]


def syncs(node):
    return node.stats()["journal_syncs_total"]


def before_reading(monkeypatch, store, stream_id, action):
    """Await `action` once, when a removal from the stream is about to read what it removes."""
    read_applied = store._context.read_applied
    left = [action]

    async def read(query, *arguments):
        if query is queries.removable and arguments[0] == stream_id and left:
            await left.pop()()
        return await read_applied(query, *arguments)

    monkeypatch.setattr(store._context, "read_applied", read)
    return left


def record_cuts(monkeypatch, store):
    """Return a list that gets the id of each stream when its cut is submitted, and loses it after a refusal."""
    submit = store._context.submit
    cut = []

    def recording(command, *arguments):
        future = submit(command, *arguments)
        if hasattr(command, "before_version"):
            cut.append(command.stream_id)
            future.add_done_callback(lambda done: done.exception() and cut.remove(command.stream_id))
        return future

    monkeypatch.setattr(store._context, "submit", recording)
    return cut


@pytest.mark.sampled
@pytest.mark.parametrize("listed", [1_000, 5], ids=["few", "many"])
@pytest.mark.parametrize("limit", LIMITS)
async def test_a_policy_shortens_orders_as_they_were_created_and_shares_syncs(
    tmp_path, monkeypatch, limit, listed
):
    monkeypatch.setattr(near_limits, "MOST_STREAMS", listed)
    monkeypatch.setattr(retention, "PAGE_STREAMS", 25)
    monkeypatch.setattr(retention, "PAGE_NEAR", 20)
    clock = FakeClock()
    async with opened(small(tmp_path), Dependencies(clock=clock)) as node:
        store = node.store("main")
        others = await shop(node, 7, "cart")
        names = await shop(node, 60)
        await store.retention.set("order-*", **LIMITS[limit])
        clock.advance(STEADY_MS)
        cut = record_cuts(monkeypatch, store)
        before = syncs(node)
        await store.retention.enforce()
        assert cut == names
        assert syncs(node) - before <= 6
        assert await first_versions(store, names + others) == [2] * 60 + [0] * 7


@pytest.mark.slow
@pytest.mark.parametrize("by_policy", [True, False], ids=["policy", "scavenge"])
async def test_archives_roll_ups_snapshots_and_subscriptions_protect_each_order_of_a_batch(
    tmp_path, by_policy
):
    usb = disk(tmp_path / "usb")
    async with opened(with_archives(tmp_path / "data", usb=usb)) as node:
        store = node.store("main")
        names = await shop(node, 30)
        held, saved = names[7], names[11]
        await store.subscriptions.create("stream", held, "mail")
        await store.snapshots.save(saved, 0, {})
        await store.retention.set(
            "order-*", max_count=1 if by_policy else 9, archive="usb", roll_up_ms=DAY_MS
        )
        before = syncs(node)
        if by_policy:
            await store.retention.enforce()
        else:
            await store.streams.scavenge_matching("order-*", **LAST_ONLY)
        assert syncs(node) - before == 1
        for name in names:
            removed = {held: 0, saved: 1}.get(name, 2)
            assert await first_version(store, name) == removed
            if removed:
                assert [each.version for each in archived(usb, stream_id=name)] == [*range(removed)]
            assert sum(each.count for each in (await store.series(name, "n")).points) == 3
        assert (await node.verify()).problems == []


async def test_a_scavenge_shares_syncs_and_keeps_its_order_of_ids_and_its_cursor(tmp_path):
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        names = sorted(await shop(node, 40))
        before = syncs(node)
        done = await store.streams.scavenge_matching("order-*", limit=41, **LAST_ONLY)
        assert syncs(node) - before == 1
        assert [(each.stream_id, each.events) for each in done.streams] == [
            *zip(names, [2] * 20 + [1], strict=False)
        ]
        assert done.next == names[20]
        assert await first_versions(store, names) == [2] * 20 + [1] + [0] * 19


@pytest.mark.parametrize("by_policy", [True, False], ids=["policy", "scavenge"])
@pytest.mark.parametrize("change", ["create", "reset"])
async def test_a_subscription_that_begins_during_a_batch_holds_its_events(
    tmp_path, monkeypatch, change, by_policy
):
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        names = await shop(node, 5)
        first, *_, last = names if by_policy else sorted(names)
        await store.subscriptions.create("stream", first, "old", start_from=store.head)

        async def begin():
            if change == "create":
                await store.subscriptions.create("stream", first, "new")
            else:
                await store.subscriptions.reset("old", 0)

        left = before_reading(monkeypatch, store, last, begin)
        if by_policy:
            await store.retention.set("order-*", max_count=1)
            await store.retention.enforce()
        else:
            done = await store.streams.scavenge_matching("order-*", **LAST_ONLY)
            assert [(each.events, len(each.held_by)) for each in done.streams] == [(0, 1)] + [(2, 0)] * 4
        assert not left
        assert await first_versions(store, names) == [0 if name == first else 2 for name in names]


async def test_a_policy_that_is_removed_during_a_batch_removes_nothing_more(tmp_path, monkeypatch):
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        names = await shop(node, 5)
        await store.retention.set("order-*", max_count=1)
        before_reading(monkeypatch, store, names[-1], lambda: store.retention.remove("order-*"))
        await store.retention.enforce()
        assert await first_versions(store, names) == [0] * 5


@pytest.mark.parametrize("keeping", [{"archive": "usb"}, {"roll_up_ms": DAY_MS}], ids=["archive", "roll-ups"])
async def test_a_policy_that_is_set_during_a_batch_gets_all_its_events(tmp_path, monkeypatch, keeping):
    usb = disk(tmp_path / "usb")
    async with opened(with_archives(tmp_path / "data", usb=usb)) as node:
        store = node.store("main")
        names = sorted(await shop(node, 3))
        await store.retention.set("order-*", max_count=9)
        before_reading(
            monkeypatch, store, names[-1], lambda: store.retention.set("order-*", max_count=9, **keeping)
        )
        done = await store.streams.scavenge_matching("order-*", **LAST_ONLY)
        assert [each.events for each in done.streams] == await first_versions(store, names) == [2, 2, 2]
        for name in names:
            if "archive" in keeping:
                assert len(archived(usb, stream_id=name)) == 2
            else:
                assert sum(each.count for each in (await store.series(name, "n")).points) == 3


async def test_an_order_that_is_deleted_during_a_batch_is_not_reported(tmp_path, monkeypatch, caplog):
    caplog.set_level(logging.INFO, "shoal.audit")
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        first, *others = sorted(await shop(node, 4))
        before_reading(monkeypatch, store, others[-1], lambda: store.streams.delete(first))
        done = await store.streams.scavenge_matching("order-*", **LAST_ONLY)
        assert [each.stream_id for each in done.streams] == others
    assert [line.split("'")[1] for line in caplog.messages if "scavenged" in line] == others


async def test_a_failure_within_a_batch_leaves_the_earlier_orders_shortened_and_says_so(
    tmp_path, monkeypatch
):
    async def fail():
        raise Unavailable("the disk does not respond")

    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        names = sorted(await shop(node, 4))
        before_reading(monkeypatch, store, names[2], fail)
        with pytest.raises(Unavailable) as failed:
            await store.streams.scavenge_matching("order-*", **LAST_ONLY)
        assert failed.value.outcome == "unknown"
        assert await first_versions(store, names) == [2, 2, 0, 0]


async def test_a_batch_fits_into_a_short_queue(tmp_path):
    config = small(tmp_path, writer_queue_limit=2)
    async with opened(msgspec.structs.replace(config, writer_pool_size=1)) as node:
        store = node.store("main")
        names = await shop(node, 9)
        await store.streams.scavenge_matching("order-*", **LAST_ONLY)
        assert await first_versions(store, names) == [2] * 9


@pytest.mark.parametrize("is_late", [False, True], ids=["from the start", "set meanwhile"])
async def test_a_policy_with_much_to_do_does_not_hold_up_another(tmp_path, monkeypatch, is_late):
    monkeypatch.setattr(removal_batch, "BATCH_CUTS", 2)
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        names = await shop(node, 20)
        await store.streams.append("sensor", ANY_VERSION, events(3))
        await store.retention.set("order-*", max_count=1)
        if is_late:
            before_reading(monkeypatch, store, names[2], lambda: store.retention.set("sensor", max_count=1))
        else:
            await store.retention.set("sensor", max_count=1)
        cut = record_cuts(monkeypatch, store)
        await store.retention.enforce()
        assert sorted(cut) == [*sorted(names), "sensor"]
        assert cut.index("sensor") <= 10


async def test_a_policy_is_evaluated_again_while_another_is_still_at_work(tmp_path, monkeypatch):
    monkeypatch.setattr(removal_batch, "BATCH_CUTS", 2)
    monkeypatch.setattr(plans, "_pause_after", lambda _: 0)
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        names = await shop(node, 30)
        for pattern in ("order-*", "sensor"):
            await store.retention.set(pattern, max_count=1)
        before_reading(
            monkeypatch, store, names[10], lambda: store.streams.append("sensor", ANY_VERSION, events(3))
        )
        await store.retention.enforce()
        assert await first_version(store, "sensor") == 2


async def test_cuts_count_towards_a_commit(tmp_path):
    async with opened(small(tmp_path, commit_rows=30)) as node:
        store = node.store("main")
        await shop(node, 30)
        await commit(node)
        before = node._engine.commits
        await store.streams.scavenge_matching("order-*", **LAST_ONLY)
        await store.snapshots.exists("none")  # This waits for the thread that writes SQLite.
        assert node._engine.commits > before


async def test_a_preview_that_runs_out_of_time_in_its_search_says_so(tmp_path, monkeypatch):
    monkeypatch.setattr(retention, "PAGE_STREAMS", 2)
    monkeypatch.setattr(plans, "PREVIEW", plans.PREVIEW._replace(seconds=-1))
    async with opened(small(tmp_path)) as node:
        await shop(node, 9)
        plan = await node.store("main").retention.preview(RetentionPolicy("p", "order-*", max_count=3), None)
        assert (plan.events, plan.at_least) == (0, True)


async def test_a_forced_scavenge_records_the_loss_of_a_subscription_that_begins_during_a_batch(
    tmp_path, monkeypatch
):
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        first, last = sorted(await shop(node, 2))
        before_reading(monkeypatch, store, last, lambda: store.subscriptions.create("stream", first, "mail"))
        await store.streams.scavenge_matching("order-*", force=True, **LAST_ONLY)
        assert [each.data for each in await store.streams.read("$retention")] == [
            {"subscription": "mail", "stream_id": first, "first_version": 0, "last_version": 1}
        ]


async def test_a_removal_that_takes_several_cuts_is_complete_among_the_others(tmp_path, monkeypatch):
    monkeypatch.setattr(scavenging, "ARCHIVED_EVENTS", 2)
    usb = disk(tmp_path / "usb")
    async with opened(with_archives(tmp_path / "data", usb=usb)) as node:
        store = node.store("main")
        names = sorted(await shop(node, 3))
        await store.streams.append(names[1], ANY_VERSION, events(5))
        done = await store.streams.scavenge_matching("order-*", archive="usb", **LAST_ONLY)
        assert [each.events for each in done.streams] == await first_versions(store, names) == [2, 7, 2]
        assert len(archived(usb, stream_id=names[1])) == 7


@pytest.mark.parametrize("cause", ["many events", "a slow disk"])
async def test_a_batch_ends_early(tmp_path, monkeypatch, cause):
    clock = FakeClock()

    async def delay():
        clock.advance(1_000)

    async with opened(small(tmp_path), Dependencies(clock=clock)) as node:
        store = node.store("main")
        names = sorted(await shop(node, 3))
        if cause == "many events":
            await store.streams.append(names[1], ANY_VERSION, events(2_500))
        else:
            before_reading(monkeypatch, store, names[1], delay)
        before = syncs(node)
        await store.streams.scavenge_matching("order-*", **LAST_ONLY)
        assert syncs(node) - before == 2


async def test_a_second_archive_that_is_set_meanwhile_gets_the_events_too(tmp_path, monkeypatch):
    usb, nas = disk(tmp_path / "usb"), disk(tmp_path / "nas")
    async with opened(with_archives(tmp_path / "data", usb=usb, nas=nas)) as node:
        store = node.store("main")
        (name,) = await shop(node, 1)
        left = before_reading(
            monkeypatch, store, name, lambda: store.retention.set("order-*", max_count=9, archive="nas")
        )
        await store.streams.scavenge(name, archive="usb", **LAST_ONLY)
    assert (left, [len(archived(each, stream_id=name)) for each in (usb, nas)]) == ([], [2, 2])
