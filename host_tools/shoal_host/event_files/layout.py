"""Finds a table's header row, which may have title lines above it and rows of units below it.

    Logger,Barn               a title line
    Serial,12345              another, although it is as wide as the table
    Time,Temperature          the header
    UTC,°C                    a row of units
    2026-01-10 10:00,4.5      the first row of data

`_headers` yields each line that could be the header, `_best` chooses one, and `_unit_rows` counts the units below it.
A *value* is a number, a date or a time. A line is left out only on clear signs, because it could be data.

`sample` holds the file's first lines, and `form` the user's options. A column that the user has named there, as with
--time-column, is the best sign of the header. `NO_READING` matches what loggers write for a failed reading, such as NAN
or error.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import tzinfo
from itertools import takewhile
from typing import Final, NamedTuple

from shoal.base.wildcard import compile_wildcard
from shoal.errors import InvalidRequest
from shoal_host.event_files.cells import NO_READING
from shoal_host.event_files.conventions import Decision
from shoal_host.event_files.lines import Lines
from shoal_host.event_files.times import zones_in

FIRST_LINES: Final = 200
"""The number of lines at the start of a file that are searched for the header row."""
# At most this many rows below the header can be rows of units.
UNIT_ROWS: Final = 3

_SEPARATORS: Final = {",": "commas", ";": "semicolons", "\t": "tabs"}
_SEPARATOR_LINE: Final = re.compile(rb'\s*"?sep=(.)"?\s*')
"""Matches a first line such as `sep=;`, which tells Excel the separator."""
_MARK: Final = "\ufeff"
"""The byte-order mark, which appears in the middle of the input when files were concatenated."""
VALUE: Final = re.compile(r"[-+\u2212]?[.,]?\d[\d.,eE+-]*$|\d+[-/.]\d+[-/.]\d|(.*\s)?\d\d?:\d\d")
"""Matches a number, a date or a time, as opposed to a column name or a unit."""
# This matches a date (2026-01-10), a time of day (10:00) or a Unix time.
TIME: Final = re.compile(r"\d+[-/.]\d+[-/.]\d|(.*\s)?\d\d?:\d\d|\d{10}")
# These two match the name of a time column (Datum, measured_at), and its unit (epoch, yyyy-mm-dd).
_TIME_NAME: Final = re.compile(r"time|date|zeit|datum|heure|hora|fecha|tijd|\bts\b|_at\b", re.IGNORECASE)
_TIME_UNIT: Final = re.compile(r"local|iso|unix|epoch|(milli)?sec|yy|hh|jj", re.IGNORECASE)
# This matches a cell in a row of units: anything in brackets, °C, m/s, common symbols, a logger's codes such as Avg, or
# a time format such as hh:mm.
_UNIT: Final = re.compile(
    r"[(\[].*[)\]]|[°º℃℉%‰\ufffd].{0,8}|[^\W\d]{1,4}/[^\W\d]{1,4}\^?[23]?|deg(rees?)? ?[CF]?|[CFK]|[hkM]?Pa|m?bar"
    r"|[mkM]?(V|A|W|Wh|Hz)|[mck]?m|[mk]?g|m?[slL]|min|h|pp[mb]|lu?x|dB[mA]?|mph|psi|rpm|RH|pH|[Vv]olts?|[Cc]elsius"
    r"|TS|RN|Smp|Avg|Min|Max|Tot|Std|(?i:[ymdhs]{2,4}([-/.: ][ymdhs]{2,4})+)|UTC|-"
)
TABLES: Final = frozenset({"csv", "tsv"})
"""The formats that are tables."""


class TableOptions(NamedTuple):
    """The caller's options for parsing a table: the separator, and the columns with types, times or numbers."""

    separator: str | None = None
    type_column: str | None = None
    time_columns: Sequence[str] = ()  # the cells of these columns are joined with spaces
    number_columns: Sequence[str] = ()  # may contain the wildcards `*` and `?`
    time_format: str | None = None
    time_zone: tzinfo | None = None
    decimal: str | None = None
    stream_column: str | None = None
    stream_prefix: str = ""
    # These two are what a look at the whole file has found, where `decimal` and `time_format` leave it open.
    found_decimal: Decision | None = None
    found_order: Decision | None = None

    @property
    def own_columns(self) -> list[str]:
        """The columns that supply an event's stream, type and time, and are therefore left out of its data."""
        return [
            name for name in (self.stream_column, self.type_column, *self.time_columns) if name is not None
        ]

    @property
    def literal_names(self) -> list[str]:
        """The column names in these options that contain no wildcards."""
        return [*self.own_columns, *(name for name in self.number_columns if not {"*", "?"} & set(name))]


