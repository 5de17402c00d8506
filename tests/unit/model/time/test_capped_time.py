"""Tests that an event cannot count as later than its arrival at the node, if the node's clock is trusted."""

from __future__ import annotations

import pytest

from shoal.model.time.event_time import capped_us


@pytest.mark.parametrize(
    ("time_us", "now_us", "trusted_since_us", "expected_us"),
    [
        pytest.param(5, 100, 0, 5, id="an earlier time stays"),
        pytest.param(999, 100, 50, 10, id="a time in the future cannot be right"),
        pytest.param(20, 100, 0, 10, id="the clock was trusted at the arrival"),
        pytest.param(20, 100, 50, 20, id="the clock may have been behind at the arrival"),
        pytest.param(999, None, 0, 999, id="the clock is not trusted"),
    ],
)
def test_the_time_of_an_event_that_arrived_at_10(
    time_us: int, now_us: int | None, trusted_since_us: int, expected_us: int
) -> None:
    assert capped_us(time_us, 10, now_us, trusted_since_us) == expected_us
