"""Built-in policies and the lag of a clock need no feature level, and survive a return to the previous release."""

from __future__ import annotations

import pytest

import shoal
from shoal.base.oldest_release import OLDEST_RUNNING
from shoal.errors import NotFound
from shoal.node.node import Dependencies
from shoal.testing.clock import START_US, FakeClock
from shoal.types import ANY_VERSION, BuiltInPolicy
from tests.support.fixtures.levels import held_at
from tests.support.fixtures.nodes import events
from tests.support.released.nodes import released_node

DAY_US = 86_400_000_000
pytestmark = pytest.mark.slow


async def test_the_previous_release_keeps_the_mark_until_the_owner_sets_the_policy(tmp_path):
    with held_at(OLDEST_RUNNING):
        async with shoal.open(data_dir=tmp_path) as store:
            for name in "ab":
                await store.retention.provide(name, 10**6, create=True)
            await store.streams.append("a", ANY_VERSION, events(5))
    own = BuiltInPolicy("a", "a", max_bytes=10**6, roll_up_ms=3_600_000)
    async with released_node(tmp_path) as node, shoal.connect(node.url) as store:
        assert (await store.retention.list())[0] == own
        assert (await store.retention.get("a")).events == 0
        await store.retention.set("b", max_bytes=10**6, force=True)
        with pytest.raises(NotFound):
            await store.retention.provide("c", 10**6, create=True)
    async with shoal.open(data_dir=tmp_path) as store:
        first, second = await store.retention.list()
        assert (first, second.built_in, second.roll_up_ms) == (own, False, 3_600_000)


async def test_the_lag_of_a_clock_outlasts_the_previous_release(tmp_path):
    clock = FakeClock(quality="unknown")
    with held_at(OLDEST_RUNNING):
        async with shoal.open(data_dir=tmp_path, means=Dependencies(clock=clock)) as store:
            await store.streams.append("s", ANY_VERSION, events(5))
            clock.set_wall(START_US + 3 * DAY_US, "ntp")
            await store.streams.append("s", ANY_VERSION, events(1))
    async with released_node(tmp_path) as node, shoal.connect(node.url) as store:
        await store.streams.append("s", ANY_VERSION, events(1))
    async with shoal.open(data_dir=tmp_path, means=Dependencies(clock=clock)) as store:
        assert not (
            await store.streams.scavenge("s", before=START_US + DAY_US, require_snapshot=False)
        ).events
