"""Real stores record their origins, and the commands follow them or let the owner choose."""

from __future__ import annotations

import asyncio
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from shoal.base.clock import BUILD_EPOCH_US
from shoal.errors import InvalidRequest
from shoal.node.node import Dependencies
from shoal.storage.backups.layout import lines_in
from shoal.storage.backups.selection import select
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, timestamp
from tests.support.backup_directories import one_round, restore_beside
from tests.support.fixtures.cli import run
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.nodes import events, opened, small

DAY_US = 86_400_000_000


@pytest.fixture
def disk(tmp_path: Path) -> Path:
    (tmp_path / "a stick/shoal/backups").mkdir(parents=True)
    return tmp_path / "a stick/shoal/backups"


def live(data: Path, disk: Path | None, day: int = 0, appends: int = 1) -> int:
    """Run a node on a day, append events one by one, back them up, and return the number of all events."""

    async def work() -> int:
        clock = FakeClock(BUILD_EPOCH_US + day * DAY_US)
        async with opened(small(data), Dependencies(clock=clock)) as node:
            for _ in range(appends):
                await node.store("main").streams.append("s", ANY_VERSION, events(1))
            if disk:
                await one_round(node, disk)
            return node.store("main").head

    return asyncio.run(work())


def shoal(*arguments: str | Path, code: int = 0) -> str:
    result = run(*map(str, arguments), stdin="1\n")
    assert result.exit_code == code, result.output
    return result.output


@pytest.mark.slow
def test_restores_in_a_row_are_followed_whatever_the_clocks_say(tmp_path: Path, disk: Path) -> None:
    live(tmp_path / "first", disk, 300)
    live(tmp_path / "new card", disk, 400, appends=0)
    for count, day in enumerate((200, 100, 0), 2):
        assert live(restore_beside(disk), disk, day) == count
    for line in lines_in(disk)[2:4]:
        shutil.rmtree(line.path)
    for top in (disk, disk.parent, disk.parent.parent):
        assert select(top).paths[0].parent == lines_in(disk)[-1].path
        assert ["shoal-2-" in each for each in select(top).warnings] == [True]


@pytest.mark.slow
@pytest.mark.parametrize("source", ["data", "backups"])
def test_origins_outlast_histories_without_a_backup(tmp_path: Path, disk: Path, source: str) -> None:
    for day in (0, 2):
        live(tmp_path / "first", disk, day)
    (elsewhere := tmp_path / "elsewhere").mkdir()
    live(second := restore_beside(disk), elsewhere)
    if source == "data":
        shoal("salvage", "--data-dir", second, "--to", tmp_path / "third")
    else:
        (empty := tmp_path / "empty").mkdir()
        shoal("salvage", "--data-dir", empty, "--to", tmp_path / "third", "--backup", elsewhere, code=7)
    for each in (disk, elsewhere):
        live(tmp_path / "third", each)
        assert (select(each).paths[0].parent.name[-7:], select(each).warnings) == ("-from-1", [])


@pytest.mark.slow
def test_folders_of_earlier_releases_show_where_they_began(
    tmp_path: Path, disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shoal.node.backups.files.origins_of", lambda _: {})
    live(tmp_path / "first", disk, 9)
    live(restore_beside(disk), disk, appends=9)
    assert select(disk).paths[0].parent.name.endswith("-from-1")
    live(tmp_path / "first", disk, 9)
    with pytest.raises(InvalidRequest, match="name one of the folders"):
        select(disk)


@pytest.mark.slow
async def test_a_new_node_that_finds_other_backups_names_the_restore(tmp_path: Path, disk: Path) -> None:
    await asyncio.to_thread(live, tmp_path / "first", disk)
    async with running_node(tmp_path / "new") as server:
        assert "`shoal restore`" in await asyncio.to_thread(shoal, "backup", disk, "--url", server.url)


@pytest.fixture
def rehearsed(tmp_path: Path, disk: Path) -> Path:
    """A disk with a store of two events, and its copy, which has ten."""
    live(tmp_path / "first", disk)
    live(restore_beside(disk), disk, appends=9)
    live(tmp_path / "first", disk)
    (tmp_path / "empty").mkdir()
    return disk.parent.parent


def test_without_a_terminal_each_command_lists_the_folders_and_refuses(
    tmp_path: Path, rehearsed: Path
) -> None:
    for command in (
        ("restore", "--yes", "--data-dir", tmp_path / "new"),
        ("verify",),
        ("salvage", "--data-dir", tmp_path / "empty", "--to", tmp_path / "new", "--backup"),
    ):
        said = shoal(*command, rehearsed, code=2)
        assert (said.count("B)\n"), "name one of the folders" in said) == (2, True)


@pytest.mark.slow
def test_on_a_terminal_the_owner_chooses(tmp_path: Path, rehearsed: Path) -> None:
    keyboard, terminal = os.openpty()
    with os.fdopen(keyboard, "wb", 0) as keys, os.fdopen(terminal, "rb") as stdin:
        keys.write(b"\n3\n1\n")
        command = [
            Path(sys.executable).with_name("shoal"),
            "restore",
            rehearsed,
            "--data-dir",
            tmp_path / "new",
        ]
        subprocess.run(command, stdin=stdin, check=True, timeout=100)
    assert live(tmp_path / "new", None, appends=0) == 2


@pytest.mark.slow
def test_if_a_time_is_ambiguous_the_owner_names_a_listed_file(tmp_path: Path, disk: Path) -> None:
    for day in (1, 2, 4, 0):
        live(tmp_path / "first", disk, day)
    until = timestamp(BUILD_EPOCH_US + 3 * DAY_US)
    said = shoal("restore", disk, "--until", until, "--data-dir", tmp_path / "new", code=2)
    file = said.splitlines()[0].split("Z: ")[1]
    assert "is intact" in shoal("verify", file)
    shoal("restore", file, "--data-dir", tmp_path / "new")
    assert live(tmp_path / "new", None, appends=0) == 2


@pytest.mark.slow
async def test_the_advice_keeps_the_readings_since_a_mistake(
    tmp_path: Path, disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def real(*words: str | Path) -> str:
        command = [Path(sys.executable).with_name("shoal"), *words]
        return subprocess.check_output(command, stderr=subprocess.STDOUT, text=True)

    monkeypatch.chdir(tmp_path)
    async with running_node(tmp_path / "first") as server:
        for number in range(3):
            await server.append("s", number)
        await asyncio.to_thread(shoal, "backup", disk, "--url", server.url)
        until = timestamp((await asyncio.to_thread(select, disk)).made_us)
        await server.call("DELETE", "/v1/streams/s")
        await server.append("s", 3)
        await asyncio.to_thread(shoal, "backup", disk, "--url", server.url)
    said = await asyncio.to_thread(shoal, "restore", disk, "--until", until, "--data-dir", "new")
    export, take = (
        shlex.split(line, comments=True)[1:] for line in said.splitlines() if line.startswith("  shoal")
    )
    async with running_node(tmp_path / "new") as server:
        await server.append("s", 4)
        await asyncio.to_thread(shoal, "backup", disk, "--url", server.url)
        await asyncio.to_thread(real, *export)
        await asyncio.to_thread(real, *take, "--url", server.url)
        read = await server.call("GET", "/v1/streams/s")
    assert [event["data"] for event in read.json["events"]] == [0, 1, 2, 4, 3]
