"""Describes the usual measurements of Shelly devices, which publish no descriptions."""

from __future__ import annotations

import re
from itertools import islice
from typing import Any, Final

from msgspec.structs import replace

from shoal.features.connectors.mqtt.discovery.values import (
    DIAGNOSTIC,
    MAX_FIELDS,
    as_object,
    as_text,
    describe,
    object_in,
)
from shoal.model.descriptions.types import FieldDescription, StreamDescription
from shoal.model.series.series import FieldPath, field_name, leaves

_POWER: Final = FieldDescription("Power", "W", "power")
_VOLTAGE: Final = FieldDescription("Voltage", "V", "voltage")
_CURRENT: Final = FieldDescription("Current", "A", "current")
_ENERGY: Final = FieldDescription("Energy", "Wh", "energy", counter=True)
_RETURNED: Final = FieldDescription("Returned energy", "Wh", counter=True)
_CELSIUS: Final = FieldDescription("Temperature", "°C", "temperature")
_HUMIDITY: Final = FieldDescription("Humidity", "%", "humidity")
_LIGHT: Final = FieldDescription("Illuminance", "lx", "illuminance")
_BATTERY: Final = FieldDescription("Battery", "%", "battery", diagnostic=True)
_OWN_HEAT: Final = FieldDescription("Device temperature", "°C", diagnostic=True)
_POSITION: Final = FieldDescription("Position", "%", "position")
_LEAK: Final = FieldDescription("Water leak", quantity="moisture", on="true", off="false")
_SMOKE: Final = FieldDescription("Smoke", quantity="smoke", on="true", off="false")
_MOTION: Final = FieldDescription("Motion", quantity="motion", on="true", off="false")
_SWITCH: Final = FieldDescription("Switch", quantity="switch", on="true", off="false")

_GEN1_TOPIC: Final = re.compile(r"shellies/([^/]+)/([a-z_]+)(?:/([0-9]))?(/[a-z_]+)?")
"""Matches a topic such as `shellies/DEVICE/relay/0/power`, which is channel 0 of `relay/power` in `_GEN1`."""
_GEN1: Final = {
    **dict.fromkeys(("relay", "light", "white", "color"), replace(_SWITCH, on="on", off="off")),
    **{f"{part}/power": _POWER for part in ("relay", "light", "white", "color", "roller", "emeter")},
    **{
        f"{part}/energy": replace(_ENERGY, unit="Wmin")
        for part in ("relay", "light", "white", "color", "roller")
    },
    "roller/pos": _POSITION,
    "emeter/voltage": _VOLTAGE,
    "emeter/current": _CURRENT,
    "emeter/total": _ENERGY,
    "emeter/total_returned": _RETURNED,
    # A setting chooses between Celsius and Fahrenheit, and the message does not show it.
    "sensor/temperature": replace(_CELSIUS, unit=""),
    "sensor/humidity": _HUMIDITY,
    "sensor/battery": _BATTERY,
    "sensor/lux": _LIGHT,
    "sensor/state": FieldDescription("Contact", quantity="opening", on="open", off="close"),
    "sensor/flood": _LEAK,
    "sensor/smoke": _SMOKE,
    "sensor/motion": _MOTION,
    "sensor/concentration": FieldDescription("Gas", "ppm"),
    "temperature": _OWN_HEAT,
    "ext_temperature": _CELSIUS,
    "ext_humidity": _HUMIDITY,
    "adc": _VOLTAGE,
}
_GEN1_STATUS_TOPIC: Final = re.compile(r"shellies/([^/]+)/status")
_GEN1_STATUS: Final = {
    "motion": _MOTION,
    "vibration": FieldDescription("Vibration", quantity="vibration", on="true", off="false"),
    "lux": _LIGHT,
    "bat": _BATTERY,
    "tmp.value": _CELSIUS,
    "target_t.value": FieldDescription("Target temperature"),
}
"""The motion sensors and the radiator valve send one object instead of a topic for each value."""

