"""Finds out what each column of a table is for, and converts a row's cells to an event."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable
from datetime import datetime
from typing import Any, Final

import msgspec

from shoal.errors import InvalidRequest
from shoal.model.encoding.names import check_writable_stream_id
from shoal.types import JSON, Limits, NewEvent
from shoal_host.event_files.cells import NotNumberError, NumberReader, shown
from shoal_host.event_files.dates import HALF_DAY, check_day_is_whole, is_bare_date
from shoal_host.event_files.layout import Layout, TableOptions, find_columns, fitted
from shoal_host.event_files.own_times import check_metadata, storable
from shoal_host.event_files.times import EPOCH, checked_format, misread_time, time_reader

CLOCK: Final = re.compile(r"\d\d?:\d\d[^/]*")
_DATE: Final = re.compile(r"\d{1,4}[-./ ]\w{1,3}[-./ ]\d{1,4}")
CLOCK_NAME: Final = re.compile(r"(time|hour|(uhr)?zeit|heure|hora|ora|tijd)(?![a-z])", re.IGNORECASE)
_DATE_NAME: Final = re.compile(r"(date|day|datum|fecha|data)(?![a-z])", re.IGNORECASE)
_HALF_DAY_NAME: Final = re.compile(r"a\.?m\W*_?p\.?m|meridie|period", re.IGNORECASE)
_HISTORY: Final = ["entity_id", "state", "last_changed"]
"""The first columns of Home Assistant's history. Only the rows of thermostats and the like have further cells."""
_INDEX: Final = "index"
"""The field of a first column without a name. That is what pandas, which writes such columns, calls it."""
_LIMITS: Final = Limits()
_encode = msgspec.json.encode


class Row(msgspec.Struct, frozen=True, gc=False):
    """The cells of a row, the line in which it begins, and an error message if the row is not UTF-8."""

    line: int
    cells: list[str]
    undecodable: str | None

    def text(self, columns: Iterable[int]) -> str:
        """Return the cells with the given indexes, joined by spaces. The row need not have all of them."""
        return " ".join([self.cells[at] for at in columns if at < len(self.cells)])


class BadCell(InvalidRequest):
    """A cell cannot be parsed as its column's type. `facts["column"]` is the column number, starting at 1."""


