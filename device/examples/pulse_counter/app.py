"""Counts the pulses of a meter whose contact connects GPIO 4 to ground for at least 30 ms."""

import asyncio
import sys
import time

from shoal_mp.device import Device

SIMULATED = sys.platform not in ("esp32", "rp2")
pulses = 0
last_edge_ms = 0


def on_edge(pin: "Pin") -> None:
    """Count one pulse when the contact closes, ignoring bounces. Interrupt handlers must not call `emit`."""
    global pulses, last_edge_ms  # noqa: PLW0603 - shared with the interrupt handler
    now_ms = time.ticks_ms()  # type: ignore[attr-defined]  # only in MicroPython
    if abs(now_ms - last_edge_ms) > 20 and not pin.value():
        pulses += 1
    last_edge_ms = now_ms


if not SIMULATED:
    from machine import Pin

    Pin(4, Pin.IN, Pin.PULL_UP).irq(on_edge)


async def main(device: Device) -> None:
    """Report new pulses each second. `urgent` writes each event to flash at once, which costs a flash erase."""
    reported = 0
    while True:
        count = 1 if SIMULATED else pulses - reported
        if count and device.emit("pulses.counted", {"count": count, "simulated": SIMULATED}, urgent=True):
            reported += count
        await asyncio.sleep(1)
