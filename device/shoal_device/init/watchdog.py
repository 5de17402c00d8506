"""Feeds the hardware watchdog from a thread, as long as the init process keeps extending a deadline."""

from __future__ import annotations

import fcntl
import os
import struct
import threading
import time
from pathlib import Path
from typing import Final

TIMEOUT_S: Final = 15
"""The longest timeout that a Raspberry Pi's watchdog supports."""
_SET_TIMEOUT: Final = 0xC0045706


class Watchdog:
    """The hardware watchdog. After `start`, the board is reset unless `extend` is called in time.

    A separate thread feeds the device, because formatting or checking a slow card outlasts the hardware's timeout.
    """

    def __init__(self, seconds: float) -> None:
        self.extend(seconds)

    def start(self, device: Path) -> None:
        """Open the device and start feeding it. Raises OSError if the board has no watchdog."""
        descriptor = os.open(device, os.O_WRONLY)
        threading.Thread(target=self._feed, args=(descriptor,), name="watchdog", daemon=True).start()

    def extend(self, seconds: float) -> None:
        """Keep feeding the watchdog for `seconds` from now."""
        self._until_s = time.monotonic() + seconds

    def _feed(self, descriptor: int) -> None:
        fcntl.ioctl(descriptor, _SET_TIMEOUT, struct.pack("i", TIMEOUT_S))
        while True:
            if time.monotonic() < self._until_s:
                os.write(descriptor, b"\0")
            time.sleep(TIMEOUT_S / 5)
