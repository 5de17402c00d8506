"""Counts the pulses of a meter whose contact connects GPIO 4 to ground for at least 30 ms.

A write to flash delays interrupts by about 80 ms, so the contact must stay open for 150 ms between pulses. Electrical
noise also counts as a pulse, so with a long cable, connect a 100 nF capacitor between the pin and ground.
"""

import asyncio
import sys
import time

from shoal_mp.device import Device

SIMULATED = sys.platform not in ("esp32", "rp2")
pulses = 0
last_edge_ms = 0
was_open = True


def on_edge(pin: "Pin") -> None:
    """Count one pulse when the contact closes, ignoring bounces. Interrupt handlers must not call `emit`."""
    global pulses, last_edge_ms, was_open  # noqa: PLW0603 - shared with the interrupt handler
    now_ms = time.ticks_ms()  # type: ignore[attr-defined]  # only in MicroPython
    # Detect a closing contact from its state at the previous edge. Its current state is unreliable, because it may have
    # reopened before this handler runs.
    if was_open and abs(now_ms - last_edge_ms) > 20:
        pulses += 1
    last_edge_ms, was_open = now_ms, pin.value()


if not SIMULATED:
    from machine import Pin

    contact = Pin(4, Pin.IN, Pin.PULL_UP)
    # Wait for the pull-up resistor to charge the cable and the capacitor before reading the pin.
    time.sleep(0.02)
    was_open = contact.value()
    contact.irq(on_edge, Pin.IRQ_FALLING | Pin.IRQ_RISING)


async def main(device: Device) -> None:
    """Report new pulses each second.

    `urgent=True` writes each event to flash at once, so each event costs one flash erase.
    """
    reported = 0
    while True:
        count = 1 if SIMULATED else pulses - reported
        if count and device.emit("pulses.counted", {"count": count, "simulated": SIMULATED}, urgent=True):
            reported += count
        await asyncio.sleep(1)
