"""Removals store every event in a roll-up exactly once, or else keep the events and say why."""

from __future__ import annotations

import asyncio
import logging

import pytest

from shoal.errors import DatabaseCorrupt, DiskFull, NoLeader, Timeout
from shoal.model.machine.commands import RollUpAndCut, RollUpRow
from shoal.model.reads.query import scoped
from shoal.model.series.roll_ups import RollUp, column
from shoal.model.series.series import Fields
from shoal.node.node import Dependencies
from shoal.store.series import roll_up_reports, rolling_up
from shoal.store.streams import removal_batch
from shoal.store.transfer.exporting import Export
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from shoal.types import ANY_VERSION, EventFilter, NewEvent
from tests.support import roll_up_rows
from tests.support.archives import archived, disk, first_version, with_archives
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.nodes import FailingFiles, events, opened, small
from tests.support.roll_up_rows import HOUR_MS, HOUR_US
from tests.support.waiting import anything, eventually

DAY_US = 24 * HOUR_US
START_US = 19_000 * DAY_US
MANY = 10**9


@pytest.fixture
def store():
    return MemoryStore("main", FakeClock())


@pytest.fixture
def _small_steps(monkeypatch):
    monkeypatch.setattr(rolling_up, "STEP_EVENTS", 10)


async def fill(store, stream_id="s", count=100, every_us=HOUR_US // 4, data=lambda n: {"x": n}):
    readings = [NewEvent("e", data(n), occurred_at=START_US + n * every_us) for n in range(count)]
    await store.streams.append(stream_id, ANY_VERSION, readings)


async def cut(store, stream_id="s", keep=1, **options):
    return await store.streams.scavenge(stream_id, keep_versions=keep, require_snapshot=False, **options)


async def cut_despite_elections(store):
    return await eventually(lambda: cut(store), anything, ignoring=NoLeader)


async def rolled(store, stream_id="s"):
    """The number and the sum of the values in the stream's roll-ups."""
    await store.read_barrier(None)
    rows = (await roll_up_rows.stored(store)).get(stream_id, [])
    columns = [column(RollUp(*row.key, row.end_us, row.data), Fields(("x",)), None) for row in rows]
    return sum(sum(each.counts) for each in columns), sum(sum(each.totals) for each in columns)


def first_values(count):
    return count, sum(range(count))


@pytest.mark.usefixtures("_small_steps")
@pytest.mark.parametrize("limit", [{"max_count": 5}, {"max_bytes": 900}, {"max_age_ms": 1}])
async def test_another_policy_with_any_limit_rolls_up_what_it_removes(limit):
    store = MemoryStore("main", clock := FakeClock())
    await store.streams.append("s", ANY_VERSION, [NewEvent("e", {"x": n}) for n in range(100)])
    await store.retention.set("s", max_count=MANY, roll_up_ms=HOUR_MS)
    await store.retention.set("*", **limit, force=True)
    clock.advance(60_000)
    assert (first := await first_version(store)) > 80
    assert await rolled(store) == first_values(first)


@pytest.mark.usefixtures("_small_steps")
async def test_an_archive_gets_the_same_events(tmp_path):
    usb = await asyncio.to_thread(disk, tmp_path / "usb")
    async with opened(with_archives(tmp_path / "data", usb=usb)) as node:
        await fill(store := node.store("main"), count=36)
        await store.retention.set("s", max_count=1, roll_up_ms=HOUR_MS, archive="usb")
        await store.retention.enforce()
        assert [each.version for each in archived(usb)] == [*range(35)]
        assert await rolled(store) == first_values(35)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "limit"), [("STEP_ROWS", 2), ("ROWS_BYTES", 700), ("REMOVED_BYTES", 1)])
