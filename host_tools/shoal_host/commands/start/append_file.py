"""Looks at a whole file before `shoal append` stores any of it, because a stored row cannot be taken back.

`checked_file` takes these steps, each with its own pass through the file:

1. It asks about the first and the last line.
2. `_with_decisions` finds the decimal sign, and the order of day and month.
3. `_WholeFile` converts every row, and lets `repeat_warnings` compare the rows with the stored events on their way.
4. For a new stream, `_unread` finds what the options overlook. For any other, `reread_rows` finds changed meanings.
"""

from __future__ import annotations

import os
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final

from shoal.errors import InvalidRequest, ShoalError
from shoal.model.encoding.names import check_event_type
from shoal.model.time.timestamps import occurred
from shoal.types import Limits
from shoal_host.arguments.options import Target, with_store
from shoal_host.commands.start.append_checks import (
    are_new,
    not_compared,
    repeat_warnings,
    reread_warnings,
)
from shoal_host.commands.start.append_source import TABLES, Source
from shoal_host.event_files.deciding_cells import decide_decimal, decide_order, doubts_of_order
from shoal_host.event_files.json_times import time_texts
from shoal_host.event_files.layout import TableOptions, find_layout
from shoal_host.event_files.records import Record, Report, StreamRecords
from shoal_host.event_files.rereading import as_before, reread_rows
from shoal_host.event_files.tables import Table, open_table
from shoal_host.event_files.unread_columns import unread_dates, unread_numbers
from shoal_host.terminal.exits import Failure, Interrupted
from shoal_host.terminal.progress import ProgressBar
from shoal_host.terminal.prompts import ask_yes_no
from shoal_host.terminal.risks import can_ask, warn_and_ask

_NOTHING_STORED: Final = "nothing was appended"
_FIRST_STREAMS: Final = 100
"""A table with a stream column counts as new if none of this many streams exists."""
_WIDEST: Final = Limits(event_type_bytes=4096)
"""No node allows more. Only the node knows its own limits."""


def checked_file(target: Target, source: Source, *, once: bool, yes: bool) -> tuple[Source, list[str]]:
    """Return the source as it must be read, and warnings to print. A pipe is not checked.

    Raises InvalidRequest for a faulty line, Failure if the user declines, Interrupted and Unavailable.
    """
    file = source.input
    if not file.seekable() or file.isatty():
        return source, not_compared("a pipe can be read only once") if once else []
    # What a logger adds from now on is left for the next import, because it is not checked.
    if not (part := _rest_of(source)):
        return source, []
    source = source._replace(part=part)
    if not yes:
        _confirm_names(source)
        source = source._replace(growing=source.growing or _holds_back_last_line(source, part))
    with _before_storing(), ProgressBar("checking the file") as work:
        source = _with_decisions(source._replace(work=work))
        warnings, question = _findings(target, source, work, once=once)
    if yes or question is None:
        return source, warnings
    warn_and_ask(warnings, question, yes=False, declined=_NOTHING_STORED)
    return source, []


@contextmanager
def _before_storing() -> Iterator[None]:
    """Let an error or Ctrl-C say that nothing was stored."""
    try:
        try:
            yield
        except KeyboardInterrupt:
            raise Interrupted(outcome="not-applied") from None
    except ShoalError as error:
        error.facts["appended"] = 0
        error.add_note(f"{_NOTHING_STORED} before this")
        raise


def _rest_of(source: Source) -> range:
    """Return the offsets of the unread bytes. There are none in a file without a size, such as those of /proc."""
    start = source.input.tell()
    with suppress(OSError):
        if (end := source.input.seek(0, os.SEEK_END)) > start:
            return range(start, end)
    source.input.seek(start)
    return range(0)


def _confirm_names(source: Source) -> None:
    """Ask before a row that looks like data becomes the column names. Raises Failure unless the answer is yes."""
    table = source.table
    if table is None or source.form not in TABLES or not find_layout(source.lines(), table).may_lack_names:
        return
    remedy = f"{_NOTHING_STORED}: add a line of column names above the first row"
    if not can_ask():
        raise Failure(
            f"the table's first row looks like data, so {remedy}, or pass --yes if it has the names"
        )
    if not ask_yes_no(
        "The table's first row looks like data. Use it as the column names, and do not store it?"
    ):
        raise Failure(remedy)


def _holds_back_last_line(source: Source, part: range) -> bool:
    """Ask about a last line that may be half written, and return whether to leave it for a later import.

    Raises Failure if nobody can be asked, because a finished file would lose its last row.
    """
    source.input.seek(part[-1])
    last = source.input.read(1)
    # A table's line counts as whole after a line end or a closing quote. One that ends in zero bytes, as after a power
    # cut, is left out anyway. JSON that is cut off does not parse, unless it is a number.
    may_be_cut = last not in b'\r\n\0"' if source.form in TABLES else last.isdigit()
    if may_be_cut and not can_ask():
        raise Failure(
            f"the last line has no line end and may be half written, so {_NOTHING_STORED}: pass --growing to leave "
            "that line for a later import, or --yes if the file is finished"
        )
    return may_be_cut and not ask_yes_no(
        "The last line has no line end, so it may be half written. Store it too?"
    )


