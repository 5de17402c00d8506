"""`shoal backup`, `verify` and `restore` with a directory."""

from __future__ import annotations

import asyncio
from pathlib import Path

from tests.support.fixtures.cli import run
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.nodes import opened, small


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
