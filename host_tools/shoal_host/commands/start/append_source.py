"""The input of `shoal append` for many events, and how it becomes records."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator
from itertools import filterfalse
from operator import attrgetter
from typing import BinaryIO, NamedTuple

from shoal.types import NewEvent
from shoal_host.event_files.event_ids import with_ids
from shoal_host.event_files.json_events import allowing_nan, event_of, read_json_events, read_whole_events
from shoal_host.event_files.json_times import with_times
from shoal_host.event_files.layout import TABLES, TableOptions
from shoal_host.event_files.lines import FilePart, Lines
from shoal_host.event_files.own_times import check_metadata, timed_records
from shoal_host.event_files.records import Record, Report, StreamRecords
from shoal_host.event_files.runs import in_runs
from shoal_host.event_files.tables import WatchRows, read_table_events, read_table_streams
from shoal_host.terminal.output import note
from shoal_host.terminal.progress import ProgressBar


class Source(NamedTuple):
    """A file, or standard input if `file` is None, and how to read events from it."""

    stream_id: str
    file: BinaryIO | None
    form: str
    """The format: json, jsonl, csv or tsv."""
    table: TableOptions | None
    common: NewEvent
    """The type, metadata and tags that all events share. The type "-" means that each line or row has its own."""
    growing: bool
    once: bool
    """Whether the events get ids, so that they are stored only once if they are sent again."""
    hints: bool
    """Whether to point out an array that becomes a single event."""
    part: range | None = None
    """The offsets of the bytes to read. With them, the input can be read many times, also at once."""
    work: ProgressBar | None = None
    """This is kept moving while the input is read, also before the first record is ready."""

    @property
    def input(self) -> BinaryIO:
        """The file, or standard input."""
        return self.file or sys.stdin.buffer

    def lines(self, warn: Callable[[str], None] = lambda _: None) -> Lines:
        """Begin a pass through the input."""
        file = self.input if self.part is None else FilePart(self.input, self.part)
        return Lines(file, warn, growing=self.growing, on_read=self._show_work)

    def _show_work(self) -> None:
        if self.work is not None:
            self.work.advance(0)

    @property
    def has_many_streams(self) -> bool:
        """Whether a column names each row's stream."""
        return self.table is not None and self.table.stream_column is not None

    @property
    def has_times(self) -> bool:
        """Whether a column has each row's time."""
        return self.table is not None and bool(self.table.time_columns)

    @property
    def has_row_ids(self) -> bool:
        """Whether the events get row ids, and not chained ones."""
        return self.once and self.has_times

    def read(
        self, report: Report, watch: WatchRows | None = None
    ) -> tuple[StreamRecords, Callable[[], bool]]:
        """Return each stream's id and records, and a function that says whether the next record has arrived."""
        lines = self.lines(report.warn)
        if self.table is not None and self.has_many_streams:
            table = self.table._replace(stream_prefix=self.stream_id)
            streams = read_table_streams(lines, table, self.common, report.no_readings, watch)
            return (
                (stream_id, self._to_send(stream_id, rows, lines)) for stream_id, rows in streams
            ), lambda: True
        if self.table is not None and self.form in TABLES:
            records = read_table_events(lines, self.table, self.common, report.no_readings, watch)
        else:
            records = _json_records(
                lines, self.form, self.table, self.common, report, of_file=self.file is not None
            )
        if self.hints:
            records = _with_array_hint(lines, records)
        return [(self.stream_id, self._to_send(self.stream_id, records, lines))], lines.has_more

    def _to_send(self, stream_id: str, records: Iterator[Record], lines: Lines) -> Iterator[Record]:
        if self.once:
            records = with_ids(in_runs(records, lines), stream_id, are_timed=self.has_times)
        # A table's row of units is no event. It is a record only because the chained ids after it depend on it.
        return filterfalse(attrgetter("is_units"), records)


def _json_records(
    lines: Lines, form: str, table: TableOptions | None, common: NewEvent, report: Report, *, of_file: bool
) -> Iterator[Record]:
    """Parse `lines` in the format `form` into events."""
    report.noun = "value"
    if common.event_type == "-":
        return read_whole_events(lines, report.no_readings, of_file=of_file)
    make = allowing_nan(event_of(common), report.no_readings)
    records = read_json_events(lines, make, arrays=form == "json", of_file=of_file)
    if table is None:
        return records
    check_metadata(common.metadata, "--time-column")
    return timed_records(with_times(in_runs(records, lines), table), lines, common.metadata)


def _with_array_hint(lines: Lines, records: Iterator[Record]) -> Iterator[Record]:
    """Yield `records`. If the input starts with a JSON array of objects, warn that it becomes a single event."""
    if re.match(rb"\s*\[\s*\{", lines.beginning()):
        note(
            "shoal: an array on one line becomes a single event; --format json makes an event of each of its elements"
        )
    yield from records
