"""Files from data loggers give the same events as clean files, and the command reports what it omitted."""

from __future__ import annotations

import io
import random
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from shoal.errors import InvalidRequest
from shoal.types import NewEvent
from shoal_host.event_files.layout import TableOptions
from shoal_host.event_files.lines import Lines
from shoal_host.event_files.tables import read_table_events
from tests.support.fixtures.cli import Shell

TIME = ("--time-column", "time")
TYPED = (*TIME, "--number-column", "celsius")
IN_UTC = (*TYPED, "--time-zone", "UTC")
BERLIN = ("--time-zone", "Europe/Berlin")
HEADER, FIRST, SECOND = "time,celsius\n", "2026-01-10T10:00:00Z,-4.5\n", "2026-01-10T13:00:00Z,21.5\n"
CLEAN = HEADER + FIRST + SECOND
EVENTS = [("2026-01-10T10:00:00", {"celsius": -4.5}), ("2026-01-10T13:00:00", {"celsius": 21.5})]


class Importer:
    """Imports files into one stream."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.shoal = Shell()

    def __call__(self, raw: str | bytes, *options: str, name: str = "log.csv", code: int = 0) -> str:
        """Import the file, and return the command's output."""
        (self.folder / name).write_bytes(raw.encode() if isinstance(raw, str) else raw)
        return self.shoal("append", "s", "t", "--file", str(self.folder / name), *options, code=code).output

    def events(self) -> list[tuple[str, Any]]:
        events = self.shoal.json("read", "s", "--count", "1000")["events"]
        return [(event.get("clock_time", "")[:19], event["data"]) for event in events]

    def data(self) -> list[Any]:
        return [data for _, data in self.events()]


@pytest.fixture
def send(tmp_path: Path) -> Importer:
    return Importer(tmp_path)


SHAPES: dict[str, tuple[str | bytes, tuple[str, ...]]] = {
    "title": ("Shed report\n\n" + CLEAN, TYPED),
    "padded title": ("Shed; north side,\n,\n# exported 2026-01-11\n" + CLEAN, TYPED),
    "details": ("Model,RC-5,v2\nTime,2026-01-11 08:00\nSerial,EF1\n*****\n" + CLEAN, TYPED),
    "units": (HEADER + ",°C\n" + FIRST + SECOND, TYPED),
    "units from Windows": (("Kühlraum\n" + HEADER + "UTC,°C\n" + FIRST + SECOND).encode("cp1252"), TYPED),
    "letter case": (CLEAN.replace(HEADER, "Time,CELSIUS\n"), TYPED),
    "minus and offset": (CLEAN.replace("-4", "\u22124").replace("Z", "+0000").replace("21", "+21"), TYPED),
    "restart": (HEADER + FIRST + HEADER + SECOND, TYPED),
    "separators at the ends": (HEADER + (FIRST + SECOND).replace("\n", ",\n"), TYPED),
    "date and time": ("date,time,celsius\n2026-01-10,10:00,-4.5\n2026-01-10,13:00,21.5\n", IN_UTC),
    "date and time, both named": (
        "Tag;time;celsius\n10.01.2026;11:00;-4,5\n10.01.2026;14:00;21,5\n",
        (*TYPED, "--time-column", "tag", "--time-format", "%d.%m.%Y %H:%M", "--decimal", "comma", *BERLIN),
    ),
    "TOA5": (
        (
            '"TOA5","shed"\r\n"TIME","celsius"\r\n"TS","Deg C"\r\n"","Avg"\r\n'
            '"2026-01-10 10:00:00",-4.5\r\n"2026-01-10 13:00:00",21.5\r\n'
        ),
        IN_UTC,
    ),
    "HOBO": (
        '"Plot Title: shed"\n"Date Time, GMT-05:00","celsius"\n01/10/26 05:00:00 AM,-4.5\n01/10/26 08:00:00 AM,21.5\n',
        ("--time-column", "Date Time, GMT-05:00", "--time-format", "%D %I:%M:%S %p", *TYPED[2:]),
    ),
}


