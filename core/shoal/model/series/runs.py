"""Runs, which are consecutive readings reduced to what `increase` and `time_mean` need.

Whether a counter's reading is false depends on its neighbours. A run therefore keeps the readings at its ends, and
sums up only those between two readings that no neighbour can prove false. Runs can thus be joined in any grouping.

A *blank* is a value of NaN, which says that the field has no value from then on. A run may begin and end with one.

A counter that falls or jumps is understood in one of three ways:

- A *reset* is real, and the counter begins again at 0. In 500, 3, 7, the increase is 7.
- An *excursion* is a few false readings, after which the counter continues. In 500, 0, 501, the increase is 1.
- A *sleep* is any number of false zeros of a counter. In 5000, 0, 0, 0, 0, 5001, the increase is also 1.

Each reading that a run keeps is a *mark*, and a *step* leads from one mark to the next. `run_of` makes a run from
readings, and `joined` from other runs. To shorten it, `_reduced` searches from each end for a reading that is certainly
true. `summed_up` then replaces the steps between these two by one, which carries their increase and integral.
"""

# The usual false readings are zeros and *overflows*, which are absurdly high values such as 2**32.
#
# The increase over a step is the difference of its two values plus an *extra*. For the reset from 500 to 3, the
# difference is -497, the extra is 500, and the increase is 3. So a whole run's increase needs only its first value, its
# last value and the sum of its extras.

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, compress, pairwise
from operator import mul, sub
from typing import Final, NamedTuple

HOLD_US: Final = 25 * 3_600 * 10**6
"""How long a value holds at most without a further reading."""
RESET_BELOW: Final = 0.9
"""A counter was reset if a reading is below this share of the one before."""
NEAR_ZERO: Final = 0.01
"""A reading is near zero if it is at most this share of its neighbour."""
SHORT_READINGS: Final = 3
SHORT_US: Final = 3_600 * 10**6
"""An *excursion* is up to `SHORT_READINGS` false readings within this time.

The counter then continues where it was. In 500, 0, 501, the 0 is an excursion and no reset, so the increase is 1.
"""
CONTINUES_WITHIN: Final = 0.25
"""A counter continues where it was if it has moved by less than this share of the excursion."""
CONTINUES_LATE_WITHIN: Final = 0.001
"""The same after a silence, in which a daily counter may really have come near its old value."""
FALSE_FROM_ZERO: Final = 1_000
"""A smaller rise from zero and back is real, such as rain just before a daily reset."""
SLEEPS_FROM: Final = 10
"""A counter of this size may *sleep*: it reads 0 for any time, and then continues where it was."""
WAKES_WITHIN: Final = 1.01 + 1e-12
"""It has then grown by at most this factor. The excess allows for the rounding of decimal readings."""
EDGE_READINGS: Final = 16
"""A run keeps about this many readings at each end at most, even if all of them are in doubt."""


class RunMark(NamedTuple):
    """A reading that a run keeps. `is_first` marks the first reading of another meter.

    If `extra` is set, readings before this one were summed up. Since the previous mark, the counter has then grown by
    the difference plus `extra`, and values have held for `held_us` with the integral `area`. An `area` of NaN says that
    the times of the readings are not known. In any mark, these two may also correct earlier steps of its run.
    """

    time_us: int
    value: float
    extra: float | None = None
    area: float = 0.0
    held_us: int = 0
    is_first: bool = False

    def extra_after(self, before: RunMark) -> float:
        """Return what a counter has gained since `before`, beyond the difference of the two readings."""
        if self.is_first:
            # A change of meters is no increase, so the extra cancels the difference.
            return before.value - self.value
        if self.extra is not None:
            return self.extra
        # After a reset, the increase is the new value, or 0 if that is negative.
        return before.value - min(self.value, 0.0) if _is_reset(before.value, self.value) else 0.0

    def is_reset_after(self, before: RunMark) -> bool:
        """Whether the increase since `before` assumes a reset."""
        # Each reset has a positive extra. The only other extra is that of a change of meters, which is never summed up.
        return not self.is_first and self.extra_after(before) > 0


Run = tuple[RunMark, ...]


