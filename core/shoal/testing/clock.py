"""A fake clock that advances only when a test advances it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final
from weakref import WeakMethod

from shoal.base.clock import Quality, WallReading

START_US: Final = 1_798_761_600_000_000
"""2027-01-01, the default start of a FakeClock."""


class FakeClock:
    """A manual monotonic clock and wall clock. `advance` moves both, and `set_wall` only the wall clock."""

    def __init__(self, epoch_us: int = START_US, quality: Quality = "ntp", monotonic_ms: int = 0) -> None:
        self.quality: Quality = quality
        self._epoch_us = epoch_us
        self._monotonic_us = monotonic_ms * 1000
        self._watchers: list[WeakMethod[Callable[[], None]]] = []

    def monotonic_ms(self) -> int:
        """Milliseconds advanced so far."""
        return self._monotonic_us // 1000

    def wall(self) -> WallReading:
        """The wall clock time that was last set, plus the time advanced since."""
        return WallReading(self._epoch_us, self.quality)

    def epoch_ms(self) -> int:
        """The wall clock in milliseconds."""
        return self._epoch_us // 1000

    def advance(self, ms: float) -> None:
        """Advance the monotonic clock and the wall clock by `ms` milliseconds."""
        if ms < 0:
            raise ValueError("cannot advance by a negative time; use set_wall to set the wall clock back")
        self._monotonic_us += round(ms * 1000)
        self._epoch_us += round(ms * 1000)
        for watcher in self._watchers:
            if (method := watcher()) is not None:
                method()

    def watch(self, method: Callable[[], None]) -> None:
        """Call a bound method after each `advance`, for as long as its object exists."""
        self._watchers = [*(each for each in self._watchers if each() is not None), WeakMethod(method)]

    def set_wall(self, epoch_us: int, quality: Quality | None = None) -> None:
        """Set the wall clock to `epoch_us`, to simulate a jump caused by NTP, an operator or a dead battery."""
        self._epoch_us = epoch_us
        self.quality = self.quality if quality is None else quality
