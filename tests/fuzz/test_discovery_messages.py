"""Damaged descriptions never raise, and never make discovery subscribe to an invalid or wide filter."""

import json
from random import Random

import msgspec
import pytest

from shoal.features.connectors.mqtt.discovery.inventory import Inventory
from shoal.features.connectors.mqtt.discovery.templates import reading_of
from tests.support.simulation.seeds import FIRST_SEED
from tools.simulated_home.house import Home

ODD = [None, True, 0, -1, 1.5, 10**30, "", " ", "#", "+/+", "$SYS/#", "~", "\0\x1b", "\ud800", "x" * 999, [], {}, [[]],
       [{}], [[1, {}]], {"a": {}}, "{{ value_json[' }}", "device", "climate", "composite"]  # fmt: skip
PIECES = [
    "{{",
    "}}",
    "{% if",
    "%}",
    "value",
    "value_json",
    ".a",
    "['",
    "']",
    "[0]",
    "(",
    ")",
    "|int",
    " if ",
    ".get(",
]


def damaged(value, random):
    if random.random() < 0.06:
        return random.choice(ODD)
    if isinstance(value, dict):
        return {key: damaged(each, random) for key, each in value.items() if random.random() > 0.02}
    return [damaged(each, random) for each in value[:8]] if isinstance(value, list) else value


@pytest.mark.slow
def test_damaged_messages_are_harmless():
    random, inventory, home = Random(FIRST_SEED), Inventory(), Home(1_800_000_000, zigbee_discovery=True)
    messages = [each for each in home.retained() + home.readings(1_800_000_000) if each[1][:1] in ("{", "[")]
    lists = [each for each in messages if each[0].endswith("/bridge/devices")]
    refused = 0
    for topic, original, *_ in random.choices(messages, k=1_000) + lists * 20:
        value = damaged(json.loads(original), random)
        if topic.startswith("homeassistant/") and random.random() < 0.2 and isinstance(value, dict):
            topic = "homeassistant/device/d/config"  # noqa: PLW2901 - the same entity as a component
            value = value | {"cmps": {"a": value | {"p": random.choice(["sensor", "lock", *ODD])}}}
        payload = json.dumps(value).encode()
        payload = payload[: random.randrange(len(payload))] if random.random() < 0.05 else payload
        refused += bool(inventory.read(topic, payload))
        inventory.stores(topic, payload)
        for descriptions in inventory.changes().sources.values():
            assert len(msgspec.json.encode(descriptions)) < 100_000
            for each in descriptions:
                assert msgspec.json.decode(msgspec.json.encode(each), type=type(each)) == each
                assert not {"#", "$", "\0"} & {*(each.topic or "")}
    assert refused > 20
    assert len(inventory.filters()) > 10


def test_any_template_is_read():
    random = Random(FIRST_SEED)
    readings = [reading_of("".join(random.choices(PIECES, k=random.randrange(1, 12)))) for _ in range(3_000)]
    readings += [reading_of("{{ value" + piece * (980 // len(piece)) + "! }}") for piece in PIECES]
    assert all(each.field or not each.plain for each in readings)