async def test_sparse_and_late_events_need_several_steps(store, monkeypatch, name, limit):
    monkeypatch.setattr(rolling_up, name, limit)
    for roll_up_ms in (24 * HOUR_MS, HOUR_MS, HOUR_MS):
        await store.retention.set("s", max_count=MANY, roll_up_ms=roll_up_ms)
        await fill(store, count=40, every_us=DAY_US)
        await cut(store)
    assert await rolled(store) == (119, 3 * sum(range(40)) - 39)
    assert (await store.streams.scavenge("s", before=START_US + 50 * DAY_US, roll_ups=True)).roll_ups == 79
    assert await rolled(store) == (0, 0)


@pytest.mark.slow
@pytest.mark.usefixtures("_small_steps")
async def test_removals_on_several_nodes_and_a_new_leader_count_each_event_once(tmp_path, monkeypatch):
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        await cluster.grow(2)
        await cluster.stop("n2")
        second = await cluster.start("n2")
        await cluster.ready("n2")
        await cluster.restore_leader("n1")
        stores = [cluster.up["n1"].node.node.store("main"), second.node.node.store("main")]
        await stores[1].retention.set("s", max_count=MANY, roll_up_ms=HOUR_MS)
        await fill(stores[0], count=300)
        await asyncio.gather(*(cut(each, keep=150) for each in 2 * stores))
        await asyncio.gather(*map(cut_despite_elections, stores), cluster.restore_leader("n2"))
        assert [await rolled(each) for each in stores] == 2 * [first_values(299)]


def after_first_step(store, monkeypatch, action):
    submit, done = store._context.submit, []

    async def submit_and_act(command, *arguments):
        result = await submit(command, *arguments)
        if isinstance(command, RollUpAndCut) and not done:
            done.append(command)
            await action()
        return result

    monkeypatch.setattr(
        store._context, "submit", lambda *given: asyncio.ensure_future(submit_and_act(*given))
    )


@pytest.mark.usefixtures("_small_steps")
async def test_a_removal_can_be_repeated_after_a_lost_response(store, monkeypatch):
    async def lose():
        raise Timeout("no response", outcome="unknown")

    await fill(store)
    await store.retention.set("s", max_count=MANY, roll_up_ms=HOUR_MS)
    after_first_step(store, monkeypatch, lose)
    with pytest.raises(Timeout):
        await cut(store)
    assert (await cut(store)).events == 89
    assert await rolled(store) == first_values(99)


@pytest.mark.usefixtures("_small_steps")
@pytest.mark.parametrize("count", [100, 5], ids=["in a stream", "in the next batch"])
async def test_a_refusal_after_the_first_step_does_not_say_that_nothing_was_removed(
    store, monkeypatch, count
):
    def refuse(*_):
        raise NoLeader("an election has begun")

    async def lose_leader():
        monkeypatch.setattr(store._context, "submit", refuse)

    monkeypatch.setattr(removal_batch, "BATCH_CUTS", 1)
    for stream_id in "st":
        await fill(store, stream_id, count)
    await store.retention.set("*", max_count=MANY, roll_up_ms=HOUR_MS)
    after_first_step(store, monkeypatch, lose_leader)
    for outcome in ("unknown", "not-applied"):
        with pytest.raises(NoLeader) as refused:
            await store.streams.scavenge_matching("*", keep_versions=1, require_snapshot=False)
        assert refused.value.outcome == outcome


@pytest.mark.usefixtures("_small_steps")
async def test_removing_a_policy_stops_its_removal_instead_of_dropping_the_rest(store, monkeypatch):
    await fill(store)
    await fill(store, "t")
    await store.retention.set("*", max_count=1, roll_up_ms=HOUR_MS)
    after_first_step(store, monkeypatch, lambda: store.retention.remove("*"))
    await store.retention.enforce()
    assert (await first_version(store), await first_version(store, "t")) == (10, 0)