_COMPONENT: Final = re.compile(r"([a-z0-9]+):([0-9]{1,3})")
_GEN2_TOPIC: Final = re.compile(r"(?:shellies/)?([^/]+)/(?:events/rpc|status/([a-z0-9]+:[0-9]{1,3}))")
"""The groups are the device, and a component such as `switch:0`. A notification's topic has no component."""
_METER: Final = {
    "output": _SWITCH,
    "apower": _POWER,
    "act_power": _POWER,
    "voltage": _VOLTAGE,
    "current": _CURRENT,
    "aenergy.total": _ENERGY,
    "ret_aenergy.total": _RETURNED,
    "temperature.tC": _OWN_HEAT,
    "freq": FieldDescription("Frequency", "Hz", diagnostic=True),
}
_GEN2: Final = {
    **dict.fromkeys(("switch", "pm1", "em1"), _METER),
    **dict.fromkeys(
        ("light", "rgb", "rgbw", "cct"), _METER | {"brightness": FieldDescription("Brightness", "%")}
    ),
    "cover": _METER | {"current_pos": _POSITION, "state": FieldDescription("State")},
    "em": {
        "total_act_power": _POWER,
        **{
            f"{phase}_{key}": FieldDescription(f"{field.label} {phase.upper()}", field.unit)
            for phase in "abc"
            for key, field in (("act_power", _POWER), ("voltage", _VOLTAGE), ("current", _CURRENT))
        },
    },
    "emdata": {"total_act": _ENERGY, "total_act_ret": _RETURNED},
    "em1data": {"total_act_energy": _ENERGY, "total_act_ret_energy": _RETURNED},
    "temperature": {
        "tC": _CELSIUS,
        "tF": FieldDescription("Temperature in Fahrenheit", "°F", diagnostic=True),
    },
    "humidity": {"rh": _HUMIDITY},
    "illuminance": {"lux": _LIGHT},
    "voltmeter": {"voltage": _VOLTAGE},
    "devicepower": {"battery.percent": _BATTERY},
    "smoke": {"alarm": _SMOKE},
    "flood": {"alarm": _LEAK},
}
"""Maps each kind of component to its measurements, by their dotted paths in the component's status."""


def measurements(topic: str, payload: bytes) -> StreamDescription | None:
    """Describe a message, or return None if it is not one of a Shelly's measurements."""
    fields: dict[str, FieldDescription] = {}
    try:
        if found := _GEN2_TOPIC.fullmatch(topic):
            fields = _gen2_fields(object_in(payload), found[2])
        elif found := _GEN1_STATUS_TOPIC.fullmatch(topic):
            fields = _gen1_status_fields(object_in(payload))
        elif (found := _GEN1_TOPIC.fullmatch(topic)) and (field := _GEN1.get(found[2] + (found[4] or ""))):
            fields = {"value": _numbered(field, int(found[3] or 0))}
    except ValueError:
        return None
    return describe(topic, fields, f"shelly_{found[1]}", as_text(found[1])) if found and fields else None


def _gen1_status_fields(data: dict[str, Any]) -> dict[str, FieldDescription]:
    if "motion" not in data and "tmp" not in data:
        return {}
    names = (field_name(path) for path, _ in islice(leaves(data), MAX_FIELDS))
    fields = {name: _GEN1_STATUS.get(name, DIAGNOSTIC) for name in names}
    for key in ("tmp", "target_t"):
        if (name := f"{key}.value") in fields:
            letter = as_object(data.get(key)).get("units")
            fields[name] = replace(fields[name], unit=f"°{letter}" if letter in ("C", "F") else "")
    return fields


def _gen2_fields(data: dict[str, Any], component: str | None) -> dict[str, FieldDescription]:
    """Describe the status of `component`, or a notification if that is None. Without a measurement, return nothing."""
    if component is None and data.get("method") not in ("NotifyStatus", "NotifyFullStatus"):
        return {}
    known: dict[FieldPath, FieldDescription] = {}
    statuses = {component: data} if component else as_object(data.get("params"))
    for name, status in islice(statuses.items(), MAX_FIELDS):
        if not (found := _COMPONENT.fullmatch(name)):
            continue
        usual = _GEN2.get(found[1], {})
        # A notification has only what has changed, so describe the component's other fields too.
        if any(".".join(path) in usual for path, _ in islice(leaves(status), MAX_FIELDS)):
            parent = () if component else ("params", name)
            known |= {
                (*parent, *key.split(".")): _numbered(each, int(found[2])) for key, each in usual.items()
            }
    others = {path: DIAGNOSTIC for path, _ in islice(leaves(data), MAX_FIELDS)} if known else {}
    return {field_name(path): field for path, field in (others | known).items()}


def _numbered(field: FieldDescription, channel: int) -> FieldDescription:
    """Number the channels from 1, as on the device's terminals. The sensors of an add-on begin at 100."""
    return replace(field, label=f"{field.label} {channel + (channel < 100)}") if channel else field