def run_of(times_us: Sequence[int], values: Sequence[float]) -> Run:
    """Reduce readings and blanks in time order."""
    # Any blank makes the sum NaN.
    if math.isnan(sum(values)):
        kept = [*map(math.isfinite, values)]
        run = run_of([*compress(times_us, kept)], [*compress(values, kept)])
        return _with_blanks(run, times_us, values)
    # The last line of this function gives the run of any readings, but slowly. Most fields are *calm*: they have no
    # reset, so their middle has no extra, and can be summed up without a search for false readings.
    #
    # At each end, `edge` readings stay single: those that a run may keep, and the neighbours that judge them. `inner`
    # has the readings whose steps would be summed up, with `SHORT_READINGS` more on each side.
    edge = EDGE_READINGS + SHORT_READINGS
    inner = [*values[edge - 1 - SHORT_READINGS : 1 + SHORT_READINGS - edge]]
    has_calm_middle = bool(inner) and is_calm(inner)
    if has_calm_middle and inner[0] <= 0 and inner[-1] >= SLEEPS_FROM:
        # The step out of the zeros may end a sleep, so split the readings there instead of summing it up. Calm values
        # that rise from zero are sorted, and `inner` begins at the index `EDGE_READINGS - 1` of `values`.
        wake_at = EDGE_READINGS - 1 + bisect_right(inner, 0)
        return joined(run_of(times_us[part], values[part]) for part in (slice(wake_at), slice(wake_at, None)))
    if len(values) > 2 * edge and has_calm_middle:
        # `middle` sums up the steps from the reading at `edge - 1` to that at `-edge`. Each adds its duration times the
        # value at its start. The open slices rely on `map`, which stops with its shortest argument.
        steps_us = [*map(sub, times_us[edge : 1 - edge], times_us[edge - 1 :])]
        if max(steps_us) <= HOLD_US:
            area = sum(map(mul, steps_us, values[edge - 1 :]))
            middle = RunMark(times_us[-edge], values[-edge], 0.0, area, sum(steps_us))
            tail = map(RunMark, times_us[1 - edge :], values[1 - edge :])
            return joined([map(RunMark, times_us[:edge], values), [middle], tail])
    return joined([map(RunMark, times_us, values)])


def timed_run_of(times_us: Sequence[int], values: Sequence[float]) -> Run:
    """Like `run_of`, but keep only what `time_mean` needs. The `extra` is NaN."""
    if math.isnan(sum(values)):
        kept = [*map(math.isfinite, values)]
        return _with_blanks(
            timed_run_of([*compress(times_us, kept)], [*compress(values, kept)]), times_us, values
        )
    if len(values) < 2:
        return (*map(RunMark, times_us, values),)
    steps_us = [*map(sub, times_us[1:], times_us)]
    if max(steps_us) > HOLD_US:
        steps_us = [min(each, HOLD_US) for each in steps_us]
    last = RunMark(times_us[-1], values[-1], math.nan, sum(map(mul, steps_us, values)), sum(steps_us))
    return RunMark(times_us[0], values[0]), last


def is_calm(values: list[float]) -> bool:
    """Whether no reading is a reset after any earlier one."""
    return values == sorted(values) or min(values) >= RESET_BELOW * max(values)


def joined(runs: Iterable[Iterable[RunMark]], *, is_counter: bool = True) -> Run:
    """Return the run of the readings of `runs`, which are in time order. Unless `is_counter`, `extra` is NaN."""
    marks = (*chain.from_iterable(runs),)
    readings = without_blanks(marks)
    if is_counter or len(readings) < 2:
        # Each meter is reduced by itself, so that the step to the next one is not later taken for a reset.
        cuts = [0, *(at for at, mark in enumerate(readings) if at and mark.is_first), len(readings)]
        run = (*chain.from_iterable(_reduced(readings, start, stop) for start, stop in pairwise(cuts)),)
    else:
        run = (readings[0], RunMark(*readings[-1][:2], math.nan, *integral(readings)))
    if len(readings) == len(marks):
        return run
    return _with_blanks(run, [mark.time_us for mark in marks], [mark.value for mark in marks])


def without_blanks(marks: Iterable[RunMark]) -> Run:
    """Return the marks that are readings."""
    return (*[mark for mark in marks if not math.isnan(mark.value)],)


def _with_blanks(run: Run, times_us: Sequence[int], values: Sequence[float]) -> Run:
    """Add the blanks among `values` to the run of the others. Those between two readings only shorten its integral."""
    if not run:
        return (RunMark(times_us[0], math.nan),)
    readings = [*compress(range(len(values)), map(math.isfinite, values))]
    area = run[-1].area
    held_us = run[-1].held_us
    # The run has counted each value as holding until the next reading. Subtract the time from the first blank between.
    for at in [at for at, step in enumerate(map(sub, readings[1:], readings)) if step > 1]:
        before, after = readings[at : at + 2]
        blank_us = max(0, min(times_us[after], times_us[before] + HOLD_US) - times_us[before + 1])
        area = area - values[before] * blank_us
        held_us = held_us - blank_us
    head = [RunMark(times_us[0], math.nan)] if times_us[0] < run[0].time_us else []
    tail = [RunMark(times_us[readings[-1] + 1], math.nan)] if math.isnan(values[-1]) else []
    return (*head, *run[:-1], run[-1]._replace(area=area, held_us=held_us), *tail)


