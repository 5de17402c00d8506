"""The low battery of a watched sensor is one finding, which does not flap."""

from __future__ import annotations

import pytest

from shoal.model.descriptions.overrides import OverrideChange
from shoal.testing.clock import FakeClock
from tests.support.fixtures.alarms import report, stepped, surveyed

LEAK = {"kind": "value", "field": "water_leak", "equals": "wet"}
CELLAR = "zigbee2mqtt/cellar"


@pytest.fixture
async def home(tmp_path):
    async with stepped(tmp_path, FakeClock()) as made:
        yield made


async def low(home, after_s=0):
    return [each.what for each in await surveyed(home, after_s) if each.kind == "alarm-sensor-battery"]


async def low_with(home, **data):
    home.clock.advance(12 * 3_600_000)
    await report(home, CELLAR, [{"water_leak": False, **data}])
    return await low(home)


async def test_a_wavering_level_is_one_finding_until_the_battery_is_replaced(tmp_path):
    clock = FakeClock()
    async with stepped(tmp_path, clock) as home:
        await home.set(LEAK)
        await home.set(LEAK, name="b")
        await report(home, "zigbee2mqtt/unwatched", [{"contact": True, "battery": 1}])
        assert await low_with(home, battery=16) == []
        for level in (9, 37, 14, None, *[20] * 6):
            assert await low_with(home, battery=level) == ["Cellar has a low battery (9 %)"]
    async with stepped(tmp_path, clock) as home:
        assert await low(home) == ["Cellar has a low battery (9 %)"]
        assert await low_with(home, battery=100) == []


@pytest.mark.parametrize("level", [{}, {"battery": 100}])
async def test_a_flag_must_stay_clear_for_two_days(home, level):
    await home.set(LEAK)
    for flag in (True, False, True, False, False, False, False):
        assert await low_with(home, battery_low=flag, **level) == ["Cellar has a low battery"]
    assert await low_with(home, battery_low=False, **level) == []


@pytest.mark.parametrize("end", ["hidden", "deleted", "another field", "own limit"])
async def test_the_finding_ends_when_the_sensor_is_no_longer_watched(home, end):
    await home.set(LEAK)
    assert await low_with(home, battery=3)
    if end == "hidden":
        await home.store.descriptions.change_override(CELLAR, OverrideChange(hidden=True))
    elif end == "deleted":
        await home.store.streams.delete(CELLAR)
    else:
        await home.set({"kind": "value", "field": "battery" if end == "own limit" else "co2", "below": 2})
    assert await low(home, 1) == []


@pytest.mark.parametrize(
    ("sensor", "battery", "data", "count"),
    [
        ("shellies/flood-a/sensor/flood", "shellies/flood-a/sensor/battery", {"value": 3}, 1),
        ("shellies/flood-a/sensor/flood", "shellies/flood-b/sensor/battery", {"value": 3}, 0),
        ("flood/status/flood:0", "flood/status/devicepower:0", {"battery": {"percent": 3}}, 1),
        ("tub/binary_sensor/leak/state", "tub/sensor/battery_level/state", {"value": 3}, 1),
        ("rtl_433/devices/Govee/7/leak", "rtl_433/devices/Govee/7/battery_ok", {"value": 0}, 1),
        ("farm/cellar", "farm/battery_room", {"celsius": 9, "battery": 3}, 0),
        (CELLAR, "zigbee2mqtt/battery room", {"battery": 3}, 0),
    ],
)
async def test_a_battery_may_have_a_stream_of_its_own(home, sensor, battery, data, count):
    await report(home, sensor, [{"water_leak": False}])
    await report(home, battery, [{}])
    await home.set(LEAK | {"stream": sensor})
    assert await low(home) == []
    await report(home, battery, [data])
    assert len(await low(home, 30)) == count
