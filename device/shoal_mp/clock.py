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
    """A monotonic millisecond clock that never wraps around. It gets a new `id` if it restarts from zero.

    After a deep sleep or a planned reset, the clock does not restart. It resumes from the value saved in `path`, plus
    an estimate of the time that has passed.
    """

    def __init__(self, path: str) -> None:
        self.path = path
        self.id = os.urandom(4)
        self.offset_ms = 0  # add to `now()` to get the server's time; 0 until a node has responded
        self.set_ms = 0  # the Unix time to which the clock was set before an earlier sleep, or 0
        self.reset_cause = cause = machine.reset_cause() if hasattr(machine, "reset_cause") else None
        self.woke = cause == getattr(machine, "DEEPSLEEP_RESET", -1)
        self._ms = self._ticks = 0
        self._ahead_ms: int | None = None  # this clock's time minus the hardware clock's (RTC), as last saved
        boot_ms = self.now()
        try:
            saved = files.read(path)
            files.write(path, "wb")  # empty the file, so that a later boot cannot reuse this saved time
        except OSError:  # no saved clock can be read, so keep the new clock id and count from zero
            saved = b""
        if len(saved) == 36:
            clock_id, set_ms, saved_ms, rtc_ms, sleep_ms = struct.unpack("<4sqqqq", saved)
            if self.woke:  # an ESP32's RTC runs during deep sleep
                self.id, self.set_ms, self._ms = clock_id, set_ms, saved_ms + max(0, _rtc_ms() - rtc_ms)
            # Detect a software reset. An ESP32 reports it as HARD_RESET. An RP2 has no such constant and reports 3
            # (WDT_RESET), both after a software reset and after waking from sleep.
            elif sleep_ms >= 0 and cause == getattr(machine, "HARD_RESET", 3):
                # Add the time spent booting, but only if it is under 9 s. A larger value means that the reset did not
                # clear the tick counter.
                self.id, self.set_ms, self._ms = (
                    clock_id,
                    set_ms,
                    saved_ms + sleep_ms + boot_ms * (boot_ms < 9000),
                )
                self.woke = sleep_ms > 0
        self.start_ms = self._ms  # the clock at this boot; only later times are exact

    def now(self) -> int:
        """Return the time in ms. Call this at least every 12 days, because the tick counter wraps around."""
        ticks = time.ticks_ms() if hasattr(time, "ticks_ms") else time.monotonic_ns() // 1_000_000
        # The tick counter wraps at 2**30 on 32-bit boards, and at a multiple of that elsewhere. This mask suits both.
        self._ms += (ticks - self._ticks) & 0x3FFFFFFF
        self._ticks = ticks
        return self._ms

    def stamp(self) -> tuple[int, int]:
        """Return (source, milliseconds) as the timestamp for an event.

        The source is 1 if a node has set the time, and 2 if the time comes from the RTC. It is 0 if the real time is
        unknown, and the value is then `now()`.
        """
        now, rtc_ms = self.now(), _rtc_ms()
        if self.offset_ms:
            return 1, now + self.offset_ms
        # Use the RTC only if it shows a time after 1 January 2025. An RTC that was never set starts in 2000 or 2021.
        if rtc_ms > 1_735_689_600_000 and not self.set_ms:
            return 2, rtc_ms
        return 0, now

    def save(self, sleep_ms: int, *, renew: bool) -> None:
        """Save the clock's state for the next boot, which is due in `sleep_ms` (-1 if unknown). Raises OSError.

        With `renew`, the next boot starts a new clock that counts in Unix time, so that its timestamps stay meaningful
        after a power cut. The drawback is that timestamps recorded with the current clock can then no longer be
        converted to real time by a node.
        """
        clock_id, set_ms, now, rtc_ms = self.id, self.set_ms, self.now(), _rtc_ms()
        if renew:
            clock_id = os.urandom(4)
            set_ms = now = now + self.offset_ms
        if sleep_ms < 0:
            # No sleep is planned, but the application may start a deep sleep by itself, so save the clock anyway. To
            # limit flash wear, skip the write if the clock's offset from the RTC is unchanged.
            unchanged = self._ahead_ms is not None and abs(now - rtc_ms - self._ahead_ms) < 2000
            if unchanged or not hasattr(machine, "DEEPSLEEP_RESET"):
                return
        if self.reset_cause is not None:  # only a microcontroller needs to save its clock, not a desktop
            self._ahead_ms = now - rtc_ms
            files.write(self.path, "wb", struct.pack("<4sqqqq", clock_id, set_ms, now, rtc_ms, sleep_ms))


def _rtc_ms() -> int:
    return time.time_ns() // 1_000_000 + (946_684_800_000 if time.gmtime(0)[0] == 2000 else 0)
