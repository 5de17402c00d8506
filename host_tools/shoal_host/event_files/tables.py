"""Reads events from a CSV or TSV table with column names.

Cells are stored as stripped text, because digits may be an article code or a telephone number. Only the columns that
the caller names are parsed as numbers, times or event types.

`open_table` finds the header, skips the titles above it and the units below it, and connects the first three of
these generators:

1. `_rows` splits the lines into cells.
2. `_without_totals` drops the rows of totals at the end.
3. `_complete` drops repeated headings and truncated rows.
4. `_events` converts each row with `Columns`, which knows what each column is for.

`_records` then gives the events their times. Every row that is dropped causes a warning, unless it is blank.

The generators recognise damage from the state of `lines`, which describes the line that was read last: `follows_zeros`
is true after the NUL bytes of a power cut, and `has_end` is false for an unfinished last line. Steps 2 and 3 hold
back rows that look like totals or are too short. If such a row is passed on after all, the state describes a later
line. Every other row passes all steps before the next line is read.
"""

# Event ids are derived from the rows, so that a file that is imported again is stored once. Older releases derived each
# id from all preceding rows, stored rows of units as events, and misread some times. To reproduce their ids, this
# module also passes on the rows of units (`Record.is_units`) and the wrong times (`Columns.misread_time`).

from __future__ import annotations

import csv
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from itertools import islice
from typing import Final, NamedTuple

from shoal.errors import InvalidRequest
from shoal.system.text_files import not_utf8
from shoal.types import NewEvent
from shoal_host.event_files.cells import shown
from shoal_host.event_files.csv_export import LOST_COLUMN, OWN_COLUMNS, unescape_formulas
from shoal_host.event_files.layout import Layout, TableOptions, cleaned, find_layout, fitted
from shoal_host.event_files.lines import Lines
from shoal_host.event_files.own_times import timed_records
from shoal_host.event_files.records import Record
from shoal_host.event_files.repeated_hour import TimedRow
from shoal_host.event_files.spool import Spool
from shoal_host.event_files.table_columns import BadCell, Columns, Row
from shoal_host.event_files.totals import is_totals, may_be_totals

CELL_CHARS: Final = 16 * 1024 * 1024
"""The maximum length of a cell. A longer cell has probably lost its closing quote."""

_TOTALS_ROWS: Final = 10
"""The most rows that are held back because they look like totals. If another row follows, they count as data."""

WatchRows = Callable[[Columns, Row], None]
"""Gets each row that becomes an event, unless its first cell may have been cut by a power cut."""


class Table(NamedTuple):
    """A table whose headings have been read. `unit_records` are the rows of units that earlier releases stored."""

    columns: Columns
    unit_records: list[Record]
    rows: Iterator[Row]


def read_table_events(
    lines: Lines,
    form: TableOptions,
    common: NewEvent,
    no_readings: Counter[str],
    watch: WatchRows | None = None,
) -> Iterator[Record]:
    """Yield an event for each row, with the type, tags and metadata of `common`. Raises InvalidRequest.

    In a number column, a word such as "n/a" becomes null. Such cells are counted per column in `no_readings`.
    """
    if table := open_table(lines, form, common, no_readings):
        yield from table.unit_records
        yield from _records(_events(table.rows, lines, table.columns, watch), lines, form, common)


def read_table_streams(
    lines: Lines,
    form: TableOptions,
    common: NewEvent,
    no_readings: Counter[str],
    watch: WatchRows | None = None,
) -> Iterator[tuple[str, Iterator[Record]]]:
    """Read a whole table that has a stream column, and then yield each stream's id and events.

    Raises InvalidRequest, OSError.
    """
    table = open_table(lines, form, common, no_readings)
    with closing(Spool[TimedRow]()) as by_stream:
        for row in _events(table.rows, lines, table.columns, watch) if table else ():
            by_stream.add(row.stream, row, len(row.event.data))
        for stream_id, rows in by_stream:
            yield stream_id, _records(rows, lines, form, common)


def open_table(lines: Lines, form: TableOptions, common: NewEvent, no_readings: Counter[str]) -> Table | None:
    """Read the headings, or return None if the input is empty. Raises InvalidRequest."""
    csv.field_size_limit(CELL_CHARS)
    layout = find_layout(lines, form)
    titles = list(islice(lines, layout.title_lines))
    if any(title.strip(b',;" \t') for title in titles):
        which = "line 1" if lines.number == 1 else f"lines 1 to {lines.number}"
        lines.warn(f"left out {which} above the column names")
    rows = _rows(lines, layout.separator)
    header = next(rows, None)
    if header is None:
        return None
    # Such a table was written by `shoal read` or `shoal export`.
    if tuple(header.cells[: len(OWN_COLUMNS)]) == OWN_COLUMNS:
        header = _unescape_row(header)
        rows = map(_unescape_row, rows)
        if LOST_COLUMN in header.cells:
            lines.warn(f"the column {LOST_COLUMN} marks lost events, whose rows become ordinary events")
    columns = Columns(header, layout, form, common, no_readings, warn=lines.warn)
    if len(columns.times) > len(form.time_columns):
        lines.warn(f"times are read from the columns {columns.named(columns.times)} together")
    headings = [header.cells]
    # These records are not stored. They only serve to reproduce the ids that older releases gave to the later rows.
    unit_records = []
    for at, units in enumerate(islice(rows, len(layout.unit_rows) + layout.has_dashes)):
        lines.warn(f"left out line {units.line}, a row of units: {shown(layout.separator.join(units.cells))}")
        is_dashes = at == len(layout.unit_rows)
        if not is_dashes:
            headings.append(units.cells)
        # Keep only the rows that could have been stored as data. Units are no valid time or number, whereas a dash
        # passes as a missing number. A table with a stream column does not use these records.
        if not (form.time_columns or form.stream_column or units.undecodable) and (
            is_dashes or not form.number_columns
        ):
            unit_records.append(Record(units.line, columns.event(units)[0], is_units=True))
    no_readings.clear()  # A dash among the units is not a missing reading.
    rows = _without_totals(rows, lines, layout, columns.times)
    return Table(columns, unit_records, _complete(rows, lines, columns, headings))


