"""`shoal append`: one event from the command line, or many from a file or standard input."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, Final

import click
import msgspec

from shoal.types import Appended, NewEvent
from shoal_host.arguments.json_text import read_json
from shoal_host.arguments.options import NAME, Target, examples, target_options, with_store
from shoal_host.arguments.positions import parse_expected_version
from shoal_host.arguments.times import When
from shoal_host.commands.events.append_lines import Appender, BatchAppender, batches
from shoal_host.commands.events.table_options import table_options
from shoal_host.event_files.event_ids import with_chained_ids
from shoal_host.event_files.json_events import event_of, read_json_events, read_whole_events
from shoal_host.event_files.layout import TableOptions
from shoal_host.event_files.lines import Lines
from shoal_host.event_files.records import Record, Report
from shoal_host.event_files.tables import read_table_events
from shoal_host.terminal.exits import visible
from shoal_host.terminal.output import note, print_json

_WITHOUT_TIME_WARNING: Final = (
    "{} rows were imported before feature level 2 was confirmed, and keep the time of that import; their own times "
    "are only in their metadata. To use those times, import the file into another stream"
)
_WRONG_TIME_WARNING: Final = (
    "{} rows were imported by an earlier release, which misread their times. They keep those times and were not "
    "stored again. To get the correct times, import the file into another stream"
)


@click.command(
    epilog=examples(
        'shoal append user-1 user_created \'{"name": "Alice"}\' --expected-version none',
        "sensor | shoal append kitchen temperature_measured -",
        "shoal append kitchen - --file events.ndjson",
        "shoal append kitchen measured --file readings.csv --time-column measured_at --number-column celsius",
    )
)
@click.argument("stream_id", metavar="STREAM", type=NAME)
@click.argument("event_type", metavar="TYPE|-", type=NAME)
@click.argument("data", metavar="[DATA|-]", required=False)
@click.option(
    "--expected-version",
    type=parse_expected_version,
    metavar="VERSION",
    default="any",
    show_default=True,
    help="Version the stream must have: any, none (no stream), exists, or a number.",
)
@click.option(
    "--event-id",
    type=NAME,
    metavar="ID",
    help="Id of the event, so that a repeated append is stored only once.",
)
@click.option("--metadata", metavar="JSON", help="Metadata of the event, a JSON object.")
@click.option(
    "--tag", "tags", type=NAME, multiple=True, metavar="TAG", help="Tag of the event; may be repeated."
)
@click.option(
    "--occurred-at",
    type=When("at"),
    metavar="TIME",
    help="When the event happened, if it is recorded later: '2h ago', 'yesterday 18:00', 2026-12-12T18:00:00+01:00.",
)
@click.option(
    "--batch",
    type=click.IntRange(1, 10_000),
    default=500,
    show_default=True,
    help="Maximum number of events per append, from a file or standard input.",
)
@click.option("--file", type=click.File("rb", lazy=True), help="Read the events from this file.")
@click.option(
    "--format",
    "file_format",
    type=click.Choice(["json", "jsonl", "csv", "tsv"]),
    help="Format of the file or standard input: a table, JSON, or jsonl, where each line is one value even if it is "
    "an array.  [default: csv or tsv if the file extension or column options imply it, else json; "
    "jsonl for standard input]",
)
@click.option(
    "--deduplicate/--no-deduplicate",
    default=None,
    help="Store the same events only once if they are sent again.  [default: on for --file, off for standard input]",
)
@click.option(
    "--growing",
    is_flag=True,
    help="The file is still being written: leave an unfinished last line for a later import.",
)
@click.option(
    "--reuse-ids",
    "reuses_ids",
    is_flag=True,
    help="Allow the events of a deleted stream to be stored again. Without this option, their ids are "
    "refused for 30 days, because the append may be a late retry.",
)
@table_options
@target_options
def append(
    target: Target,
    stream_id: str,
    event_type: str,
    data: str | None,
    *,
    expected_version: int,
    event_id: str | None,
    metadata: str | None,
    tags: tuple[str, ...],
    occurred_at: int | None,
    batch: int,
    file: BinaryIO | None,
    file_format: str | None,
    deduplicate: bool | None,
    growing: bool,
    reuses_ids: bool,
    table: TableOptions | None,
    as_json: bool,
) -> None:
    """Append events to STREAM.

    DATA is the event's data as JSON. With `-` for DATA, each line of standard input is the data of one
    event of TYPE. With `-` for TYPE, each line is a whole event: {"event_type", "data", "metadata"?,
    "tags"?, "event_id"?, "occurred_at"?}. Lines are appended as they arrive, and each append is atomic.
    What `shoal read --json` prints is accepted too, and its events keep their ids and times.

    With --file the events are read from a file in UTF-8: JSON lines, a JSON array that holds them all, or a
    table. A table is CSV, with commas, semicolons or tabs, or TSV. One row names the columns, and each row
    below is an event with the data {"column": "cell", ...}. Titles and rows of units are left out.

    A cell is text and stays as it is written, so 00123 keeps its zeros. Numbers, times and event types are
    read from the columns that --number-column, --time-column and --type-column name. In a column of numbers,
    words such as NAN and n/a become null.

    A file can be sent again after an interruption, or with more events at its end: events that the stream already
    has are not stored twice. With --time-column, this also holds for files that overlap.
    """
    common = NewEvent(
        event_type, None, _metadata(metadata), list(tags) or None, event_id, occurred_at=occurred_at
    )
    appender = Appender(reuses_ids=reuses_ids)
    if file is None and data != "-" and (event_type != "-" or data is not None):
        if file_format or table or growing or deduplicate is not None:
            raise click.UsageError(
                "--format, --deduplicate, --growing and the options for tables need --file or -"
            )
        event = event_of(common)(os.fsencode(_require_data(data)), "DATA")
        result = with_store(
            target, lambda store: appender.append(store, stream_id, expected_version, [event])
        )
        _show(result, 1, int(result.duplicate), Report(None), as_json=as_json)
        return
    _check_many(occurred_at, file, data)
    report = Report(None if as_json else _warn)
    lines = Lines(file or sys.stdin.buffer, report.warn, growing=growing)
    form = file_format or _guess_format(file, table)
    records = _records(lines, form, table, common, report, of_file=file is not None)
    if file is None and file_format is None and event_type != "-" and not as_json:
        records = _with_array_hint(lines, records)
    once = file is not None if deduplicate is None else deduplicate
    if once:
        records = with_chained_ids(records, stream_id)
    timed = once and table is not None and bool(table.time_columns)
    appends = BatchAppender(
        target, stream_id, expected_version, is_idempotent=once, appender=appender, are_timed_rows=timed
    )
    appends.run(batches(records, batch, has_more=lines.has_more))
    _warn_of_earlier_imports(appends, report)
    _show(appends.result, appends.count, appends.known, report, as_json=as_json)


def _warn_of_earlier_imports(appends: BatchAppender, report: Report) -> None:
    if appends.timeless:
        report.warn(_WITHOUT_TIME_WARNING.format(appends.timeless))
    if appends.misread:
        report.warn(_WRONG_TIME_WARNING.format(appends.misread))


def _check_many(occurred_at: int | None, file: BinaryIO | None, data: str | None) -> None:
    """Raise a usage error for arguments that are invalid when appending several events."""
    if occurred_at is not None:
        raise click.UsageError(
            "--occurred-at is for one event: put times into the lines (TYPE -), or name their column with --time-column"
        )
    if file is not None and data is not None:
        raise click.UsageError("give DATA or --file, not both")


def _warn(text: str) -> None:
    note(f"shoal: warning: {text}")


def _require_data(data: str | None) -> str:
    if data is None:
        raise click.UsageError(
            'give DATA as JSON (or - to read lines, or --file), e.g. \'{"name": "Alice"}\''
        )
    return data


def _guess_format(file: BinaryIO | None, table: TableOptions | None) -> str:
    """Guess the input format from the file's name. Standard input is read as JSON lines, which can be streamed."""
    if file is None:
        return "jsonl"
    ending = Path(file.name).suffix.lower()
    # If the user gave options for tables, read an unknown suffix as CSV. Data loggers often name such files .dat or
    # .txt.
    other = "json" if table is None or "json" in ending else "csv"
    return {".csv": "csv", ".tsv": "tsv", ".tab": "tsv"}.get(ending, other)


