"""Shelly devices, which do not describe themselves. The first generation has a topic for each value."""

from __future__ import annotations

from typing import Any

from tools.simulated_home.devices import Device, Sensor, address, compact
from tools.simulated_home.signals import MINUTE, STEP, Meter, daily


def _announcement(name: str, model: str) -> list[tuple[str, str]]:
    about = compact(
        {"id": name, "model": model, "mac": address(name).upper(), "ip": "192.0.2.60", "new_fw": False}
    )
    return [
        ("shellies/announce", about),
        (f"shellies/{name}/announce", about),
        ("shellies/command", "announce"),
    ]


def first_plug(key: str, meter: Meter, restarted_at: float) -> Device:
    """A Plug S. It counts watt-minutes, and begins again at zero at `restarted_at`."""
    name = f"shellyplug-s-{address(key, 3).upper()}"
    base = f"shellies/{name}"
    inside = daily(name, 31, 2)

    def energy(at: float) -> str:
        return str(round(60 * (meter(at) - (meter(restarted_at) if at >= restarted_at else 0))))

    sensors = [
        Sensor(f"{base}/relay/0/power", lambda at: f"{meter.rate(at):.2f}", "value", "W"),
        Sensor(f"{base}/relay/0/energy", energy, "value", "Wmin", counter=True),
        Sensor(f"{base}/relay/0", lambda _: "on", "value"),
        Sensor(f"{base}/temperature", lambda at: f"{inside(at):.2f}", None),
    ]
    noise = [
        *_announcement(name, "SHPLG-S"),
        (f"{base}/relay/0/command", "on"),
        (f"{base}/info", '{"wifi_sta":{"connected":true,"rssi":-58},"uptime":81234}'),
    ]
    return Device(name, sensors, retained=[(f"{base}/online", "true")], noise=noise)


def first_thermometer(key: str, celsius: float, swing: float) -> Device:
    """An H&T. Its messages do not tell whether it is set to Celsius or Fahrenheit."""
    name = f"shellyht-{address(key, 3).upper()}"
    base = f"shellies/{name}"
    warmth = daily(name, celsius, swing)
    damp = daily(name, 55, -6)
    sensors = [
        Sensor(f"{base}/sensor/temperature", lambda at: f"{warmth(at):.2f}", "value", retained=True),
        Sensor(f"{base}/sensor/humidity", lambda at: f"{damp(at):.1f}", "value", "%", retained=True),
        Sensor(f"{base}/sensor/battery", lambda _: "64", None, retained=True),
    ]
    return Device(name, sensors, retained=[(f"{base}/online", "false")], noise=_announcement(name, "SHHT-1"))


def second_switch(key: str, meter: Meter, *, status: bool) -> Device:
    """A Plus 1PM. It notifies of the values that changed.

    With `status`, its owner has made `key` the prefix of its topics, and it publishes all values each time.
    """
    name = key if status else f"shellyplus1pm-{address(key)}"
    volts = daily("mains", 231, 2)
    inside = daily(name, 44, 3)

    def power(at: float) -> dict[str, Any]:
        return {"apower": round(meter.rate(at), 1), "current": round(meter.rate(at) / volts(at), 3)}

    def energy(at: float) -> dict[str, Any]:
        by_minute = [round(meter.rate(at) * 1000 / 60, 3)] * 3
        return {
            "aenergy": {"total": round(meter(at), 3), "by_minute": by_minute, "minute_ts": int(at // 60 * 60)}
        }

    def notification(at: float) -> str:
        changed = power(at) if (at // STEP + at // (30 * MINUTE)) % 2 else energy(at)
        params = {"ts": round(at, 2), "switch:0": {"id": 0, **changed}}
        return compact({"src": name, "dst": f"{name}/events", "method": "NotifyStatus", "params": params})

    def whole(at: float) -> str:
        warmth = {"tC": round(inside(at), 1), "tF": round(inside(at) * 1.8 + 32, 1)}
        switch = {"id": 0, "source": "init", "output": True, "voltage": round(volts(at), 1)}
        return compact({**switch, **power(at), **energy(at), "temperature": warmth})

    sensor = (
        Sensor(f"{name}/status/switch:0", whole, "apower", "W")
        if status
        else Sensor(f"{name}/events/rpc", notification, "params.switch:0.apower", "W")
    )
    noise = [(f"{name}/rpc", '{"id":1,"src":"phone","method":"Switch.Set","params":{"id":0,"on":true}}')]
    if status:
        noise.append((f"{name}/status/sys", '{"restart_required":false,"uptime":81234,"ram_free":141000}'))
    return Device(name, [sensor], retained=[(f"{name}/online", "true")], noise=noise)
