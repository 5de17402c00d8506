"""Tests that periods of NTP synchronisation are summed across restarts, and that a wrong clock stays untrusted."""

from __future__ import annotations

import pytest

from shoal.base.clock import WallReading
from shoal.model.time.steady_time import HOUR_MS, ClockState, Observed, SteadyTime, waiting_reason
from shoal.testing.clock import START_US

HOUR_US = HOUR_MS * 1_000


def boot(before: Observed | None, at_h: float, for_h: float) -> tuple[Observed | None, ClockState]:
    """Simulates a board that boots with its clock in 1970, is set to hour `at_h` by NTP, and runs for `for_h` hours."""
    steady, start_us = SteadyTime(before), START_US + round(at_h * HOUR_US)
    assert steady.observe(WallReading(0, "unknown"), 0).steady_us is None
    steady.observe(WallReading(start_us, "ntp"), 5)
    state = steady.observe(WallReading(start_us + round(for_h * HOUR_US), "ntp"), 5 + round(for_h * HOUR_MS))
    return steady.observed, state


def test_a_board_that_is_off_at_night_counts_the_nights_later() -> None:
    observed, lags_h = None, []
    for day in range(8):
        observed, state = boot(observed, 24 * day, 10)
        lags_h.append(
            None if state.steady_us is None else (state.reading.epoch_us - state.steady_us) // HOUR_US
        )
    assert lags_h == [None, None, *[2 * 14] * 6]


@pytest.mark.parametrize("jump_h", [-2, 31 * 24, 5 * 365 * 24])
def test_a_jump_at_a_restart_begins_the_24_hours_again(jump_h: int) -> None:
    observed, _ = boot(None, 0, 100)
    _, state = boot(observed, 100 + jump_h, 23)
    assert (state.steady_us, state.wait_ms) == (None, HOUR_MS)
    assert "in 1 hour of" in str(waiting_reason(state))


def test_a_clock_that_gains_weeks_at_each_restart_is_not_followed_within_a_day() -> None:
    observed, _ = boot(None, 0, 100)
    for restart in range(1, 24):
        observed, state = boot(observed, 100 + restart * 20 * 24, 1)
        assert state.steady_us == START_US + (100 + restart) * HOUR_US


def test_the_saved_state_stays_small_however_often_a_board_restarts() -> None:
    observed = None
    for restart in range(3_000):
        observed, state = boot(observed, restart / 30, 1 / 60)
    assert observed is not None
    assert len(observed.gaps_us) <= 25
    assert waiting_reason(state) is None
