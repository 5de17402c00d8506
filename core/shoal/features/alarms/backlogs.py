"""Finds the incidents that were over before their readings arrived. This module does no I/O.

A *backlog* is a run of readings that arrive long after their times, or after newer ones. Its early readings say little
about the present, so the evaluator decides nothing about a sensor until its backlog has ended. What the evaluator thus
misses, or never gets to see, is a *suspicion*: a span of time in which the condition may have held for long enough. The
probe then reads that span from the store, where the order of arrival no longer matters, and `History` judges it.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import groupby
from typing import Final, NamedTuple

from shoal.features.alarms.evaluation import FIRINGS_RESET_MS, MAX_SUBJECTS, SETTLE_MS
from shoal.features.alarms.state import Suspicion
from shoal.features.alarms.timeline import Reading
from shoal.model.time.event_time import APART_US

DELAYED_US: Final = 10_000_000
"""A reading that is older than this when it arrives may belong to a backlog."""
QUIET_MS: Final = 5_000
"""A backlog is complete after this long without a further reading."""
LONGEST_MS: Final = 300_000
"""How long a backlog that keeps coming can put off a decision."""
PAST_DELAYS_MS: Final = (0, 0, 60_000, 300_000, 1_800_000)
"""The growing pauses between a sensor's messages about the past. A wrong clock makes each reading late."""
_CATCHING_UP_US: Final = 2_000_000
_STATE_BITS: Final = 50


@dataclass(slots=True)
class _Arrival:
    """A sensor's backlog while it arrives."""

    position: int
    began_ms: int
    last_ms: int
    delay_us: int
    is_proven: bool = False
    """Whether it has shown itself to be a backlog, and not just one delayed reading."""


class Backlogs:
    """The backlogs of one alarm's sensors. The keys are results of `key_of`."""

    def __init__(self, suspicions: dict[str, Suspicion], now_ms: int) -> None:
        self.suspicions = {**suspicions}
        self._arrivals = {key: _Arrival(each.position, now_ms, now_ms, 0) for key, each in suspicions.items()}
        self._told: dict[str, tuple[int, int]] = {}
        """How many messages about its past each sensor has lately caused, and when the last was."""

    def note(self, key: str, position: int, delay_us: int, now_ms: int, *, is_newest: bool) -> int:
        """Note a delayed or late reading. Return the time until which the evaluator must wait for more."""
        if (arrival := self._arrivals.get(key)) is None:
            if len(self._arrivals) >= MAX_SUBJECTS:
                return 0
            arrival = self._arrivals[key] = _Arrival(position, now_ms, now_ms, delay_us)
        arrival.position = min(arrival.position, position)
        # A backlog catches up, whereas a sensor whose clock is behind keeps its delay, and must not be awaited forever.
        if not is_newest or delay_us <= arrival.delay_us - _CATCHING_UP_US:
            arrival.last_ms = min(now_ms, arrival.began_ms + LONGEST_MS)
            arrival.delay_us = delay_us
            arrival.is_proven = True
        return arrival.last_ms + (QUIET_MS if arrival.is_proven and delay_us > APART_US else SETTLE_MS)

    def suspect(self, key: str, since_us: int, until_us: int, *, is_untold: bool = False) -> None:
        """Have a span judged when the sensor's backlog is complete, if it has one.

        `is_untold` says that even the readings that came before the backlog have not fired the alarm in this span.
        """
        if arrival := self._arrivals.get(key):
            new = Suspicion(arrival.position, since_us, until_us, since_us if is_untold else None)
            self.suspicions[key] = self.suspicions.get(key, new).joined(new)

    def due(self, now_ms: int) -> list[tuple[str, Suspicion, int]]:
        """Return the suspicions that must be judged now, each with its key and the time when its backlog began."""
        self._told = {key: each for key, each in self._told.items() if now_ms - each[1] < FIRINGS_RESET_MS}
        due = []
        for key, arrival in [*self._arrivals.items()]:
            count, told_ms = self._told.get(key, (0, 0))
            if now_ms < arrival.last_ms + QUIET_MS:
                continue
            if key not in self.suspicions:
                del self._arrivals[key]
            elif not count or now_ms - told_ms >= PAST_DELAYS_MS[: count + 1][-1]:
                due.append((key, self.suspicions[key], arrival.began_ms))
        return due

    def close(self, key: str, now_ms: int, *, was_told: bool) -> None:
        """Forget a backlog that has been judged."""
        del self._arrivals[key], self.suspicions[key]
        if was_told:
            self._told[key] = self._told.get(key, (0, 0))[0] + 1, now_ms


class Span(NamedTuple):
    """The times of the first and the last reading of an incident."""

    first_us: int
    last_us: int


class History:
    """The readings of one sensor around a suspicion, which may be added in any order."""

    def __init__(self, suspicion: Suspicion, for_ms: int) -> None:
        self._suspicion = suspicion
        self._for_us = for_ms * 1_000
        # A day may have 100,000 readings, so each is one number: its time, its state, and whether it is new.
        self._readings: list[int] = []

    def add(self, reading: Reading) -> None:
        """Add a reading. Its state is 0 if it is normal, 1 if it meets a condition, and else stands for its value."""
        state = int(reading.holds) if reading.value is None else reading.value + 2
        untold_us = self._suspicion.untold_us
        is_new = reading.position >= self._suspicion.position or (
            untold_us is not None and reading.time_us >= untold_us
        )
        self._readings.append((reading.time_us << _STATE_BITS | state) << 1 | is_new)

    def untold(self, cleared_us: int) -> list[Span]:
        """Return the incidents that had ended by `cleared_us`, and that were not known without the backlog."""
        self._readings.sort()
        known = [*self._incidents([each for each in self._readings if not each & 1], cleared_us)]
        return [
            span
            for span, end_us in self._incidents(self._readings, cleared_us)
            if self._suspicion.since_us <= span.last_us <= cleared_us
            and span.first_us <= self._suspicion.until_us
            and not any(old.first_us < end_us and span.first_us < old_end_us for old, old_end_us in known)
        ]

    def _incidents(self, readings: list[int], cleared_us: int) -> Iterator[tuple[Span, int]]:
        """Yield the runs that last for long enough, each with its end."""
        runs = []
        for state, run in groupby(readings, lambda each: each >> 1 & (1 << _STATE_BITS) - 1):
            times_us = [each >> _STATE_BITS + 1 for each in run]
            runs.append((state, Span(times_us[0], times_us[-1])))
        for at, (state, span) in enumerate(runs):
            end_us = max(span.last_us + 1, runs[at + 1][1].first_us if at + 1 < len(runs) else cleared_us)
            # A value that meets a condition holds until the next reading. That a value is frozen needs proof.
            if state and (end_us if state == 1 else span.last_us) - span.first_us >= self._for_us:
                yield span, end_us
