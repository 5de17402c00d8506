"""Reads events from a CSV or TSV table with column names.

Cells are stored as stripped text, because digits may be an article code or a telephone number. Only the columns that
the caller names are parsed as numbers, times or event types.

`_open` finds the header, skips the titles above it and the units below it, and connects these generators:

1. `_rows` splits the lines into cells.
2. `_without_totals` drops the rows of totals at the end.
3. `_complete` drops repeated headings and truncated rows.
4. `_events` converts each row with `_Table`, which knows what each column is for.

`_records` then gives the events their times. Every row that is dropped causes a warning, unless it is blank.

The generators recognise damage from the state of `lines`, which describes the line that was read last: `follows_zeros`
is true after the NUL bytes of a power cut, and `has_end` is false for an unfinished last line. Steps 2 and 3 hold
back rows that look like totals or are too short. If such a row is passed on after all, the state describes a later
line. Every other row passes all steps before the next line is read.
"""

# Event ids are derived from the rows, so that a file that is imported again is stored once. Older releases derived each
# id from all preceding rows, stored rows of units as events, and misread some times. To reproduce their ids, this
# module also passes on the rows of units (`Record.is_units`) and the wrong times (`_Table.misread_time`).

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Callable, Iterator
from datetime import datetime
from itertools import islice
from typing import Final, NamedTuple, TypeVar

import msgspec

from shoal.errors import InvalidRequest
from shoal.model.encoding.names import check_writable_stream_id
from shoal.system.text_files import not_utf8
from shoal.types import JSON, Limits, NewEvent
from shoal_host.event_files.by_stream import by_stream
from shoal_host.event_files.cells import NotNumberError, number_reader, shown
from shoal_host.event_files.csv_export import LOST_COLUMN, OWN_COLUMNS, unescape_formulas
from shoal_host.event_files.dates import HALF_DAY, check_day_is_whole, read_plain_date
from shoal_host.event_files.layout import Layout, TableOptions, cleaned, find_columns, find_layout, fitted
from shoal_host.event_files.lines import Lines
from shoal_host.event_files.own_times import check_metadata, storable, timed_records
from shoal_host.event_files.records import Record
from shoal_host.event_files.repeated_hour import TimedRow
from shoal_host.event_files.times import EPOCH, checked_format, misread_time, time_reader
from shoal_host.event_files.totals import is_totals, may_be_totals

CELL_CHARS: Final = 16 * 1024 * 1024
"""The maximum length of a cell. A longer cell has probably lost its closing quote."""

_CLOCK: Final = re.compile(r"\d\d?:\d\d[^/]*")
_DATE: Final = re.compile(r"\d{1,4}[-./ ]\w{1,3}[-./ ]\d{1,4}")
_CLOCK_NAME: Final = re.compile(r"(time|hour|(uhr)?zeit|heure|hora|ora|tijd)(?![a-z])", re.IGNORECASE)
_DATE_NAME: Final = re.compile(r"(date|day|datum|fecha|data)(?![a-z])", re.IGNORECASE)
_HALF_DAY_NAME: Final = re.compile(r"a\.?m\W*_?p\.?m|meridie|period", re.IGNORECASE)
_HISTORY: Final = ["entity_id", "state", "last_changed"]
"""The first columns of Home Assistant's history. Only the rows of thermostats and the like have further cells."""
_TOTALS_ROWS: Final = 10
"""The most rows that are held back because they look like totals. If another row follows, they count as data."""
_LIMITS: Final = Limits()
_encode = msgspec.json.encode
_Value = TypeVar("_Value")


class _Row(NamedTuple):
    """The cells of a row, the line in which it begins, and an error message if the row is not UTF-8."""

    line: int
    cells: list[str]
    undecodable: str | None


class _BadCell(InvalidRequest):
    """A cell cannot be parsed as its column's type. `facts["column"]` is the column number, starting at 1."""


