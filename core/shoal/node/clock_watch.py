"""Tracks how long the board's clock has been synchronised, by the rules in shoal.model.time.steady_time."""

from __future__ import annotations

from typing import Final

from shoal.base.clock import Clock
from shoal.base.jobs import Job
from shoal.model.time.steady_time import HOUR_MS, ClockState, Observed, SteadyTime
from shoal.node.state_file import StateFile, Workplace
from shoal.system.node_files import CLOCK_FILE

FIRST_SAVE_MS: Final = 60_000
"""The first interval between saves of the clock state. The interval then doubles, up to an hour.

It starts short so that even a short-lived process saves its state.
"""


class ClockWatch(Job):
    """Tracks the state of one node's clock, and saves it."""

    def __init__(self, clock: Clock, workplace: Workplace) -> None:
        self._clock = clock
        self._file = StateFile(workplace, CLOCK_FILE, Observed)
        self._steady = SteadyTime()
        self._saved: Observed | None = None
        self._interval_ms = FIRST_SAVE_MS
        self._save_at_ms = clock.monotonic_ms() + FIRST_SAVE_MS
        self._closed = False

    async def start(self) -> None:
        """Load the state that the previous process saved."""
        self._saved = await self._file.load(if_lost="removal by age waits for 24 hours")
        self._steady = SteadyTime(self._saved)
        self.state()

    def state(self) -> ClockState:
        """Read the clock and return its state. Call this regularly: it also saves the state to disk periodically."""
        now_ms = self._clock.monotonic_ms()
        state = self._steady.observe(self._clock.wall(), now_ms)
        if now_ms >= self._save_at_ms and not self._closed:
            self._interval_ms = min(2 * self._interval_ms, HOUR_MS)
            self._save_at_ms = now_ms + self._interval_ms
            self._save()
        return state

    async def close(self) -> None:
        """Save the final state. The `helper` thread must still be running."""
        self._closed = True
        self.state()
        self._save()

    def _save(self) -> None:
        observed = self._steady.observed
        # Do not save the clock observation until the clock has been synchronised, without jumps, for `FIRST_SAVE_MS`.
        # This avoids disk writes.
        if observed is not None and observed.steady_ms < FIRST_SAVE_MS:
            observed = None
        if observed != self._saved:
            self._saved = observed
            self._file.save(observed)
