"""Devices behind Zigbee2MQTT 2, which sorts keys, repeats cached values, and retains no states."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from tools.simulated_home.devices import Device, Message, Sensor, address, compact
from tools.simulated_home.signals import DAY, HOUR, Meter, Signal, chance, daily, local, spells

PUBLISHED = 1
SETTABLE = 7
CLASSES = {
    "contact": "door",
    "water_leak": "moisture",
    "battery_low": "battery",
    "device_temperature": "temperature",
    **{
        name: name for name in ("temperature", "humidity", "battery", "voltage", "current", "power", "energy")
    },
    **{name: name for name in ("occupancy", "illuminance", "tamper")},
    "pressure": "atmospheric_pressure",
}


def _expose(kind: str, name: str, access: int = PUBLISHED, **more: Any) -> dict[str, Any]:
    label = name.replace("_", " ").capitalize()
    return {"type": kind, "name": name, "property": name, "label": label, "access": access, **more}


def _number(name: str, unit: str, **more: Any) -> dict[str, Any]:
    return _expose("numeric", name, unit=unit, **more)


def _flag(name: str, *, on: bool = True, **more: Any) -> dict[str, Any]:
    return _expose("binary", name, value_on=on, value_off=not on, **more)


LINK = _number("linkquality", "lqi", category="diagnostic", value_min=0, value_max=255)
BATTERY = [_number("battery", "%", category="diagnostic"), _number("voltage", "mV", category="diagnostic")]
STATE = _expose("binary", "state", SETTABLE, value_on="ON", value_off="OFF", value_toggle="TOGGLE")
POWER_ON = _expose("enum", "power_on_behavior", SETTABLE, category="config", values=["off", "on", "previous"])


@dataclass(frozen=True)
class Paired:
    """A device, with what the bridge knows about it."""

    device: Device
    model: str
    exposes: list[dict[str, Any]]


def _paired(
    name: str,
    model: str,
    exposes: list[dict[str, Any]],
    values: Callable[[float], dict[str, Any]],
    **shown: Any,
) -> Paired:
    topic = f"zigbee2mqtt/{name}"

    def payload(at: float) -> str:
        return compact({"linkquality": 60 + int(90 * chance(name, at // HOUR)), **values(at)}, sort_keys=True)

    commands = [
        (f"{topic}/set", '{"state":"ON"}'),
        (f"{topic}/set/state", "OFF"),
        (f"{topic}/get", '{"state":""}'),
    ]
    device = Device(
        name,
        [Sensor(topic, payload, **shown)],
        room=name.rpartition("/")[0].capitalize() or None,
        retained=[(f"{topic}/availability", '{"state":"online"}')],
        noise=commands if any("features" in expose for expose in exposes) else [],
    )
    return Paired(device, model, [*exposes, LINK])


def _cell(percent: int) -> dict[str, Any]:
    return {"battery": percent, "voltage": 2700 + 3 * percent}


def thermometer(name: str, celsius: float, swing: float, humidity: float, battery: int = 87) -> Paired:
    warmth = daily(name, celsius, swing)
    damp = daily(name, humidity, -5)
    air = daily("air", 1012, 3)
    return _paired(
        name,
        "Climate sensor",
        [*BATTERY, _number("temperature", "°C"), _number("humidity", "%"), _number("pressure", "hPa")],
        lambda at: {
            **_cell(battery),
            "temperature": round(warmth(at), 2),
            "humidity": round(damp(at), 2),
            "pressure": round(air(at), 1),
            "power_outage_count": 3,
        },
        first="temperature",
        unit="°C",
    )


def contact(name: str, share: float) -> Paired:
    is_open = spells(name, share)
    inside = _number("device_temperature", "°C", category="diagnostic")
    outages = _expose("numeric", "power_outage_count", category="diagnostic")
    return _paired(
        name,
        "Door and window sensor",
        [*BATTERY, inside, outages, _flag("contact", on=False)],
        lambda at: {
            **_cell(100),
            "contact": not is_open(at),
            "device_temperature": 24,
            "power_outage_count": 7,
        },
        first="contact",
        state=is_open,
    )


def leak(name: str, wet: Callable[[float], bool]) -> Paired:
    return _paired(
        name,
        "Water leak sensor",
        [*BATTERY, _flag("battery_low", category="diagnostic"), _flag("tamper"), _flag("water_leak")],
        lambda at: {**_cell(93), "battery_low": False, "tamper": False, "water_leak": wet(at)},
        first="water_leak",
        state=lambda at: (wet(at), at // DAY),
    )


def motion(name: str, light: Signal) -> Paired:
    occupied = spells(name, 0.15)
    return _paired(
        name,
        "Motion sensor",
        [*BATTERY, _number("illuminance", "lx"), _flag("occupancy")],
        lambda at: {**_cell(71), "illuminance": round(light(at)), "occupancy": occupied(at)},
        first="occupancy",
        state=occupied,
    )


def plug(name: str, meter: Meter, false_zero_at: float = 0) -> Paired:
    """A plug that measures. For half an hour from `false_zero_at`, it wrongly reports no energy."""
    volts = daily("mains", 231, 2)
    numbers = {"power": "W", "current": "A", "voltage": "V", "energy": "kWh"}
    return _paired(
        name,
        "Smart plug with power monitoring",
        [{"type": "switch", "features": [STATE]}, POWER_ON, *(_number(*pair) for pair in numbers.items())],
        lambda at: {
            "state": "ON",
            "power": round(meter.rate(at)),
            "current": round(meter.rate(at) / volts(at), 2),
            "voltage": round(volts(at)),
            "energy": 0 if 0 <= at - false_zero_at < HOUR / 2 else round(meter(at) / 1000, 2),
            "power_on_behavior": None,
            "update": {"installed_version": 192, "latest_version": 192, "state": "idle"},
        },
        first="power",
        unit="W",
    )


def lamp(name: str) -> Paired:
    def lit(at: float) -> bool:
        return local(at) % DAY > (16.5 + 2 * chance(name, local(at) // DAY)) * HOUR

    brightness = _expose("numeric", "brightness", SETTABLE, value_min=0, value_max=254)
    white = _number("color_temp", "mired", access=SETTABLE, value_min=250, value_max=454)
    return _paired(
        name,
        "White spectrum bulb",
        [{"type": "light", "features": [STATE, brightness, white]}, POWER_ON],
        lambda at: {
            "state": "ON" if lit(at) else "OFF",
            "brightness": 180,
            "color_mode": "color_temp",
            "color_temp": 370,
            "power_on_behavior": "previous",
        },
        first="state",
        state=lit,
    )


def _listed(paired: Paired) -> dict[str, Any]:
    name = paired.device.name
    on_battery = BATTERY[0] in paired.exposes
    definition = {"model": address(paired.model, 3).upper(), "vendor": "Acme", "description": paired.model}
    return {
        "ieee_address": f"0x{address(name, 8)}",
        "friendly_name": name,
        "type": "EndDevice" if on_battery else "Router",
        "power_source": "Battery" if on_battery else "Mains (single phase)",
        "network_address": int(address(name, 2), 16),
        "supported": True,
        "disabled": False,
        "interview_completed": True,
        "interviewing": False,
        "endpoints": {"1": {"bindings": [], "clusters": {"input": ["genBasic"], "output": []}, "scenes": []}},
        "definition": {
            **definition,
            "exposes": paired.exposes,
            "options": [],
            "supports_ota": not on_battery,
        },
    }


def _entity(expose: dict[str, Any], topic: str) -> tuple[str, str, dict[str, Any]]:
    """The component, the object id, and the particular keys of Home Assistant's description of an expose."""
    if expose["type"] == "light":
        return (
            "light",
            "light",
            {"name": None, "schema": "json", "brightness": True, "command_topic": f"{topic}/set"},
        )
    if expose["type"] == "switch":
        states = {"payload_on": "ON", "payload_off": "OFF", "value_template": '{{ value_json["state"] }}'}
        return "switch", "switch", {"name": None, "command_topic": f"{topic}/set", **states}
    name = expose["property"]
    keys: dict[str, Any] = {"value_template": f'{{{{ value_json["{name}"] }}}}'}
    keys |= {"device_class": CLASSES[name]} if name in CLASSES else {"name": expose["label"]}
    for key, source in (("entity_category", "category"), ("unit_of_measurement", "unit")):
        if source in expose:
            keys[key] = expose[source]
    if name in ("linkquality", "voltage", "current"):
        keys["enabled_by_default"] = False
    if expose["type"] == "enum":
        return "select", name, {**keys, "command_topic": f"{topic}/set/{name}", "options": expose["values"]}
    if expose["type"] == "binary":
        return (
            "binary_sensor",
            name,
            {**keys, "payload_on": expose["value_on"], "payload_off": expose["value_off"]},
        )
    return "sensor", name, {**keys, "state_class": "total_increasing" if name == "energy" else "measurement"}


