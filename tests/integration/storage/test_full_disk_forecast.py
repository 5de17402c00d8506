"""A node on a small disk, whose clock a test moves by days, warns in time and gives advice that works."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from shoal.node.forecast import watch
from shoal.node.forecast.history import HOUR_MS
from shoal.server.shoald import Shoald
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.files import RealFiles
from shoal.store import retention
from shoal.system.node_files import GROWTH_FILE
from shoal.testing.clock import FakeClock
from tests.support.fixtures.http_node import HttpNode, configured
from tests.support.fixtures.tokens import add, bearer
from tests.support.waiting import TIMEOUT_S, eventually

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a loaded machine from responding with the previous forecast."""
    monkeypatch.setattr(watch, "FRESH_S", TIMEOUT_S)


class Board(RealFiles):
    """A clock, and a disk of which only the node's files and `foreign_bytes` use space."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.clock = FakeClock()
        self.size_bytes = 10**9
        self.foreign_bytes = 0

    def free_bytes(self, path: Path) -> int:
        used = self.foreign_bytes
        for file in self.directory.rglob("*"):
            with suppress(FileNotFoundError):
                used += file.stat().st_size
        return max(0, self.size_bytes - used)

    async def leave_free(self, count: int) -> None:
        self.size_bytes += count - await asyncio.to_thread(self.free_bytes, self.directory)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[HttpNode]:
        config = configured(self.directory, {"storage": {"reserve_bytes": 0, "segment_bytes": 65536}})
        dependencies = Dependencies(clock=self.clock, files=self)
        async with Shoald(config, dependencies) as shoald, aiohttp.ClientSession() as session:
            node = HttpNode(shoald.urls[0], session)
            await health(node)
            yield node

    async def record(
        self, node: HttpNode, hours: int, also: Callable[[], Awaitable[object]] | None = None
    ) -> None:
        """Append about 100 kB in every six hours, and call `also` as often."""
        for _ in range(hours // 6):
            for name, count in (("air-1", 50), ("air-2", 40), ("door", 2)):
                assert (await node.append(name, *["x" * 850] * count)).status == 201
            if also is not None:
                await also()
            self.clock.advance(6 * HOUR_MS)
            await health(node)


class SteadyBoard(Board):
    """A board whose free space changes only by `leave_free`, and not with checkpoints in the background."""

    def free_bytes(self, path: Path) -> int:
        return self.size_bytes


async def health(node: HttpNode, **settings: Any) -> Any:
    return (await node.call("GET", "/v1/health", **settings)).json


async def advised(node: HttpNode) -> list[list[str]]:
    """Return the words of each command that the warning advises."""
    (problem,) = (await health(node))["problems"]
    return [shlex.split(each) for each in re.findall("`shoal (retention set [^`]*)`", problem)]


async def shoal(node: HttpNode, *words: str) -> str:
    process = await asyncio.create_subprocess_exec(
        *(Path(sys.executable).with_name("shoal"), *words),
        env=os.environ | {"SHOAL_URL": node.url},
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
    )
    output, _ = await process.communicate()
    assert process.returncode == 0, output
    return output.decode()


async def test_the_command_that_doctor_shows_ends_the_warning(tmp_path: Path) -> None:
    board = Board(tmp_path)
    async with board.running() as node:
        await board.record(node, 24)
        assert (await health(node))["days_until_full"] is None
        await node.append("imported", *["x" * 5000] * 150)
        await board.record(node, 54)
        assert (await health(node))["problems"] == []
        await board.leave_free(8_000_000)
        found = await health(node)
        assert found["days_until_full"] == pytest.approx(20, rel=0.15)
        assert found["level"] != "ok"
        assert "air-1, air-2" in found["problems"][0]
        assert "imported" not in found["problems"][0]
        (command,) = re.findall("`shoal (retention set 'air-[^`]*)`", await shoal(node, "doctor"))
        assert "--roll-up 1h" in command
        await shoal(node, *shlex.split(command))
        assert (await health(node))["problems"] == []


async def test_nights_without_power_count_and_a_damaged_file_is_harmless(tmp_path: Path) -> None:
    board = Board(tmp_path)
    for _ in range(4):
        async with board.running() as node:
            await board.record(node, 12)
        board.clock.advance(12 * HOUR_MS)
    async with board.running() as node:
        await board.leave_free(8_000_000)
        assert (await health(node))["days_until_full"] == pytest.approx(40, rel=0.15)
    await asyncio.to_thread((tmp_path / GROWTH_FILE).write_bytes, b"\x92\xc4")
    async with board.running() as node:
        assert (await health(node))["days_until_full"] is None


async def test_only_a_token_for_all_streams_gets_names(tmp_path: Path) -> None:
    board = Board(tmp_path)
    async with board.running() as node:
        await board.record(node, 54)
    whole, limited = await add(tmp_path, "read"), await add(tmp_path, "read", ["door"])
    async with board.running() as node:
        await board.leave_free(4_000_000)
        assert "air-1" in str(await health(node, headers=bearer(whole)))
        found = await health(node, headers=bearer(limited))
        assert found["days_until_full"] < 30
        assert found["problems"]
        metrics = (await node.call("GET", "/metrics", headers=bearer(whole))).body.decode()
        assert float(re.findall(r"\nshoal_disk_full_in_seconds (\S+)", metrics)[0]) < 30 * 86_400
        assert "air-" not in f"{found} {await health(node)} {metrics}"


async def test_another_program_that_fills_the_disk_is_noticed(tmp_path: Path) -> None:
    board = Board(tmp_path)
    async with board.running() as node:
        for _ in range(3):
            board.foreign_bytes += 50_000_000
            board.clock.advance(24 * HOUR_MS)
            found = await health(node)
        assert found["days_until_full"] == pytest.approx(17, abs=0.5)
        assert "Files other than the databases" in found["problems"][0]


async def test_rare_but_large_events_are_named_and_a_policy_for_others_does_not_hide_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "SAMPLED_PER_DAY", 4)  # as few of the events as on a busy board
    board = SteadyBoard(tmp_path)
    async with board.running() as node:
        await board.record(node, 78, partial(node.append, "camera", "x" * 400_000))
        await shoal(node, "retention", "set", "air-*", "--max-age", "5d")
        await board.leave_free(32_000_000)
        found = await health(node)
        assert found["days_until_full"] == pytest.approx(19, rel=0.15)
        assert "grow most are camera" in found["problems"][0]
        (command,) = await advised(node)
        assert command[2] == "camera"
        await shoal(node, *command)
        assert (await health(node))["problems"] == []


async def test_a_policy_does_not_hide_the_growth_of_snapshots(tmp_path: Path) -> None:
    board, versions = SteadyBoard(tmp_path), iter(range(100))
    async with board.running() as node:

        async def save_snapshot() -> None:
            path = f"/v1/streams/door/snapshots/{next(versions)}"
            assert (await node.call("PUT", path, {"data": "x" * 900_000})).status < 300

        await board.record(node, 78, save_snapshot)
        await shoal(node, "retention", "set", "*", "--max-age", "5d")
        await board.leave_free(64_000_000)
        assert (await health(node))["days_until_full"] == pytest.approx(19, rel=0.15)
        assert await advised(node) == []
        assert "old snapshots" in (await health(node))["problems"][0]


async def test_an_import_of_many_streams_changes_neither_the_advice_nor_its_effect(tmp_path: Path) -> None:
    board = SteadyBoard(tmp_path)
    board.clock.set_wall(board.clock.wall().epoch_us, "rtc")  # so that the advice has a limit of bytes
    async with board.running() as node:
        await board.record(node, 48)
        for number in range(20):
            await node.append(f"old-{number}", *[0] * 400)
        await board.record(node, 48)
        await board.leave_free(8_000_000)
        (command,) = await advised(node)
        age_days = int(command[command.index("--max-age") + 1].removesuffix("d"))
        assert int(command[command.index("--max-bytes") + 1]) == pytest.approx(age_days * 200_000, rel=0.3)
        await shoal(node, *command)
        days = (await health(node))["days_until_full"]
        assert days is None or days > 200


async def test_a_restart_does_not_excuse_a_policy_that_removes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def remove_nothing(*_: object, **__: object) -> int:
        return 0

    monkeypatch.setattr(retention.LocalRetention, "enforce", remove_nothing)
    board = SteadyBoard(tmp_path)
    async with board.running() as node:
        await shoal(node, "retention", "set", "*", "--max-count", "10")
        await board.record(node, 144)
        await board.leave_free(8_000_000)
        assert (await health(node))["days_until_full"] == pytest.approx(20, rel=0.15)
    async with board.running() as node:
        await board.leave_free(8_000_000)
        assert (await health(node))["days_until_full"] == pytest.approx(20, rel=0.15)
    board.clock.advance(30 * 24 * HOUR_MS)
    async with board.running() as node:
        assert (await health(node))["problems"] == []  # after a long pause, any policy is behind


async def test_the_forecast_follows_a_directory_that_moves_to_another_disk(tmp_path: Path) -> None:
    board = SteadyBoard(tmp_path / "card")
    async with board.running() as node:
        await board.record(node, 78)
    board.directory = await asyncio.to_thread(board.directory.rename, tmp_path / "smaller")
    await board.leave_free(8_000_000)
    async with board.running() as node:
        await board.record(node, 6)
        await board.leave_free(8_000_000)
        assert (await health(node))["days_until_full"] == pytest.approx(20, rel=0.15)


async def test_a_file_that_can_be_neither_read_nor_written_is_reported_and_stops_nothing(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    board = SteadyBoard(tmp_path)
    async with board.running():
        pass
    await asyncio.to_thread((tmp_path / GROWTH_FILE).unlink)
    await asyncio.to_thread((tmp_path / GROWTH_FILE).mkdir)
    async with board.running() as node:
        await board.record(node, 54)
        await board.leave_free(8_000_000)
        assert (await health(node))["days_until_full"] == pytest.approx(20, rel=0.15)
        assert f"saving {GROWTH_FILE} failed" in str(await health(node))
    assert "cannot be read" in caplog.text


async def test_a_new_policy_that_has_removed_the_sampled_events_ends_the_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retention, "INTERVAL_S", 0.05)
    board = SteadyBoard(tmp_path)
    async with board.running() as node:
        await board.record(node, 78)
        await board.leave_free(8_000_000)
        assert (await health(node))["problems"]
        await shoal(node, "retention", "set", "*", "--max-count", "1")
        await eventually(
            lambda: node.call("GET", "/v1/events?limit=9"), lambda reply: len(reply.json["events"]) != 9
        )
        board.clock.advance(2 * HOUR_MS)
        assert (await health(node))["days_until_full"] is None
