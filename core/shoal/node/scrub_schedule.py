"""Decides when the next background verification is due, on a board whose clock may be wrong, and that may be off.

Three measures stand in for each other: the time for which the node has run, a trusted clock, and the number of starts
at which the clock could not tell how long the board had been off.
"""

from __future__ import annotations

from typing import Final

import msgspec

from shoal.base.clock import WallReading

DAY_MS: Final = 86_400_000
PERIOD_DAYS: Final = 30
DRIFT_MS: Final = 60_000
"""How far the clock may fall behind the running time before it counts as having been set back."""


class Schedule(msgspec.Struct):
    """What has happened since the last verification finished, at `finished_us`. That is None before the first one."""

    finished_us: int | None = None
    dated: bool = False
    """Whether `finished_us` comes from a trusted clock."""
    running_ms: int = 0
    blind_starts: int = 0
    """The number of starts at which the clock could not tell how long the board had been off."""

    def observe(self, elapsed_ms: int, now: WallReading, *, started: bool) -> None:
        """Note that the node has run for another `elapsed_ms`. `started` marks the first call of a process."""
        if self.finished_us is None:
            return
        self.running_ms += elapsed_ms
        # The node has run for `running_ms` since the verification, so that cannot have finished later than this.
        latest_us = now.epoch_us - self.running_ms * 1000
        trusted = now.quality != "unknown"
        agrees = trusted and self.dated and self.finished_us <= latest_us + DRIFT_MS * 1000
        if trusted and not agrees:
            self.finished_us = latest_us
            self.dated = True
        if started and not agrees:
            self.blind_starts += 1

    def is_due(self, now: WallReading) -> bool:
        """Whether a verification should run."""
        if self.finished_us is None:
            return True
        by_clock_ms = (
            (now.epoch_us - self.finished_us) // 1000 if self.dated and now.quality != "unknown" else 0
        )
        # A start counts as a day, but a board that restarts again and again must also have run for a while.
        by_starts = self.blind_starts >= PERIOD_DAYS and self.running_ms >= DAY_MS // 2
        return by_starts or max(self.running_ms, by_clock_ms) >= PERIOD_DAYS * DAY_MS


def finished_at(now: WallReading) -> Schedule:
    """Return the schedule after a verification that finishes `now`."""
    return Schedule(now.epoch_us, dated=now.quality != "unknown")