def _without_totals(rows: Iterator[Row], lines: Lines, layout: Layout, times: list[int]) -> Iterator[Row]:
    """Yield the rows, except for the rows of totals that end the table."""
    held: list[Row] = []
    last = None
    for row in rows:
        if last is not None and len(held) < _TOTALS_ROWS and is_totals(row.cells, layout.first_row, times):
            held.append(row)
            continue
        yield from held
        held = []
        last = row
        yield row
    for row in held:
        lines.warn(f"left out line {row.line}, a row of totals: {shown(layout.separator.join(row.cells))}")
    if last is not None and not times and may_be_totals(last.cells):
        lines.warn(
            f"line {last.line} may be a row of totals, but is stored because it could also be a reading"
        )


def _records(
    events: Iterable[TimedRow], lines: Lines, form: TableOptions, common: NewEvent
) -> Iterator[Record]:
    if form.time_columns:
        return timed_records(events, lines, common.metadata)
    return (Record(row.line, row.event) for row in events)


def _unescape_row(row: Row) -> Row:
    return Row(row.line, [*map(unescape_formulas, row.cells)], row.undecodable)


def _rows(lines: Lines, separator: str) -> Iterator[Row]:
    """Yield each row that is not blank. Raises InvalidRequest."""
    undecodable: list[str] = []
    texts = _decoded(lines, undecodable)
    reader = csv.reader(texts, delimiter=separator, skipinitialspace=True, strict=True)
    while True:
        line = lines.number + 1
        undecodable.clear()
        try:
            row = next(reader, None)
        except csv.Error as error:
            # "end of data" means that the input ends within quotes. A `growing` file is still being written.
            is_unfinished = "end of data" in str(error) and (lines.growing or not lines.has_end)
            # In a growing file, the closing quote may yet come. Otherwise only a single line that lacks its end or
            # its start is dropped, because a stray quote that spans several lines may have swallowed valid rows.
            if (is_unfinished and lines.growing) or (
                line == lines.number and (is_unfinished or lines.follows_zeros)
            ):
                lines.warn(f"left out the incomplete row that begins in line {line}")
                continue
            raise InvalidRequest(
                f"the row that begins in line {line} is not CSV ({error}): a cell that begins with a quote must end "
                "with one, and quotes in it are written twice"
            ) from error
        if row is None:
            return
        if any(cells := cleaned(row)):
            yield Row(line, cells, undecodable[0] if undecodable else None)


def _decoded(lines: Lines, undecodable: list[str]) -> Iterator[str]:
    for line in lines:
        if lines.follows_zeros and line.count(b'"') % 2:  # an unmatched quote would swallow the next rows
            lines.warn(f"left out the rest of line {lines.number}, which is incomplete")
            yield "\n"
            continue
        try:
            text = line.decode()
        except UnicodeDecodeError as error:
            undecodable.append(f"line {lines.number} is not UTF-8; {not_utf8(error)}")
            text = line.decode(errors="replace")
        yield text + "\n"


def _complete(
    rows: Iterator[Row], lines: Lines, columns: Columns, headings: list[list[str]]
) -> Iterator[Row]:
    """Yield the data rows, skipping repeated headings and truncated rows.

    A row counts as truncated if it has too few cells, and is either the last row or next to NUL bytes. A power cut can
    leave NUL bytes in a file.
    """
    # A row with too few cells waits here, because only what follows it shows whether it was truncated.
    short = None
    for row in rows:
        if short is not None and not lines.follows_zeros:
            yield short
        elif short is not None:
            lines.warn(f"left out line {short.line}, which has too few cells")
        short = None
        # A logger that restarts may write its headings again. They are dropped only if they cannot be data, because
        # they have no valid time, or if NUL bytes show the restart. Otherwise `Columns.event` refuses repeated names.
        if row.cells in headings and (columns.times or lines.follows_zeros):
            lines.warn(f"left out line {row.line}, which repeats the column names or units")
        # `fitted` drops surplus empty cells at the end, and adds empty ones for last columns that have no name.
        elif len(fitted(row.cells, columns.names)) < columns.fewest_cells:
            if lines.follows_zeros:
                lines.warn(f"left out the rest of line {row.line}, which has too few cells")
            else:
                short = row
        else:
            yield row
    if short is not None:
        lines.warn(
            f"left out line {short.line}, the last row, which has only {len(short.cells)} of {len(columns.names)} cells"
        )


def _events(
    rows: Iterator[Row], lines: Lines, columns: Columns, watch: WatchRows | None
) -> Iterator[TimedRow]:
    """Yield an event for each row, skipping rows that fail to parse because they were truncated."""
    began = False
    for row in rows:
        try:
            event, when = columns.event(row)
            stream_id = columns.stream_id(row)
        except BadCell as error:
            first_is_cut = lines.follows_zeros and error.facts["column"] == 1
            last_is_cut = not lines.has_end and error.facts["column"] == len(row.cells)
            # Before the first valid row, a bad cell may just as well mean wrong options.
            if not (began and (first_is_cut or last_is_cut)):
                raise
            lines.warn(f"left out a row that seems to be half written: {error.detail}")
            continue
        began = True
        if watch is not None and not lines.follows_zeros:
            watch(columns, row)
        lines.warn_of_missing_part()
        yield TimedRow(row.line, event, when, columns.misread_time(row, when), stream_id)