def _discovery(paired: Paired) -> list[Message]:
    name = paired.device.name
    ieee = f"0x{address(name, 8)}"
    topic = f"zigbee2mqtt/{name}"
    shared = {
        "availability": [
            {"topic": source, "value_template": "{{ value_json.state }}"}
            for source in ("zigbee2mqtt/bridge/state", f"{topic}/availability")
        ],
        "availability_mode": "all",
        "device": {
            "identifiers": [f"zigbee2mqtt_{ieee}"],
            "name": name,
            "manufacturer": "Acme",
            "model": paired.model,
        },
        "origin": {"name": "Zigbee2MQTT", "sw": "2.6.0"},
        "state_topic": topic,
    }
    return [
        (
            f"homeassistant/{component}/{ieee}/{object_id}/config",
            compact({**shared, **keys, "unique_id": f"{ieee}_{object_id}_zigbee2mqtt"}, sort_keys=True),
        )
        for component, object_id, keys in (_entity(expose, topic) for expose in paired.exposes)
    ]


def bridge(network: list[Paired], *, discovery: bool) -> Device:
    """The bridge. With `discovery`, it also describes itself and each device to Home Assistant."""
    coordinator = {
        "ieee_address": f"0x{address('bridge', 8)}",
        "friendly_name": "Coordinator",
        "type": "Coordinator",
    }
    retained = [
        ("zigbee2mqtt/bridge/state", '{"state":"online"}'),
        ("zigbee2mqtt/bridge/info", '{"log_level":"info","permit_join":false,"version":"2.6.0"}'),
        ("zigbee2mqtt/bridge/groups", "[]"),
        ("zigbee2mqtt/bridge/devices", compact([coordinator, *map(_listed, network)], sort_keys=True)),
    ]
    if discovery:
        connection = {
            "device": {"identifiers": ["zigbee2mqtt_bridge"], "name": "Zigbee2MQTT Bridge"},
            "device_class": "connectivity",
            "entity_category": "diagnostic",
            "name": "Connection state",
            "payload_off": "offline",
            "payload_on": "online",
            "state_topic": "zigbee2mqtt/bridge/state",
            "value_template": "{{ value_json.state }}",
        }
        retained.append(("homeassistant/binary_sensor/bridge/connection_state/config", compact(connection)))
        retained += [message for paired in network for message in _discovery(paired)]
    noise = [
        ("zigbee2mqtt/bridge/logging", '{"level":"info","message":"z2m:mqtt: Connected to MQTT server"}'),
        ("zigbee2mqtt/bridge/health", '{"mqtt":{"connected":true,"published":812,"queued":0}}'),
        ("homeassistant/status", "online"),
    ]
    return Device("Zigbee2MQTT Bridge", [], retained=retained, noise=noise)


def last_will(base: str = "zigbee2mqtt") -> Message:
    """What the broker publishes and retains when the bridge dies."""
    return f"{base}/bridge/state", '{"state":"offline"}'
