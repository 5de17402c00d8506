"""An alarm for leaks, smoke or gas also fires for the detectors whose fields have other names."""

from __future__ import annotations

import asyncio
import shlex
from contextlib import AsyncExitStack
from random import Random

import pytest
from click.testing import CliRunner

from shoal.model.descriptions.overrides import FieldChange, OverrideChange
from shoal.model.descriptions.types import FieldDescription, StreamDescription
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NewEvent
from shoal_host.group import main
from tests.support.fixtures.alarms import hurry, report, shown, stepped, surveyed, webhook
from tests.support.fixtures.http_node import running_node
from tests.support.simulation.seeds import FIRST_SEED

LEAK = {"kind": "value", "field": "water_leak", "equals": "wet"}
SMOKE = {"kind": "value", "field": "smoke", "equals": "true"}
FLOOD = "shellies/flood-a/sensor/flood"
WASHER = "binary_sensor.washer,domain=binary_sensor,entity_id=washer"
DOOR = "binary_sensor.door,domain=binary_sensor,entity_id=door"
SINK = "hass/ha/binary_sensor/sink_moisture/state"
FLOOD_IS_WET = "firing: Flood-a flood is wet"


@pytest.fixture
async def home(tmp_path):
    async with stepped(tmp_path, FakeClock()) as made:
        yield made


def entity(state, device_class="moisture"):
    return {"device_class_str": device_class, "state": state, "value": float(state == "on")}


async def send(home, stream, *messages, kind="read"):
    for data in messages:
        home.clock.advance(100)
        await home.store.streams.append(stream, ANY_VERSION, [NewEvent(kind, data)])


async def change(home, stream, **changes):
    await home.store.descriptions.change_override(stream, OverrideChange(**changes))


def firing(home, name="a"):
    return {each.subject for each in home.alarms.get(name).view().firing}


@pytest.mark.parametrize(
    ("condition", "stream", "data", "fires"),
    [
        (LEAK, "hall", {"flood": True}, True),
        (LEAK, "hall", {"water": "WET"}, True),
        (LEAK, "hall", {"water_leak": False, "leak_2": 1}, True),
        (LEAK, "hall", {"object": {"waterLeak": "1"}}, True),
        (LEAK, FLOOD, {"value": True}, True),
        (LEAK, "radio/5", {"id": 5, "leak_detected": 1}, True),
        (LEAK, "radio/6", {"id": 6, "detect_wet": 1}, True),
        (LEAK, WASHER, entity("on"), True),
        (LEAK, SINK, {"value": "on"}, True),
        (LEAK | {"equals": "True"}, WASHER, entity("on"), True),
        (LEAK | {"equals": "1"}, "hall", {"flood": "ON"}, True),
        (SMOKE, "hall", {"hall": {"smoke": "ON"}}, True),
        (SMOKE, "hall", {"smoke": 1}, True),
        (SMOKE | {"equals": "detected"}, WASHER, entity("on", "smoke"), True),
        (SMOKE | {"field": "gas"}, WASHER, entity("on", "gas"), True),
        (LEAK, "hall", {"flood": False}, False),
        (LEAK, DOOR, entity("on", "door"), False),
        (LEAK, "hall", {"moisture": 1, "smoke": True, "no_leak": True}, False),
        (LEAK, "radio/meter", {"model": "Neptune-R900", "leak": 1, "leaknow": 0}, False),
        (LEAK, "zigbee2mqtt/hall/set", {"leak": True}, False),
        (LEAK, "hall", {"x" * 2_000: "wet"}, False),
        (LEAK | {"stream": "barn/*"}, "hall", {"flood": True}, False),
        (LEAK | {"types": ["other"]}, "hall", {"flood": True}, False),
        (LEAK | {"equals": "dry"}, "hall", {"flood": True, "leak": False}, False),
        (LEAK | {"equals": "false"}, "hall", {"flood": True, "leak": False}, False),
        (SMOKE, "hall", {"motion": True, "gas": True, "flood": True}, False),
        (SMOKE | {"field": "gas"}, "zigbee2mqtt/meter", {"gas": 1}, False),
        ({"kind": "value", "field": "gas", "above": 900}, "hall", {"gas": 1, "gas_2": True}, False),
        ({"kind": "value", "field": "moisture", "below": 20}, "hall", {"moisture": 50, "leak": 1}, False),
    ],
)
@pytest.mark.parametrize("is_set_first", [True, False])
async def test_the_first_event_of_a_detector_of_the_same_hazard_fires(
    home, condition, stream, data, fires, is_set_first
):
    if is_set_first:
        await home.set(condition)
    await send(home, stream, data)
    await home.set(condition)
    await home.after(1)
    assert firing(home) == ({stream} if fires else set())


