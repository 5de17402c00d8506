"""Exports events as CSV for spreadsheets, with a row for each event and a column for each field of the data."""

from __future__ import annotations

import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from tempfile import SpooledTemporaryFile
from typing import Any, Final

import msgspec

from shoal.base.csv_text import CsvWriter
from shoal.base.decimals import exact_value
from shoal.base.tagged import Overwrite, Sum, read_tag
from shoal.errors import InvalidRequest
from shoal.model.event_json import event_fields
from shoal.system.scratch import scratch_directory, scratch_error
from shoal.types import Event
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
            self.columns.update(dict.fromkeys(row))
            if len(self.columns) > COLUMNS:
                raise InvalidRequest(
                    f"the events have more than {COLUMNS:,} different fields, which is too many for a table: "
                    "use --json, or export to .jsonl"
                )
            lines.append(_encode(row))
        block = zlib.compress(b"\n".join(lines), 1)
        try:
            self._rows.write(len(block).to_bytes(8) + block)
            self._rows.flush()
        except OSError as error:
            if self._output is None:
                raise scratch_error(error.strerror) from error
            raise unwritable(self._output, error) from error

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
    own = (event.clock_time, event.stream_id, event.version, event.event_type)
    row = dict[str, object](zip(OWN_COLUMNS, own, strict=True))
    if event.lost:
        return row | {LOST_COLUMN: True}
    fields = event_fields(event)
    data = fields.get("data", fields.get("data_base64"))
    if isinstance(data, msgspec.Raw):
        data = exact_value(bytes(data), None)
    for name, value in _flat(data) if isinstance(data, Mapping) else (("data", data),):
        column = name
        # A field whose name is taken gets a prefix: `time` becomes `data.time`.
        while column in row or column == LOST_COLUMN:
            column = f"data.{column}"
        row[column] = value
    return row


def _flat(data: Mapping[Any, Any], before: str = "") -> Iterable[tuple[str, object]]:
    """Yield an object's (name, value) pairs. Nested names become `outer.inner`, and `{"$sum": 3}` becomes 3."""
    for key, tagged in data.items():
        tag = read_tag(tagged)
        value = tag.value if isinstance(tag, (Sum, Overwrite)) else tagged
        if isinstance(value, Mapping) and value:
            yield from _flat(value, f"{before}{key}.")
        else:
            yield f"{before}{key}", value


def unescape_formulas(cell: str) -> str:
    """Remove the apostrophes that the export has put before text that looks like a formula."""
    return _FORMULA_ESCAPE.sub("", cell)