class Layout(NamedTuple):
    """The structure of a table's first lines. `first_row` is the first data row, or [] if there is none."""

    title_lines: int
    separator: str
    unit_rows: list[list[str]]
    first_row: list[str]
    # This says that a row such as `,,-,-` follows `unit_rows`. It is left out too, but is listed apart because earlier
    # releases stored it as data, and the later rows must get the same event ids as they did then.
    has_dashes: bool = False
    may_lack_names: bool = False  # the row that gives the names looks like data


class _Header(NamedTuple):
    """A candidate for the header row, together with the rows below it."""

    # This is the line's index in the sample, and so the number of lines above it.
    at: int
    separator: str
    names: list[str]
    below: list[list[str]]

    @property
    def fitting(self) -> int:
        """The number of consecutive rows below the header that have exactly one cell per column name."""
        return sum(1 for _ in takewhile(self._fits, self.below))

    @property
    def fits_all(self) -> bool:
        """Whether all rows below the header fit its columns. Only the last row may have too few cells."""
        misfits = self.below[self.fitting :]
        return not misfits or (len(misfits) == 1 and len(misfits[0]) < len(self.names))

    @property
    def has_values(self) -> bool:
        """Whether this candidate header row contains a number, a date or a time, as in `Serial,12345`."""
        return any(map(VALUE.match, self.names))

    @property
    def first_values(self) -> list[str]:
        """The first row below the header that contains a number, a date or a time, or [] if there is none.

        Only `UNIT_ROWS` + 1 rows are searched.
        """
        rows = (fitted(row, self.names) for row in self.below[: UNIT_ROWS + 1])
        return next((row for row in rows if any(map(VALUE.match, row))), [])

    def _fits(self, cells: list[str]) -> bool:
        row = fitted(cells, self.names)
        if len(row) != len(self.names):
            return False
        # pandas gives its first column no name. A row of only words may instead be the header below a title `,Barn`.
        start = 1 if not self.names[0] and any(map(VALUE.match, row)) else 0
        return all(name or not cell for name, cell in zip(self.names[start:], row[start:], strict=True))


def cleaned(row: list[str]) -> list[str]:
    """Return the cells without surrounding white space or a byte-order mark."""
    cells = [*map(str.strip, row)]
    return [cell.removeprefix(_MARK) for cell in cells] if _MARK in "".join(cells) else cells


def fitted(cells: list[str], names: list[str]) -> list[str]:
    """Pad or trim the row `cells` to the length of the header `names`.

    Only empty cells are trimmed, and only unnamed columns are padded. If that is not enough, the row is returned
    unchanged.
    """
    if len(cells) == len(names) or any(cells[len(names) :]) or any(names[len(cells) :]):
        return cells
    return (cells + [""] * len(names))[: len(names)]


def find_columns(pattern: str, names: Sequence[str], *, wildcards: bool = False) -> list[int]:
    """Return the indexes of the `names` that match `pattern`, ignoring case if none matches exactly.

    The empty pattern matches a first column without a name, and no other pattern matches such a column.
    """
    if not pattern:
        return [0] if names and not names[0] else []
    for spelled in (str, str.casefold):
        matches = compile_wildcard(spelled(pattern)) if wildcards else spelled(pattern).__eq__
        if found := [at for at, name in enumerate(names) if name and matches(spelled(name))]:
            return found
    return []


