"""Fakes of a chip's `time` and `machine` modules in virtual time, for `shoal_mp.clock` under CPython."""


class FakeChip:
    """A chip whose RTC starts at 0 on power-on. `machine.PWRON_RESET` is 1 on both ports."""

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
    """Its RTC runs through deep sleep and resets. The reset causes are those of ports/esp32/modmachine.c."""

    HARD_RESET, DEEPSLEEP_RESET = 2, 4

    def deepsleep(self, ms):
        self.advance(ms)
        self.uptime_ms, self.cause = 0, self.DEEPSLEEP_RESET

    def reset(self):
        self.uptime_ms, self.cause = 0, self.HARD_RESET


class FakePico(FakeChip):
    """It ends a deep sleep with a reset by its watchdog (ports/rp2/modmachine.c), and main.c then restarts the RTC."""

    def deepsleep(self, ms):
        self.reset()

    def reset(self):
        self.uptime_ms, self.rtc_ms, self.cause = 0, 0, 3
