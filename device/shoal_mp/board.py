"""The hardware of the ESP32 and the RP2: watchdog, deep sleep and Wi-Fi."""

import asyncio
import sys

import machine

_RP2 = sys.platform == "rp2"
_CONTROL = 0x400D8000 if "RP2350" in sys.implementation._machine else 0x40058000  # noqa: SLF001
_SCRATCH = _CONTROL + 0x1C  # the RP2's SDK sets this register for a real watchdog and clears it for a reset


def hung() -> bool:
    """Whether the watchdog caused the last reset. The RP2 also reports that cause after a reset or deep sleep."""
    return bool(machine.reset_cause() == machine.WDT_RESET and (not _RP2 or machine.mem32[_SCRATCH]))


async def feed() -> None:
    """Start and feed the watchdog. The RP2040 allows 8.3 s at most; an ESP32's network stack can block for longer."""
    watchdog = machine.WDT(timeout=8300 if _RP2 else 60_000)
    while True:
        watchdog.feed()
        await asyncio.sleep(0.5)


def stop() -> None:
    """Keep the watchdog from interrupting a deployment by cable, or the deep sleep of an RP2."""
    if _RP2:
        machine.mem32[_CONTROL] = machine.mem32[_SCRATCH] = 0
    else:
        machine.WDT(timeout=1_800_000).feed()


def reset(sleep_s: float) -> None:
    """Start again, after a deep sleep unless `sleep_s` is 0."""
    if sleep_s:
        longest_s = 4200 if _RP2 else 2_000_000  # the ports raise an error for much more
        machine.deepsleep(max(1, int(min(sleep_s, longest_s) * 1000)))
    machine.reset()


async def keep_connected(config: dict[str, str]) -> None:
    """Connect, and reconnect whenever the link is down. `connect` returns at once, so sampling continues."""
    import network

    station = network.WLAN(network.STA_IF)
    try:
        while True:
            try:
                if not station.isconnected():
                    station.active(True)
                    station.disconnect()  # the ESP32 refuses to connect while it is still trying
                    await asyncio.sleep(0.1)
                    station.connect(config["ssid"], config.get("password"))
            except OSError as error:
                print("wifi", error)  # noqa: T201
            await asyncio.sleep(20)
    finally:
        station.active(False)
        if hasattr(station, "deinit"):  # the Pico W's radio would keep its power in deep sleep
            station.deinit()
