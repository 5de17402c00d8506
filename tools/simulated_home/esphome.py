"""ESPHome nodes, which retain a bare value for each entity, and describe it with abbreviated keys."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from tools.simulated_home.devices import Device, Sensor, address, compact
from tools.simulated_home.signals import HOUR, Meter, Signal, daily, spells


class Entity(NamedTuple):
    component: str
    name: str
    payload: Callable[[float], str]
    keys: dict[str, str]


def _number(name: str, signal: Signal, decimals: int, unit: str, device_class: str, **more: str) -> Entity:
    keys = {"dev_cla": device_class, "unit_of_meas": unit, "stat_cla": "measurement", **more}
    return Entity("sensor", name, lambda at: f"{signal(at):.{decimals}f}", keys)


def _node(name: str, room: str, entities: list[Entity]) -> Device:
    node = name.lower().replace(" ", "-")
    mac = address(name)
    signal = _number("WiFi Signal", daily(node, -64, 3), 0, "dBm", "signal_strength", ent_cat="diagnostic")
    about = {"ids": mac, "name": name, "sw": "2025.9.1", "mdl": "esp32dev", "mf": "Espressif", "sa": room}
    sensors = []
    retained = [(f"{node}/status", "online")]
    noise = [
        (f"{node}/debug", "\x1b[0;36m[D][sensor:104]: 'WiFi Signal': Sending state -64.00000 dBm\x1b[0m")
    ]
    for component, label, payload, keys in [*entities, signal]:
        object_id = label.lower().replace(" ", "_")
        base = f"{node}/{component}/{object_id}"
        config: dict[str, Any] = {
            **keys,
            "name": label,
            "stat_t": f"{base}/state",
            "avty_t": f"{node}/status",
        }
        if component == "switch":
            config["cmd_t"] = f"{base}/command"
            noise.append((config["cmd_t"], "ON"))
        config |= {"uniq_id": f"ESP{component}{object_id}", "dev": {**about, "cns": [["mac", mac]]}}
        retained.append((f"homeassistant/{component}/{node}/{object_id}/config", compact(config)))
        sensors.append(
            Sensor(
                f"{base}/state",
                payload,
                first=None if "ent_cat" in keys else "value",
                unit=keys.get("unit_of_meas"),
                counter=keys.get("stat_cla") == "total_increasing",
                retained=True,
                state=None if component == "sensor" else payload,
            )
        )
    retained.append((f"esphome/discover/{node}", compact({"ip": "192.0.2.40", "name": node, "mac": mac})))
    return Device(name, sensors, room, retained, noise)


def air_monitor(name: str, room: str, failed_at: float) -> Device:
    """A node whose thermometer reads `nan` for two hours from `failed_at`."""
    warmth = daily(name, 21.5, 1.2)

    def celsius(at: float) -> float:
        return float("nan") if 0 <= at - failed_at < 2 * HOUR else warmth(at)

    co2 = _number("CO2", daily(f"{name} CO2", 820, 240), 0, "ppm", "carbon_dioxide")
    return _node(name, room, [co2, _number("Temperature", celsius, 1, "°C", "temperature")])


def water_meter(name: str, room: str, litres: Meter) -> Device:
    total = _number("Total", lambda at: litres(at) / 1000, 3, "m³", "water", stat_cla="total_increasing")
    return _node(name, room, [total])


def garage(name: str, room: str) -> Device:
    is_open = spells(name, 0.04)
    lit = spells(f"{name} light", 0.1, HOUR)
    door = Entity(
        "binary_sensor", "Door", lambda at: "ON" if is_open(at) else "OFF", {"dev_cla": "garage_door"}
    )
    return _node(name, room, [door, Entity("switch", "Light", lambda at: "ON" if lit(at) else "OFF", {})])
