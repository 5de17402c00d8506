"""`shoal backup`, `verify` and `restore` with a directory."""

from __future__ import annotations

import asyncio
import os
import shlex
from functools import partial
from pathlib import Path

import pytest

from shoal.base.futures import cancel_and_wait
from shoal.node.node import Dependencies
from shoal.server.shoald import Shoald
from shoal.storage.backups.keeper import Keeper
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION
from shoal_host.arguments.options import Target
from shoal_host.commands.data import backup_directory
from tests.support.backup_directories import content_of
from tests.support.fixtures.cli import run
from tests.support.fixtures.http_node import configured, running_node
from tests.support.fixtures.nodes import events, everything, opened, small
from tests.support.waiting import eventually


async def shoal(*arguments: str | Path, code: int = 0) -> str:
    result = await asyncio.to_thread(run, *map(str, arguments))
    assert result.exit_code == code, result.output
    return result.output


async def test_a_damaged_round_costs_only_what_follows_it(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    assert "create it" in await shoal("backup", disk, "--every", "1m", code=2)
    disk.mkdir()
    assert "has no backups" in await shoal("verify", disk, code=2)
    async with running_node(tmp_path / "data") as server:
        assert "never" in (await asyncio.to_thread(run, "status", "--url", server.url)).output
        for number in range(4):
            await server.append("s", number)
            assert "added" in await shoal("backup", disk, "--url", server.url)
        assert "nothing has changed" in await shoal("backup", disk, "--last", "--url", server.url)
        assert "last at" in (await asyncio.to_thread(run, "status", "--url", server.url)).output
    assert "the backup is intact" in await shoal("verify", disk)
    await shoal("restore", disk, "--data-dir", tmp_path / "whole")
    assert "the oldest backup" in await shoal(
        "restore", disk, "--until", "2d", "--data-dir", tmp_path / "part", code=2
    )

    damaged = (await asyncio.to_thread(sorted, disk.rglob("*-round-*")))[1]
    damaged.write_bytes(b"rot")
    assert damaged.name in await shoal("verify", disk, code=7)
    advice = (await shoal("restore", disk, "--data-dir", tmp_path / "part", code=7)).split()[-2:]
    await shoal("restore", disk, *advice, "--data-dir", tmp_path / "part")
    for name, expected in (("whole", [0, 1, 2, 3]), ("part", [0, 1])):
        async with opened(small(tmp_path / name)) as node:
            assert [event.data for event in await node.store("main").streams.read("s")] == expected


async def test_a_file_that_is_named_like_a_directory_brings_a_warning(tmp_path: Path) -> None:
    async with running_node(tmp_path / "data") as server:
        assert "create the directory first" in await shoal(
            "backup", tmp_path / "backups", "--url", server.url
        )
        assert "warning" not in await shoal("backup", tmp_path / "monday.shoal", "--url", server.url)


async def test_an_empty_directory_in_the_place_of_backups_brings_a_warning(tmp_path: Path) -> None:
    (disk := tmp_path / "disk").mkdir()
    async with running_node(tmp_path / "data") as server:
        for _ in range(2):
            assert "mounted" not in await shoal("backup", disk, "--url", server.url)
        await asyncio.to_thread(disk.rename, tmp_path / "away")
        disk.mkdir()
        assert "mounted" in await shoal("backup", disk, "--url", server.url)


@pytest.fixture
def mounts(tmp_path: Path, monkeypatch) -> set[Path]:
    """The directories that count as mount points."""
    mounted: set[Path] = set()
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "my state"))
    monkeypatch.setattr(os.path, "ismount", lambda path: path in mounted or path == path.parent)
    return mounted


@pytest.mark.sampled
@pytest.mark.parametrize("name", ["link", "usb/a/b", "usb"])
async def test_a_directory_is_refused_while_its_disk_is_not_mounted(tmp_path, mounts, name) -> None:
    def change_disk(former: str, *, is_mounted: bool) -> None:
        if usb.exists():
            usb.rename(tmp_path / former)
        (usb / "a/b" if is_mounted else usb).mkdir(parents=True)
        (mounts.add if is_mounted else mounts.remove)(usb)

    usb, directory = tmp_path / "usb", tmp_path / name
    (tmp_path / "link").symlink_to("usb/a")
    async with running_node(tmp_path / "data") as server:
        backup = partial(shoal, "backup", directory, "--url", server.url)
        for disk in ("first", "new"):
            await asyncio.to_thread(change_disk, f"card before {disk}", is_mounted=True)
            assert "added" in await backup()
            await asyncio.to_thread(change_disk, disk, is_mounted=False)
            for options in ((), (), ("--every", "1m"), ("--last",)):
                error = await backup(*options, code=1)
                assert f"no longer mounted at {usb}" in error
            assert await asyncio.to_thread(os.listdir, usb) == []
        command, record = shlex.split(error.split("`")[1])
        assert command == "rm"
        await asyncio.to_thread(os.unlink, record)
        await asyncio.to_thread(lambda: directory.resolve().mkdir(parents=True, exist_ok=True))
        for _ in range(2):
            await backup()


@pytest.mark.slow
async def test_a_running_command_refuses_old_backups_beneath_the_mount_point(
    tmp_path, mounts, capsys
) -> None:
    (usb := tmp_path / "usb").mkdir()
    mounts.add(usb)
    async with running_node(tmp_path / "data") as server:
        await shoal("backup", usb, "--url", server.url)
        target = Target((server.url,), None, "main")
        keeping = asyncio.create_task(backup_directory.keep(usb, target, {}, 1_000, as_json=False))
        await eventually(lambda: capsys.readouterr().out)
        mounts.clear()
        await eventually(lambda: "no longer mounted" in capsys.readouterr().err)
        await cancel_and_wait(keeping)


@pytest.mark.slow
async def test_a_long_round_counts_while_it_advances_and_a_stop_makes_a_last_one(
    tmp_path, monkeypatch
) -> None:
    async def tidy(self: Keeper) -> None:
        while True:
            self._directory.progress(0)
            began.set()
            await asyncio.sleep(0.005)

    async def is_missed() -> bool:
        return any(each.kind == "backup-stopped" for each in await job.findings(names=True))

    (disk := tmp_path / "disk").mkdir()
    clock, began = FakeClock(), asyncio.Event()
    monkeypatch.setattr(Keeper, "tidy", tidy)
    monkeypatch.setattr(backup_directory, "BEAT_S", 0.02)
    async with Shoald(configured(tmp_path / "data", None), Dependencies(clock=clock)) as server:
        job, target = server._node.jobs.backups, Target(tuple(server.urls), None, "main")
        keeping = asyncio.create_task(backup_directory.keep(disk, target, {}, 1_000, as_json=False))
        await began.wait()
        last_us = job.last_us
        clock.advance(300_000)
        await eventually(lambda: job._remote_ms == clock.monotonic_ms())
        assert (await is_missed(), job.last_us) == (False, last_us)
        await server._node.store("main").streams.append("s", ANY_VERSION, events(1))
        keeping.cancel()
        await asyncio.wait([keeping])
        assert await content_of(disk) == await everything(server._node)
        clock.advance(20_000)
        assert await is_missed()
