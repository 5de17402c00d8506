"""Tests that a board with an MQTT broker can roll back to release b6116b1 until feature level 3 is confirmed."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys

import pytest

from shoal.errors import InvalidRequest
from shoal.firmware.blocks import CardFile
from shoal.firmware.provisioning import Provisioning
from shoal.firmware.status import ServiceStatus
from shoal.model.machine.feature_levels import LATEST_LEVEL
from shoal_device import broker_input
from shoal_device.broker_input import BrokerInput
from shoal_device.init.broker import Broker
from shoal_device.init.problems import Problems
from shoal_device.init.settings import save_provisioning
from shoal_host.image.sources import SOURCES
from shoal_host.local.cluster_layout import free_ports
from tests.released.test_alarms_of_releases import level_2, released_node  # noqa: F401 - a fixture
from tests.support.fixtures.firmware import board_paths
from tests.support.fixtures.http_node import running_node
from tests.support.released.build import environ_of
from tests.unit.host.cards.test_provisioning_file import records

OLD_BOOT = """
import sys
from pathlib import Path
from shoal.config import load
from shoal.firmware.blocks import CardFile, read_record
from shoal.firmware.layout import parse_layout
from shoal.firmware.provisioning import Provisioning, store_settings
from shoal_device.init import settings
from shoal_device.paths import BoardPaths

card, paths, layout = CardFile(Path("card")), BoardPaths(Path.cwd()), parse_layout(Path(sys.argv[1]).read_bytes())
found = read_record(card, layout.blocks["provisioning"], Provisioning)
assert found == settings.saved_provisioning(paths) and not hasattr(found, "mqtt_password")
settings.move_credentials(card, layout, paths)
load(store_settings(found, paths.store, paths.keys, {file.name for file in paths.keys.iterdir()}), {}, None)
print(found.node_id, settings.configure_store(paths, found)["SHOAL_URL"])
"""


def test_the_release_boots_with_the_records_of_a_broker(level_2, tmp_path):  # noqa: F811 - the fixture
    made, card = records(tmp_path, 'mqtt_password = "correct horse"'), CardFile(tmp_path / "card")
    card.path.touch()
    for offset, content in made.pieces().items():
        card.write(offset, content)
    save_provisioning(board_paths(tmp_path), made.provisioning)
    command = [sys.executable, "-c", OLD_BOOT, SOURCES / "layout.toml"]
    output = subprocess.check_output(command, cwd=tmp_path, env=environ_of(level_2), text=True)
    assert output == "shoal-1 https://127.0.0.1:4589\n"


@pytest.mark.slow
async def test_the_input_waits_for_the_operator_and_the_board_says_so(level_2, tmp_path, monkeypatch):  # noqa: F811 - the fixture
    monkeypatch.setattr(os, "chown", lambda *_: None)
    monkeypatch.setattr(broker_input, "MQTT_PORT", free_ports(1)[0])
    paths, problems = await asyncio.to_thread(board_paths, tmp_path), Problems(lambda _: None)
    settings = Provisioning("localhost", mqtt_password="correct horse")
    await asyncio.to_thread(save_provisioning, paths, settings)
    broker = await asyncio.to_thread(Broker, paths, settings, problems)

    async def reported():
        await asyncio.to_thread(broker.check, {"broker": ServiceStatus(7, 1, None)})
        return problems.all()

    async with released_node(paths.store, level_2) as node:
        await node.append("meter", 1)
    async with running_node(paths.store) as node:
        with pytest.raises(InvalidRequest):
            await BrokerInput(paths, {"SHOAL_URL": node.url}).ensure()
        assert "`shoal cluster confirm`" in (await reported())[0]
    async with released_node(paths.store, level_2) as node:
        assert len((await node.call("GET", "/v1/streams/meter")).json["events"]) == 1
    async with running_node(paths.store) as node:
        assert (await node.call("POST", "/v1/cluster/confirm", {"level": LATEST_LEVEL})).status == 200
        await BrokerInput(paths, {"SHOAL_URL": node.url}).ensure()
        assert (await node.call("GET", "/v1/inputs/mqtt-localhost")).status == 200
        assert await reported() == ()