def _records(
    lines: Lines, form: str, table: TableOptions | None, common: NewEvent, report: Report, *, of_file: bool
) -> Iterator[Record]:
    """Parse `lines` in the format `form` into events. Raises click.UsageError if an option does not suit the format."""
    whole = common.event_type == "-"
    if common.event_id is not None:
        raise click.UsageError(
            "--event-id is for one event: put ids into the lines (TYPE -), or let --deduplicate generate them"
        )
    if form in {"csv", "tsv"}:
        table = table or TableOptions()
        if whole != (table.type_column is not None):
            raise click.UsageError(
                "pass either one TYPE for all events, or - as TYPE together with --type-column"
            )
        table = table._replace(separator="\t" if form == "tsv" else None)
        return read_table_events(lines, table, common, report.no_readings)
    if table is not None:
        raise click.UsageError("the options for columns apply only to a table: add --format csv")
    if whole and (common.metadata or common.tags):
        raise click.UsageError(
            "with - as TYPE, each line is a whole event: put ids into the lines, and also metadata and tags"
        )
    if whole:
        return read_whole_events(lines, of_file=of_file)
    return read_json_events(lines, event_of(common), arrays=form == "json", of_file=of_file)


def _with_array_hint(lines: Lines, records: Iterator[Record]) -> Iterator[Record]:
    """Yield `records`. If the input starts with a JSON array of objects, warn that it becomes a single event."""
    if re.match(rb"\s*\[\s*\{", lines.beginning()):
        note(
            "shoal: an array on one line becomes a single event; --format json makes an event of each of its elements"
        )
    yield from records


def _metadata(text: str | None) -> msgspec.Raw | None:
    """Returns the metadata as raw JSON, so that its numbers keep all their digits."""
    if text is None:
        return None
    if not isinstance(read_json(text, "--metadata"), dict):
        raise click.UsageError('--metadata must be a JSON object, e.g. \'{"correlation_id": "req-1"}\'')
    return msgspec.Raw(text.encode())


def _show(result: Appended | None, count: int, known: int, report: Report, *, as_json: bool) -> None:
    report.end()
    if as_json:
        fields: dict[str, object] = {}
        if result is not None:
            fields = {
                "stream_id": result.stream_id,
                "first_version": result.first_version,
                "version": result.version,
                "position": result.position,
                "duplicate": known == count,
            }
        remarks = {"no_reading": report.no_readings.total(), "warnings": report.warnings}
        print_json(
            {"events": count}
            | fields
            | {"already_there": known}
            | {name: value for name, value in remarks.items() if value}
        )
        # The warnings are printed only on success, because after an error stderr must be one JSON document.
        for warning in report.warnings:
            _warn(warning)
    elif result is None:
        click.echo("nothing to append")
    else:
        of_them = "" if known == count else f"{known} of {count} "
        there = f" ({of_them}already there)" if known else ""
        click.echo(
            f"{visible(result.stream_id)} is at version {result.version}, position {result.position}{there}"
            + report.summary()
        )
