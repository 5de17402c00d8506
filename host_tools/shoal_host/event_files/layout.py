"""Finds the column names in the first lines of a table, with titles above them and rows of units below."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import Final, NamedTuple

from shoal.base.wildcard import compile_wildcard
from shoal.errors import InvalidRequest
from shoal_host.event_files.cells import NO_READING
from shoal_host.event_files.lines import Lines
from shoal_host.event_files.table_form import TableForm

FIRST_LINES: Final = 200
"""The column names must be among so many lines."""
UNIT_ROWS: Final = 3

_SEPARATORS: Final = {",": "commas", ";": "semicolons", "\t": "tabs"}
_SEPARATOR_LINE: Final = re.compile(rb'\s*"?sep=(.)"?\s*')
"""A first line in which Excel finds the separator."""
_MARK: Final = "\ufeff"
"""The byte-order mark of a file that was added to another one."""
_VALUE: Final = re.compile(r"[-+\u2212]?[.,]?\d[\d.,eE+-]*$|\d+[-/.]\d+[-/.]\d|(.*\s)?\d\d?:\d\d")
"""A number, a date or a time, as opposed to a name or a unit."""
_UNIT: Final = re.compile(
    r"[(\[].*[)\]]|[°º℃℉%‰\ufffd].{0,8}|[^\W\d]{1,4}/[^\W\d]{1,4}\^?[23]?|deg(rees?)? ?[CF]?|[CFK]|[hkM]?Pa|m?bar"
    r"|[mkM]?(V|A|W|Wh|Hz)|[mck]?m|[mk]?g|m?[slL]|min|h|pp[mb]|lu?x|dB[mA]?|mph|psi|rpm|RH|pH|[Vv]olts?|[Cc]elsius"
    r"|TS|RN|Smp|Avg|Min|Max|Tot|Std|(?i:[ymdhs]{2,4}([-/.: ][ymdhs]{2,4})+)|UTC|-"
)


class Layout(NamedTuple):
    """Where a table begins. `first_row` is its first row of data, or empty if there is none."""

    title_lines: int
    separator: str
    unit_rows: int
    first_row: list[str]


class _Header(NamedTuple):
    """A row that may have the column names, and the rows below it."""

    at: int
    separator: str
    names: list[str]
    below: list[list[str]]

    @property
    def fitting(self) -> int:
        """How many rows directly below have a cell for each name, and a name for each cell."""
        return sum(1 for _ in takewhile(self._fits, self.below))

    @property
    def fits_all(self) -> bool:
        """Whether all rows fit, apart from a last one that is cut short."""
        misfits = self.below[self.fitting :]
        return not misfits or (len(misfits) == 1 and len(misfits[0]) < len(self.names))

    def _fits(self, cells: list[str]) -> bool:
        row = fitted(cells, self.names)
        return len(row) == len(self.names) and all(
            name or not cell for name, cell in zip(self.names, row, strict=True)
        )


def cleaned(row: list[str]) -> list[str]:
    """The cells without the white space around them."""
    return [cell.strip().removeprefix(_MARK) for cell in row]


def fitted(cells: list[str], names: list[str]) -> list[str]:
    """A cell for each name, if the two rows differ only in separators at their ends; otherwise `cells`."""
    if len(cells) == len(names) or any(cells[len(names) :]) or any(names[len(cells) :]):
        return cells
    return (cells + [""] * len(names))[: len(names)]


def places(pattern: str, names: Sequence[str], *, wildcards: bool = False) -> list[int]:
    """Where the columns of that name are. Letter case counts only if some column has the name as it is written."""
    for spelled in (str, str.casefold):
        matches = compile_wildcard(spelled(pattern)) if wildcards else spelled(pattern).__eq__
        if found := [at for at, name in enumerate(names) if name and matches(spelled(name))]:
            return found
    return []


def find_layout(lines: Lines, form: TableForm) -> Layout:
    """The layout of the table in `lines`, of which only a `sep=` line is consumed. Raises InvalidRequest."""
    if said := _SEPARATOR_LINE.fullmatch(lines.beginning()):
        next(lines)
        form = form._replace(separator=said[1].decode("latin-1"))
    header, sample = None, []
    for ahead in lines.ahead(FIRST_LINES):
        sample = [line.decode(errors="replace") + "\n" for line in ahead]
        header = _best(sample, form)
        if header and header.fits_all and header.fitting > _unit_rows(header, form):
            break  # rows from a pipe are stored as they come, so do not wait for more than is needed
    if header is None:
        return _without_header(sample, form)
    found = _separators(sample[header.at], form)
    if len(found) > 1 and not form.literal_names:
        both = " and ".join(_SEPARATORS[separator] for separator in found)
        raise InvalidRequest(
            f"line {lines.number + header.at + 1} has {both} between the column names: put names that contain one "
            "in quotes"
        )
    units = _unit_rows(header, form)
    return Layout(header.at, header.separator, units, next(iter(header.below[units:]), []))


def _without_header(sample: list[str], form: TableForm) -> Layout:
    """The layout with which a column that is missing is best reported."""
    header = _best(sample, TableForm(form.separator))
    return Layout(header.at, header.separator, 0, []) if header else Layout(0, ",", 0, [])


def _best(sample: list[str], form: TableForm) -> _Header | None:
    """The first header that all rows fit, or else the one that most rows fit."""
    best = None
    for header in _headers(sample, form):
        if best is not None and header.names == best.names:
            break  # the names are repeated, and what stands above is data
        if header.fits_all and (header.fitting or best is None or form.literal_names):
            return header
        if best is None or header.fitting > best.fitting:
            best = header
    return best


def _headers(sample: list[str], form: TableForm) -> Iterator[_Header]:
    """The rows that have all columns of `form`. Unless it names some, those after the first must look like names."""
    first, titles_only = True, True
    for at, line in enumerate(sample):
        if not line.strip(',;" \t\n'):
            continue
        for separator in _separators(line, form):
            rows = _rows(sample[at:], separator)
            names = next(rows, [])
            if _has_columns(names, form):
                header = _Header(at, separator, names, list(rows))
                if first or form.literal_names or _looks_like_names(header, below_titles=titles_only):
                    yield header
        first = False
        titles_only &= line.startswith("#") or sum(map(bool, names)) <= 1


def _has_columns(names: list[str], form: TableForm) -> bool:
    return all(places(name, names) for name in form.own_columns) and all(
        places(pattern, names, wildcards=True) for pattern in form.number_columns
    )


def _looks_like_names(header: _Header, *, below_titles: bool) -> bool:
    if any(_VALUE.match(name) or NO_READING.fullmatch(name) for name in header.names):
        return False
    if below_titles:
        return header.fitting >= min(header.at, 2, len(header.below))
    return any(_VALUE.match(cell) for row in header.below[: UNIT_ROWS + 1] for cell in row)


def _separators(line: str, form: TableForm) -> list[str]:
    if form.separator:
        return [form.separator]
    bare = re.sub(r'"[^"]*"?', "", line)
    return [separator for separator in _SEPARATORS if separator in bare] or [","]


def _rows(sample: list[str], separator: str) -> Iterator[list[str]]:
    with suppress(csv.Error):  # it is reported with its line when the table is read
        yield from filter(any, map(cleaned, csv.reader(sample, delimiter=separator, skipinitialspace=True)))


def _unit_rows(header: _Header, form: TableForm) -> int:
    """How many rows directly below the names describe the columns."""
    rows = header.below[: min(header.fitting, UNIT_ROWS + 1)]
    count = sum(1 for _ in takewhile(lambda row: _has_units(row, header.names, form), rows[:UNIT_ROWS]))
    if form.time_columns or form.number_columns:
        return count
    # All columns are text, so only numbers below them show that words such as "m" are units.
    return count if any(_VALUE.match(cell) for row in rows[count : count + 1] for cell in row) else 0


def _has_units(row: list[str], names: list[str], form: TableForm) -> bool:
    row = fitted(row, names)
    if any(map(_VALUE.match, row)):
        return False
    if form.time_columns:
        times = " ".join(row[places(name, names)[0]] for name in form.time_columns)
        return not re.search(r"\d\d", re.sub(r"(UTC|GMT) ?[+-][\d:]+|8601|1970|24 ?h", "", times))
    numbers = {at for pattern in form.number_columns for at in places(pattern, names, wildcards=True)}
    words = [row[at] for at in numbers or range(len(row)) if row[at]]
    others = [cell for at, cell in enumerate(row) if at not in numbers]
    if all(map(NO_READING.fullmatch, words)):  # a dash stands for no unit as well as for no reading
        return bool(others) and not any(others) and set(words) == {"-"}
    return (any if numbers else all)(_UNIT.fullmatch(word) for word in words if word != "-")
