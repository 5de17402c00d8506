"""`shoal append`: one event from the command line, or many from a file or standard input.

A single event is appended directly. Many events take these steps:

1. The options are checked, and become a `Source`.
2. `Source.read` parses the input into *records*, which are events with their line numbers. To deduplicate, it derives
   their ids from their content, so that the node recognises events that are sent again.
3. `checked_input` reads all records of a file in advance, to fail, warn or ask before anything is stored.
4. `BatchAppender` sends the records, and `_show` prints its counts (`Tally`) and the parser's remarks (`Report`).
"""

from __future__ import annotations

import os
import re
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

import click
import msgspec

from shoal.store.api import Store
from shoal.types import NewEvent
from shoal_host.arguments.json_text import read_json
from shoal_host.arguments.options import NAME, Target, examples, target_options, with_store
from shoal_host.arguments.positions import parse_expected_version
from shoal_host.arguments.times import When
from shoal_host.commands.start.appender import Appender, Tally
from shoal_host.commands.start.table_options import table_options
from shoal_host.event_files.json_events import event_of
from shoal_host.event_files.layout import TABLES, TableOptions
from shoal_host.event_files.records import Report
from shoal_host.terminal.exits import visible
from shoal_host.terminal.output import note, print_json
from shoal_host.terminal.progress import ProgressBar
from shoal_host.terminal.risks import warning_of

_JSON_OBJECTS: Final = re.compile(rb'(?:\xef\xbb\xbf)?[\s\[]*\{\s*"')
"""Matches the beginning of a JSON object or of an array of objects, after an optional byte-order mark."""
_WITHOUT_TIME_WARNING: Final = (
    "{} rows were imported before feature level 2 was confirmed, and keep the time of that import; their own times "
    "are only in their metadata. To use those times, import the file into another stream"
)
_WRONG_TIME_WARNING: Final = (
    "{} rows were imported by an earlier release, which misread their times. They keep those times and were not "
    "stored again. To get the correct times, import the file into another stream"
)
_REMOVED_WARNING: Final = (
    "{} of the events were stored earlier and have since been removed. They cannot be read, and were not stored "
    "again. To get them back, append them to another stream"
)
_UNCHECKED_WARNING: Final = (
    "{} of the events were sent before and were not stored again. To learn whether they have since been removed, use "
    "a token that may read the stream"
)


