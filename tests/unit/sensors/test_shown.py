"""Tests the order, labels, units and titles that well-known names and descriptions give."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from shoal.model.descriptions.index import DescriptionIndex
from shoal.model.descriptions.types import FieldDescription, Override, StreamDescription
from shoal.sensors.latest.field_index import FieldIndex, Sample
from shoal.sensors.latest.fields import LatestStream, Wanted, latest_fields
from shoal.sensors.shown import ShownStream, heading, needed_fields, shortened, shown

Z2M = "home/zigbee2mqtt/sensor"
SHELLY = "home/shellyplus1pm-a8032ab12345"
SWITCH = {"id": 0, "output": True, "temperature": {"tC": 41.0}, "aenergy": {"total": 6.5}, "apower": 8.9}


def show(stream: str, data: Any, **fields: FieldDescription) -> ShownStream:
    said = StreamDescription(stream, fields=fields)
    sample = Sample(1, 1, 0, 1, data if isinstance(data, dict) else {"value": data})
    found = latest_fields([("message", sample)], FieldIndex(), Wanted(needed=needed_fields(said, Override())))
    return shown(LatestStream(stream, 0, "", 1, 1, found), said, Override())


def summary(stream: ShownStream) -> str:
    """List the labels with their units. A counter has a plus, and a diagnostic a minus."""
    return ", ".join(
        "-" * each.diagnostic + "+" * each.counter + each.label + (f" {each.unit}" if each.unit else "")
        for each in stream.fields
    )


@pytest.mark.parametrize(
    ("stream", "data", "wanted"),
    [
        (Z2M, {"battery": 87, "humidity": 50, "temperature": 18, "voltage": 2985},
         "Temperature °C, Humidity %, -Battery %, -Voltage"),
        ("s", {"battery": 87, "energy": 3, "temperature": 18, "voltage": 2},
         "+Energy, Temperature, -Battery, -Voltage"),
        ("s", {"device_temperature": 17, "temperature": 3, "water_leak": False},
         "Water leak, Temperature, -Device temperature"),
        ("s", {"illuminance": 5, "occupancy": True}, "Occupancy, Illuminance"),
        ("air,room=a", {"Temperature": 20, "CO2": 600}, "CO2 ppm, Temperature"),
        *(("s", {"co2": reading}, "CO2") for reading in (0, 1, 5.1, "5.1", 100)),
        ("s", {"co2": 100.5, "co2_2": 5}, "CO2 ppm, Co2 2"),
        ("lab/incubator/carbon_dioxide", 5, "CO2"),
        ("s", {"co2_ppm": 0}, "CO2 ppm"),
        ("s", {"CO2 (ppm)": 40, "ozone_ppm": 2}, "CO2 ppm, Ozone ppm ppm"),
        ("s", {"co2_percent": 5}, "CO2 %"),
        ("s", {"linkquality": 9, "state": "ON", "depth": 4, "power": 0}, "Power, Depth, State, -Link quality"),
        ("s", {"temperature_calibration": 1, "depth": 2, "outdoorTemperature": 3},
         "Outdoor temperature, Depth, -Temperature calibration"),
        ("s", {"current_a": 1, "power_c": 2, "POWER2": "ON"}, "Power c, Current a, Power2"),
        ("s", {"id": 7, "rain_mm": 3, "wind_avg_km_h": 2, "temperature_F": 60},
         "Temperature °F, +Rain mm, Wind speed km/h, -Id"),
        ("s", {"ENERGY": {"Total": 3, "Yesterday": 1, "Period": 0, "Power": 70}},
         "Power W, +Energy kWh, Energy yesterday kWh, -Period"),
        ("s", {"AM2301": {"Temperature": 70, "Pressure": 750}, "TempUnit": "F", "PressureUnit": "mmHg"},
         "Temperature °F, Pressure mmHg"),
        ("s", {"A": {"Temperature": 1}, "B": {"Temperature": 2}}, "Temperature (A), Temperature (B)"),
        ("home/tele/plug/STATE", {"Sleep": 50, "POWER": "ON", "Wifi": {"RSSI": 80}}, "Power, -RSSI, -Sleep"),
        (f"{SHELLY}/status/switch:0", SWITCH, "Power W, +Energy Wh, Output, -Temperature °C, -Id"),
        (f"{SHELLY}/events/rpc", {"params": {"switch:0": SWITCH}}, "Power W, +Energy Wh, Output, -Temperature °C, -Id"),
        (f"{SHELLY}/status/temperature:0", {"tC": 20}, "Temperature °C"),
        (f"{SHELLY}/online", True, "-Online"),
        ("home/shellies/plug-1/relay/0/energy", 50, "+Energy"),
        ("home/shellies/plug-1/relay/0", "on", "Relay 0"),
        ("home/shellies/plug-1/temperature", 50, "-Temperature"),
        ("home/shellies/ht-1/sensor/temperature", 70, "Temperature"),
        ("home/node/sensor/wifi_signal/state", -60, "-Wifi signal"),
        ("home/node/status", "online", "-Status"),
        ("home/tank/level", 3, "Level"),
        ("humidity,room=a", 50, "Humidity %"),
        ("s", {"device": {"networkAddress": 7}, "hum": {"value": 4}}, "Humidity %, -Device network address"),
        ("tank-1", 3, "Value"),
        ("cpu,host=nas", {"usage_guest": 0, "usage_idle": 93, "usage_user": 4},
         "Usage user %, Usage idle %, Usage guest"),
    ],
)  # fmt: skip
def test_names_decide_the_order_labels_and_units(stream: str, data: Any, wanted: str) -> None:
    assert summary(show(stream, data)) == wanted


@pytest.mark.parametrize(
    ("data", "words"),
    [
        ({"contact": True}, {"true": "closed", "false": "open"}),
        ({"open": True}, {"true": "open", "false": "closed"}),
        ({"water_leak": 1}, {"1": "wet", "0": "dry"}),
        ({"contact": "ON"}, None),
        ({"no_motion": True}, None),
    ],
)
def test_states_have_words_only_where_their_meaning_is_known(data: Any, words: Any) -> None:
    assert (show("s", data).fields[0].words or None) == words


@pytest.mark.parametrize(
    ("name", "low", "fine"),
    [
        ("battery", 9, 80),
        ("battery", 0, 3.1),
        ("battery_low", True, False),
        ("battery_ok", 0, 1),
        ("battery_ok", 0.1, 0.9),
    ],
)
def test_a_low_battery_warns_even_among_many_fields(name: str, low: Any, fine: Any) -> None:
    many = {f"f{number}": 1 for number in range(30)}
    fields = shortened(show("s", many | {name: low, "temperature": 5})).fields
    assert (len(fields), fields[0].field, fields[-1].warning) == (24, "temperature", "low battery")
    assert not show("s", {name: fine}).fields[0].warning


def test_a_detector_is_kept_even_as_a_diagnostic_among_many_fields() -> None:
    many = {f"f{number}": 1 for number in range(30)}
    stream = show("s", many | {"flood": True}, flood=FieldDescription(diagnostic=True))
    assert shortened(stream).fields[-1].hazard == "leak"


def test_a_description_wins_over_the_table() -> None:
    door = FieldDescription(quantity="door", on="0", off="1")
    assert show("a/state", 1, value=door).fields[0].words == {"0": "open", "1": "closed"}
    described = {
        "humidity": FieldDescription(unit=""),
        "power": FieldDescription(diagnostic=True),
        "n": FieldDescription("Water", "L", "water"),
    }
    assert (
        summary(show(Z2M, {"power": 1, "humidity": 5, "n": 2}, **described)) == "+Water L, Humidity, -Power W"
    )
    calculated = FieldDescription(unit="", quantity="battery")
    assert [bool(show("a/battery_ok", n, value=calculated).fields[0].warning) for n in (0, 1)] == [
        True,
        False,
    ]


def test_a_constant_text_is_shown_if_it_is_described_as_more_than_a_diagnostic() -> None:
    described = {"a": FieldDescription("Mode"), "b": FieldDescription(diagnostic=True)}
    assert summary(show("s", dict.fromkeys("abc", "x12"), **described)) == "Mode"


def test_a_plain_entity_wins_over_one_that_calculates() -> None:
    entities = (FieldDescription("Cost", "", counter=True), FieldDescription("Power", "W"))
    index = DescriptionIndex([StreamDescription("s", fields={"p": each}) for each in entities], {})
    assert index.described("s").fields == {"p": entities[1]}


@pytest.mark.parametrize(
    ("stream", "title", "group"),
    [
        ("home/zigbee2mqtt/front_door", "Front door", None),
        ("zigbee2mqtt/zigbee2mqtt/Kitchen/leak", "Kitchen leak", "Kitchen"),
        ("home/tele/washer/SENSOR", "Washer", "Washer"),
        ("home/washer/tele/STATE", "Washer state", "Washer"),
        ("home/shellies/attic/sensor/humidity", "Attic humidity", "Attic"),
        ("home/pump/status/switch:0", "Pump switch", "Pump"),
        ("home/living-room/sensor/air_quality/state", "Living room air quality", "Living room"),
        ("orders/2024_1", "orders/2024_1", None),
    ],
)
def test_the_topics_of_known_publishers_give_titles(stream: str, title: str, group: str | None) -> None:
    assert heading(stream, StreamDescription(stream), Override())[:2] == (title, group)


@pytest.mark.parametrize("label", ["Humidity", "Attic Humidity"])
def test_a_bare_value_is_named_after_its_device_once(label: str) -> None:
    said = StreamDescription("s", fields={"value": FieldDescription(label)}, device_name="Attic")
    assert heading("s", said, Override()) == ("Attic Humidity", "Attic", "Attic")


PARTS = (
    "",
    " ",
    "_",
    "/",
    "0",
    "²",
    "٣",
    "value",
    "params",
    "battery",
    "_mm",
    "zigbee2mqtt/",
    "shellies/",
    "/state",
)
NAMES = st.lists(st.sampled_from(PARTS), max_size=4).map("".join)
VALUES = st.sampled_from([0, 1e308, True, "ON"])


@given(
    NAMES.filter(bool),
    st.dictionaries(NAMES, VALUES | st.dictionaries(NAMES, VALUES, max_size=2), max_size=3),
)
@example("zigbee2mqtt//a", {"": 1, "value": 1})
def test_any_name_has_a_label_and_any_stream_a_title(stream: str, data: Any) -> None:
    found = show(stream, data)
    assert found.title
    assert all(each.label for each in found.fields)


@pytest.mark.parametrize(
    ("stream", "title", "group"),
    [
        ("weather,floor=1,room=shed", "Weather floor 1 shed", "Shed"),
        (r"air,location=living\ room", "Air living room", "Living room"),
        ("disk,host=nas,path=/data", "Disk nas /data", None),
        (r"air,place=a\,b", r"air,place=a\,b", None),
        ("orders,returns", "orders,returns", None),
    ],
)
def test_a_line_protocol_series_is_named_by_its_tags(stream, title, group):
    found = show(stream, {"temperature": 3})
    assert (found.title, found.group) == (title, group)


def test_a_label_made_of_a_model_and_the_fields_name_gives_way_to_the_table():
    said = {"hum": FieldDescription("LYWSD03MMC-hum", "%"), "uv": FieldDescription("LYWSD03MMC-uv")}
    assert summary(show("home/gateway/A4C138", {"hum": 40, "uv": 2}, **said)) == "Humidity %, LYWSD03MMC-uv"


def test_the_state_of_a_tasmota_with_a_relay_is_its_switch():
    found = show("home/tele/washer/STATE", {"POWER": "ON"}, POWER=FieldDescription(quantity="switch"))
    assert found.title == "Washer switch"


@pytest.mark.parametrize("name", ["leak_detected", "detect_wet"])
@pytest.mark.parametrize("value", [0, 1])
def test_the_leak_detectors_of_rtl_433_are_recognised(name: str, value: int) -> None:
    first, *others = show("radio/sensor-5", {"id": 5, "battery_ok": 1, "leak_num": 1, name: value}).fields
    assert (first.field, first.hazard, first.alarm_state) == (name, "leak", "1")
    assert first.words == {"1": "wet", "0": "dry"}
    assert not any(each.hazard for each in others)


@pytest.mark.parametrize(
    "data",
    [
        pytest.param({"moisture": 1}, id="dry soil"),
        pytest.param({"leaking": 1, "leaknow": 1, "alarm": 1, "water": 1}, id="water meters"),
        pytest.param({"fast_leak": 1, "ack_leaking": 1, "alarm": "slow leak"}, id="tyres"),
        pytest.param({"water": "ON"}, id="heating"),
        pytest.param({"rain_mm": 1, "rain_start": 1}, id="rain"),
    ],
)
def test_other_radios_are_no_detectors(data: dict[str, Any]) -> None:
    assert not any(each.hazard for each in show("radio/sensor-5", data).fields)


@pytest.mark.parametrize(("declared", "wanted"), [("ppm", "ppm"), ("%", "%"), (None, None)])
@pytest.mark.parametrize("name", ["co2", "value"])
def test_little_co2_has_only_a_declared_unit(name: str, declared: str | None, wanted: str | None) -> None:
    said = {name: FieldDescription(unit=declared, quantity="carbon_dioxide")}
    assert show("lab/co2", {name: 5}, **said).fields[0].unit == wanted
