"""Tests that the unacknowledged events of a batch are redelivered after the consumer is interrupted in any way."""

from __future__ import annotations

import pytest

import shoal
from shoal.types import ANY_VERSION, NewEvent


@pytest.mark.sampled
@pytest.mark.parametrize("acked", [[0], [0, 1, 2], [2], [0, 1, 4], [4, 3]], ids=str)
@pytest.mark.parametrize("interruption", ["leave", "nack", "restart"])
async def test_exactly_the_unacknowledged_events_are_delivered_again(tmp_path, acked, interruption):
    rest = [version for version in range(6) if version not in acked]
    async with shoal.open(data_dir=tmp_path) as store:
        subscriptions = store.subscriptions
        await store.streams.append("s", ANY_VERSION, [NewEvent("t", {}) for _ in range(6)])
        await subscriptions.create("all", None, "sub", start_from="beginning")
        events = await subscriptions.pull("sub", 6)
        for _ in range(2):  # a consumer repeats an ack whose response was lost
            assert await subscriptions.ack_leases("sub", [events[at].lease for at in acked]) == rest[0]
        assert (await subscriptions.stats("sub")).in_flight == len(rest)
        if interruption == "leave":
            await subscriptions.leave("sub", "default")
        elif interruption == "nack":
            await subscriptions.nack("sub", [events[at].lease for at in rest], delay_ms=0)
        if interruption != "restart":
            assert [event.version for event in await subscriptions.pull("sub", 6)] == rest
    if interruption == "restart":
        async with shoal.open(data_dir=tmp_path) as store:
            assert [event.version for event in await store.subscriptions.pull("sub", 6)] == rest
