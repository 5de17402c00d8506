"""An alarm warns of sensors that take turns in one stream, and says how to part them."""

from __future__ import annotations

import shlex
from random import Random

import pytest

from shoal.model.descriptions.overrides import OverrideChange
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.alarms import surveyed, with_inputs

PAIR = ["a", "b"] * 4


@pytest.fixture
async def plant(tmp_path):
    async with with_inputs(tmp_path, FakeClock()) as (made, home, _):
        home.succeeded()
        yield made


async def warned(plant, field, messages, *, through_input=True):
    """Return the findings of an alarm on a stream with these messages."""
    metadata = {"topic": "gateway"} if through_input else None
    await plant.set({"kind": "value", "stream": "home/gateway", "field": field, "above": 900})
    events = [NewEvent("read", each, metadata=metadata) for each in messages]
    for at in range(0, len(events), 500):
        await plant.store.streams.append("home/gateway", ANY_VERSION, events[at : at + 500])
    return await surveyed(plant, 31)


def template_in(finding):
    return shlex.split(finding.what.partition("--stream-template ")[2].partition(". Then")[0])[0]


@pytest.mark.parametrize(
    ("field", "messages", "placeholders"),
    [
        (
            "fields.t",
            [{"name": "modbus", "fields": {"t": 1}, "tags": {"name": n}} for n in PAIR],
            "{data.tags.name}",
        ),
        ("values.t", [{"node": n, "values": {"t": 1}} for n in PAIR], "{data.node}"),
        ("t", [{"meta": {"deviceId": n}, "t": 1} for n in PAIR], "{data.meta.deviceId}"),
        ("t", [{"id": n, "name": n * 2, "t": 1} for n in PAIR], "{data.id}"),
        ("t", [{"id": at, "device": n, "t": 1} for at, n in enumerate(PAIR)], "{data.device}"),
        ("t", [{"name": n, "t": 1} for n in (["a"] * 30 + ["b"]) * 4], "{data.name}"),
        ("t", [{"tag": f"t{n % 700}", "t": 1} for n in range(1_400)], "{data.tag}"),
        (
            "values.1.v",
            [{"values": [{"id": "x", "v": 1}, {"id": n, "v": 1}]} for n in PAIR],
            "{data.values.*.id}",
        ),
        ("t", [{"node": n % 2, "tag": n // 2 % 200, "t": 1} for n in range(900)], "{data.node}/{data.tag}"),
        ("0.v", [[{"name": n, "v": 1}] for n in PAIR], "{data.*.name}"),
        (
            "updates.0.values.0.value",
            [{"updates": [{"values": [{"path": n, "value": 1}]}]} for n in PAIR],
            "{data.updates.*.values.*.path}",
        ),
        (
            "tags.0.v",
            [{"node": node, "tags": [{"name": n, "v": 1}]} for node in "xyxy" for n in "ab"],
            "{data.node}/{data.tags.*.name}",
        ),
    ],
)
async def test_names_that_take_turns_warn_with_their_template(plant, field, messages, placeholders):
    (found,) = await warned(plant, field, messages)
    assert found.level == "warning"
    assert "input home" in found.what
    assert template_in(found) == "{name}/{topic}/" + placeholders


async def test_hiding_the_tile_ends_the_warning_also_for_a_named_stream(plant):
    assert await warned(plant, "t", [{"node": n, "t": 1} for n in PAIR])
    for hidden in (True, False):
        await plant.store.descriptions.change_override("home/gateway", OverrideChange(hidden=hidden))
        assert len(await surveyed(plant, 1)) == (not hidden)


async def test_a_stream_without_an_input_gets_only_a_note(plant):
    (found,) = await warned(plant, "t", [{"node": n, "t": 1} for n in PAIR], through_input=False)
    assert found.level == "info"


def orders(make):
    draw = Random(1)
    return [{"t": 1} | make(number, draw) for number in range(900)]


@pytest.mark.parametrize(
    ("messages", "through_input"),
    [
        ([{"t": 1, "dev": {"device_id": "x"}, "rx": [{"id": n}], "tx": {"channel": n}} for n in PAIR], True),
        (
            [
                {"t": 1, "action": n, "linkquality": at, "scene": {"id": n, "name": n}}
                for at, n in enumerate(PAIR)
            ],
            True,
        ),
        ([{"t": 1, "name": n} for n in PAIR for _ in range(15)], True),
        (
            orders(
                lambda n, draw: {"id": n, "customer": {"id": draw.randrange(9), "name": draw.choice("ab")}}
            ),
            True,
        ),
        (orders(lambda n, draw: {"id": n // 3 + draw.randrange(20)}), True),
        (orders(lambda n, draw: {"id": n, "name": draw.choice("abc")}), False),
    ],
    ids=["LoRaWAN's gateways", "Zigbee2MQTT", "recipes", "customers", "steps of orders", "products"],
)
async def test_other_names_stay_quiet(plant, messages, through_input):
    assert await warned(plant, "t", messages, through_input=through_input) == []
