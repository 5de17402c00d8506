"""Reads Tasmota's own discovery messages, and describes its telemetry by the fields that it has."""

from __future__ import annotations

import re
from collections import Counter
from itertools import islice
from typing import Any, Final

from msgspec.structs import replace

from shoal.features.connectors.mqtt.discovery.rules import check_topic
from shoal.features.connectors.mqtt.discovery.values import (
    DIAGNOSTIC,
    MAX_FIELDS,
    Parsed,
    as_list,
    as_state,
    as_text,
    describe,
    object_in,
)
from shoal.model.descriptions.types import FieldDescription, StreamDescription
from shoal.model.series.series import FieldPath, field_name, is_index, leaves

_USUAL_TOPIC: Final = re.compile(r"tele/([^/]+)/(?:SENSOR|STATE)")
_RELAY: Final = re.compile(r"POWER(\d{0,2})")
_MAX_RELAYS: Final = 32
_ENERGY: Final = {
    "Power": FieldDescription("Power", "W", "power"),
    "Total": FieldDescription("Energy", "kWh", "energy", counter=True),
    "Today": FieldDescription("Energy today", "kWh", "energy", counter=True),
    "Yesterday": FieldDescription("Energy yesterday", "kWh", diagnostic=True, counter=False),
    "Period": FieldDescription("Energy in the last period", "Wh", diagnostic=True, counter=False),
    "Voltage": FieldDescription("Voltage", "V", "voltage"),
    "Current": FieldDescription("Current", "A", "current"),
    "Frequency": FieldDescription("Frequency", "Hz", diagnostic=True),
    "ApparentPower": FieldDescription("Apparent power", "VA", diagnostic=True),
    "ReactivePower": FieldDescription("Reactive power", "var", diagnostic=True),
    "Factor": FieldDescription("Power factor", diagnostic=True),
}
_SENSORS: Final = {
    "Temperature": FieldDescription("Temperature", quantity="temperature"),
    "DewPoint": FieldDescription("Dew point"),
    "Humidity": FieldDescription("Humidity", "%", "humidity"),
    "Pressure": FieldDescription("Pressure", quantity="pressure"),
    "SeaPressure": FieldDescription("Pressure at sea level"),
    "Illuminance": FieldDescription("Illuminance", "lx", "illuminance"),
    "CarbonDioxide": FieldDescription("CO₂", "ppm", "carbon_dioxide"),
    "eCO2": FieldDescription("Estimated CO₂", "ppm", "carbon_dioxide"),
    "PM2.5": FieldDescription("PM2.5", "µg/m³", "pm25"),
    "PM10": FieldDescription("PM10", "µg/m³", "pm10"),
    "Id": DIAGNOSTIC,
}
_STATE: Final[dict[FieldPath, FieldDescription]] = {
    ("Dimmer",): FieldDescription("Brightness", "%"),
    ("Wifi", "RSSI"): FieldDescription("Wi-Fi quality", "%", diagnostic=True),
    ("Wifi", "Signal"): FieldDescription("Wi-Fi signal", "dBm", diagnostic=True),
    ("UptimeSec",): FieldDescription("Uptime", "s", diagnostic=True),
}


