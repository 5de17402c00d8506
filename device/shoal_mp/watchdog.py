"""The hardware watchdog of the ESP32 and the RP2, which MicroPython can start but not stop."""

import asyncio
import sys

import machine

_RP2 = sys.platform == "rp2"
_CONTROL = 0x400D8000 if "RP2350" in sys.implementation._machine else 0x40058000  # noqa: SLF001
_SCRATCH = _CONTROL + 0x1C  # the RP2's SDK sets this register for a real watchdog and clears it for a reset


def fired() -> bool:
    """Whether the watchdog ended the last start. The RP2 gives the same cause after a reset and a deep sleep."""
    return bool(machine.reset_cause() == machine.WDT_RESET and (not _RP2 or machine.mem32[_SCRATCH]))


async def feed() -> None:
    """Start it and feed it. The RP2040 allows 8.3 s at most; an ESP32 can block for longer in the network stack."""
    watchdog = machine.WDT(timeout=8300 if _RP2 else 60_000)
    while True:
        watchdog.feed()
        await asyncio.sleep(0.5)


def stop() -> None:
    """Keep it from interrupting a deployment by cable, or the deep sleep of an RP2."""
    if _RP2:
        machine.mem32[_CONTROL] = machine.mem32[_SCRATCH] = 0
    else:
        machine.WDT(timeout=1_800_000).feed()
