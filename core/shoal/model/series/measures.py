"""Derives `increase` and `time_mean` from the runs of a series, and from the readings next to its range.

A *run* is the condensed readings of one interval, and a *mark* is a reading that it keeps. A *blank* is a mark with the
value NaN, from which on the field has no value (see `shoal.model.series.runs`). `earlier` and `later` are the readings
just before and after the range.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from itertools import chain, islice, pairwise

from shoal.model.series.outages import Pause, Pauses
from shoal.model.series.runs import (
    HOLD_US,
    Run,
    RunMark,
    integral,
    may_sleep,
    may_wake,
    true_readings,
    without_blanks,
)
from shoal.model.series.series import Intervals, Series
from shoal.model.time.timestamps import LATEST_US, Span


def with_increases(
    series: Series, intervals: Intervals, earlier: Run, later: Run, *, has_resets: bool
) -> Series:
    """Add how much a counter grew in each interval, where it was reset, and the time that these amounts cover.

    Unless the counter `has_resets`, it may run backwards, as a net meter does, and only its zeros can be false.
    """
    marks, starts_us = zip(*_assigned(series, intervals, without_blanks(earlier), later), strict=True)
    # For each interval, collect its readings, preceded by the one from which its growth is measured. `true_readings`
    # leaves out glitches, such as the 0 in 500, 0, 501.
    true_indexes = true_readings(marks)
    if not has_resets:
        true_indexes = sorted({*true_indexes, *(at for at, mark in enumerate(marks) if mark.value)})
        marks = (*(mark._replace(extra=0.0) for mark in marks),)
    counted: dict[int, list[RunMark]] = {}
    for before, index in pairwise(true_indexes):
        if starts_us[index] in series.points:
            counted.setdefault(starts_us[index], [marks[before]]).append(marks[index])
    increases = dict.fromkeys(series.points, 0.0) | {at: _growth(each) for at, each in counted.items()}
    covered = Span(counted[min(counted)][0].time_us, counted[max(counted)][-1].time_us) if counted else None
    resets = frozenset(at for at, each in counted.items() if any(map(RunMark.is_reset_after, each[1:], each)))
    return series._replace(increases=increases, resets=resets, covered=covered)


def _assigned(
    series: Series, intervals: Intervals, earlier: Run, later: Run
) -> Iterator[tuple[RunMark, int | None]]:
    """Yield each reading with the start of the interval to which it adds, or with None if it is only a neighbour.

    A reading on a boundary adds to the interval that ends there, if that has a reading. This also holds at the ends of
    the range, so that two adjacent ranges do not both count it.
    """
    yield from ((mark, None) for mark in earlier)
    last_us = earlier[-1].time_us if earlier else -math.inf
    # For example, a meter reads 10 at 08:30 and 12 at exactly 09:00. It grew by 2 in the hour from 08:00, although the
    # second reading lies in the next hour. `last_us` is the time of the last reading before the current run.
    for start_us, run in series.readings():
        for mark in run:
            adds_to_previous = mark.time_us == start_us and last_us >= _start_before(intervals, start_us)
            yield mark, _start_before(intervals, start_us) if adds_to_previous else start_us
        last_us = run[-1].time_us
    for mark in without_blanks(later):
        if mark.time_us > last_us:
            yield mark, _closed_by(mark, intervals, last_us)


def _closed_by(later: RunMark, intervals: Intervals, last_us: float) -> int | None:
    """Return the start of the range's last interval, if it includes `last_us` and `later` lies on its boundary."""
    # `every` is set for intervals of the calendar. The last of these ends at `until_us`, so a reading on its boundary
    # lies one microsecond outside the range. Other intervals have their last boundary at `until_us`, inside the range.
    if intervals.every is None or later.time_us != intervals.whole.until_us + 1:
        return None
    start_us, until_us = intervals.every.around(intervals.whole.until_us)
    return start_us if start_us <= last_us <= until_us < later.time_us else None


def _growth(marks: list[RunMark]) -> float:
    # `extra_after` is what a step has gained beyond the difference of its readings, as through a reset.
    return marks[-1].value - marks[0].value + sum(map(RunMark.extra_after, marks[1:], marks))


