"""Exports events as Parquet, with the columns of the CSV export. Importing this module needs the extra `parquet`.

The table is read twice. The first pass collects the *kinds* of values in each column (`_kind`), from which `_type`
chooses the column's type. The second pass writes the rows.

Numbers are doubles even if they are all whole, because readers of several files take the types of the first one.

A *misfit* is a value that its column of numbers cannot hold. For example, "off" in the column `celsius` becomes null
there, and is kept in an added column `celsius.text`.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime
from decimal import Decimal
from math import isfinite
from typing import Any, BinaryIO, Final

import pyarrow as pa
import pyarrow.parquet as pq

from shoal.base.csv_text import as_text
from shoal.base.decimals import read_number
from shoal.base.text import escape_controls
from shoal.types import MAX_VERSION
from shoal_host.event_files.csv_export import LOST_COLUMN, OWN_COLUMNS, EventTable

_GROUP_CELLS: Final = 500_000
_GROUP_BYTES: Final = 8 * 1024 * 1024
"""A row group is built in memory, and ends at this size or at `_GROUP_CELLS` cells."""
_OWN_TYPES: Final = dict(
    zip(OWN_COLUMNS, (pa.timestamp("us", "UTC"), pa.string(), pa.int64(), pa.string()), strict=True)
)
_NUMBER: Final = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]{1,3})?")
_INTEGERS: Final = frozenset({"int", "long", "long double"})
_DOUBLES: Final = frozenset({"int", "float", "long double", "huge double"})
"""The kinds of values that a double holds. `_kind` explains them."""
_NOT_NUMBERS: Final = frozenset({"str", "bool", "list", "dict"})


def write_parquet(
    table: EventTable, file: BinaryIO, doubles: Sequence[str], advance: Callable[[int], object]
) -> list[str]:
    """Write the table, and return notes for the user about the types of its columns.

    No value is lost: a column is text if no other type holds its numbers. The columns in `doubles` are always doubles.
    """
    kinds: dict[str, set[str]] = {name: set() for name in (*table.columns, *doubles)}
    # These are the columns with a value that a double cannot hold, not even as a number that is spelled out.
    beyond_doubles: set[str] = set()
    for row, _ in table.rows():
        for name, value in row.items():
            if type(value) is float:  # Most cells are, and `_kind` is slow.
                kinds[name].add("float")
            elif value is not None:
                kinds[name].add(kind := _kind(value))
                if kind not in _DOUBLES and name not in beyond_doubles and _misfit(value) is not None:
                    beyond_doubles.add(name)
    types = {name: _OWN_TYPES.get(name) or _type(found) for name, found in kinds.items()}
    types |= dict.fromkeys(doubles, pa.float64())
    notes = [*_notes_on_text({name: kinds[name] for name in types if types[name] == pa.string()})]
    notes += (
        f"no event has a value for --double-column {_shown(name)}, so that column is empty"
        for name in dict.fromkeys(doubles)
        if not kinds[name]
    )
    with_misfits = {name for name in beyond_doubles if types[name] == pa.float64()}
    with_misfits |= {name for name in types if types[name] == pa.int64() and kinds[name] & _NOT_NUMBERS}
    # This maps each added column of text to the column whose misfits it keeps.
    sources: dict[str, str] = {}
    for name in sorted(with_misfits):
        text_column = f"{name}.text"
        while text_column in types:
            text_column += ".text"
        types[text_column] = pa.string()
        sources[text_column] = name
        notes.append(
            f"the values that do not fit among the numbers of the column {_shown(name)} are in the column "
            f"{_shown(text_column)}"
        )
    schema = pa.schema(types.items())
    with pq.ParquetWriter(file, schema, compression="zstd") as writer:
        for rows in _row_groups(table):
            writer.write_table(
                pa.table([_column(field, rows, sources, types) for field in schema], schema=schema)
            )
            advance(len(rows))
    return notes


def _kind(value: object) -> str:
    """Name the value's type.

    An integer beyond the safe range is `long` if it has 64 bits and otherwise `huge`, with `double` added if a double
    holds it nevertheless.
    """
    # `MAX_VERSION` is 2**53 - 1. A double holds every integer up to there exactly.
    if type(value) is int and abs(value) > MAX_VERSION:
        size = "long" if -(2**63) <= value < 2**63 else "huge"
        return f"{size} double" if abs(value) < 2**1023 and float(value) == value else size
    if isinstance(value, Decimal) and _is_printed_double(value):
        return "float"
    return type(value).__name__


def _is_printed_double(written: Decimal) -> bool:
    """Whether printing a double with that many digits gives `written`, as `%.17g` gives 0.10000000000000001 for 0.1."""
    number = float(written)
    digits = len(written.as_tuple().digits)
    return isfinite(number) and Decimal(f"{number:.{digits - 1}e}") == written


def _type(kinds: set[str]) -> Any:
    numbers = kinds - _NOT_NUMBERS
    if kinds and not numbers:
        return pa.bool_() if kinds == {"bool"} else pa.string()
    # Integers beyond the safe range are ids or the like. That a double holds some of them is mere chance.
    if numbers <= _INTEGERS and numbers - {"int"}:
        return pa.int64()
    # A column of only nulls is most likely that of a sensor which gave no reading.
    return pa.float64() if numbers <= _DOUBLES else pa.string()


def _notes_on_text(kinds: Mapping[str, set[str]]) -> Iterator[str]:
    """Yield a note for each reason why columns with these kinds of values became text."""
    columns: dict[str, list[str]] = {}
    for name, found in kinds.items():
        if found - {"str"}:
            columns.setdefault(_remark(found), []).append(_shown(name))
    for remark, names in columns.items():
        subject = f"the column {names[0]} has" if len(names) == 1 else f"the columns {', '.join(names)} have"
        yield f"{subject} {remark.replace('NAME', names[0] if len(names) == 1 else 'NAME')}"


def _remark(kinds: set[str]) -> str:
    if kinds <= {"list", "dict"}:
        return "lists or objects, and became text in JSON"
    if kinds <= _NOT_NUMBERS:
        return "values of several types, and became text"
    return (
        "numbers that neither a 64-bit integer nor a double holds exactly, and became text: "
        "to get numbers, pass --double-column NAME"
    )


def _shown(name: str) -> str:
    return escape_controls(shlex.quote(name))


def _number(value: object) -> int | float | Decimal | None:
    """Return the number that `value` is or spells out, or None."""
    if isinstance(value, str):
        return read_number(value) if _NUMBER.fullmatch(value) else None
    return value if isinstance(value, (int, float, Decimal)) and not isinstance(value, bool) else None


def _double(value: object) -> float | None:
    """Return the double that is nearest to `value`, or None if there is none."""
    number = _number(value)
    if number is None:
        return None
    nearest = float(Decimal(number) if isinstance(number, int) else number)  # a huge int would raise
    return nearest if isfinite(nearest) else None


def _misfit(value: object) -> object:
    """Return `value` if a column of doubles would change or lose it, and otherwise None."""
    return None if _kind(_number(value)) in _DOUBLES else value


def _row_groups(table: EventTable) -> Iterator[list[dict[str, Any]]]:
    rows = []
    group_bytes = 0
    for row, size in table.rows():
        rows.append(row)
        group_bytes += size
        if group_bytes >= _GROUP_BYTES or len(rows) * len(table.columns) >= _GROUP_CELLS:
            yield rows
            rows = []
            group_bytes = 0
    if rows:
        yield rows


def _column(
    field: Any, rows: list[dict[str, Any]], sources: Mapping[str, str], types: Mapping[str, Any]
) -> Any:
    """Build a column. `sources` maps each further column of text to the column of numbers that it belongs to."""
    source = sources.get(field.name)
    values: list[Any] = [row.get(field.name if source is None else source) for row in rows]
    if source is not None and types[source] == pa.int64():
        values = [None if type(value) is int else value for value in values]
    elif source is not None:
        values = [*map(_misfit, values)]
    if field.name == "time":
        values = [*map(datetime.fromisoformat, values)]
    elif field.name == LOST_COLUMN:
        values = [*map(bool, values)]  # with nulls, SQL's `WHERE NOT "$lost"` would select no row
    elif field.type == pa.float64():
        values = [value if type(value) is float else _double(value) for value in values]
    elif field.type == pa.int64():
        values = [value if type(value) is int else None for value in values]
    elif field.type == pa.string():
        values = [None if value is None else as_text(value) for value in values]
    return pa.array(values, field.type)
