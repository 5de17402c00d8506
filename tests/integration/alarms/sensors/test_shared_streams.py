"""An alarm warns of sensors that take turns in one stream, and says how to part them."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
from random import Random

import pytest

from shoal.model.descriptions.overrides import OverrideChange
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NewEvent
from tests.integration.connectors.test_mqtt import broker  # noqa: F401 - a fixture
from tests.support.fixtures.alarms import hurry, set_alarm, surveyed, webhook, with_inputs
from tests.support.fixtures.http_node import running_node
from tests.support.waiting import eventually

# ruff: noqa: F811 - the imported fixture is an argument of a test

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


def template_in(advice):
    return shlex.split(advice.partition("--stream-template ")[2].partition(". Then")[0])[0]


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
    assert template_in(found.what) == "{name}/{topic}/" + placeholders


async def test_hiding_the_tile_ends_the_warning_also_for_a_named_stream(plant):
    assert await warned(plant, "t", [{"node": n, "t": 1} for n in PAIR])
    for hidden in (True, False):
        await plant.store.descriptions.change_override("home/gateway", OverrideChange(hidden=hidden))
        assert len(await surveyed(plant, 1)) == (not hidden)


@pytest.mark.parametrize(("field", "level"), [("temperature", "warning"), ("t", "info")])
async def test_a_stream_without_an_input_gets_a_warning_only_for_a_field_of_sensors(plant, field, level):
    (found,) = await warned(plant, field, [{"node": n, field: 1} for n in PAIR], through_input=False)
    assert found.level == level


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


def kepware(at, values):
    tags = [{"id": name, "v": value, "q": True} for name, value in values.items()]
    return [{"values": tags[at % 2 :] + tags[: at % 2]}]


def signal_k(values):
    return [
        {"updates": [{"source": {"name": name}, "values": [{"path": "temperature", "value": value}]}]}
        for name, value in values.items()
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("template", "field", "messages"),
    [
        (
            None,
            "fields.t",
            lambda _, values: [{"tags": {"name": n}, "fields": {"t": v}} for n, v in values.items()],
        ),
        (None, "values.0.v", kepware),
        (None, "value.0.v", lambda at, values: [kepware(at, values)[0]["values"]]),
        (
            "lab/{data.tags.*.name}",
            "v",
            lambda _, values: [{"node": n, "tags": [{"name": "t", "v": v}]} for n, v in values.items()],
        ),
        (
            "lab/{data.tags.*.kind}",
            "v",
            lambda _, values: [{"tags": [{"kind": "t", "id": n, "v": v} for n, v in values.items()]}],
        ),
        ("lab/{data.updates.*.values.*.path}", "value", lambda _, values: signal_k(values)),
    ],
    ids=["Telegraf", "Kepware", "a bare list", "split by tags", "split by kinds", "Signal K"],
)
async def test_after_the_advice_the_phone_hears_of_the_warm_freezer(
    tmp_path, monkeypatch, broker, template, field, messages
):
    async def set_input(template):
        definition = {"url": broker.url, "topics": ["gateway"], "stream_template": template}
        await node.call("PUT", "/v1/inputs/lab", definition, raise_for_status=True)
        await eventually(
            lambda: node.call("GET", "/v1/inputs/lab"),
            lambda reply: reply.json["status"]["state"] == "running",
        )

    async def publish(rounds, second):
        for at in range(rounds):
            for message in messages(at, {"one": -80 - at / 10, "two": second - at / 10}):
                await asyncio.to_thread(broker.publish, "gateway", json.dumps(message))

    hurry(monkeypatch)
    async with running_node(tmp_path) as node, webhook() as phone:
        await set_input(template)
        await publish(6, -79)
        await eventually(
            lambda: node.call("GET", "/v1/inputs/lab"), lambda reply: reply.json["status"]["transferred"] >= 6
        )
        await set_alarm(node, "trouble", {"kind": "problem", "warnings": True}, phone.url)
        await set_alarm(node, "thaw", {"kind": "value", "field": field, "above": -70}, phone.url, for_ms=300)
        advice = await phone.next()
        (shared,) = (await node.call("GET", "/v1/alarms/thaw")).json["sensors"]["titles"]
        await set_input(template_in(advice))
        new_field = re.search(r"watch the field (\S+) of", advice)
        condition = {"kind": "value", "field": new_field[1] if new_field else field, "above": -70}
        await set_alarm(node, "thaw", condition, phone.url, for_ms=300)
        await node.call("PATCH", f"/v1/overrides?stream={shared}", {"hidden": True}, raise_for_status=True)
        await publish(2, -40)
        over, fired = sorted([await phone.next(), await phone.next()], reverse=True)
        assert over == "[over] trouble: the problem with alarm thaw is solved"
        assert f"in {shared}/two is -40" in fired
