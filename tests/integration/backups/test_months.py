"""Months of backups on a fake clock: whatever happens, each moment that the directory offers is restored exactly."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import closing, suppress
from pathlib import Path
from random import Random
from typing import Any

import apsw
import pytest

from shoal.base.clock import BUILD_EPOCH_US
from shoal.node.node import Dependencies, Node
from shoal.storage.backups.layout import Point, lines_in, restorable
from shoal.storage.backups.schedule import DAY_US
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION
from tests.support.backup_directories import one_round, restore_beside
from tests.support.fixtures.nodes import events, everything, opened, small
from tests.support.simulation.seeds import FIRST_SEED, in_soak

DAYS, ROUNDS_A_DAY = max(24, in_soak(120, otherwise=24)), 3


def roll_ups(data_dir: Path) -> list[Any]:
    with closing(apsw.Connection(str(next(data_dir.glob("db/*/main-*.db"))))) as connection:
        # The id of a row depends on how a node has batched its entries.
        return sorted(row[1:] for row in connection.execute("SELECT * FROM roll_up"))


async def state(node: Node) -> tuple[Any, list[Any]]:
    await node.hold()
    return await everything(node), await asyncio.to_thread(roll_ups, node.config.data_dir)


def points(disk: Path) -> list[Point]:
    (line,) = lines_in(disk)
    return line.points()


def put_back(image: Path, path: Path) -> None:
    if image.exists():
        shutil.rmtree(path)
        image.rename(path)


async def live(node: Node, random: Random, name: str) -> None:
    store = node.store("main")
    await store.streams.append("sensor", ANY_VERSION, events(random.randint(5, 20), size=200))
    await store.snapshots.save("sum", 0, {"at": name})
    if random.random() < 0.5:
        await store.streams.scavenge("sensor", keep_versions=10, require_snapshot=False)
    if random.random() < 0.1:
        await store.streams.append(name, ANY_VERSION, events(1))
        await store.streams.delete(name, hard=True)


async def killed_round(node: Node, disk: Path, steps: int) -> None:
    """Leave the disk as it was after some steps of a round."""
    left, image = iter(range(steps)), disk.with_name("disk-image")

    def step(_size: int) -> None:
        if next(left, None) is None:
            shutil.copytree(disk, image)
            raise RuntimeError("killed")

    with suppress(RuntimeError):
        await one_round(node, disk, step)
    await asyncio.to_thread(put_back, image, disk)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + in_soak(2, otherwise=1)))
async def test_months_of_backups_restore_at_random_moments(tmp_path: Path, seed: int) -> None:
    random, clock = Random(seed), FakeClock(BUILD_EPOCH_US + 100 * DAY_US)
    disk, data, states = tmp_path / "disk", tmp_path / "data", {}
    disk.mkdir()
    for day in range(DAYS):
        async with opened(small(data), Dependencies(clock=clock)) as node:
            if day == 0:
                await node.store("main").retention.set("sensor", max_count=10_000, roll_up_ms=3_600_000)
            for turn in range(ROUNDS_A_DAY):
                clock.advance(DAY_US // ROUNDS_A_DAY // 1_000)
                await live(node, random, f"gone-{day}-{turn}")
                luck = random.random() if turn < ROUNDS_A_DAY - 1 else 1
                if luck < 0.2:
                    with pytest.raises(FileNotFoundError):
                        await one_round(node, tmp_path / "unplugged")
                elif luck < 0.4:
                    await killed_round(node, disk, random.randrange(12))
                else:
                    await one_round(node, disk)
                states[clock.wall().epoch_us] = await state(node)
        kept, now_us = await asyncio.to_thread(points, disk), clock.wall().epoch_us
        assert restorable(kept) == kept
        ages = {now_us // DAY_US - each.made_us // DAY_US for each in kept}
        assert set(range(min(day, 8))) <= ages <= set(range(15))
        assert 1 + (day > 7) <= sum(each.kind == "full" for each in kept) <= 2
        assert len(kept) <= 15 + 2 * ROUNDS_A_DAY
        if random.random() < 0.3 or day == DAYS - 1:
            moment = random.choice(kept[-8:]).made_us
            async with opened(small(await asyncio.to_thread(restore_beside, disk, moment))) as node:
                assert await state(node) == states[moment]
    assert states[moment][1], "nothing was rolled up"