async def test_a_leak_between_two_checks_is_told_with_its_end(home):
    await home.set(LEAK)
    await send(home, WASHER, entity("on"), entity("off"))
    assert await home.after() == ["firing: Moisture in Washer is wet", "over: Moisture in Washer is dry"]


async def test_a_leak_while_no_node_led_is_told(tmp_path):
    clock = FakeClock()
    async with stepped(tmp_path, clock) as home:
        await home.set(LEAK)
        await send(home, FLOOD, {"value": True}, {"value": False})
    async with stepped(tmp_path, clock) as home:
        assert await home.after() == [FLOOD_IS_WET, "over: Flood-a flood is dry"]


async def test_one_dry_probe_does_not_end_the_incident_of_another(tmp_path):
    clock = FakeClock()
    async with stepped(tmp_path, clock) as home:
        await home.set(LEAK)
        await send(home, "hall", {"leak_1": True})
        await report(home, "hall", [{"water_leak": False, "leak_2": False}])
        await home.store.streams.append("hall", ANY_VERSION, [NewEvent("read", {"leak_2": False})] * 1_100)
        assert await home.after() == ["firing: leak_1 in hall is wet"]
    async with stepped(tmp_path, clock) as home:
        assert await home.after(1) == []
        await send(home, "hall", {"leak_1": False, "leak_2": False})
        assert await home.after() == ["over: leak_1 in hall is dry"]


async def test_a_detector_must_stay_wet_for_the_alarms_duration(home):
    await home.set(LEAK, for_s=60)
    await send(home, FLOOD, {"value": True})
    assert await home.after(59) == []
    await send(home, FLOOD, {"value": False}, {"value": True})
    assert await home.after(59) == []
    assert await home.after(2) == [FLOOD_IS_WET]


async def test_a_late_dry_reading_ends_nothing(home):
    await home.set(LEAK)
    await send(home, FLOOD, {"value": True})
    late = NewEvent("read", {"value": False}, occurred_at=home.clock.wall().epoch_us - 60_000_000)
    await home.store.streams.append(FLOOD, ANY_VERSION, [late])
    assert await home.after(1) == [FLOOD_IS_WET]


async def test_announced_classes_reveal_the_hazard_and_its_detectors(home):
    classes = {"n/a": ("alarm", "smoke"), "n/b": ("state", "smoke"), "n/c": ("state", "motion")}
    for stream, (field, _) in classes.items():
        await send(home, stream, {field: "OFF" if field == "alarm" else "ON"})
    await send(home, "n/harmless", {"smoke": True})
    await change(home, "n/harmless", fields={"smoke": FieldChange(diagnostic=True)})
    await home.set({"kind": "value", "field": "alarm", "equals": "ON"})
    assert await home.after(1) == []
    described = [
        StreamDescription(stream, fields={field: FieldDescription(quantity=quantity, on="ON", off="OFF")})
        for stream, (field, quantity) in classes.items()
    ]
    await home.store.descriptions.replace("home", {"devices": described})
    assert len(await home.after(1)) == 1
    assert firing(home) == {"n/b"}


async def test_a_label_makes_a_detector_and_a_diagnostic_is_none(home):
    await home.set(SMOKE)
    await home.store.descriptions.replace(
        "home", {"a": [StreamDescription("hall", fields={"in": FieldDescription(words={"7": "detected"})})]}
    )
    await send(home, "hall", {"in": 7})
    assert await home.after(1) == []
    await change(home, "hall", fields={"in": FieldChange(label="Smoke")})
    assert len(await home.after(1)) == 1
    await change(home, "hall", fields={"in": FieldChange(diagnostic=True)})
    assert await home.after(1) == ["over: Smoke in hall is a diagnostic, so it is no longer watched"]


async def test_an_announced_detector_fires_although_its_device_calls_it_a_diagnostic(home):
    said = FieldDescription(quantity="moisture", diagnostic=True, on="ON", off="OFF")
    await home.store.descriptions.replace("home", {"a": [StreamDescription("valve", fields={"fault": said})]})
    await home.set(LEAK)
    await send(home, "valve", {"fault": "ON"})
    await home.after()
    assert firing(home) == {"valve"}
    await change(home, "valve", fields={"fault": FieldChange(diagnostic=True)})
    await home.after()
    assert firing(home) == set()