def read_table_events(
    lines: Lines, form: TableOptions, common: NewEvent, no_readings: Counter[str]
) -> Iterator[Record]:
    """Yield an event for each row, with the type, tags and metadata of `common`. Raises InvalidRequest.

    In a number column, a word such as "n/a" becomes null. Such cells are counted per column in `no_readings`.
    """
    units, rows = _open(lines, form, common, no_readings)
    yield from units
    yield from _records(rows, lines, form)


def read_table_streams(
    lines: Lines,
    form: TableOptions,
    common: NewEvent,
    no_readings: Counter[str],
    on_row: Callable[[], object],
) -> Iterator[tuple[str, Iterator[Record]]]:
    """Read a whole table that has a stream column, and then yield each stream's id and events.

    `on_row` is called for each row that is read. Raises InvalidRequest, OSError.
    """

    def counted() -> Iterator[TimedRow]:
        for row in _open(lines, form, common, no_readings)[1]:
            on_row()
            yield row

    for stream_id, rows in by_stream(counted()):
        yield stream_id, _records(rows, lines, form)


def _open(
    lines: Lines, form: TableOptions, common: NewEvent, no_readings: Counter[str]
) -> tuple[list[Record], Iterator[TimedRow]]:
    """Read the headings. Return the rows of units that earlier releases stored, and the rows of data."""
    csv.field_size_limit(CELL_CHARS)
    layout = find_layout(lines, form)
    titles = list(islice(lines, layout.title_lines))
    if any(title.strip(b',;" \t') for title in titles):
        which = "line 1" if lines.number == 1 else f"lines 1 to {lines.number}"
        lines.warn(f"left out {which} above the column names")
    rows = _rows(lines, layout.separator)
    header = next(rows, None)
    if header is None:
        return [], iter(())
    # Such a table was written by `shoal read` or `shoal export`.
    if tuple(header.cells[: len(OWN_COLUMNS)]) == OWN_COLUMNS:
        header = _unescape_row(header)
        rows = map(_unescape_row, rows)
        if LOST_COLUMN in header.cells:
            lines.warn(f"the column {LOST_COLUMN} marks lost events, whose rows become ordinary events")
    table = _Table(header, layout, form, common, no_readings, warn=lines.warn)
    if len(table.times) > len(form.time_columns):
        lines.warn(f"times are read from the columns {table.named(table.times)} together")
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
            unit_records.append(Record(units.line, table.event(units)[0], is_units=True))
    no_readings.clear()  # A dash among the units is not a missing reading.
    rows = _without_totals(rows, lines, layout, table.times)
    return unit_records, _events(_complete(rows, lines, table, headings), lines, table)


def _without_totals(rows: Iterator[_Row], lines: Lines, layout: Layout, times: list[int]) -> Iterator[_Row]:
    """Yield the rows, except for the rows of totals that end the table."""
    held: list[_Row] = []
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


def _records(events: Iterator[TimedRow], lines: Lines, form: TableOptions) -> Iterator[Record]:
    return (
        timed_records(events, lines) if form.time_columns else (Record(row.line, row.event) for row in events)
    )


def _unescape_row(row: _Row) -> _Row:
    return row._replace(cells=[*map(unescape_formulas, row.cells)])


def _rows(lines: Lines, separator: str) -> Iterator[_Row]:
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
            yield _Row(line, cells, next(iter(undecodable), None))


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


def _complete(rows: Iterator[_Row], lines: Lines, table: _Table, headings: list[list[str]]) -> Iterator[_Row]:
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
        # they have no valid time, or if NUL bytes show the restart. Otherwise `_Table.event` refuses repeated names.
        if row.cells in headings and (table.times or lines.follows_zeros):
            lines.warn(f"left out line {row.line}, which repeats the column names or units")
        # `fitted` drops surplus empty cells at the end, and adds empty ones for last columns that have no name.
        elif len(fitted(row.cells, table.names)) < table.fewest_cells:
            if lines.follows_zeros:
                lines.warn(f"left out the rest of line {row.line}, which has too few cells")
            else:
                short = row
        else:
            yield row
    if short is not None:
        lines.warn(
            f"left out line {short.line}, the last row, which has only {len(short.cells)} of {len(table.names)} cells"
        )


