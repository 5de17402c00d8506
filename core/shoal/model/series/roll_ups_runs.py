"""Converts the run of a rolled-up interval to the numbers that a row stores, and back.

A *run* is the few readings of an interval that `increase` and `time_mean` need, each as a *mark*. At most one mark is
*summed up*: it also stands for the readings that were left out before it. Its `extra` is what a counter has gained
there beyond the difference of the values, as through a reset, and its `area` is the integral of the values over time.

All formats store the first and the last reading, the `extra` of the run, and a head and a tail of further readings.

- The first format has no times and no integral. Its head is the second reading if the first is near zero, and its tail
  likewise. `extra` covers the whole interval.
- The second format has all marks. `head` counts those before the one that is summed up, and `tail` the others.
- The third format adds `blank_us`, the time between the first and the last reading in which no value held.
"""

# The fields of a `RunMark` are `time_us`, `value`, `extra`, `area` and `held_us`. Only the summed-up mark has an
# `extra` other than None. `held_us` is how long values have held since the previous mark, and an `area` of NaN says
# that the times of the readings are not known.
#
# For example, `timed` stores the marks A, B, C and D, of which C is summed up, with a head of 2 and a tail of 2.
# `inner` has the values of B and C. The offset of B counts forward from A, and that of C back from D.
# If no mark is summed up, all belong to the head, and the tail is 0.

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import chain
from typing import Final, NamedTuple

from shoal.model.series.runs import Run, RunMark, integral, is_near_zero, settled, summed_up, true_readings

NOISY_PEAKS: Final = 10
"""A field is noise if a row has this many peaks of it, and at least one in eight of its marks is a peak."""


class Stored(NamedTuple):
    """A run in a row. `inner` has the readings between the first and the last, and `offsets_us` their times."""

    head: int
    tail: int
    extra: float
    area: float
    inner: Sequence[float]
    offsets_us: Sequence[float]
    blank_us: float = 0


def compacted(runs: Sequence[Run]) -> list[Run]:
    """Return what a row keeps of the runs of one field.

    In a noisy field, many values look like the false readings of a counter, and keeping them would make a row a third
    larger. Such a field is no counter, so a run keeps only its ends, unless it has a value far outside the usual range.
    """
    marks = [*chain.from_iterable(runs)]
    # A peak is a value above both neighbours. A counter has few, because it falls only at a reset once its false
    # readings, such as the 0 in 500, 0, 501, are left out.
    values = [marks[index].value for index in true_readings(marks)]
    peaks = sum(
        before < value > after for before, value, after in zip(values, values[1:], values[2:], strict=False)
    )
    if peaks < max(NOISY_PEAKS, len(values) / 8):
        # The field may be a counter, so each run is shortened only as far as its neighbours prove its readings true.
        return [*settled(runs)]
    values.sort()
    # The range leaves out the lowest and the highest tenth. "Far outside" means by more than the range's own width.
    low, high = values[len(values) // 10], values[-len(values) // 10]
    return [
        (run[0], summed_up(run))
        if len(run) > 2 and all(2 * low - high <= mark.value <= 2 * high - low for mark in run)
        else run
        for run in settled(runs)
    ]


def timed(run: Run) -> Stored:
    """Convert a run to the second or third format."""
    head = next((index for index, mark in enumerate(run) if mark.extra is not None), len(run))
    extra = sum(mark.extra or 0.0 for mark in run)
    area = sum(mark.area for mark in run)
    # Each time counts from the nearer end, which gives small numbers that compress well.
    offsets_us = [abs(run[at].time_us - run[0 if at < head else -1].time_us) for at in range(1, len(run) - 1)]
    blank_us = max(0, run[-1].time_us - run[0].time_us - integral(run)[1])
    return Stored(
        head, len(run) - head, extra, area, [mark.value for mark in run[1:-1]], offsets_us, blank_us
    )


def from_timed(first: RunMark, last: RunMark, stored: Stored) -> Run:
    """Undo `timed`."""
    head, tail, extra, area, inner, offsets_us, blank_us = stored
    marks = [first] if head + tail > 1 else []
    for value, offset_us in zip(inner, map(int, offsets_us), strict=True):
        marks.append(
            RunMark(first.time_us + offset_us if len(marks) < head else last.time_us - offset_us, value)
        )
    marks.append(last)
    if tail:
        time_us, value = marks[head][:2]
        marks[head] = RunMark(time_us, value, extra, area, time_us - marks[head - 1].time_us - int(blank_us))
    else:
        # No step is summed up, so `integral` will count the whole time as held. It also adds each mark's `held_us`, and
        # so a negative one takes the blanks off again.
        marks[-1] = RunMark(last.time_us, last.value, None, area, -int(blank_us))
    return (*marks,)


def untimed(run: Run) -> Stored:
    """Convert a run to the first format."""
    # A reading near zero at either end may prove false once the adjacent interval is known. Its neighbour is therefore
    # kept too, unless the step between the two is already summed up.
    head = len(run) > 1 and run[1].extra is None and is_near_zero(run[0].value, run[1].value)
    tail = len(run) > 1 and run[-1].extra is None and is_near_zero(run[-1].value, run[-2].value)
    # `head` and `tail` count as 0 or 1 readings. The head's step is a rise, which has no `extra`. The tail's step is a
    # fall, which counts as a reset below.
    extra = summed_up(run[head : len(run) - tail]).extra or 0.0
    inner = [run[1].value] if head else []
    if tail:
        inner.append(run[-2].value)
        extra += run[-1].extra_after(run[-2])
    return Stored(head, tail, extra, math.nan, inner, ())


def from_untimed(first: RunMark, last: RunMark, count: int, stored: Stored) -> Run:
    """Undo `untimed` for an interval of `count` readings."""
    last = RunMark(last.time_us, last.value, None, math.nan)
    if count <= 2:
        return (first, last)[-count:]
    # The inner readings have no stored times. The head's is placed just after `first`, and the tail's at `last`.
    head = [first, RunMark(min(first.time_us + 1, last.time_us), stored.inner[0])] if stored.head else [first]
    if not stored.tail:
        return (*head, RunMark(last.time_us, last.value, stored.extra, math.nan))
    before = RunMark(last.time_us, stored.inner[-1])
    # The stored `extra` includes the last step, which is now a step of its own again, and must not count twice.
    return (*head, before._replace(extra=stored.extra - last.extra_after(before)), last)