async def test_a_detector_is_a_sensor_of_the_alarm(home):
    await home.set(LEAK)
    await report(home, "hall", [{"flood": False, "battery": 3}] * 6)
    assert [each.what for each in await surveyed(home, 1)] == ["hall has a low battery (3 %)"]
    view = home.alarms.get("a").view()
    assert (view.warning, view.sensors.titles) == (None, {"hall": "hall"})
    assert "alarm-sensor-lost" in [each.kind for each in await surveyed(home, 3_600)]


@pytest.mark.parametrize("end", ["known state", "diagnostic", "deleted"])
async def test_a_state_without_a_known_meaning_gets_a_warning_that_its_remedies_end(home, end):
    stream = "shellies/gas-a/sensor/gas"
    await send(home, "hall", {"gas": False})
    await send(home, stream, {"value": "test"}, {"value": "none"})
    await home.set(SMOKE | {"field": "gas"})
    (found,) = await surveyed(home, 1)
    assert found.kind == "alarm-sensor-unwatched"
    assert found.what == "alarm a cannot tell whether it means danger that Gas-a gas is none"
    assert "--above" not in found.remedy
    assert [*home.alarms.get("a").view().sensors.titles] == ["hall"]
    if end == "known state":
        await send(home, stream, {"value": False})
    elif end == "diagnostic":
        await change(home, stream, fields={"value": FieldChange(diagnostic=True)})
    else:
        await home.store.streams.delete(stream)
    await surveyed(home, 1)
    assert home.alarms.get("a").view().warning is None


async def test_an_unknown_state_casts_no_doubt_on_the_spelling_of_the_field(home):
    await send(home, "hall", {"flood": "yes"})
    assert "spelling" not in (await home.set(LEAK)).warning


@pytest.mark.parametrize("state", ["unavailable", None, "error"])
async def test_an_unknown_state_ends_no_incident(home, state):
    await home.set(LEAK)
    await send(home, "hall", {"flood": "ON"}, {"flood": state})
    assert await home.after(1) == ["firing: flood in hall is wet"]


@pytest.mark.parametrize("condition", [LEAK, {"kind": "value", "field": "value", "equals": "on"}])
@pytest.mark.parametrize("state", ["unknown", "unavailable"])
async def test_a_wet_entity_that_loses_its_state_keeps_firing_and_is_one_finding(home, condition, state):
    await home.set(condition)
    await send(home, SINK, {"value": "on"}, {"value": state})
    assert await home.after(1) == ["firing: Sink moisture is wet"]
    await surveyed(home, 1)
    assert len([each for each in await surveyed(home, 600) if each.kind != "alarm-firing"]) == 1
    await send(home, SINK, {"value": "off"})
    assert await home.after(1) == ["over: Sink moisture is dry"]
    assert await surveyed(home, 31) == []


async def test_an_unknown_state_before_a_known_one_causes_no_warning(home):
    await send(home, "hall", {"flood": "test"}, {"flood": False})
    assert (await home.set(LEAK)).warning is None


async def test_an_entity_becomes_a_detector_when_its_class_changes(home):
    await home.set(LEAK)
    await send(home, WASHER, entity("on", "opening"), entity("off", "opening"), entity("on"))
    assert await home.after() == ["firing: Moisture in Washer is wet"]


async def test_a_hazard_that_the_first_scan_reveals_spares_the_detectors_that_are_left_out(home):
    await send(home, FLOOD, {"value": False})
    for stream in ("x/harmless", "x/visible"):
        await send(home, stream, {"leak": True})
    await change(home, "x/harmless", fields={"leak": FieldChange(diagnostic=True)})
    await home.set({"kind": "value", "field": "value", "equals": "true"})
    assert await home.after(1) == ["firing: leak in x/visible is wet"]


async def test_hiding_ends_no_incident_of_the_own_field_that_has_no_usable_reading_left(home):
    await home.set(LEAK)
    await send(home, "cellar", {"water_leak": True}, {"water_leak": None})
    await home.after()
    await home.store.streams.scavenge("cellar", keep_versions=1, require_snapshot=False)
    await change(home, "cellar", hidden=True)
    assert await home.after(1) == []


async def test_detectors_in_several_types_of_one_stream_cause_no_warning(home):
    await home.set(LEAK)
    await send(home, "hall", {"water_leak": False})
    await send(home, "hall", {"flood": False}, kind="other")
    await home.after()
    assert home.alarms.get("a").view().warning is None


async def test_a_report_about_a_microcontroller_is_no_detector(home):
    await home.set(LEAK)
    await send(home, "chip", {"leak": True}, kind="device.booted")
    assert await home.after() == []


