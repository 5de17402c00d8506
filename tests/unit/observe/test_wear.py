"""Tests that disk wear is estimated from the bytes that a node writes once it has finished starting."""

from __future__ import annotations

from shoal.observe.wear import Wear, WearMeter


def test_a_day_is_extrapolated_after_a_minute_and_without_the_writes_of_the_start() -> None:
    now_s, written = 500, 7
    meter = WearMeter(lambda: written, lambda: now_s)
    now_s, written = 600, 48_000_007
    assert meter.read(0) == Wear(100, 48_000_000, 0, None, None)
    meter.end_warm_up()
    now_s, written = 659, 48_060_007
    assert meter.read(1_000).bytes_per_day is None
    now_s = 660
    assert meter.read(1_000) == Wear(160, 48_060_000, 1_000, 48_060, 86_400_000)


def test_nothing_is_estimated_where_the_kernel_does_not_count() -> None:
    now_s = 0
    meter = WearMeter(lambda: None, lambda: now_s)
    meter.end_warm_up()
    now_s = 100
    assert meter.read(5) == Wear(100, None, 5, None, None)
