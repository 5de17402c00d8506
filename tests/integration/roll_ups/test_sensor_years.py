"""Tests the simulation behind `make years`, on a small board."""

from __future__ import annotations

from pathlib import Path

import pytest

from tools.sensor_years import Part, Plan, live, report


@pytest.mark.slow
def test_a_policy_keeps_two_days_of_readings_and_rolls_up_the_rest_of_ten_years(tmp_path: Path) -> None:
    progress: list[tuple[int, int]] = []
    plan = Plan(sensors=3, kept_days=2, interval_s=1_800, every_days=365)
    readings, hours, *_ = live(plan, tmp_path / "data", lambda *each: progress.append(each))
    assert progress[-1] == (3_650, 12 * 48 * 3)
    assert readings.items == pytest.approx(2 * 48 * 3, abs=3)
    assert hours.items == pytest.approx(10 * 24 * 3, abs=3)
    assert (readings.full_items, hours.full_items) == (2 * 8_640 * 3, 3_648 * 24 * 3)


@pytest.mark.parametrize(("each_bytes", "verdict"), [(5_000, "met"), (5_900, "missed")])
def test_the_goal_is_judged_at_the_full_rate_and_with_full_summaries(each_bytes: int, verdict: str) -> None:
    lines, is_met = report([Part("readings", 10 * each_bytes, 10, 1_000_000)])
    assert (lines[-1], is_met) == (f"The goal of less than 6 GB is {verdict}.", verdict == "met")
