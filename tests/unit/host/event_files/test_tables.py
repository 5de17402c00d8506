"""Tests that importing a CSV or TSV file never guesses a cell's meaning, and that errors give the line number."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from tests.support.fixtures.cli import Recorder, run

CSV = 'place,code,note\nKüche,00123,"Fenster, zu"\nKeller,+49 30 1234,\n'
DATA = [
    {"place": "Küche", "code": "00123", "note": "Fenster, zu"},
    {"place": "Keller", "code": "+49 30 1234", "note": ""},
]


def read(
    tmp_path: Path, raw: str | bytes, *options: str, event_type: str = "t", name: str = "a.csv"
) -> Recorder:
    """Writes `raw` to a file, imports the file with `shoal append`, and returns the store that got the events."""
    (tmp_path / name).write_bytes(raw.encode() if isinstance(raw, str) else raw)
    store = Recorder()
    result = run("append", "s", event_type, "--file", str(tmp_path / name), *options, store=store)
    assert result.exit_code == 0, result.stderr
    return store


def data(store: Recorder) -> list[Any]:
    return [event.data for _, _, events in store.appends for event in events]


def refusal(tmp_path: Path, raw: str | bytes, *options: str) -> str:
    (tmp_path / "a.csv").write_bytes(raw.encode() if isinstance(raw, str) else raw)
    result = run("append", "s", "t", "--file", str(tmp_path / "a.csv"), *options)
    assert result.exit_code == 2
    assert result.stderr.count("\n") == 1
    return result.stderr


@pytest.mark.parametrize(
    "text",
    [
        CSV,
        "\ufeff" + CSV.replace("\n", "\r\n"),
        CSV.replace("\n", "\r"),
        CSV.replace("\n", "\n\n"),
        CSV + ",,\n , ,\n",
        CSV.replace("\n", ",\n"),
        'place , code, note \nKüche , 00123 , "Fenster, zu"\nKeller, +49 30 1234 , \n',
        "sep=;\n" + CSV.replace(",", ";").replace("Fenster;", "Fenster,"),
        CSV.replace(",", ";").replace("Fenster;", "Fenster,"),
        CSV.replace(",", "\t").replace("Fenster\t", "Fenster,"),
        '"place","code","note"\n"Küche","00123","Fenster, zu"\n"Keller","+49 30 1234",""\n',
    ],
    ids=[
        *(
            "as it is",
            "from Windows",
            "old Mac line ends",
            "blank lines",
            "rows of separators",
            "column without name",
        ),
        *("spaces", "line for Excel", "semicolons", "tabs", "all in quotes"),
    ],
)
def test_cells_are_the_same_text_however_they_are_saved(tmp_path: Path, text: str) -> None:
    assert data(read(tmp_path, text)) == DATA


def test_quotes_hold_line_breaks_separators_and_quotes(tmp_path: Path) -> None:
    table = 'a,b\r\n"one\r\ntwo","say ""hi"", please"\r\n'
    assert data(read(tmp_path, table)) == [{"a": "one\ntwo", "b": 'say "hi", please'}]


def test_numbers_are_parsed_only_in_number_columns(tmp_path: Path) -> None:
    table = "id;celsius;percent\n007;21,50;0,1234567890123456789\n008;;-3\n"
    store = read(tmp_path, table, "--number-column", "c*", "--number-column", "percent", "--decimal", "comma")
    assert [event.data for event in store.written] == [
        b'{"id":"007","celsius":21.50,"percent":0.1234567890123456789}',
        b'{"id":"008","celsius":null,"percent":-3}',
    ]


def test_types_and_times_come_from_their_columns(tmp_path: Path) -> None:
    table = "kind,at,n\nopened,2026-03-01T08:15:00+01:00,1\nclosed,2026-03-01 08:15:00.5Z,2\n"
    options = (
        "--type-column",
        "kind",
        "--time-column",
        "at",
        "--metadata",
        '{"from": "logger"}',
        "--tag",
        "door",
    )
    events = read(tmp_path, table, *options, event_type="-").appends[0][2]
    assert [(event.event_type, event.data, event.metadata, event.tags) for event in events] == [
        ("opened", {"n": "1"}, {"from": "logger", "occurred_at": "2026-03-01T07:15:00.000000Z"}, ["door"]),
        ("closed", {"n": "2"}, {"from": "logger", "occurred_at": "2026-03-01T08:15:00.500000Z"}, ["door"]),
    ]


@pytest.mark.parametrize(("zone", "utc"), [("Europe/Berlin", "06:15"), ("+01:00", "07:15"), ("UTC", "08:15")])
def test_times_may_have_a_form_and_a_zone(tmp_path: Path, zone: str, utc: str) -> None:
    options = ("--time-column", "Zeit", "--time-format", "%d.%m.%Y %H:%M", "--time-zone", zone)
    events = read(tmp_path, "Zeit;n\n01.07.2026 08:15;1\n", *options).appends[0][2]
    assert events[0].metadata == {"occurred_at": f"2026-07-01T{utc}:00.000000Z"}


NUMBERS = ("--number-column", "n")
TIMES = ("--time-column", "n")


@pytest.mark.parametrize(
    ("raw", "options", "message"),
    [
        ("a,n\n1,2\n3\n4,5\n", (), "line 3 has 1 cells, but line 1 has 2 column names"),
        ("a,n\nx,y,z\nu,v,w\n", (), "line 2 has 3 cells, but line 1 has 2 column names"),
        ("a,n\n1,2\n\ufeffa,n\n3,4\n", (), "line 3 has the column names again"),
        ("a,n,a\n1,2,3\n", (), "line 1 has the column name 'a' twice"),
        ("a,,n\n1,,2\n1,x,2\n", (), "line 3 has 'x' in column 2, which has no name in line 1"),
        ("a;n,m\n1;2\n", (), "line 1 has commas and semicolons between the column names"),
        ('a,n\n"1\n2",x\n"3"4,x\n', (), "the row that begins in line 4 is not CSV"),
        ('a,n\n1,2\n"3,x\n', (), "the row that begins in line 3 is not CSV"),
        (
            "a,n\n1,Küche\n".encode("cp1252"),
            (),
            "line 2 is not UTF-8; it has the byte 0xFC ('ü' in Windows-1252)",
        ),
        (CSV.encode("utf-16"), (), "line 1 is UTF-16: save the file as UTF-8"),
        (b"PK\x03\x04\x14\0", (), "line 1 is a spreadsheet or a zip archive: save the table as CSV"),
        ("a,n\n1,2\n", ("--number-column", "x"), "line 1 has no column 'x'. Its columns are 'a', 'n'"),
        (
            "a;n\n1;21,5\n",
            (*NUMBERS, "--decimal", "point"),
            "line 2, column 'n': '21,5' is not a number such as 1234.5: correct it, pass --decimal c",
        ),
        ("a;n\n1;1.23,5\n", (*NUMBERS, "--decimal", "comma"), "'1.23,5' is not a number such as 1234,5"),
        ("a,n\nx,high\n", NUMBERS, "'high' is not a number"),
        ("a,n\n1,007\n", NUMBERS, "'007' is not a number"),
        (
            "a;n\n1;1.500\n",
            NUMBERS,
            "'1.500' is ambiguous, because nothing shows the decimal sign: pass --decimal point if the point",
        ),
        (
            'a,n\n1,"1,500"\n',
            NUMBERS,
            "'1,500' is ambiguous, because nothing shows the decimal sign: pass --decimal comma if",
        ),
        (
            "a,n\n1,01.02. 08:15\n",
            TIMES,
            "'01.02. 08:15' is not a time such as 2026-03-01T08:15:00+01:00",
        ),
        ("a,n\n1,2026-02-30T08:15Z\n", TIMES, "is not a time"),
        (
            "a,n\n1,2026-03-01 08:15\n",
            TIMES,
            "has no offset from UTC: name the zone, as in --time-zone Europe/Berlin",
        ),
        (
            "a,n\n1,2026-10-25 02:30\n",
            (*TIMES, "--time-zone", "Europe/Berlin"),
            "came twice in Europe/Berlin, where clocks went back",
        ),
    ],
)
def test_an_error_names_the_line_and_the_remedy(
    tmp_path: Path, raw: str | bytes, options: Sequence[str], message: str
) -> None:
    assert message in refusal(tmp_path, raw, *options)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("t", "1", "--format", "csv"), "need --file or -"),
        (("t", "1", "--file", "FILE"), "give DATA or --file, not both"),
        (("-", "--file", "FILE"), "--type-column"),
        (("t", "--file", "FILE", "--type-column", "a"), "--type-column"),
        (("t", "--file", "FILE", "--decimal", "comma"), "name the columns that hold numbers"),
        (("t", "--file", "FILE", "--time-column", "a", "--time-format", "%Q"), "'%Q' cannot be read back"),
        (("t", "--file", "FILE", "--time-zone", "UTC"), "name the column with the times"),
        (
            ("t", "--file", "FILE", "--time-column", "a", "--time-zone", "Mars"),
            "is not a zone such as Europe/Berlin",
        ),
        (("t", "--file", "FILE", "--format", "json", "--number-column", "a"), "add --format csv"),
        (
            ("t", "--file", "FILE", "--time-column", "a", "--metadata", '{"occurred_at": 1}'),
            "metadata have occ",
        ),
    ],
)
def test_options_that_do_not_fit_are_refused(
    tmp_path: Path, arguments: tuple[str, ...], message: str
) -> None:
    (tmp_path / "a.csv").write_text("a,b\n1,2\n")
    store = Recorder()
    result = run(
        "append",
        "s",
        *(str(tmp_path / "a.csv") if word == "FILE" else word for word in arguments),
        store=store,
    )
    assert (result.exit_code, store.appends) == (2, [])
    assert message in result.stderr


def test_standard_input_may_be_a_table(tmp_path: Path) -> None:
    store = Recorder()
    assert run("append", "s", "t", "-", "--format", "csv", store=store, stdin=CSV).exit_code == 0
    assert data(store) == DATA


def test_a_header_without_rows_gives_no_events(tmp_path: Path) -> None:
    assert data(read(tmp_path, "a,b\n")) == data(read(tmp_path, "")) == []
