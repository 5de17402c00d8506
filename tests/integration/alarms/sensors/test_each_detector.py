"""The detectors of one stream do not hide each other, and a level is no all-clear."""

from __future__ import annotations

from contextlib import AsyncExitStack
from random import Random

import pytest

from shoal.features.alarms.rules import MuteRule
from shoal.model.descriptions.overrides import FieldChange, OverrideChange
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.alarms import stepped, surveyed
from tests.support.simulation.seeds import FIRST_SEED

LEAK = {"kind": "value", "field": "water_leak", "equals": "wet"}
SMOKE = {"kind": "value", "field": "smoke", "equals": "detected"}
COOLANT = "firing: flood in mill is wet"
FLOOR = "firing: water_leak in mill is wet"


class Shop:
    """A node that can restart."""

    def __init__(self, directory):
        self.directory, self.clock, self.stack = directory, FakeClock(), AsyncExitStack()

    async def restart(self):
        await self.stack.aclose()
        self.node = await self.stack.enter_async_context(stepped(self.directory, self.clock))

    async def send(self, stream="mill", wait_s=0, **data):
        self.clock.advance(100)
        await self.node.store.streams.append(stream, ANY_VERSION, [NewEvent("read", data)])
        return await self.node.after(wait_s)

    def alarm(self):
        return self.node.alarms.get("a").view()


@pytest.fixture
async def shop(tmp_path, zone):
    made = Shop(tmp_path)
    async with made.stack:
        await made.restart()
        yield made


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_leak_is_told_while_the_coolant_runs_and_the_last_detector_ends_the_incident(shop, restarts):
    await shop.node.set(LEAK)
    for flood, wet, told in [
        (True, False, [COOLANT]),
        (True, True, [FLOOR]),
        (True, True, []),
        (True, False, []),
        (True, True, [FLOOR]),
        (False, True, []),
        (False, False, ["over: water_leak in mill is dry"]),
    ]:
        if restarts:
            await shop.restart()
        assert await shop.send(flood=flood, water_leak=wet) == told
    assert len(shop.alarm().past) == 1
    assert shop.alarm().sensors.detectors == {"mill": ["flood", "water_leak"]}


async def test_each_detector_waits_by_itself_and_no_all_clear_comes_meanwhile(shop):
    await shop.node.set(LEAK, for_s=60)
    assert await shop.send(wait_s=61, flood=True, water_leak=False) == [COOLANT]
    assert await shop.send(wait_s=30, flood=True, water_leak=True) == []
    assert await shop.send(wait_s=1, flood=True, water_leak=False) == []
    assert await shop.send(wait_s=30, flood=False, water_leak=True) == []
    await shop.restart()
    assert await shop.node.after(25) == []
    assert await shop.node.after(6) == [FLOOR]


async def test_what_a_mute_held_back_names_all_detectors(shop):
    await shop.node.set(LEAK)
    await shop.send(flood=True)
    await shop.node.alarms.mute("a", MuteRule(60_000))
    (told,) = await shop.send(wait_s=61, water_leak=True)
    assert told.startswith("firing: flood in mill is wet and water_leak in mill is wet, firing since")


async def test_an_incident_of_an_earlier_release_without_its_detectors_ends(shop):
    await shop.node.set(LEAK)
    await shop.send(flood=True)
    shop.node.alarms.get("a").state.alarming = {}
    shop.node.alarms._writer.changed("a")
    await shop.node.alarms.save()
    await shop.node.store.streams.append("mill", ANY_VERSION, [NewEvent("read", {"flood": False})])
    await shop.restart()
    await shop.node.after(1)
    assert shop.alarm().firing == []


@pytest.mark.sampled
@pytest.mark.parametrize("for_s", [0, 20])
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + 4))
async def test_a_flapping_detector_beside_the_coolant_is_told_as_often_as_a_lone_one(shop, seed, for_s):
    draw, told = Random(seed), []
    await shop.node.set(LEAK, for_s=for_s)
    for step in range(60):
        wet = draw.random() < 0.6
        told += [(step, each) for each in await shop.send(flood=True, water_leak=wet)]
        told += [
            (step, each) for each in await shop.send("lone", draw.choice([3, 3, 25, 70]), water_leak=wet)
        ]
    lone = [step for step, each in told if each == "firing: water_leak in lone is wet"]
    assert len(lone) > 2
    assert [step for step, each in told if each == FLOOR] == lone


@pytest.mark.parametrize("field", ["smoke", "smoke_2"])
@pytest.mark.parametrize("first", [0, 1])
async def test_a_level_warns_and_ends_nothing_until_the_advice_is_followed(shop, field, first):
    await shop.node.set(SMOKE)
    told = [each for level in (first, 12, 450) for each in await shop.send(**{field: level})]
    assert told == [f"firing: {field} in mill is detected"] * first
    await shop.node.store.streams.scavenge("mill", keep_versions=1, require_snapshot=False)
    await shop.restart()
    (found,) = [each for each in await surveyed(shop.node, 1) if each.kind != "alarm-firing"]
    assert (found.level, found.what) == (
        "warning",
        f"alarm a cannot tell whether it means danger that {field} in mill is 450",
    )
    assert len(shop.alarm().firing) == first
    assert "diagnostic" in found.remedy
    change = OverrideChange(fields={field: FieldChange(diagnostic=True)})
    await shop.node.store.descriptions.change_override("mill", change)
    assert [each.partition(":")[0] for each in await shop.node.after(1)] == ["over"] * first
    assert await shop.send(**{field: 1}) == []
    assert [each for each in await surveyed(shop.node, 31) if each.level != "info"] == []


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("fault", ["error", "unknown", "offline"])
@pytest.mark.parametrize(("field", "wet", "dry"), [("water_leak", "ON", "OFF"), ("state", "wet", "dry")])
@pytest.mark.parametrize("is_named", [False, True])
async def test_a_word_for_a_fault_is_no_all_clear(shop, is_named, field, wet, dry, fault, restarts):
    await shop.node.set(LEAK | {"field": field if is_named else "flood"})
    assert await shop.send(**{field: wet}) == [f"firing: {field} in mill is wet"]
    if restarts:
        await shop.restart()
    assert await shop.send(**{field: fault}) == []
    assert f"is {fault}" in shop.alarm().warning
    if restarts:
        await shop.restart()
        assert await shop.node.after(1) == []
    assert await shop.send(**{field: dry}) == [f"over: {field} in mill is dry"]
    assert fault not in (shop.alarm().warning or "")


