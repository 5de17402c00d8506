"""How much a counter, such as an energy meter, grew.

Each reading adds an amount that depends only on itself and on the two readings before it, so a later reading never
changes an earlier interval:

- The first reading is the baseline, and adds nothing.
- A reading adds its difference from the one before. A small dip is subtracted, so that noise does not add up.
- A reading below 90% of the one before is a reset, and adds its whole value. This is Home Assistant's rule.
- A single reading near zero was false if the next one continues from the one before it. The next one then adds only
  its difference from that earlier reading.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

RESET_BELOW: Final = 0.9
NEAR_ZERO: Final = 0.01
"""A reading is near zero if it is at most this share of its neighbour."""


class Run(NamedTuple):
    """Consecutive readings of one counter, reduced to what its increase needs. `then` is associative.

    The readings after the first add `last - first + extra`, so `extra` is 0 unless there was a reset. `second` is
    kept only if the first reading is near zero, and `before_last` only if the last one is.
    """

    first: float
    last: float
    extra: float = 0.0
    second: float | None = None
    before_last: float | None = None
    is_single: bool = False

    @classmethod
    def of(cls, values: Sequence[float]) -> Run:
        """Reduce one or more readings, which are in time order."""
        first, last = values[0], values[-1]
        if len(values) == 1:
            return cls(first, last, is_single=True)
        extra = 0.0
        # Most fields never come near a reset, and this test is far quicker than the loop.
        if min(values) < RESET_BELOW * max(values):
            for index, (before, value) in enumerate(pairwise(values), 2):
                if _is_reset(before, value):
                    extra += before - min(value, 0.0)
                    if index < len(values):
                        extra += _taken_back(before, value, values[index])
        second = values[1] if _is_near_zero(first, values[1]) else None
        return cls(first, last, extra, second, values[-2] if _is_near_zero(last, values[-2]) else None)

    def then(self, later: Run) -> Run:
        """Return the run of these readings, followed by those of `later`."""
        second, before_last = self.second, later.before_last
        if self.is_single and _is_near_zero(self.first, later.first):
            second = later.first
        if later.is_single and _is_near_zero(later.last, self.last):
            before_last = self.last
        return Run(
            self.first, later.last, self.extra + _joint(self, later) + later.extra, second, before_last
        )

    def increase(self, earlier: Run | None) -> float:
        """Return what these readings add, given those before them. Two earlier readings are enough."""
        if earlier is None:
            return self.last - self.first + self.extra
        return self.last - earlier.last + (_joint(earlier, self) + self.extra)


def increases(runs: Mapping[int, Run], earlier: Run | None) -> dict[int, float]:
    """Return what each of `runs` adds. They are in time order, and follow the readings `earlier`."""
    found = {}
    for start_us, run in runs.items():
        found[start_us] = run.increase(earlier)
        earlier = run if earlier is None else earlier.then(run)
    return found


def _joint(earlier: Run, later: Run) -> float:
    """Return what the first two readings of `later` add beyond their differences, because they follow `earlier`."""
    extra = earlier.last - min(later.first, 0.0) if _is_reset(earlier.last, later.first) else 0.0
    if earlier.before_last is not None:
        extra += _taken_back(earlier.before_last, earlier.last, later.first)
    if later.second is not None:
        extra += _taken_back(earlier.last, later.first, later.second)
    return extra


def _is_reset(before: float, value: float) -> bool:
    return before > 0 and value < RESET_BELOW * before


def _is_near_zero(value: float, neighbour: float) -> bool:
    return neighbour > 0 and value <= NEAR_ZERO * neighbour


def _taken_back(before: float, value: float, after: float) -> float:
    """Return the correction of what `after` adds, which is 0 unless `value` was a false zero."""
    if not (_is_near_zero(value, before) and _is_near_zero(value, after)) or _is_reset(before, after):
        return 0.0
    # A false reading just above zero has added its value. Taking that back must not look like a negative consumption.
    counted = min(max(value, 0.0), max(after - before, 0.0))
    return value - before - counted
