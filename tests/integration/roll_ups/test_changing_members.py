"""Every event counts once in a series, on every member, while the leader and the members of a cluster change."""

from __future__ import annotations

import asyncio
from uuid import UUID

import pytest

from shoal.errors import ShoalError
from shoal.store.series import rolling_up
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.cluster import PATIENCE_S, in_process_cluster
from tests.support.roll_up_rows import HOUR_MS, HOUR_US
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

START_US = 19_000 * 24 * HOUR_US
HOURS = 30
EVENTS = 4 * HOURS
EXPECTED = [(4, 4 * hour + 1.5, 4 if hour < HOURS - 1 else 3) for hour in range(HOURS)]


def store_of(cluster, node_id):
    return cluster.up[node_id].node.node.store("main")


async def despite_elections(call):
    async with asyncio.timeout(PATIENCE_S):
        while True:
            try:
                return await call()
            except ShoalError as error:
                if not error.retryable and error.outcome != "unknown":
                    raise
            await asyncio.sleep(0.01)


async def cut(cluster, node_id, before_version):
    streams = store_of(cluster, node_id).streams
    await despite_elections(
        lambda: streams.scavenge("meter", before_version=before_version, require_snapshot=False)
    )


async def check(cluster, first_version):
    for node_id in cluster.up:
        store = store_of(cluster, node_id)
        series = await despite_elections(
            lambda store=store: store.series("meter", "kwh", every="1h", increase=True)
        )
        assert [(each.count, each.mean, each.increase) for each in series.points] == EXPECTED, node_id
        (event,) = await despite_elections(lambda store=store: store.streams.read("meter", 0, 1))
        assert event.version == first_version, node_id


def during_next_step(monkeypatch, action):
    """Run `action` once, when a step has read its events but not yet the rows that they join."""
    merge, pending = rolling_up._merge_some, [action]

    async def act_and_merge(*arguments):
        if pending:
            await pending.pop()()
        return await merge(*arguments)

    monkeypatch.setattr(rolling_up, "_merge_some", act_and_merge)
    return pending


@pytest.fixture
async def cluster(tmp_path, monkeypatch):
    # Steps end within an hour, so each one has to continue an interval that another has begun.
    monkeypatch.setattr(rolling_up, "STEP_EVENTS", 7)
    async with in_process_cluster(tmp_path, monkeypatch) as made:
        await made.grow(3)
        store = store_of(made, "n1")
        readings = [
            NewEvent(
                "read", {"kwh": n}, event_id=str(UUID(int=n + 1)), occurred_at=START_US + n * HOUR_US // 4
            )
            for n in range(EVENTS)
        ]
        await despite_elections(lambda: store.retention.set("meter", max_count=10**9, roll_up_ms=HOUR_MS))
        await despite_elections(lambda: store.streams.append("meter", ANY_VERSION, readings))
        await cut(made, "n1", 10)
        yield made


async def test_a_former_leader_does_not_count_again_what_the_next_has_rolled_up(cluster, monkeypatch):
    async def overtake():
        await cluster.restore_leader("n2")
        await cut(cluster, "n2", 13)
        await despite_elections(lambda: store_of(cluster, "n1").read_barrier(None))

    pending = during_next_step(monkeypatch, overtake)
    await cut(cluster, "n1", 50)
    assert not pending
    await check(cluster, 50)


async def test_a_removal_goes_on_when_the_leader_stops_and_its_replacement_finishes_it(cluster, monkeypatch):
    pending = during_next_step(monkeypatch, lambda: cluster.stop("n1"))
    await cut(cluster, "n2", 50)
    assert not pending
    await check(cluster, 50)

    await (await cluster.leader()).change("leave", node_id="n1")
    leader = await cluster.leader()
    added = await cluster.start("n4")
    await leader.change("join", address=cluster.peer_address("n4"))
    await eventually(lambda: (member := added.node.members.find("n4")) and member.voter)
    await cluster.ready("n4")
    await cluster.restore_leader("n4")
    await cut(cluster, "n4", EVENTS - 1)
    await check(cluster, EVENTS - 1)
