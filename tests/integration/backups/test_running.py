"""Backups keep running through power cuts, full disks, damage and stops."""

from __future__ import annotations

import asyncio
import errno
import os
import threading
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from shoal.base.clock import BUILD_EPOCH_US
from shoal.errors import StorageError
from shoal.node.archives import why_unwritable
from shoal.node.node import Dependencies, Node
from shoal.storage.backups import directory
from shoal.storage.backups.directory import UNFINISHED, BackupDirectory
from shoal.storage.backups.layout import Point, lines_in, restorable
from shoal.storage.backups.schedule import DAY_US, outdated
from shoal.storage.backups.selection import flaw_of
from shoal.storage.disk.files import RealFiles
from shoal.storage.disk.marked import MARKER, marked_device
from shoal.storage.engine.damage import Damage
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION
from tests.support.backup_directories import content_of, one_round
from tests.support.disk.power_cut import PowerCutDisk
from tests.support.disk.power_cut_images import build_image
from tests.support.fixtures.nodes import events, everything, opened, small
from tests.support.waiting import eventually

HOUR_MS = 3_600_000


class FakeSmallDisk(RealFiles):
    """Is full for as long as `obstacle` exists."""

    def __init__(self, obstacle: Path) -> None:
        self._obstacle = obstacle

    def write(self, fd: int, data: bytes, offset: int) -> None:
        if self._obstacle.exists():
            raise OSError(errno.ENOSPC, "full")
        super().write(fd, data, offset)


@pytest.fixture
def disk(tmp_path: Path) -> Path:
    (tmp_path / "disk").mkdir()
    (tmp_path / "disk" / MARKER).touch()
    return tmp_path / "disk"


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    async with opened(small(tmp_path / "data"), Dependencies(clock=FakeClock(BUILD_EPOCH_US))) as made:
        yield made


def points_in(disk: Path) -> list[Point]:
    return [point for line in lines_in(disk) for point in line.points()]


async def listed(disk: Path) -> list[Point]:
    return await asyncio.to_thread(points_in, disk)


async def append(node: Node) -> None:
    await node.store("main").streams.append("s", ANY_VERSION, events(1))


async def after(node, disk: Path, *days: int, files=None) -> list[Point]:
    """Change the store and make a round after each of these numbers of days."""
    for each in days:
        node.dependencies.clock.advance(each * 24 * HOUR_MS)
        await append(node)
        await one_round(node, disk, files=files)
    return await listed(disk)


@pytest.mark.sampled
@pytest.mark.parametrize("days", [(0, 0, 1, 7, 7, 7), (0, 0)])
async def test_a_power_cut_at_any_step_keeps_every_finished_round(tmp_path, node, disk, days):
    def check() -> None:
        for cut in range(len(power.log.entries) + 1):
            for seed in range(3):
                image = build_image(power.log, tmp_path / "image", cut, 3 * cut + seed)
                points = points_in(image.path)
                assert not any(flaw_of(each, lambda _: None) for each in points), image.describe()
                if image.marks:
                    assert restorable(points)[-1].entry >= image.marks[-1], image.describe()
        assert power.unrecorded() == [directory.LOCK]
        assert not [*(disk / UNFINISHED).iterdir()]

    with closing(await asyncio.to_thread(PowerCutDisk, disk)) as power:
        for each in days:
            power.mark((await after(node, disk, each, files=power.files))[-1].entry)
        await asyncio.to_thread(check)


async def test_a_full_disk_gives_up_its_oldest_files_and_no_more(node, disk):
    before = await after(node, disk, 0, 7, 0, 1)
    (foreign := before[0].path.with_name("mine")).write_bytes(b"kept")
    points = await after(node, disk, 0, files=FakeSmallDisk(before[0].path))
    assert [each.kind for each in points] == ["full", "round", "round", "day", "round"]
    with pytest.raises(OSError, match="full"):
        await after(node, disk, 0, files=FakeSmallDisk(disk))
    assert [each.kind for each in await listed(disk)] == ["full", "day", "round"]
    assert foreign.read_bytes() == b"kept"


@pytest.mark.sampled
@pytest.mark.parametrize("trouble", ["damaged node", "other store", "rotten file", "wrong content"])
async def test_a_full_disk_gives_up_nothing_that_may_be_needed(tmp_path, node, disk, monkeypatch, trouble):
    before = await after(node, disk, 0, 7)
    if trouble == "damaged node":
        node.engine.note_damage(Damage("main", "altered", "a bit", (1, 1)))
    elif trouble == "rotten file":
        monkeypatch.setattr("shoal.storage.backups.keeper.SMALL_BYTES", 0)
        before[-1].path.write_bytes(b"rot")
    elif trouble == "wrong content":
        monkeypatch.setattr(BackupDirectory, "problem_of", lambda *_: "an event is missing")
    async with opened(small(tmp_path / "other"), Dependencies(clock=FakeClock())) as other:
        with pytest.raises(OSError, match="full"):
            await after(other if trouble == "other store" else node, disk, 0, files=FakeSmallDisk(disk))
    assert await listed(disk) == before


