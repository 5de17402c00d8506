"""Finds the pace at which a sensor reports."""

from __future__ import annotations

from functools import lru_cache
from itertools import pairwise
from typing import Final, NamedTuple

from shoal.sensors.latest.field_index import KEPT_VALUES

BATCH_US: Final = 1_000
"""Events that are closer than this came in one batch."""
BURST_US: Final = 20_000_000
"""A sensor that reports only changes may send them closer than this while something happens."""

Times = tuple[int, ...]
"""Times in microseconds, newest first."""


class Pace(NamedTuple):
    """The usual time between readings, whether they keep to it, and whether some are lost on their way."""

    interval_us: int | None
    regular: bool
    lossy: bool = False


def field_pace(times_us: Times, recent_us: int, heard_us: Times) -> Pace:
    """Return the pace of a field's readings.

    `heard_us` has the times of the stream's newest events, with or without the field. They show the device's pace.
    """
    # From `recent_us` on, the caller has every reading. Older ones come from the index of fields, which keeps only the
    # last `KEPT_VALUES` values of each field. They matter for a field that is seldom sent.
    if times_us[-1] >= recent_us:
        return median_pace(times_us)
    # So few readings may be evenly spaced by chance. They count as regular only if their intervals agree within a
    # tenth, or match the device's pace. Otherwise the recent readings alone decide.
    interval_us, is_exact, _ = median_pace(times_us, tolerance=0.1)
    device_us, is_steady, _ = median_pace(heard_us)
    like_device = is_steady and interval_us and device_us and abs(interval_us - device_us) <= device_us / 4
    if len(times_us) >= KEPT_VALUES and (is_exact or like_device):
        return Pace(interval_us, regular=True)
    return median_pace(tuple(each for each in times_us if each >= recent_us))


@lru_cache(maxsize=16)  # most fields of a stream have the same times
def median_pace(times_us: Times, tolerance: float = 0.5) -> Pace:
    """Return the median interval of descending times, and whether most intervals are close to it."""
    distances = sorted(
        later - earlier for later, earlier in pairwise(times_us) if later - earlier >= BATCH_US
    )
    if not distances:
        return Pace(None, regular=False)
    median = distances[(len(distances) - 1) // 2]
    steady = sum(abs(each - median) <= median * tolerance for each in distances)
    return Pace(median, regular=steady >= max(2, len(distances) * 3 / 4))
