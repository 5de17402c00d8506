"""An ordered subscription keeps its order if an event was parked while an earlier one was still in flight."""

from __future__ import annotations

import pytest

from tests.support.fixtures.nodes import opened, small
from tests.support.fixtures.subscribed_node import append, leases, places


async def drain(subscriptions, count):
    seen = []
    while found := await subscriptions.pull("sub", count):
        seen += places(found)
        await subscriptions.ack_leases("sub", leases(found))
    return seen


@pytest.mark.parametrize("count", [1, 10])
@pytest.mark.parametrize(("replays", "delivered", "parked"), [(True, [1, 2, 3], []), (False, [1], [2, 3])])
async def test_an_event_before_a_parked_one_comes_first(tmp_path, count, replays, delivered, parked):
    async with opened(small(tmp_path)) as node:
        await append(node, 3)
        subscriptions = node.store("main").subscriptions
        await subscriptions.create("all", None, "sub", ordered=True)
        _, second, _ = await subscriptions.pull("sub", 3)
        await subscriptions.nack("sub", [second.lease], "park")
        if replays:
            assert await subscriptions.replay_parked("sub") == 2
    async with opened(small(tmp_path)) as node:
        subscriptions = node.store("main").subscriptions
        assert await drain(subscriptions, count) == delivered
        assert places(await subscriptions.parked("sub")) == parked
