"""How kinds of devices are shown, from their descriptions to the order, units and words of their fields."""

import pytest

from shoal.model.descriptions.types import Override
from shoal.sensors.shown import heading
from tests.unit.features.connectors.test_discovery import LIST, Home, expose, zigbee
from tests.unit.sensors.test_shown import show, summary

BATTERY = expose("battery", unit="%", category="diagnostic")
ACTION = expose("action", "enum", category="diagnostic")
POWER = expose("power", unit="W")
STATE = expose("state", "binary", 7, value_on="ON", value_off="OFF")


def shown(home, topic, message):
    assert home.publish(topic, message)
    return show(f"home/{topic}", message, **home.shown(topic).fields)


def listed(*exposes):
    home = Home()
    home.publish(LIST, [zigbee("a", *exposes)])
    return home


@pytest.mark.parametrize(
    ("exposes", "message", "wanted"),
    [
        ([BATTERY, ACTION, expose("action_group")], {"action": "double", "action_group": 7, "battery": 90},
         "Action, -Battery %, -Action group"),
        ([ACTION, {"type": "switch", "features": [STATE]}], {"action": "single", "state": "ON"}, "State, Action"),
        ([POWER, expose("occupancy", "binary"), expose("position", unit="%"), expose("local_temperature", unit="°C")],
         {"local_temperature": 19, "occupancy": True, "position": 30, "power": 800},
         "Local temperature °C, Occupancy, Position %, Power W"),
        ([POWER, {"type": "cover", "features": [expose("position", access=7, unit="%")]}],
         {"position": 40, "power": 2}, "Position %, Power W"),
        ([expose("gas", unit="%LEL")], {"gas": 3}, "Gas %LEL"),
        ([expose("gas", unit="m³")], {"gas": 3}, "+Gas m³"),
        ([expose("tariff", unit="Wh"), expose("energy_yesterday", unit="kWh"), expose("cap", access=7, unit="kWh")],
         {"tariff": 5, "energy_yesterday": 4, "cap": 3}, "+Tariff Wh, Energy yesterday kWh, -Cap kWh"),
    ],
    ids=["button", "wall switch", "thermostat", "blind", "gas detector", "gas meter", "electricity meter"],
)  # fmt: skip
def test_a_zigbee_device_leads_with_what_it_is_for(exposes, message, wanted):
    assert summary(shown(listed(*exposes), "zigbee2mqtt/a", message)) == wanted


@pytest.mark.parametrize(
    ("platform", "entity", "message"),
    [
        ("sensor", {"stat_t": "s", "val_tpl": '{{ value_json["action"] }}', "ent_cat": "diagnostic"},
         {"action": "hold", "battery": 50}),
        ("cover", {"pos_t": "s", "pos_tpl": '{{ value_json["position"] }}'}, {"position": 40, "power": 2}),
    ],
)  # fmt: skip
def test_an_entity_of_a_button_or_a_blind_leads(platform, entity, message):
    home = Home()
    home.publish(f"homeassistant/{platform}/a/config", entity)
    assert shown(home, "s", message).fields[0].field == next(iter(message))


def test_a_window_that_is_on_while_closed_is_not_called_open():
    home = listed(expose("window", "binary", value_on="CLOSE", value_off="OPEN"))
    (window,) = shown(home, "zigbee2mqtt/a", {"window": "CLOSE"}).fields
    assert window.words == {"CLOSE": "closed", "OPEN": "open"}


@pytest.mark.parametrize("base", ["zigbee2mqtt", "upstairs"])
@pytest.mark.parametrize(("name", "group"), [("Dimmer", None), ("Hall/Dimmer", "Hall")])
def test_the_lights_of_one_zigbee_device_have_their_own_titles_and_one_group(base, name, group):
    home, topics = Home(), [f"{base}/{name}{ending}" for ending in ("", "/l1", "/l2")]
    home.publish(f"{base}/bridge/devices", [zigbee(name)])
    device = {"identifiers": ["zigbee2mqtt_0x00124b00aa"], "name": name}
    for number in (1, 2):
        light = {"schema": "json", "name": f"L{number}", "state_topic": topics[number], "device": device}
        home.publish(f"homeassistant/light/0x00124b00aa/light_l{number}/config", light)
    headings = [heading(f"home/{each}", home.shown(each), Override())[:2] for each in topics]
    assert headings == [(name, group), (f"{name} l1", group), (f"{name} l2", group)]


@pytest.mark.parametrize(
    ("message", "wanted"),
    [
        ({"active": True, "motion": False, "lux": 12, "bat": 64}, "Motion, Illuminance lx, -Battery %, -Active"),
        ({"target_t": {"value": 70, "units": "F"}, "tmp": {"value": 66, "units": "F"}},
         "Temperature °F, Target temperature °F"),
        ({"tmp": {"value": 19}}, "Temperature"),
    ],
)  # fmt: skip
def test_the_status_of_a_shelly_motion_sensor_or_radiator_valve_is_stored(message, wanted):
    home, topic = Home(), "shellies/Attic/status"
    assert summary(shown(home, topic, message)) == wanted
    assert heading(f"home/{topic}", home.shown(topic), Override()).title == "Attic"
    assert not home.publish("shellies/plus/status", {"sys": {"uptime": 5}})
    assert not home.publish("shellies/plus/status", b"online")
