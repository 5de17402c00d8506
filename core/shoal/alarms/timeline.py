"""Orders the readings of a stream by when they happened, in whatever order they arrive. It is pure."""

from __future__ import annotations

from bisect import insort
from typing import Final, NamedTuple

from shoal.base.clock import WallReading
from shoal.model.time.event_time import APART_US, LAST_US, capped_us
from shoal.model.time.timestamps import EARLIEST_US
from shoal.types import Event

PROMPT_US: Final = 1_000
"""Appends that share a log entry have one time, but their arrivals are a microsecond apart."""
MAX_DELAY_US: Final = 86_400_000_000
"""A reading that arrives later than this comes from an import or a wrong clock, so its age counts from its arrival."""
KEPT_TIMES: Final = 16


class Reading(NamedTuple):
    """When an event happened, and whether it meets a condition. Readings are ordered by time, then by position."""

    time_us: int
    position: int
    holds: bool
    message: str = ""


def time_of(event: Event, now: WallReading) -> int:
    """When an event happened. A time after its arrival counts as the arrival, if the node trusts its clock."""
    if 0 <= event.epoch_us - event.clock_us < PROMPT_US:
        return event.epoch_us
    trusted = now.quality != "unknown" or event.clock_us > LAST_US
    return capped_us(event.clock_us, event.epoch_us, now.epoch_us if trusted else None, 0)


def age_ms(event: Event, now: WallReading, *, just_arrived: bool) -> int:
    """How long ago an event happened. If the event `just_arrived`, clock jumps since its arrival are ignored."""
    arrived_us = min(event.epoch_us, now.epoch_us)
    delay_us = arrived_us - time_of(event, now)
    since_arrival_us = 0 if just_arrived else now.epoch_us - arrived_us
    return (since_arrival_us + (delay_us if 0 < delay_us <= MAX_DELAY_US else 0)) // 1_000


class Timeline:
    """The latest reading of a stream, and since when the condition has held without a break."""

    __slots__ = ("_holding_us", "cleared_us", "latest")

    def __init__(self) -> None:
        self.latest: Reading | None = None
        self.cleared_us = EARLIEST_US
        """The time of the latest reading that does not meet the condition."""
        self._holding_us: list[int] = []

    @property
    def since_us(self) -> int | None:
        """When the condition began to hold; None if it does not."""
        return self._holding_us[0] if self._holding_us else None

    def held_ms(self, until_us: int) -> int:
        """How long the condition had held at a time."""
        return 0 if self.since_us is None else max(0, until_us - self.since_us) // 1_000

    def add(self, reading: Reading) -> bool:
        """Add a reading, and return whether it is the latest. An earlier one can only move `since_us`."""
        is_latest = self.latest is None or reading > self.latest
        if is_latest:
            self.latest = reading
        if not reading.holds:
            self.cleared_us = max(self.cleared_us, reading.time_us)
            self._holding_us = [] if is_latest else [t for t in self._holding_us if t >= reading.time_us]
        elif is_latest or reading.time_us > self.cleared_us:
            insort(self._holding_us, reading.time_us)
            # Thinning the times limits memory. After a late break, the wait may then begin somewhat too late.
            if len(self._holding_us) > KEPT_TIMES:
                del self._holding_us[1:-1:2]
        return is_latest

    def follow_clock(self, time_us: int, now_us: int) -> None:
        """Move all times back if the clock was set back. Otherwise current readings would count as late."""
        if self.latest is None or self.latest.time_us <= max(time_us, now_us + PROMPT_US):
            return
        if abs(now_us - time_us) <= APART_US:
            step_us = self.latest.time_us - time_us
            self.latest = self.latest._replace(time_us=time_us)
            self.cleared_us = max(EARLIEST_US, self.cleared_us - step_us)
            self._holding_us = [t - step_us for t in self._holding_us]
