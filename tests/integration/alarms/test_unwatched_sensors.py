"""An alarm for leaks, smoke or gas warns of the detectors whose fields have other names."""

from __future__ import annotations

import asyncio
import re
import shlex

import pytest
from click.testing import CliRunner

import shoal
from shoal.model.descriptions.overrides import OverrideChange
from shoal.model.descriptions.types import FieldDescription, StreamDescription
from shoal.testing.clock import FakeClock
from shoal_host.group import main
from tests.support.fixtures.alarms import SECRET, hurry, report, shown, stepped, surveyed, webhook
from tests.support.fixtures.http_node import running_node
from tests.support.waiting import eventually

LEAK = {"kind": "value", "field": "water_leak", "equals": "wet"}
SMOKE = {"kind": "value", "field": "smoke", "equals": "true"}
FLOOD = "shellies/flood-a/sensor/flood"


@pytest.fixture
async def home(tmp_path):
    async with stepped(tmp_path, FakeClock()) as made:
        yield made


async def remedies(home):
    return [each.remedy for each in await surveyed(home, 10) if each.kind == "alarm-sensor-unwatched"]


@pytest.mark.parametrize(
    ("condition", "data", "options"),
    [
        (LEAK, {"flood": False}, "--field flood --equals wet"),
        (LEAK, {"water": "dry"}, "--field water --equals wet"),
        (LEAK, {"water_leak": False, "leak_2": 0}, "--field leak_2 --equals wet"),
        (SMOKE, {"hall": {"smoke": "OFF"}}, "--field hall.smoke --equals detected"),
        (LEAK, {"water_leak": False}, None),
        (LEAK, {"moisture": 0, "smoke": False}, None),
        (LEAK | {"stream": "barn/*"}, {"flood": False}, None),
        (SMOKE, {"motion": False, "gas": False}, None),
        ({"kind": "value", "field": "gas", "above": 900}, {"gas": 800, "gas_2": False}, None),
    ],
)
async def test_only_the_same_hazard_under_another_name_counts(home, condition, data, options):
    await report(home, "hall", [{"uptime": 1}])
    await home.set(condition)
    assert await remedies(home) == []
    await report(home, "hall", [data] * 2)
    assert [options in each for each in await remedies(home)] == ([True] if options else [])


async def test_a_command_guesses_no_state(home):
    await report(home, "shellies/gas-a/sensor/gas", [{"value": "test"}, {"value": "none"}])
    await home.set(SMOKE | {"field": "gas"})
    (remedy,) = await remedies(home)
    assert "--equals STATE" in remedy
    assert "where STATE is" in remedy


async def test_announced_classes_reveal_the_hazard_and_no_command_catches_other_sensors(home):
    classes = {
        "n/a": ("alarm", "smoke"),
        "n/b": ("state", "smoke"),
        "n/c": ("state", "smoke"),
        "n/d": ("state", "motion"),
    }
    for stream, (field, _) in classes.items():
        await report(home, stream, [{field: "OFF"}])
    await home.set({"kind": "value", "field": "alarm", "equals": "ON"})
    assert await remedies(home) == []
    described = [
        StreamDescription(stream, fields={field: FieldDescription(quantity=quantity, on="ON", off="OFF")})
        for stream, (field, quantity) in classes.items()
    ]
    await home.store.descriptions.replace("home", {"devices": described})
    (remedy,) = await remedies(home)
    assert re.findall(r"--stream (\S+)", remedy) == ["n/b", "n/c"]


async def test_the_warning_lasts_while_the_sensor_is_visible_and_no_alarm_would_fire_for_it(home):
    await home.set(LEAK)
    await report(home, FLOOD, [{"value": False}])
    for comparison, count in (
        ({"above": 30}, 1),
        ({"equals": "true", "types": ["x"]}, 1),
        ({"equals": "true"}, 0),
    ):
        await home.set({"kind": "value", "field": "value", **comparison}, name="b")
        assert len(await remedies(home)) == count
    await home.alarms.remove("b")
    for hidden in (True, False):
        await home.store.descriptions.change_override(FLOOD, OverrideChange(hidden=hidden))
        assert bool(await remedies(home)) != hidden
    await home.store.streams.delete(FLOOD)
    assert await remedies(home) == []


async def test_the_commands_of_the_warning_end_it_and_reach_the_same_phone(tmp_path, monkeypatch):
    hurry(monkeypatch)
    fields = {
        "cellar": "water_leak",
        FLOOD: "value",
        "shellies/flood-b/sensor/flood": "value",
        "Ann's tub": "leak",
    }
    async with webhook() as hook, running_node(tmp_path) as node, shoal.connect(node.url) as store:

        async def send(*, wet):
            for stream, field in fields.items():
                await store.streams.append(stream, shoal.ANY_VERSION, [shoal.NewEvent("read", {field: wet})])

        await send(wet=False)
        rule = {"condition": LEAK, "notify": [hook.url], "remind_ms": 86_400_000, "for_ms": 50}
        await node.call("PUT", "/v1/alarms/leak", rule)
        warning = await eventually(
            lambda: shown(node, "leak", "warning"), lambda text: "does not watch" in text
        )
        assert SECRET not in warning
        for line in re.findall("`shoal (.*?)`", warning):
            result = await asyncio.to_thread(
                CliRunner().invoke, main, [*shlex.split(line), "--url", node.url]
            )
            assert result.exit_code == 0, result.output
        await shown(node, "leak", "warning", empty=True)
        assert [(each.for_ms, each.remind_ms) for each in (await store.alarms.list()).alarms] == [
            (50, 86_400_000)
        ] * 3
        await send(wet=True)
        await eventually(lambda: {each["subject"] for each in hook.attempts} == {*fields})
