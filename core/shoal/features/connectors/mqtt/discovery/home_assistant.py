"""Reads the messages of Home Assistant's MQTT discovery, which ESPHome and many bridges publish.

A message describes an *entity*, which is one function of a device, or several of them. The second level of its topic is
the *platform*, the kind of entity. For example, `homeassistant/sensor/hall/config` may have the `state_topic`
`hall/state`, the `value_template` `{{ value_json.temp }}` and a unit. That describes the field `temp` of `hall/state`.

Templates are never run. `reading_of` only tells which field a template reads, and whether it is *plain*, which means
that it calculates no other value from it. Without a template, the whole payload is the field `value`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from shoal.features.connectors.mqtt.discovery.rules import check_topic, is_noise
from shoal.features.connectors.mqtt.discovery.templates import reading_of
from shoal.features.connectors.mqtt.discovery.values import (
    Parsed,
    as_list,
    as_object,
    as_state,
    as_text,
    describe,
    most_important,
    object_in,
)
from shoal.model.descriptions.entities import of_state_class
from shoal.model.descriptions.types import FieldDescription, StreamDescription

MAX_COMPONENTS: Final = 500

_ABBREVIATIONS: Final = {
    "act_t": "action_topic",
    "act_tpl": "action_template",
    "avty": "availability",
    "avty_t": "availability_topic",
    "avty_tpl": "availability_template",
    "cmps": "components",
    "cns": "connections",
    "curr_hum_t": "current_humidity_topic",
    "curr_hum_tpl": "current_humidity_template",
    "curr_temp_t": "current_temperature_topic",
    "curr_temp_tpl": "current_temperature_template",
    "dev": "device",
    "dev_cla": "device_class",
    "en": "enabled_by_default",
    "ent_cat": "entity_category",
    "ids": "identifiers",
    "lrst_t": "last_reset_topic",
    "lrst_val_tpl": "last_reset_value_template",
    "migr_discvry": "migrate_discovery",
    "mode_stat_t": "mode_state_topic",
    "mode_stat_tpl": "mode_state_template",
    "p": "platform",
    "pl_off": "payload_off",
    "pl_on": "payload_on",
    "pos_t": "position_topic",
    "pos_tpl": "position_template",
    "sa": "suggested_area",
    "stat_cla": "state_class",
    "stat_clsd": "state_closed",
    "stat_locked": "state_locked",
    "stat_off": "state_off",
    "stat_on": "state_on",
    "stat_open": "state_open",
    "stat_t": "state_topic",
    "stat_tpl": "state_template",
    "stat_unlocked": "state_unlocked",
    "stat_val_tpl": "state_value_template",
    "t": "topic",
    "temp_stat_t": "temperature_state_topic",
    "temp_stat_tpl": "temperature_state_template",
    "temp_unit": "temperature_unit",
    "unit_of_meas": "unit_of_measurement",
    "val_tpl": "value_template",
}
_INHERITED: Final = ("~", "state_topic", "availability", "availability_topic", "availability_template")
_SWITCHES: Final = frozenset({"switch", "light", "fan", "siren", "humidifier"})
_SETTINGS: Final = frozenset({"number", "select", "text"})
_WITH_STATE: Final = _SWITCHES | _SETTINGS | {
    "sensor", "binary_sensor", "cover", "valve", "lock", "alarm_control_panel", "device_tracker", "vacuum"
}  # fmt: skip
_STATE_WORDS: Final = {
    "cover": ("open", "closed"),
    "valve": ("open", "closed"),
    "lock": ("locked", "unlocked"),
}


class _Extra(NamedTuple):
    """A value that has its own keys, which are `prefix` with `_topic` and `_template`."""

    prefix: str
    label: str
    quantity: str | None = None


_HUMIDITY: Final = _Extra("current_humidity", "Humidity", "humidity")
_THERMOSTAT: Final = (
    _Extra("current_temperature", "Temperature", "temperature"),
    _Extra("temperature_state", "Target temperature"),
    _Extra("mode_state", "Mode"),
    _Extra("action", "Activity"),
    _HUMIDITY,
)
_EXTRAS: Final = {
    "climate": _THERMOSTAT,
    "water_heater": _THERMOSTAT,
    "humidifier": (_HUMIDITY,),
    "cover": (_Extra("position", "Position", "position"),),
}


def parse(source: str, payload: bytes) -> Parsed | None:
    """Read a discovery message. Return None if it leaves the description as it is. Raises ValueError."""
    root = _expanded(object_in(payload))
    if root.get("migrate_discovery") is True:
        # The entity moves to another discovery topic. Its publisher empties this one afterwards.
        return None
    device = _expanded(root.get("device"))
    identifier = _identifier(device)
    device_name = as_text(device.get("name"))
    by_topic: dict[str, dict[str, FieldDescription]] = {}
    refusals = []
    for platform, entity in _entities(source.split("/")[1], root):
        try:
            for topic, name, field in _values(platform, entity, device_name):
                fields = by_topic.setdefault(topic, {})
                # The name is None if the template reads no single field. The topic is then still described.
                if name is not None:
                    # If several entities read one field, a plain one wins over one from `_calculated`, whose unit is
                    # "". After that, one that is no diagnostic wins.
                    both = (fields.get(name, field), field)
                    fields[name] = min(both, key=lambda each: (each.unit == "", bool(each.diagnostic)))
        except ValueError as error:
            refusals.append(str(error))
    kept = {topic: most_important(fields) for topic, fields in by_topic.items()}
    if kept != by_topic:
        refusals.append("it has too many fields for one topic, or too long a name, so some have no label")
    group = as_text(device.get("suggested_area"))
    descriptions = [replace(describe(*each, identifier, device_name), group=group) for each in kept.items()]
    if not descriptions and identifier and (device_name or group):
        # The device's other entities may repeat only its identifiers.
        descriptions = [StreamDescription(source, group=group, device=identifier, device_name=device_name)]
    return Parsed(descriptions, refusals)


def _expanded(value: Any) -> dict[str, Any]:
    return {_ABBREVIATIONS.get(key, key): each for key, each in as_object(value).items()}


def _identifier(device: dict[str, Any]) -> str | None:
    names = [each for each in as_list(device.get("identifiers")) if type(each) in (str, int)]
    pairs = [each for each in as_list(device.get("connections")) if type(each) is list and len(each) == 2]
    # A device may have several identifiers. Taking the least makes the choice independent of their order.
    return min(filter(None, (as_text(str(each), 200) for each in names or pairs)), default=None)


def _entities(platform: str, root: dict[str, Any]) -> list[tuple[str, dict[str, Any]]]:
    """Return (platform, entity) for each entity. A message of the platform `device` describes several at once."""
    if platform != "device":
        return [(platform, root)]
    components = root.get("components")
    if type(components) is not dict or len(components) > MAX_COMPONENTS:
        raise ValueError(f"its components must be an object with at most {MAX_COMPONENTS} entries")
    inherited = {key: root[key] for key in _INHERITED if key in root}
    # A component that has only its platform has been removed.
    entities = [inherited | each for each in map(_expanded, components.values()) if len(each) > 1]
    return [(as_text(each.get("platform")) or "", each) for each in entities]


def _values(
    platform: str, entity: dict[str, Any], device_name: str | None
) -> Iterator[tuple[str, str | None, FieldDescription]]:
    """Yield the topic, the field's name and its description for each value of an entity. Raises ValueError."""
    # Such an entity's field becomes a *diagnostic*, which is about the device itself rather than what it measures.
    is_secondary = (
        entity.get("entity_category") in ("diagnostic", "config")
        or entity.get("enabled_by_default") in (False, "false")
        or platform in _SETTINGS
    )
    # For a thermostat, `value_template` applies to each of its topics that has no template of its own.
    default_template = entity.get("value_template") if _EXTRAS.get(platform) is _THERMOSTAT else None
    values = [
        (
            f"{each.prefix}_topic",
            entity.get(f"{each.prefix}_template", default_template),
            _extra(each, entity),
        )
        for each in _EXTRAS.get(platform, ())
    ]
    if platform in _WITH_STATE:
        template = _state_template(platform, entity)
        values.insert(0, ("state_topic", template, _state(platform, entity, device_name, template)))
    if platform in ("sensor", "binary_sensor") and entity.get("state_topic") is None:
        raise ValueError("a sensor has no state topic")
    for key, template, field in values:
        if entity.get(key) is None:
            continue
        topic = _topic(entity[key], entity)
        if topic is None:
            raise ValueError(f"its {key} is not text")
        check_topic(topic, wildcards=True)
        name, is_plain = reading_of(template)
        # Commands, logs and reports of being online are no readings, so discovery does not subscribe to their topics.
        if not is_noise(topic) and not _is_availability(topic, name, field, entity):
            shown = field if is_plain else _calculated(field)
            # Zigbee2MQTT calls `action` a diagnostic, but it is what a button is for.
            yield topic, name, replace(shown, diagnostic=True) if is_secondary and name != "action" else shown


