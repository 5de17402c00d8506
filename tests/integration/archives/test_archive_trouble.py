"""Tests that a failure to write to an archive appears in every report of the node's problems."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from shoal.http import board_health
from shoal.node.node import Dependencies
from shoal.storage.disk.files import RealFiles
from shoal.storage.disk.marked import MARKER
from shoal_host.group import main
from tests.support.archives import disk, with_archives
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.nodes import opened
from tests.support.waiting import equal_to, eventually


async def test_a_full_disk_is_reported_before_any_write(tmp_path: Path) -> None:
    usb = disk(tmp_path / "usb")

    class FullUsb(RealFiles):
        def free_bytes(self, path: Path) -> int:
            return 0 if path == usb else super().free_bytes(path)

    async with opened(with_archives(tmp_path / "data", usb=usb), Dependencies(files=FullUsb())) as node:
        (problem,) = map(str, await node.findings(names=False))
        assert "is full" in problem


@pytest.mark.slow
async def test_the_leaders_unmounted_archive_shows_in_health_and_in_commands_sent_to_a_follower(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(board_health, "level_of", lambda *_: "ok")  # ignore this machine's real health
    one, two = disk(tmp_path / "one"), disk(tmp_path / "two")
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        leader = await cluster.grow(2, archives=[f"usb={one}"])
        await cluster.stop("n2")
        follower = await cluster.start("n2", archives=[f"usb={two}"])
        await cluster.ready("n2")
        await cluster.restore_leader("n1")
        await eventually(leader.node.members.archives, equal_to({"n2": ("usb",)}))

        async def shoal(*arguments: str) -> Any:
            line = [*arguments, "--url", follower.http.url, "--json"]
            return json.loads((await asyncio.to_thread(CliRunner().invoke, main, line)).stdout)

        await shoal("retention", "set", "s", "--max-count", "5", "--archive", "usb")
        assert (await leader.http.call("GET", "/v1/health")).json["problems"] == []
        (one / MARKER).unlink()
        health = (await leader.http.call("GET", "/v1/health")).json
        assert ("archive", "warning") in [(each["kind"], each["level"]) for each in health["findings"]]
        assert (await shoal("retention", "list"))["notes"] == health["problems"]
        (step,) = [each for each in (await shoal("doctor"))["steps"] if "not mounted" in each["what"]]
        assert leader.http.url in step["step"]
