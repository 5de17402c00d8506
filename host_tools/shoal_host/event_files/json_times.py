"""Reads the times of JSON events from the fields that `--time-column` names. The data keep those fields."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from decimal import Decimal
from typing import Any

from shoal.base.decimals import exact_value
from shoal.errors import InvalidRequest
from shoal.model.series.series import field_name, field_path, leaves, value_at
from shoal_host.event_files.cells import shown
from shoal_host.event_files.dates import check_day_is_whole
from shoal_host.event_files.layout import TableOptions
from shoal_host.event_files.own_times import storable
from shoal_host.event_files.records import Record
from shoal_host.event_files.repeated_hour import TimedRow
from shoal_host.event_files.times import checked_format, time_reader


def with_times(records: Iterable[Record], options: TableOptions) -> Iterator[TimedRow]:
    """Yield each record with the time in its data. Raises InvalidRequest."""
    time_format = options.time_format and checked_format(options.time_format)
    read_time = time_reader(
        time_format, options.time_zone, " ; ".join(options.time_columns), options.found_order
    )
    for record, data, text in time_texts(records, options):
        if not time_format:
            check_day_is_whole(text, _texts(data))
        try:
            when = storable(read_time(text))
        except ValueError as error:
            raise InvalidRequest(
                f"line {record.line}, field {' and '.join(map(shown, options.time_columns))}: {shown(text)} {error}"
            ) from error
        yield TimedRow(record.line, record.event, when)


def time_texts(records: Iterable[Record], options: TableOptions) -> Iterator[tuple[Record, Any, str]]:
    """Yield each record with its data and the text of its time. Raises InvalidRequest."""
    paths = {name: field_path(name, "--time-column") for name in options.time_columns}
    for record in records:
        data = exact_value(record.event.data, None)
        texts = [_as_text(value_at(data, path), name, record.line) for name, path in paths.items()]
        yield record, data, " ".join(texts)


def _texts(data: Any) -> Iterator[tuple[str, str]]:
    for steps, value in leaves(data):
        if isinstance(value, str):
            yield field_name(steps), value


def _as_text(value: Any, name: str, line: int) -> str:
    if isinstance(value, str):
        return value.strip()
    if type(value) is int:
        return str(value)
    if isinstance(value, float | Decimal):
        # Some programs write a Unix time with an exponent. A double still has its microseconds.
        return f"{Decimal(repr(float(value))):f}"
    raise InvalidRequest(
        f"line {line} has no time in the field {shown(name)}: correct the line, or pass another --time-column. "
        "Name a nested field with dots, as in meta.time"
    )
