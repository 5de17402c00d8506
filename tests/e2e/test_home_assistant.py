"""Runs the guide's example for Home Assistant against Mosquitto, with the messages that its configuration causes."""

from __future__ import annotations

import asyncio
import re

import pytest

from tests.e2e.test_connectors import EXAMPLES, broker, shoal, status_at  # noqa: F401 - a fixture
from tests.support.fixtures.alarms import hurry, webhook
from tests.support.fixtures.http_node import running_node
from tests.support.shown_output import assert_printed, shown_in
from tests.support.waiting import equal_to, eventually

# ruff: noqa: F811 - the imported fixture is an argument of the test

STATES = {
    "binary_sensor.cellar_water_leak": "off",
    "binary_sensor.washer_water_leak": "on",
    "binary_sensor.cellar_door": "on",
    "sensor.cellar_battery": "3",
    "sensor.cellar_door_battery": "4",
    "sensor.tablet_battery": "9",
    "sensor.freezer_temperature": "-18.5",
}


@pytest.mark.slow
async def test_the_phone_hears_of_leaks_and_of_the_detectors_battery(tmp_path, broker, monkeypatch):
    async def publish(*states):
        messages = [(f"{base}/{entity.replace('.', '/')}/state", state) for entity, state in states]
        await asyncio.to_thread(broker.publish_all, messages, retain=True)

    async def low():
        findings = (await node.call("GET", "/v1/health")).json["findings"]
        return [each["what"] for each in findings if each["kind"].startswith("alarm-sensor")]

    hurry(monkeypatch)
    # The automation must publish where `mqtt_statestream` does.
    (base,) = {*re.findall(r'topic: "?(\w+)(?:$|/\{\{)', EXAMPLES["statestream"], re.MULTILINE)}
    await publish(*STATES.items())
    async with running_node(tmp_path) as node, webhook() as phone:
        script = EXAMPLES["hass"].replace("mqtt://broker.local", broker.url)
        script = script.replace("https://ntfy.sh/TOPIC", phone.url)
        commands = re.findall(r"^shoal (.+)", script, re.MULTILINE)
        assert_printed(shown_in(script), "".join([await shoal(node, each) for each in commands]))
        assert await phone.next() == "[firing] water: Washer water leak is wet"
        await publish(*(("binary_sensor.cellar_water_leak", state) for state in ("on", "off")))
        assert await phone.next() == "[firing] water: Cellar water leak is wet"
        assert (await phone.next()).startswith("[over] water: Cellar water leak is dry")
        await eventually(low, equal_to(["Cellar has a low battery (3 %)"]))
        assert "1 sensor: Freezer temperature" in await shoal(node, "alarm list")
