"""Small MicroPython programs that send events. They read their settings from dev.json in the working directory."""

import asyncio
import gc

from shoal_mp.device import Device


def send(*values):
    """Emit the values, flush once, and return the status."""
    device = Device()
    for value in values:
        device.emit("reading", value)

    async def main():
        await device.flush()
        device.close()

    asyncio.run(main())
    return device.status()


def live_heap(rounds, events):
    """Emit `events` events in each of `rounds` rounds, and return the heap bytes in use after each round."""
    device = Device()
    used = []

    async def main():
        task = asyncio.create_task(device.run())
        for first in range(0, rounds * events, events):
            for n in range(first, first + events):
                device.emit("reading", {"n": n, "celsius": 21.5, "humidity": 40, "room": "greenhouse"})
                await asyncio.sleep(0)
            assert await device.flush(), device.status()
            gc.collect()
            used.append(gc.mem_alloc())
        task.cancel()

    asyncio.run(main())
    return used


def kinds_of_errors():
    """Call `flush` until it succeeds, and return the type names of the errors from the failed attempts."""
    device = Device()
    kinds = set()
    while not asyncio.run(device.flush()):
        kinds.add(device.status()["error"].split()[1].split("(")[0])
    return sorted(kinds)
