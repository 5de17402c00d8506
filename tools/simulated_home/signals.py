"""Plausible quantities as functions of the time, in seconds since 1970. Days follow the local time zone."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from zlib import crc32

MINUTE = 60
STEP = 5 * MINUTE
HOUR = 60 * MINUTE
DAY = 24 * HOUR
WEEK = 7 * DAY

Signal = Callable[[float], float]


def chance(*key: object) -> float:
    """A number from 0 to 1 that looks random, and is always the same for a key."""
    return (crc32(repr(key).encode()) ** 2 >> 16) % 10_007 / 10_007


def local(at: float) -> float:
    """The time on the home's clocks, whose multiples of `DAY` are the local midnights."""
    return at + time.localtime(at).tm_gmtoff


def daily(name: str, middle: float, swing: float) -> Signal:
    """A curve that peaks each afternoon, with slower weather and a little noise."""

    def value(at: float) -> float:
        day = math.cos((local(at) / DAY - 0.6 - chance(name) / 10) * math.tau)
        weather = 0.5 * math.sin(at / (0.7 * DAY) + 6 * chance(name, "weather"))
        return middle + swing * (day + weather + 0.08 * chance(name, at // MINUTE))

    return value


def spells(name: str, share: float, length: int = 2 * STEP) -> Callable[[float], bool]:
    """True in about `share` of the daytime's periods of `length` seconds, and never at night."""
    return lambda at: local(at) % DAY >= 6 * HOUR and chance(name, at // length) < share


def sunshine(peak: float) -> Signal:
    """Zero at night, and up to `peak` at noon, depending on the day's clouds."""

    def value(at: float) -> float:
        day, part = divmod(local(at) / DAY, 1)
        return peak * max(0.0, -math.cos(part * math.tau)) * (0.4 + 0.6 * chance("sun", day))

    return value


def load(name: str, idle: float, busy: float, share: float, length: int = HOUR) -> Signal:
    """The watts of an appliance that is busy in about `share` of the daytime."""
    running = spells(name, share, length)
    return lambda at: (busy if running(at) else idle) * (0.9 + 0.2 * chance(name, int(at)))


class Meter:
    """Sums a rate per hour from the time `start`, at which it reads `initial`. Watts give watt-hours."""

    def __init__(self, rate: Signal, start: float, initial: float = 0) -> None:
        self.rate = rate
        self._start = start // STEP * STEP
        self._sums = [initial]

    def __call__(self, at: float) -> float:
        steps, rest = divmod(max(0, at - self._start), STEP)
        while len(self._sums) <= steps:
            began = self._start + (len(self._sums) - 1) * STEP
            self._sums.append(self._sums[-1] + self.rate(began) * STEP / HOUR)
        return self._sums[int(steps)] + self.rate(at - rest) * rest / HOUR