def find_layout(lines: Lines, form: TableOptions) -> Layout:
    """Detect the table's layout by peeking at `lines`. Only a `sep=` line is consumed. Raises InvalidRequest."""
    if declared := _SEPARATOR_LINE.fullmatch(lines.beginning()):
        next(lines)
        form = form._replace(separator=declared[1].decode("latin-1"))
    header = None
    sample = []
    # Each pass gets all the lines that have arrived so far, so the sample grows.
    for ahead in lines.ahead(FIRST_LINES):
        sample = [line.decode(errors="replace") + "\n" for line in ahead]
        header = _best(sample, form)
        # Wait for more lines while there is no candidate, or only one that may be a title such as `Serial,12345`.
        if header is None or (header.has_values and not header.first_values):
            continue
        if header.fits_all and header.fitting > _unit_rows(header, form):
            break  # do not wait for more lines, because rows from a pipe should be stored promptly
    if header is None:
        return _without_header(sample, form)
    found = _separators(sample[header.at], form)
    if len(found) > 1 and not form.literal_names:
        both = " and ".join(_SEPARATORS[separator] for separator in found)
        raise InvalidRequest(
            f"line {lines.number + header.at + 1} has {both} between the column names: put names that contain a "
            "separator in quotes, or name a column with --time-column or --number-column"
        )
    units = _unit_rows(header, form)
    first_row = next(iter(header.below[units:]), [])
    second_row = next(iter(header.below[units + 1 :]), [])
    # A row of dashes belongs to the headings if it has an empty cell (`,-,-`), or if the next row has a time, which the
    # dashes lack. Otherwise it is a row of data in which no sensor gave a reading.
    has_dashes = (
        not form.time_columns
        and header.fitting > units
        and _only_dashes(first_row)
        and ("" in first_row or any(map(TIME.match, second_row)))
    )
    first_row = second_row if has_dashes else first_row
    may_lack_names = (
        header.has_values and not form.literal_names and _kinds(header.names) == _kinds(first_row)
    )
    if may_lack_names:
        lines.warn(
            f"line {lines.number + header.at + 1} looks like a row of data, but gives the columns their names and is "
            "not stored: if the table has no column names, add them and import it into another stream"
        )
    return Layout(header.at, header.separator, header.below[:units], first_row, has_dashes, may_lack_names)


def _only_dashes(row: list[str]) -> bool:
    return not any(cell.strip("-\u2212\u2013\u2014") for cell in row)


def _kinds(row: list[str]) -> list[tuple[bool, bool]]:
    """Return two flags for each cell: whether it looks like a data value, and whether it looks like a time."""
    return [(bool(VALUE.match(cell)), bool(TIME.match(cell))) for cell in row]


def _without_header(sample: list[str], form: TableOptions) -> Layout:
    """Guess the layout of a table in which the columns that the user named were not found.

    The caller uses the guess to list the table's actual columns in its error message.
    """
    header = _best(sample, TableOptions(form.separator))
    return Layout(header.at, header.separator, [], []) if header else Layout(0, ",", [], [])


def _best(sample: list[str], form: TableOptions) -> _Header | None:
    """Return the most likely header row in `sample`, or None if there is no candidate.

    Prefer the first row that matches the columns of all rows below it, unless it looks like a title line. Otherwise
    choose the row that matches the most rows below it.
    """
    best = None
    for header in _headers(sample, form):
        if best is not None and header.names == best.names:
            break  # a later row repeats the column names of `best`, so `best` is the header
        if best is not None and best.fits_all and best.fitting and header.separator != best.separator:
            continue  # the separator of `best` gives a consistent column count, so try no other
        # A line with no whole row below it fits trivially. That counts only if there is no other candidate, or if the
        # line has the columns that the user named.
        if header.fits_all and (header.fitting or best is None or form.literal_names):
            best = header
            if not _may_be_title(header):
                break
        elif best is None or header.fitting > best.fitting:
            best = header
    # A title has no separator, so every row of a table with semicolons or tabs fits it as a single cell.
    if best is not None and len(best.names) == 1 and form.separator is None and not form.literal_names:
        for other in (_best(sample, form._replace(separator=each)) for each in ";\t"):
            if other is not None and len(other.names) > 1 and other.fits_all and other.first_values:
                return other
    return best


