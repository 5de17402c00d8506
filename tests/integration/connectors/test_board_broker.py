"""Tests that a node stores the messages of its board's own MQTT broker, using a real Mosquitto."""

from __future__ import annotations

import asyncio
import json
import os
import re
import subprocess
import sys
from contextlib import closing
from functools import partial
from pathlib import Path
from urllib.parse import quote

import pytest
from msgspec.structs import replace
from paho.mqtt import MQTTException, publish
from paho.mqtt.publish import single

from shoal.firmware.provisioning import MQTT_USER, Provisioning, StaticAddress
from shoal.firmware.status import ServiceStatus
from shoal_device import broker_input
from shoal_device.broker_input import ANNOUNCEMENTS, COMMANDS, KEPT_BYTES, BrokerInput
from shoal_device.init.broker import Broker
from shoal_device.init.problems import Problems
from shoal_device.init.settings import save_provisioning
from shoal_device.logs import append_log
from tests.support.erasure import holders
from tests.support.fixtures.firmware import board_paths
from tests.support.fixtures.http_node import running_node
from tests.support.servers.mosquitto import PROGRAM, Mosquitto
from tests.support.waiting import eventually

PASSWORD = "p@ss:w/rd #%41]^"
BARN = Provisioning("barn", static=StaticAddress("eth0", "127.0.0.1/8"), mqtt_password=PASSWORD)
SECRET = "correct-horse-7"
COMMAND_TOPICS = [
    "cmnd/plug/Backlog",
    "stat/plug/RESULT",
    "shellyplus1-a8032ab12345/rpc",
    "zigbee2mqtt/lock/set",
    "zigbee2mqtt/lock/set/pin_code",
    "zigbee2mqtt/house/front door/lock/set",
    "zigbee2mqtt/house/hall/lock/left/set/pin_code",
    "zigbee2mqtt/bridge/request/options",
    "zigbee2mqtt/bridge/request/device/options",
    "zigbee2mqtt/bridge/response/backup",
    "zigbee2mqtt/bridge/logging",
]
OTHER_TOPICS = [
    "boiler/set",
    "shellyplus1-a8032ab12345/events/rpc",
    "shellyplus1-a8032ab12345/status/switch:0",
    "stat/plug/POWER",
    "tele/plug/RESULT",
    "zigbee2mqtt/bridge/state",
    "zigbee2mqtt/hall/settee",
    "zigbee2mqtt/lock",
    "zigbee2mqtt/lock/get",
    "zigbee2mqtt/set",
]
EARLIER_INPUTS = [{"topics": ["#"]}, {"topics": ["#"], "exclude": [*ANNOUNCEMENTS], "discover": True}]
INPUT = "/v1/inputs/mqtt-barn"
STOPPED = {"broker": ServiceStatus(None, 1, "exit code 1")}


class BoardBroker(Mosquitto):
    """Mosquitto with a board's configuration, except that it listens on loopback and runs as the current user."""

    def __init__(self) -> None:
        super().__init__()
        self.options = {}
        self.paths, self.problems = board_paths(self.directory), Problems(lambda _: None)
        self.init = Broker(self.paths, BARN, self.problems)
        self.command = [PROGRAM, *self.init.services()["broker"].command[1:]]
        config = self.paths.run / "mosquitto.conf"
        text = config.read_text().replace("listener 1883", f"listener {self.port} 127.0.0.1")
        config.write_text(f"{text}user root\n")

    def run(self) -> None:
        self.launch(self.command, self._listens)

    def send(self, power: int, password: str | None = PASSWORD) -> None:
        """Publish a power reading at QoS 0, like a Tasmota smart plug, and wait until the broker has it."""
        payload = json.dumps({"Time": "2026-01-02T03:04:05", "ENERGY": {"Power": power}})
        auth = None if password is None else {"username": "shoal", "password": password}
        messages = [("tele/plug/SENSOR", payload, 0, False), ("end", "", 1, False)]
        publish.multiple(messages, "127.0.0.1", self.port, auth=auth)