def settled(runs: Sequence[Run]) -> Iterator[Run]:
    """Reduce each of consecutive runs further, now that its neighbours are known."""
    # Runs on either side of a long silence are not treated as neighbours, because late readings, or roll-ups of another
    # length, may come between them.
    cuts = [at for at in range(1, len(runs)) if runs[at][0].time_us - runs[at - 1][-1].time_us > SHORT_US]
    for low, high in pairwise([0, *cuts, len(runs)]):
        marks = (*chain.from_iterable(runs[low:high]),)
        start = 0
        for run in runs[low:high]:
            # The two indexes delimit this run in `marks`, and its end is the start of the next.
            yield _reduced(marks, start, start := start + len(run))


def summed_up(marks: Run) -> RunMark:
    """Return the last mark with the sums of all steps, so that it can directly follow the first one."""
    _, values, extras, *_ = zip(*marks, strict=True)
    # Begin with the extras of the steps that are summed up already.
    extra = sum(filter(None, extras[1:]), 0.0)
    # Single steps add an extra only at a reset. Without one, or if NaN says that no extra is wanted, skip the slow
    # search for false readings.
    if not (math.isnan(extra) or is_calm([*values])):
        true_marks = [marks[index] for index in true_readings(marks)]
        extra = sum(map(RunMark.extra_after, true_marks[1:], true_marks), 0.0)
    return RunMark(marks[-1].time_us, marks[-1].value, extra, *integral(marks))


def integral(marks: Run) -> tuple[float, int]:
    """Return the integral of the values from the first mark to the last, and for how long a value held."""
    area = 0.0
    held_us = 0
    before_us, before, *_ = marks[0]
    for time_us, value, extra, own_area, own_held_us, _ in marks[1:]:
        # A summed-up mark already has its step in `area` and `held_us`.
        step_us = time_us - before_us if extra is None else 0
        if not 0 <= step_us <= HOLD_US:
            step_us = min(max(step_us, 0), HOLD_US)
        area += own_area + before * step_us
        held_us += own_held_us + step_us
        before_us = time_us
        before = value
    return area, held_us


def true_readings(marks: Sequence[RunMark]) -> list[int]:
    """Return the indexes of a counter's readings, without those of short excursions and the zeros of a sleep."""
    true_indexes: list[int] = []
    # `zeros` counts the marks at the end of `true_indexes` that may be a sleep.
    index = zeros = 0
    while index < len(marks):
        mark = marks[index]
        if 0 < zeros < len(true_indexes) and may_wake(mark):
            value_before_sleep = marks[true_indexes[-zeros - 1]].value
            if SLEEPS_FROM <= value_before_sleep <= mark.value <= value_before_sleep * WAKES_WITHIN:
                del true_indexes[-zeros:]
        zeros = zeros + 1 if may_sleep(mark) else 0
        true_indexes.append(index)
        index += 1
        if index < len(marks) and marks[index].extra is None and marks[index].value != mark.value:
            index += _excursion(marks, index - 1)
    return true_indexes


def may_sleep(mark: RunMark) -> bool:
    """Whether a mark stands for nothing but zeros."""
    return not (mark.value or mark.extra or mark.is_first)


def may_wake(mark: RunMark) -> bool:
    """Whether a mark is a single step to a value that could end a sleep."""
    return mark.value >= SLEEPS_FROM and mark.extra is None and not mark.is_first


def is_near_zero(value: float, neighbour: float) -> bool:
    """Whether a reading is next to nothing, compared with its neighbour."""
    return neighbour > 0 and value <= NEAR_ZERO * neighbour


def _is_reset(before: float, value: float) -> bool:
    return before > 0 and value < RESET_BELOW * before


