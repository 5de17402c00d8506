"""Home Assistant's entities have no pace, and their batteries are found by name, however they are exported."""

from __future__ import annotations

from itertools import accumulate

import pytest

from shoal.model.descriptions.overrides import OverrideChange
from shoal.sensors.latest.reading import read_latest
from shoal.store.common.ports import Scope
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.alarms import surveyed, with_inputs

HOUR = 3_600
MQTT = "mqtt_statestream"
# Besides MQTT, these are InfluxDB's export with each `measurement_attr`, and with the attributes as tags.
EXPORTS = (MQTT, "entity_id", "unit_of_measurement", "domain__device_class", "tags_attributes")
LEAK = "binary_sensor.cellar_water_leak"
PERCENT = ("battery", "%")
CELSIUS = ("temperature", "°C")


class Assistant:
    """Stores what Home Assistant sends with one of the `EXPORTS`."""

    def __init__(self, home, export):
        self.home = home
        self.export = export

    async def write(self, entity, state, device_class=None, unit=None, *, ago_s=0, site="house"):
        """Write one state, and return the entity's stream."""
        domain, name = entity.split(".")
        if self.export == MQTT:
            stream, kind, data, tags = f"{site}/ha/{domain}/{name}/state", "message", {"value": state}, None
        else:
            attributes = {
                "device_class": device_class,
                "unit_of_measurement": unit,
                "friendly_name": name.replace("_", " ").capitalize(),
            }
            attributes = {key: value for key, value in attributes.items() if value}
            kind = entity
            tags = {"domain": domain, "entity_id": name, "site": site}
            if self.export == "unit_of_measurement":
                kind = attributes.pop("unit_of_measurement", entity)
            elif self.export == "domain__device_class":
                kind = f"{domain}__{attributes.pop('device_class')}" if device_class else domain
            elif self.export == "tags_attributes":
                tags |= attributes
                attributes = {}
            data = {f"{key}_str": value for key, value in attributes.items()}
            data |= {"state": state} if isinstance(state, str) else {"value": float(state)}
            data |= {"value": float(state == "on")} if state in {"on", "off"} else {}
            stream = ",".join([kind, *(f"{key}={tags[key]}" for key in sorted(tags))]).replace(" ", "\\ ")
        at_us = self.home.clock.wall().epoch_us - ago_s * 10**6
        event = NewEvent(kind, data, metadata=tags, occurred_at=at_us)
        await self.home.store.streams.append(stream, ANY_VERSION, [event])
        return stream

    async def watch(self, entity=LEAK):
        """Write a dry detector, and set an alarm for it."""
        stream = await self.write(entity, "off", "moisture")
        field = "value" if self.export == MQTT else "state"
        await self.home.set({"kind": "value", "stream": stream, "field": field, "equals": "on"})
        return stream

    async def warnings(self, after_s=30):
        return [each.what for each in await surveyed(self.home, after_s)]

    async def tile(self, stream):
        (tile,) = await read_latest(self.home.store, [stream], Scope())
        return tile

    async def is_silent(self, stream, after_s):
        """Whether the phone is told of a silence, with which the tile must agree."""
        is_told = any("silent" in each for each in await self.warnings(after_s))
        at_us = (await self.tile(stream)).fields[0].silent_at_us
        assert is_told == (at_us is not None and at_us <= self.home.clock.wall().epoch_us)
        return is_told


@pytest.fixture(params=EXPORTS)
async def assistant(request, tmp_path):
    async with with_inputs(tmp_path, FakeClock()) as (home, *_):
        yield Assistant(home, request.param)


by_both_routes = pytest.mark.parametrize("assistant", EXPORTS[:2], indirect=True)


async def test_restarts_give_a_dry_detector_no_pace(assistant):
    for ago_s in (1_260, 840, 420):
        await assistant.write(LEAK, "off", "moisture", ago_s=ago_s)
    assert not await assistant.is_silent(await assistant.watch(), 1_000 * HOUR)