@pytest.fixture
def broker(monkeypatch):
    monkeypatch.setattr(os, "chown", lambda *_: None)
    with closing(BoardBroker()) as server:
        monkeypatch.setattr(broker_input, "MQTT_PORT", server.port)
        yield server


async def boot(paths, node, settings):
    await asyncio.to_thread(save_provisioning, paths, settings)
    await BrokerInput(paths, {"SHOAL_URL": node.url}).ensure()


async def json_when(node, path, condition):
    reply = await eventually(
        partial(node.call, "GET", path), lambda reply: reply.status == 200 and condition(reply.json)
    )
    return reply.json


@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_nobody_publishes_without_the_password(broker):
    broker.run()
    broker.send(1)
    for password in (None, "", "another one"):
        with pytest.raises(MQTTException, match="Not authorized"):
            broker.send(1, password)
    assert (broker.paths.run / "mosquitto.passwords").stat().st_mode & 0o077 == 0


@pytest.mark.slow
async def test_a_plug_is_charted_although_the_node_was_away_and_the_broker_restarted(broker, tmp_path):
    await asyncio.to_thread(broker.run)
    async with running_node(tmp_path) as node:
        await boot(broker.paths, node, BARN)
        await json_when(node, "/v1/inputs/mqtt-barn", lambda found: found["status"]["state"] == "running")
    await asyncio.to_thread(broker.send, 42)
    broker.process.terminate()
    await asyncio.to_thread(broker.process.wait)
    await asyncio.to_thread(broker.run)
    async with running_node(tmp_path) as node:
        chart = "/v1/series?stream=mqtt-barn/tele/plug/SENSOR&field=ENERGY.Power"
        assert (await json_when(node, chart, lambda found: found["points"]))["points"][0]["last"] == 42


@pytest.mark.slow
async def test_the_input_uses_announced_names_and_stores_other_topics_too(broker, tmp_path):
    def send(topic, value):
        login = {"username": MQTT_USER, "password": BARN.mqtt_password}
        single(topic, json.dumps(value), qos=1, retain=True, port=broker.port, auth=login)

    await asyncio.to_thread(broker.run)
    async with running_node(tmp_path) as node:
        await boot(broker.paths, node, BARN)
        await asyncio.to_thread(
            send, "homeassistant/sensor/t/config", {"name": "Tank", "state_topic": "tank"}
        )
        for topic in ("tank", "unannounced"):
            await asyncio.to_thread(send, topic, 4)
        wanted = ["Tank", "mqtt-barn/unannounced"]
        assert await json_when(
            node, "/v1/latest", lambda found: [each["title"] for each in found["streams"]] == wanted
        )

        for name in ("first", "second", "third"):
            await asyncio.to_thread(
                send, "zigbee2mqtt/bridge/devices", [{"ieee_address": "0x1", "friendly_name": name}]
            )
            await asyncio.to_thread(send, f"zigbee2mqtt/{name}", {"temperature": 20})
            await json_when(
                node, f"/v1/latest?stream=mqtt-barn/zigbee2mqtt/{name}", lambda found: found["streams"]
            )
        for new, old in (("third", "second"), ("second", "first")):
            path = f"/v1/overrides?stream=mqtt-barn/zigbee2mqtt/{new}"
            found = await json_when(node, path, lambda found: found["defaults"].get("continues"))
            assert found["defaults"]["continues"] == f"mqtt-barn/zigbee2mqtt/{old}"


async def publish_all(broker, node, last):
    """Publish on all the topics and then on `last`, and return the other topics that have a stream by then."""
    await json_when(node, INPUT, lambda found: found["status"]["state"] == "running")
    messages = [(topic, json.dumps({"text": SECRET}), 1, False) for topic in COMMAND_TOPICS]
    messages += [(topic, json.dumps({"text": last}), 1, False) for topic in (*OTHER_TOPICS, last)]
    login = {"username": MQTT_USER, "password": PASSWORD}
    await asyncio.to_thread(publish.multiple, messages, "127.0.0.1", broker.port, auth=login)
    await json_when(node, f"/v1/streams?prefix=mqtt-barn/{last}", lambda found: found["streams"])
    listed = (await node.call("GET", "/v1/streams")).json["streams"]
    topics = [each["stream_id"].removeprefix("mqtt-barn/") for each in listed]
    return [topic for topic in topics if not topic.startswith("last")]


