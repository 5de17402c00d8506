"""An ordered subscription that an earlier release has left with parked and replayed events continues in order."""

from __future__ import annotations

import asyncio
from collections import defaultdict

import pytest

from shoal.types import ANY_VERSION
from tests.support.fixtures.nodes import events, opened, small
from tests.support.fixtures.subscribed_node import leases
from tests.support.released import data as kept

STREAMS = ("parked", "replayed", "half replayed", "parked again", "overtaken")


async def drain(subscriptions):
    versions = defaultdict(list)
    while batch := await subscriptions.pull("sub", 1_000, 200, "new"):
        for event in batch:
            versions[event.stream_id].append(event.version)
        await subscriptions.ack_leases("sub", leases(batch))
    return versions


@pytest.mark.slow
async def test_parked_and_replayed_events_continue_in_order(tmp_path):
    """In the recording, each stream has two events, and is named after their state.

    The second event of "parked again" is marked for a replay, although the first is not.
    """
    async with opened(small(await asyncio.to_thread(kept.unpack, "26e9a62", "parked", tmp_path))) as node:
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
        assert (await store.subscriptions.stats("sub")).first_waiting is None