@pytest.mark.parametrize(
    "pauses_s",
    [[180] * 20, [60] * 4, [3 * HOUR, 6 * HOUR, 3 * HOUR, 3 * HOUR] * 6],
    ids=["even", "few", "lossy"],
)
@by_both_routes
async def test_a_thermometer_is_silent_only_after_a_day_without_a_change(assistant, pauses_s):
    for n, ago_s in reversed([*enumerate(accumulate([0, *pauses_s]))]):
        stream = await assistant.write("sensor.bath_temperature", 20 + n // 2 / 10, *CELSIUS, ago_s=ago_s)
    await assistant.home.set({"kind": "value", "field": "value", "above": 30})
    assert not await assistant.is_silent(stream, 24 * HOUR)
    assert await assistant.is_silent(stream, 2 * HOUR)


@pytest.mark.parametrize(
    ("entity", "attributes", "changes_daily"),
    [
        ("sensor.bath_temperature_2", CELSIUS, True),
        ("sensor.bath_humidity", ("humidity", "%"), True),
        ("sensor.bath_target_temperature", CELSIUS, False),
        ("number.bath_temperature", CELSIUS, False),
        ("sensor.tank_level", (None, "%"), False),
    ],
)
async def test_only_the_air_must_change_every_day(assistant, entity, attributes, changes_daily):
    for ago_s in (180, 120, 60, 0):
        stream = await assistant.write(entity, 20 + ago_s / 60, *attributes, ago_s=ago_s)
    await assistant.home.set({"kind": "value", "field": "value", "above": 30})
    assert await assistant.is_silent(stream, 72 * HOUR) == changes_daily


@pytest.mark.parametrize("assistant", [MQTT], indirect=True)
@pytest.mark.parametrize(
    "stream",
    [
        "home/sauna/sensor/heat/state",
        "ha/sauna/sensor/heat/state",
        "home/aha/sensor/heat/state",
        "ha/sauna/heat/state",
    ],
)
async def test_other_senders_keep_their_pace(assistant, stream):
    for n in range(6):
        await assistant.home.store.streams.append(stream, ANY_VERSION, [NewEvent("message", {"value": n})])
        assistant.home.clock.advance(60_000)
    await assistant.home.set({"kind": "value", "field": "value", "above": 30})
    assert await assistant.is_silent(stream, HOUR)


@pytest.mark.parametrize("assistant", [MQTT], indirect=True)
@pytest.mark.parametrize(
    ("entity", "hazard"),
    [
        (LEAK, "leak"),
        ("binary_sensor.sink_moisture_2", "leak"),
        ("binary_sensor.smoke", "smoke"),
        ("binary_sensor.ups_battery_room_smoke", "smoke"),
        ("binary_sensor.cellar_leak_tamper", None),
        ("binary_sensor.cellar_no_leak", None),
        ("binary_sensor.bleak", None),
        ("light.garden_flood", None),
    ],
)
async def test_a_topic_reveals_a_detector_by_the_end_of_its_name(assistant, entity, hazard):
    tile = await assistant.tile(await assistant.write(entity, "on"))
    assert (tile.fields[0].hazard or None) == hazard


@pytest.mark.parametrize(
    ("entity", "low", "fine", "attributes"),
    [
        ("sensor.cellar_battery", 3, 16, PERCENT),
        ("sensor.cellar_battery_level", 3, 16, PERCENT),
        ("sensor.cellar_battery_2", 3, 16, PERCENT),
        ("sensor.cellar_water_leak_batterie", 3, 16, PERCENT),
        ("sensor.cellar_battery_state", "low", "middle", ("enum",)),
        ("binary_sensor.cellar_battery_state", "on", "off", ("battery",)),
        ("binary_sensor.cellar_battery_low", "on", "off", ("battery",)),
        ("binary_sensor.cellar_low_battery", "on", "off", ("battery",)),
        ("binary_sensor.cellar_battery_plus_low", "on", "off", ("battery",)),
    ],
)
async def test_a_battery_that_appears_after_the_alarm_was_set_is_told(
    assistant, entity, low, fine, attributes
):
    await assistant.watch()
    assert await assistant.warnings() == []
    await assistant.write(entity, fine, *attributes)
    assert await assistant.warnings() == []
    await assistant.write(entity, low, *attributes)
    (warning,) = await assistant.warnings()
    assert warning.replace(" water leak", "") == "Cellar has a low battery" + (" (3 %)" if low == 3 else "")


@pytest.mark.parametrize(
    ("sensor", "its_own", "others"),
    [
        (
            "cellar_leak",
            "cellar_battery",
            ["cellar_door_battery", "cellars_battery", "cell_battery", "battery"],
        ),
        ("cellar_door", "cellar_door_battery", ["cellar_battery"]),
        ("cellar_door_leak", "cellar_door_battery", ["cellar_battery"]),
        ("cellars_leak", None, ["cellar_battery"]),
        ("cellar_leak", "cellar_battery", ["cellar_battery_2"]),
        ("cellar_leak_2", "cellar_battery_2", ["cellar_battery", "cellar_battery_3"]),
        ("cellar_2_leak", None, ["cellar_battery"]),
        ("cellar_leak", None, ["cellar_battery_room_humidity", "cellar_battery_state_of_charge"]),
        ("ups_battery_room_leak", "ups_battery_room_battery", ["ups_battery"]),
        ("home_battery_power", None, ["home_battery", "home_battery_level"]),
    ],
)
@by_both_routes
async def test_the_batteries_of_other_devices_are_not_told(assistant, sensor, its_own, others):
    await assistant.watch(f"binary_sensor.{sensor}")
    for name in others:
        await assistant.write(f"sensor.{name}", 9, *PERCENT)
    if its_own:
        await assistant.write(f"sensor.{its_own}", 80, *PERCENT)
    assert await assistant.warnings() == []
    if its_own:
        await assistant.write(f"sensor.{its_own}", 3, *PERCENT)
        (warning,) = await assistant.warnings()
        assert warning.endswith("has a low battery (3 %)")


async def test_a_namesake_in_another_home_is_not_told(assistant):
    await assistant.watch()
    await assistant.write("sensor.cellar_battery", 3, *PERCENT, site="barn")
    assert await assistant.warnings() == []


@by_both_routes
async def test_neither_charging_nor_a_voltage_is_a_low_battery(assistant):
    await assistant.watch()
    await assistant.write("binary_sensor.cellar_battery_charging", "on", "battery_charging")
    await assistant.write("sensor.cellar_battery_voltage", 3, "voltage", "V")
    await assistant.write("sensor.cellar_battery", 3.1, "voltage", "V")
    assert await assistant.warnings() == []


@pytest.mark.parametrize("state", ["discharging", "Not Charging"])
@by_both_routes
async def test_a_phone_is_not_told_although_an_alarm_matches_its_entities(assistant, state):
    await assistant.watch("binary_sensor.pixel_focus")
    await assistant.write("sensor.pixel_battery_state", state)
    await assistant.write("sensor.pixel_battery_level", 9, *PERCENT)
    assert await assistant.warnings() == []


@pytest.mark.parametrize("end", ["replaced", "hidden"])
@by_both_routes
async def test_a_device_has_one_finding_until_its_battery_is_replaced_or_hidden(assistant, end):
    home = assistant.home
    await assistant.watch()
    await assistant.write("sensor.cellar_temperature", 9, *CELSIUS)
    await home.set({"kind": "value", "stream": "*temperature*", "field": "value", "below": 2}, name="frost")
    level = await assistant.write("sensor.cellar_battery", 12, *PERCENT)
    assert [each.data["stream"] for each in await surveyed(home, 30)] == [level]
    flag = await assistant.write("binary_sensor.cellar_battery_low", "on", "battery")
    assert [each.data["stream"] for each in await surveyed(home, 30)] == [level]
    if end == "replaced":
        await assistant.write("sensor.cellar_battery", 100, *PERCENT)
        await assistant.write("binary_sensor.cellar_battery_low", "off", "battery")
    else:
        for stream in (level, flag):
            await home.store.descriptions.change_override(stream, OverrideChange(hidden=True))
    assert await assistant.warnings() == []


@pytest.mark.parametrize("assistant", ["unit_of_measurement"], indirect=True)
async def test_a_level_in_a_former_stream_of_the_battery_does_not_count(assistant):
    await assistant.watch()
    await assistant.write("sensor.cellar_battery", 2.5, *PERCENT)
    assert await assistant.warnings() == ["Cellar has a low battery (2.5 %)"]
    assistant.export = "entity_id"
    await assistant.write("sensor.cellar_battery", 100, *PERCENT)
    assert await assistant.warnings() == []
