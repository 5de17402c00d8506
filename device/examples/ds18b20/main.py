"""Appends the temperature of each DS18B20 on the 1-Wire bus to the stream `ds18b20-SERIAL`.

docs/start/raspberry-pi.md shows the wiring, and how to run this program as a service.
"""
# ruff: noqa: T201 - a program of its own, whose output is its log

import os
import time
from pathlib import Path

import shoal.sync
from shoal import ANY_VERSION, NewEvent
from shoal.errors import Unavailable

DEVICES = Path("/sys/bus/w1/devices")
INTERVAL_S = 10


def read_celsius(sensor: Path) -> float:
    """Measure the temperature. Raises OSError or ValueError if there is no valid reading."""
    # The first line has the sensor's nine bytes and the result of their checksum. The second ends in t=MILLIDEGREES.
    text = (sensor / "w1_slave").read_text()
    # All zeros (a data wire stuck low) would pass the checksum.
    if "YES" not in text or text.startswith("00 " * 9):
        raise ValueError("no valid response; check the data wire and its resistor")
    celsius = int(text.rpartition("t=")[2]) / 1000
    # After losing power, a sensor reports 85 or 127.9 degrees. As 85 can also be a real temperature, reject it only if
    # byte 6 has its power-on value, 0c.
    if celsius > 125 or (celsius == 85 and text.split()[6] == "0c"):
        raise ValueError("the sensor did not measure; check its 3.3 V wire")
    return celsius


def record(store: shoal.sync.Store) -> None:
    """Append one reading from each sensor. If a reading cannot be taken or stored, print the reason."""
    sensors = sorted(DEVICES.glob("28-*"))
    if not sensors:
        print(f"There is no DS18B20 in {DEVICES}. Enable 1-Wire, and check the wiring.")
    for sensor in sensors:
        stream_id = f"ds18b20-{sensor.name.removeprefix('28-')}"
        try:
            event = NewEvent("temperature_measured", {"celsius": read_celsius(sensor)})
            store.streams.append(stream_id, ANY_VERSION, [event])
        except (OSError, ValueError, Unavailable) as error:
            print(f"{stream_id}: a reading is missing: {error}")


if __name__ == "__main__":
    env = os.environ
    with shoal.sync.connect(
        env["SHOAL_URL"], token=env["SHOAL_TOKEN"], ca_file=env.get("SHOAL_CA_FILE")
    ) as connected:
        while True:
            record(connected)
            time.sleep(INTERVAL_S)