def _start_before(intervals: Intervals, start_us: int) -> int:
    return (
        intervals.every.around(start_us - 1).since_us if intervals.every else start_us - intervals.length_us
    )


def may_begin_asleep(earlier: Series, later: Sequence[Series]) -> bool:
    """Whether `earlier` has only zeros, which a reading in `later` may show to be part of a longer sleep.

    A counter *sleeps* if it reads 0 for a while, and then continues where it was.
    """
    # If the result is true, the caller searches further back, for the value that the counter had before the zeros.
    marks = without_blanks(chain(*earlier.runs.values()))
    following = (mark for each in later for run in each.runs.values() for mark in run if mark.value > 0)
    # `may_sleep` says that a mark stands only for zeros. Only the first positive reading after them can end the sleep,
    # and `may_wake` requires some size of it, because the zeros of a tiny counter count as a reset.
    return all(may_sleep(marks[at]) for at in true_readings(marks)) and any(
        map(may_wake, islice(following, 1))
    )


def with_time_means(series: Series, intervals: Intervals, earlier: Run, later: Run, limits: Span) -> Series:
    """Add each interval's mean over the time in which a value held. No value holds outside `limits`."""
    blanks_us = sorted(
        mark.time_us for mark in chain(earlier, later, *series.runs.values()) if math.isnan(mark.value)
    )
    # The pause after a point's last reading also ends at a blank that lies beyond the range.
    pauses = [
        each._replace(until_us=min(each.until_us, _blank_after(blanks_us, each.since_us)))
        for each in series.pauses.judged
    ]
    corrections: dict[int, tuple[float, int]] = defaultdict(lambda: (0.0, 0))
    for start_us, area, held_us in series.corrections:
        corrections[start_us] = corrections[start_us][0] + area, corrections[start_us][1] + held_us
    ends_us = [each.until_us for each in pauses]
    means = {}
    earlier = without_blanks(earlier)
    readings = series.readings()
    gaps_from_us = _gaps_from_us(
        [run[-1].time_us for _, run in [(0, earlier), *readings] if run], blanks_us, pauses
    )
    for start_us, run in readings:
        since_us, end_us = _window(series, intervals, start_us, run[0].time_us)
        window = Span(max(since_us, limits.since_us), min(end_us, limits.until_us))
        area, held_us = _held(earlier, run, window, blanks_us)
        if pauses:
            area += corrections[start_us][0]
            held_us += corrections[start_us][1]
            for each in pauses[
                bisect_right(ends_us, window.since_us) : bisect_left(ends_us, window.until_us) + 1
            ]:
                more_us = each.correction(*window)
                area += each.value * more_us
                held_us += more_us
        if math.isfinite(area):
            mean = area / held_us if held_us > 0 else run[-1].value
            # A constant value must not show the rounding error of its integral.
            means[start_us] = run[-1].value if math.isclose(mean, run[-1].value, rel_tol=1e-13) else mean
        earlier = run
    return series._replace(time_means=means, gaps_from_us=gaps_from_us)


def _blank_after(blanks_us: list[int], time_us: int) -> int:
    return blanks_us[at] if (at := bisect_left(blanks_us, time_us)) < len(blanks_us) else LATEST_US


def _gaps_from_us(lasts_us: list[int], blanks_us: list[int], pauses: list[Pause]) -> tuple[int, ...]:
    """Return when the values of the readings at `lasts_us` ended, as far as an outage or a blank has ended them."""
    outages = {each.since_us: each.gap_from_us for each in pauses}
    found = {outages.get(each) or _blank_after(blanks_us, each) for each in lasts_us}
    return (*sorted(found - {LATEST_US}),)


