"""`shoal export`: writes events to a file for another board, a spreadsheet or an auditor."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, aclosing, closing
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

import click
from click.core import ParameterSource

from shoal.base.extras import install_command
from shoal.base.futures import cancel_and_wait
from shoal.base.portable.machine import require_posix
from shoal.base.text import counted
from shoal.store.transfer.export_file import SUFFIXES, Beginning, Compression, DeletedStreams, Header, Writer
from shoal.store.transfer.exporting import Export
from shoal.types import MAX_VERSION, Event, EventFilter
from shoal_host.arguments.csv_format import bom_option
from shoal_host.arguments.options import Target, examples, target_options
from shoal_host.arguments.selection import pattern_option, type_option
from shoal_host.arguments.times import When, since_option, until_option, warn_if_reversed
from shoal_host.commands.data.export_sources import Source, from_backup, from_node
from shoal_host.event_files import signatures
from shoal_host.event_files.csv_export import LOST_COLUMN, OWN_COLUMNS, EventTable
from shoal_host.event_files.deleted_streams import deleted_fields, deleted_notes
from shoal_host.terminal.atomic_file import new_file
from shoal_host.terminal.exits import USAGE, Failure, one_line
from shoal_host.terminal.output import note, print_json
from shoal_host.terminal.progress import ProgressBar
from shoal_host.terminal.signals import run_until_signalled

_SUFFIXES: Final = (*SUFFIXES, ".csv", ".parquet")
_WITHOUT_NAMES: Final = (
    "the export leaves out the types and tags of any removed events, because they are too many: "
    "`shoal backup` keeps them"
)


class _Written(NamedTuple):
    events: int
    notes: list[str]
    deleted: DeletedStreams
    backup_fields: dict[str, str]


@click.command(
    epilog=examples(
        "shoal export all.jsonl.zst",
        "shoal export freezer.jsonl --pattern 'freezer-*' --since '30d ago' --sign freezer.key",
        "shoal export readings.parquet --type measured",
        "shoal export for-excel.csv --bom",
        "shoal export order.jsonl --backup ./backups --as-of 2h --pattern order-17",
    )
)
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@pattern_option
@type_option
@since_option
@until_option
@click.option(
    "--after",
    type=click.IntRange(0, MAX_VERSION),
    default=0,
    metavar="POSITION",
    help="Only the events that were stored after this position, whenever they occurred.",
)
@click.option(
    "--backup",
    "backups",
    multiple=True,
    type=click.Path(exists=True, path_type=Path),
    metavar="PATH",
    help="Read a backup instead of a node: a directory of backups, or a file. Repeat it for the file's increments.",
)
@click.option(
    "--as-of",
    type=When("until"),
    metavar="TIME",
    help="With --backup, take the directory's last backup up to this time: 2h (ago), '2026-12-12 18:00'.",
)
@click.option(
    "--sign",
    "key_path",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="KEY",
    help="Write the signature FILE.sig with the private key in this file, which is created if it is missing.",
)
@bom_option
@click.option(
    "--double-column",
    "doubles",
    multiple=True,
    metavar="NAME",
    help="Make this Parquet column a double even if it has only text, or no event has its field. "
    "Repeat the option for each column.",
)
@target_options
def export(
    file: Path,
    *,
    pattern: str | None,
    types: tuple[str, ...],
    since: int | None,
    until: int | None,
    after: int,
    backups: tuple[Path, ...],
    as_of: int | None,
    key_path: Path | None,
    bom: bool,
    doubles: tuple[str, ...],
    target: Target,
    as_json: bool,
) -> None:
    """Write events to FILE, which must not exist yet.

    The suffix chooses the format. .jsonl, .jsonl.zst and .jsonl.lz4 are lossless, and `shoal import` reads them. .csv
    and .parquet have a column for each field of the data. System streams (`$...`) are left out, and so are roll-ups
    and the events that are appended during the export. Notes on stderr name what else the file lacks, and the
    streams that were deleted meanwhile.

    --backup needs no node, and changes nothing in the backup. It unpacks all stores in TMPDIR (by default /var/tmp),
    which needs space for them until the command ends.

    With --json it prints one document: {"file", "events", "bytes", "signature"?, "public_key"?, "deleted_streams"?,
    "backup_made_at"?}.
    """
    warn_if_reversed(since, until)
    suffix = _suffix(file)
    signature = signatures.signature_path(file)
    _check_table_options(suffix, doubles, bom=bom)
    _check_backup_options(backups, as_of, until)
    if signature.exists() and not file.exists():
        raise Failure(
            f"the signature {signature} is left from an earlier export: "
            "choose another name, or remove it first",
            USAGE,
        )
    if key_path is not None and key_path.resolve() in {file.resolve(), signature.resolve()}:
        raise click.UsageError("--sign takes the file of a private key, such as export.key")
    key = None if key_path is None else signatures.signing_key(key_path)
    selection = EventFilter(types=types, stream_pattern=pattern, since=since, until=until)
    # The export is moved to FILE only after the signature is written, so FILE never exists unsigned.
    with new_file(file) as content:
        source = partial(from_backup, backups, as_of, target.store) if backups else partial(from_node, target)
        events, notes, deleted, made = _write(source, selection, after, file, content, doubles, bom=bom)
        size = content.tell()
        if key is not None:
            with new_file(signature) as signed:
                signed.write(key.sign(signatures.digest_of(content)))
    for text in notes + deleted_notes(deleted, "so the file has all, some or none of their events"):
        note(f"shoal: {text}")
    extra = {} if key is None else {"signature": str(signature), "public_key": signatures.public_text(key)}
    if as_json:
        counts = {"file": str(file), "events": events, "bytes": size}
        print_json(counts | extra | deleted_fields(deleted) | made)
        return
    click.echo(one_line(f"{file}: {events:,} events, {size:,} bytes"))
    if extra:
        click.echo(one_line(f"signature: {signature}") + f"\npublic key: {extra['public_key']}")
    if not events:
        note(
            "no event was found"
            + (". If it was deleted before this backup, take an earlier one" if backups else "")
        )


def _suffix(file: Path) -> str:
    suffix = next(filter(file.name.lower().endswith, _SUFFIXES), None)
    if suffix is None:
        raise click.UsageError(f"FILE must end with one of {', '.join(_SUFFIXES)}")
    if suffix == ".parquet" and find_spec("pyarrow") is None:
        raise Failure(
            f"Parquet needs the library pyarrow. Use .csv, or run: {install_command('parquet')}", USAGE
        )
    return suffix


def _check_table_options(suffix: str, doubles: tuple[str, ...], *, bom: bool) -> None:
    if bom and suffix != ".csv":
        raise click.UsageError("--bom applies only to a FILE that ends with .csv")
    if doubles and suffix != ".parquet":
        raise click.UsageError("--double-column applies only to a FILE that ends with .parquet")
    for name in doubles:
        if name in {*OWN_COLUMNS, LOST_COLUMN}:
            raise click.UsageError(
                f"the column {name} has a fixed type: for a field of the data, pass --double-column 'data.{name}'"
            )


def _check_backup_options(backups: tuple[Path, ...], as_of: int | None, until: int | None) -> None:
    if as_of is not None and not backups:
        raise click.UsageError("--as-of needs --backup. To select events by their time, pass --until")
    if backups and click.get_current_context().get_parameter_source("url") is ParameterSource.COMMANDLINE:
        raise click.UsageError("--backup reads no node: leave out --url")
    if backups:
        require_posix("exporting from a backup")
    if as_of is not None and as_of > time.time_ns() // 1_000:
        note(
            "warning: --as-of is in the future, so the latest backup is taken. If the time is from another zone, add "
            "its offset, as in 2026-12-12T18:00+09:00"
        )
    if as_of is None and until is not None and any(each.is_dir() for each in backups):
        note(
            "warning: --until selects events, and the latest backup is taken. To take an earlier one, pass --as-of"
        )


def _write(
    open_source: Callable[[], AbstractContextManager[Source]],
    selection: EventFilter,
    after: int,
    path: Path,
    file: BinaryIO,
    doubles: tuple[str, ...],
    *,
    bom: bool,
) -> _Written:
    """Write the selected events to `file`, the draft of `path`."""
    suffix = _suffix(path)
    if suffix in SUFFIXES:
        with open_source() as source:
            return run_until_signalled(_write_lines(source, selection, after, SUFFIXES[suffix], file))
    with closing(EventTable(path)) as table:
        with open_source() as source:
            filled = run_until_signalled(_fill_table(source, selection, after, table))
        with ProgressBar("writing the table", total=filled.events) as work:
            if suffix == ".csv":
                notes = table.write(lambda text: file.write(text.encode()), work.advance, bom=bom)
            else:
                from shoal_host.event_files.parquet_export import write_parquet

                notes = write_parquet(table, file, doubles, work.advance)
        if LOST_COLUMN in table.columns:
            notes.append(
                f"some rows stand for lost events and have no data: the column {LOST_COLUMN} marks them"
            )
        return filled._replace(notes=notes + filled.notes)


async def _write_lines(
    source: Source, selection: EventFilter, after: int, compression: Compression | None, file: BinaryIO
) -> _Written:
    async with source.open() as (store, omissions):
        job = Export(store, selection, after=after)
        writer = Writer(source.header(await _start(job)), compression)
        await _read(job, lambda items: file.write(writer.encode(items)))
        await asyncio.to_thread(file.write, writer.end(job.deleted, job.removed_meanwhile, job.cut_short))
        notes = _left_out(job) + await omissions(selection.stream_pattern, job.snapshots)
        if job.lacks_names:
            notes.append(_WITHOUT_NAMES)
        return _Written(writer.events, notes, job.deleted, source.backup_fields)


async def _fill_table(source: Source, selection: EventFilter, after: int, table: EventTable) -> _Written:
    async with source.open() as (store, omissions):
        job = Export(store, selection, after=after)
        await _start(job)
        await _read(job, lambda items: table.take(item for item in items if isinstance(item, Event)))
        notes = _left_out(job) + await omissions(selection.stream_pattern, 0)
        return _Written(table.size, notes, job.deleted, source.backup_fields)


def _left_out(job: Export) -> list[str]:
    counts = {
        "the export leaves out the roll-ups of {}: `shoal backup` keeps them": job.roll_ups_left_out,
        "the first events of {} were removed by retention or scavenging": job.beginnings_removed,
    }
    return [text.format(counted(n, "stream")) for text, n in counts.items() if n]


async def _start(job: Export) -> Header:
    with ProgressBar("listing the streams") as work:
        return await job.start(work.advance)


async def _read(job: Export, take: Callable[[list[Event | Beginning]], object]) -> None:
    with ProgressBar("exporting", total=job.head) as work:
        async with aclosing(job.pages()) as pages:
            items = await anext(pages, None)
            while items is not None:
                # Request the next page first, so that the node reads it while this page is written.
                following = asyncio.ensure_future(anext(pages, None))
                try:
                    await asyncio.to_thread(take, items)
                    items = await following
                finally:
                    await cancel_and_wait(following)
                work.advance(job.position - work.done)