@pytest.mark.slow
async def test_commands_are_not_stored_and_all_other_topics_are(broker, tmp_path):
    await asyncio.to_thread(broker.run)
    async with running_node(tmp_path) as node:
        await boot(broker.paths, node, BARN)
        assert await publish_all(broker, node, "last") == OTHER_TOPICS
    assert holders(tmp_path, SECRET) == []


@pytest.mark.slow
async def test_the_manual_erases_the_commands_that_an_earlier_input_has_stored(broker, tmp_path, capfd):
    page = Path(__file__).parents[3] / "docs/reference/cards.md"
    (script,) = re.findall(r"```sh erase_commands\n(.*?)```", page.read_text("utf-8"), re.DOTALL)
    await asyncio.to_thread(broker.run)
    async with running_node(tmp_path) as node:
        url = f"mqtt://{MQTT_USER}:{quote(PASSWORD, safe='')}@127.0.0.1:{broker.port}"
        await node.call("PUT", INPUT, {"url": url, **EARLIER_INPUTS[1]})
        assert await publish_all(broker, node, "last-1") == sorted(COMMAND_TOPICS + OTHER_TOPICS)
        await asyncio.to_thread(broker.paths.broker_url.write_text, url)
        await boot(broker.paths, node, BARN)
        assert "`shoal manual reference/cards` says how to erase them" in "".join(capfd.readouterr())
        environ = {"PATH": f"{Path(sys.executable).parent}:{os.defpath}", "SHOAL_URL": node.url}
        await asyncio.to_thread(subprocess.run, ["sh", "-ec", script], env=environ, check=True)
        assert await publish_all(broker, node, "last-2") == OTHER_TOPICS
        assert (await node.call("GET", INPUT)).json["status"]["lost"] == 0
    assert holders(tmp_path, SECRET) == []


@pytest.mark.parametrize("earlier", EARLIER_INPUTS)
async def test_an_unchanged_input_is_converted_once_and_again_after_a_restore(broker, tmp_path, earlier):
    async def exclusions_after_boot():
        await node.call("PUT", INPUT, {"url": f"mqtt://localhost:{broker.port}", **earlier})
        await boot(broker.paths, node, BARN)
        found = (await node.call("GET", INPUT)).json
        assert found["discover"] == ("discover" in earlier)
        return found["exclude"]

    before = earlier.get("exclude", [])
    async with running_node(tmp_path) as node:
        assert await exclusions_after_boot() == [*before, *COMMANDS]
        assert await exclusions_after_boot() == before  # the owner wants the commands back
        await asyncio.to_thread(broker.paths.broker_url.unlink)
        assert await exclusions_after_boot() == [*before, *COMMANDS]


@pytest.mark.parametrize("change", [{"exclude": ["camera/#"]}, {"topics": ["cmnd/#"]}, {"gather_ms": 5}])
async def test_a_changed_input_is_not_converted(broker, tmp_path, change):
    changed = EARLIER_INPUTS[1] | change
    async with running_node(tmp_path) as node:
        await node.call("PUT", INPUT, {"url": f"mqtt://localhost:{broker.port}", **changed})
        await boot(broker.paths, node, BARN)
        assert (await node.call("GET", INPUT)).json.items() >= changed.items()


