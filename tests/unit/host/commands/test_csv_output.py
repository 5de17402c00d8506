"""Tests for the output of `shoal read --csv` and `shoal query --csv`.

No stored text becomes a formula in a spreadsheet.
"""

from __future__ import annotations

import csv
import io
import json
import sys

import pytest

from shoal_host.event_files import csv_export
from shoal_host.terminal.output import print_verbatim
from tests.support.fixtures.cli import Shell


@pytest.fixture
def shoal() -> Shell:
    return Shell()


def table(shoal: Shell, *arguments: str) -> list[dict[str, str]]:
    return list(csv.DictReader(io.StringIO(shoal(*arguments, "--csv").stdout)))


def test_each_field_of_any_event_is_a_column(shoal: Shell) -> None:
    shoal(
        "append",
        "bed",
        "measured",
        '{"celsius": 21.5, "air": {"humid": true}}',
        "--occurred-at",
        "2026-03-01T07:15:00Z",
    )
    shoal(
        "append",
        "bed",
        "watered",
        '{"litres": {"$sum": 12345678901234567890}, "notes": ["a", "b\\n"], "version": 7}',
    )
    shoal("append", "other", "said", '"hello, \\"you\\""')
    first, second, third = table(shoal, "query")
    assert list(first) == [
        *("time", "stream_id", "version", "event_type", "celsius", "air.humid"),
        *("litres", "notes", "data.version", "data"),
    ]
    assert (first["time"], first["celsius"], first["air.humid"], first["litres"]) == (
        *("2026-03-01T07:15:00.000000Z", "21.5", "true", ""),
    )
    assert (second["version"], second["litres"], second["notes"], second["data.version"]) == (
        *("1", "12345678901234567890", '["a","b\\n"]', "7"),
    )
    assert (third["stream_id"], third["data"]) == ("other", 'hello, "you"')


@pytest.mark.slow
def test_all_events_are_written_unless_a_count_is_given(
    shoal: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(csv_export, "CHUNK_CHARACTERS", 100)
    monkeypatch.setattr(csv_export, "MEMORY_BYTES", 100)
    shoal("append", "bed", "measured", "-", stdin="".join(f'{{"n": {n}}}\n' for n in range(2_500)))
    assert [row["n"] for row in table(shoal, "read", "bed")] == [str(n) for n in range(2_500)]
    assert len(table(shoal, "read", "bed", "--count", "7")) == 7


@pytest.mark.parametrize("text", ["=1+2", "+cmd|' /C calc'!A0", "-2+3", "@SUM(A1)", "\uff1d1", " =1", "'=1"])
def test_text_stays_text_in_a_spreadsheet(shoal: Shell, text: str) -> None:
    shoal("append", "bed", "noted", json.dumps({text: text, "number": "-12,5"}))
    (row,) = table(shoal, "read", "bed")
    assert row[f"'{text}"] == f"'{text}"
    assert row["number"] == "-12,5"


def test_more_fields_than_a_spreadsheet_takes_are_refused(shoal: Shell) -> None:
    shoal("append", "bed", "noted", json.dumps({str(n): n for n in range(csv_export.COLUMNS)}))
    assert "use --json" in shoal("read", "bed", "--csv", code=2).stderr


def test_csv_and_json_exclude_each_other(shoal: Shell) -> None:
    assert "exclude each other" in shoal("read", "bed", "--csv", "--json", code=2).output


@pytest.mark.parametrize("number", ["0.1234567890123456789", "-1.234567890123456789E-30", str(10**40 + 1)])
def test_numbers_keep_all_their_digits(shoal: Shell, number: str) -> None:
    shoal("append", "bed", "measured", f'{{"n": {number}, "list": [{number}], "sum": {{"$sum": {number}}}}}')
    (row,) = table(shoal, "read", "bed")
    assert (row["n"], row["list"], row["sum"]) == (number, f"[{number}]", number)


@pytest.mark.parametrize("separator", ",;\t")
def test_no_cell_is_a_formula_whichever_separator_is_expected(shoal: Shell, separator: str) -> None:
    texts = ["a;=2+2;b", "a\t=2+2", "\t=1", "\r=1", 'a;"=1"', "a\n@SUM(A1)", "a,=1", "a; +1", "a;-5"]
    shoal("append", "s;=1", "t\t=1", json.dumps({text: text for text in texts} | {"list": texts}))
    printed = shoal("read", "s;=1", "--csv").stdout_bytes.decode()
    cells = [
        cell for row in csv.reader(io.StringIO(printed, newline=""), delimiter=separator) for cell in row
    ]
    assert [cell for cell in cells if cell.lstrip(" ").startswith(tuple("=+-@"))] == []


def test_a_file_gets_every_character(shoal: Shell) -> None:
    text = "a\x1b[31mb\x1b]0;title\x07\x00\u202e\r\nc\u00a0\U0001f469\u200d\U0001f33e"
    shoal("append", "bed", "noted", json.dumps({"note": text}))
    printed = shoal("read", "bed", "--csv").stdout_bytes.decode()
    assert next(csv.DictReader(io.StringIO(printed, newline="")))["note"] == text


def test_a_terminal_gets_escapes(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    print_verbatim("°C\r\na\x1b[2J\x9b\rb\u202e\r\n")
    assert capsys.readouterr().out == "°C\na\\x1b[2J\\x9b\\rb\\u202e\n"


@pytest.mark.parametrize("command", [("read", "bed"), ("query",)])
def test_the_byte_order_mark_is_written_on_request(shoal: Shell, command: tuple[str, ...]) -> None:
    shoal("append", "bed", "measured", '{"°C": 21.5}')
    plain = shoal(*command, "--csv").stdout_bytes
    assert plain.startswith(b"time,")
    assert shoal(*command, "--csv", "--bom").stdout_bytes == b"\xef\xbb\xbf" + plain
    assert "add --csv" in shoal(*command, "--bom", code=2).stderr


@pytest.mark.parametrize("command", [("read", "bed"), ("query",)])
def test_a_warning_is_printed_when_the_default_count_omits_events(
    shoal: Shell, command: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    shoal("append", "bed", "measured", "-", stdin="1\n" * 101)
    assert shoal(*command, "--count", "5").stderr == ""
    monkeypatch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda _: True)
    assert " more: --" in shoal(*command).stderr


def test_finding_nothing_is_reported(shoal: Shell) -> None:
    assert shoal("query", "--csv").stderr == "no event was found\n"


def test_lines_keep_characters_that_only_affect_the_layout(shoal: Shell) -> None:
    text = "21\u00a0°C \U0001f469\u200d\U0001f33e"
    shoal("append", "bed", "noted", f'"{text}"')
    assert text in shoal("read", "bed").stdout
