"""A date with one meaning needs no format, and a doubtful one is refused with a format for each meaning."""

from __future__ import annotations

import re
import shlex
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from random import Random

import pytest

from shoal_host.event_files.times import time_reader
from tests.support.fixtures.cli import Shell

PLAIN_DATES = [
    *("%Y-%m-%d", "%Y/%m/%d", "%Y/%-m/%-d", "%Y.%m.%d", "%Y. %m. %d.", "%Y_%m_%d", "%Y%m%d", "%Y-%b-%d"),
    *("%d.%m.%Y", "%-d.%-m.%Y", "%-d. %-m. %Y", "%d %b %Y", "%d-%b-%Y", "%d/%b/%Y", "%d%b%Y", "%-d. %B %Y"),
    *("%b %d %Y", "%B %-d, %Y", "%b. %-d, %Y", "%b-%d-%Y", "%a, %d %b %Y", "%A, %B %-d, %Y"),
]
CLOCKS = {
    "%H:%M": "minutes",
    "%-H:%M:%S": "seconds",
    "%H:%M:%S.%f": "microseconds",
    "%H:%M:%S,%f9": "microseconds",
    "%I:%M %p": "minutes",
    "%-I:%M:%S%p": "seconds",
    "%I:%M:%S.%f\u202f%p": "microseconds",
    "%I:%M:%S.%f %p": "microseconds",
}
ZONES = {
    "": "+00:00",
    "Z": "+00:00",
    " +0530": "+05:30",
    " -05:00": "-05:00",
    " CET": "+01:00",
    " GMT+2": "+02:00",
}
TIMED = ("--time-column", "time", "--time-zone", "UTC")


def read(text):
    # UTC would contradict the abbreviation.
    return time_reader(None, None if "CET" in text.upper() else UTC, "time")(text)


def written(when, form):
    """Like strftime, but `%-d` has no leading zero on any system."""
    return when.strftime(re.sub(r"%-(.)", lambda found: str(int(when.strftime(f"%{found[1]}"))), form))


def advised(message):
    return [shlex.split(each)[0] for each in re.findall(r"--time-format ('[^']*'|\S+) for", message)]


def send(text, *options, name, tmp_path, code=0):
    shoal = Shell()
    (tmp_path / name).write_text(text, "utf-8")
    output = shoal("append", "s", "t", "--file", str(tmp_path / name), *options, code=code).output
    return output if code else [each["clock_time"][:16] for each in shoal.json("read", "s")["events"]]


@pytest.mark.parametrize("date", PLAIN_DATES)
def test_a_plain_date_is_read_as_it_was_written(date):
    random = Random(date)
    for clock, precision in CLOCKS.items():
        for zone, offset in ZONES.items():
            when = datetime(1990, 1, 1, tzinfo=UTC) + timedelta(days=random.uniform(0, 20_000))
            gap = " " if zone == "Z" else random.choice([" ", ", ", "  ", " at "])
            text = written(when, f"{date}{gap}{clock}{' ' * (zone == 'Z' and '%p' in clock)}{zone}")
            text = random.choice([str, str.upper, str.lower])(text)
            assert (
                read(text).isoformat(timespec=precision) == when.isoformat(timespec=precision)[:-6] + offset
            ), text
    assert read(written(when, date)) == when.replace(hour=0, minute=0, second=0, microsecond=0)


@pytest.mark.parametrize(
    ("text", "utc"),
    [
        ("Sat Jan 10 14:30:00 2026", "01-10 14:30"),
        ("Sat Jan  3 14:30:00 CET 2026", "01-03 13:30"),
        ("10/Jan/2026:14:30:00 +0100", "01-10 13:30"),
        ("2026/01/10T14:30:00-05:00", "01-10 19:30"),
        ("14:30 10.01.2026", "01-10 14:30"),
        ("Sept 3rd, 2026 12:05 a.m.", "09-03 00:05"),
        ("3 May 2026 12:05 PM", "05-03 12:05"),
        ("31.01.2026 24:00", "02-01 00:00"),
    ],
)
def test_the_forms_of_other_programs_are_read(text, utc):
    assert f"{read(text).astimezone(UTC):%Y-%m-%d %H:%M}" == f"2026-{utc}"


@pytest.mark.parametrize(
    "text",
    [
        *(
            "30.02.2026 10:00",
            "10.01.2026 24:01",
            "10.01.2026 13:00 PM",
            "10.01.2026 10:60",
            "10.01.2026 10:00:60",
        ),
        *(
            "10.01.2026 10:00-11:00",
            "10.01.2026 10:00 - 11:00",
            "2026-01-10-05:00",
            "10.01.2026 14",
            "10.01.202",
        ),
        *("Jan 2026", "Jan 10 14:30:00", "10 Mai 2026", "10.2026", "2026110", "10012026"),
    ],
)
def test_what_is_no_whole_and_certain_time_is_refused_without_a_misleading_format(text):
    with pytest.raises(ValueError, match=r"is not a time|has PM") as raised:
        read(text)
    assert advised(str(raised.value)) == []


