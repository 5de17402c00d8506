"""The manual's commands for radios, farms, boats and gateways, with each sender's messages through Mosquitto."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
from pathlib import Path

import pytest

from tests.integration.cli.test_cluster import shoal
from tests.integration.connectors.test_board_broker import json_when
from tests.integration.connectors.test_mqtt import broker, site  # noqa: F401 - fixtures
from tests.integration.connectors.test_mqtt_bridges import leading
from tests.support.fixtures.http_node import running_node
from tests.support.waiting import equal_to, eventually

# ruff: noqa: F811 - the imported fixtures are arguments of the tests

pytestmark = pytest.mark.slow

MANUAL = (Path(__file__).parents[3] / "docs/reference/mqtt.md").read_text()
RECIPES = {
    sender: rest
    for sender, *rest in re.findall(
        r"^\| ([^|]+) \| `shoal (input set .+?)` \| `(.+?)`, `(.+?)` \|", MANUAL, re.MULTILINE
    )
}
DECODED = {"BatV": 3.6, "distance": 12.5}
RECEPTION = [{"rssi": -101, "snr": 4.2, "location": {"altitude": 31}}]
MESSAGES = {
    "rtl_433": (
        "Temperature",
        "rtl_433/pi/events",
        {"model": "Nexus-TH", "id": 11, "channel": 1, "battery_ok": 1, "temperature_C": 12.5},
    ),
    "The Things Stack": (
        "Distance",
        "v3/fields@ttn/devices/tank/up",
        {
            "end_device_ids": {"device_id": "tank"},
            "uplink_message": {
                "f_port": 85,
                "f_cnt": 9,
                "decoded_payload": DECODED,
                "rx_metadata": RECEPTION,
                "settings": {"frequency": "867500000"},
            },
        },
    ),
    "ChirpStack 4": (
        "Distance",
        "application/a1/device/00000000000000e1/event/up",
        {
            "deviceInfo": {"deviceName": "tank"},
            "adr": True,
            "dr": 3,
            "fCnt": 9,
            "fPort": 85,
            "object": DECODED,
            "rxInfo": RECEPTION,
            "txInfo": {"frequency": 867500000},
        },
    ),
    "Victron": ("Voltage", "N/0000000000e1/battery/512/Dc/0/Voltage", {"value": 12.5}),
    "Signal K": ("Voltage", "vessels/self/electrical/batteries/house/voltage", 12.5),
    "Signal K, as deltas": (
        "Voltage",
        "signalk/delta",
        {
            "context": "vessels.self",
            "updates": [
                {"values": [{"path": "navigation.speedOverGround", "value": 2.1}]},
                {
                    "source": {"pgn": 127508},
                    "values": [
                        {"path": "electrical.batteries.house.current", "value": 20},
                        {"path": "electrical.batteries.house.voltage", "value": 12.5},
                    ],
                },
            ],
        },
    ),
}
GATEWAYS = {
    sender: rest
    for sender, *rest in re.findall(r"^\| ([^|]+) \| `(--stream.+?)` \| `(.+?)` \|", MANUAL, re.MULTILINE)
}
TAGS = (("a", 4.5), ("b", -80.25))
SECOND = 1_782_907_200
TIME = "2026-07-01T12:00:00.0000000Z"
LISTS = {
    "Kepware's IoT Gateway": {
        "timestamp": SECOND * 1000 + 9,
        "values": [{"id": name, "v": value, "q": True, "t": SECOND * 1000} for name, value in TAGS],
    },
    "Siemens Industrial Edge": {
        "seq": 7,
        "vals": [{"id": name, "val": value, "ts": TIME, "qc": 3} for name, value in TAGS],
    },
    "Siemens CloudConnect 7, as JSON PubSub": {
        "Timestamp": TIME,
        "DataItems": [
            {"Variable": name, "Type": "REAL", "Value": str(value), "QualityCode": "GOOD"}
            for name, value in TAGS
        ],
    },
    "Telegraf, as JSON in batches": {
        "metrics": [
            {"fields": {"level": value}, "name": "tank", "tags": {"host": name}, "timestamp": SECOND}
            for name, value in TAGS
        ]
    },
    "Neuron, in the tags format": {
        "node": "plc",
        "group": "fast",
        "timestamp": SECOND * 1000,
        "tags": [{"name": name, "value": value} for name, value in TAGS],
    },
}


def command(sender, broker):
    return shlex.split(RECIPES[sender][0].replace("mqtt://broker.local", broker.url))


@pytest.mark.parametrize("sender", sorted({*RECIPES, *MESSAGES}))
async def test_a_recipe_gives_a_tile_and_an_alarm_that_can_miss_its_sensor(tmp_path, broker, sender):
    _, stream, field = RECIPES[sender]
    label, topic, message = MESSAGES[sender]

    async def state():
        return (await node.call("GET", "/v1/inputs")).json["inputs"][0]["status"]["state"]

    async def firing():
        return (await node.call("GET", "/v1/alarms/low")).json["firing"]

    async with running_node(tmp_path) as node:
        await shoal(*command(sender, broker), "--url", node.url)
        await shoal(
            "alarm",
            "set",
            "low",
            "value",
            "--stream",
            stream,
            "--field",
            field,
            "--below",
            "13",
            "--notify",
            "none",
            "--url",
            node.url,
        )
        await eventually(state, equal_to("running"))
        await asyncio.to_thread(broker.publish, topic, json.dumps(message))
        await eventually(firing)
        (tile,) = (await node.call("GET", f"/v1/latest?stream={stream}")).json["streams"]
    first, *others = tile["fields"]
    assert (first["field"], first["label"], first["silent_after_us"]) == (field, label, 25 * 3_600 * 10**6)
    assert all(each["diagnostic"] for each in others)


@pytest.mark.parametrize("sender", sorted({*GATEWAYS, *LISTS}))
async def test_a_gateways_options_give_each_tag_a_tile_that_leads_with_its_value(tmp_path, broker, sender):
    async def leading_fields():
        tiles = (await node.call("GET", "/v1/latest")).json["streams"]
        return [(tile["fields"][0]["field"], tile["fields"][0]["value"], tile["epoch_us"]) for tile in tiles]

    options, field = GATEWAYS[sender]
    async with running_node(tmp_path) as node:
        await shoal(
            "input", "set", "lab", broker.url, "--topic", "gw", *shlex.split(options), "--url", node.url
        )
        await json_when(node, "/v1/inputs/lab", lambda found: found["status"]["state"] == "running")
        await asyncio.to_thread(broker.publish, "gw", json.dumps(LISTS[sender]))
        expected = [(field.replace("NAME", "level"), value, SECOND * 10**6) for _, value in TAGS]
        await eventually(leading_fields, equal_to(expected))
        assert (await node.call("GET", "/v1/inputs/lab")).json["status"]["refusals"] == []


async def test_radios_that_differ_in_channel_or_id_get_their_own_streams(tmp_path, broker):
    topic = re.search(r"^rtl_433 .*events=(.+)'$", MANUAL, re.MULTILINE)[1]
    radios = [
        {"model": "Nexus-TH", "id": 11, "channel": 1},
        {"model": "Nexus-TH", "id": 11, "channel": 2},
        {"model": "Nexus-TH", "id": 12, "channel": 2},
        {"model": "Govee-Water", "id": 6},
        {"model": "Govee-Water", "id": 7},
        {"model": "Plain", "channel": 1},
        {"model": "Plain", "channel": 2},
    ]

    def topic_of(radio):
        # rtl_433 replaces `[-id]` with a dash and the id, or with nothing if the message has no id.
        return re.sub(
            r"\[(\W?)(\w+)]", lambda key: f"{key[1]}{radio[key[2]]}" if key[2] in radio else "", topic
        )

    async def state():
        return (await node.call("GET", "/v1/inputs")).json["inputs"][0]["status"]["state"]

    async def versions():
        return [each["version"] for each in (await node.call("GET", "/v1/latest")).json["streams"]]

    async with running_node(tmp_path) as node:
        await shoal(*command("rtl_433", broker), "--url", node.url)
        await eventually(state, equal_to("running"))
        for radio in radios:
            await asyncio.to_thread(broker.publish, topic_of(radio), json.dumps(radio))
        await eventually(versions, equal_to([0] * len(radios)))


async def test_streams_that_fields_have_named_are_behind_their_input(site):
    async with leading(site) as leader:
        await leader.add("home", "events", stream_template="{name}/radio-{data.id}")
        await leader.hear(("events", '{"id": 1}'), ("events", '{"id": 2}'), ("events", "{}"))
        running = leader.connectors.get("input", "home")
        await running.stop()
        running.activity.failed("the test has cut the connection")
        assert (await leader.status()).disconnected == {
            "input home": ["home/end", "home/events", "home/radio-*"]
        }
        for name in ("radio-1", "radio-2", "events"):
            assert (await leader.uptime(name)).route == ("input home",)
