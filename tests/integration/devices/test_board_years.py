"""Tests that a node's files stay small and its totals stay correct over months of simulated readings.

`make years DAYS=730` runs a longer simulation of two years.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tools.board_years import Month, Plan, live

FIXED_BYTES = 100_000_000
"""The space that a store needs besides its events.

This covers journal segments, the space reserved for a full disk, and the ids of removed events.
"""


@pytest.mark.slow
def test_days_of_readings_and_their_summaries_add_up_to_what_was_measured(tmp_path: Path) -> None:
    months: list[Month] = []
    live(Plan(days=2, interval_s=300, month_days=1), tmp_path / "data", months.append)
    assert [(month.day, month.readings) for month in months] == [(1, 288), (2, 576)]


@pytest.mark.slow_sampled
@pytest.mark.timeout(600)
@pytest.mark.parametrize("days", [60, 40])
def test_files_stay_within_what_retention_leaves_and_no_total_changes(tmp_path: Path, days: int) -> None:
    months: list[Month] = []
    plan = Plan(days=days, interval_s=300, month_days=15, kept_bytes=5_000_000)
    live(plan, tmp_path / "data", months.append)
    assert months[-1].readings_kept < 10_000
    assert months[-1].minutes_kept < 5_000
    assert max(month.files_bytes for month in months) < 2 * plan.kept_bytes + FIXED_BYTES
