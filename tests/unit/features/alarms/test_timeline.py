"""Tests that an alarm's `Timeline` gives the same result whatever order the readings arrive in."""

from __future__ import annotations

from itertools import takewhile

from hypothesis import given
from hypothesis import strategies as st

from shoal.features.alarms.timeline import KEPT_TIMES, Reading, Timeline


@given(st.lists(st.tuples(st.integers(0, 99), st.booleans()), min_size=1, unique_by=lambda each: each[0]))
def test_the_wait_begins_after_the_last_break_in_any_order_of_arrival(arrivals):
    timeline = Timeline()
    for position, (time_us, holds) in enumerate(arrivals):
        timeline.add(Reading(time_us, position, holds))
    run = [time_us for time_us, _ in takewhile(lambda each: each[1], sorted(arrivals, reverse=True))]
    assert timeline.latest.time_us == max(arrivals)[0]
    assert timeline.since_us in (run or [None])
    if len(arrivals) <= KEPT_TIMES:
        assert timeline.since_us == min(run, default=None)
