"""The options of `shoal append` for CSV and TSV input. Cells are text unless an option sets their column's type."""

from __future__ import annotations

import functools
from collections.abc import Callable
from datetime import datetime, tzinfo
from typing import Any
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import click

from shoal_host.arguments.options import with_options
from shoal_host.event_files.layout import TableOptions
from shoal_host.event_files.times import checked_format
from shoal_host.terminal.exits import one_line


def _parse_zone(text: str) -> tzinfo | None:
    try:
        return datetime.strptime(text, "%z").tzinfo if text.startswith(("+", "-")) else ZoneInfo(text)
    except (ValueError, OSError, ZoneInfoNotFoundError):
        raise ValueError(f"{one_line(text)!r} is not a zone such as Europe/Berlin, UTC or +01:00") from None


def _check_time_format(text: str) -> str:
    try:
        checked_format(text)
    except ValueError as error:
        raise ValueError(one_line(f"{text!r} {error}")) from error
    return text


_OPTIONS = (
    click.option(
        "--stream-column",
        metavar="COLUMN",
        help="Column that names each row's stream. STREAM is then the prefix of each stream id, and may be ''.",
    ),
    click.option(
        "--type-column",
        metavar="COLUMN",
        help="Column that holds each event's type. Pass - for the TYPE argument.",
    ),
    click.option(
        "--time-column",
        "time_columns",
        multiple=True,
        metavar="COLUMN",
        help="Column or JSON field with the event's time, which is also written in UTC to the metadata key "
        "`occurred_at`. Repeat the option if date and time are in separate columns. '' is a first column without "
        "a name.",
    ),
    click.option(
        "--time-format",
        metavar="FORMAT",
        type=_check_time_format,
        help="How times are written if the file does not show it, e.g. '%m/%d/%Y %H:%M' (see `man strftime`). "
        "For Unix times, their unit: seconds, milliseconds, microseconds or nanoseconds.",
    ),
    click.option(
        "--time-zone",
        type=_parse_zone,
        metavar="ZONE",
        help="Time zone for times that have no offset: Europe/Berlin, UTC, +01:00.",
    ),
    click.option(
        "--number-column",
        "number_columns",
        multiple=True,
        metavar="COLUMN",
        help="Column to read as numbers; * and ? are wildcards. May be repeated. Other columns are read as text.",
    ),
    click.option(
        "--decimal",
        type=click.Choice(["point", "comma"]),
        help="Decimal sign in the columns of numbers, if no cell such as 11,5 or 11.5 shows it.",
    ),
)


def table_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options for reading tabular files. The command receives them as `table`, or None if unused."""

    @functools.wraps(command)
    def with_table(
        stream_column: str | None,
        type_column: str | None,
        time_columns: tuple[str, ...],
        time_format: str | None,
        time_zone: tzinfo | None,
        number_columns: tuple[str, ...],
        decimal: str | None,
        **rest: Any,
    ) -> Any:
        if not time_columns and (time_format or time_zone):
            raise click.UsageError("name the column with the times, as in --time-column measured_at")
        if decimal and not number_columns:
            raise click.UsageError(
                "name the columns that hold numbers, as in --number-column celsius, or '*' for all"
            )
        table = TableOptions(
            type_column=type_column,
            time_columns=time_columns,
            number_columns=number_columns,
            time_format=time_format,
            time_zone=time_zone,
            decimal=decimal,
            stream_column=stream_column,
        )
        return command(
            table=table
            if stream_column is not None or type_column is not None or time_columns or number_columns
            else None,
            **rest,
        )

    return with_options(with_table, *_OPTIONS)