class Columns:
    """Converts the rows of a table to events, according to the table's header and the caller's options."""

    def __init__(
        self,
        header: Row,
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
        self._common = msgspec.structs.replace(common, data_content_type=JSON)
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
        self._headings = [fitted(row, self.names) for row in (self.names, *layout.unit_rows)]
        self.has_commas_between = layout.separator == ","
        self._read_time = time_reader(time_format, form.time_zone, self.heading(self.times), form.found_order)
        self._number_reader = NumberReader(
            form.decimal, form.found_decimal, warn, with_commas_between=self.has_commas_between
        )
        self.numbers = {
            at for pattern in form.number_columns for at in self._find_columns(pattern, wildcards=True)
        }
        not_data = {self._stream, self._type, *self.times} - {None}
        self.data = [at for at in range(len(self.names)) if at not in not_data]
        """The indexes of the columns that become fields of the data."""
        is_history = (
            self._stream is not None and self.names[: len(_HISTORY)] == _HISTORY and not_data <= {0, 1, 2}
        )
        self.fewest_cells = len(_HISTORY if is_history else self.names)
        # Name each field as the caller spelled its column, even if the file's header uses a different letter case.
        # `literal_names` has the column names in the caller's options, except for those with wildcards.
        spelled = {self._find_columns(name)[0]: name for name in form.literal_names}
        self._fields = [spelled.get(at, name) for at, name in enumerate(self.names)]
        if not self.names[0]:
            self._fields[0] = _INDEX
            while self._fields[0] in self._fields[1:]:
                self._fields[0] += "_"
        self._nameless = [at for at in self.data if not self.names[at]]
        self._data_numbers = [at for at in self.data if at in self.numbers]
        self._keys = [(at, self._fields[at]) for at in self.data]
        repeated_name = next(
            (name for name, count in Counter(self.names).items() if name and count > 1), None
        )
        if repeated_name is not None:
            raise InvalidRequest(
                f"line {self._line} has the column name {shown(repeated_name)} twice: rename one of the columns"
            )

    def event(self, row: Row) -> tuple[NewEvent, datetime]:
        """Return a row's event and its time (`EPOCH` if there is no time column). Raises InvalidRequest."""
        line = row.line
        cells = fitted(row.cells, self.names)
        if row.undecodable:
            raise BadCell(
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
        when = self._time(line, cells) if self.times else EPOCH
        event_type = self._common.event_type if self._type is None else cells[self._type]
        data = _encode(self._members(line, cells))
        return msgspec.structs.replace(self._common, event_type=event_type, data=data), when

    def stream_id(self, row: Row) -> str:
        """Return the id of a row's stream, or "" if there is no stream column. Raises InvalidRequest."""
        if self._stream is None:
            return ""
        cell = fitted(row.cells, self.names)[self._stream]
        try:
            return self._stream_id(cell)
        except ValueError as error:
            raise self._bad_cell(row.line, [self._stream], cell, error) from error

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

    def misread_time(self, row: Row, when: datetime) -> datetime | None:
        """Return the time that older releases of shoal parsed from `row`, or None if they parsed it correctly.

        `when` is the correct time.
        """
        if len(self.times) != 1 or self._form.time_format is None:
            return None
        text = fitted(row.cells, self.names)[self.times[0]]
        misread = misread_time(text, self._form.time_format, self._form.time_zone)
        return None if misread is None or misread == when or not 1 < misread.year < 9999 else misread

    def heading(self, columns: list[int]) -> str:
        """Return the names and units of the columns with the given indexes, which may mention a time zone."""
        return " ; ".join(row[at] for row in self._headings for at in columns)

    def named(self, columns: list[int]) -> str:
        """Return the names of the columns with the given indexes, formatted for a message."""
        return " and ".join(shown(self.names[at]) for at in columns)

    def _time(self, line: int, cells: list[str]) -> datetime:
        text = " ".join([cells[at] for at in self.times])
        try:
            return storable(self._read_time(text))
        except ValueError as error:
            raise self._bad_cell(line, self.times, text, error) from error

    def _members(self, line: int, cells: list[str]) -> dict[str, Any]:
        """Return the members of a row's data. An empty cell in a column without a name gives none."""
        keys = self._keys
        columns = self._data_numbers
        if self._nameless or len(cells) < len(self.names):
            keys = [(at, key) for at, key in keys if at < len(cells) and (self.names[at] or cells[at])]
            columns = [at for at, _ in keys if at in self.numbers]
            for at, _ in keys:
                if at and not self.names[at]:
                    raise InvalidRequest(
                        f"line {line} has {shown(cells[at])} in column {at + 1}, which has no name in line {self._line}"
                    )
        values: list[Any] = [*cells]
        if numbers := columns and self._number_reader.plain([cells[at] for at in columns]):
            for at, number in zip(columns, numbers):  # noqa: B905 - equal lengths; `strict` is slow
                values[at] = msgspec.Raw(number)
        else:
            for at in columns:
                values[at] = self._number(line, at, cells[at])
        return {key: values[at] for at, key in keys}

    def _number(self, line: int, at: int, cell: str) -> msgspec.Raw | str | None:
        """Return the value of a cell in a column of numbers."""
        try:
            number = self._number_reader.read(cell)
        except ValueError as error:
            # Where sensors share a column, some report numbers and others report states such as "on".
            if self._stream is None or not isinstance(error, NotNumberError):
                raise self._bad_cell(line, [at], cell, error) from error
            if at not in self._with_text:
                self._with_text.add(at)
                self._warn(
                    f"line {line}, column {self.named([at])}: {shown(cell)} is not a number, so it is stored as text, "
                    "and so are other such cells of this column"
                )
            return cell
        if number is None and cell:
            self._no_readings[self._fields[at]] += 1
        return None if number is None else msgspec.Raw(number)

    def _bad_cell(self, line: int, columns: list[int], text: str, error: ValueError) -> BadCell:
        return BadCell(
            f"line {line}, column {self.named(columns)}: {shown(text)} {error}",
            # Of several columns, name the one at the edge of the row, where the reader allows for a truncated cell.
            column=1 if 0 in columns else max(columns) + 1,
        )

    def _find_time_columns(self, time_format: str | None, first_row: list[str]) -> list[int]:
        """Return the indexes of the time columns.

        If the date and the time of day are in two columns, both are returned, even if the caller named only one.
        """
        named = list(dict.fromkeys(self._find_columns(name)[0] for name in self._form.time_columns))
        cells = dict(enumerate(first_row[: len(self.names)]))
        clocks = [at for at, cell in cells.items() if CLOCK.fullmatch(cell) and not _DATE.search(cell)]
        dates = [at for at, cell in cells.items() if _DATE.fullmatch(cell) or is_bare_date(cell)]
        # %H, %I and %X read the hour. "%Y %H" stands in for ISO 8601, the default, whose date precedes its hour.
        hour = re.search(r"%[HIX]", time_format or "%Y %H")
        if not named or hour is None:
            return named
        # A column that the user did not name is added only if its name also suggests a date or a time of day.
        if len(named) == 1:
            dates = [at for at in dates if at in named or _DATE_NAME.match(self.names[at])]
            clocks = [at for at in clocks if at in named or CLOCK_NAME.match(self.names[at])]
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
            else is_bare_date(time)
        )
        # A time that ends in 8:15 may belong to either half of the day, whereas one that ends in 20:15 cannot.
        is_ambiguous = re.search(r"(?<![\d:+-])(0?[1-9]|1[0-2]):\d\d[\d:.]*$", time)
        for at, cell in cells.items():
            name = self.names[at]
            is_clock = CLOCK.fullmatch(cell) and CLOCK_NAME.search(name)
            # Without a format, nobody has asked for whole days, so the name suffices even if this cell is empty.
            may_be_clock = (cell.isdigit() or time_format is None) and CLOCK_NAME.fullmatch(name)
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