def _excursion(marks: Sequence[RunMark], index: int) -> int:
    """Return how many readings after `index` are false, if that one is true.

    They end at a *return*: a reading with which the counter continues where it was. If several readings qualify as the
    return, the last one counts.
    """
    before = marks[index].value
    length = 0
    nearest = math.inf
    # Try each reading as the return. `count` readings lie in between, and `nearest` is their least distance from
    # `before`.
    for count, after in enumerate(marks[index + 1 : index + SHORT_READINGS + 2]):
        if after.extra is not None or after.is_first:
            break
        moved = abs(after.value - before)
        if count and not _is_reset(before, after.value):
            first, last = marks[index + 1], marks[index + count]
            # A single drop to about zero needs no close return. Any other excursion must be short, and the counter must
            # come back near its old value.
            if count == 1 and is_near_zero(first.value, min(before, after.value)):
                # The exception is a case like 500, 0, 2**32. An overflow is no return, so the 0 may be a real reset.
                length = int(not is_near_zero(before, after.value))
            elif moved < CONTINUES_WITHIN * nearest and last.time_us - first.time_us <= SHORT_US:
                is_prompt = after.time_us - last.time_us <= SHORT_US
                is_close = 0 < moved < CONTINUES_LATE_WITHIN * nearest
                # The second condition keeps a small rise from zero as real (see `FALSE_FROM_ZERO`).
                if (is_prompt or is_close) and (before or not 0 < first.value < FALSE_FROM_ZERO):
                    length = count
        nearest = min(nearest, moved)
    return length


def _is_certain(marks: Run, index: int) -> bool:
    """Whether a reading is true, whatever comes before and after `marks`."""
    # Both ends of a summed-up step were already taken as true. Any other reading needs enough neighbours on each side,
    # and must lie in no excursion that begins after one of them.
    if marks[index].extra is not None or (index + 1 < len(marks) and marks[index + 1].extra is not None):
        return True
    return (
        SHORT_READINGS <= index < len(marks) - SHORT_READINGS
        # Readings on an interval's boundary add to the interval that ends there. Two with the same time may both lie on
        # it, so the second must not vanish in a summed-up step.
        and marks[index].time_us != marks[index + 1].time_us
        and all(_excursion(marks, index - back) < back for back in range(1, SHORT_READINGS + 1))
    )


def _reduced(marks: Run, start: int, stop: int) -> Run:
    """Return `marks[start:stop]` with at most one step that is summed up."""
    # Find the outermost reading on each side that is certainly true. The marks outside these two stay single.
    ends = []
    for indexes in (range(start, stop)[:EDGE_READINGS], range(start, stop)[::-1][:EDGE_READINGS]):
        end = next((index for index in indexes if _is_certain(marks, index)), None)
        if end is None:
            if stop - start <= EDGE_READINGS:
                return marks[start:stop]
            # The counter keeps jumping to and fro, but the run must stay short. So take the lowest positive reading as
            # true, since it is the least likely to be a false zero or an overflow.
            end = min(
                indexes[SHORT_READINGS:], key=lambda index: (marks[index].value <= 0, marks[index].value)
            )
        ends.append(end)
    first, last = ends
    if last - first < 2:
        return marks[start:stop]
    return (*marks[start : first + 1], *_middle(marks[first : last + 1]), *marks[last + 1 : stop])


def _middle(marks: Run) -> Run:
    """Sum up the steps between two true readings, except those out of and into a sleep that may reach beyond them."""
    if (marks[0].value and marks[-1].value) or max(mark.value for mark in marks) < SLEEPS_FROM:
        return (summed_up(marks),)
    # The marks of a counter begin or end with zeros, as in 0, 0, 5000, 5001, 5002, 0. Only a neighbouring run can
    # show whether these are a sleep or a reset. So only the part from `first` to `last`, here from 5000 to 5002, is
    # summed up, and the rise and the fall stay single steps.
    # `awake` has the indexes of the true marks that stand for more than zeros. Of the first mark only the value counts,
    # because the step that leads to it lies outside `marks`.
    awake = [at for at in true_readings(marks) if marks[at].value or (at and not may_sleep(marks[at]))]
    first = awake[0] if awake and may_wake(marks[awake[0]]) else 0
    last = awake[-1] if awake and marks[awake[-1]].value >= SLEEPS_FROM else len(marks) - 1
    summed = [summed_up(marks[first : last + 1])] if first < last else []
    return (*_through_zeros(marks[: first + 1]), *summed, *_through_zeros(marks[last:]))


def _through_zeros(marks: Run) -> Run:
    """Shorten a stretch whose inner readings are zeros, and return its marks after the first."""
    if len(marks) <= SHORT_READINGS + 2 and all(mark.extra is None for mark in marks[1:]):
        return marks[1:]
    # One end of the stretch is a zero too. With it, these are one more than an excursion can have, so a long stretch is
    # not mistaken for one after it is shortened.
    zeros = (RunMark(marks[1].time_us, 0.0),) * SHORT_READINGS
    last = RunMark(*marks[-1][:2])
    # The last mark makes up the difference, so that the shorter run has the same integral.
    area, held_us = map(sub, integral(marks), integral((marks[0], *zeros, last)))
    return (*zeros, last._replace(area=area, held_us=held_us))
