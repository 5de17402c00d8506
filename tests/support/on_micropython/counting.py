"""Device programs whose events are `[run, number]`, so that every event is unique."""

import asyncio

from shoal_mp.device import Device


def count(run, events, attempts):
    """Emit `events` events, then try to send them. Returns the device's status and the number of failed attempts."""
    device = Device()
    for number in range(events):
        device.emit("counted", [run, number])

    async def deliver():
        for failed in range(attempts):
            if await device.flush():
                return failed
            await asyncio.sleep(0.02)
        return attempts

    failed = asyncio.run(deliver())
    device.close()
    return dict(device.status(), failed=failed)


def count_until_killed(run):
    """Emit and upload events. Repeatedly print how many are saved to flash, and how many await upload."""
    device = Device()

    async def record():
        for first in range(0, 1_000_000, 5):
            for number in range(first, first + 5):
                device.emit("counted", [run, number])
            assert device.sync()
            print(first + 5, device.status()["pending"])  # noqa: T201 - for the test
            await asyncio.sleep(0.05 if device.status()["error"] else 0.002)

    async def both():
        await asyncio.gather(device.run(), record())

    asyncio.run(both())
