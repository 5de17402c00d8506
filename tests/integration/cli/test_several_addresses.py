"""A command changes nothing if its addresses belong to different clusters, and does not wait for a silent one."""

from __future__ import annotations

import asyncio
import socket

import pytest
from click.testing import CliRunner

from shoal.base import timeouts
from shoal.client import members
from shoal_host.group import main
from tests.support.fixtures.http_node import running_node

CHANGES = [
    "append s t {}",
    "delete s",
    "retention set s --max-count 5",
    "subscription delete mail",
    "alarm set hot value --stream s --field c --above 1",
    "cluster time --now",
    "tokens create --role admin",
]


async def shoal(command: str, *urls: str):
    return await asyncio.to_thread(
        CliRunner().invoke, main, command.split(), env={"SHOAL_URL": " ".join(urls)}
    )


@pytest.mark.parametrize("command", CHANGES)
async def test_a_change_for_two_sites_is_refused(tmp_path, monkeypatch, command):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(members, "LATER_S", 60)
    async with running_node(tmp_path / "1") as one, running_node(tmp_path / "2") as two:
        await one.append("s", 1)
        refused = await shoal(f"{command} --url {one.url} --url {two.url}")
        assert refused.exit_code == 2
        assert f"{one.url} and {two.url} belong to different clusters" in refused.stderr
        assert "different clusters" in (await shoal(command, two.url, one.url)).stderr
        read = await shoal("read s --json", one.url, two.url)
        assert (read.exit_code, read.stdout.count("\n")) == (0, 1)


@pytest.mark.parametrize("command", [CHANGES[0], CHANGES[1], CHANGES[2], "cluster time --now"])
@pytest.mark.parametrize("order", [1, -1])
async def test_a_silent_address_is_not_waited_for(tmp_path, monkeypatch, command, order):
    monkeypatch.setattr(members, "SURVEY_S", 3_600)
    for name in ("SHORT", "LONG"):
        monkeypatch.setattr(timeouts, name, timeouts.Limits(3_600_000, 3_600_000))
    async with running_node(tmp_path / "1") as node:
        await node.append("s", 1)
        with socket.create_server(("127.0.0.1", 0)) as silent:
            urls = [f"http://127.0.0.1:{silent.getsockname()[1]}", node.url]
            done = await asyncio.wait_for(shoal(command, *urls[::order]), 20)
        assert done.exit_code == 0, done.output
