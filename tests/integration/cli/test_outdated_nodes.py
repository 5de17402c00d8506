"""Commands and outputs refuse a node of 0.9 or earlier with one message, except the commands that rescue it."""

from __future__ import annotations

import asyncio

import pytest
from click.testing import CliRunner
from msgspec import to_builtins

from shoal.features.connectors.outputs.other_shoal import OtherShoal
from shoal.features.connectors.outputs.target import Origin, WrongSetup
from shoal.firmware.device import DeviceStatus
from shoal.firmware.status import SystemStatus
from shoal_host.group import main
from tests.support.fakes.cluster_views import cluster_view
from tests.support.fakes.scripted_node import ScriptedNode, json_response, problem
from tests.support.fixtures.firmware import RELEASE

MESSAGE = "but clients and commands need a node of 0.10 or later"
OLD = json_response(to_builtins(cluster_view(version="0.9.0", latest_level=8, members=[{"id": "a"}])))


@pytest.fixture
async def old(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    async with ScriptedNode(problem(403, "forbidden")) as node:
        node.cluster = OLD
        yield node


async def run(line, node):
    return await asyncio.to_thread(CliRunner().invoke, main, [*line.split(), "--url", node.url])


@pytest.mark.parametrize(
    "line",
    [
        *("status", "doctor", "streams", "export out.jsonl", "alarm list", "tokens list", "backup ."),
        *(
            "cluster status",
            "cluster remove b",
            "cluster promote b",
            "cluster confirm --yes",
            "cluster time --now",
        ),
    ],
)
async def test_a_command_names_the_release_and_sends_nothing_else(old, line):
    result = await run(line, old)
    assert f"{old.url} runs shoal 0.9.0, {MESSAGE}" in result.output
    assert (result.exit_code, old.seen) == (1, [])


@pytest.mark.parametrize(
    ("line", "path"),
    [
        ("backup old.shoal", "/v1/backup"),
        ("device status", "/v1/device"),
        ("mp list", "/v1/mp/devices"),
        ("ota pause", "/v1/stores/main/streams/ota-rollout"),
    ],
)
async def test_the_commands_that_rescue_a_card_reach_it(old, line, path):
    await run(line, old)
    assert [each.path for each in old.seen] == [path]


@pytest.mark.parametrize("line", ["app status", "app logs", "app remove"])
async def test_a_command_for_a_board_refuses_old_firmware(line):
    system = SystemStatus("barn", RELEASE, "A", "boot", "ok", True, False, (), {}, ())
    async with ScriptedNode(json_response(to_builtins(DeviceStatus(system, "3.11", None, None)))) as board:
        assert MESSAGE in (await run(line, board)).output
    assert [each.path for each in board.seen] == ["/v1/device"]


async def test_the_status_of_a_current_node_names_its_old_member(old):
    members = [{"id": "new"}, {"id": "a", "url": old.url, "alive": False}]
    async with ScriptedNode() as new:
        new.cluster = json_response(to_builtins(cluster_view(node_id="new", leader="new", members=members)))
        output = (await run("cluster status", new)).output
    assert f"warning: {old.url} runs shoal 0.9.0, {MESSAGE}" in output
    assert "a is down" not in output


async def test_an_output_sends_nothing_to_an_old_node(old):
    target = OtherShoal(f"shoal+{old.url}", Origin("out", "main", "history"))
    try:
        with pytest.raises(WrongSetup, match=MESSAGE):
            await target.connect()
    finally:
        await target.close()
    assert old.seen == []
