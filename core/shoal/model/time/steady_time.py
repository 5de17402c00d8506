"""Decides whether a board's clock is reliable enough to remove events by their age.

The clock must have been synchronised for 24 hours without a jump. These hours may span restarts.

A wrong clock after a restart looks like a long downtime. Downtime is therefore added to the age of events only after
the clock has been synchronised for another 24 hours.
"""

from __future__ import annotations

from typing import Annotated, Final, NamedTuple

import msgspec
from msgspec import Meta

from shoal.base.amounts import format_duration
from shoal.base.clock import WallReading
from shoal.base.findings import Finding

HOUR_MS: Final = 3_600_000
STEADY_MS: Final = 24 * HOUR_MS
"""How long the clock must stay synchronised before events are removed by age.

The wait keeps a briefly wrong clock from deleting data.
"""
JUMP_US: Final = 60_000_000
GAP_US: Final = 30 * 86_400_000_000
"""If the clock has advanced by more than this while the node was down, it is assumed to have jumped."""

_Amount = Annotated[int, Meta(ge=0)]


class Observed(msgspec.Struct, frozen=True):
    """An observation of the clock: it showed `wall_us` after `steady_ms` of running with a synchronised clock.

    `gaps_us` holds the recent periods in which the node was down. The clock may be wrong after a restart, so these
    periods do not count towards the age of events yet. Each value is a period's length, and its key is the `steady_ms`
    from which it will count.
    """

    wall_us: _Amount
    steady_ms: _Amount = 0
    gaps_us: dict[_Amount, _Amount] = {}


class ClockState(NamedTuple):
    """A reading of the clock, and how far it is trusted.

    - `steady_us` is a safe lower bound for the current time, or None until the clock has been synchronised long enough.
    - `wait_ms` is how much longer the clock must stay synchronised.
    - `since_us` is when this process first saw the clock synchronised after the latest jump.
    """

    reading: WallReading = WallReading(0, "unknown")
    steady_us: int | None = None
    wait_ms: int = STEADY_MS
    since_us: int = 0


def waiting_reason(clock: ClockState) -> Finding | None:
    """Return why removing events by age must wait for a reliable clock, or None if it need not wait."""
    if clock.steady_us is not None:
        return None
    if clock.reading.quality != "ntp":
        what = "removal by age is waiting because the board's clock is not synchronised"
        remedy = "Synchronise it with a time server (NTP), or limit the policy's size as well"
        return Finding("retention-clock", "warning", what, remedy).due_to("retention-clock")
    wait = format_duration(-(-clock.wait_ms // 60_000), "m")
    what = (
        f"removal by age begins in {wait} of running time, when the board's clock has been "
        "synchronised for 24 hours without a jump"
    )
    return Finding("retention-clock", "info", what, "Keep the board running")


class SteadyTime:
    """Tracks how long the wall clock has been synchronised without a jump. Call `observe` regularly.

    `observed` is the state that the node saved before it restarted.
    """

    def __init__(self, observed: Observed | None = None) -> None:
        self.observed = observed
        """The clock observation to save, so that tracking can resume after a restart."""
        self._first: tuple[Observed, int] | None = None
        """The baseline for detecting clock jumps: an observation, and its monotonic time in ms.

        It is the first synchronised reading since the process started, or since the clock last jumped or lost
        synchronisation.
        """

    def observe(self, reading: WallReading, monotonic_ms: int) -> ClockState:
        """Record a reading of the wall clock, and return the clock's state, including whether it is steady yet."""
        now_us = reading.epoch_us
        if reading.quality != "ntp":
            # The clock is trusted only after 24 hours of NTP synchronisation, so losing NTP resets the count. If NTP
            # has not synchronised yet since startup, keep the count from the previous run.
            if self._first is not None:
                self._first = self.observed = None
            return ClockState(reading)
        first, first_ms = self._first or (_resumed(self.observed, now_us), monotonic_ms)
        if abs(now_us - first.wall_us - (monotonic_ms - first_ms) * 1_000) > JUMP_US:
            first = Observed(now_us)
            first_ms = monotonic_ms
        self._first = first, first_ms
        steady_ms = first.steady_ms + monotonic_ms - first_ms
        gaps_us = {due_ms: gap_us for due_ms, gap_us in first.gaps_us.items() if due_ms > steady_ms}
        self.observed = Observed(now_us, steady_ms, gaps_us)
        wait_ms = max(0, STEADY_MS - steady_ms)
        return ClockState(
            reading, None if wait_ms else now_us - sum(gaps_us.values()), wait_ms, first.wall_us
        )


def _resumed(before: Observed | None, now_us: int) -> Observed:
    """Return the first observation of the clock after a restart.

    `before` records how long the node has run with a synchronised clock. That duration is kept, unless the clock jumped
    while the node was down.
    """
    if before is None or not -JUMP_US <= now_us - before.wall_us <= GAP_US:
        return Observed(now_us)
    # `due_ms` is when this downtime begins to count towards the age of events. Round it up to a whole hour, so that
    # frequent restarts share one entry in `gaps_us`.
    due_ms = -(-(before.steady_ms + STEADY_MS) // HOUR_MS) * HOUR_MS
    gap_us = before.gaps_us.get(due_ms, 0) + max(0, now_us - before.wall_us)
    return Observed(now_us, before.steady_ms, before.gaps_us | {due_ms: gap_us})
