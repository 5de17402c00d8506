"""Derives `increase` and `time_mean` from the runs of a series, and from the readings next to its range."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from itertools import chain, pairwise

from shoal.model.series.runs import HOLD_US, Mark, Run, integral, true_readings
from shoal.model.series.series import Intervals, Series
from shoal.model.time.timestamps import Span


def with_increases(series: Series, intervals: Intervals, earlier: Run, later: Run) -> Series:
    """Add how much a counter grew in each interval, and the time that these amounts cover."""
    marks = [*earlier, *chain.from_iterable(series.runs.values())]
    owners: list[int | None] = [None] * len(earlier)
    for start_us, run in series.runs.items():
        closed_us = _start_before(intervals, start_us) if run[0].time_us == start_us else start_us
        # The interval before may lie outside the range. Two adjacent ranges must not both count the reading.
        has_point = bool(owners) and marks[len(owners) - 1].time_us >= closed_us
        owners += (closed_us if has_point and mark.time_us == start_us else start_us for mark in run)
    last_us = marks[-1].time_us
    closing = intervals.every.around(last_us) if intervals.every else None
    for mark in later:
        if mark.time_us > last_us:
            closes = closing and closing.until_us == intervals.whole.until_us == mark.time_us - 1
            marks.append(mark)
            owners.append(closing.since_us if closing and closes else None)
    increases = dict.fromkeys(series.points, 0.0)
    steps: dict[int, list[Mark]] = {}
    for before, index in pairwise(true_readings(marks)):
        if (owner := owners[index]) is not None and owner in increases:
            steps.setdefault(owner, [marks[before]]).append(marks[index])
    for start_us, own in steps.items():
        increases[start_us] = own[-1].value - own[0].value + sum(map(Mark.extra_after, own[1:], own))
    covered = Span(steps[min(steps)][0].time_us, steps[max(steps)][-1].time_us) if steps else None
    return series._replace(increases=increases, covered=covered)


def _start_before(intervals: Intervals, start_us: int) -> int:
    return (
        intervals.every.around(start_us - 1).since_us if intervals.every else start_us - intervals.length_us
    )


def with_time_means(series: Series, intervals: Intervals, earlier: Run, limits: Span) -> Series:
    """Add each interval's mean over the time in which a value held. No value holds outside `limits`."""
    means = {}
    for start_us, run in series.runs.items():
        first, last = run[0], run[-1]
        since_us, end_us = _window(series, intervals, start_us, first.time_us)
        area, held_us = integral(run)
        holds = [(last, min(end_us, limits.until_us)), *((mark, first.time_us) for mark in earlier[-1:])]
        for mark, until_us in holds:
            hold_us = min(until_us, mark.time_us + HOLD_US) - max(mark.time_us, since_us, limits.since_us)
            if hold_us > 0:
                area, held_us = area + mark.value * hold_us, held_us + hold_us
        if math.isfinite(area + first.area):
            mean = area / held_us if held_us else last.value
            # A constant value must not show the rounding error of its integral.
            means[start_us] = last.value if math.isclose(mean, last.value, rel_tol=1e-13) else mean
        earlier = run
    return series._replace(time_means=means)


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
        self._like = like
        self._merged = like._replace(points={}, sampled=False)
        self._increases: dict[int, float] = defaultdict(float)
        self._means: dict[int, float] = defaultdict(float)
        self._sensors: Counter[int] = Counter()
        self._ends_us: list[int] = []

    def add(self, one: Series) -> None:
        """Add a series that has the same intervals as the others."""
        self._merged = self._merged.then(one)
        self._sensors.update(one.points.keys())
        self._ends_us += one.covered or ()
        for start_us, increase in one.increases.items():
            self._increases[start_us] += increase
        for start_us in one.points:
            self._means[start_us] += one.time_means.get(start_us, math.nan)

    def series(self) -> Series:
        """Return the merged series."""
        merged, ends_us = self._merged, self._ends_us
        found = self._like._replace(points=dict(sorted(merged.points.items())), ignored=merged.ignored)
        if found.sampled or merged.sampled:
            return found._replace(sampled=True)
        means = {at: total / self._sensors[at] for at, total in self._means.items() if math.isfinite(total)}
        covered = Span(min(ends_us), max(ends_us)) if ends_us else None
        return found._replace(increases=dict(self._increases), time_means=means, covered=covered)