@pytest.mark.sampled
@pytest.mark.parametrize("shape", SHAPES)
def test_a_loggers_file_gives_the_events_of_a_clean_one(send: Importer, shape: str) -> None:
    raw, options = SHAPES[shape]
    send(raw, *options, name="log.dat")
    assert send.events() == EVENTS
    assert "(already there)" in send(CLEAN, *TYPED)


@pytest.mark.parametrize("options", [(), ("--number-column", "c*")])
@pytest.mark.parametrize("above", ["", "Report\n\n", "Report,,\n", "Model,RC-5\nSerial,EF1\n\n"])
def test_titles_and_units_are_found_without_named_columns(send: Importer, above: str, options: Any) -> None:
    message = send(above + "place,celsius,note\n,°C,\nshed,4,\nbarn,5,\n", *options)
    assert [(row["place"], int(row["celsius"])) for row in send.data()] == [("shed", 4), ("barn", 5)]
    assert "a row of units" in message
    assert ("above the column names" in message) == bool(above)


@pytest.mark.parametrize("options", [TYPED, TYPED[2:]])
def test_words_for_no_reading_become_null_and_are_counted(send: Importer, options: Any) -> None:
    words = ["NAN", "n/a", "unavailable", "#DIV/0!", "-INF", "---", "4"]
    message = send(HEADER + "".join(f"2026-01-10T10:00:00Z,{word}\n" for word in words), *options, "--yes")
    assert [row["celsius"] for row in send.data()] == [None] * 6 + [4]
    assert "6 cells without a reading became null (6 in 'celsius')" in message


@pytest.mark.parametrize(
    ("cell", "options", "utc"),
    [
        ("2026-07-10 10:00:00 UTC", (), "10:00"),
        ("2026-07-10 10:00:00 UTC", ("--time-format", "%Y-%m-%d %H:%M:%S %Z", *BERLIN), "10:00"),
        ("10.07.2026 10:00:00Z", ("--time-format", "%d.%m.%Y %H:%M:%SZ", *BERLIN), "10:00"),
        ("10.07.2026 10:00 GMT", ("--time-format", "%d.%m.%Y %H:%M GMT", *BERLIN), "10:00"),
        ("10.07.2026 10:00 \u22120130", ("--time-format", "%d.%m.%Y %H:%M %z", *BERLIN), "11:30"),
        ("10.07.2026 10:00-01:00", ("--time-format", "%d.%m.%Y %H:%M%z"), "11:00"),
        ("2026-07-10 10:00 GMT+2", (), "08:00"),
        ("2026-07-10 10:00:00 +0200 CEST", (), "08:00"),
        ("Fri Jul 10 10:00:00 CEST 2026", ("--time-format", "%a %b %e %T %Z %Y"), "08:00"),
        ("2026-07-10 10:00 IST", ("--time-zone", "Asia/Kolkata"), "04:30"),
        ("2026-07-09 24:00:00", ("--time-zone", "UTC"), "00:00"),
        ("7/10/2026 1:00 PM EDT", ("--time-format", "%m/%d/%Y %I:%M %p"), "17:00"),
        ("1783677600", ("--time-format", "%s", *BERLIN), "10:00"),
        ("1783677600000.5", ("--time-format", "milliseconds"), "10:00"),
        ("1783677600000000000", ("--time-format", "nanoseconds"), "10:00"),
    ],
)
def test_a_time_is_stored_as_it_was_meant(send: Importer, cell: str, options: Any, utc: str) -> None:
    send(f"time,n\n{cell},1\n", *TIME, *options)
    assert send.events() == [(f"2026-07-10T{utc}:00", {"n": "1"})]


