"""Exports events as Parquet, with the columns of the CSV export. Importing this module needs the extra `parquet`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import datetime
from typing import Any, BinaryIO, Final

import pyarrow as pa
import pyarrow.parquet as pq

from shoal.types import MAX_VERSION
from shoal_host.event_files.csv_export import EventTable, as_text

_GROUP_CELLS: Final = 500_000
_GROUP_BYTES: Final = 8 * 1024 * 1024
_OWN_TYPES: Final = {"time": pa.timestamp("us", "UTC"), "version": pa.int64()}


def write_parquet(table: EventTable, file: BinaryIO, advance: Callable[[int], object]) -> None:
    """Write the table. Each column gets a type that represents all its values exactly, with text as the fallback."""
    kinds: dict[str, set[str]] = {name: set() for name in table.columns}
    for row, _ in table.rows():
        for name, value in row.items():
            if value is not None:
                kinds[name].add(_kind(value))
    schema = pa.schema([(name, _OWN_TYPES.get(name) or _type(found)) for name, found in kinds.items()])
    with pq.ParquetWriter(file, schema, compression="zstd") as writer:
        for rows in _row_groups(table):
            writer.write_table(pa.table([_column(field, rows) for field in schema], schema=schema))
            advance(len(rows))


def _kind(value: object) -> str:
    if type(value) is int and abs(value) > MAX_VERSION:  # a 64-bit float cannot hold this integer exactly
        return "long" if -(2**63) <= value < 2**63 else "str"
    return type(value).__name__


def _type(kinds: set[str]) -> Any:
    for held, column_type in (
        ({"bool"}, pa.bool_()),
        ({"int", "long"}, pa.int64()),
        ({"int", "float"}, pa.float64()),
    ):
        if kinds and kinds <= held:
            return column_type
    return pa.string()


def _row_groups(table: EventTable) -> Iterator[list[dict[str, Any]]]:
    rows, held = [], 0
    for row, size in table.rows():
        rows.append(row)
        held += size
        if held >= _GROUP_BYTES or len(rows) * len(table.columns) >= _GROUP_CELLS:
            yield rows
            rows, held = [], 0
    if rows:
        yield rows


def _column(field: Any, rows: list[dict[str, Any]]) -> Any:
    values: list[Any] = [row.get(field.name) for row in rows]
    if field.name == "time":
        values = [*map(datetime.fromisoformat, values)]
    elif field.type == pa.string():
        values = [None if value is None else as_text(value) for value in values]
    return pa.array(values, field.type)