@pytest.mark.parametrize(
    ("condition", "stream", "messages"),
    [
        (LEAK, "road", [{"surface": each} for each in ("dry", "wet", "icy")]),
        (LEAK, WASHER, [entity("on"), entity("on", "running")]),
    ],
)
@pytest.mark.parametrize("when", ["live", "after a restart", "in the past"])
async def test_a_field_that_turns_out_to_be_no_detector_does_not_keep_firing(
    tmp_path, condition, stream, messages, when
):
    clock = FakeClock()
    async with stepped(tmp_path, clock) as home:
        if when != "in the past":
            await home.set(condition)
        await send(home, stream, *messages[: -1 if when == "after a restart" else None])
        told = await home.after()
    async with stepped(tmp_path, clock) as home:
        await send(home, stream, *messages[-1:] * (when == "after a restart"))
        await home.set(condition)
        told += await home.after(1)
        assert [each.partition(":")[0] for each in told] == ["firing", "over"] * (when != "in the past")
        await surveyed(home, 31)
        assert home.alarms.get("a").view().sensors.count == 0


@pytest.mark.parametrize("wet", ["water_leak", "leak_1"])
@pytest.mark.parametrize("restarts", [False, True])
async def test_retention_lets_no_dry_probe_end_the_incident_of_another(tmp_path, wet, restarts):
    clock = FakeClock()
    async with AsyncExitStack() as stack:
        home = await stack.enter_async_context(stepped(tmp_path, clock))
        await home.set(LEAK)
        await send(home, "hall", {wet: True}, {"leak_2": False})
        await home.after()
        await home.store.streams.scavenge("hall", keep_versions=1, require_snapshot=False)
        if restarts:
            await stack.aclose()
            home = await stack.enter_async_context(stepped(tmp_path, clock))
        await send(home, "hall", {"leak_2": False})
        assert await home.after(1) == []
        assert firing(home) == {"hall"}


async def test_a_wet_probe_that_is_left_out_is_not_called_dry(home):
    await home.set(LEAK | {"equals": "true"})
    await send(home, "hall", {"water_leak": False, "leak_2": True})
    await home.after()
    await change(home, "hall", fields={"leak_2": FieldChange(diagnostic=True)})
    assert await home.after(1) == ["over: Leak 2 in hall is a diagnostic, so it is no longer watched"]


async def test_a_learnt_hazard_outlasts_a_restart_but_not_its_condition(tmp_path):
    clock = FakeClock()
    async with stepped(tmp_path, clock) as home:
        await send(home, FLOOD, {"value": False})
        await home.set({"kind": "value", "field": "value", "equals": "true"})
        await home.store.streams.delete(FLOOD)
        await home.after()
    async with stepped(tmp_path, clock) as home:
        await send(home, "hall", {"leak": True}, {"leak": False})
        assert len(await home.after()) == 2
        await home.set({"kind": "value", "field": "value", "equals": "open"})
        await send(home, "hall", {"leak": True})
        assert await home.after(1) == []


async def test_an_entity_is_judged_by_its_newest_class(home):
    await send(home, WASHER, entity("off", "door"), entity("off"))
    await home.set(LEAK | {"field": "state"})
    await send(home, "other", {"n": 1})
    await home.store.streams.delete("other")
    await send(home, WASHER, entity("on"))
    assert await home.after() == ["firing: Moisture in Washer is wet"]


async def test_an_air_conditioner_that_dries_is_no_sensor(home):
    await send(home, "zigbee2mqtt/aircon", {"system_mode": "dry"})
    assert (await home.set(LEAK)).sensors.count == 0


@pytest.mark.parametrize("state", ["OFF", "ON"])
async def test_an_announced_detector_that_is_removed_is_lost_and_keeps_its_state(home, state):
    said = StreamDescription(
        "n/b", fields={"state": FieldDescription(quantity="moisture", on="ON", off="OFF")}
    )
    await home.store.descriptions.replace("home", {"a": [said]})
    await send(home, "n/b", {"state": "OFF"}, {"state": state})
    await home.set(LEAK)
    await surveyed(home, 1)
    await home.store.descriptions.replace("home", {"a": []})
    found = [each.kind for each in await surveyed(home, 1)]
    assert found == ["alarm-firing"] * (state == "ON") + ["alarm-sensor-lost"]
    await change(home, "n/b", hidden=True)
    assert await surveyed(home, 1) == []


