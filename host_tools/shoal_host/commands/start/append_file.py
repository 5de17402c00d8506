"""Looks at a whole file before `shoal append` stores any of it, because a stored row cannot be taken back.

`checked_input` takes these steps:

1. It asks about the first and the last line.
2. `_with_decisions` searches the file for the decimal sign, and for the order of day and month.
3. `_convert` converts every row, once. The records wait in a temporary file, from which they are later sent.
4. `repeat_warnings` compares the records with the stored events.
5. For a new stream, it asks about what the options overlook. For any other, `reread_rows` finds changed meanings.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from shoal.errors import InvalidRequest, ShoalError
from shoal.model.encoding.names import check_event_type
from shoal.model.time.timestamps import occurred
from shoal.store.transfer.stream_probes import are_new
from shoal.types import Limits
from shoal_host.arguments.options import Target, with_store
from shoal_host.commands.start.append_checks import (
    not_compared,
    repeat_warnings,
    reread_warnings,
)
from shoal_host.commands.start.append_probes import Survey
from shoal_host.commands.start.append_source import Source
from shoal_host.event_files.deciding_cells import decide_decimal, decide_order, doubts_of_order
from shoal_host.event_files.json_times import time_texts
from shoal_host.event_files.layout import TABLES, TableOptions, find_layout
from shoal_host.event_files.records import Record, Report, StreamRecords
from shoal_host.event_files.rereading import as_before, reread_rows
from shoal_host.event_files.spool import Spool
from shoal_host.event_files.tables import Table, open_table
from shoal_host.event_files.unread_columns import UnreadNumbers, unread_dates
from shoal_host.terminal.exits import Failure, Interrupted
from shoal_host.terminal.progress import ProgressBar
from shoal_host.terminal.prompts import ask_yes_no
from shoal_host.terminal.risks import can_ask, warn_and_ask

_NOTHING_STORED: Final = "nothing was appended"
_FIRST_STREAMS: Final = 100
"""A table with a stream column counts as new if none of this many streams exists."""
_WIDEST: Final = Limits(event_type_bytes=4096)
"""No node allows more. Only the node knows its own limits."""


class Input(NamedTuple):
    """The records to send, a function that says whether the next one has arrived, and warnings to print."""

    streams: StreamRecords
    has_more: Callable[[], bool]
    warnings: list[str]


@contextmanager
def checked_input(
    target: Target, source: Source, report: Report, survey: Survey, *, yes: bool
) -> Iterator[Input]:
    """Yield what the source has. A pipe is not checked, and is read only while its records are taken.

    Raises InvalidRequest for a faulty line, Failure if the user declines, Interrupted, Unavailable and OSError.
    """
    file = source.input
    if not file.seekable() or file.isatty():
        yield Input(*source.read(report), not_compared("a pipe can be read only once") if source.once else [])
        return
    # What a logger adds from now on is left for the next import, because it is not checked.
    if not (part := _rest_of(source)):
        yield Input(*source.read(report), [])
        return
    source = source._replace(part=part)
    if not yes:
        _confirm_names(source)
        source = source._replace(growing=source.growing or _holds_back_last_line(source, part))
    with closing(Spool[Record]()) as streams:
        with _before_storing(), ProgressBar("checking the file") as work:
            source = _with_decisions(source._replace(work=work))
            numbers = UnreadNumbers()
            _convert(source, source.read(report, numbers.watch)[0], streams, work)
            warnings, question = _findings(target, source, streams, numbers, survey, work)
        if question is not None and not yes:
            warn_and_ask(warnings, question, yes=False, declined=_NOTHING_STORED)
            warnings = []
        yield Input(streams, lambda: True, warnings)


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
        for _, records in source._replace(table=None, once=False, hints=False).read(Report())[0]:
            yield from ((record.line, text) for record, _, text in time_texts(records, options))
    elif table := _table(source, options):
        yield from ((row.line, row.text(table.columns.times)) for row in table.rows)


def _convert(source: Source, read: StreamRecords, streams: Spool[Record], work: ProgressBar) -> None:
    """Put all records that are `read` into `streams`. Raises InvalidRequest for the first faulty line."""
    has_own_types = source.common.event_type == "-"
    for stream_id, records in read:
        for record in records:
            if has_own_types:
                _check_type_and_time(record)
            streams.add(stream_id, record, len(record.event.data))
            work.advance(1)


def _findings(
    target: Target,
    source: Source,
    streams: StreamRecords,
    numbers: UnreadNumbers,
    survey: Survey,
    work: ProgressBar,
) -> tuple[list[str], str | None]:
    """Return warnings, and the question that they raise, if any."""
    options = source.table
    warnings, repeats = (
        with_store(
            target,
            partial(repeat_warnings, streams, survey, work, are_timed=source.has_times, once=source.once),
        )
        if source.once or source.has_times
        else ([], False)
    )
    if repeats:
        return warnings, "Store them again?"
    if options is None:
        return warnings, None
    # A table without rows has no stream in `streams`, and nothing to doubt.
    first_streams = [stream_id for stream_id, _ in islice(streams, _FIRST_STREAMS)]
    if not first_streams or with_store(target, partial(are_new, first_streams)):
        doubts = _doubts_of_dates(source, options) + numbers.warnings(options)
        return warnings + doubts, "Store the rows anyway?" if doubts else None
    if source.once and (former := as_before(options)):
        before = source._replace(table=former, hints=False).read(Report())[0]
        if doubts := with_store(target, partial(reread_warnings, reread_rows(before, streams))):
            return warnings + doubts, "Store them again?"
    return warnings, None


def _doubts_of_dates(source: Source, options: TableOptions) -> list[str]:
    warnings = []
    if options.time_columns and not (options.time_format or options.found_order):
        warnings += doubts_of_order(_times(source, options))
    if source.form in TABLES and (table := _table(source, options)):
        warnings += unread_dates(table.columns, table.rows)
    return warnings


def _check_type_and_time(record: Record) -> None:
    try:
        check_event_type(record.event.event_type, _WIDEST)
        if record.event.occurred_at is not None:
            occurred(record.event.occurred_at, "occurred_at")
    except InvalidRequest as error:
        raise InvalidRequest(f"line {record.line}: {error.detail}", pointer=error.pointer) from error