def _events(rows: Iterator[_Row], lines: Lines, table: _Table) -> Iterator[TimedRow]:
    """Yield an event for each row, skipping rows that fail to parse because they were truncated."""
    began = False
    for row in rows:
        try:
            event, when = table.event(row)
            stream_id = table.stream_id(row)
        except _BadCell as error:
            first_is_cut = lines.follows_zeros and error.facts["column"] == 1
            last_is_cut = not lines.has_end and error.facts["column"] == len(row.cells)
            # Before the first valid row, a bad cell may just as well mean wrong options.
            if not (began and (first_is_cut or last_is_cut)):
                raise
            lines.warn(f"left out a row that seems to be half written: {error.detail}")
            continue
        began = True
        lines.warn_of_missing_part()
        yield TimedRow(row.line, event, when, table.misread_time(row, when), stream_id)


class _Table:
    """Converts the rows of a table to events, according to the table's header and the caller's options."""

    def __init__(
        self,
        header: _Row,
        layout: Layout,
        form: TableOptions,
        common: NewEvent,
        no_readings: Counter[str],
        *,
        warn: Callable[[str], None],
    ) -> None:
        if header.undecodable:
            raise InvalidRequest(header.undecodable)
        self._line = header.line
        self.names = header.cells
        self._common = common
        self._no_readings = no_readings
        self._type = None if form.type_column is None else self._find_columns(form.type_column)[0]
        self._stream = None if form.stream_column is None else self._find_columns(form.stream_column)[0]
        self._form = form
        self._warn = warn
        self._with_text: set[int] = set()
        """The indexes of the number columns whose text cells have already caused a warning."""
        time_format = form.time_format and checked_format(form.time_format)
        self.times = self._find_time_columns(time_format, layout.first_row)
        self._check_time_is_whole(time_format, layout.first_row)
        if self.times:
            check_metadata(common.metadata, f"the column {self.named(self.times)}")
        headings = [fitted(row, self.names) for row in (self.names, *layout.unit_rows)]
        heading = " ; ".join(row[at] for row in headings for at in self.times)
        self._read_time = time_reader(time_format, form.time_zone, heading)
        self._read_number = number_reader(form.decimal, warn, with_commas_between=layout.separator == ",")
        self._numbers = {
            at for pattern in form.number_columns for at in self._find_columns(pattern, wildcards=True)
        }
        not_data = {self._stream, self._type, *self.times} - {None}
        self._data = [at for at in range(len(self.names)) if at not in not_data]
        is_history = (
            self._stream is not None and self.names[: len(_HISTORY)] == _HISTORY and not_data <= {0, 1, 2}
        )
        self.fewest_cells = len(_HISTORY if is_history else self.names)
        # Name each field as the caller spelled its column, even if the file's header uses a different letter case.
        # `literal_names` has the column names in the caller's options, except for those with wildcards.
        spelled = {self._find_columns(name)[0]: name for name in form.literal_names}
        self._fields = [spelled.get(at, name) for at, name in enumerate(self.names)]
        self._keys = [_encode(name) + b":" for name in self._fields]
        repeated_name = next(
            (name for name, count in Counter(self.names).items() if name and count > 1), None
        )
        if repeated_name is not None:
            raise InvalidRequest(
                f"line {self._line} has the column name {shown(repeated_name)} twice: rename one of the columns"
            )

    def event(self, row: _Row) -> tuple[NewEvent, datetime]:
        """Return a row's event and its time (`EPOCH` if there is no time column). Raises InvalidRequest."""
        line = row.line
        cells = fitted(row.cells, self.names)
        if row.undecodable:
            raise _BadCell(
                row.undecodable, column=next((at for at, cell in enumerate(cells, 1) if "\ufffd" in cell), 0)
            )
        if not self.fewest_cells <= len(cells) <= len(self.names):
            raise InvalidRequest(
                f"line {line} has {len(cells)} cells, but line {self._line} has {len(self.names)} column names: put "
                "cells that contain the separator in quotes, and complete or remove rows that are cut short"
                + (
                    ""
                    if self._form.literal_names
                    else f". If line {self._line} is a title, name a column with --time-column or --number-column"
                )
            )
        if cells == self.names:
            raise InvalidRequest(
                f"line {line} has the column names again: remove it, or send what follows as a file of its own"
            )
        when = self._read(line, self.times, cells, self._time) if self.times else EPOCH
        members = [self._member(line, at, cells) for at in self._data if at < len(cells)]
        event = msgspec.structs.replace(
            self._common,
            event_type=self._common.event_type if self._type is None else cells[self._type],
            data=b"{" + b",".join(filter(None, members)) + b"}",
            data_content_type=JSON,
        )
        return event, when

    def stream_id(self, row: _Row) -> str:
        """Return the id of a row's stream, or "" if there is no stream column. Raises InvalidRequest."""
        if self._stream is None:
            return ""
        return self._read(row.line, [self._stream], fitted(row.cells, self.names), self._stream_id)

    def _stream_id(self, cell: str) -> str:
        if not cell:
            raise ValueError("names no stream: fill in the cell, or remove the row")
        stream_id = self._form.stream_prefix + cell
        try:
            check_writable_stream_id(stream_id, _LIMITS, "the id")
        except InvalidRequest as error:
            raise ValueError(
                f"cannot name a stream ({error.detail}): change the cell or the prefix"
            ) from error
        return stream_id

    def misread_time(self, row: _Row, when: datetime) -> datetime | None:
        """Return the time that older releases of shoal parsed from `row`, or None if they parsed it correctly.

        `when` is the correct time.
        """
        if len(self.times) != 1 or self._form.time_format is None:
            return None
        text = fitted(row.cells, self.names)[self.times[0]]
        misread = misread_time(text, self._form.time_format, self._form.time_zone)
        return None if misread is None or misread == when or not 1 < misread.year < 9999 else misread

    def named(self, columns: list[int]) -> str:
        """Return the names of the columns with the given indexes, formatted for a message."""
        return " and ".join(shown(self.names[at]) for at in columns)

    def _time(self, text: str) -> datetime:
        return storable(self._read_time(text))

    def _member(self, line: int, at: int, cells: list[str]) -> bytes:
        """Encode the cell in column `at` as the JSON object member `"name":value`.

        Return b"" if the cell is empty and its column has no name.
        """
        cell = cells[at]
        if not self.names[at]:
            if not cell:
                return b""
            raise InvalidRequest(
                f"line {line} has {shown(cell)} in column {at + 1}, which has no name in line {self._line}"
            )
        if at not in self._numbers:
            return self._keys[at] + _encode(cell)
        try:
            number = self._read(line, [at], cells, self._read_number)
        except _BadCell as error:
            # Where sensors share a column, some report numbers and others report states such as "on".
            if self._stream is None or not isinstance(error.__cause__, NotNumberError):
                raise
            if at not in self._with_text:
                self._with_text.add(at)
                self._warn(
                    f"line {line}, column {self.named([at])}: {shown(cell)} is not a number, so it is stored as text, "
                    "and so are other such cells of this column"
                )
            return self._keys[at] + _encode(cell)
        if number is None and cell:
            self._no_readings[self._fields[at]] += 1
        return self._keys[at] + (number or "null").encode()

    def _read(self, line: int, columns: list[int], cells: list[str], read: Callable[[str], _Value]) -> _Value:
        text = " ".join([cells[at] for at in columns])
        try:
            return read(text)
        except ValueError as error:
            raise _BadCell(
                f"line {line}, column {self.named(columns)}: {shown(text)} {error}",
                # Of several columns, name the one at the edge of the row, where `_events` allows for a truncated cell.
                column=1 if 0 in columns else max(columns) + 1,
            ) from error

    def _find_time_columns(self, time_format: str | None, first_row: list[str]) -> list[int]:
        """Return the indexes of the time columns.

        If the date and the time of day are in two columns, both are returned, even if the caller named only one.
        """
        named = list(dict.fromkeys(self._find_columns(name)[0] for name in self._form.time_columns))
        cells = dict(enumerate(first_row[: len(self.names)]))
        clocks = [at for at, cell in cells.items() if _CLOCK.fullmatch(cell) and not _DATE.search(cell)]
        dates = [at for at, cell in cells.items() if _DATE.fullmatch(cell) or read_plain_date(cell)]
        # %H, %I and %X read the hour. "%Y %H" stands in for ISO 8601, the default, whose date precedes its hour.
        hour = re.search(r"%[HIX]", time_format or "%Y %H")
        if not named or hour is None:
            return named
        # A column that the user did not name is added only if its name also suggests a date or a time of day.
        if len(named) == 1:
            dates = [at for at in dates if at in named or _DATE_NAME.match(self.names[at])]
            clocks = [at for at in clocks if at in named or _CLOCK_NAME.match(self.names[at])]
        else:
            dates, clocks = ([at for at in found if at in named] for found in (dates, clocks))
        if len(dates) != 1 or len(clocks) != 1 or not set(named) <= {*dates, *clocks}:
            return named
        # The cells are joined in this order, which must be that of the format.
        return clocks + dates if hour.start() == 0 else dates + clocks

    def _check_time_is_whole(self, time_format: str | None, first_row: list[str]) -> None:
        """Raise InvalidRequest if the time columns seem to be incomplete.

        That is the case if another column appears to hold the time of day, or AM/PM.
        """
        cells = dict(enumerate(first_row[: len(self.names)]))
        time = " ".join(cells.pop(at, "") for at in self.times)
        # The times are bare dates unless the format has no % (a unit of Unix time) or reads an hour (%H, %I, %X, %c),
        # or the cell shows a time of day anyway.
        is_date = (
            not re.search(r"^[^%]*$|%[HIXc]", time_format) and ":" not in time
            if time_format
            else read_plain_date(time)
        )
        # A time that ends in 8:15 may belong to either half of the day, whereas one that ends in 20:15 cannot.
        is_ambiguous = re.search(r"(?<![\d:+-])(0?[1-9]|1[0-2]):\d\d[\d:.]*$", time)
        for at, cell in cells.items():
            name = self.names[at]
            is_clock = _CLOCK.fullmatch(cell) and _CLOCK_NAME.search(name)
            # Without a format, nobody has asked for whole days, so the name suffices even if this cell is empty.
            may_be_clock = (cell.isdigit() or time_format is None) and _CLOCK_NAME.fullmatch(name)
            if is_date and (is_clock or may_be_clock):
                part = "the time of day"
                directives = "%H:%M"
            elif (
                is_ambiguous
                and HALF_DAY.fullmatch(cell)
                and (at - 1 in self.times or _HALF_DAY_NAME.search(name))
            ):
                part = "AM or PM"
                directives = "%I:%M %p"
            else:
                continue
            raise InvalidRequest(
                f"column {shown(name)} seems to hold {part}, which the times would lose: pass it as another "
                f"--time-column, and give a --time-format that ends in '{directives}'. If it holds something else, "
                "rename it and move it away from the time columns"
            )
        if time_format is None:
            check_day_is_whole(time, ((self.names[at], cell) for at, cell in cells.items()))

    def _find_columns(self, pattern: str, *, wildcards: bool = False) -> list[int]:
        """Return the indexes of the columns that match `pattern`. Raises InvalidRequest if none match."""
        found = find_columns(pattern, self.names, wildcards=wildcards)
        if not found:
            there = ", ".join(map(shown, self.names))
            raise InvalidRequest(
                f"line {self._line} has no column {shown(pattern)}. Its columns are {there:.500}: "
                "pass one of these columns"
            )
        if not wildcards and len({self.names[at] for at in found}) > 1:
            raise InvalidRequest(
                f"line {self._line} has the columns {self.named(found)}, which all match {shown(pattern)}: "
                "write one of these names exactly"
            )
        return found
