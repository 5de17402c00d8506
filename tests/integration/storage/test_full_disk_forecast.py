"""A node on a small disk, whose clock a test moves by days, warns in time and gives advice that works."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from shoal.node.forecast.history import HOUR_MS
from shoal.node.forecast.watch import GROWTH_FILE
from shoal.server.shoald import Shoald
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.files import RealFiles
from shoal.testing.clock import FakeClock
from tests.support.fixtures.http_node import HttpNode, configured
from tests.support.fixtures.tokens import add, bearer

pytestmark = pytest.mark.slow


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

    async def record(self, node: HttpNode, hours: int) -> None:
        """Append about 100 kB in every six hours."""
        for _ in range(hours // 6):
            for name, count in (("air-1", 50), ("air-2", 40), ("door", 2)):
                assert (await node.append(name, *["x" * 850] * count)).status == 201
            self.clock.advance(6 * HOUR_MS)
            await health(node)


async def health(node: HttpNode, **settings: Any) -> Any:
    return (await node.call("GET", "/v1/health", **settings)).json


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