@pytest.mark.parametrize(
    ("cell", "options", "message"),
    [
        ("10:00", ("--time-format", "%H:%M"), "leaves out the date"),
        ("10.07. 10:00", ("--time-format", "%d.%m. %H:%M"), "leaves out the year"),
        ("2026-07-10 01:00", ("--time-format", "%Y-%m-%d %I:%M"), "loses PM"),
        ("2026-07-10 01:00 PM", ("--time-format", "%Y-%m-%d %H:%M %p"), "loses PM"),
        (
            "2026-07-10 01:00 PM",
            ("--time-format", "%Y-%m-%d %H:%M", *BERLIN),
            "has PM, which is not in the time format",
        ),
        ("10.07.2026 10:00-11:00", ("--time-format", "%d.%m.%Y %H:%M", *BERLIN), "is not a time"),
        ("2026-07-10 10:00 IST", (), "ambiguous or unknown"),
        ("2026-07-10 10:00 CET", BERLIN, "contradicts --time-zone Europe/Berlin"),
        ("2026-03-29 02:30", BERLIN, "never came in Europe/Berlin"),
        ("1783677600000", (), "--time-format milliseconds"),
        ("1783677600000", ("--time-format", "seconds"), "--time-format milliseconds"),
        ("60000", ("--time-format", "milliseconds"), "may count from the logger's start"),
        ("10:00", BERLIN, "--time-column Date --time-column Time"),
    ],
)
def test_an_unclear_time_is_refused(send: Importer, cell: str, options: Any, message: str) -> None:
    assert message in " ".join(send(f"time,n\n{cell},1\n", *TIME, *options, code=2).split())


def night(clocks: list[str]) -> str:
    """Return CSV rows at the times in `clocks`, on the night when Berlin's clocks went back from 03:00 to 02:00."""
    return "time,n\n" + "".join(f"2026-10-25 {clock},1\n" for clock in clocks)


@pytest.mark.parametrize("step", [1, -1], ids=["oldest first", "newest first"])
@pytest.mark.parametrize(
    ("local", "utc"),
    [
        ("01:30 02:00 02:30 02:00 02:30 03:00", "23:30 00:00 00:30 01:00 01:30 02:00"),
        ("02:00 02:30 02:00 02:30", "00:00 00:30 01:00 01:30"),
        ("02:40 02:10 03:10", "00:40 01:10 02:10"),
        ("01:00 02:00 02:00 03:00", "23:00 00:00 01:00 02:00"),
        (
            "01:00 01:00 02:00 02:00 02:00 02:00 03:00 03:00",
            "23:00 23:00 00:00 00:00 01:00 01:00 02:00 02:00",
        ),
    ],
)
def test_the_order_of_rows_decides_the_repeated_hour(send: Importer, local: str, utc: str, step: int) -> None:
    send(night(local.split()[::step]), *TIME, *BERLIN, "--batch", "2")
    assert [time[11:16] for time, _ in send.events()] == utc.split()[::step]


@pytest.mark.parametrize(
    "local",
    [
        "01:30 02:30 03:30",
        "02:30 02:00",
        "01:30 02:30 02:00 02:40 02:10 03:00",
        "01:30 02:00 02:00 02:30 02:30 03:00",
        "03:00 01:30 02:30 02:00 04:00",
        "01:50 02:10 02:10 03:10",
    ],
)
def test_a_repeated_hour_that_the_order_does_not_decide_is_refused(send: Importer, local: str) -> None:
    assert "came twice in Europe/Berlin" in send(night(local.split()), *TIME, *BERLIN, code=2)


def test_a_growing_file_waits_for_the_end_of_the_repeated_hour(send: Importer) -> None:
    assert "held back line 3" in send(night(["01:30", "02:30"]), *TIME, *BERLIN, "--growing")
    send(night(["01:30", "02:30", "02:00"]), *TIME, *BERLIN, "--growing")
    assert [time[11:16] for time, _ in send.events()] == ["23:30", "00:30", "01:00"]