PROBES = {
    ("cellar", "water_leak"): lambda wet: {"water_leak": wet, "battery": 90},
    ("cellar", "leak_2"): lambda wet: {"leak_2": int(wet)},
    ("barn", "pit.flood"): lambda wet: {"pit": {"flood": "ON" if wet else "OFF"}},
    ("barn", "floor"): lambda wet: {"floor": "wet" if wet else "dry"},
    (FLOOD, "value"): lambda wet: {"value": wet},
    (WASHER, "state"): lambda wet: entity("on" if wet else "off"),
}


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + 8))
async def test_the_alarm_fires_for_the_wet_probes_of_a_home_that_keeps_changing(tmp_path, seed):
    draw, clock = Random(seed), FakeClock()
    wet, hidden, named = set(), set(), set()
    async with AsyncExitStack() as stack:
        home = await stack.enter_async_context(stepped(tmp_path, clock))
        await home.set(LEAK)
        for step in range(60):
            for _ in range(draw.randint(1, 3)):
                stream, field = probe = draw.choice([*PROBES])
                match draw.choices(
                    ["report", "door", "hide", "name", "delete", "restart"], [9, 1, 2, 2, 1, 1]
                ):
                    case ["report"]:
                        wet ^= {probe} if draw.random() < 0.7 else set()
                        await send(home, stream, PROBES[probe](probe in wet))
                    case ["door"]:
                        await send(home, DOOR, entity("on", "door"))
                    case ["hide"]:
                        hidden ^= {stream}
                        await change(home, stream, hidden=stream in hidden)
                    case ["name"] if field in named:
                        named.remove(field)
                        await home.alarms.remove(f"of-{field}")
                    case ["name"]:
                        named.add(field)
                        await home.set(LEAK | {"field": field}, name=f"of-{field}")
                    case ["delete"] if await home.store.streams.exists(stream):
                        wet = {each for each in wet if each[0] != stream}
                        await home.store.streams.delete(stream)
                        await home.after()
                    case ["restart"]:
                        await stack.aclose()
                        home = await stack.enter_async_context(stepped(tmp_path, clock))
            await home.after(1)
            await home.after(3_600)  # which outlasts the delay of an all-clear
            expected = {stream for stream, _ in wet}
            assert firing(home) == expected, (step, wet, hidden, named)


async def test_the_guides_alarm_tells_the_phone_and_lists_the_detector(tmp_path, monkeypatch):
    hurry(monkeypatch)
    async with webhook() as hook, running_node(tmp_path) as node:

        async def run(*words):
            result = await asyncio.to_thread(CliRunner().invoke, main, [*words, "--url", node.url])
            assert result.exit_code == 0, result.output
            return result.output

        await run(
            "alarm", "set", "leak", "value", "--field", "water_leak", "--equals", "wet", "--notify", hook.url
        )
        await run("append", FLOOD, "message", '{"value": true}')
        assert await hook.next() == "[firing] leak: Flood-a flood is wet"
        listed = await run("alarm", "list")
        assert "1 sensor: Flood-a flood" in listed
        assert "warning" not in listed


@pytest.mark.parametrize("step", ["hide", "another alarm"])
async def test_neither_hiding_nor_another_alarm_takes_a_detector_away(home, step):
    await send(home, "hall", {"flood": False})
    await home.set(LEAK)
    if step == "hide":
        await change(home, "hall", hidden=True)
    else:
        await home.set(LEAK | {"field": "flood"}, name="b", for_s=600)
    await surveyed(home, 1)
    await send(home, "hall", {"flood": True})
    assert await home.after(1) == ["firing: flood in hall is wet"]


async def test_the_commands_in_the_warning_about_a_level_end_it(tmp_path, monkeypatch):
    hurry(monkeypatch)
    async with webhook() as hook, running_node(tmp_path) as node:

        async def run(line):
            result = await asyncio.to_thread(
                CliRunner().invoke, main, [*shlex.split(line), "--url", node.url]
            )
            assert result.exit_code == 0, result.output
            return result.output

        await run(f"alarm set fire value --field smoke --equals detected --notify {hook.url}")
        for level in (1, 450):
            await run(f"""append 'old mill' message '{{"smoke_2": {level}}}'""")
        assert await hook.next() == "[firing] fire: smoke_2 in old mill is detected"
        for command in (await shown(node, "fire", "warning")).split("`")[1::2]:
            output = await run(command.removeprefix("shoal").replace("LIMIT", "900"))
        assert output == "smoke_2 in old mill is a diagnostic\n"
        assert "is a diagnostic, so it is no longer watched" in await hook.next()
        assert "Its fields are smoke_2" in await run("alarm diagnostic 'old mill' smoke2")
        await run("alarm diagnostic 'old mill' smoke_2 --off")
        await run("""append 'old mill' message '{"smoke_2": 1}'""")
        assert (await hook.next()).startswith("[firing] fire")
