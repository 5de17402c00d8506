"""Tests that polls end on the same whole seconds."""

from __future__ import annotations

import pytest

from shoal.base.polling import pause_in_step


@pytest.mark.parametrize("now_s", [6.6, 6.999, 7.0, 7.001, 7.4])
def test_polls_that_begin_at_different_times_wake_together(now_s: float) -> None:
    assert now_s + pause_in_step(now_s, 1) == pytest.approx(8)
    assert now_s + pause_in_step(now_s, 10) == pytest.approx(17)
    assert pause_in_step(now_s, 0.02) == 0.02
