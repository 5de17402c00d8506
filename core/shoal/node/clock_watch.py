"""Tracks how long the board's clock has been synchronised, by the rules in shoal.model.time.steady_time.

The result is saved in a file. That file applies only to this board, so it is neither replicated nor backed up.
"""

from __future__ import annotations

import logging
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from shoal.base.clock import Clock
from shoal.model.time.steady_time import HOUR_MS, ClockState, Observed, SteadyTime
from shoal.storage.disk.workers import Worker, run_job
from shoal.system.durable import write_durably

CLOCK_FILE: Final = "steady-clock.json"
FIRST_SAVE_MS: Final = 60_000
"""The first interval between saves of the clock state. The interval then doubles, up to an hour.

It starts short so that even a short-lived process saves its state.
"""

_log: Final = logging.getLogger("shoal.clock")


class ClockWatch:
    """Tracks the state of one node's clock, and saves it in a file. The `helper` thread does the file I/O."""

    def __init__(self, clock: Clock, data_dir: Path, helper: Worker) -> None:
        self._clock = clock
        self._path = data_dir / CLOCK_FILE
        self._helper = helper
        self._steady = SteadyTime()
        self._saved: Observed | None = None
        self._interval_ms = FIRST_SAVE_MS
        self._save_at_ms = clock.monotonic_ms() + FIRST_SAVE_MS
        self._closed = False

    async def load(self) -> None:
        """Load the state that the previous process saved."""
        self._saved = await run_job(self._helper, partial(_read, self._path))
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

    def close(self) -> None:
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
            self._helper.submit(partial(_write, self._path, observed))


def _read(path: Path) -> Observed | None:
    try:
        observed: Observed | None = msgspec.json.decode(path.read_bytes(), type=Observed | None)
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        _log.warning("%s cannot be read, so removal by age waits for 24 hours: %s", path, error)
        return None
    return observed


def _write(path: Path, observed: Observed | None) -> None:
    try:
        write_durably(path, msgspec.json.encode(observed) + b"\n")
    except OSError as error:
        _log.warning(
            "%s cannot be saved, so after a restart, retention by age may remove events late: %s", path, error
        )