def test_a_script_must_say_whether_a_last_row_without_a_line_end_is_whole(send: Importer) -> None:
    refusal = send(CLEAN.rstrip(), *TYPED, code=1)
    assert ("--growing" in refusal, "--yes" in refusal, send.shoal.json("streams")["streams"]) == (
        True,
        True,
        [],
    )
    send(CLEAN.rstrip(), *TYPED, "--growing")
    assert send.events() == EVENTS[:1]
    assert "line 3 has no line end and may be half written" in send(CLEAN.rstrip(), *TYPED, "--yes")
    assert send.events() == EVENTS


@pytest.mark.parametrize(
    ("text", "name", "options"),
    [
        (CLEAN.replace("21.5", '"21.5"'), "log.csv", TYPED),
        ('{"celsius": -4.5}\n{"celsius": 21.5}\n', "log.jsonl", ()),
    ],
)
def test_a_growing_file_is_stored_once_wherever_it_is_cut(
    send: Importer, text: str, name: str, options: Any
) -> None:
    for end in range(0, len(text), 3):
        send(text[:end], *options, "--growing", name=name)
    send(text, *options, "--growing", name=name)
    assert send.data() == [data for _, data in EVENTS]


ZEROS = "\0" * 512


@pytest.mark.parametrize(
    "text",
    [
        CLEAN + "2026-01-10T14:0",
        CLEAN + "2026-01-10T14:00:00Z\n",
        CLEAN + "2026-01-10T14:00:00Z,2.",
        CLEAN + '2026-01-10T14:00:00Z,"2',
        CLEAN + ZEROS,
        CLEAN + "2026-01-10T14:00:00Z,2" + ZEROS,
        ZEROS + CLEAN,
        HEADER + FIRST + ZEROS + SECOND,
        HEADER + FIRST + "2026-01-10T11:00:00Z,2" + ZEROS + "\n" + SECOND,
        HEADER + FIRST + '"2026-01' + ZEROS + HEADER + SECOND,
        HEADER + FIRST + ZEROS + "1:00:00Z,2\n" + SECOND,
        HEADER + FIRST + ZEROS + '",2\n' + SECOND,
        HEADER + FIRST + ZEROS + ".5\n" + SECOND,
    ],
    ids=range(13),
)
def test_damage_from_a_power_cut_is_skipped_and_reported(send: Importer, text: str) -> None:
    assert "warning: left out" in send(text, *TYPED, "--yes")
    assert send.events() == EVENTS


@pytest.mark.parametrize(
    "text",
    ['1\n2\n{"a": 1.', '1\n2\n{"a": "b', "1\n2\n3" + ZEROS, f'1\n{{"a{ZEROS}2\n', f'1\n{ZEROS}": 3}}\n2\n'],
    ids=range(5),
)
def test_json_lines_survive_a_power_cut_too(send: Importer, text: str) -> None:
    assert '"warnings":["left out' in send(text, "--json", name="log.jsonl")
    assert send.data() == [1, 2]


def days(*numbers: int) -> str:
    return HEADER + "".join(f"2026-01-{day:02}T06:00:00Z,{day}\n" for day in numbers)


def test_overlapping_downloads_store_each_row_once(send: Importer) -> None:
    send(days(3, 4, 5, 3), *TYPED)
    assert "version 6, position 7 (3 of 6 already there)" in send(
        days(6, 5, 5, 4, 3, 2), *TYPED, "--batch", "4"
    )
    assert "2 of 3 already there" in send(days(3, 3, 3), *TYPED, "--expected-version", "6")
    assert sorted(row["celsius"] for row in send.data()) == [2, 3, 3, 3, 4, 5, 5, 6]


def test_the_id_of_a_row_never_changes(send: Importer) -> None:
    """If the ids changed between releases, importing the same file after an upgrade would store duplicates."""
    send(CLEAN, *TYPED)
    assert send.shoal.json("read", "s")["events"][0]["event_id"] == "219f2843-8f11-8de4-8b11-79ce4fc080ff"


