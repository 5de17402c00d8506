"""Tests for the system clock, and for the timestamps that events get when that clock is not trusted."""

from __future__ import annotations

import ctypes
import time
from types import SimpleNamespace
from typing import Any

import pytest

from shoal.base.clock import BUILD_EPOCH_US, SystemClock, WallReading, has_hardware_clock, kernel_synchronised
from shoal.model.time.event_time import JUMP_US, LIFETIME_US, SLACK_US, EventTime
from shoal.testing.clock import START_US, FakeClock

HOUR_US = 3_600_000_000
LAST_US = BUILD_EPOCH_US + 100 * HOUR_US


class TestSystemClock:
    """Tests that use the real clock of this machine."""

    def test_monotonic_time_passes_and_never_goes_back(self) -> None:
        clock = SystemClock()
        readings = [clock.monotonic_ms() for _ in range(1000)]
        assert readings == sorted(readings)

    def test_wall_is_the_machines_time_in_microseconds(self) -> None:
        before = time.time_ns() // 1000
        reading = SystemClock().wall()
        assert before <= reading.epoch_us <= time.time_ns() // 1000

    def test_quality_follows_the_kernel_and_the_hardware_clock(self) -> None:
        reading = SystemClock().wall()
        expected = "ntp" if kernel_synchronised() else "rtc" if has_hardware_clock() else "unknown"
        assert reading.quality == ("unknown" if reading.epoch_us < BUILD_EPOCH_US else expected)

    @pytest.mark.parametrize(
        ("state", "status", "error_us", "expected"),
        [
            (0, 0x2001, 1_500, True),
            (5, 0x2040, 1_500, True),  # chrony without `rtcsync` leaves the flag STA_UNSYNC set
            (5, 0x2040, 16_000_000, False),
            (-1, 0, 0, False),
        ],
    )
    def test_the_maximum_error_decides_whether_the_kernel_clock_is_synchronised(
        self, monkeypatch: pytest.MonkeyPatch, state: int, status: int, error_us: int, *, expected: bool
    ) -> None:
        def adjtimex(reference: Any) -> int:
            reference._obj.status, reference._obj.maxerror = status, error_us
            return state

        monkeypatch.setattr(ctypes, "CDLL", lambda _: SimpleNamespace(adjtimex=adjtimex))
        assert kernel_synchronised() is expected

    def test_a_reading_before_the_build_is_never_trusted(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(time, "time_ns", lambda: 0)
        assert SystemClock().wall() == WallReading(0, "unknown")

    def test_the_build_date_is_not_in_the_future(self) -> None:
        assert time.time_ns() // 1000 > BUILD_EPOCH_US


class TestFakeClock:
    """The clock of the tests."""

    def test_advance_moves_both_clocks(self) -> None:
        clock = FakeClock()
        clock.advance(1500)
        assert (clock.monotonic_ms(), clock.wall().epoch_us) == (1500, START_US + 1_500_000)

    def test_advance_in_fractions_of_a_millisecond_adds_up(self) -> None:
        clock = FakeClock()
        for _ in range(10):
            clock.advance(0.1)
        assert (clock.monotonic_ms(), clock.wall().epoch_us) == (1, START_US + 1000)

    def test_set_wall_leaves_monotonic_time_alone(self) -> None:
        clock = FakeClock(monotonic_ms=7)
        clock.set_wall(5, "unknown")
        assert (clock.monotonic_ms(), clock.wall()) == (7, WallReading(5, "unknown"))

    def test_advance_refuses_to_go_back(self) -> None:
        with pytest.raises(ValueError, match="set_wall"):
            FakeClock().advance(-1)


def stamp(time_: EventTime, clock: FakeClock, last_us: int) -> int:
    return time_.stamp(clock.wall(), clock.monotonic_ms(), last_us).time_us


class TestTrusted:
    """Cases in which the wall clock is trusted, so that its reading becomes the event's timestamp."""

    @pytest.mark.parametrize("quality", ["ntp", "rtc"])
    @pytest.mark.parametrize("last_us", [0, LAST_US])
    def test_a_sane_clock_gives_the_real_time(self, quality: str, last_us: int) -> None:
        clock = FakeClock(quality=quality)  # type: ignore[arg-type]
        event_time = EventTime()
        assert stamp(event_time, clock, last_us) == START_US
        assert event_time.trusted

    def test_ntp_behind_the_last_event_is_still_the_time(self) -> None:
        assert stamp(EventTime(), FakeClock(LAST_US - HOUR_US), LAST_US) == LAST_US - HOUR_US

    def test_years_without_power_are_not_a_jump(self) -> None:
        years_us = 5 * 365 * 24 * HOUR_US
        assert stamp(EventTime(), FakeClock(LAST_US + years_us), LAST_US) == LAST_US + years_us

    def test_first_ntp_after_an_unknown_clock_is_not_a_jump(self) -> None:
        clock, event_time = FakeClock(0, "unknown"), EventTime()
        assert stamp(event_time, clock, LAST_US) == LAST_US
        assert not event_time.trusted
        clock.set_wall(LAST_US + 500 * HOUR_US, "ntp")
        assert stamp(event_time, clock, LAST_US) == LAST_US + 500 * HOUR_US

    @pytest.mark.parametrize("apart_us", [21 * 24 * HOUR_US, -21 * 24 * HOUR_US])
    def test_synchronised_time_replaces_what_a_hardware_clock_claimed(self, apart_us: int) -> None:
        clock, event_time = FakeClock(quality="rtc"), EventTime()
        stamp(event_time, clock, 0)
        clock.set_wall(START_US + apart_us, "ntp")
        assert stamp(event_time, clock, START_US) == START_US + apart_us
        clock.quality = "rtc"  # synchronisation is lost again
        clock.advance(1000)
        assert stamp(event_time, clock, START_US + apart_us) == START_US + apart_us + 1_000_000

    def test_a_synchronised_clock_that_was_ahead_may_step_back_and_forward_again(self) -> None:
        clock, event_time = FakeClock(), EventTime()
        for ahead_us in (0, -400 * 24 * HOUR_US, 0):
            clock.set_wall(START_US + 500 * 24 * HOUR_US + ahead_us)
            assert stamp(event_time, clock, START_US) == clock.wall().epoch_us

    def test_small_steps_within_a_day_are_followed(self) -> None:
        clock, event_time = FakeClock(), EventTime()
        stamp(event_time, clock, 0)
        clock.set_wall(START_US + JUMP_US)
        assert stamp(event_time, clock, START_US) == START_US + JUMP_US


class TestNotTrusted:
    """Tests that event timestamps do not follow a wall clock that is probably wrong."""

    @pytest.mark.parametrize(
        ("reading_us", "quality"),
        [
            (0, "unknown"),
            (LAST_US - HOUR_US, "unknown"),
            (LAST_US - 1, "rtc"),
            (0, "ntp"),
            (BUILD_EPOCH_US - HOUR_US, "ntp"),
        ],
    )
    def test_a_clock_that_is_behind_counts_from_the_last_event(self, reading_us: int, quality: str) -> None:
        clock, event_time = FakeClock(reading_us, quality), EventTime()  # type: ignore[arg-type]
        assert stamp(event_time, clock, LAST_US) in {LAST_US, LAST_US - 1}
        clock.advance(60_000)
        assert abs(stamp(event_time, clock, LAST_US) - (LAST_US + 60_000_000)) <= 1

    @pytest.mark.parametrize(
        ("reading_us", "quality"),
        [
            (LAST_US + HOUR_US, "unknown"),
            (BUILD_EPOCH_US + LIFETIME_US + 1, "ntp"),
            (4_300_000_000_000_000, "rtc"),
        ],
    )
    def test_a_clock_that_is_ahead_gains_a_second_once(self, reading_us: int, quality: str) -> None:
        clock, event_time, last_us = FakeClock(reading_us, quality), EventTime(), LAST_US  # type: ignore[arg-type]
        for _ in range(100):
            last_us = max(last_us + 1, stamp(event_time, clock, last_us))
            clock.advance(10)
        assert last_us <= LAST_US + SLACK_US + 100 * 10_000 + 100

    @pytest.mark.parametrize("jump_us", [JUMP_US + 1, -JUMP_US - 1, 20_000 * HOUR_US])
    def test_a_jump_of_a_hardware_clock_within_one_boot_is_refused(self, jump_us: int) -> None:
        clock, event_time = FakeClock(quality="rtc"), EventTime()
        stamp(event_time, clock, 0)
        clock.advance(5000)
        clock.set_wall(START_US + 5_000_000 + jump_us)
        assert abs(stamp(event_time, clock, START_US) - (START_US + 5_000_000)) <= SLACK_US
        assert not event_time.trusted

    def test_the_order_does_not_follow_a_jump_ahead_of_synchronised_time(self) -> None:
        """The timestamp that orders events ignores a sudden forward jump of the wall clock.

        That timestamp can never decrease, so it would stay wrong after the wall clock is corrected.
        """
        clock, event_time = FakeClock(), EventTime()
        stamp(event_time, clock, 0)
        clock.advance(5000)
        ahead_us = START_US + 30 * 24 * HOUR_US
        clock.set_wall(ahead_us)
        times = event_time.stamp(clock.wall(), clock.monotonic_ms(), START_US)
        assert times == (ahead_us, START_US + 5_000_000)

    def test_many_small_jumps_count_together(self) -> None:
        clock, event_time, last_us = FakeClock(quality="rtc"), EventTime(), START_US
        for _ in range(10):
            last_us = stamp(event_time, clock, last_us)
            clock.set_wall(clock.wall().epoch_us + 20 * HOUR_US)
        assert last_us <= START_US + JUMP_US + SLACK_US

    def test_an_operator_may_allow_a_jump(self) -> None:
        clock, event_time = FakeClock(), EventTime()
        stamp(event_time, clock, 0)
        clock.set_wall(BUILD_EPOCH_US + LIFETIME_US + HOUR_US)
        event_time.allow(clock.wall(), clock.monotonic_ms())
        assert stamp(event_time, clock, START_US) == BUILD_EPOCH_US + LIFETIME_US + HOUR_US

    def test_losing_synchronisation_changes_nothing_for_a_steady_clock(self) -> None:
        clock, event_time = FakeClock(), EventTime()
        stamp(event_time, clock, 0)
        clock.quality = "unknown"
        clock.advance(10 * 3_600_000)
        # The second value simulates an event from a former leader whose clock was far ahead.
        for last_us in (START_US, START_US + 400 * 24 * HOUR_US):
            assert stamp(event_time, clock, last_us) == START_US + 10 * HOUR_US


class TestEmptyStore:
    """Timestamps in an empty store, where the clock cannot be compared with the time of a previous event."""

    @pytest.mark.parametrize(
        ("reading_us", "expected_us"),
        [
            (START_US, START_US),
            (0, BUILD_EPOCH_US),
            (BUILD_EPOCH_US - 1, BUILD_EPOCH_US),
            (BUILD_EPOCH_US + LIFETIME_US + 1, BUILD_EPOCH_US),
        ],
    )
    def test_an_unknown_clock_is_used_if_it_is_plausible(self, reading_us: int, expected_us: int) -> None:
        assert stamp(EventTime(), FakeClock(reading_us, "unknown"), 0) == expected_us

    def test_time_then_passes_as_monotonic_time_does(self) -> None:
        clock, event_time = FakeClock(0, "unknown"), EventTime()
        first = stamp(event_time, clock, 0)
        clock.advance(3_600_000)
        assert stamp(event_time, clock, first) == first + HOUR_US


def test_the_released_name_is_the_same_module() -> None:
    import shoal.base.clock
    import shoal.clock

    assert shoal.clock is shoal.base.clock


@pytest.mark.parametrize(
    ("shown", "counts"),
    [(None, False), ("", False), (40, False), (946_684_900, False), (BUILD_EPOCH_US // 10**6, True)],
)
def test_the_hardware_clock_of_a_board_counts_only_if_it_has_kept_the_time(
    tmp_path, monkeypatch, shown, counts
):
    monkeypatch.setattr("shoal.base.clock.is_personal_computer", lambda: False)
    monkeypatch.setattr("shoal.base.clock._RTC_SECONDS", tmp_path / "since_epoch")
    if shown is not None:
        (tmp_path / "since_epoch").write_text(f"{shown}\n")
    assert has_hardware_clock() == counts
