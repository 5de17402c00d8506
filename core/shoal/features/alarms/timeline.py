"""Orders a stream's readings by when they happened, regardless of arrival order. This module does no I/O."""

# Suppose that an alarm fires after ten minutes of heat, and has seen hot readings from 12:00 and 12:08. A normal
# reading from 12:05 then arrives late. It is not the latest, so the condition still holds, but only since 12:08.

from __future__ import annotations

from bisect import insort
from typing import Final, NamedTuple

from shoal.base.clock import WallReading
from shoal.model.time.event_time import APART_US, LAST_US, capped_us
from shoal.model.time.timestamps import EARLIEST_US
from shoal.types import Event

UNDELAYED_US: Final = 1_000
"""An event counts as on time if it arrives at most this long after its timestamp.

A margin is needed because the appends in one log entry get arrival times 1 us apart, but share one timestamp.
"""
MAX_DELAY_US: Final = 86_400_000_000
"""The longest plausible delay between an event's timestamp and its arrival at the store.

A longer delay suggests an import or a wrong clock. Alarms then use the event's arrival time instead of its timestamp.
"""
KEPT_TIMES: Final = 16


class Reading(NamedTuple):
    """An event's time, and whether the event meets the alarm's condition. Sorts by time, then by position.

    Only an `unchanged` alarm sets `value`, a hash of the field's value. Another value interrupts its condition.
    """

    time_us: int
    position: int
    holds: bool
    message: str = ""
    value: int | None = None


def time_of(event: Event, now: WallReading) -> int:
    """Return the time at which an event happened.

    An event cannot happen after it arrives, so if the node trusts its clock, the arrival time is an upper limit.
    """
    # `epoch_us` is when the event arrived, and `clock_us` is its timestamp. An event that is on time gets exactly its
    # arrival time, by which callers tell it from a delayed one.
    if 0 <= event.epoch_us - event.clock_us < UNDELAYED_US:
        return event.epoch_us
    # A timestamp after `LAST_US`, 20 years from the build date, is wrong even if the node's clock is not trusted.
    must_cap = now.quality != "unknown" or event.clock_us > LAST_US
    # With None, this returns `clock_us`. Otherwise it returns the earlier of the event's two times, since the 0 says
    # that the clock has always been trusted.
    return capped_us(event.clock_us, event.epoch_us, now.epoch_us if must_cap else None, 0)


def age_ms(event: Event, now: WallReading, *, just_arrived: bool) -> int:
    """Return how many milliseconds ago an event happened.

    The age is the event's delay in reaching the store, plus the time since the event was stored. A delay that is
    negative or above `MAX_DELAY_US` is ignored. With `just_arrived`, the time since the event was stored counts as
    zero, even if the clock has jumped.
    """
    arrived_us = min(event.epoch_us, now.epoch_us)
    delay_us = arrived_us - time_of(event, now)
    since_arrival_us = 0 if just_arrived else now.epoch_us - arrived_us
    return (since_arrival_us + (delay_us if 0 < delay_us <= MAX_DELAY_US else 0)) // 1_000


class Timeline:
    """Tracks a stream's latest reading, and since when the alarm's condition has held without a break."""

    __slots__ = ("_holding_us", "cleared_us", "latest")

    def __init__(self) -> None:
        self.latest: Reading | None = None
        self.cleared_us = EARLIEST_US
        """The time of the latest normal reading, meaning one that does not meet the alarm's condition."""
        self._holding_us: list[int] = []
        """The sorted times of the readings since `cleared_us` that meet the condition, at most `KEPT_TIMES`."""

    @property
    def since_us(self) -> int | None:
        """The time at which the condition began to hold, or None if it does not hold now."""
        return self._holding_us[0] if self._holding_us else None

    def held_ms(self, until_us: int) -> int:
        """Return for how many milliseconds the alarm's condition had been true at the time `until_us`."""
        return 0 if self.since_us is None else max(0, until_us - self.since_us) // 1_000

    def needed_since_us(self, for_ms: int) -> int:
        """Return the time before which no reading can change whether the condition has held for `for_ms`."""
        if self.latest is None:
            return EARLIEST_US
        if not for_ms:
            return self.latest.time_us
        if self.since_us is not None and self.held_ms(self.latest.time_us) >= for_ms:
            return self.since_us
        return self.cleared_us

    def add(self, reading: Reading) -> bool:
        """Add a reading, and return whether it is the newest so far.

        A reading that arrives late can still change `since_us`, the time since which the alarm's condition has held.
        """
        is_latest = self.latest is None or reading > self.latest
        if is_latest:
            if self.latest is not None and self.latest.value != reading.value:
                self.cleared_us = self.latest.time_us
                self._holding_us = []
            self.latest = reading
        if not reading.holds or (self.latest is not None and self.latest.value != reading.value):
            self.cleared_us = max(self.cleared_us, reading.time_us)
            self._holding_us = [] if is_latest else [t for t in self._holding_us if t >= reading.time_us]
        elif is_latest or reading.time_us > self.cleared_us:
            insort(self._holding_us, reading.time_us)
            # To limit memory, drop every second timestamp. If a reading later arrives out of order, `since_us` may be
            # set somewhat later than the true time.
            if len(self._holding_us) > KEPT_TIMES:
                del self._holding_us[1:-1:2]
        return is_latest

    def follow_clock(self, time_us: int, now_us: int) -> None:
        """Shift the recorded times back if the clock was set back, so that new readings do not look outdated."""
        if self.latest is None or self.latest.time_us <= max(time_us, now_us + UNDELAYED_US):
            return
        # The latest reading lies in the future. If the new reading, at `time_us`, is within a minute of the present
        # time, the sender agrees with the clock, and so the clock was set back.
        if abs(now_us - time_us) <= APART_US:
            step_us = self.latest.time_us - time_us
            self.latest = self.latest._replace(time_us=time_us)
            self.cleared_us = max(EARLIEST_US, self.cleared_us - step_us)
            self._holding_us = [t - step_us for t in self._holding_us]