async def test_a_full_disk_is_freed_except_where_roll_ups_are_larger_than_their_events(tmp_path, caplog):
    files = FailingFiles()
    async with opened(small(tmp_path), Dependencies(clock=FakeClock(), files=files)) as node:
        await fill(store := node.store("main"), count=300)
        await fill(store, "rare", 40, DAY_US)
        await store.retention.set("*", max_count=MANY, roll_up_ms=HOUR_MS)
        files.free = 0
        with pytest.raises(DiskFull):
            while True:
                await store.streams.append("filler", ANY_VERSION, events(1, size=4_000))
        node._free_space.mark_full()
        await store.retention.set("*", max_count=1)
        for _ in range(2):
            await store.retention.enforce()
        assert await rolled(store) == first_values(299)
        assert await first_version(store, "rare") == 0
        assert "'rare' stay" in (await store.retention.get("*")).notes[0]
        assert caplog.text.count("'rare' stay") == 1
        with pytest.raises(DiskFull, match="scavenge --force"):
            await cut(store, "rare")
        assert "without roll-ups" in (await cut(store, "rare", force=True)).notes[0]
        records = await store.streams.read("$retention")
        assert {each.event_type for each in records} == {"roll-ups-skipped"}
        assert (records[0].data["first_version"], records[-1].data["last_version"]) == (0, 38)


@pytest.mark.usefixtures("_small_steps")
async def test_a_damaged_roll_up_stops_its_stream_until_the_events_that_need_it_are_skipped(store):
    await store.retention.set("*", max_count=MANY, roll_up_ms=HOUR_MS)
    await roll_up_rows.roll_up(store, "s", [RollUpRow(START_US, HOUR_US, START_US + DAY_US, b"nonsense")])
    for stream_id in "st":
        await fill(store, stream_id, 40, 4 * HOUR_US)
    await store.retention.set("*", max_count=1)
    await store.retention.enforce()
    assert (await first_version(store), await first_version(store, "t")) == (1, 39)
    assert "cannot be rolled up" in (plan := await store.retention.get("*")).notes[0]
    assert plan.events > plan.events_now == 0
    with pytest.raises(DatabaseCorrupt):
        await cut(store)
    await cut(store, force=True)
    (record,) = await store.streams.read("$retention")
    assert record.data == {
        "stream_id": "s",
        "first_version": 1,
        "last_version": 10,
        "reason": "database-corrupt",
    }


@pytest.mark.slow
async def test_ever_new_field_names_are_recorded_daily(monkeypatch, caplog):
    monkeypatch.setattr(roll_up_reports, "FIELDS_REMEMBERED", 1)
    store = MemoryStore("main", clock := FakeClock())
    await store.retention.set("s", max_count=MANY, roll_up_ms=HOUR_MS)
    await fill(store, count=6, data=lambda n: {f"{n}-{each}": 1 for each in range(130)})
    with caplog.at_level(logging.WARNING):
        for keep in (5, 4, 3):
            await cut(store, keep=keep)
        clock.advance(24 * HOUR_MS)
        await cut(store, keep=2)
    assert [each.data["first_version"] for each in await store.streams.read("$retention")] == [0, 3]
    assert caplog.text.count("no room") == 2


async def test_streams_that_are_nearly_due_are_shortened_with_one_that_is(store):
    for stream_id, count in (("a", 105), ("b", 101)):
        await fill(store, stream_id, count)
    await store.retention.set("*", max_count=100)
    await store.retention.enforce()
    assert await first_version(store, "a") == 0
    for _ in range(2):
        await fill(store, "c", 600)
    await store.retention.enforce()
    assert (await first_version(store, "a"), await first_version(store, "b")) == (5, 0)


async def test_an_export_counts_only_the_roll_ups_that_its_token_may_read(store):
    await store.retention.set("*", max_count=MANY, roll_up_ms=HOUR_MS)
    for stream_id in "abc":
        await fill(store, stream_id, 2)
        await cut(store, stream_id)
    header = await Export(store, scoped(EventFilter(), ("a", "b*"))).start()
    assert header.origin["roll_ups_left_out"] == 2


async def test_a_consumer_of_everything_gets_only_the_remaining_event(store):
    await store.retention.set("s", max_count=MANY, roll_up_ms=HOUR_MS)
    await fill(store)
    await cut(store)
    await store.subscriptions.create("event_pattern", "*", "everything")
    assert [each.version for each in await store.subscriptions.pull("everything", wait_ms=0)] == [99]
