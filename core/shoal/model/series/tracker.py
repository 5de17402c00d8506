"""Goes through the readings of a series in time order, and asks the rule about outages where a pause is suspect.

The readings may be single, or come as a block's summary, or as rolled-up intervals. Their hours are worked out only
when the rule needs them, so a sensor that keeps its pace costs little.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, compress, count, repeat
from operator import gt, mul, sub
from typing import NamedTuple

from shoal.model.series.outages import (
    HOUR_US,
    LOOK_US,
    MISSED_READINGS,
    SHORTEST_US,
    STEADY_PAUSES,
    STEADY_US,
    Hour,
    Pause,
    Pauses,
    allowed_us,
    hold_us_in,
    is_suspect,
    with_hours,
)
from shoal.model.series.runs import HOLD_US
from shoal.model.time.timestamps import Span


class Cells(NamedTuple):
    """Consecutive rolled-up intervals of one field, as parallel sequences. `lasts` has their last values."""

    firsts_us: Sequence[int]
    lasts_us: Sequence[int]
    counts: Sequence[int]
    minima: Sequence[float]
    maxima: Sequence[float]
    lasts: Sequence[float]

    def spacing_us(self, at: int, before_us: int) -> float:
        """Return the recent mean time between readings at the index `at`, whose previous reading was at `before_us`."""
        earlier = bisect_right(self.firsts_us, self.lasts_us[at] - STEADY_US, 0, at) - 1
        if earlier < 0:
            return (self.lasts_us[at] - before_us) / self.counts[at]
        return (self.lasts_us[at] - self.firsts_us[earlier]) / sum(self.counts[earlier : at + 1])

    def hours(self, start: int, stop: int) -> Iterator[Hour]:
        """Yield the intervals from the index `start` to just before `stop`."""
        for at in range(start, stop):
            peak = max(self.maxima[at], -self.minima[at])
            yield Hour(self.firsts_us[at], self.lasts_us[at], self.counts[at], peak)


def hours_of(times_us: Sequence[int], values: Sequence[float], start: int, stop: int) -> Iterator[Hour]:
    """Yield the hours of the readings from the index `start` to just before `stop`."""
    start = bisect_left(times_us, times_us[stop - 1] - LOOK_US - HOUR_US, start, stop)
    while start < stop:
        end = bisect_left(times_us, (times_us[start] // HOUR_US + 1) * HOUR_US, start, stop)
        yield Hour(times_us[start], times_us[end - 1], end - start, max(map(abs, values[start:end])))
        start = end


class Tracker:
    """Passes the pauses in which a value does not hold for `HOLD_US` to `found`. `pace_us` is the declared pace."""

    def __init__(self, found: Callable[[Pause], None], pace_us: int | None = None) -> None:
        self._found = found
        self._pace_us = pace_us
        self.unjudged: list[tuple[Pause, tuple[Hour, ...]]] = []
        self._first_us: int | None = None
        self._last: tuple[int, float] | None = None
        """The time and the value of the last reading, unless a blank has followed it."""
        self.spacing_us = 0.0
        """The mean time between the latest readings, or 0 if that is not known yet."""
        self._hours: list[Hour] = []
        self._waiting: deque[tuple[int, Callable[[], Iterable[Hour]]]] = deque()
        """The readings after `_hours`, in parts. Each has the time of its last reading, and returns its hours."""

    def matters(self, pause_us: float, spacing_us: float) -> bool:
        """Whether a value may hold for another time than `HOLD_US` in a pause of this length."""
        if self._pace_us is None:
            return is_suspect(pause_us, spacing_us)
        return pause_us > min(HOLD_US, allowed_us(self._pace_us))

    def add_blank(self, time_us: int) -> None:
        """End the last value."""
        if self._last is None or time_us >= self._last[0]:
            self._arrive(time_us)
            self._last = None

    def add_values(self, times_us: Sequence[int], values: Sequence[float]) -> int:
        """Add single readings and blanks, and return the longest pause among them."""
        nexts_us = times_us[1:]
        first_us = times_us[0]
        ends_blank = math.isnan(values[-1])
        if math.isnan(sum(values)):
            kept = [*map(math.isfinite, values)]
            times_us = [*compress(times_us, kept)]
            nexts_us = [*compress(nexts_us, kept)]
            values = [*compress(values, kept)]
        pauses_us = [*map(sub, nexts_us, times_us)]
        if not self.spacing_us and len(first_pauses_us := sorted(pauses_us[:STEADY_PAUSES])) > 2:
            self.spacing_us = first_pauses_us[len(first_pauses_us) // 3]
        self._arrive(first_us)
        start = 0
        longest_us = max(pauses_us, default=0)
        if longest_us > SHORTEST_US and self.matters(longest_us, min(self.spacing_us, *pauses_us)):
            for at in self._suspects(times_us, pauses_us):
                self._wait(times_us[at], partial(hours_of, times_us, values, start, at + 1))
                self._judge(Pause(times_us[at], nexts_us[at], values[at]))
                start = at + 1
        if start < len(times_us):
            self._wait(times_us[-1], partial(hours_of, times_us, values, start, len(times_us)))
        if len(recent_us := times_us[-1 - STEADY_PAUSES :]) > 1:
            self.spacing_us = (recent_us[-1] - recent_us[0]) / (len(recent_us) - 1)
        self._last = None if ends_blank else (times_us[-1], values[-1])
        return longest_us

    def _suspects(self, times_us: Sequence[int], pauses_us: Sequence[int]) -> Iterator[int]:
        """Yield the indexes of the readings whose pauses matter."""
        if self._pace_us is not None:
            yield from (at for at, each in enumerate(pauses_us) if self.matters(each, 0))
            return
        # A suspect pause is more than twice as long as the mean of the last few, which is quick to test.
        spans_us = chain(
            [STEADY_PAUSES * self.spacing_us] * STEADY_PAUSES, map(sub, times_us[STEADY_PAUSES:], times_us)
        )
        for at in compress(count(), map(gt, map(mul, pauses_us, repeat(STEADY_PAUSES // 2)), spans_us)):
            earlier = min(bisect_left(times_us, times_us[at] - STEADY_US, 0, at) - 1, at - STEADY_PAUSES)
            if earlier >= 0:
                spacing_us = (times_us[at] - times_us[earlier]) / (at - earlier)
            elif at >= STEADY_PAUSES:
                spacing_us = (times_us[at] - times_us[at - STEADY_PAUSES]) / STEADY_PAUSES
            else:
                spacing_us = self.spacing_us
            if is_suspect(pauses_us[at], spacing_us):
                yield at

    def add_cells(self, cells: Cells, start: int, stop: int) -> None:
        """Add the rolled-up intervals from the index `start` to just before `stop`. No blank lies among them."""
        firsts_us, lasts_us, counts, _, _, lasts = cells
        before_us = firsts_us[start] if self._last is None else self._last[0]
        self._arrive(firsts_us[start])
        crossing_us = firsts_us[start] - before_us
        for at in range(start, stop - 1):
            pause_us = firsts_us[at + 1] - lasts_us[at]
            is_longer = self._pace_us is not None or pause_us > MISSED_READINGS * crossing_us
            if is_longer and self.matters(pause_us, cells.spacing_us(at, before_us)):
                self._wait(lasts_us[at], partial(cells.hours, start, at + 1))
                self._judge(Pause(lasts_us[at], firsts_us[at + 1], lasts[at]))
                start = at + 1
            before_us = lasts_us[at]
            crossing_us = pause_us
        last_us = lasts_us[stop - 1]
        self._wait(last_us, partial(cells.hours, start, stop))
        self.spacing_us = (last_us - before_us) / counts[stop - 1]
        self._last = last_us, lasts[stop - 1]

    def add_block(
        self, first_us: int, last: tuple[int, float], spacing_us: float, hours: Callable[[], Iterable[Hour]]
    ) -> None:
        """Add values whose own pauses are judged already. `last` is the time and the value of the last, or a blank."""
        self._arrive(first_us)
        self._wait(last[0], hours)
        self.spacing_us = spacing_us
        self._last = None if math.isnan(last[1]) else last

    def pauses(self, ends: Span | None) -> Pauses:
        """Return what is left to judge. The last pause ends within `ends`, or None says that readings may follow."""
        pauses = Pauses(self._pace_us, (), (*self.unjudged,), self._first_us)
        if ends is not None:
            if self._last is None or not self.matters(ends.until_us - self._last[0], self.spacing_us):
                return pauses
            # Even before an outage, the last value holds for the sensor's pace.
            if ends.since_us - self._last[0] <= min(HOLD_US, self._pace_us or self.spacing_us):
                return pauses
        last = self._last and Pause(self._last[0], self._last[0], self._last[1])
        return pauses._replace(last=last, hours=(*self._all_hours(),))

    def _arrive(self, time_us: int) -> None:
        if self._first_us is None:
            self._first_us = time_us
        if self._last and self.matters(time_us - self._last[0], self.spacing_us):
            self._judge(Pause(self._last[0], time_us, self._last[1]))

    def _wait(self, last_us: int, hours: Callable[[], Iterable[Hour]]) -> None:
        if self._pace_us is None:
            self._waiting.append((last_us, hours))
            while self._waiting[0][0] < last_us - LOOK_US - HOUR_US:
                self._waiting.popleft()

    def _all_hours(self) -> list[Hour]:
        while self._waiting:
            with_hours(self._hours, self._waiting.popleft()[1]())
        return self._hours

    def _judge(self, pause: Pause) -> None:
        hours = self._all_hours() if pause.value else ()
        if (hold_us := hold_us_in(pause, hours, self._pace_us)) is None:
            # More hours can only come from before the first reading.
            if self._first_us is not None and pause.since_us - self._first_us < LOOK_US:
                self.unjudged.append((pause, (*hours,)))
        elif hold_us != HOLD_US:
            self._found(pause._replace(hold_us=hold_us))
