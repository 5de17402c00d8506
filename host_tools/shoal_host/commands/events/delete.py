"""`shoal delete`: deletes a stream, softly or permanently."""

from __future__ import annotations

import sys

import click

from shoal.errors import StreamNotFound, StreamTombstoned
from shoal.store.api import Store
from shoal_host.arguments.options import NAME, Target, examples, target_options, with_store
from shoal_host.arguments.positions import parse_expected_version
from shoal_host.terminal.exits import ERROR, visible
from shoal_host.terminal.output import print_json


@click.command(epilog=examples("shoal delete user-1", "shoal delete user-1 --hard --yes"))
@click.argument("stream_id", metavar="STREAM", type=NAME)
@click.option(
    "--hard", is_flag=True, help="Also erase the data from the disk, and forbid the stream's id forever."
)
@click.option(
    "--expected-version",
    type=parse_expected_version,
    metavar="VERSION",
    default="any",
    show_default=True,
    help="Version the stream must have.",
)
@click.option("--yes", is_flag=True, help="Do not ask before --hard.")
@target_options
def delete(
    target: Target, stream_id: str, *, hard: bool, expected_version: int, yes: bool, as_json: bool
) -> None:
    """Delete STREAM with all its events and roll-ups.

    The events cannot be brought back. Unless --hard is given, a later append creates the stream again and
    continues its version numbers. Deleting a stream that does not exist is not an error.

    With --hard, every node also erases the stream's data, metadata and snapshots from its files, usually within a
    minute. Its health reports the erasure until then. Backups and archives are not changed.

    With --json it prints one document: {"stream_id", "deleted", "existed"}. "deleted" is "hard" if this delete
    or an earlier one was permanent, otherwise "soft". "existed" says whether there was anything to delete.
    """
    if hard and not yes:
        if not sys.stdin.isatty():
            raise click.UsageError("--hard cannot be undone: pass --yes as well")
        also = with_store(target, lambda store: _and_roll_ups(store, stream_id))
        if not click.confirm(f"Delete {visible(stream_id)}{also} permanently?", err=True):
            sys.exit(ERROR)

    async def delete_it(store: Store) -> tuple[bool, bool, str]:
        existed = await store.streams.exists(stream_id)
        also = await _and_roll_ups(store, stream_id) if existed else ""
        await store.streams.delete(stream_id, hard=hard, expected_version=expected_version)
        return existed, hard or await _is_tombstoned(store, stream_id), also

    existed, is_permanent, also = with_store(target, delete_it)
    if as_json:
        print_json(
            {"stream_id": stream_id, "deleted": "hard" if is_permanent else "soft", "existed": existed}
        )
    elif is_permanent and not hard:
        click.echo(f"{visible(stream_id)} was already deleted permanently")
    elif not existed and not hard:
        click.echo(f"there is no stream {visible(stream_id)}: nothing was deleted")
    else:
        click.echo(f"deleted {visible(stream_id)}{also}{' permanently' if hard else ''}")


async def _and_roll_ups(store: Store, stream_id: str) -> str:
    """Return the words that mention the stream's roll-ups after its name, or "" if it has none."""
    listed = (await store.streams.list_page(stream_id, count=1)).streams
    has_some = any(each.stream_id == stream_id and each.has_roll_ups for each in listed)
    return " and its roll-ups" if has_some else ""


async def _is_tombstoned(store: Store, stream_id: str) -> bool:
    """Return whether the stream was deleted permanently. A soft delete's response does not reveal this."""
    try:
        await store.streams.read_page(stream_id, None, 1)
    except StreamTombstoned:
        return True
    except StreamNotFound:
        return False
    return False  # the stream was created again in the meantime
