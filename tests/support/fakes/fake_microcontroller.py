"""Runs `main.py` once on CPython with fake `machine` and `network` modules, and prints their state.

Arguments: the chip, and the cause of the last reset (`power`, `reset` or `watchdog`).
"""

import asyncio  # noqa: F401 - it has to see the real platform
import gc
import json
import runpy
import sys
import time
import traceback

REGISTERS = {"RP2040": 0x40058000, "RP2350": 0x400D8000}


class Restart(BaseException):
    """Ends the program, as a reset or a deep sleep does."""


class FakeMachine:
    WDT_RESET = 3

    def __init__(self, chip, cause):
        self.control = REGISTERS.get(chip, 0)
        self.mem32 = {self.control: 0, self.control + 0x1C: cause == "watchdog"}
        self.cause = {"power": 1, "reset": 3 if self.control else 2, "watchdog": 3}[cause]
        self.timeout_ms = self.feeds = 0

    def reset_cause(self):
        return self.cause

    def WDT(self, timeout):  # noqa: N802
        assert timeout <= 8388 or not self.control
        self.mem32[self.control], self.timeout_ms = 1 << 30, timeout
        return self

    def feed(self):
        self.feeds += 1

    def reset(self):
        raise Restart("reset")

    def deepsleep(self, time_ms):
        raise Restart(time_ms)


class FakeNetwork:
    """A radio that never gets a link."""

    STA_IF = 0
    powered = False
    joining = None

    def WLAN(self, interface):  # noqa: N802
        return self

    def active(self, powered):
        self.powered = powered

    def isconnected(self):
        return False

    def disconnect(self):
        self.joining = None

    def connect(self, ssid, password):
        assert self.powered
        self.joining = ssid
        raise OSError("Wifi Internal Error")


def start(chip, cause):
    machine, network = FakeMachine(chip, cause), FakeNetwork()
    sys.modules.update(machine=machine, network=network)
    sys.platform = "rp2" if chip in REGISTERS else "esp32"
    sys.implementation._machine = f"A board with {chip}"
    sys.print_exception = lambda error, file=None: traceback.print_exception(error, file=file)
    gc.mem_free, gc.threshold = lambda: 200_000, lambda _: None
    time.sleep = lambda _: None
    try:
        runpy.run_path("main.py")
    except (Restart, KeyboardInterrupt) as end:
        armed = bool(machine.mem32[machine.control]) and machine.timeout_ms < 600_000
        return {"end": repr(end), "fed": machine.feeds > 0, "armed": armed, **vars(network)}


if __name__ == "__main__":
    sys.stdout.write(json.dumps(start(*sys.argv[1:])))
