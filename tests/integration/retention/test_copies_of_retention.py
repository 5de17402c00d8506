"""The mark of a built-in policy and the lag of a clock reach every copy of a store."""

from __future__ import annotations

from pathlib import Path

import pytest

from shoal.base.clock import SystemClock, WallReading
from shoal.node.node import Dependencies
from shoal.store.local import LocalStore
from shoal.testing.clock import START_US, FakeClock
from shoal.types import ANY_VERSION, BuiltInPolicy
from tests.damage.test_salvage_cases import salvaged
from tests.support.fixtures.backups import back_up, restored
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.nodes import events, opened, small

DAY_US = 86_400_000_000
OWN = BuiltInPolicy("s", "s", max_bytes=10**6, roll_up_ms=3_600_000)


class Settable(SystemClock):
    """A running clock that is 60 days behind until it is set."""

    is_set = False

    def wall(self) -> WallReading:
        now_us = super().wall().epoch_us
        return WallReading(now_us + 60 * DAY_US, "ntp") if self.is_set else WallReading(now_us, "unknown")


async def provide(store: LocalStore) -> None:
    for name in "s", "removed":
        await store.retention.provide(name, 10**6, create=True)


@pytest.mark.parametrize("copy", ["restore", "increment", "salvage"])
async def test_both_survive_a_restore_and_a_salvage(tmp_path: Path, copy: str) -> None:
    config = small(tmp_path / "old")
    async with opened(config, Dependencies(clock=FakeClock(quality="unknown"))) as node:
        chain = [await back_up(node, tmp_path / "base")] if copy == "increment" else []
        await provide(store := node.store("main"))
        await store.retention.remove("removed")
        await store.streams.append("s", ANY_VERSION, events(5))
        chain.append(await back_up(node, tmp_path / "backup", *chain))
    new = (await salvaged(config))[1] if copy == "salvage" else await restored(chain, tmp_path / "new")
    async with opened(new, Dependencies(clock=FakeClock(START_US + 60 * DAY_US))) as node:
        await provide(store := node.store("main"))
        assert await store.retention.list() == [OWN]
        for days, expired in (59, 0), (61, 4):
            before = START_US + days * DAY_US
            assert (
                await store.streams.scavenge("s", before=before, require_snapshot=False)
            ).events == expired


async def test_both_reach_a_later_leader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        cluster.clock = lambda: clock
        clock = Settable()
        await cluster.grow(2)
        first, second = (cluster.up[each].node.node.store("main") for each in ("n1", "n2"))
        await second.retention.provide("s", 10**6, create=True)
        await first.streams.append("s", ANY_VERSION, events(5))
        before = clock.wall().epoch_us + 59 * DAY_US
        await cluster.restore_leader("n2")
        clock.is_set = True
        assert await first.retention.list() == [OWN]
        assert (await first.streams.scavenge("s", before=before, require_snapshot=False)).events == 0