def parse(_source: str, payload: bytes) -> Parsed:
    """Read a device's discovery message. Raises ValueError."""
    config = object_in(payload)
    # The pattern is like `%prefix%/%topic%/`. The third prefix is that of telemetry, which is usually `tele`.
    pattern = config.get("ft")
    own = config.get("t")
    prefixes = as_list(config.get("tp"))
    if len(prefixes) < 3 or any(
        type(each) is not str or len(each) > 200 for each in (pattern, own, prefixes[2])
    ):
        raise ValueError("it lacks a valid topic (t), topic pattern (ft) or prefixes (tp)")
    address = as_text(config.get("mac")) or ""
    parts = {
        "prefix": prefixes[2],
        "topic": own,
        "hostname": as_text(config.get("hn")) or "",
        "id": address[-6:],
    }
    base = re.sub(r"%(prefix|topic|hostname|id)%", lambda found: str(parts[found[1]]), str(pattern)).rstrip(
        "/"
    )
    check_topic(f"{base}/SENSOR")
    # `fn` has the names of the relays, and `dn` is the name of the device.
    names = [as_text(each) for each in as_list(config.get("fn"))[:_MAX_RELAYS]]
    # A device that its owner has not named calls itself Tasmota.
    names = [None if each and re.fullmatch(r"Tasmota\d*", each) else each for each in names]
    name = as_text(config.get("dn"))
    if name in (None, "Tasmota"):
        name = next(iter(names), None) or as_text(own)
    device = f"tasmota_{address or base}"
    found = [describe(f"{base}/SENSOR", {}, device, name)]
    relays = [index for index, kind in enumerate(as_list(config.get("rl"))[:_MAX_RELAYS]) if kind]
    off, on, *_ = *map(as_state, as_list(config.get("state"))[:2]), None, None
    relay = FieldDescription(quantity="switch", on=on, off=off)
    if len(relays) == 1:
        # A setting decides whether a single relay has a number.
        found.append(describe(f"{base}/STATE", {"POWER": relay, "POWER1": relay}, device, name))
    elif relays:
        labels = dict(enumerate(names))
        fields = {f"POWER{index + 1}": replace(relay, label=labels.get(index)) for index in relays}
        found.append(describe(f"{base}/STATE", fields, device, name))
    return Parsed(found, [])


def measurements(topic: str, payload: bytes, *, is_named: bool) -> StreamDescription | None:
    """Describe a message of telemetry, or return None if it is none. `is_named` says that discovery named the topic."""
    usual = _USUAL_TOPIC.fullmatch(topic)
    if not usual and not (is_named and topic.endswith(("/SENSOR", "/STATE"))):
        return None
    try:
        data = object_in(payload)
    except ValueError:
        data = {}
    if topic.endswith("/SENSOR"):
        fields = _sensor_fields(data)
    elif any(map(_RELAY.fullmatch, data)):
        fields = {
            field_name(path): _state_field(path, value) for path, value in islice(leaves(data), MAX_FIELDS)
        }
    else:
        return None
    return (
        describe(topic, fields, f"tasmota_{usual[1]}", as_text(usual[1]))
        if usual
        else describe(topic, fields)
    )


def _state_field(path: FieldPath, value: Any) -> FieldDescription:
    if not (relay := _RELAY.fullmatch(path[0])):
        return _STATE.get(path, DIAGNOSTIC)
    field = FieldDescription(f"Switch {relay[1]}".strip(), quantity="switch")
    return replace(field, on="ON", off="OFF") if value in ("ON", "OFF") else field


def _sensor_fields(data: dict[str, Any]) -> dict[str, FieldDescription]:
    degrees = f"°{data['TempUnit']}" if data.get("TempUnit") in ("C", "F") else None
    pressure = as_text(data.get("PressureUnit"))
    units = {"Temperature": degrees, "DewPoint": degrees, "Pressure": pressure, "SeaPressure": pressure}
    found: dict[FieldPath, FieldDescription] = {}
    for path, _ in islice(leaves(data), MAX_FIELDS):
        # A meter with several channels has an array for each quantity.
        channel = int(path[-1]) + 1 if len(path) > 2 and is_index(path[-1]) else None
        key = path[-2] if channel else path[-1]
        if path[0] == "COUNTER":
            found[path] = FieldDescription(as_text(f"Counter {key.removeprefix('C')}"), counter=True)
        elif path == ("ESP32", "Temperature"):
            found[path] = FieldDescription("Chip temperature", degrees, diagnostic=True)
        elif field := (_ENERGY if path[0] == "ENERGY" else _SENSORS).get(key):
            label = f"{field.label} {channel}" if channel else field.label
            found[path] = replace(field, label=label, unit=units.get(key, field.unit))
    # Equal labels get the name of their sensor, as in "Temperature DS18B20-1".
    uses = Counter(field.label for field in found.values())
    return {
        field_name(path): replace(field, label=as_text(f"{field.label} {' '.join(path[:-1])}"))
        if field.label and uses[field.label] > 1
        else field
        for path, field in found.items()
    }
