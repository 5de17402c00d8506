"""Records which events were stamped by a clock that was behind, so that they do not expire when it is set.

A *period* is a range of a store's positions that leaders have stamped without a synchronised clock. The first
synchronised stamp *closes* it. All the time that the stamps have skipped until then is the period's *lag*. None of its
events can have been stamped too early by more than that, so removal by age adds the lag to their times.

The periods are a private document, which the leader saves in the same log entry as the events. So they reach every
member and every backup, and releases that do not know them store them all the same.
"""

from __future__ import annotations

from bisect import bisect_left
from operator import attrgetter
from typing import Final

import msgspec
from msgspec.structs import replace

from shoal.model.encoding.names import PRIVATE_PREFIX
from shoal.model.time.corrections import Corrections
from shoal.model.time.event_time import APART_US
from shoal.model.time.timestamps import EARLIEST_US

DOCUMENT_ID: Final = f"{PRIVATE_PREFIX}clock-periods"
PERIODS_MAX: Final = 500
"""Beyond this number, the two oldest periods are merged, which can only keep events longer."""
SAME_CLOCK_US: Final = 86_400_000_000
"""A sender's timestamp this close to the node's stamp may come from the same clock, as on the same board."""


class OpenPeriod(msgspec.Struct, frozen=True, array_like=True):
    """The events from position `first` on, whose clock is not synchronised yet. The first has the time `began_us`.

    `lag_us` is the time that the clock has skipped so far. A hardware clock skips each downtime, which looks just as if
    it had been set meanwhile.
    """

    first: int
    began_us: int
    lag_us: int = 0


class Period(msgspec.Struct, frozen=True, array_like=True):
    """The events at `first` to `last`, stamped from `began_us` on by a clock that was set at `set_us`."""

    first: int
    last: int
    began_us: int
    set_us: int
    lag_us: int


class Periods(msgspec.Struct, frozen=True):
    """The periods of one store, in the order of their positions."""

    closed: tuple[Period, ...] = ()
    open: OpenPeriod | None = None

    def opened(self, position: int, now_us: int) -> Periods:
        """Note that an unsynchronised clock stamps the events after `position`."""
        return replace(self, open=OpenPeriod(position + 1, now_us))

    def continued(self, skipped_us: int) -> Periods:
        """Note that a clock has skipped `skipped_us` without being synchronised."""
        if self.open is None or skipped_us <= APART_US:
            return self
        return replace(self, open=replace(self.open, lag_us=self.open.lag_us + skipped_us))

    def ended(self, position: int, now_us: int, skipped_us: int) -> Periods:
        """Note that a synchronised clock stamps the events after `position`, and has skipped `skipped_us`."""
        if self.open is None:
            return self
        closed = self.closed
        if (lag_us := self.open.lag_us + skipped_us) > APART_US and position >= self.open.first:
            closed += (Period(self.open.first, position, self.open.began_us, now_us, lag_us),)
        if len(closed) > PERIODS_MAX:
            closed = (_merged(*closed[:2]), *closed[2:])
        return Periods(closed)

    def at(self, position: int) -> Period | None:
        """Return the closed period that includes a position, if any."""
        index = bisect_left(self.closed, position, key=attrgetter("last"))
        return next((each for each in self.closed[index : index + 1] if each.first <= position), None)

    def latest_times(
        self, corrections: Corrections, position: int, time_us: int, arrived_us: int
    ) -> tuple[int, int]:
        """Return the latest times at which an event can really have happened and arrived, given its recorded ones."""
        period = self.at(position)
        # A correction has already put the times right.
        if period is None or any(each.first <= position <= each.last for each in corrections):
            return time_us, arrived_us

        def latest(stamp_us: int) -> int:
            return max(stamp_us, min(stamp_us + period.lag_us, period.set_us))

        return latest(time_us) if abs(time_us - arrived_us) <= SAME_CLOCK_US else time_us, latest(arrived_us)

    def searches(self, before_us: int, position: int) -> list[tuple[int, int]]:
        """Divide the positions up to `position` into ranges. Return the end of each, and a time.

        An event of the range that is dated before that time has really happened before `before_us`.
        """
        ranges: list[tuple[int, int]] = []
        for each in self.closed:
            if each.began_us - SAME_CLOCK_US < before_us <= each.set_us:
                ranges += (each.first - 1, before_us), (each.last, max(EARLIEST_US, before_us - each.lag_us))
        return [*ranges, (position, before_us)]


def _merged(older: Period, newer: Period) -> Period:
    began_us = min(older.began_us, newer.began_us)
    set_us = max(older.set_us, newer.set_us)
    return Period(older.first, newer.last, began_us, set_us, max(older.lag_us, newer.lag_us))


NO_PERIODS: Final = Periods()
encode_periods: Final = msgspec.json.Encoder().encode
decode_periods: Final = msgspec.json.Decoder(Periods).decode
