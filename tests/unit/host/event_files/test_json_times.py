"""`--time-column` names the field that has the time of each JSON value."""

from __future__ import annotations

import json

import pytest

from tests.support.fixtures.cli import Shell

TIMED = ("--time-column", "t")
BERLIN = ("--time-zone", "Europe/Berlin")


def times(shoal):
    return [each["clock_time"] for each in shoal.json("read", "s")["events"]]


@pytest.mark.parametrize(
    ("line", "options"),
    [
        ('{"t": "2026-01-10T09:00:00.2500000Z"}', TIMED),
        ('{"t": "2026-01-10 10:00:00.25"}', (*TIMED, *BERLIN)),
        ('{"t": 1768035600.25}', (*TIMED, "--time-format", "seconds", *BERLIN)),
        ('{"t": 1768035600.250000001}', (*TIMED, "--time-format", "seconds")),
        ('{"t": "1768035600250"}', (*TIMED, "--time-format", "milliseconds")),
        ('{"t": 1.76803560025e+12}', (*TIMED, "--time-format", "milliseconds")),
        ('{"t": 1768035600250000999}', (*TIMED, "--time-format", "nanoseconds")),
        ('{"meta": {"time_utc": "2026-01-10 09:00:00.25"}}', ("--time-column", "meta.time_utc")),
        ('{"d": "2026-01-10", "t": "10:00:00.25"}', ("--time-column", "d", *TIMED, *BERLIN)),
    ],
)
def test_an_event_gets_its_time_and_keeps_its_data(line, options):
    shoal = Shell()
    shoal("append", "s", "read", "-", *options, stdin=line + "\n")
    assert times(shoal) == ["2026-01-10T09:00:00.250000Z"]
    assert shoal.json("read", "s")["events"][0]["data"] == json.loads(line)


@pytest.mark.parametrize(
    "value", ["null", "true", "{}", '""', "5", "1e300", '"2026-01-10 10:00"', "1768035600"]
)
def test_a_line_without_a_certain_time_stops_the_import(value):
    lines = f'{{"t": "2026-01-10T09:00Z"}}\n{{"t": {value}}}\n'
    assert "line 2" in Shell()("append", "s", "read", "-", *TIMED, stdin=lines, code=2).stderr


@pytest.mark.parametrize("name", ["a.jsonl", "a.json", "a.log"])
def test_files_may_overlap_and_cross_the_end_of_summer_time(tmp_path, name):
    shoal, file = Shell(), tmp_path / name
    rows = [{"t": f"2026-10-25 0{hour}:30", "celsius": 4} for hour in (0, 1, 2, 2, 3)]
    for part in (rows[:2], rows[1:]):
        text = json.dumps(part, indent=1) if name == "a.json" else "\r\n".join(map(json.dumps, part))
        file.write_text(text, encoding="utf-8-sig")
        shoal("append", "s", "read", "--file", str(file), *TIMED, *BERLIN)
    assert [each[11:13] for each in times(shoal)] == ["22", "23", "00", "01", "02"]


def test_a_file_that_was_imported_without_its_times_brings_a_warning(tmp_path):
    shoal, file = Shell(), tmp_path / "a.jsonl"
    file.write_text("".join(f'{{"t": "2026-01-10T09:0{n}:00Z", "celsius": {n}}}\n' for n in range(9)))
    shoal("append", "s", "read", "--file", str(file))
    assert (
        "would store rows again" in shoal("append", "s", "read", "--file", str(file), *TIMED, code=1).stderr
    )