def _may_be_title(header: _Header) -> bool:
    """Return whether the line chosen as the header might be a title instead of the column names."""
    # A title with several cells either has a value, as `Serial,12345` does, or stands above a row of only words, which
    # may be the real header.
    has_words_below = any(not any(map(VALUE.match, row)) for row in header.below[:UNIT_ROWS])
    return _could_be_data(header.names) and (header.has_values or has_words_below)


def _could_be_data(row: list[str]) -> bool:
    """Return whether a row has several non-empty cells and is not a comment.

    A comment begins with `#`. A first cell that is exactly `#` is a column name, not a comment.
    """
    return sum(map(bool, row)) > 1 and (row[0] == "#" or not row[0].startswith("#"))


def _headers(sample: list[str], form: TableOptions) -> Iterator[_Header]:
    """Yield each possible header: a row that has all columns named in `form`, and only title lines above it."""
    above: list[list[str]] = []  # earlier rows that look like data rather than titles
    is_first = True
    first_match = None
    for at, line in enumerate(sample):
        if _is_blank(line):
            continue
        for separator in _separators(line, form):
            rows = _rows(sample[at:], separator)
            names = next(rows, [])
            if not _has_columns(names, form):
                continue
            header = _Header(at, separator, names, list(rows))
            first_match = first_match or header
            # If the user has named columns, the first line that has them is a candidate. That line may be a title, as
            # `Time,10:00` is above `Time,Temperature`. So a later line without values is a candidate too, if the first
            # has values or does not fit the row below it.
            is_named = bool(form.literal_names) and (
                first_match.at == at
                or (not header.has_values and (first_match.has_values or not first_match.fitting))
            )
            if is_first or is_named or _follows_titles(header, above, after_gap=_is_blank(sample[at - 1])):
                yield header
        is_first = False
        if _could_be_data(names):
            above.append(names)


def _is_blank(line: str) -> bool:
    return not line.strip(',;" \t\n')


def _has_columns(names: list[str], form: TableOptions) -> bool:
    return all(find_columns(name, names) for name in form.own_columns) and all(
        find_columns(pattern, names, wildcards=True) for pattern in form.number_columns
    )


def _follows_titles(header: _Header, above: list[list[str]], *, after_gap: bool) -> bool:
    """Return whether the rows in `above`, which precede the possible header row `header`, are clearly titles.

    The check is strict, because mistaking a data row for the header would drop all data above that row.
    """
    names = header.names
    values = header.first_values
    if header.has_values or _may_lack_readings(header, above):
        return False
    if not above:
        # Only comments, blank lines and single cells precede it. Demand one fitting row for each, but at most two.
        return header.fitting >= min(header.at, 2, len(header.below))
    # In `Time,Temperature` above `UTC,°C`, the first line is the header, and not a title.
    could_be_units = len(above[0]) == len(names) and all(map(_UNIT.fullmatch, filter(None, names[1:])))
    if len(values) != len(names) or could_be_units:
        return False
    as_wide = [row for row in (fitted(row, names) for row in above) if len(row) == len(names)]
    times = [at for at, name in enumerate(names) if _TIME_NAME.search(name) and TIME.match(values[at])]
    if times:
        # A line above with a time in the column of times would be data.
        return not any(TIME.match(row[at]) for row in as_wide for at in times)
    only_values = all(map(VALUE.match, filter(None, values)))
    if as_wide:
        # Lines such as `Serial,12345` are titles if the rows of data have no words.
        return only_values and all(not VALUE.match(row[0]) and any(map(VALUE.match, row)) for row in as_wide)
    # No line above is as wide as the table. They are titles if the data has no words, if units follow the header, or if
    # they begin with details such as `Exported: 2026,by,Barn` and an empty line sets them off.
    has_details = bool(re.search(r"[\d:]", "".join(above[0])))
    return only_values or _unit_rows(header, TableOptions()) > 0 or (after_gap and has_details)


def _may_lack_readings(header: _Header, above: list[list[str]]) -> bool:
    """Return whether `header` may be a row of data with words such as "error" in place of its readings."""
    looks_failed = [name != "#" and bool(NO_READING.fullmatch(name)) for name in header.names]
    if not any(looks_failed):
        return False
    below = next(iter(header.below[_unit_rows(header, TableOptions()) :]), [])
    # In `Time,Error` above `10:00,3`, Error is a column's name. The proof is another cell, here Time, that does not
    # stand for a failed reading and has a value below it. If earlier lines could be data (`above`), a mistake would
    # drop them, so only the name of a time column above a time counts.
    return not any(
        name
        and not is_failed
        and (TIME.match(cell) and _TIME_NAME.search(name) if above else VALUE.match(cell))
        for name, is_failed, cell in zip(header.names, looks_failed, below, strict=False)
    )


