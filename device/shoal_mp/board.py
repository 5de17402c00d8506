"""The hardware of the ESP32 and the RP2: watchdog, deep sleep, Wi-Fi and name lookups."""

import asyncio
import socket
import sys
import time

import machine

if False:  # for the type checker: MicroPython has no such module
    from typing import Any

    from .device import Device

_RP2 = sys.platform == "rp2"
_CONTROL = 0x400D8000 if "RP2350" in sys.implementation._machine else 0x40058000  # noqa: SLF001
# This register shows whether a reset came from a watchdog timeout or from software. The RP2 SDK sets the register when
# it enables the watchdog, and clears it before a software reset.
_SCRATCH = _CONTROL + 0x1C
# Maps a host name to the time until which its DNS lookups are paused. The key "" pauses all lookups.
_paused: dict[str, int] = {}


def hung() -> bool:
    """Return whether a watchdog timeout caused the last reset.

    The reset cause WDT_RESET alone does not prove this. An RP2 also reports it after a software reset or deep sleep, so
    a scratch register is checked too. Some ESP32 boards report it after a power cut. A power cut also resets the clock
    to 1970 or 2000, so the clock is checked too.
    """
    ran = machine.mem32[_SCRATCH] if _RP2 else time.time() % 946_684_800 > 30
    return bool(ran and machine.reset_cause() == machine.WDT_RESET)


def _arm(_timer: object = None) -> "Any":
    # The RP2040 allows a timeout of at most 8.3 s. The ESP32 needs a longer one, because its network stack can block.
    return machine.WDT(timeout=8300 if _RP2 else 60_000)


async def feed() -> None:
    """Start the watchdog and keep feeding it."""
    watchdog = _arm()
    while True:
        watchdog.feed()
        await asyncio.sleep(0.5)


def stop() -> None:
    """Disable the watchdog (on an ESP32, postpone it by 30 minutes).

    A running watchdog would reset the board while files are copied to it over USB, or while an RP2 is in deep sleep.
    """
    if _RP2:
        machine.mem32[_CONTROL] = machine.mem32[_SCRATCH] = 0
    else:
        machine.WDT(timeout=1_800_000).feed()


def reset(sleep_s: float) -> None:
    """Reset the board, after `sleep_s` seconds of deep sleep if that is not 0."""
    left_ms = int(sleep_s * 1000)
    if sleep_s and not _RP2:
        machine.deepsleep(max(1, left_ms))
    # Sleep in a loop, as an RP2 has only light sleep, which ends at any interrupt or after 71 minutes.
    ticks = time.ticks_ms()  # type: ignore[attr-defined]
    while left_ms > 0:
        machine.lightsleep(min(left_ms, 4_000_000))
        before, ticks = ticks, time.ticks_ms()  # type: ignore[attr-defined]
        left_ms -= (ticks - before) & 0x3FFFFFFF  # ticks wrap around
    machine.reset()


async def look_up(device: "Device", host: str) -> "Any":
    """Resolve `host` with DNS, and return its socket address or None.

    A lookup blocks all tasks, for 7 seconds per name server that does not respond. A slow lookup therefore suspends
    further lookups, which return None at once. The suspension lasts ten minutes for the same host, and one minute for
    other hosts.
    """
    import network

    await asyncio.sleep(0.1)  # let the application run between two lookups
    began_ms = device.clock.now()
    station = _RP2 and hasattr(network, "WLAN") and network.WLAN(network.STA_IF)
    # Skip the DNS lookup while Wi-Fi is down. On an RP2, it would hang in MicroPython before 1.28.
    unlinked = station and station.active() and not station.isconnected()
    if unlinked or began_ms < max(_paused.get(host, 0), _paused.get("", 0)):
        return None
    device.sync()
    timer = None
    if _RP2:
        # Stop the watchdog, which would otherwise reset the board during a slow DNS lookup. In case the lookup hangs, a
        # timer re-enables the watchdog after 30 s.
        if hasattr(machine, "Timer"):
            timer = machine.Timer(mode=machine.Timer.ONE_SHOT, period=30_000, callback=_arm)
        stop()
    try:
        return socket.getaddrinfo(host, 80, socket.AF_INET)[0][-1]
    except OSError:  # the caller has already reported that it cannot connect to this host
        return None
    finally:
        _arm().feed()
        if timer:
            timer.deinit()
        if device.clock.now() - began_ms > 2000:
            _paused[host], _paused[""] = began_ms + 600_000, began_ms + 60_000


async def keep_connected(device: "Device") -> None:
    """Join the Wi-Fi network whenever the link is down, and keep `device.connection.offline` up to date."""
    import network

    connection, station = device.connection, network.WLAN(network.STA_IF)
    config, problem, began_ms, joining = device.config["wifi"], "", None, False
    if _RP2 and "country" in config:  # an ESP32's radio ignores the country setting
        network.country(config["country"])
    try:
        # A soft reset, as after a deployment, leaves the radio in its former network. Disconnecting is not enough,
        # because a Pico W may then rejoin with a wrong password (micropython-lib issue 971).
        if station.active():
            _switch_off(station)
            await asyncio.sleep(0.1)
        while True:
            now = device.clock.now()
            try:
                if station.isconnected():
                    problem, began_ms = "", None
                elif began_ms is None or now - began_ms > 20_000:
                    began_ms, joining = now, False
                    await _join(station, config)
                    joining = True
                elif joining:
                    problem = _failure(station.status(), now - began_ms) or problem
            except (OSError, RuntimeError) as error:  # an ESP32 raises both
                problem, began_ms = str(error), now
            offline = None if began_ms is None else problem and "Wi-Fi: " + problem
            if offline != connection.offline:
                connection.offline = offline
                device._wake.set()  # noqa: SLF001 - lets the sender resume, or print the Wi-Fi error
                if offline is None:
                    print("shoal: Wi-Fi connected")  # noqa: T201
            await asyncio.sleep(0.2)
    finally:
        _switch_off(station)


def _switch_off(station: "Any") -> None:
    station.active(False)
    if hasattr(station, "deinit"):  # otherwise the Pico W's radio stays powered
        station.deinit()


async def _join(station: "Any", config: "dict[str, Any]") -> None:
    options = {}
    if _RP2 and config.get("wpa3"):  # an ESP32 negotiates WPA3 by itself
        if not hasattr(station, "SEC_WPA2_WPA3"):
            raise OSError("WPA3 needs MicroPython 1.25")
        options["security"] = station.SEC_WPA2_WPA3
    station.active(True)
    station.disconnect()  # the ESP32 refuses `connect` while a previous attempt is in progress
    await asyncio.sleep(0.1)
    station.connect(config["ssid"], config.get("password"), **options)


def _failure(status: int, waited_ms: int) -> str:
    """Return why joining the Wi-Fi network failed, or "" if it may still succeed.

    The negative status codes are the RP2's, and the positive ones are the ESP32's.
    """
    if status in (-3, 202):
        return "wrong password"
    if status in (-2, 201):
        return "network not found"
    return "cannot join (status %d)" % status if waited_ms > 10_000 else ""