@pytest.mark.parametrize(
    ("field", "danger", "harmless"),
    [("gas", "heavy", "none"), ("water_leak", "wet", "normal"), ("water_leak", "wet", "none")],
)
async def test_the_owner_s_alarm_ends_at_another_state(shop, field, danger, harmless):
    await shop.node.set({"kind": "value", "field": field, "equals": danger})
    told = [each for state in (danger, harmless) for each in await shop.send(**{field: state})]
    assert [each.partition(":")[0] for each in told] == ["firing", "over"]


async def test_the_fault_of_a_device_that_is_no_detector_causes_no_warning(shop):
    await shop.node.set(LEAK | {"field": "state"})
    await shop.send(state="dry")
    await shop.send("printer", state="offline")
    assert shop.alarm().warning is None


async def test_a_state_after_a_level_counts_again(shop):
    await shop.node.set(SMOKE)
    told = [each for level in (1, 255, 0) for each in await shop.send(smoke=level)]
    assert told == ["firing: smoke in mill is detected", "over: smoke in mill is clear"]
    assert shop.alarm().warning is None


async def test_a_new_alarm_warns_of_a_past_rise_but_does_not_fire_for_it(shop):
    for level in (0, 1, 12):
        await shop.send(smoke=level)
    shown = await shop.node.set(SMOKE)
    assert shown.firing == []
    assert "smoke in mill is 12" in shown.warning


@pytest.mark.parametrize("field", ["gas", "meter"])
async def test_a_gas_meter_stays_quiet(shop, field):
    await shop.node.set(SMOKE | {"field": "gas"})
    await shop.send("hall", gas=False)
    for total in (1234.5, 1235):
        assert await shop.send(**{field: total if field == "gas" else {"gas": total}}) == []
    assert await surveyed(shop.node, 1) == []


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("muted", "other"), [("flood", FLOOR), ("water_leak", COOLANT)])
async def test_the_mute_of_one_detector_holds_back_no_other(shop, restarts, muted, other):
    await shop.node.set(LEAK, remind_ms=600_000)
    await shop.send(flood=muted == "flood", water_leak=muted == "water_leak")
    assert [each.part for each in shop.alarm().firing[0].parts] == [muted]
    await shop.node.alarms.mute("a", MuteRule(3_600_000, "mill", muted))
    assert shop.alarm().firing[0].muted_until
    assert await shop.node.after(700) == []
    if restarts:
        await shop.restart()
    assert await shop.send(flood=True, water_leak=True) == [other]
    (firing,) = shop.alarm().firing
    assert not firing.muted_until
    assert [each.part for each in firing.parts if each.muted_until] == [muted]
    (reminder,) = await shop.node.after(700)
    assert muted not in reminder
    await shop.node.alarms.unmute("a", "mill", muted)
    (repeat,) = await shop.node.after(1)
    assert muted in repeat


@pytest.mark.parametrize("word", ["offline", "unknown", "Offline"])
@pytest.mark.parametrize("restarts", [False, True])
async def test_a_door_that_cannot_be_asked_stays_open(shop, word, restarts):
    await shop.node.set({"kind": "value", "field": "door", "equals": "open"})
    assert await shop.send(door="open") == ["firing: door in mill is open"]
    assert await shop.send(door=word) == []
    if restarts:
        await shop.restart()
    assert await shop.node.after(1) == []
    assert word in shop.alarm().warning
    assert await shop.send(door="closed") == ["over: door in mill is closed"]


@pytest.mark.parametrize(
    ("equals", "then", "ends"),
    [
        ("offline", "online", True),
        ("offline", "unknown", False),
        ("online", "offline", True),
        ("unknown", "idle", True),
        ("jammed", "error", True),
        ("jammed", "unknown_paper", True),
        ("open", "error", False),
        ("ON", "Sensor_Fault", False),
        ("on", "default", True),
    ],
)
async def test_a_word_that_the_alarm_is_about_is_a_state(shop, equals, then, ends):
    await shop.node.set({"kind": "value", "field": "status", "equals": equals})
    assert await shop.send(status=equals) == [f"firing: status in mill is {equals}"]
    assert await shop.send(status=then) == [f"over: status in mill is {then}"] * ends


async def test_a_frozen_state_does_not_change_by_going_offline(shop):
    await shop.node.set({"kind": "unchanged", "field": "status"}, for_s=60)
    assert len(await shop.send(wait_s=61, status="idle")) == 1
    assert await shop.send(status="offline") == []
