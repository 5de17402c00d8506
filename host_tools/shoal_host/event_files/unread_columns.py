"""Finds the dates and numbers that an import would store as mere text, and the options that would read them."""

from __future__ import annotations

import re
import shlex
from collections import Counter
from collections.abc import Iterable, Iterator
from datetime import UTC, tzinfo
from itertools import chain, islice
from typing import Final

from shoal.base.text import escape_controls
from shoal.model.series.series import number_in
from shoal_host.event_files.cells import NO_READING, has_sign, numbers_in, shown
from shoal_host.event_files.conventions import Decision
from shoal_host.event_files.deciding_cells import decide_order
from shoal_host.event_files.layout import TableOptions
from shoal_host.event_files.table_columns import CLOCK, Columns, Row
from shoal_host.event_files.times import (
    checked_format,
    fitting_formats,
    fitting_unit,
    may_be_time,
    time_reader,
)

FIRST_ROWS: Final = 100
"""A column of dates is recognised by this many rows at the start of the table."""
_COUNTED_CHARS: Final = 64 * 1024
"""Rows are collected up to this size, so that the equal cells of a column are looked at only once."""
_CODE: Final = re.compile(r"-?[\d.,]+|\d+([-_ ])\d\d?\1\d\d?")
"""Matches the dates that could also be ids or versions: 1772352900, 20260110, 1.2.26 and 41-10-1."""
_WHOLE_DATE: Final = re.compile(r"[12]\d{3}-\d\d-\d\d|\d\d?\.\d\d?\.[12]\d{3}\.?")
"""Matches those matches of `_CODE` that are dates beyond doubt."""
_TIME_NAME: Final = re.compile(
    r"(?i:(?<![a-z])(time|date|datum|zeit|heure|hora|fecha|tijd)|stamp|epoch|unix|_(at|ts)$"
    r"|^(ts?|dt|day|tag|)$)|[a-z](Time|Date|At)(?![a-z])"
)
"""Matches names such as Datum, measured_at and dateTime, and the lack of a name, but not uptime or lifetime_wh."""
_ADDRESS: Final = re.compile(r"\d{1,3}(\.\d{3}){3}")
"""Matches an IP address such as 192.168.178.100, which could also be a number with points between its thousands."""
_FRACTION: Final = re.compile(r"-?(?:0|[1-9][0-9]{0,8})\.[0-9]{1,9}")
_UTC: Final = " --time-zone UTC"
_OTHER_ZONE: Final = " (replace UTC if the times are in another zone, such as Europe/Berlin)"


def unread_dates(columns: Columns, rows: Iterator[Row]) -> list[str]:
    """Return a warning if the table has a column of dates, but none is named."""
    first = [] if columns.times else [*islice(rows, FIRST_ROWS)]
    if not (found := _time_columns(columns, first)):
        return []
    order = decide_order((row.line, row.text(found)) for row in chain(first, rows))
    texts = [row.text(found) for row in first if _is_date(row.text(found[:1]), is_named=True)]
    named = " ".join(_option("--time-column", columns.names[at]) for at in found)
    ways = [*_ways_to_read(texts, columns.heading(found), order)] or [("", "")]
    remedy = ", or ".join(f"{named}{options}{purpose}" for options, purpose in ways)
    return [
        (
            f"the column {columns.named(found[:1])} has dates such as {shown(texts[0])}, but each row would get the "
            f"time of the import. Add {remedy} to keep the dates{_OTHER_ZONE if _UTC in ways[0][0] else ''}"
        )
    ]


class UnreadNumbers:
    """Looks at the columns that no option names, while the rows of a table are converted."""

    def __init__(self) -> None:
        self._columns: Columns | None = None
        self._numbers: dict[int, _Numbers] = {}
        self._rows: list[list[str]] = []
        self._chars = 0

    def watch(self, columns: Columns, row: Row) -> None:
        """Take the next row."""
        if self._columns is None:
            self._columns = columns
            self._numbers = {at: _Numbers() for at in columns.data if at not in columns.numbers}
        if self._numbers:
            self._rows.append(row.cells)
            self._chars += len(",".join(row.cells))
            if self._chars >= _COUNTED_CHARS:
                self._count()

    def warnings(self, options: TableOptions) -> list[str]:
        """Return a warning if such columns have numbers that a series cannot read from text."""
        self._count()
        return [] if self._columns is None else _of_numbers(self._columns, self._numbers, options)

    def _count(self) -> None:
        for at, numbers in self._numbers.items():
            for cell, count in Counter([row[at] for row in self._rows if at < len(row) and row[at]]).items():
                numbers.add(cell, count)
        self._rows.clear()
        self._chars = 0


