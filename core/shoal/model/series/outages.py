"""Decides for how long a value holds in the pause after it. Means over time and the gaps of charts both follow that.

A sensor that sends only changes may pause for long, and its value holds. If a sensor that has kept a pace stops, the
pause is an *outage*, and the last value holds only for that pace. `_outage_pace_us` has the rule. It looks only at the
readings before the pause, and only at what a roll-up keeps of each hour: their number, their extremes, and the times of
the first and the last. So the rule gives the same answer before and after a roll-up.

A `Tracker` goes through a part of a series in time order. The `Pauses` of consecutive parts can then be joined.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import compress
from operator import sub, truediv
from typing import Final, NamedTuple

from shoal.model.series.runs import HOLD_US, NEAR_ZERO
from shoal.model.time.timestamps import Span

HOUR_US: Final = 3_600 * 10**6
LOOK_US: Final = 26 * HOUR_US
"""How far back the rule looks at most."""
MISSED_READINGS: Final = 3.5
"""A sensor is silent after this many times its pace. One that loses readings, like a radio, gets `MISSED_PACKETS`."""
MISSED_PACKETS: Final = 12.5
"""A radio that loses 30 % of its packets loses twelve in a row about once in two million readings."""
SHORTEST_US: Final = 60 * 10**6
"""No shorter pause counts as silence, however often the sensor reports."""
_STEADY_US: Final = 2 * HOUR_US
_STEADY_PAUSES: Final = 8
_STEADY_WITHIN: Final = 0.25
"""A sensor is *steady* if it has kept its pace within this share, for that time and that many pauses."""
_BUSY_US: Final = 6 * HOUR_US
_BUSY_PAUSES: Final = 24
"""A sensor without a steady pace is *busy* if it has sent readings for that time and that many pauses."""


class Hour(NamedTuple):
    """The readings of one hour of UTC, or of one roll-up. `peak` is their greatest distance from 0."""

    first_us: int
    last_us: int
    readings: int
    peak: float


class Pause(NamedTuple):
    """The time from a reading to the next reading or blank, in which its `value` holds for `hold_us`."""

    since_us: int
    until_us: int
    value: float
    hold_us: int = HOLD_US

    @property
    def gap_from_us(self) -> int | None:
        """The time at which the value ends, if that is before the pause ends."""
        return end_us if (end_us := self.since_us + self.hold_us) < self.until_us else None

    def correction(self, since_us: float = -math.inf, until_us: float = math.inf) -> int:
        """Return for how much longer the value holds within this time than the `HOLD_US` that a run assumes."""
        ends_us = (min(self.until_us, until_us, self.since_us + each) for each in (self.hold_us, HOLD_US))
        true_us, assumed_us = (max(each, since_us) for each in ends_us)
        return int(true_us - assumed_us)


def allowed_us(pace_us: int) -> int:
    """Return the longest normal pause of a sensor with a declared pace."""
    return max(SHORTEST_US, int(MISSED_READINGS * pace_us))


def _outage_pace_us(pause: Pause, hours: Sequence[Hour]) -> int | None:
    """Return the pace before a pause if the pause is an outage, or else 0. None means that `hours` are too few."""
    pause_us = pause.until_us - pause.since_us
    pauses = -1
    peak = 0.0
    # These are the pauses from one hour to the next, which are the only ones that roll-ups show.
    crossings_us: list[int] = []
    may_be_steady = True
    newer = None
    for hour in reversed(hours):
        if newer:
            crossings_us.append(newer.first_us - hour.last_us)
        newer = hour
        pauses += hour.readings
        peak = max(peak, hour.peak)
        # A load that has fallen to about 0 rests, and so does a sensor that has paused for nearly as long before.
        if abs(pause.value) <= NEAR_ZERO * peak or pause_us <= MISSED_READINGS * max(crossings_us, default=0):
            return 0
        span_us = pause.since_us - hour.first_us
        if not crossings_us or span_us < _STEADY_US or pauses < _STEADY_PAUSES:
            continue
        pace_us = span_us // pauses
        is_long = pause_us > max(HOUR_US, MISSED_READINGS * pace_us)
        has_missed_many = pause_us > max(SHORTEST_US, MISSED_PACKETS * pace_us)
        if may_be_steady and all(abs(each - pace_us) <= _STEADY_WITHIN * pace_us for each in crossings_us):
            return max(1, pace_us) if is_long or has_missed_many else 0
        may_be_steady = False
        if pause_us <= HOUR_US or (span_us >= _BUSY_US and pauses >= _BUSY_PAUSES):
            return max(1, pace_us) if is_long and has_missed_many else 0
    return None


def is_suspect(pause_us: float, spacing_us: float) -> bool:
    """Whether a pause after readings with this mean spacing is long enough to ask the rule. Most pauses are not."""
    return pause_us > SHORTEST_US and pause_us > spacing_us * (2.5 if pause_us > HOUR_US else 8)


def _extend(hours: list[Hour], later: Iterable[Hour]) -> list[Hour]:
    """Add `later` to `hours`, and drop those that the rule no longer looks at."""
    for each in later:
        if hours and hours[-1].first_us // HOUR_US == each.last_us // HOUR_US:
            first_us, _, readings, peak = hours[-1]
            hours[-1] = Hour(first_us, each.last_us, readings + each.readings, max(peak, each.peak))
        else:
            hours.append(each)
    while hours and hours[0].last_us < hours[-1].last_us - LOOK_US:
        del hours[0]
    return hours


class Pauses(NamedTuple):
    """What one part of a series knows about its pauses. `pace_us` is the pace that the owner has declared.

    - `judged` has the pauses in which a value does not hold for `HOLD_US`, in time order.
    - `unjudged` has those that need readings from before this part, each with the hours that this part has before it.
    - `first_us` is the time of the part's first reading or blank.
    - `last` is the pause after its last reading, whose end is not known yet, and `hours` has the hours before that.
      Both are left out if that pause cannot matter.
    """

    pace_us: int | None = None
    judged: tuple[Pause, ...] = ()
    unjudged: tuple[tuple[Pause, tuple[Hour, ...]], ...] = ()
    first_us: int | None = None
    last: Pause | None = None
    hours: tuple[Hour, ...] = ()

    def then(self, later: Pauses) -> Pauses:
        """Return the pauses of this part together with those of the following one."""
        if later.first_us is None:
            return self
        both = self.ended(later.first_us)
        for pause, hours in later.unjudged:
            both = both.with_pause(pause, _extend([*self.hours], hours))
        return later._replace(
            judged=(*sorted((*both.judged, *later.judged)),),
            unjudged=both.unjudged,
            first_us=later.first_us if self.first_us is None else self.first_us,
            hours=(*_extend([*self.hours], later.hours),) if later.hours else (),
        )

    def ended(self, time_us: int) -> Pauses:
        """Return these pauses with the last one, which ends at `time_us`."""
        if self.last is None:
            return self
        return self._replace(last=None).with_pause(self.last._replace(until_us=time_us), self.hours)

    def with_pause(self, pause: Pause, hours: Sequence[Hour]) -> Pauses:
        """Return these pauses with one more, which is judged by the `hours` before it."""
        if (hold_us := _hold_us(pause, hours, self.pace_us)) is None:
            return self._replace(unjudged=(*self.unjudged, (pause, (*hours,))))
        if hold_us == HOLD_US:
            return self
        return self._replace(judged=(*self.judged, pause._replace(hold_us=hold_us)))


def _hold_us(pause: Pause, hours: Sequence[Hour], pace_us: int | None) -> int | None:
    pause_us = pause.until_us - pause.since_us
    if pace_us is not None:
        return pace_us if pause_us > allowed_us(pace_us) else max(HOLD_US, pause_us)
    if pause_us <= SHORTEST_US or not pause.value:
        return HOLD_US
    found_us = _outage_pace_us(pause, hours)
    return None if found_us is None else found_us or HOLD_US


class Cells(NamedTuple):
    """Consecutive rolled-up intervals of one field, as parallel sequences. `lasts` has their last values."""

    firsts_us: Sequence[int]
    lasts_us: Sequence[int]
    counts: Sequence[int]
    minima: Sequence[float]
    maxima: Sequence[float]
    lasts: Sequence[float]

    def part(self, start: int, stop: int) -> Cells:
        """Return the intervals from the index `start` to just before `stop`."""
        return Cells._make([each[start:stop] for each in self])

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
    """Takes readings, blanks and summaries of readings in time order, and passes the pauses that it judges to `found`.

    Hours are worked out only when a pause is suspect, so a sensor that keeps its pace costs little.
    """

    def __init__(self, found: Callable[[Pause], None], pace_us: int | None = None) -> None:
        self._found = found
        self._pace_us = pace_us
        self.unjudged: list[tuple[Pause, tuple[Hour, ...]]] = []
        self._first_us: int | None = None
        self._last: tuple[int, float] | None = None
        """The time and the value of the last reading, unless a blank has followed it."""
        self._spacing_us = 0.0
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
        first_pauses_us = sorted(pauses_us[:_STEADY_PAUSES])
        self._spacing_us = self._spacing_us or (
            first_pauses_us[len(first_pauses_us) // 3] if pauses_us else 0
        )
        self._arrive(first_us)
        start = 0
        longest_us = max(pauses_us, default=0)
        if longest_us > SHORTEST_US and self.matters(longest_us, min(self._spacing_us, *pauses_us)):
            spans_us = map(sub, times_us[_STEADY_PAUSES:], times_us)
            spacings_us = [self._spacing_us] * _STEADY_PAUSES + [each / _STEADY_PAUSES for each in spans_us]
            for at in self._suspects(pauses_us, spacings_us):
                self._wait(times_us[at], partial(hours_of, times_us, values, start, at + 1))
                self._judge(Pause(times_us[at], nexts_us[at], values[at]))
                start = at + 1
        if start < len(times_us):
            self._wait(times_us[-1], partial(hours_of, times_us, values, start, len(times_us)))
        if len(recent_us := times_us[-1 - _STEADY_PAUSES :]) > 1:
            self._spacing_us = (recent_us[-1] - recent_us[0]) / (len(recent_us) - 1)
        self._last = None if ends_blank else (times_us[-1], values[-1])
        return longest_us

    def add_cells(self, cells: Cells) -> None:
        """Add rolled-up intervals that have no blank between them."""
        firsts_us, lasts_us, counts, *_ = cells
        before_us = firsts_us[0] if self._last is None else self._last[0]
        self._arrive(firsts_us[0])
        spacings_us = [*map(truediv, map(sub, lasts_us, (before_us, *lasts_us)), counts)]
        pauses_us = [*map(sub, firsts_us[1:], lasts_us)]
        start = 0
        if pauses_us and self.matters(max(pauses_us), min(spacings_us)):
            for at in self._suspects(pauses_us, spacings_us):
                self._wait(lasts_us[at], partial(cells.hours, start, at + 1))
                self._judge(Pause(lasts_us[at], firsts_us[at + 1], cells.lasts[at]))
                start = at + 1
        self._wait(lasts_us[-1], partial(cells.hours, start, len(counts)))
        self._spacing_us = spacings_us[-1]
        self._last = lasts_us[-1], cells.lasts[-1]

    def add_block(
        self, first_us: int, last: tuple[int, float], spacing_us: float, hours: Callable[[], Iterable[Hour]]
    ) -> None:
        """Add values whose own pauses are judged already. `last` is the time and the value of the last, or a blank."""
        self._arrive(first_us)
        self._wait(last[0], hours)
        self._spacing_us = spacing_us
        self._last = None if math.isnan(last[1]) else last

    def pauses(self, ends: Span | None) -> Pauses:
        """Return what is left to judge. The last pause ends within `ends`, or None says that readings may follow."""
        pauses = Pauses(self._pace_us, (), (*self.unjudged,), self._first_us)
        if ends is not None:
            if self._last is None or not self.matters(ends.until_us - self._last[0], self._spacing_us):
                return pauses
            # Even before an outage, the last value holds for the sensor's pace.
            if ends.since_us - self._last[0] <= min(
                HOLD_US, self._pace_us or self._spacing_us * (1 + _STEADY_WITHIN)
            ):
                return pauses
        last = self._last and Pause(self._last[0], self._last[0], self._last[1])
        return pauses._replace(last=last, hours=(*self._all_hours(),))

    def _suspects(self, pauses_us: Sequence[int], spacings_us: Sequence[float]) -> list[int]:
        # The first test is a quick part of the second, except that a declared pace needs no spacing.
        factor = 2.5 if self._pace_us is None else 0
        return [
            at
            for at, (pause_us, spacing_us) in enumerate(zip(pauses_us, spacings_us, strict=False))
            if pause_us > factor * spacing_us and self.matters(pause_us, spacing_us)
        ]

    def _arrive(self, time_us: int) -> None:
        if self._first_us is None:
            self._first_us = time_us
        if self._last and self.matters(time_us - self._last[0], self._spacing_us):
            self._judge(Pause(self._last[0], time_us, self._last[1]))

    def _wait(self, last_us: int, hours: Callable[[], Iterable[Hour]]) -> None:
        if self._pace_us is None:
            self._waiting.append((last_us, hours))
            while self._waiting[0][0] < last_us - LOOK_US - HOUR_US:
                self._waiting.popleft()

    def _all_hours(self) -> list[Hour]:
        while self._waiting:
            _extend(self._hours, self._waiting.popleft()[1]())
        return self._hours

    def _judge(self, pause: Pause) -> None:
        hours = self._all_hours() if pause.value else ()
        if (hold_us := _hold_us(pause, hours, self._pace_us)) is None:
            # More hours can only come from before the first reading.
            if self._first_us is not None and pause.since_us - self._first_us < LOOK_US:
                self.unjudged.append((pause, (*hours,)))
        elif hold_us != HOLD_US:
            self._found(pause._replace(hold_us=hold_us))