@pytest.mark.parametrize(
    ("text", "meanings"),
    [
        ("03/04/2026 14:30:00", ["2026-04-03T14:30", "2026-03-04T14:30"]),
        ("3-4-2026", ["2026-04-03T00:00", "2026-03-04T00:00"]),
        ("03/03/2026 14:30", ["2026-03-03T14:30"] * 2),
        ("04/13/26 14:30", ["2026-04-13T14:30"]),
        ("2026/13/04 14:30", ["2026-04-13T14:30"]),
        ("03/04/05, 2:30 p.m.", ["2005-04-03T14:30", "2005-03-04T14:30", "2003-04-05T14:30"]),
        ("10.01.26 14:30", ["2026-01-10T14:30", "2026-10-01T14:30", "2010-01-26T14:30"]),
        ("10-Jan-26 2:30:00 PM", ["2026-01-10T14:30", "2010-01-26T14:30"]),
        ("January 10, 26", ["2026-01-10T00:00"]),
        ("Fri 03/04/2026 14:30:00.1234567 -05", ["2026-04-03T19:30", "2026-03-04T19:30"]),
        ("14:30 CET 03/04/2026", ["2026-04-03T13:30", "2026-03-04T13:30"]),
    ],
)
@pytest.mark.sampled
def test_each_advised_format_gives_one_meaning_of_a_doubtful_date(tmp_path, text, meanings):
    shoal = Shell()
    (file := tmp_path / "log.csv").write_text(f'time,n\n"{text}",1\n', "utf-8")
    options = ("t", "--file", str(file), *(TIMED[:2] if "CET" in text else TIMED))
    found = []
    for number, form in enumerate(advised(shoal("append", "s", *options, code=2).stderr)):
        shoal("append", f"s{number}", *options, "--time-format", form)
        found += [each["clock_time"][:16] for each in shoal.json("read", f"s{number}")["events"]]
    assert found == meanings


@pytest.mark.parametrize(
    ("form", "first", "second", "message"),
    [
        (None, "01.12.2026", "01.13.2026", "import into a new stream"),
        ("%m.%d.%Y", "01.12.2026", "13.01.2026", "import into a new stream"),
        (None, "2026-01-10 23:00", "2026-01-1", "has no time of day"),
        (None, "20260110T2300", "20260111", "has no time of day"),
    ],
)
def test_a_row_is_not_read_in_another_way_than_those_above_it(form, first, second, message):
    read_time = time_reader(form, UTC, "time")
    read_time(first)
    with pytest.raises(ValueError, match=message):
        read_time(second)


def test_damaged_times_are_read_or_refused_but_never_crash():
    random = Random(1)
    for _ in range(1_500):
        text = [
            *written(
                datetime(2026, 1, 10, tzinfo=UTC), f"{random.choice(PLAIN_DATES)} {random.choice([*CLOCKS])}"
            )
        ]
        for _ in range(2):
            text[random.randrange(len(text))] = random.choice(["", *"019/.-:% '(\\\0\u0663", "Jan", "PM"])
        with suppress(ValueError):
            assert read("".join(text)).tzinfo is not None


@pytest.mark.parametrize(
    ("name", "text", "second"),
    [
        ("a.csv", 'time,n\n"January 10, 2026",on\n"January 11, 2026",off\n', "11T00:00"),
        ("a.csv", "Log\n\ntime;n\n;°C\n10-JAN-2026;1\n11-JAN-2026;2\nTotal;3\n", "11T00:00"),
        ("a.csv", "Date,Time,n\n10 January 2026,12:00 AM,1\n10 January 2026,2:30 PM,2\n", "10T14:30"),
        ("a.jsonl", '{"time": "10.01.2026"}\n{"time": "10.01.2026 14:30"}\n', "10T14:30"),
    ],
)
def test_files_with_plain_dates_are_stored(tmp_path, name, text, second):
    assert send(text, *TIMED, name=name, tmp_path=tmp_path) == ["2026-01-10T00:00", f"2026-01-{second}"]


@pytest.mark.parametrize(
    ("name", "text"),
    [("a.csv", "day,at,n\n2026-01-10,14:30,1\n"), ("a.jsonl", '{"day": "2026-01-10", "at": "14:30"}\n')],
)
def test_a_bare_date_does_not_lose_the_time_of_day_beside_it(tmp_path, name, text):
    options = ("--time-zone", "UTC", "--time-column", "day")
    file = {"name": name, "tmp_path": tmp_path}
    assert "'at' seems to hold the time of day" in send(text, *options, code=2, **file)
    assert send(text, *options, "--time-column", "at", **file) == ["2026-01-10T14:30"]
    assert send(text, *options, "--time-format", "%Y-%m-%d", **file)[-1] == "2026-01-10T00:00"


def test_an_empty_first_time_of_day_does_not_turn_all_rows_into_midnight(tmp_path):
    text = "Date,Time,n\n10.01.2026,,1\n10.01.2026,14:30,2\n"
    options = ("--time-zone", "UTC", "--time-column", "Date")
    assert "'Time' seems to hold the time of day" in send(
        text, *options, name="a.csv", tmp_path=tmp_path, code=2
    )
