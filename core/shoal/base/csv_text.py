"""The writer of CSV, for every command and route: commas, CRLF, and no cell that a spreadsheet would evaluate."""

from __future__ import annotations

import io
from collections.abc import Iterable
from datetime import datetime
from decimal import Decimal
from typing import Final

import msgspec

from shoal.base.text import escape_formulas

_encode: Final = msgspec.json.Encoder(decimal_format="number").encode
_AS_THEY_ARE: Final = frozenset({int, float, Decimal, type(None)})


class CsvWriter:
    """Collects the text of a table. With `bom`, it begins with the mark that Excel needs to read it as UTF-8."""

    def __init__(self, columns: Iterable[str], *, bom: bool) -> None:
        import csv  # late, to keep an idle node small

        self._text = io.StringIO()
        self._text.write("\ufeff" if bom else "")
        self._table = csv.writer(self._text, lineterminator="\r\n")
        self.add(columns)

    @property
    def characters(self) -> int:
        """The length of the text that has not been taken yet."""
        return self._text.tell()

    def add(self, row: Iterable[object]) -> None:
        """Add a row. None is an empty cell, and what is neither a number nor a string is written as JSON."""
        self._table.writerow([cell if type(cell) in _AS_THEY_ARE else _cell(cell) for cell in row])

    def take(self) -> str:
        """Return the text since the last call."""
        text = self._text.getvalue()
        self._text.seek(0)
        self._text.truncate()
        return text


def _cell(value: object) -> object:
    if isinstance(value, str):
        return escape_formulas(value)
    if isinstance(value, (int, float, Decimal)) and not isinstance(value, bool):
        return value
    return escape_formulas(as_text(value))


def wall_clock(local: datetime) -> str:
    """Return the cell of a column `local_time`. It has no offset, because spreadsheets would take that for text."""
    return local.replace(tzinfo=None).isoformat(" ", "seconds")


def as_text(value: object) -> str:
    """Return a string unchanged, and any other value as JSON."""
    return value if isinstance(value, str) else _encode(value).decode()
