"""A thermostat: an LM75 or TMP102 thermometer on I2C, and a heater's relay on a GPIO line.

Change the constants to match your wiring, then run `shoal app push device/examples/thermostat --url URL`.
"""
# ruff: noqa: T201 - a program of its own, whose output is its log

import fcntl
import os
import signal
import socket
import struct
import sys
import time
from pathlib import Path

import shoal.sync
from shoal import ANY_VERSION, NewEvent
from shoal.errors import Unavailable

I2C_BUS, I2C_ADDRESS = Path("/dev/i2c-1"), 0x48
GPIO_CHIP, GPIO_LINE = Path("/dev/gpiochip0"), 17
ON_BELOW_C, OFF_ABOVE_C = 4.0, 6.0
INTERVAL_S = 10

# Linux's ioctl constants for I2C and GPIO (API version 2).
I2C_SELECT, GPIO_GET_LINE, GPIO_SET_VALUES, GPIO_OUTPUT = 0x0703, 0xC250B407, 0xC010B40F, 8
# The fields of `gpio_v2_line_request` in use: line, consumer, flags, number of lines, file descriptor.
LINE_REQUEST = struct.Struct("=I252x32sQ264xI24xi")


def read_celsius() -> float:
    """Read the thermometer's register 0."""
    with I2C_BUS.open("r+b", buffering=0) as bus:
        fcntl.ioctl(bus, I2C_SELECT, I2C_ADDRESS)
        bus.write(b"\0")
        return int.from_bytes(bus.read(2), signed=True) / 256


def open_relay() -> int:
    """Claim the relay's line as an output, and return its file descriptor."""
    with GPIO_CHIP.open("rb") as chip:
        response = fcntl.ioctl(
            chip, GPIO_GET_LINE, LINE_REQUEST.pack(GPIO_LINE, b"thermostat", GPIO_OUTPUT, 1, 0)
        )
    return int(LINE_REQUEST.unpack(response)[-1])


def switch(relay: int, *, on: bool) -> None:
    """Set the relay's line high or low."""
    fcntl.ioctl(relay, GPIO_SET_VALUES, struct.pack("=QQ", on, 1))


def record(event: NewEvent) -> None:
    """Append an event. If the store is unavailable, only print a warning, so that heater control continues."""
    env = os.environ
    try:
        with shoal.sync.connect(
            env["SHOAL_URL"], token=env["SHOAL_TOKEN"], ca_file=env.get("SHOAL_CA_FILE")
        ) as store:
            store.streams.append(f"thermostat-{socket.gethostname()}", ANY_VERSION, [event])
    except Unavailable as error:
        print(f"{event.event_type} may not have been recorded: {error}")


def control() -> None:
    """Regulate the temperature until the hardware fails or the program stops, then switch the heater off."""
    relay, heating = open_relay(), False
    try:
        while True:
            celsius = read_celsius()
            heating = celsius < (OFF_ABOVE_C if heating else ON_BELOW_C)
            switch(relay, on=heating)
            record(NewEvent("temperature_measured", {"celsius": celsius, "heating": heating}))
            time.sleep(INTERVAL_S)
    finally:
        switch(relay, on=False)
        os.close(relay)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    while True:
        try:
            control()
        except OSError as error:
            print(
                f"No thermometer on {I2C_BUS} or no relay on {GPIO_CHIP} ({error}). Trying again in a minute."
            )
            record(NewEvent("hardware_missing", {"error": str(error)}))
            time.sleep(60)
