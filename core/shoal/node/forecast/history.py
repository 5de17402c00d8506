"""A week of hourly measurements, and the daily growth that they show.

Measurements are dated by a count of their own, `Timeline.now_ms`, because the board's clock may be wrong or jump.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from itertools import pairwise
from typing import Final

import msgspec

from shoal.base.clock import WallReading

HOUR_MS: Final = 3_600_000
DAY_MS: Final = 24 * HOUR_MS
KEPT_DAYS: Final = 7
"""A whole week, so that working days and weekends have their true weight."""
RECENT_DAYS: Final = 3
"""A change that lasts this long is believed. A weekend is shorter."""
LONGEST_PAUSE_MS: Final = 4 * DAY_MS
"""A node that was off for longer was not in regular use, or its clock has jumped. Such a pause does not count."""

Curve = Sequence[tuple[int, int]]
"""The values of one quantity, as pairs of a time and a value, oldest first."""


class Timeline(msgspec.Struct):
    """Counts the time for which the node has run, and the pauses between its runs that a trusted clock can tell."""

    now_ms: int = 0
    offset_ms: int | None = None
    """How far the clock was ahead of `now_ms` when it was last trusted."""
    resumed_ms: int = 0
    """When the last pause of more than a day ended, also if it did not count."""

    def advance(self, elapsed_ms: int, wall: WallReading, *, after_pause: bool) -> None:
        """Add running time. `after_pause` says that this process has not yet seen a trusted clock."""
        self.now_ms += elapsed_ms
        if wall.quality == "unknown":
            return
        wall_ms = wall.epoch_us // 1000
        if after_pause and self.offset_ms is not None:
            pause_ms = wall_ms - self.offset_ms - self.now_ms
            if 0 < pause_ms <= LONGEST_PAUSE_MS:
                self.now_ms += pause_ms
            if pause_ms > DAY_MS:
                self.resumed_ms = self.now_ms
        self.offset_ms = wall_ms - self.now_ms


class Measurement(msgspec.Struct, frozen=True, array_like=True):
    """The state of the disks and stores at one time.

    For each disk, `used_bytes` has the used pages of the databases, and `foreign_bytes` has a number that rises as
    other programs fill the disk. `heads` has the last position of each store.
    """

    at_ms: int
    used_bytes: dict[str, int]
    foreign_bytes: dict[str, int]
    heads: dict[str, int]


def with_measurement(history: Sequence[Measurement], latest: Measurement) -> list[Measurement]:
    """Return `history` with `latest` added, and without the measurements that are no longer needed."""
    first = bisect_left(history, latest.at_ms - KEPT_DAYS * DAY_MS, key=lambda each: each.at_ms)
    return [*history[max(0, first - 1) :], latest]


def growth_per_day(curve: Curve) -> float:
    """Return by how much a quantity usually grows in a day. That is 0 if it does not, or if too little is known."""
    hours = _changes(curve, HOUR_MS)
    days = _changes(curve, DAY_MS)
    if len(days) < 2 or max(days[-RECENT_DAYS:]) <= 0:
        return 0.0
    usual = _usual_day(hours)
    recent = _usual_day(hours[-RECENT_DAYS * 24 :])
    # The recent rate counts only if the quantity has shrunk on no day. Where data is removed every few days, it always
    # grows faster between the removals than on average.
    has_risen = recent > 2 * usual and min(days) >= 0
    return max(0.0, recent if has_risen else usual)


def values_at_steps(curve: Curve, step_ms: int) -> list[float]:
    """Return the value at every `step_ms` of the whole days that end with the curve, oldest first."""
    if not curve:
        return []
    end_ms = curve[-1][0]
    days = min(KEPT_DAYS, (end_ms - curve[0][0]) // DAY_MS)
    return [_value_at(curve, at_ms) for at_ms in range(end_ms - days * DAY_MS, end_ms + 1, step_ms)]


def _changes(curve: Curve, step_ms: int) -> list[float]:
    return [after - before for before, after in pairwise(values_at_steps(curve, step_ms))]


def _value_at(curve: Curve, at_ms: int) -> float:
    index = bisect_left(curve, at_ms, key=lambda point: point[0])
    after_ms, after = curve[index]
    if after_ms == at_ms:
        return after
    before_ms, before = curve[index - 1]
    return before + (after - before) * (at_ms - before_ms) / (after_ms - before_ms)


def _usual_day(hours: list[float]) -> float:
    """Return the usual sum of 24 hours.

    An import that crosses the end of a day would pass for two busy days, so each hour is tried as that end.
    """
    rotations = (hours[first:] + hours[:first] for first in range(24))
    sums = sorted(
        _without_outliers([sum(rotated[first : first + 24]) for first in range(0, len(hours), 24)])
        for rotated in rotations
    )
    return (sums[11] + sums[12]) / 2  # the median, without the memory that the module statistics takes


def _without_outliers(days: list[float]) -> float:
    """Return the mean, with the highest and the lowest day replaced by their neighbours in rank."""
    lowest, *middle, highest = sorted(days)
    if not middle:  # of two days that disagree, either may be the exception
        return (lowest + highest) / 2 if highest <= 1.5 * lowest else 0.0
    return (middle[0] + sum(middle) + middle[-1]) / len(days)
