"""Intervals of the calendar, also where and when clocks are changed."""

import re
from datetime import datetime, timedelta
from itertools import pairwise
from zoneinfo import ZoneInfo

import pytest

from shoal.errors import InvalidRequest
from shoal.model.series.calendar import parse_every
from shoal.model.time.timestamps import EARLIEST_US, LATEST_US, Span, parse_timestamp

MINUTE_US = 60 * 10**6


@pytest.mark.parametrize(
    ("every", "zone", "start", "hours"),
    [
        ("1d", "Europe/Berlin", "2026-03-29T00:00+01:00", [23, 24]),
        ("1d", "Europe/Berlin", "2026-10-25T00:00+02:00", [25, 24]),
        ("24h", "Europe/Paris", "2025-10-26T00:00+02:00", [25, 24]),
        ("1h", "America/Chicago", "2022-11-06T00:00-05:00", [1, 1, 1, 1]),
        ("1h", "Australia/Sydney", "2024-04-07T01:00+11:00", [1, 1, 1, 1]),
        ("2h", "America/New_York", "2017-03-12T00:00-05:00", [2, 1, 2]),
        ("2h", "Europe/Berlin", "2026-10-25T00:00+02:00", [2, 3, 2]),
        ("1d", "America/Sao_Paulo", "2018-11-03T00:00-03:00", [24, 23, 24]),  # no midnight
        ("1d", "America/Havana", "2025-11-01T00:00-04:00", [24, 25, 24]),  # two midnights
        ("1d", "America/St_Johns", "2006-10-28T00:00-02:30", [24, 25, 24]),  # back from 00:01 to 23:01
        ("1d", "Pacific/Apia", "2011-12-29T00:00-10:00", [24, 24]),  # a day is skipped
        ("1d", "Australia/Lord_Howe", "2026-04-05T00:00+11:00", [24.5, 24]),
        ("1h", "Australia/Lord_Howe", "2026-04-05T01:00+11:00", [1, 0.5, 1]),
        ("1h", "Australia/Lord_Howe", "2026-10-04T01:00+10:30", [1, 0.5, 1]),
        ("1h", "Asia/Kathmandu", "2026-01-01T00:00+05:45", [1, 1]),
        ("1w", "Europe/Berlin", "2026-03-23T00:00+01:00", [167, 168]),
        ("1mo", "Europe/Berlin", "2024-02-01T00:00+01:00", [29 * 24, 31 * 24 - 1, 30 * 24]),
        ("3mo", "UTC", "1969-10-01T00:00Z", [92 * 24, 90 * 24]),
    ],
)
def test_intervals_follow_the_wall_clock(every, zone, start, hours):
    calendar, start_us = (
        parse_every(every, ZoneInfo(zone)),
        parse_timestamp(datetime.fromisoformat(start), ""),
    )
    for length in hours:
        end_us = start_us + int(length * 60) * MINUTE_US
        for time_us in (start_us, start_us + 20 * MINUTE_US, (start_us + end_us) // 2, end_us - 1):
            assert calendar.around(time_us) == (start_us, end_us - 1)
        start_us = end_us


@pytest.mark.parametrize("every", ["7m", "5h", "1d", "999999w", "1mo", "999999mo"])
@pytest.mark.parametrize("zone", ["Pacific/Kiritimati", "America/Adak"])
def test_the_first_and_the_last_time_have_intervals(every, zone):
    for time_us in (EARLIEST_US, LATEST_US):
        for offset in (None, "27d23h", "-27d23h"):
            assert parse_every(every, ZoneInfo(zone), offset).around(time_us).has(time_us)


@pytest.mark.parametrize(("every", "minutes"), [("1m", 1), ("1d", 1_440)])
def test_fifty_thousand_intervals_are_the_limit(every, minutes):
    end_us = 50_000 * minutes * MINUTE_US
    parse_every(every).check(Span(0, end_us - 1))
    with pytest.raises(InvalidRequest, match="50,001 intervals"):
        parse_every(every).check(Span(0, end_us))


def starts_on_the_clock(zone, day, wanted):
    """Watch a zone's clock for 40 days. Return the minutes in which it first reaches or passes a `wanted` time."""
    moment = datetime.fromisoformat(f"{day}T00:00Z") - timedelta(days=20)
    reached = moment.astimezone(zone).replace(tzinfo=None)
    step = timedelta(minutes=15)
    starts = []
    for _ in range(40 * 96):
        moment += step
        while reached < moment.astimezone(zone).replace(tzinfo=None):
            reached += step
            if re.search(wanted, f"{reached:%a %d %H:%M}") and moment not in starts:
                starts.append(moment)
    return [int(each.timestamp()) * 10**6 for each in starts]


@pytest.mark.parametrize(
    ("every", "offset", "wanted"),
    [
        *(("8h", each, "(06|14|22):00") for each in ("6h", "14h", "-2h", "+360m", "1d6h")),
        *(("8h", each, "(00|08|16):00") for each in ("0", "0h", "8h")),
        ("8h", "5h45m", "(05|13|21):45"),
        ("12h", "2h30m", "(02|14):30"),  # It is skipped and repeated in Berlin.
        ("1d", "1h45m", "01:45"),
        ("1d", "6h", "06:00"),
        ("1d", "-30m", "23:30"),
        ("1w", "6h", "Mon .. 06:00"),
        ("1w", "-2h", "Sun .. 22:00"),
        ("1mo", "14d6h", " 15 06:00"),
    ],
)
@pytest.mark.parametrize(
    ("zone", "day"),
    [
        ("Europe/Berlin", "2026-03-29"),
        ("Europe/Berlin", "2026-10-25"),
        ("America/Los_Angeles", "2024-11-03"),
        ("Asia/Amman", "2021-03-26"),
        ("Australia/Lord_Howe", "2026-04-05"),
        ("Asia/Kathmandu", "2026-01-01"),
    ],
)
@pytest.mark.sampled
def test_an_offset_moves_the_starts_on_the_wall_clock(every, offset, wanted, zone, day):
    calendar = parse_every(every, ZoneInfo(zone), offset)
    starts_us = starts_on_the_clock(ZoneInfo(zone), day, wanted)
    assert calendar.around(starts_us[0]).since_us == starts_us[0]
    for start_us, end_us in pairwise(starts_us):
        for time_us in (start_us, *range(end_us - 1, start_us, -115 * MINUTE_US)):
            assert calendar.around(time_us) == (start_us, end_us - 1)


@pytest.mark.parametrize(
    ("every", "offset", "zone", "start", "end"),
    [
        ("1mo", "-2h", "Europe/Berlin", "2024-02-29T22:00+01:00", "2024-03-31T22:00+02:00"),
        ("1h", "45m", "Asia/Kolkata", "2026-01-01T00:45+05:30", "2026-01-01T01:45+05:30"),
        ("1h", "30m", "Europe/Berlin", "2026-03-29T01:30+01:00", "2026-03-29T03:00+02:00"),
        ("1h", "30m", "Europe/Berlin", "2026-10-25T02:30+01:00", "2026-10-25T03:30+01:00"),
    ],
)
def test_months_and_hours_have_offsets_too(every, offset, zone, start, end):
    start_us, end_us = (parse_timestamp(each, "") for each in (start, end))
    for time_us in (start_us, end_us - 1):
        assert parse_every(every, ZoneInfo(zone), offset).around(time_us) == (start_us, end_us - 1)
