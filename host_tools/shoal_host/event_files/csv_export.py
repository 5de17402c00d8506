"""Exports events as CSV for spreadsheets, with a row for each event and a column for each field of the data."""

from __future__ import annotations

import re
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from tempfile import SpooledTemporaryFile
from typing import Any, Final

import msgspec

from shoal.base.csv_text import CsvWriter
from shoal.base.decimals import exact_value
from shoal.base.tagged import read_tag
from shoal.errors import InvalidRequest
from shoal.model.event_json import printed_payload
from shoal.system.scratch import scratch_directory, scratch_error
from shoal.types import JSON, Event
from shoal_host.terminal.atomic_file import unwritable

OWN_COLUMNS: Final = ("time", "stream_id", "version", "event_type")
LOST_COLUMN: Final = "$lost"
"""The column that marks placeholders. A table has it only if it has a placeholder."""
COLUMNS: Final = 16_384
"""The maximum number of columns in a spreadsheet."""
MEMORY_BYTES: Final = 16 * 1024 * 1024
"""The size above which rows are buffered in a temporary file instead of in memory."""
CHUNK_CHARACTERS: Final = 64 * 1024

_NEEDS_MARK: Final = (
    "the table has characters outside ASCII: add --bom if it is for Excel, which misreads them otherwise"
)
# Matches the apostrophe that keeps a spreadsheet from running text as a formula, as in `'=1+1`. It stands at the start
# of a cell or after a possible separator, before one of `=+-@` or their full-width forms. A cell that begins with a tab
# or a carriage return has one too.
_FORMULA_ESCAPE: Final = re.compile(
    r"""(?:^|(?<=[;\t\r\n]))'(?=[ "']*[=+\-@\uff1d\uff0b\uff0d\uff20])|^'(?=[\t\r])"""
)
_encode: Final = msgspec.json.Encoder(decimal_format="number").encode


class EventTable:
    """Buffers events and writes them as CSV at the end, because any event may add a column to the header.

    The buffer lies beside `output`, if that is known. It is compressed, because each row repeats its columns' names.
    """

    def __init__(self, output: Path | None = None) -> None:
        self.columns = dict.fromkeys(OWN_COLUMNS)
        self.size = 0
        """The number of rows."""
        self._output = output
        directory = scratch_directory() if output is None else output.parent
        self._rows = SpooledTemporaryFile(MEMORY_BYTES, dir=str(directory))  # noqa: SIM115 # closed with the table

    def close(self) -> None:
        """Release the temporary file."""
        with suppress(OSError):  # closing repeats a write whose failure `take` has reported
            self._rows.close()

    def take(self, events: Iterable[Event]) -> None:
        """Add a page of events. Raises InvalidRequest if they have too many different fields, Failure and OSError."""
        lines = []
        for event in events:
            row = _row(event)
            if not row.keys() <= self.columns.keys():
                self._add_columns(row)
            lines.append(_encode(row))
        self.size += len(lines)
        block = zlib.compress(b"\n".join(lines), 1)
        try:
            self._rows.write(len(block).to_bytes(8) + block)
            self._rows.flush()
        except OSError as error:
            if self._output is None:
                raise scratch_error(error.strerror) from error
            raise unwritable(self._output, error) from error

    def _add_columns(self, names: Iterable[str]) -> None:
        self.columns.update(dict.fromkeys(names))
        if len(self.columns) > COLUMNS:
            raise InvalidRequest(
                f"the events have more than {COLUMNS:,} different fields, which is too many for a table: "
                "use --json, or export to .jsonl"
            )

    def rows(self) -> Iterator[tuple[dict[str, Any], int]]:
        """Yield the cells of each row by column, and the row's size in bytes."""
        self._rows.seek(0)
        while size := int.from_bytes(self._rows.read(8)):
            for line in zlib.decompress(self._rows.read(size)).splitlines():
                yield exact_value(line, None), len(line)

    def write(
        self, write: Callable[[str], object], advance: Callable[[int], object] = int, *, bom: bool
    ) -> list[str]:
        """Pass the table to `write` as CSV text, in pieces, and return notes for the user.

        `advance(1)` is called for each row, to report progress.
        """
        is_ascii = True
        for piece in self._pieces(CsvWriter(self.columns, bom=bom), advance):
            is_ascii &= piece.isascii()
            write(piece)
        return [] if bom or is_ascii else [_NEEDS_MARK]

    def _pieces(self, table: CsvWriter, advance: Callable[[int], object]) -> Iterator[str]:
        for row, _ in self.rows():
            advance(1)
            table.add(map(row.get, self.columns))
            if table.characters > CHUNK_CHARACTERS:
                yield table.take()
        yield table.take()


def _row(event: Event) -> dict[str, object]:
    row: dict[str, object] = {
        "time": event.clock_time,
        "stream_id": event.stream_id,
        "version": event.version,
        "event_type": event.event_type,
    }
    if event.lost:
        return row | {LOST_COLUMN: True}
    if event.content_type is None or event.content_type == JSON:
        data = exact_value(event.data_raw, None)
    else:
        (data,) = printed_payload(event.data_raw, event.content_type).values()
    if type(data) is dict:
        _add_fields(row, data, "")
    else:
        row["data"] = data
    return row


def _add_fields(row: dict[str, object], data: dict[Any, Any], before: str) -> None:
    """Add a cell for each field of an object. Nested names become `outer.inner`, and `{"$sum": 3}` becomes 3."""
    for key, given in data.items():
        column = f"{before}{key}"
        value = given
        if type(given) is dict:
            tag = read_tag(given)
            value = given if tag is given else tag.value
            if type(value) is dict and value:
                _add_fields(row, value, f"{column}.")
                continue
        # A field whose name is taken gets a prefix: `time` becomes `data.time`.
        while column in row or column == LOST_COLUMN:
            column = f"data.{column}"
        row[column] = value


def unescape_formulas(cell: str) -> str:
    """Remove the apostrophes that the export has put before text that looks like a formula."""
    return _FORMULA_ESCAPE.sub("", cell)
