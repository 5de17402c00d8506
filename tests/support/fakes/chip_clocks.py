"""Fakes of a chip's `time` and `machine` modules in virtual time, for `shoal_mp.clock` under CPython."""


class FakeChip:
    """A fake microcontroller whose real-time clock starts at 0 on power-on.

    `cause` is the reset cause. Its initial value 1 is `machine.PWRON_RESET` on both ESP32 and Pico.
    """

    def __init__(self):
        self.uptime_ms, self.rtc_ms, self.cause = 0, 0, 1

    def install(self, monkeypatch):
        monkeypatch.setattr("shoal_mp.clock.time", self)
        monkeypatch.setattr("shoal_mp.clock.machine", self)
        return self

    def advance(self, ms):
        self.uptime_ms += ms
        self.rtc_ms += ms

    def cut_power(self):
        self.uptime_ms, self.rtc_ms, self.cause = 0, 0, 1

    def ticks_ms(self):
        return self.uptime_ms % 2**30

    def time_ns(self):
        return self.rtc_ms * 1_000_000

    def gmtime(self, seconds):
        return (2000,)

    def reset_cause(self):
        return self.cause


class FakeEsp32(FakeChip):
    """A fake ESP32, whose RTC keeps running during deep sleep and resets.

    The reset causes match MicroPython's ports/esp32/modmachine.c.
    """

    HARD_RESET, DEEPSLEEP_RESET = 2, 4

    def deepsleep(self, ms):
        self.advance(ms)
        self.uptime_ms, self.cause = 0, self.DEEPSLEEP_RESET

    def reset(self):
        self.uptime_ms, self.cause = 0, self.HARD_RESET


class FakePico(FakeChip):
    """A fake Raspberry Pi Pico. A deep sleep ends in a watchdog reset, which restarts the RTC from 0.

    See ports/rp2/modmachine.c and main.c in MicroPython.
    """

    def deepsleep(self, ms):
        self.reset()

    def reset(self):
        self.uptime_ms, self.rtc_ms, self.cause = 0, 0, 3
