"""`shoal read --csv` and `shoal query --csv`: events for spreadsheets."""

from __future__ import annotations

import csv
import io
import json

import pytest
from cli_kit import Shell

from shoal_host.event_files import event_table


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


def test_it_holds_all_events_unless_a_count_is_given(shoal: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_table, "TEXT_AT_ONCE", 100)
    monkeypatch.setattr(event_table, "MEMORY_BYTES", 100)
    shoal("append", "bed", "measured", "-", stdin="".join(f'{{"n": {n}}}\n' for n in range(2_500)))
    assert [row["n"] for row in table(shoal, "read", "bed")] == [str(n) for n in range(2_500)]
    assert len(table(shoal, "read", "bed", "--count", "7")) == 7


@pytest.mark.parametrize("text", ["=1+2", "+cmd|' /C calc'!A0", "-2+3", "@SUM(A1)", "\t=1", "\r=1"])
def test_text_stays_text_in_a_spreadsheet(shoal: Shell, text: str) -> None:
    shoal("append", "bed", "noted", json.dumps({text: text, "number": "-12,5"}))
    (row,) = table(shoal, "read", "bed")
    assert row[f"'{text}"] == f"'{text}"
    assert row["number"] == "-12,5"


def test_more_fields_than_a_spreadsheet_takes_are_refused(shoal: Shell) -> None:
    shoal("append", "bed", "noted", json.dumps({str(n): n for n in range(event_table.COLUMNS)}))
    assert "use --json" in shoal("read", "bed", "--csv", code=2).stderr


def test_a_table_is_not_json_too(shoal: Shell) -> None:
    assert "exclude each other" in shoal("read", "bed", "--csv", "--json", code=2).output


@pytest.mark.parametrize("number", ["0.1234567890123456789", "-1.234567890123456789E-30", str(10**40 + 1)])
def test_numbers_keep_all_their_digits(shoal: Shell, number: str) -> None:
    shoal("append", "bed", "measured", f'{{"n": {number}, "list": [{number}], "sum": {{"$sum": {number}}}}}')
    (row,) = table(shoal, "read", "bed")
    assert (row["n"], row["list"], row["sum"]) == (number, f"[{number}]", number)
