"""Decides for how long a value holds in the pause after it. Means over time and the gaps of charts both follow that.

A sensor that sends only changes may pause for long, and its value holds. If a sensor that has kept a pace stops, the
pause is an *outage*, and the last value holds only for that pace. `_outage_pace_us` has the rule. It looks only at the
readings before the pause, and only at what a roll-up keeps of each hour: their number, their extremes, and the times of
the first and the last. So the rule gives the same answer before and after a roll-up.

A `Tracker` (`shoal.model.series.tracker`) finds the `Pauses` of one part of a series, which can be joined with others.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from shoal.model.series.runs import HOLD_US, NEAR_ZERO

HOUR_US: Final = 3_600 * 10**6
LOOK_US: Final = 26 * HOUR_US
"""How far back the rule looks at most."""
MISSED_READINGS: Final = 3.5
"""A sensor is silent after this many times its pace. One that loses readings, like a radio, gets `MISSED_PACKETS`."""
MISSED_PACKETS: Final = 12.5
"""A radio that loses 30 % of its packets loses twelve in a row about once in two million readings."""
SHORTEST_US: Final = 60 * 10**6
"""No shorter pause counts as silence, however often the sensor reports."""
STEADY_US: Final = 110 * 60 * 10**6  # the readings of two hours span a little less than that time
STEADY_PAUSES: Final = 8
_STEADY_WITHIN: Final = 0.25
"""A sensor is *steady* if it has kept its pace within this share, for that time and that many pauses."""
_BUSY_US: Final = 6 * HOUR_US
_BUSY_PAUSES: Final = 24
_BUSY_WITHIN: Final = 6
"""Any other sensor is *busy* if, for that time and that many pauses, no pause was this many times the mean."""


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
    spacings_us: list[float] = []
    may_be_steady = True
    newer = None
    for hour in reversed(hours):
        if newer:
            crossings_us.append(newer.first_us - hour.last_us)
        newer = hour
        pauses += hour.readings
        if hour.readings > 1:
            spacings_us.append((hour.last_us - hour.first_us) / (hour.readings - 1))
        peak = max(peak, hour.peak)
        # A load that has fallen to about 0 rests, and so does a sensor that has paused for nearly as long before.
        if abs(pause.value) <= NEAR_ZERO * peak or pause_us <= MISSED_READINGS * max(crossings_us, default=0):
            return 0
        span_us = pause.since_us - hour.first_us
        if not crossings_us or span_us < STEADY_US or pauses < STEADY_PAUSES:
            continue
        pace_us = span_us // pauses
        is_long = pause_us > max(HOUR_US, MISSED_READINGS * pace_us)
        has_missed_many = pause_us > max(SHORTEST_US, MISSED_PACKETS * pace_us)
        # Changes may come at an even pace by chance, so a pause of a few paces needs more proof.
        shown_us = crossings_us if has_missed_many else crossings_us + spacings_us
        if may_be_steady and all(abs(each - pace_us) <= _STEADY_WITHIN * pace_us for each in shown_us):
            return max(1, pace_us) if is_long or has_missed_many else 0
        may_be_steady = False
        if pause_us <= HOUR_US or (span_us >= _BUSY_US and pauses >= _BUSY_PAUSES):
            is_busy = max(crossings_us) <= _BUSY_WITHIN * pace_us
            return max(1, pace_us) if is_busy and is_long and has_missed_many else 0
    return None


def is_suspect(pause_us: float, spacing_us: float) -> bool:
    """Whether a pause after readings with this mean spacing is long enough to ask the rule. Most pauses are not."""
    return pause_us > SHORTEST_US and pause_us > spacing_us * (2.5 if pause_us > HOUR_US else 8)


def with_hours(hours: list[Hour], later: Iterable[Hour]) -> list[Hour]:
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
            both = both.with_pause(pause, with_hours([*self.hours], hours))
        return later._replace(
            judged=(*sorted((*both.judged, *later.judged)),),
            unjudged=both.unjudged,
            first_us=later.first_us if self.first_us is None else self.first_us,
            hours=(*with_hours([*self.hours], later.hours),) if later.hours else (),
        )

    def ended(self, time_us: int) -> Pauses:
        """Return these pauses with the last one, which ends at `time_us`."""
        if self.last is None:
            return self
        return self._replace(last=None).with_pause(self.last._replace(until_us=time_us), self.hours)

    def with_pause(self, pause: Pause, hours: Sequence[Hour]) -> Pauses:
        """Return these pauses with one more, which is judged by the `hours` before it."""
        if (hold_us := hold_us_in(pause, hours, self.pace_us)) is None:
            return self._replace(unjudged=(*self.unjudged, (pause, (*hours,))))
        if hold_us == HOLD_US:
            return self
        return self._replace(judged=(*self.judged, pause._replace(hold_us=hold_us)))


def hold_us_in(pause: Pause, hours: Sequence[Hour], pace_us: int | None) -> int | None:
    """Return for how long the value holds in a pause, or None if the `hours` before it are too few to tell."""
    pause_us = pause.until_us - pause.since_us
    if pace_us is not None:
        return pace_us if pause_us > allowed_us(pace_us) else max(HOLD_US, pause_us)
    if pause_us <= SHORTEST_US or not pause.value:
        return HOLD_US
    found_us = _outage_pace_us(pause, hours)
    return None if found_us is None else found_us or HOLD_US