def _held(earlier: Run, run: Run, window: Span, blanks_us: list[int]) -> tuple[float, int]:
    """Return the integral of a run and of the values that hold before and after it, or NaN, and the time in it."""
    first, last = run[0], run[-1]
    area, held_us = integral(run)
    # Add the two edges: the last value holds until the window ends, and the previous run's last value holds until this
    # run begins. A blank ends either sooner, and no value holds for longer than `HOLD_US`.
    for mark, until_us in [(last, window.until_us), *((mark, first.time_us) for mark in earlier[-1:])]:
        end_us = min(until_us, mark.time_us + HOLD_US, _blank_after(blanks_us, mark.time_us))
        hold_us = end_us - max(mark.time_us, window.since_us)
        if hold_us > 0:
            area = area + mark.value * hold_us
            held_us = held_us + hold_us
    # A mark's `area` is the integral of the readings that were condensed into it, or NaN if their times are unknown.
    # `integral` leaves out the first mark's area, so that is checked here too.
    return area if math.isfinite(first.area) else math.nan, held_us


def without_means_across_north(series: Series, earlier: Run) -> Series:
    """Leave out the means of a direction in the intervals whose readings span more than half a turn.

    Such readings lie on both sides of the point where the scale wraps around, or else have no main direction.
    """
    points = {}
    time_means = dict(series.time_means)
    held = [mark.value for mark in without_blanks(earlier)[-1:]]
    for start_us, point in series.points.items():
        extremes = (point.minimum, point.maximum)
        points[start_us] = point._replace(total=math.nan) if _wraps(extremes) else point
        # A mean over time also has the value that was held when the interval began.
        if _wraps((*extremes, *held)):
            time_means.pop(start_us, None)
        held = [point.last.number]
    return series._replace(points=points, time_means=time_means)


def _wraps(directions: Sequence[float]) -> bool:
    # The instruments of boats send radians.
    half_turn = math.pi if max(map(abs, directions)) <= math.tau else 180
    return max(directions) - min(directions) > half_turn


def _window(series: Series, intervals: Intervals, start_us: int, first_us: int) -> tuple[int, int]:
    """Return the start and the end of the time for which a point stands: its interval, or a longer roll-up."""
    length_us = series.roll_up_us or 0
    if length_us > intervals.length_us and first_us < (series.rolled_up_until_us or 0):
        start_us = first_us - first_us % length_us
        return start_us, start_us + length_us
    if intervals.every:
        return start_us, intervals.every.around(start_us).until_us + 1
    return start_us, min(start_us + intervals.length_us, intervals.whole.until_us)


class Total:
    """Merges the series of several sensors. Their increases are added, and their time means averaged."""

    def __init__(self, like: Series) -> None:
        # `like` is the series of all the sensors' events together. The result keeps its range and interval length.
        self._like = like
        self._merged = like._replace(points={}, sampled=False)
        self._increases: dict[int, float] = defaultdict(float)
        self._means: dict[int, float] = defaultdict(float)
        self._sensors: Counter[int] = Counter()
        self._ends_us: list[int] = []
        self._resets: set[int] = set()

    def add(self, one: Series) -> None:
        """Add a series that has the same intervals as the others."""
        # `then` merges the points of the intervals that both series have.
        self._merged = self._merged.then(one._replace(pauses=Pauses(), corrections=()))
        self._sensors.update(one.points.keys())
        self._ends_us += one.covered or ()
        self._resets |= one.resets
        for start_us, increase in one.increases.items():
            self._increases[start_us] += increase
        for start_us in one.points:
            # NaN spreads through the sum, so an interval gets no mean if one of its sensors lacks one.
            self._means[start_us] += one.time_means.get(start_us, math.nan)

    def series(self) -> Series:
        """Return the merged series."""
        merged = self._merged
        ends_us = self._ends_us
        found = self._like._replace(points=dict(sorted(merged.points.items())), ignored=merged.ignored)
        # A sampled series has read only some of its events, but increases and time means need all of them.
        if found.sampled or merged.sampled:
            return found._replace(sampled=True)
        means = {at: total / self._sensors[at] for at, total in self._means.items() if math.isfinite(total)}
        covered = Span(min(ends_us), max(ends_us)) if ends_us else None
        return found._replace(
            increases=dict(self._increases), resets=frozenset(self._resets), time_means=means, covered=covered
        )
