"""An ordered subscription that an earlier release has left with parked and replayed events continues in order."""

from __future__ import annotations

from collections import defaultdict

import pytest

import shoal
from shoal.types import ANY_VERSION
from tests.support.fixtures.nodes import events, opened, small
from tests.support.fixtures.subscribed_node import leases
from tests.support.processes.shoald import Shoald
from tests.support.released.build import environ_of

STREAMS = ("parked", "replayed", "half replayed", "parked again", "overtaken")


async def drain(subscriptions):
    versions = defaultdict(list)
    while batch := await subscriptions.pull("sub", 1_000, 200, "new"):
        for event in batch:
            versions[event.stream_id].append(event.version)
        await subscriptions.ack_leases("sub", leases(batch))
    return versions


async def leave_each_state(store):
    subscriptions = store.subscriptions
    await subscriptions.create("all", None, "sub", ordered=True)
    for stream_id in STREAMS:
        await store.streams.append(stream_id, ANY_VERSION, events(2))
    first = {each.stream_id: each for each in await subscriptions.pull("sub") if each.version == 0}
    await subscriptions.nack("sub", [first.pop("overtaken").lease], delay_ms=600_000)
    await subscriptions.nack("sub", leases(first.values()), "park")
    for _ in range(3):
        await store.streams.append("busy", ANY_VERSION, events(1_000))
    while batch := await subscriptions.pull("sub", 1_000):
        await subscriptions.ack_leases("sub", leases(batch))
    again = first["parked again"].position
    await subscriptions.replay_parked("sub", position=again)
    held = await subscriptions.pull("sub")
    await subscriptions.replay_parked("sub", position=again + 1)
    await subscriptions.nack("sub", leases(held), "park")
    for position in (
        first["replayed"].position,
        first["replayed"].position + 1,
        first["half replayed"].position,
    ):
        await subscriptions.replay_parked("sub", position=position)
    # The second event of "parked again" is marked for a replay, although the first is not.
    assert [each.replaying for each in await subscriptions.parked("sub")] == [0, 0, 1, 1, 1, 0, 0, 1, 1, 1]


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["26e9a62"], scope="session")
async def test_parked_and_replayed_events_continue_in_order(release, tmp_path):
    old = Shoald(tmp_path, environ=environ_of(release) | {"SHOAL_STORAGE_RESERVE_BYTES": "0"})
    try:
        await old.start()
        async with shoal.connect(old.url) as store:
            await leave_each_state(store)
    finally:
        await old.stop()
    async with opened(small(old.data_dir)) as node:
        store = node.store("main")
        for stream_id in STREAMS:
            await store.streams.append(stream_id, ANY_VERSION, events(1))
        whole = [0, 1, 2]
        assert await drain(store.subscriptions) == {
            "replayed": whole,
            "half replayed": [0],
            "overtaken": whole,
        }
        await store.subscriptions.replay_parked("sub")
        assert await drain(store.subscriptions) == {
            "parked": whole,
            "half replayed": [1, 2],
            "parked again": whole,
        }
        assert await store.subscriptions.parked("sub") == []
