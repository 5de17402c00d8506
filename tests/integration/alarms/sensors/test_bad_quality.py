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
        ("v", {"v": 5, "rssi": -80, "quality": "bad"}, True),
        ("pm25", {"pm25": 5, "quality": "bad"}, True),
        ("t", {"t": -127}, True),
        ("Value", {"Value": "5", "QualityCode": "BAD"}, True),
        ("Value.Value", {"Value": {"Value": 5, "StatusCode": {"Code": NO_LINK}}}, True),
        ("F.Value", {"F": {"Value": 5, "StatusCode": {"Code": 0x408F0000}}}, True),
        ("value", {"value": 5, "quality": -2147483126}, True),
        ("ms", {"ms": 5, "status": "BadRequest"}, False),
        ("power", {"power": -127}, False),
        ("v", {"v": 5, "q": True}, False),
        ("v", {"v": 5, "q": 0, "quality": 0, "qc": 0, "status": 0}, False),
        ("val", {"val": 5, "qc": 1}, False),
        ("v", {"v": 5, "Quality": "OK (0xC0)", "StatusCode": 0x40000000}, False),
        ("v", {"v": 5, "air_quality": "bad", "linkquality": 0, "link_quality": "Bad"}, False),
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
    assert "(a bad q)" in plant.alarms.get("a").view().warning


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


@pytest.mark.parametrize(
    ("field", "message", "remark"),
    [
        ("temperature", {"temperature": -127}, ", but the sensor has failed (a code for no value)"),
        ("v", {"v": 0, "q": False}, ", but the sensor has failed (a bad q)"),
        ("t", {"t": -127}, ", but the sensor may have failed (perhaps a code for no value)"),
        ("oxygen", {"oxygen": 1, "quality": "bad"}, ""),
    ],
)
async def test_an_alarm_says_that_its_reading_has_failed(plant, field, message, remark):
    await plant.set({"kind": "value", "field": field, "below": 3})
    (told,) = await send(plant, message)
    assert told.endswith(f"below 3{remark}")


@pytest.mark.parametrize(
    ("field", "good", "failure", "is_lost"),
    [
        ("F.Value", lambda n: {"F": {"Value": n}}, {"F": {"StatusCode": {"Code": NO_LINK}}}, True),
        ("value", lambda n: {"name": "F", "value": n}, {"name": "F", "error": 3002}, True),
        ("t", lambda n: {"t": n}, {"t": -127}, True),
        ("celsius", lambda n: {"celsius": n}, {"celsius": 5, "q": False}, True),
        ("pm25", lambda n: {"pm25": n}, {"pm25": 20, "quality": "bad"}, False),
    ],
)
async def test_a_failure_loses_a_sensor_that_sends_changes_and_a_rating_does_not(
    plant, field, good, failure, is_lost
):
    await plant.set(HOT | {"field": field})
    for value, pause_s in enumerate((5, 900, 20, 4_000, 7, 9_000), 2):
        await send(plant, good(value))
        assert await surveyed(plant, pause_s) == []
    await send(plant, failure)
    await surveyed(plant, 40)
    assert [each.kind for each in await surveyed(plant, 30)] == ["alarm-sensor-lost"] * is_lost


async def test_a_flag_alone_does_not_make_a_sensor_of_another_stream(plant):
    await plant.set(HOT)
    await send(plant, {"v": 5})
    await plant.store.streams.append("gateway", ANY_VERSION, [NewEvent("state", {"status": "BadTimeout"})])
    await plant.after()
    view = plant.alarms.get("a").view()
    assert (view.warning, view.sensors.count) == (None, 1)


@pytest.mark.parametrize("condition", [HOT, {"kind": "unchanged"}])
async def test_smog_that_is_rated_as_bad_ends_a_wait(plant, condition):
    await plant.set(condition | {"field": "pm25"}, for_s=300)
    for value in (99, 20, 21, 22, 23, 24, 25, 26):
        assert await send(plant, {"pm25": value} | ({} if value == 99 else {"quality": "bad"})) == []
        plant.clock.advance(60_000)