def _topic(value: Any, entity: dict[str, Any]) -> str | None:
    """Expand a `~` at either end of a topic: with the base topic `hall`, `~/state` becomes `hall/state`."""
    base = entity.get("~")
    if type(value) is not str:
        return None
    if type(base) is str and value.startswith("~"):
        return base + value[1:]
    return value[:-1] + base if type(base) is str and value.endswith("~") else value


def _state_template(platform: str, entity: dict[str, Any]) -> Any:
    if platform == "vacuum" or (platform == "light" and entity.get("schema") == "json"):
        return "{{ value_json.state }}"
    return entity.get("state_value_template") or entity.get("state_template") or entity.get("value_template")


def _state(platform: str, entity: dict[str, Any], device_name: str | None, template: Any) -> FieldDescription:
    label = as_text(entity.get("name"))
    quantity = as_text(entity.get("device_class"))
    # Older publishers put the device's name in front of the entity's.
    if (
        label
        and device_name
        and label.startswith(device_name)
        and re.match(r"[ _-]|$", label[len(device_name) :])
    ):
        rest = label[len(device_name) :].replace("_", " ").strip(" -")
        label = rest[:1].upper() + rest[1:] or None

    def state(*keys: str, default: str) -> str | None:
        found = as_state(next((entity[key] for key in keys if entity.get(key) is not None), default))
        # A template writes JSON's booleans as Python does.
        return found.lower() if template and found in ("True", "False") else found

    if platform == "binary_sensor" or platform in _SWITCHES:
        return FieldDescription(
            label,
            quantity="switch" if platform in _SWITCHES else quantity,
            on=state("state_on", "payload_on", default="ON"),
            off=state("state_off", "payload_off", default="OFF"),
        )
    if platform in _STATE_WORDS:
        states = {
            state(f"state_{word}", default=word.upper() if platform == "lock" else word): word
            for word in _STATE_WORDS[platform]
        }
        return FieldDescription(label, words={key: word for key, word in states.items() if key})
    state_class = entity.get("state_class")
    unit = as_text(entity.get("unit_of_measurement"))
    if quantity == "power" and unit in ("Wh", "kWh"):  # Z-Wave JS UI has called its energy meters so
        quantity = "energy"
    described = FieldDescription(label, unit, quantity)
    has_last_reset = bool(entity.get("last_reset_value_template") or entity.get("last_reset_topic"))
    return of_state_class(described, state_class, has_last_reset=has_last_reset) if state_class else described