@click.command(
    epilog=examples(
        'shoal append user-1 user_created \'{"name": "Alice"}\' --expected-version none',
        "sensor | shoal append kitchen temperature_measured -",
        "shoal append kitchen - --file events.ndjson",
        "shoal append kitchen measured --file readings.csv --time-column measured_at --number-column celsius",
        "shoal append home- changed --file history.csv --stream-column entity_id --time-column last_changed",
    )
)
@click.argument("stream_id", metavar="STREAM")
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
@click.option(
    "--yes", is_flag=True, help="Answer every question with yes. Without a terminal, the answer is no."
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
    yes: bool,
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
    below is an event with the data {"column": "cell", ...}. Titles, units and totals are left out.

    A cell is text and stays as it is written, so 00123 keeps its zeros. Numbers, times and event types are
    read from the columns that --number-column, --time-column and --type-column name. In a column of numbers,
    words such as NAN and n/a become null. In JSON, --time-column names a field of the data, such as meta.time.

    A file can be sent again after an interruption, or with more events at its end: events that the stream already
    has are not stored twice. With --time-column, this also holds for files that overlap. Use the same options each
    time, or the rows count as new.

    A file is checked whole before its first row is stored, but a pipe is not. The command asks if a sample of the rows
    would be stored twice, or has a time that is already rolled up. It also asks if the column names look like data, if
    the last line may be half written, or if a new stream would get dates or numbers as mere text. Without a terminal
    and without --yes, it then fails and stores nothing.
    """
    _check_stream(stream_id, file, table)
    common = NewEvent(
        event_type, None, _metadata(metadata), list(tags) or None, event_id, occurred_at=occurred_at
    )
    report = Report()
    # This is a single event, unless --file is given, DATA is "-", or TYPE is "-" with no DATA after it.
    if file is None and data != "-" and (event_type != "-" or data is not None):
        _refuse_options_for_files(are_given=bool(file_format or table or growing) or deduplicate is not None)
        event = event_of(common)(os.fsencode(_require_data(data)), "DATA")
        append_one = partial(_append_one, stream_id, expected_version, event, Appender(reuses_ids=reuses_ids))
        if not as_json:
            report.show_with(_warn)
        _show(with_store(target, append_one), report, as_json=as_json)
        return
    # A single event should not wait for the readers of files.
    from shoal_host.commands.start.append_file import checked_input
    from shoal_host.commands.start.append_lines import BatchAppender
    from shoal_host.commands.start.append_probes import Survey
    from shoal_host.commands.start.append_source import Source

    _check_many(occurred_at, file, data)
    form = file_format or _guess_format(file, table)
    table = _checked_table(form, table, common)
    # Throughout this module, `once` means that events which are sent again are stored only once.
    once = file is not None if deduplicate is None else deduplicate
    hints = file is None and file_format is None and event_type != "-" and not as_json
    source = Source(stream_id, file, form, table, common, growing, once, hints)
    with (
        closing(Survey(has_row_ids=source.has_row_ids)) as survey,
        checked_input(target, source, report, survey, yes=yes) as checked,
        warning_of(checked.warnings, as_json=as_json),
        ProgressBar("appending") as work,
    ):
        if not as_json:
            report.show_with(_warn)
        batch_appender = BatchAppender(target, expected_version, source, survey, reuses_ids=reuses_ids)
        batch_appender.run(checked.streams, batch, checked.has_more, work)
    _show(batch_appender.tally, report, as_json=as_json, of_many_streams=source.has_many_streams)


async def _append_one(
    stream_id: str, expected_version: int, event: NewEvent, appender: Appender, store: Store
) -> Tally:
    tally = Tally()
    result = await appender.append(store, stream_id, expected_version, [event])
    await tally.add(store.streams, result, [event])
    return tally


def _warn_of_earlier_imports(tally: Tally, report: Report) -> None:
    if tally.timeless:
        report.warn(_WITHOUT_TIME_WARNING.format(tally.timeless))
    if tally.misread:
        report.warn(_WRONG_TIME_WARNING.format(tally.misread))
    if tally.duplicates.removed:
        report.warn(_REMOVED_WARNING.format(tally.duplicates.removed))
    if tally.duplicates.unchecked:
        report.warn(_UNCHECKED_WARNING.format(tally.duplicates.unchecked))


def _check_many(occurred_at: int | None, file: BinaryIO | None, data: str | None) -> None:
    """Raise a usage error for arguments that are invalid when appending several events."""
    if occurred_at is not None:
        raise click.UsageError(
            "--occurred-at is for one event: put times into the lines (TYPE -), or name their column with --time-column"
        )
    if file is not None and data is not None:
        raise click.UsageError("give DATA or --file, not both")


def _check_stream(stream_id: str, file: BinaryIO | None, table: TableOptions | None) -> None:
    is_prefix = table is not None and table.stream_column is not None
    if not (stream_id or is_prefix):
        raise click.BadParameter("it must not be empty", param_hint="'STREAM'")
    if is_prefix and file is None:
        raise click.UsageError(
            "--stream-column needs --file, because the whole table is read before any row is stored"
        )


def _refuse_options_for_files(*, are_given: bool) -> None:
    if are_given:
        raise click.UsageError(
            "--format, --deduplicate, --growing and the options for tables need --file or -"
        )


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
    if known := {".csv": "csv", ".tsv": "tsv", ".tab": "tsv"}.get(ending):
        return known
    # Data loggers often name their files .dat, .log or .txt, so options for columns are a hint at a table.
    return "json" if table is None or "json" in ending or _begins_with_object(file) else "csv"


def _begins_with_object(file: BinaryIO) -> bool:
    if not file.seekable() or file.isatty():
        return False
    beginning = file.read(1_024)
    file.seek(-len(beginning), os.SEEK_CUR)
    return _JSON_OBJECTS.match(beginning) is not None


def _checked_table(form: str, table: TableOptions | None, common: NewEvent) -> TableOptions | None:
    """Return the options for columns, which JSON may lack. Raises click.UsageError if one does not suit the format."""
    has_own_types = common.event_type == "-"
    if common.event_id is not None:
        raise click.UsageError(
            "--event-id is for one event: put ids into the lines (TYPE -), or let --deduplicate generate them"
        )
    if form in TABLES:
        table = table or TableOptions()
        if has_own_types != (table.type_column is not None):
            raise click.UsageError(
                "pass either one TYPE for all events, or - as TYPE together with --type-column"
            )
        return table._replace(separator="\t" if form == "tsv" else None)
    if table is not None and (
        table.stream_column is not None or table.type_column is not None or table.number_columns
    ):
        raise click.UsageError(
            "of the options for columns, JSON takes only those for times; for a table, add --format csv"
        )
    if table is not None and has_own_types:
        raise click.UsageError(
            "with - as TYPE, each line has its time in occurred_at: give a TYPE, or no --time-column"
        )
    if has_own_types and (common.metadata or common.tags):
        raise click.UsageError(
            "with - as TYPE, each line is a whole event: put ids into the lines, and also metadata and tags"
        )
    return table


def _metadata(text: str | None) -> msgspec.Raw | None:
    """Returns the metadata as raw JSON, so that its numbers keep all their digits."""
    if text is None:
        return None
    if not isinstance(read_json(text, "--metadata"), dict):
        raise click.UsageError('--metadata must be a JSON object, e.g. \'{"correlation_id": "req-1"}\'')
    return msgspec.Raw(text.encode())


def _show(tally: Tally, report: Report, *, as_json: bool, of_many_streams: bool = False) -> None:
    _warn_of_earlier_imports(tally, report)
    report.end()
    result = tally.result
    count = tally.count
    known = tally.duplicates
    if as_json:
        fields: dict[str, object] = {}
        if of_many_streams:
            fields = {"streams": tally.streams}
        elif result is not None:
            fields = {
                "stream_id": result.stream_id,
                "first_version": result.first_version,
                "version": result.version,
                "position": result.position,
                "duplicate": known.readable + known.removed + known.unchecked == count,
            }
        remarks = {
            "removed": tally.duplicates.removed,
            "sent_before": tally.duplicates.unchecked,
            "no_reading": report.no_readings.total(),
            "warnings": report.warnings,
        }
        print_json(
            {"events": count}
            | fields
            | {"already_there": tally.duplicates.readable}
            | {name: value for name, value in remarks.items() if value}
        )
        # The warnings are printed only on success, because after an error stderr must be one JSON document.
        for warning in report.warnings:
            _warn(warning)
    elif of_many_streams and count:
        events = "1 event" if count == 1 else f"{count} events"
        streams = "1 stream" if tally.streams == 1 else f"{tally.streams} streams"
        click.echo(f"{events} for {streams}{_duplicates(tally)}{report.summary()}")
    elif result is None:
        click.echo("nothing to append")
    else:
        click.echo(
            f"{visible(result.stream_id)} is at version {result.version}, position {result.position}"
            f"{_duplicates(tally)}{report.summary()}"
        )


def _duplicates(tally: Tally) -> str:
    kinds = {
        "already there": tally.duplicates.readable,
        "removed earlier and not stored again": tally.duplicates.removed,
        "sent before": tally.duplicates.unchecked,
    }
    parts = [
        kind if count == tally.count else f"{count} of {tally.count} {kind}"
        for kind, count in kinds.items()
        if count
    ]
    return f" ({', '.join(parts)})" if parts else ""
