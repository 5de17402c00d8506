"""`shoal import`: appends the events of exports and archives to a store."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Final

import click

from shoal.errors import Forbidden, InvalidRequest, NotFound, ShoalError
from shoal.model.encoding.names import SYSTEM_PREFIX, check_text
from shoal.store.api import Store
from shoal.store.common.checks import UNLIMITED
from shoal.store.transfer.export_file import FILE_BYTES, DamagedFile, Reader
from shoal.store.transfer.importing import Import
from shoal.store.transfer.renaming import Renaming
from shoal_host.arguments.amounts import Size
from shoal_host.arguments.options import Target, environment, examples, target_options
from shoal_host.event_files.deleted_streams import deleted_fields, deleted_notes
from shoal_host.terminal.differences import difference_fields, difference_notes, named
from shoal_host.terminal.exits import CONFLICT, Failure, Interrupted, one_line
from shoal_host.terminal.output import note, print_result
from shoal_host.terminal.progress import ProgressBar
from shoal_host.terminal.signals import run_until_signalled

_REMOVED: Final = (
    "the removed events cannot be read in this store: keep the file, or import it into another store"
)
_DELETED: Final = "and may be incomplete here, so remove those that were imported with `shoal delete`"


def _checked_prefix(_context: click.Context, _option: click.Parameter, prefix: str | None) -> str:
    if prefix is None:
        return ""
    try:
        # An empty one comes from a variable that is not set, and would merge the streams of several sites.
        check_text(prefix, UNLIMITED.stream_id_bytes, "a prefix")
    except InvalidRequest as error:
        raise click.BadParameter(error.detail) from error
    if prefix.startswith(SYSTEM_PREFIX):
        raise click.BadParameter(
            f"only system streams begin with {SYSTEM_PREFIX!r}, and they are not imported"
        )
    return prefix


@click.command(
    "import",
    epilog=examples(
        "shoal import all.jsonl.zst",
        "shoal import freezer.jsonl --url http://other-board:4589",
        "shoal import from-centre.jsonl --remove-prefix k1/",
        "shoal import from-site.jsonl --add-prefix k1/",
    ),
)
@click.argument(
    "files",
    metavar="FILE...",
    nargs=-1,
    required=True,
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
)
@click.option(
    "--no-snapshot",
    is_flag=True,
    help="Accept gaps: import a stream even if it then looks whole although it is not. Its aggregate may be wrong.",
)
@click.option(
    "--reuse-ids",
    is_flag=True,
    help="Also import events whose ids belonged to a deleted stream. This undoes a soft delete.",
)
@click.option(
    "--remove-prefix",
    callback=_checked_prefix,
    help="Take this off the front of each stream's name. A file that has other streams is refused.",
)
@click.option(
    "--add-prefix",
    callback=_checked_prefix,
    help="Put this in front of each stream's name, as an output's --prefix does. It applies after --remove-prefix.",
)
@click.option("--create-store", is_flag=True, help="Create --store if it is missing.")
@click.option(
    "--max-size",
    type=Size(),
    default=f"{FILE_BYTES // 10**9}G",
    show_default=True,
    help="Refuse a file that is larger than this after decompression.",
)
@target_options
def import_files(
    files: tuple[Path, ...],
    *,
    no_snapshot: bool,
    reuse_ids: bool,
    remove_prefix: str,
    add_prefix: str,
    create_store: bool,
    max_size: int,
    target: Target,
    as_json: bool,
) -> None:
    """Import events from export files and archives.

    Events keep their streams, ids, contents, times, order and versions, and those of one append are stored together.
    Warnings say in what the copy differs from its original. An import can be interrupted and repeated: an
    event is skipped if its stream already has an event with the same id and content. A stream is refused if it would
    look whole although it is not. The others are still imported, and the exit code is 3. A missing --store is created
    with --create-store, and also if the file was exported from a store of that name other than main.

    With --json it prints one document: {"stored", "already_there", "left_out"}, and "removed" if the store has
    removed some of the events. Those are not stored again. "deleted_streams" names the streams that were deleted
    while the file was exported. With --reuse-ids, "with_newer_events" names the streams in which the imported events
    come after newer ones, and "incomplete" those that were deleted at a later version than the files have.

    "renumbered" names the streams whose versions differ from the file's, "unverified" those whose earlier events
    may not be the original's. With --no-snapshot, "without_beginning" names those that lack their first events but
    look whole, "with_deleted_events" those that still have events which the original has deleted, and "other_times"
    those of a renamed file whose events were skipped although the store has their ids at other times.
    "not_kept" lists what else differs: unselected, deletes, removed_names, order or appends.
    With --add-prefix, "older" counts for each stream the events that were left out because they precede the store's.
    """
    renaming = Renaming(remove_prefix, add_prefix) if remove_prefix or add_prefix else None

    async def run() -> Import:
        async with environment().connect(target) as store:
            job = Import(store, require_snapshot=not no_snapshot, reuse_ids=reuse_ids)
            try:
                if create_store:
                    await _create_if_missing(store)
                await _import_all(job, store, files, max_size, renaming)
            except ShoalError as error:
                _explain(error, job, as_json=as_json)
                raise
            return job

    job = run_until_signalled(run())
    if job.placeholders:
        note(f"shoal: {_flattened(job)}")
    if job.duplicates.removed:
        note(f"shoal: warning: {_REMOVED}")
    for text in _warnings(job):
        note(f"shoal: warning: {text}")
    print_result(_counts(job), _summary(job), as_json=as_json)
    if job.revivals.found and job.stored and not as_json:
        click.echo(
            "subscriptions get the returned events again. A projection that has applied them stops, until it "
            "gets `discard_tables=True` once"
        )


async def _import_all(
    job: Import, store: Store, files: tuple[Path, ...], max_size: int, renaming: Renaming | None
) -> None:
    """Import the files in order. Raises ShoalError for every kind of failure."""
    for path in files:
        try:
            await _import_one(job, store, path, max_size, renaming)
        except DamagedFile as error:
            raise DamagedFile(f"{path}: {error}", file=str(path), **error.facts) from error
        except OSError as error:
            raise Failure(f"{path} cannot be read ({error.strerror or error})") from error
        except asyncio.CancelledError:
            raise Interrupted(outcome="unknown" if job.target.in_flight else "not-applied") from None
    if job.refused:
        raise Failure(f"{len(job.refused):,} of the streams could not be imported", CONFLICT)


async def _import_one(
    job: Import, store: Store, path: Path, max_size: int, renaming: Renaming | None
) -> None:
    with await asyncio.to_thread(path.open, "rb") as file:
        size = (await asyncio.to_thread(path.stat)).st_size
        reader = await asyncio.to_thread(Reader, file, max_size, renaming)
        if reader.header.origin.get("store") == store.name != "main":
            # The file was exported from a store of this name, so --store is not a typing error.
            await _create_if_missing(store)
        with ProgressBar("importing", in_bytes=True, total=size or None) as work:
            # A pipe has the size 0 and no offset, so its progress is the reader's own count of bytes.
            await job.run(reader, lambda: work.advance((file.tell() if size else reader.size) - work.done))


async def _create_if_missing(store: Store) -> None:
    """Create the store if the node lacks it, as when it existed only on the other side of a fork."""
    from shoal.client.remote import RemoteStore

    if isinstance(store, RemoteStore):
        # Only an admin may learn of stores. The first append reports a missing one.
        with suppress(Forbidden):
            if all(each["name"] != store.name for each in (await store.ask("GET", "/v1/stores"))["stores"]):
                await store.ask("PUT", f"/v1/stores/{store.name}")
                note(one_line(f"shoal: created the store {store.name}"))


def _explain(error: ShoalError, job: Import, *, as_json: bool) -> None:
    """Add to `error` what the import has stored so far."""
    error.facts |= _counts(job) | {"refused": job.refused, "awaiting_snapshot": list(job.awaiting_snapshot)}
    if not as_json:
        for stream_id, reason in job.refused.items():
            note(one_line(f"shoal: refused stream {stream_id!r}, {reason}"))
    error.add_note(_summary(job) + (", and one more batch may be stored" if job.target.in_flight else ""))
    if job.duplicates.removed:
        error.add_note(_REMOVED)
    if job.placeholders:
        error.add_note(_flattened(job))
    for text in _warnings(job, is_complete=False):
        error.add_note(text)
    if job.awaiting_snapshot:
        names = ", ".join(map(repr, job.awaiting_snapshot))
        error.add_note(
            f"{names:.200} lack their snapshots, so their aggregates are wrong or refused until the import is complete"
        )
    if isinstance(error, NotFound) and "store" in error.facts:
        error.add_note("to create it, pass --create-store")
    if job.stored or job.target.in_flight:
        error.add_note("the import can be repeated: nothing is stored twice")


def _warnings(job: Import, *, is_complete: bool = True) -> list[str]:
    # An import that has failed before its first event has made no copy.
    has_copied = is_complete or job.stored or job.duplicates.readable
    warnings = (difference_notes(job.differences) if has_copied else []) + deleted_notes(
        job.deleted, _DELETED
    )
    if job.older:
        warnings.append(
            "these streams begin later in this store than in the file, so their older events were left out. To read "
            f"those, keep the file, or import it with another prefix: {named(sorted(job.older))}"
        )
    if newer := sorted(job.revivals.with_newer_events):
        warnings.append(
            "these streams have newer events before the imported ones, and retention would remove those first. "
            f"To put them in order, see 'Undo a mistake' in `shoal manual operate/backup`: {named(newer)}"
        )
    if is_complete and (incomplete := sorted(job.revivals.incomplete)):
        warnings.append(
            "these streams were deleted at a later version than the files have, so their last events may be missing. "
            f"A later backup may have them: {named(incomplete)}"
        )
    return warnings


def _flattened(job: Import) -> str:
    return f"{job.placeholders:,} of the events are placeholders of lost events, and are ordinary events in this store"


def _counts(job: Import) -> dict[str, object]:
    counts = {"stored": job.stored, "already_there": job.duplicates.readable, "left_out": job.left_out}
    rare = {"removed": job.duplicates.removed, "sent_before": job.duplicates.unchecked}
    streams = {
        "with_newer_events": sorted(job.revivals.with_newer_events),
        "incomplete": sorted(job.revivals.incomplete),
        "older": dict(job.older),
    }
    found = {name: value for name, value in (*rare.items(), *streams.items()) if value}
    return counts | found | difference_fields(job.differences) | deleted_fields(job.deleted)


def _summary(job: Import) -> str:
    rare = {
        "were removed earlier and not restored": job.duplicates.removed,
        "were sent before to streams that the token may not read": job.duplicates.unchecked,
        "were older than their streams here and left out": job.older.total(),
        "of refused or system streams were left out": job.left_out,
    }
    rest = "".join(f", {count:,} {what}" for what, count in rare.items() if count)
    return f"{job.stored:,} events were stored, {job.duplicates.readable:,} were already there{rest}"
