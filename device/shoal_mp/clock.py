"""The device's time. All values are integers, because floats on boards have single precision."""

import os
import struct
import time

from . import files

try:
    import machine
except ImportError:  # CPython
    machine = None


class Clock:
    """A monotonic millisecond clock that never wraps around. `id` changes whenever the count restarts.

    After a deep sleep or a planned reset it continues from the file `path`. The time in between is an estimate.
    """

    def __init__(self, path: str) -> None:
        self.path = path
        self.id = os.urandom(4)
        self.offset_ms = 0  # a node's time minus `now()`, or 0 if no node has responded since this start
        self.set_ms = 0  # the Unix time to which the clock was set before an earlier sleep, or 0
        self.reset_cause = cause = machine.reset_cause() if hasattr(machine, "reset_cause") else None
        self.woke = cause == getattr(machine, "DEEPSLEEP_RESET", -1)
        self._ms = self._ticks = 0
        self._ahead_ms: int | None = None  # the saved clock minus the RTC
        boot_ms = self.now()
        try:
            saved = files.read(path)
            files.write(path, "wb")  # a saved clock is valid for one start only
        except OSError:  # the file is missing or the flash fails, so a new clock starts
            saved = b""
        if len(saved) == 36:
            clock_id, set_ms, saved_ms, rtc_ms, sleep_ms = struct.unpack("<4sqqqq", saved)
            if self.woke:  # an ESP32's RTC runs during deep sleep
                self.id, self.set_ms, self._ms = clock_id, set_ms, saved_ms + max(0, _rtc_ms() - rtc_ms)
            # `machine.reset` gives HARD_RESET on an ESP32. An RP2 reports it, and every wake, as WDT_RESET (3).
            elif sleep_ms >= 0 and cause == getattr(machine, "HARD_RESET", 3):
                # Many ticks mean that the counter was not reset, so they are not the duration of the boot.
                self.id, self.set_ms, self._ms = (
                    clock_id,
                    set_ms,
                    saved_ms + sleep_ms + boot_ms * (boot_ms < 9000),
                )
                self.woke = sleep_ms > 0
        self.start_ms = self._ms  # readings of the clock from here on are exact

    def now(self) -> int:
        """Read the clock. Ticks wrap around, so this must be called at least every 12 days."""
        ticks = time.ticks_ms() if hasattr(time, "ticks_ms") else time.monotonic_ns() // 1_000_000
        # The tick counter wraps at 2**30 on 32-bit boards, and at a multiple of that elsewhere. This mask suits both.
        self._ms += (ticks - self._ticks) & 0x3FFFFFFF
        self._ticks = ticks
        return self._ms

    def stamp(self) -> tuple[int, int]:
        """Return (source, milliseconds) for an event.

        The source is 1 for a node's time, 2 for the RTC, 0 for `now()`.
        """
        now, rtc_ms = self.now(), _rtc_ms()
        if self.offset_ms:
            return 1, now + self.offset_ms
        # The threshold is 1 January 2025. An RTC that was never set starts in 2000 or 2021.
        if rtc_ms > 1_735_689_600_000 and not self.set_ms:
            return 2, rtc_ms
        return 0, now

    def save(self, sleep_ms: int, *, renew: bool) -> None:
        """Save the clock for the next start, which follows in `sleep_ms` (-1 if unknown). Raises OSError.

        With `renew`, the next start gets a new clock that shows Unix time. Its readings then remain useful after a
        power cut, but a node can no longer convert the readings of this clock.
        """
        clock_id, set_ms, now, rtc_ms = self.id, self.set_ms, self.now(), _rtc_ms()
        if renew:
            clock_id = os.urandom(4)
            set_ms = now = now + self.offset_ms
        if sleep_ms < 0:
            # An application may put an ESP32 to sleep by itself. To spare the flash, save only after a clock was set.
            unchanged = self._ahead_ms is not None and abs(now - rtc_ms - self._ahead_ms) < 2000
            if unchanged or not hasattr(machine, "DEEPSLEEP_RESET"):
                return
        if self.reset_cause is not None:  # a computer has a real clock
            self._ahead_ms = now - rtc_ms
            files.write(self.path, "wb", struct.pack("<4sqqqq", clock_id, set_ms, now, rtc_ms, sleep_ms))


def _rtc_ms() -> int:
    return time.time_ns() // 1_000_000 + (946_684_800_000 if time.gmtime(0)[0] == 2000 else 0)