def _with_decisions(source: Source) -> Source:
    options = source.table
    if options is None:
        return source
    if options.time_columns and options.time_format is None:
        options = options._replace(found_order=decide_order(_times(source, options)))
    if options.number_columns and options.decimal is None and (table := _table(source, options)):
        columns = sorted(table.columns.numbers)
        cells = ((row.line, row.cells[at]) for row in table.rows for at in columns if at < len(row.cells))
        found = decide_decimal(cells, with_commas_between=table.columns.has_commas_between)
        options = options._replace(found_decimal=found)
    return source._replace(table=options)


def _table(source: Source, options: TableOptions) -> Table | None:
    """Open the table, without the rows after a power cut, whose first cell may be cut and so mislead."""
    lines = source.lines()
    table = open_table(lines, options, source.common, Counter())
    return table and table._replace(rows=(row for row in table.rows if not lines.follows_zeros))


def _times(source: Source, options: TableOptions) -> Iterator[tuple[int, str]]:
    """Yield the line number and the text of each time."""
    if source.form not in TABLES:
        for _, records in source._replace(table=None).read(Report(None))[0]:
            yield from ((record.line, text) for record, _, text in time_texts(records, options))
    elif table := _table(source, options):
        yield from ((row.line, row.text(table.columns.times)) for row in table.rows)


def _findings(
    target: Target, source: Source, work: ProgressBar, *, once: bool
) -> tuple[list[str], str | None]:
    """Read every row. Return warnings, and the question that they raise, if any."""
    options = source.table
    are_timed = options is not None and bool(options.time_columns)
    whole = _WholeFile(source, work)
    warnings, repeats = (
        repeat_warnings(target, whole.streams, are_timed=are_timed, once=once)
        if once or are_timed
        else ([], False)
    )
    whole.finish()
    if repeats:
        return warnings, "Store them again?"
    if options is None:
        return warnings, None
    if with_store(target, partial(are_new, whole.first_streams)):
        doubts = _unread(source, options)
        return warnings + doubts, "Store the rows anyway?" if doubts else None
    if once and (former := as_before(options)):
        before, now = (each.read(Report(None))[0] for each in (source._replace(table=former), source))
        if doubts := reread_warnings(target, reread_rows(before, now, are_timed=are_timed)):
            return warnings + doubts, "Store them again?"
    return warnings, None


def _unread(source: Source, options: TableOptions) -> list[str]:
    warnings = []
    if options.time_columns and not (options.time_format or options.found_order):
        warnings += doubts_of_order(_times(source, options))
    if source.form in TABLES and (table := _table(source, options)):
        warnings += unread_dates(table.columns, table.rows)
    if source.form in TABLES and (table := _table(source, options)):
        warnings += unread_numbers(table.columns, table.rows, options)
    return warnings


class _WholeFile:
    """One pass through all records. A caller may take some or all of `streams`, and `finish` reads the rest."""

    def __init__(self, source: Source, work: ProgressBar) -> None:
        self.streams = self._streams(source)
        self.first_streams: list[str] = []
        self._work = work
        self._has_own_types = source.common.event_type == "-"
        self._error: InvalidRequest | None = None

    def finish(self) -> None:
        """Raise InvalidRequest for the first faulty line. For the caller, such a line has only ended `streams`."""
        deque(self.streams, 0)
        if self._error is not None:
            raise self._error

    def _streams(self, source: Source) -> StreamRecords:
        try:
            for stream_id, records in source.read(Report(None))[0]:
                if len(self.first_streams) < _FIRST_STREAMS:
                    self.first_streams.append(stream_id)
                yield stream_id, (checked := self._checked(records))
                deque(checked, 0)
                if self._error is not None:
                    return
        except InvalidRequest as error:
            self._error = error

    def _checked(self, records: Iterator[Record]) -> Iterator[Record]:
        try:
            for record in records:
                if self._has_own_types and not record.is_units:
                    _check_type_and_time(record)
                self._work.advance(1)
                yield record
        except InvalidRequest as error:
            self._error = error


def _check_type_and_time(record: Record) -> None:
    try:
        check_event_type(record.event.event_type, _WIDEST)
        if record.event.occurred_at is not None:
            occurred(record.event.occurred_at, "occurred_at")
    except InvalidRequest as error:
        raise InvalidRequest(f"line {record.line}: {error.detail}", pointer=error.pointer) from error
