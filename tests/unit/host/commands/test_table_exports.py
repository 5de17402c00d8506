"""Tests for the types of Parquet columns and the options of tables in `shoal export`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.support.fixtures.cli import Shell

pytestmark = pytest.mark.slow


def read_table(path: Path) -> Any:
    import pyarrow.parquet as pq

    return pq.read_table(path)


def exported(file: Path, values: list[str], *options: str) -> tuple[Any, str]:
    """Export an event for each JSON value, in the field `mm`. Return the table and the notes."""
    shoal = Shell()
    for value in values:
        shoal("append", "rain", "measured", f'{{"mm": {value}}}')
    notes = shoal("export", str(file), *options).stderr
    return read_table(file), notes


@pytest.mark.parametrize(
    ("quiet", "read"), [(["21"], [21]), (["null"], [None]), (["21", '"unavailable"'], [21, None])]
)
def test_a_quiet_month_does_not_change_how_the_next_one_is_read(tmp_path: Path, quiet, read) -> None:
    exported(tmp_path / "1.parquet", quiet)
    exported(tmp_path / "2.parquet", ["21.5", '"off"'])
    together = read_table(tmp_path)["mm"]
    assert (together.type, together.to_pylist()) == ("double", [*read, 21.5, None])


def test_a_declared_column_is_a_double_in_files_without_any_number(tmp_path: Path) -> None:
    for day, values in enumerate(([], ['"unavailable"'], ["0.4"])):
        _, notes = exported(tmp_path / f"{day}.parquet", values, "--double-column", "mm")
        assert ("no event has a value for --double-column mm" in notes) == (day == 0)
    assert read_table(tmp_path)["mm"].to_pylist() == [None, 0.4]


@pytest.mark.parametrize(("number", "kind"), [(7, "double"), (2**53 + 1, "int64"), (2**60, "int64")])
def test_words_among_numbers_get_a_column_of_their_own(tmp_path: Path, number: int, kind: str) -> None:
    table, notes = exported(tmp_path / "a.parquet", [str(number), '"off"', "true", "[1]", "null"])
    assert (table["mm"].type, table["mm"].to_pylist()) == (kind, [number, None, None, None, None])
    assert table["mm.text"].to_pylist() == [None, "off", "true", "[1]", None]
    assert "in the column mm.text" in notes


def test_whole_numbers_need_no_note_and_no_further_column(tmp_path: Path) -> None:
    table, notes = exported(tmp_path / "a.parquet", ["1", "2"])
    assert (table.column_names[4:], table["version"].type, notes) == (["mm"], "int64", "")


@pytest.mark.parametrize("form", ["%.17g", "%.16e", "%.18e", "%.25f"])
def test_doubles_that_were_printed_with_many_digits_are_doubles(tmp_path: Path, form: str) -> None:
    numbers = [0.1, -21.3, 1 / 3, 2.0, 1e-7, 1e16, 1e23]
    table, notes = exported(tmp_path / "a.parquet", [form % number for number in numbers])
    assert (table["mm"].to_pylist(), notes) == (numbers, "")


@pytest.mark.parametrize(
    ("values", "cause"),
    [
        (["true", '"off"'], "values of several types"),
        (["0.5", "9007199254740993"], "numbers that neither"),
        (["0.1234567890123456789012"], "numbers that neither"),
        (["1e-400"], "numbers that neither"),
        ([str(2**64 + 1)], "numbers that neither"),
        (["[1]"], "lists or objects"),
    ],
)
def test_a_column_that_had_to_become_text_is_named(tmp_path: Path, values: list[str], cause: str) -> None:
    table, notes = exported(tmp_path / "a.parquet", values)
    assert table.schema.field("mm").type == "string"
    assert f"the column mm has {cause}" in notes


def test_a_column_of_words_needs_no_note(tmp_path: Path) -> None:
    assert exported(tmp_path / "a.parquet", ['"dry"', "null"])[1] == ""


def test_what_a_double_cannot_hold_is_kept_beside_it(tmp_path: Path) -> None:
    values = ["1", '"0.4"', '"unavailable"', "false", "9007199254740993", '"1e999"']
    table, notes = exported(tmp_path / "a.parquet", values, *["--double-column", "mm"] * 2)
    assert table["mm"].to_pylist() == [1, 0.4, None, None, 2**53, None]
    assert table["mm.text"].to_pylist() == [None, None, "unavailable", "false", "9007199254740993", "1e999"]
    assert "in the column mm.text" in notes


def test_an_export_is_the_table_of_a_read_with_the_same_option(tmp_path: Path) -> None:
    shoal = Shell()
    shoal("append", "shed", "measured", '{"°C": 21.5}')
    for name, options in (("plain.csv", ()), ("marked.csv", ("--bom",))):
        written, read = (
            shoal("export", str(tmp_path / name), *options),
            shoal("read", "shed", "--csv", *options),
        )
        assert (tmp_path / name).read_bytes() == read.stdout_bytes
        assert read.stdout_bytes.startswith(b"\xef\xbb\xbf") == bool(options)
        assert ["add --bom" in each.stderr for each in (written, read)] == [not options] * 2


@pytest.mark.parametrize(
    ("name", "option", "message"),
    [
        ("a.parquet", "--bom", "ends with .csv"),
        ("a.csv", "--double-column=mm", "ends with .parquet"),
        ("a.parquet", "--double-column=version", "data.version"),
    ],
)
def test_an_option_that_cannot_apply_is_refused(tmp_path: Path, name: str, option: str, message: str) -> None:
    assert message in Shell()("export", str(tmp_path / name), option, code=2).stderr
    assert not (tmp_path / name).exists()
