"""Time arguments as users type them, including on the days when daylight saving time starts or ends."""

from __future__ import annotations

import os
import time
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal_host.arguments.times import read_time
from tests.support.fixtures.cli import Shell

BERLIN = ZoneInfo("Europe/Berlin")
NOW = datetime(2026, 12, 13, 0, 30, tzinfo=BERLIN)  # in UTC it is still the 12th


def shown(text: str, edge: str = "since", now: datetime = NOW) -> str:
    """The parsed time, formatted in the user's zone."""
    found = datetime.fromtimestamp(read_time(text, edge, now, BERLIN) / 1_000_000, BERLIN)
    return found.isoformat(" ", "seconds")


@pytest.mark.parametrize(
    ("text", "since", "until"),
    [
        ("now", "2026-12-13 00:30:00+01:00", "2026-12-13 00:30:00+01:00"),
        ("today", "2026-12-13 00:00:00+01:00", "2026-12-13 23:59:59+01:00"),
        ("Yesterday", "2026-12-12 00:00:00+01:00", "2026-12-12 23:59:59+01:00"),
        ("yesterday 18:00", "2026-12-12 18:00:00+01:00", "2026-12-12 18:00:00+01:00"),
        ("00:15", "2026-12-13 00:15:00+01:00", "2026-12-13 00:15:00+01:00"),
        ("2h", "2026-12-12 22:30:00+01:00", "2026-12-12 22:30:00+01:00"),
        ("90m ago", "2026-12-12 23:00:00+01:00", "2026-12-12 23:00:00+01:00"),
        ("3 days ago", "2026-12-10 00:30:00+01:00", "2026-12-10 00:30:00+01:00"),
        ("2026-07-01", "2026-07-01 00:00:00+02:00", "2026-07-01 23:59:59+02:00"),
        ("2026-12-12 18:00", "2026-12-12 18:00:00+01:00", "2026-12-12 18:00:00+01:00"),
        ("2026-12-12T18:00:30", "2026-12-12 18:00:30+01:00", "2026-12-12 18:00:30+01:00"),
        ("2026-12-12T17:00:00Z", "2026-12-12 18:00:00+01:00", "2026-12-12 18:00:00+01:00"),
        ("2026-12-12 17:00-05:00", "2026-12-12 23:00:00+01:00", "2026-12-12 23:00:00+01:00"),
        ("1797094800000000", "2026-12-12 18:00:00+01:00", "2026-12-12 18:00:00+01:00"),
        # Because of daylight saving, 02:30 occurs twice on 25 October and not at all on 29 March. Of the two candidate
        # times, `since` takes the earlier and `until` the later.
        ("2026-10-25 02:30", "2026-10-25 02:30:00+02:00", "2026-10-25 02:30:00+01:00"),
        ("2026-03-29 02:30", "2026-03-29 01:30:00+01:00", "2026-03-29 03:30:00+02:00"),
        ("2026-10-25", "2026-10-25 00:00:00+02:00", "2026-10-25 23:59:59+01:00"),
    ],
)
def test_times_are_parsed_in_the_zone_of_the_user(text: str, since: str, until: str) -> None:
    assert (shown(text), shown(text, "until")) == (since, until)


def test_a_day_ago_is_24_hours_whatever_clocks_did_meanwhile() -> None:
    assert shown("1d", now=datetime(2026, 10, 25, 12, 0, tzinfo=BERLIN)) == "2026-10-24 13:00:00+02:00"


@pytest.mark.parametrize("zone", ["+0000", " +0000", " UTC", "Z"])
def test_a_zone_may_be_written_as_programs_print_it(zone: str) -> None:
    assert shown(f"2026-12-12 17:00:00{zone}") == "2026-12-12 18:00:00+01:00"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("1797094800", "looks like seconds"),
        ("1797094800000", "looks like milliseconds"),
        ("1797094800000000000", "looks like nanoseconds"),
        ("2026-10-25 02:30", "came twice or never"),
        ("2026-03-29 02:30", "came twice or never"),
    ],
)
def test_an_unclear_time_of_an_event_is_refused(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        read_time(text, "at", NOW, BERLIN)


def test_bounds_in_another_unit_are_refused_unless_the_store_has_events_of_1970() -> None:
    shoal = Shell()
    shoal("append", "s", "t", "1")
    assert "looks like seconds" in shoal("read", "s", "--since", "1797094800", code=2).stderr
    assert "looks like milliseconds" in shoal("query", "--until", "1797094800000", code=2).stderr
    assert len(shoal.json("read", "s", "--since", "0")["events"]) == 1
    shoal("append", "s", "t", "2", "--occurred-at", "1970-01-02T00:00:00Z")
    assert [event["data"] for event in shoal.json("read", "s", "--until", "1797094800000")["events"]] == [2]


INVALID_TIMES = [
    "",
    " ",
    "tomorrow",
    "2h later",
    "2026-13-01",
    "2026-02-30",
    "25:00",
    "12.12.2026",
    "5",
    "1y6m",
]
INVALID_TIMES += ["9" * 30, "2026-12-12T", "999999999w", "2026-12-12T17:00:00X"]


@pytest.mark.parametrize("text", INVALID_TIMES)
def test_an_invalid_time_is_refused_with_examples(text: str) -> None:
    with pytest.raises(ValueError, match=r"is not a time: write yesterday, .* 2026-12-12T18:00:00\+01:00"):
        read_time(text, "since", NOW, BERLIN)


@given(text=st.text(alphabet="0123456789-:+ tTzZhmdago.", max_size=30))
def test_anything_else_is_a_time_or_a_value_error(text: str) -> None:
    try:
        read_time(text, "until", NOW, BERLIN)
    except ValueError as error:
        assert "is not a time" in str(error) or "microseconds since 1970" in str(error)


def test_the_default_zone_is_the_local_one_with_the_offset_of_that_day(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    before = os.environ.get("TZ")
    monkeypatch.setenv("TZ", "Europe/Berlin")
    time.tzset()
    try:
        assert (
            read_time("2026-07-01", "since", NOW) == datetime(2026, 6, 30, 22, tzinfo=UTC).timestamp() * 1e6
        )
        assert (
            read_time("2026-12-01", "since", NOW) == datetime(2026, 11, 30, 23, tzinfo=UTC).timestamp() * 1e6
        )
    finally:
        monkeypatch.undo()
        time.tzset()
        assert os.environ.get("TZ") == before
