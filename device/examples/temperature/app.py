"""Measures the chip's internal temperature once a minute, with deep sleep in between."""

import random
import sys

from shoal_mp.device import Device

PLATFORM = sys.platform


def measure() -> dict[str, object]:
    """Take one reading. Replace this with the code for your own sensor."""
    if PLATFORM == "rp2":
        from machine import ADC

        volts = ADC(ADC.CORE_TEMP).read_u16() * 3.3 / 65535
        return {"celsius": round(27 - (volts - 0.706) / 0.001721, 1)}
    if PLATFORM == "esp32":
        import esp32

        if hasattr(esp32, "mcu_temperature"):
            return {"celsius": esp32.mcu_temperature()}
        return {"celsius": round((esp32.raw_temperature() - 32) / 1.8, 1)}
    return {"celsius": random.randint(190, 230) / 10, "simulated": True}  # noqa: S311 - a simulated reading


async def main(device: Device) -> int:
    """Emit one reading, and return the seconds of deep sleep. The device sends its events before it sleeps."""
    device.emit("temperature.measured", measure())
    return 60