async def test_nothing_is_pruned_unless_the_newest_chain_can_be_restored(node, disk, monkeypatch):
    before = await after(node, disk, 0, 1)
    monkeypatch.setattr(BackupDirectory, "problem_of", lambda *_: "an event is missing")
    with pytest.raises(StorageError, match="an event is missing"):
        await after(node, disk, 1)
    assert {*before} < {*await listed(disk)}


async def test_a_rotten_full_backup_does_not_count_as_a_successor(node, disk):
    first, second = [each for each in await after(node, disk, 0, 7) if each.kind == "full"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("shoal.storage.backups.keeper.SMALL_BYTES", 0)
        second.path.write_bytes(b"rot")
        assert first in await after(node, disk, 7, 7)


def test_rounds_stay_for_a_day_after_the_increment_that_covers_them():
    kinds = [(0, "full"), (1, "round"), (1, "day"), (2, "round"), (2, "day")]
    points = [Point(n, day * DAY_US, kind, n, "", str(n), "") for n, (day, kind) in enumerate(kinds)]
    assert outdated(points[:3], points[:3], 2 * DAY_US - 1) == []
    assert outdated(points, points, 2 * DAY_US) == [points[1]]


async def test_a_running_node_heals_within_an_hour_and_makes_daily_increments(tmp_path, disk):
    async def wait(hours: int) -> list[Point]:
        for step_ms in (hours * HOUR_MS, 1, 1):  # a whole round lies between the first report and the third
            clock.advance(step_ms)
            await eventually(lambda: node.jobs.backups.last_us == clock.epoch_ms() * 1_000)
        return await listed(disk)

    clock = FakeClock(BUILD_EPOCH_US)
    config = replace(small(tmp_path / "data"), backup_dir=disk, backup_every=0.01)
    async with opened(config, Dependencies(clock=clock)) as node:
        await wait(0)
        await append(node)
        (await wait(0))[-1].path.write_bytes(b"rot")
        assert (await wait(1))[-1].kind == "step"
        assert (await wait(24))[-1].kind == "day"


@pytest.mark.sampled
@pytest.mark.parametrize("has_backups", [False, True])
async def test_an_orderly_stop_makes_a_last_round(tmp_path, disk, has_backups):
    async with opened(replace(small(tmp_path / "data"), backup_dir=disk)) as node:
        if has_backups:
            await one_round(node, disk)
        await append(node)
        expected = await everything(node)
    assert await content_of(disk) == expected


async def test_a_last_round_without_the_disk_names_that_cause(tmp_path, disk, caplog):
    async with opened(replace(small(tmp_path / "data"), backup_dir=disk)) as node:
        await append(node)
        (disk / MARKER).unlink()
    [warning] = [line for line in caplog.messages if "last round" in line]
    assert warning.endswith("its disk is probably not mounted")


@pytest.mark.slow
async def test_a_long_verification_is_no_problem_and_gives_way_to_the_last_round(tmp_path, disk, monkeypatch):
    def verify(self: BackupDirectory, _chain: object) -> None:
        while not threading.Event().wait(0.001):
            self.progress(0)
            steps.append(clock.monotonic_ms())

    clock, steps = FakeClock(BUILD_EPOCH_US), []
    async with opened(small(tmp_path / "data"), Dependencies(clock=clock)) as node:
        await after(node, disk, 0, 1)
    clock.advance(24 * HOUR_MS)
    monkeypatch.setattr(BackupDirectory, "problem_of", verify)
    config = replace(small(tmp_path / "data"), backup_dir=disk, backup_every=0.01)
    async with opened(config, Dependencies(clock=clock)) as node:
        await eventually(lambda: steps)
        clock.advance(300_000)
        await eventually(lambda: steps.count(clock.monotonic_ms()) > 1)
        assert await node.jobs.backups.findings(names=True) == []
        await append(node)
        expected = await everything(node)
    assert await content_of(disk) == expected


def test_a_read_only_disk_is_not_taken_for_a_matter_of_permissions(disk, monkeypatch):
    monkeypatch.setattr(os, "access", lambda *_: False)
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((0,) * 8 + (os.ST_RDONLY, 0)))
    with pytest.raises(OSError, match="Read-only") as raised:
        marked_device(disk)
    assert "fsck" in why_unwritable(raised.value, disk)[1]
