"""Reads Zigbee2MQTT's list of devices."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import accumulate
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from shoal.features.connectors.mqtt.discovery.rules import check_topic
from shoal.features.connectors.mqtt.discovery.values import (
    MAX_FIELDS,
    Parsed,
    as_list,
    as_object,
    as_state,
    as_text,
    describe,
    most_important,
)
from shoal.model.descriptions.types import FieldDescription, StreamDescription
from shoal.model.series.series import FieldPath, field_name

MAX_DEVICES: Final = 1_000

_ENTRIES: Final = 20_000
_DEVICE_BYTES: Final = 256 << 10
_FIELD_BYTES: Final = 1 << 20
"""The limit on the descriptions of the fields of all devices together, as JSON."""
_COMMAS: Final = 600_000
"""Limits the memory for the entries of a list. A real one has a comma in every 20 bytes or so."""
_DEPTH: Final = 4
# These are bits of `access` in an *expose*, which is Zigbee2MQTT's description of one capability of a device.
_PUBLISHED = 1
_SETTABLE = 2
_COUNTERS: Final = frozenset({"energy", "produced_energy", "water_consumed", "precipitation"})
_NO_COUNTER: Final = re.compile("yesterday|last|previous|balance|remain")
_OPENINGS: Final = {"OPEN": "open", "OPENED": "open", "CLOSE": "closed", "CLOSED": "closed"}
_SWITCHES: Final = ("switch", "light", "fan")
_CONTROLS: Final = frozenset(
    {
        "state",
        "brightness",
        "position",
        "occupied_heating_setpoint",
        "current_heating_setpoint",
        "system_mode",
    }
)
"""The properties that can be set and still say what a device is doing. The others are settings."""


def parse(source: str, payload: bytes) -> Parsed:
    """Read the list on the topic `source`. Raises ValueError."""
    base = source.removesuffix("/bridge/devices")
    if payload.count(b",") > _COMMAS:
        raise ValueError("it has too many values")
    # Decode one device at a time, because the objects of a whole list take many times its size.
    try:
        entries = msgspec.json.decode(payload, type=list[msgspec.Raw])
    except (ValueError, RecursionError):
        raise ValueError("it is not a JSON array of devices") from None
    found: dict[str, StreamDescription] = {}
    refusals = []
    for entry in entries[:_ENTRIES]:
        try:
            if description := _device(base, entry):
                found[description.stream] = description
        except ValueError as error:
            refusals.append(str(error))
        if len(found) > MAX_DEVICES:
            found.popitem()
            refusals.insert(
                0, f"it has more than {MAX_DEVICES} devices: add the topics of the others yourself"
            )
            break
    if refusals and not found:
        raise ValueError(refusals[0])
    return Parsed(_within_budget([found[topic] for topic in sorted(found)], refusals), refusals)


def _within_budget(devices: list[StreamDescription], refusals: list[str]) -> list[StreamDescription]:
    """Leave out the fields of the last devices if need be, so that at least their topics are stored."""
    sizes = accumulate(len(msgspec.json.encode(each.fields)) for each in devices)
    fitting = sum(size <= _FIELD_BYTES for size in sizes)
    if fitting < len(devices):
        refusals.insert(
            0, f"it has too many fields: {len(devices) - fitting} devices are stored without labels"
        )
    return devices[:fitting] + [replace(each, fields={}) for each in devices[fitting:]]


def _device(base: str, entry: msgspec.Raw) -> StreamDescription | None:
    if len(entry) > _DEVICE_BYTES:
        raise ValueError(f"a device has more than {_DEVICE_BYTES} bytes")
    try:
        device = as_object(msgspec.json.decode(entry))
    except RecursionError:
        raise ValueError("a device is nested too deeply") from None
    name = device.get("friendly_name")
    if device.get("type") == "Coordinator" or device.get("disabled") is True:
        return None
    if type(name) is not str or not name or name.startswith("bridge/"):
        raise ValueError("a device has no valid friendly name")
    topic = f"{base}/{name}"
    check_topic(topic)
    fields: dict[str, FieldDescription] = {}
    for key, field in _fields(as_object(device.get("definition")).get("exposes"), (), None, _DEPTH):
        fields.setdefault(key, field)
        if len(fields) > 2 * MAX_FIELDS:
            break
    # Zigbee2MQTT uses the same identifier in its messages for Home Assistant.
    address = as_text(device.get("ieee_address"))
    return describe(topic, most_important(fields), address and f"zigbee2mqtt_{address}", as_text(name))


def _fields(exposes: Any, steps: FieldPath, kind: Any, depth: int) -> Iterator[tuple[str, FieldDescription]]:
    """Yield the published properties. `kind` is the type of the entry that has them as its features."""
    for expose in map(as_object, as_list(exposes) if depth else ()):
        key = expose.get("property")
        access = expose.get("access")
        # `steps` is the path of the enclosing object, so `path` equals it if the expose names no property.
        path = (*steps, key) if type(key) is str and key else steps
        if "features" in expose:
            # Only a composite puts its features into an object of their own.
            inner = path if expose.get("type") == "composite" else steps
            yield from _fields(expose["features"], inner, expose.get("type"), depth - 1)
        elif path != steps and type(access) is int and access & _PUBLISHED and expose.get("type") != "list":
            yield field_name(path), _field(expose, kind, is_settable=bool(access & _SETTABLE))


def _field(expose: dict[str, Any], kind: Any, *, is_settable: bool) -> FieldDescription:
    name = as_text(expose.get("name")) or as_text(expose["property"]) or ""
    label = as_text(expose.get("label")) or name.replace("_", " ").capitalize()
    unit = as_text(expose.get("unit"))
    is_binary = expose.get("type") == "binary"
    on, off = (as_state(expose.get(key)) if is_binary else None for key in ("value_on", "value_off"))
    quantity = "temperature" if name == "local_temperature" else name
    words = None
    if name == "state" and kind in _SWITCHES:
        quantity = "switch"
    elif name == "state" and kind == "lock" and on and off:
        words = {on: "locked", off: "unlocked"}
    elif name == "state" and kind == "cover":
        words = {"OPEN": "open", "CLOSE": "closed", "STOP": "stopped"}
    elif on in _OPENINGS and off in _OPENINGS:  # Some devices count a closed window as on.
        words = {state: _OPENINGS[state] for state in (on, off)}
    is_secondary = (
        expose.get("category") in ("diagnostic", "config")
        or (is_settable and name not in _CONTROLS)
        or (name == "voltage" and unit == "mV")
        or name.startswith("action_")
    )
    is_number = expose.get("type") == "numeric"
    return FieldDescription(
        label=as_text(f"{label} {as_text(expose.get('endpoint')) or ''}"),
        unit=unit,
        quantity=quantity or None,
        # Zigbee2MQTT calls `action` a diagnostic, but it is what a button is for.
        diagnostic=False if name == "action" else is_secondary or None,
        counter=_is_counter(name, unit, is_settable=is_settable) if is_number else None,
        words=words,
        on=on,
        off=off,
    )


def _is_counter(name: str, unit: str | None, *, is_settable: bool) -> bool | None:
    """Return None where the table of well-known names should decide."""
    if name == "gas":  # a meter's volume, or a detector's concentration
        return unit == "m³"
    if name in _COUNTERS:
        return True
    return not is_settable and not _NO_COUNTER.search(name) if unit in ("Wh", "kWh") else None
