"""A reading that its gateway marks as bad is unusable."""

from __future__ import annotations

import pytest

from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.alarms import report, stepped, surveyed

HOT = {"kind": "value", "field": "v", "above": 30}
NO_LINK = 0x80310000


@pytest.fixture
async def plant(tmp_path):
    async with stepped(tmp_path, FakeClock()) as made:
        yield made


async def send(plant, *messages, at_us=None):
    events = [NewEvent("read", each, occurred_at=at_us) for each in messages]
    await plant.store.streams.append("oven", ANY_VERSION, events)
    return await plant.after()


@pytest.mark.parametrize(
    ("field", "message", "is_bad"),
    [
        ("v", {"v": 5, "q": False}, True),
        ("values.0.v", {"values": [{"v": 5, "q": False}]}, True),
        ("val", {"val": 5, "qc": 0}, True),
        ("v", {"v": 5, "Quality": "The source is away. StatusBadNoCommunication (0x80310000)"}, True),
        ("co2", {"co2": 5, "quality": "Bad_Stale"}, True),
        ("Value", {"Value": 5, "StatusCode": NO_LINK}, True),
        ("Value", {"Value": 5, "Status": {"Code": NO_LINK}}, True),
        ("Value.Body", {"Value": {"Type": 10, "Body": 5}, "StatusCode": {"Symbol": "BadTimeout"}}, True),
        ("value.doubleValue", {"value": {"doubleValue": 5}, "quality": "BAD"}, True),
        ("a.b", {"a.b": 5, "status": "0x80310000"}, True),
        ("v", {"v": 5, "q": True}, False),
        ("v", {"v": 5, "q": 0, "quality": 0, "qc": 0, "status": 0}, False),
        ("val", {"val": 5, "qc": 1}, False),
        ("v", {"v": 5, "Quality": "OK (0xC0)", "StatusCode": 0x40000000}, False),
        ("v", {"v": 5, "air_quality": "bad", "linkquality": 0, "link_quality": "Bad"}, False),
        ("v", {"v": 5, "pm25": 80, "quality": "bad"}, False),
        ("wifi.level", {"wifi": {"level": 5, "quality": "Bad"}}, False),
        ("v", {"v": 5, "status": "Bad Gateway", "quality": ["Bad"]}, False),
        ("values.0.v", {"values": [{"v": 5, "q": True}, {"v": 5, "q": False}]}, False),
    ],
)
async def test_only_a_documented_flag_keeps_a_normal_value_from_ending_an_incident(
    plant, field, message, is_bad
):
    await plant.set(HOT | {"field": field})
    hot = 99
    for key in reversed(field.split(".")):
        hot = [hot] if key.isdecimal() else {key: hot}
    told = await send(plant, hot, message)
    assert [each.partition(":")[0] for each in told] == ["firing", "over"][: 2 - is_bad]


async def test_a_bad_value_can_begin_an_incident_and_the_flag_itself_can_be_watched(plant):
    await plant.set(HOT)
    await plant.set({"kind": "value", "field": "q", "equals": "true"}, name="b")
    assert len(await send(plant, {"v": 99, "q": False}, {"v": 99, "q": True}, {"v": 99, "q": False})) == 3


@pytest.mark.parametrize("field", ["water_leak", "flood"])
async def test_a_bad_state_dries_no_detector(plant, field):
    await plant.set({"kind": "value", "field": "water_leak", "equals": "wet"})
    assert len(await send(plant, {field: True, "q": True}, {field: False, "q": False})) == 1
    assert "with a bad q" in plant.alarms.get("a").view().warning


@pytest.mark.parametrize("keeps_time", [False, True])
async def test_the_sensor_is_lost_through_a_restart_until_its_quality_is_good(tmp_path, keeps_time):
    clock = FakeClock()
    at_us = clock.wall().epoch_us if keeps_time else None

    async def minute(plant, *, is_good):
        await send(plant, {"v": 5, "q": is_good}, at_us=None if is_good else at_us)
        return [each.what for each in await surveyed(plant, 60) if each.level == "warning"]

    async with stepped(tmp_path, clock) as plant:
        await report(plant, "oven", [{"v": 5, "q": True}] * 6)
        await plant.set(HOT)
        clock.advance(60_000)
        assert await minute(plant, is_good=False) == []
        for _ in range(4):
            lost = await minute(plant, is_good=False)
        assert len(lost) == 1
    async with stepped(tmp_path, clock) as plant:
        await plant.alarms.get("a")._sensors.survey()
        assert [each.what for each in plant.alarms.findings() if each.level == "warning"] == lost
        assert await minute(plant, is_good=False) == lost
        assert await minute(plant, is_good=True) == []


async def test_a_gateway_that_sends_only_changes_is_missed_a_minute_after_one_bad_reading(plant):
    await plant.set(HOT)
    for value, pause_s in enumerate((5, 900, 20, 4_000, 7, 9_000)):
        await send(plant, {"v": value, "q": True})
        assert await surveyed(plant, pause_s) == []
    await send(plant, {"v": 0, "q": False})
    assert "alarm-sensor-lost" not in [each.kind for each in await surveyed(plant, 40)]
    assert [each.kind for each in await surveyed(plant, 30)] == ["alarm-sensor-lost"]
