"""Tasmota devices, with their own format of discovery."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from tools.simulated_home.devices import Device, Sensor, address, compact
from tools.simulated_home.signals import DAY, HOUR, Meter, chance, daily, local


def _clock(at: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(at))


def _config(name: str, mac: str, topic: str, *, relay: bool) -> dict[str, Any]:
    return {
        "ip": "192.0.2.50",
        "dn": name,
        "fn": [name, *[None] * 7],
        "hn": f"{topic.replace('_', '-')}-1234",
        "mac": mac,
        "md": "Generic",
        "ofln": "Offline",
        "onln": "Online",
        "state": ["OFF", "ON", "TOGGLE", "HOLD"],
        "sw": "14.6.0",
        "t": topic,
        "ft": "%prefix%/%topic%/",
        "tp": ["cmnd", "stat", "tele"],
        "rl": [int(relay), *[0] * 7],
        "so": {
            "4": 0,
            "11": 0,
            "13": 0,
            "17": 0,
            "20": 0,
            "30": 0,
            "68": 0,
            "73": 0,
            "82": 0,
            "114": 0,
            "117": 0,
        },
        "ver": 1,
    }


def _device(
    name: str,
    readings: Callable[[float], dict[str, Any]],
    first: str,
    unit: str,
    start: float,
    *,
    relay: bool,
) -> Device:
    mac = address(name).upper()
    topic = f"tasmota_{mac[6:]}"

    def state(at: float) -> str:
        up = int(at - start)
        quality = 60 + 2 * int(10 * chance(name, at // HOUR))
        uptime = f"{up // DAY}T{time.strftime('%H:%M:%S', time.gmtime(up))}"
        wifi = {
            "AP": 1,
            "SSId": "home",
            "Channel": 6,
            "Mode": "11n",
            "RSSI": quality,
            "Signal": quality // 2 - 100,
        }
        system = {"Heap": 25, "SleepMode": "Dynamic", "Sleep": 50, "LoadAvg": 19, "MqttCount": 1}
        return compact(
            {"Time": _clock(at), "Uptime": uptime, "UptimeSec": up, **system}
            | ({"POWER": "ON"} if relay else {})
            | {"Wifi": {**wifi, "LinkCount": 1, "Downtime": "0T00:00:03"}}
        )

    sample = {"sn": {"Time": _clock(start), **readings(start)}, "ver": 1}
    noise = [(f"tele/{topic}/INFO1", '{"Info1":{"Module":"Generic","Version":"14.6.0(release-tasmota)"}}')]
    if relay:
        noise += [(f"cmnd/{topic}/POWER", "ON"), (f"stat/{topic}/RESULT", '{"POWER":"ON"}')]
    else:
        noise.append((f"tele/{topic}/STATE", state(start)))
    return Device(
        name,
        [
            Sensor(
                f"tele/{topic}/SENSOR", lambda at: compact({"Time": _clock(at), **readings(at)}), first, unit
            ),
            *([Sensor(f"tele/{topic}/STATE", state, "POWER")] if relay else []),
        ],
        retained=[
            (f"tasmota/discovery/{mac}/config", compact(_config(name, mac, topic, relay=relay))),
            (f"tasmota/discovery/{mac}/sensors", compact(sample)),
            (f"tele/{topic}/LWT", "Online"),
        ],
        noise=noise,
    )


def plug(name: str, meter: Meter, start: float) -> Device:
    volts = daily("mains", 231, 2)

    def readings(at: float) -> dict[str, Any]:
        watts = meter.rate(at)
        midnight = at - local(at) % DAY
        energy = {
            "TotalStartTime": "2024-03-02T17:21:40",
            "Total": round(meter(at) / 1000, 3),
            "Yesterday": round((meter(midnight) - meter(midnight - DAY)) / 1000, 3),
            "Today": round((meter(at) - meter(midnight)) / 1000, 3),
            "Period": round(watts / 12),
            "Power": round(watts),
            "ApparentPower": round(watts / 0.9),
            "ReactivePower": round(watts * 0.48),
            "Factor": 0.9,
            "Voltage": round(volts(at)),
            "Current": round(watts / 0.9 / volts(at), 3),
        }
        return {"ENERGY": energy}

    return _device(name, readings, "ENERGY.Power", "W", start, relay=True)


def thermometer(name: str, celsius: float, swing: float, start: float) -> Device:
    warmth = daily(name, celsius, swing)
    damp = daily(name, 70, -12)

    def readings(at: float) -> dict[str, Any]:
        dew_point = warmth(at) - (100 - damp(at)) / 5
        air = {
            "Temperature": round(warmth(at), 1),
            "Humidity": round(damp(at), 1),
            "DewPoint": round(dew_point, 1),
        }
        return {"AM2301": air, "TempUnit": "C"}

    return _device(name, readings, "AM2301.Temperature", "°C", start, relay=False)
