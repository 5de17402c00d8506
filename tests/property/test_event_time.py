"""Event timestamps stay within plausible bounds, whatever the clock does."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.base.clock import BUILD_EPOCH_US, Quality, WallReading
from shoal.model.time.event_time import (
    JUMP_US,
    LIFETIME_US,
    SLACK_US,
    ClockHistory,
    EventTime,
    evaluate_reading,
)

readings = st.builds(
    WallReading,
    st.integers(0, 2 * (BUILD_EPOCH_US + LIFETIME_US))
    | st.integers(BUILD_EPOCH_US, BUILD_EPOCH_US + LIFETIME_US),
    st.sampled_from(["ntp", "rtc", "unknown"]),
)
steps = st.lists(st.tuples(readings, st.integers(0, 10_000_000)), min_size=1, max_size=30)


@given(steps, st.integers(0, BUILD_EPOCH_US + LIFETIME_US))
def test_timestamps_stay_within_twenty_years_of_the_build(
    history: list[tuple[WallReading, int]], last_us: int
) -> None:
    """Whatever the clock reads, no timestamp exceeds the build date by more than 20 years plus the elapsed time."""
    event_time, now_ms = EventTime(), 0
    for reading, passed_ms in history:
        now_ms += passed_ms
        last_us = max(last_us + 1, *event_time.stamp(reading, now_ms, last_us))
    assert last_us <= BUILD_EPOCH_US + LIFETIME_US + now_ms * 1000 + SLACK_US + len(history)


@given(steps, st.integers(1, BUILD_EPOCH_US + LIFETIME_US))
def test_an_unknown_clock_gains_no_more_than_time_passed_and_a_second(
    history: list[tuple[WallReading, int]], last_us: int
) -> None:
    """With a clock of unknown quality, timestamps never run more than one second ahead of the elapsed time."""
    event_time, now_ms, begin_us, begin_ms = EventTime(), 0, last_us, None
    for reading, passed_ms in history:
        now_ms += passed_ms
        begin_ms = now_ms if begin_ms is None else begin_ms
        clock_us = event_time.stamp(reading._replace(quality="unknown"), now_ms, last_us).time_us
        passed_us = (now_ms - begin_ms) * 1000
        assert begin_us + passed_us <= clock_us + len(history)
        assert clock_us <= begin_us + passed_us + SLACK_US + len(history)
        last_us = max(last_us + 1, clock_us)


@pytest.mark.slow
@given(steps)
def test_within_one_boot_the_order_stays_near_the_first_synchronised_reading(
    history: list[tuple[WallReading, int]],
) -> None:
    """After the first trusted NTP reading, timestamps never gain more than a day on the elapsed time."""
    event_time, now_ms, last_us = EventTime(), 0, 0
    anchor_us = None
    for reading, passed_ms in history:
        now_ms += passed_ms
        last_us, clock_us = event_time.stamp(reading, now_ms, last_us)
        if anchor_us is not None:
            assert clock_us - now_ms * 1000 - anchor_us <= JUMP_US
        elif event_time.trusted and reading.quality == "ntp":
            anchor_us = clock_us - now_ms * 1000


@given(readings, st.integers(0, 10**9), st.integers(0, BUILD_EPOCH_US + LIFETIME_US))
def test_a_trusted_reading_is_used_unchanged(reading: WallReading, now_ms: int, last_us: int) -> None:
    """A trusted clock reading is never altered, and a reading of `unknown` quality is never trusted."""
    time_us, _, trusted = evaluate_reading(ClockHistory(), reading, now_ms, last_us)
    unknown: Quality = "unknown"
    assert not trusted or (time_us == reading.epoch_us and reading.quality != unknown)