@pytest.mark.slow
def test_a_damaged_table_is_read_or_refused() -> None:
    rng = random.Random(1)
    samples = [raw.encode() if isinstance(raw, str) else raw for raw, _ in SHAPES.values()]
    forms = [
        TableOptions(),
        TableOptions(time_columns=["time"], number_columns=["c*"]),
        TableOptions(number_columns=["*"]),
    ]
    stored = 0
    for _ in range(600):
        raw = bytearray(rng.choice(samples))
        for _ in range(3):
            at = rng.randrange(len(raw) + 1)
            raw[at : at + rng.choice([0, 1, 9])] = bytes(
                rng.choices(b'\0\n\r",;:-+ 09Z\xff', k=rng.randrange(3))
            )
        lines = Lines(io.BytesIO(raw), lambda _: None, growing=rng.random() < 0.3)
        with suppress(InvalidRequest):
            for record in read_table_events(lines, rng.choice(forms), NewEvent("t", None), Counter()):
                assert b"\\u0000" not in record.event.data
                stored += 1
    assert stored > 100


@pytest.mark.parametrize(
    "text",
    [
        "device,state,code\npump,on,A\nfan,off\nvalve,on,B\nheater,on,17\nlamp,off,18\n",
        "device,state,code\npump,on,A\nfan,off\n\nvalve,on,B\nheater,on,17\nlamp,off,18\n",
        "name,room\nAnna,kitchen,x\nBob,12,y\nCid,13,z\n",
        "name,2025\nAnna,kitchen,x\nBob,12,y\nCid,13,z\n",
    ],
)
def test_a_ragged_row_does_not_turn_data_into_titles(send: Importer, text: str) -> None:
    assert "cells, but line 1 has" in send(text, code=2)


@pytest.mark.parametrize(
    ("text", "first"),
    [
        ("Serial,12345\ntime,temp\n2026-01-10T10:00Z,1\n", {"time": "2026-01-10T10:00Z", "temp": "1"}),
        ("Station,Shed\ntime,temp\n10:00,1\n", {"time": "10:00", "temp": "1"}),
        ("Serial,12345\nwind,temp\n3,1\n", {"wind": "3", "temp": "1"}),
        ("name,2025\nAnna,absent\nBob,4\n", {"name": "Anna", "2025": "absent"}),
        ("name,2025\nAnna,3\nBob,4\n", {"name": "Anna", "2025": "3"}),
    ],
)
def test_a_title_as_wide_as_the_table_is_not_its_header(send: Importer, text: str, first: Any) -> None:
    send(text, "--yes")
    assert send.data()[0] == first


@pytest.mark.parametrize(
    ("name", "units", "utc"),
    [
        ("Date Time, GMT\u221205:00", "", "15:00"),
        ("time_utc", "", "10:00"),
        ("dateutc", "", "10:00"),
        ("Time (EST)", "", "15:00"),
        ("Time (+02:00)", "", "08:00"),
        ("Time (Asia/Tokyo)", "", "01:00"),
        ("time", "UTC,°C\n", "10:00"),
        ("time", "GMT\u221205:00,°C\n", "15:00"),
    ],
)
def test_a_zone_in_a_heading_counts(send: Importer, name: str, units: str, utc: str) -> None:
    text = f'"{name}",n\n{units}2026-01-10 10:00,1\n'
    assert "contradicts --time-zone" in send(text, "--time-column", name, *BERLIN, code=2)
    send(text, "--time-column", name)
    assert send.events() == [(f"2026-01-10T{utc}:00", {"n": "1"})]


@pytest.mark.parametrize("name", ["Time (CET/CEST)", "outcome_time", "Zeit ist", "Time (Europe/Paris)"])
def test_a_heading_that_does_not_contradict_the_zone_is_accepted(send: Importer, name: str) -> None:
    send(f"{name},n\n2026-07-10 10:00,1\n", "--time-column", name, *BERLIN)
    assert send.events()[0][0] == "2026-07-10T08:00:00"