def _extra(extra: _Extra, entity: dict[str, Any]) -> FieldDescription:
    unit = "%" if extra is _HUMIDITY else None
    if "temperature" in extra.prefix and entity.get("temperature_unit") in ("C", "F"):
        unit = f"°{entity['temperature_unit']}"
    # Zigbee2MQTT repeats a thermostat's temperature as a disabled sensor, which must not make it a diagnostic.
    return FieldDescription(extra.label, unit, extra.quantity, diagnostic=False)


def _calculated(field: FieldDescription) -> FieldDescription:
    """Adapt the description of a value that a template calculates, since only the raw field is stored."""
    # The unit is that of the result, so it becomes "", which forbids showing one. None would leave that open.
    if field.quantity == "battery":
        # A flag or a voltage would look like a nearly empty battery.
        return FieldDescription(field.label, "", diagnostic=True)
    # Only switches and binary sensors have `on`. A binary sensor's template may invert the field or compare it with a
    # limit, so a quantity such as "door" could misrepresent the raw value.
    keeps_quantity = field.on is None or field.quantity == "switch"
    return FieldDescription(
        field.label, "", field.quantity if keeps_quantity else None, counter=field.counter
    )


def _is_availability(topic: str, name: str | None, field: FieldDescription, entity: dict[str, Any]) -> bool:
    """Whether an entity only repeats whether its device is online."""
    if name == "value" and (
        (field.on or "").lower() == "online"
        or (field.quantity == "connectivity" and topic.endswith(("/status", "/online", "/connected")))
    ):
        return True
    # An entity also names the topics that say whether it is available. Only ten are examined, which limits the work.
    listed = [_expanded(each) for each in as_list(entity.get("availability"))[:10]]
    single = {
        "topic": entity.get("availability_topic"),
        "value_template": entity.get("availability_template"),
    }
    # Some devices give the topic of their measurements, with a template that tests whether a value is there.
    return name == "value" and any(
        _topic(each.get("topic"), entity) == topic and not each.get("value_template")
        for each in (*listed, single)
    )