async def test_the_input_follows_the_settings_and_keeps_the_operators_options(broker, tmp_path):
    path = "/v1/inputs/mqtt-barn"
    async with running_node(tmp_path) as node:
        await boot(broker.paths, node, BARN)
        made = (await node.call("GET", path)).json
        assert (made["topics"], made["max_message_bytes"]) == (["#"], 256 * 1024)
        (policy,) = (await node.call("GET", "/v1/retention")).json["policies"]
        assert (policy["pattern"], policy["max_bytes"]) == ("mqtt-barn/*", KEPT_BYTES)

        own_url = f"mqtt://localhost:{broker.port}"
        await node.call("PUT", path, made | {"exclude": ["camera/#"], "url": own_url})
        await boot(broker.paths, node, BARN)
        assert (await node.call("GET", path)).json["url"] == own_url

        await boot(broker.paths, node, replace(BARN, mqtt_password="another one"))
        changed = (await node.call("GET", path)).json
        assert (changed["url"], changed["exclude"]) == (made["url"], ["camera/#"])

        await boot(broker.paths, node, replace(BARN, mqtt_password=None))
        assert (await node.call("GET", path)).status == 404


@pytest.mark.parametrize("pattern", ["*", "mqtt-barn/tele/*"])
async def test_a_retention_policy_of_the_operator_is_not_overruled(broker, tmp_path, pattern):
    async with running_node(tmp_path) as node:
        await node.call("PUT", "/v1/retention/own", {"pattern": pattern, "max_bytes": 10 * KEPT_BYTES})
        await boot(broker.paths, node, BARN)
        listed = (await node.call("GET", "/v1/retention")).json
        assert (listed["built_in"], listed["roll_ups"]) == (["mqtt-barn/*"], {"mqtt-barn/*": 3_600_000})
        assert (await node.call("GET", "/v1/retention/own")).json["overruled_by"] == []


async def test_a_removed_policy_does_not_come_back_with_the_input(broker, tmp_path):
    async with running_node(tmp_path) as node:
        await boot(broker.paths, node, BARN)
        assert (await node.call("DELETE", "/v1/retention/mqtt-barn%2F*")).status == 204
        await boot(broker.paths, node, replace(BARN, mqtt_password=None))
        await boot(broker.paths, node, BARN)
        assert (await node.call("GET", "/v1/retention")).json["policies"] == []


@pytest.mark.parametrize("has_policy", [True, False])
async def test_the_policy_of_an_earlier_release_is_converted_unless_it_was_removed(
    broker, tmp_path, has_policy
):
    async with running_node(tmp_path) as node:
        await node.call(
            "PUT", "/v1/inputs/mqtt-barn", {"url": f"mqtt://localhost:{broker.port}", "topics": ["#"]}
        )
        if has_policy:
            await node.call(
                "PUT", "/v1/retention/mqtt-barn%2F*", {"pattern": "mqtt-barn/*", "max_bytes": KEPT_BYTES}
            )
        await boot(broker.paths, node, BARN)
        assert (await node.call("GET", "/v1/retention")).json["built_in"] == ["mqtt-barn/*"] * has_policy


def test_only_a_damaged_database_is_moved_away_and_that_is_reported(broker):
    database = broker.paths.broker_data / "mosquitto.db"
    database.write_bytes(bytes(4096))
    append_log(broker.paths, "broker", b"Error: Address already in use\nshoal: broker ended (exit code 1)\n")
    broker.init.check(STOPPED)
    assert database.exists()
    assert "has stopped (exit code 1)" in broker.problems.all()[0]

    with pytest.raises(AssertionError, match="did not start"):
        broker.run()
    append_log(broker.paths, "broker", broker.log.read_bytes() + b"shoal: broker ended (exit code 1)\n")
    broker.init.check(STOPPED)
    broker.run()
    broker.init.check({"broker": ServiceStatus(7, 2, "exit code 1")})
    (problem,) = broker.problems.all()
    assert "mosquitto.damaged" in problem


async def test_a_board_without_the_setting_has_no_broker_and_sends_no_request(tmp_path):
    paths, settings = await asyncio.to_thread(board_paths, tmp_path), Provisioning("barn")
    assert Broker(paths, settings, Problems(print)).services() == {}
    await asyncio.to_thread(save_provisioning, paths, settings)
    await BrokerInput(paths, {}).ensure()