def test_digits_without_separators_are_not_guessed(send: Importer) -> None:
    options = ("--time-column", "date", *TIME, "--time-zone", "UTC", "--time-format", "%Y%m%d %H%M")
    assert "fewer than 8 digits" in send("Date,Time,n\n2026110,1000,1\n", *options, code=2)
    send("Date,Time,n\n" + "".join(f"20260110,{clock},1\n" for clock in (0, 45, 100, 130, 1300)), *options)
    assert [time[11:16] for time, _ in send.events()] == ["00:00", "00:45", "01:00", "01:30", "13:00"]


def test_a_part_of_the_time_in_another_column_is_not_ignored(send: Importer) -> None:
    date = ("--time-column", "Date", "--time-zone", "UTC")
    assert "the time of day" in send(
        "Date,Time,v\n10.01.2026,15:30,1\n", *date, "--time-format", "%d.%m.%Y", code=2
    )
    text = "Date,Time,AM/PM,v\n2026-01-10,03:30,PM,1\n"
    assert "AM or PM" in send(text, *date, *TIME, code=2)
    send(text, *date, *TIME, "--time-column", "AM/PM", "--time-format", "%F %I:%M %p")
    assert send.events() == [("2026-01-10T15:30:00", {"v": "1"})]


@pytest.mark.parametrize("step", [1, -1])
def test_slight_disorder_is_not_the_clock_change(send: Importer, step: int) -> None:
    clocks = ["01:59:00", "02:00:01", "02:00:00", "02:01:00"][::step]
    assert "came twice" in send(night(clocks), *TIME, *BERLIN, code=2)
    send(night(["01:00:01", "02:00:01", "02:00:00", "03:00:00"][::step]), *TIME, *BERLIN)


@pytest.mark.parametrize("row", [",boot failed", "unknown,boot failed", ",A", "-,-"])
def test_a_row_without_a_time_is_not_a_row_of_units(send: Importer, row: str) -> None:
    assert "line 2, column 'time'" in send(f"time,msg\n{row}\n2026-01-10T10:00Z,ok\n", *TIME, code=2)


@pytest.mark.slow
def test_a_table_of_words_and_numbers_is_read_whole_or_refused() -> None:
    rng = random.Random(2)
    whole = 0
    for _ in range(600):
        names = rng.choice([["name"], ["name", "room"], ["#", "name"], ["name", "room", "code"]])
        rows = [[f"r{at}x", *rng.choices(["on", "Anna", "17", ""], k=len(names) - 1)] for at in range(5)]
        if len(names) > 1 and rng.random() < 0.5:
            ragged = rng.choice(rows[:4])
            ragged[:] = rng.choice([ragged[:-1], [*ragged, "extra"]])
        lines = Lines(
            io.BytesIO("".join(",".join(row) + "\n" for row in (names, *rows)).encode()), lambda _: None
        )
        with suppress(InvalidRequest):
            assert len(list(read_table_events(lines, TableOptions(), NewEvent("t", None), Counter()))) == len(
                rows
            ), rows
            whole += 1
    assert whole > 300


@pytest.mark.parametrize(
    ("text", "warns"),
    [
        (FIRST + SECOND, True),
        ("shed,21.5\nshed,22\n", True),
        ("1\n2\n", True),
        (CLEAN, False),
        ("time,1,2\n2026-01-10T10:00:00Z,4,5\n", False),
        ("room,state\nshed,open\n", False),
    ],
)
def test_a_row_of_data_does_not_become_the_column_names_in_silence(
    send: Importer, text: str, *, warns: bool
) -> None:
    send.shoal("append", "s", "t", "0")  # only a new stream brings a question about the dates
    assert ("or pass --yes" in send(text, code=int(warns))) == warns
    assert ("line 1 looks like a row of data" in send(text, "--yes")) == warns
