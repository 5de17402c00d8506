"""The device's time. All values are integers, because floats on boards have single precision."""

import os
import struct
import time

try:
    import machine
except ImportError:  # CPython
    machine = None


class Clock:
    """A monotonic millisecond clock that never wraps around. `id` changes whenever the count restarts."""

    def __init__(self) -> None:
        self.id = os.urandom(4)
        self.offset_ms = 0  # a node's time minus `now()`, or 0 if unknown
        self.reset_cause = machine.reset_cause() if hasattr(machine, "reset_cause") else None
        self._ms = self._ticks = 0
        # The ESP32 keeps its RTC and the RTC's memory in deep sleep. The RP2 wakes by an ordinary reset.
        self.memory = getattr(machine.RTC(), "memory", None) if hasattr(machine, "DEEPSLEEP_RESET") else None
        saved = self.memory() if self.memory and self.reset_cause == machine.DEEPSLEEP_RESET else b""
        self.woke = len(saved) == 24 and saved[:4] == b"EVC1"
        self.now()
        if self.woke:
            _, self.id, ahead_ms, self.offset_ms = struct.unpack("<4s4sqq", saved)
            self._ms = _rtc_ms() + ahead_ms
            self.now()

    def now(self) -> int:
        """Read the clock. Ticks wrap around, so this must be called at least every 12 days."""
        ticks = time.ticks_ms() if hasattr(time, "ticks_ms") else time.monotonic_ns() // 1_000_000
        # The tick counter wraps at 2**30 on 32-bit boards, and at a multiple of that elsewhere. This mask suits both.
        self._ms += (ticks - self._ticks) & 0x3FFFFFFF
        self._ticks = ticks
        # Save this clock's offset from the RTC, to restore the clock after deep sleep. Do so on every call, because NTP
        # may change the RTC at any time.
        if self.memory:
            self.memory(struct.pack("<4s4sqq", b"EVC1", self.id, self._ms - _rtc_ms(), self.offset_ms))
        return self._ms

    def stamp(self) -> tuple[int, int]:
        """Return (source, milliseconds) for an event.

        The source is 1 for a node's time, 2 for the RTC, 0 for `now()`.
        """
        now, rtc_ms = self.now(), _rtc_ms()
        if self.offset_ms:
            return 1, now + self.offset_ms
        # The threshold is 1 January 2025. An RTC that was never set starts in 2000 or 2021.
        if rtc_ms > 1_735_689_600_000:
            return 2, rtc_ms
        return 0, now


def _rtc_ms() -> int:
    return time.time_ns() // 1_000_000 + (946_684_800_000 if time.gmtime(0)[0] == 2000 else 0)