def _separators(line: str, form: TableOptions) -> list[str]:
    if form.separator:
        return [form.separator]
    bare = re.sub(r'"[^"]*"?', "", line)
    return [separator for separator in _SEPARATORS if separator in bare] or [","]


def _rows(sample: list[str], separator: str) -> Iterator[list[str]]:
    with suppress(csv.Error):  # the error is reported later, when the table is read
        yield from filter(any, map(cleaned, csv.reader(sample, delimiter=separator, skipinitialspace=True)))


def _unit_rows(header: _Header, form: TableOptions) -> int:
    """Return the number of rows directly below the header that contain units instead of data."""
    rows = header.below[: min(header.fitting, UNIT_ROWS + 1)]
    count = sum(1 for _ in takewhile(lambda row: _has_units(row, header, form), rows[:UNIT_ROWS]))
    if form.time_columns or form.number_columns:
        return count
    # Without a declared number or time column, a word such as "m" could be data instead of a unit. So count these rows
    # as units only if the row after them contains a number, a date or a time.
    return count if any(VALUE.match(cell) for row in rows[count : count + 1] for cell in row) else 0


def _has_units(row: list[str], header: _Header, form: TableOptions) -> bool:
    """Return whether a row below the header has units, as `UTC,°C` has, and not failed readings, as in `NAN,NAN`."""
    names = header.names
    row = fitted(row, names)
    times = [find_columns(name, names)[0] for name in form.time_columns]
    if any(VALUE.match(cell) for at, cell in enumerate(row) if at not in times):
        return False
    numbers = {at for pattern in form.number_columns for at in find_columns(pattern, names, wildcards=True)}
    # A row such as `,,-,-` has units. If only number columns are named, the stricter test below decides.
    if (times or not numbers) and _only_dashes(row) and "" in row:
        return True
    if times:
        return _has_units_beside_time(row, " ".join(row[at] for at in times), numbers, header.first_values)
    words = [row[at] for at in numbers or range(len(row)) if row[at]]
    others = [cell for at, cell in enumerate(row) if at not in numbers]
    # Every word could be a failed reading. The row then has units only if the words are all "-", and there are other
    # columns, all of them empty.
    if all(map(NO_READING.fullmatch, words)):
        return bool(others) and not any(others) and set(words) == {"-"}
    # One known unit is enough in columns that should hold numbers. Otherwise every word must be a unit.
    return (any if numbers else all)(_UNIT.fullmatch(word) for word in words if word != "-")


def _has_units_beside_time(row: list[str], time: str, numbers: set[int], values: list[str]) -> bool:
    """Return whether a table row lists the columns' units instead of data.

    `time` is the text in the row's time columns, and may be empty. `numbers` has the indexes of the number columns,
    and `values` is the first row of data.
    """
    # Two digits are the sign of a real time, except in the name of a zone or a format, such as UTC+01:00 or ISO 8601.
    if VALUE.fullmatch(time.strip()) or re.search(
        r"\d\d", re.sub(r"[+\u2212-]\d\d?:?\d\d\b|(UTC|GMT) ?.[\d:]+|8601|1970|24 ?h", "", time)
    ):
        return False
    if zones_in(time) or _TIME_UNIT.search(time) or any(map(_UNIT.fullmatch, set(time.split()) - {"-"})):
        return True
    # In a column of texts, a word such as "m" may be data. In a column of numbers, any single word is a unit.
    texts = {
        at for at, cell in enumerate(values) if cell and not (VALUE.match(cell) or NO_READING.fullmatch(cell))
    }
    return any(
        (at not in texts and _UNIT.fullmatch(cell)) or (at in numbers and " " not in cell)
        for at, cell in enumerate(row)
        if cell and not NO_READING.fullmatch(cell)
    )