def _of_numbers(columns: Columns, numbers: dict[int, _Numbers], options: TableOptions) -> list[str]:
    # A few numbers among many words are a part of the text, unless the streams of a table share that column.
    numeric = {
        at: each
        for at, each in numbers.items()
        if each.numbers >= each.words or options.stream_column is not None
    }
    known = options.decimal or (options.found_decimal and options.found_decimal.way)
    # Beside decimal commas, 1.500 is 1500, but a series would read its text as 1.5.
    has_commas = known == "comma" or any(each.signs == {"comma"} for each in numeric.values())
    unread = {
        at: example
        for at, each in numeric.items()
        if (example := each.unreadable or (has_commas and "point" not in each.signs and each.doubtful))
    }
    if not unread:
        return []
    remedy = " ".join(_option("--number-column", columns.names[at]) for at in unread)
    if not (known or any(numeric[at].signs for at in unread)) and any(numeric[at].doubtful for at in unread):
        remedy = ", or ".join(
            f"{remedy} --decimal {sign} for a decimal {sign}" for sign in ("comma", "point")
        )
    subject = "the column {} has" if len(unread) == 1 else "the columns {} have"
    return [
        (
            f"{subject.format(columns.named([*unread]))} numbers such as {shown(next(iter(unread.values())))}, which "
            f"would be stored as text that a chart cannot read. Add {remedy} to read them"
        )
    ]


class _Numbers:
    """Counts the numbers and the words of a column."""

    def __init__(self) -> None:
        self.numbers = 0
        self.words = 0
        self.unreadable: str | None = None
        """The first number that a series cannot read from text, such as 11,5."""
        self.doubtful: str | None = None
        """The first number that has a meaning with each decimal sign, such as 1.500."""
        self.signs: set[str] = set()
        """The decimal signs that cells have decided on."""

    def add(self, cell: str, count: int) -> None:
        """Take a cell that is not empty, and that occurs `count` times."""
        # Once the column has a decimal point, another plain fraction says nothing new.
        if cell.isdigit() or ("point" in self.signs and _FRACTION.fullmatch(cell)):
            self.numbers += count
        elif not cell[-1].isdigit() or not (found := numbers_in(cell)) or _ADDRESS.fullmatch(cell):
            self.words += 0 if NO_READING.fullmatch(cell) else count
        else:
            self.numbers += count
            if len(found) == 1:
                self.signs.update(found)
            elif has_sign(cell):
                self.doubtful = self.doubtful or cell
            if self.unreadable is None and number_in(cell) is None:
                self.unreadable = cell


def _time_columns(columns: Columns, first: list[Row]) -> list[int]:
    """Return the most likely column of dates, and that of the time of day if the dates lack it."""
    cells = {at: [row.text([at]) for row in first] for at in columns.data}
    named = {at for at in cells if _TIME_NAME.search(columns.names[at])}
    found = [at for at in cells if _most(_is_date(cell, is_named=at in named) for cell in cells[at])]
    if not found:
        return []
    best = min(found, key=lambda at: at not in named)
    if _most(":" in cell or fitting_unit(cell) for cell in cells[best]):
        return [best]
    return [
        best,
        *islice((at for at in cells if at not in found and _most(map(CLOCK.fullmatch, cells[at]))), 1),
    ]


def _is_date(text: str, *, is_named: bool) -> bool:
    """Return whether some options would read `text` as a time. `is_named` says that the column's name suggests it."""
    if not is_named and _CODE.fullmatch(text) and not _WHOLE_DATE.fullmatch(text):
        return False
    return may_be_time(text)


def _formats(text: str) -> dict[str | None, str]:
    """Return the values of --time-format that may read `text`, each with words for the order that it assumes."""
    if unit := fitting_unit(text):
        return {unit: ""}
    return {None: "", **{form: f" for {order}" for order, form in fitting_formats(text).items()}}


def _ways_to_read(texts: list[str], heading: str, order: Decision | None) -> Iterator[tuple[str, str]]:
    """Yield the further options that read all `texts`, each with words for the meaning that they choose."""
    for form, purpose in _formats(texts[0]).items():
        for zone, with_zone in ((None, ""), (UTC, _UTC)):
            if _reads(texts, form, zone, heading, order):
                yield ("" if form is None else f" {_option('--time-format', form)}") + with_zone, purpose
                if form is None:
                    return
                break


def _reads(
    texts: list[str], form: str | None, zone: tzinfo | None, heading: str, order: Decision | None
) -> bool:
    read = time_reader(form and checked_format(form), zone, heading, order)
    try:
        for text in texts:
            read(text)
    except ValueError:
        return False
    return True


def _option(name: str, value: str) -> str:
    return f"{name} {escape_controls(shlex.quote(value))}"


def _most(answers: Iterable[object]) -> bool:
    counts = Counter(map(bool, answers))
    return counts[True] > counts[False]
