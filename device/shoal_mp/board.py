"""The hardware of the ESP32 and the RP2: watchdog, deep sleep and Wi-Fi."""

import asyncio
import sys

import machine

_RP2 = sys.platform == "rp2"
_CONTROL = 0x400D8000 if "RP2350" in sys.implementation._machine else 0x40058000  # noqa: SLF001
# This register tells a watchdog timeout from a software reset. The RP2 SDK sets it when enabling the watchdog, and
# clears it before a software reset.
_SCRATCH = _CONTROL + 0x1C


def hung() -> bool:
    """Return whether a watchdog timeout caused the last reset.

    The RP2 also reports WDT_RESET after a software reset or deep sleep, so its scratch register is checked too.
    """
    return bool(machine.reset_cause() == machine.WDT_RESET and (not _RP2 or machine.mem32[_SCRATCH]))


async def feed() -> None:
    """Start the watchdog and keep feeding it.

    The RP2040 allows a timeout of at most 8.3 s. The ESP32 needs a longer one, because its network stack can block.
    """
    watchdog = machine.WDT(timeout=8300 if _RP2 else 60_000)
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
    if sleep_s:
        longest_s = 4200 if _RP2 else 2_000_000  # MicroPython rejects much longer sleeps
        machine.deepsleep(max(1, int(min(sleep_s, longest_s) * 1000)))
    machine.reset()


async def keep_connected(config: dict[str, str]) -> None:
    """Connect to Wi-Fi, and reconnect whenever the link is down. Other tasks keep running while it connects."""
    import network

    station = network.WLAN(network.STA_IF)
    try:
        while True:
            try:
                if not station.isconnected():
                    station.active(True)
                    # The ESP32 refuses `connect` while a previous attempt is in progress.
                    station.disconnect()
                    await asyncio.sleep(0.1)
                    station.connect(config["ssid"], config.get("password"))
            except OSError as error:
                print("wifi", error)  # noqa: T201
            await asyncio.sleep(20)
    finally:
        station.active(False)
        if hasattr(station, "deinit"):  # otherwise the Pico W's radio stays powered in deep sleep
            station.deinit()
