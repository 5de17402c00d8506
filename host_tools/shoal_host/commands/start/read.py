"""`shoal read`: the events of one stream."""

from __future__ import annotations

from functools import partial
from itertools import islice
from pathlib import Path
from typing import get_args

import click
from msgspec.structs import replace

from shoal.model.time.timestamps import ALWAYS, Span, between
from shoal.store.api import Store
from shoal.types import MAX_VERSION, Consistency, Direction, StreamPage
from shoal_host.arguments.options import NAME, Target, examples, target_options, with_store
from shoal_host.arguments.times import since_option, until_option, warn_if_reversed
from shoal_host.commands.events.event_output import ON_TERMINAL, PAGE, EventOutput, csv_options, note_removed
from shoal_host.terminal.exits import Failure
from shoal_host.terminal.listings import count_option
from shoal_host.terminal.output import note
from shoal_host.terminal.progress import ProgressBar


@click.command(
    epilog=examples(
        "shoal read user-1",
        "shoal read user-1 --backward --count 10",
        "shoal read bed-2 --since yesterday",
        "shoal read bed-2 --since 2h --until '90m ago'",
        "shoal read user-1 --from 100 --json | jq .events[].data",
        "shoal read bed-2 --csv --bom >bed-2.csv",
        "shoal read bed-2 --archive /mnt/usb --archive /mnt/nas",
    )
)
@click.argument("stream_id", metavar="STREAM", type=NAME)
@click.option(
    "--from",
    "start",
    type=click.IntRange(0, MAX_VERSION),
    metavar="VERSION",
    help="Version to start at; by default the first, or the last with --backward.",
)
@count_option("events", ON_TERMINAL)
@click.option("--backward", is_flag=True, help="Show the newest first.")
@since_option
@until_option
@click.option(
    "--consistency",
    type=click.Choice(get_args(Consistency)),
    help="How current the events must be: all acknowledged events (linearizable, the default), the leader's "
    "state, or this node's state (local).",
)
@click.option(
    "--archive",
    "archives",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    multiple=True,
    metavar="DIR",
    help="Read the archived events in this directory instead of asking a node; repeat it to merge several.",
)
@csv_options
@target_options
def read(
    target: Target,
    stream_id: str,
    *,
    start: int | None,
    count: int | None,
    backward: bool,
    since: int | None,
    until: int | None,
    consistency: Consistency | None,
    archives: tuple[Path, ...],
    as_csv: bool,
    bom: bool,
    as_json: bool,
) -> None:
    """Show the events of STREAM.

    With --json it prints one document: {"events", "stream_id", "version", "next", "begins_at"?}. It has "begins_at"
    if the read has met removed events. With --archive it has "missing" and "recreated_at", and "version" is the last
    archived version.
    """
    warn_if_reversed(since, until)
    direction: Direction = "backward" if backward else "forward"
    with EventOutput(count, as_json=as_json, as_csv=as_csv, bom=bom) as output:
        if archives:
            when = between(since, until) or ALWAYS
            _read_archived(
                output, archives, target.store, stream_id, start=start, when=when, backward=backward
            )
            return

        async def pages(store: Store) -> StreamPage:
            """Print the pages, and return the last one. It has `begins_at` only if the output lacks events."""
            read_page = partial(store.streams.read_page, since=since, until=until, consistency=consistency)
            at = start
            begins_at = None
            with ProgressBar("reading") as work:
                while True:
                    page = await read_page(stream_id, at, min(PAGE, output.limit - work.done), direction)
                    meets_gap = page.next is None if backward else (at or 0) < (page.begins_at or 0)
                    # A first page with --since may pass removed events that are older than that.
                    if meets_gap and (since is None or (work.done and not backward)):
                        begins_at = page.begins_at
                    output.add(page.events)
                    work.advance(len(page.events))
                    if (at := page.next) is None or work.done >= output.limit:
                        return replace(page, begins_at=begins_at)

        page = with_store(target, pages)
        gap = {"begins_at": page.begins_at} if page.begins_at else {}
        output.finish(
            {"stream_id": page.stream_id, "version": page.version, "next": page.next} | gap,
            None if page.next is None else f"there is more: --from {page.next}",
        )
        if page.begins_at:
            note_removed(page.begins_at)


def _read_archived(
    output: EventOutput,
    directories: tuple[Path, ...],
    store: str,
    stream_id: str,
    *,
    start: int | None,
    when: Span,
    backward: bool,
) -> None:
    """Show archived events, and name the versions that are missing. Raises Failure if a file is damaged."""
    # Imported here, so that reading from a node does not load the storage modules.
    from shoal_host.commands.start.archived_events import ArchivedStream, find_files

    files = find_files(directories, store, stream_id)
    last = max(file.last for file in files)
    low, high = (0, last if start is None else min(start, last)) if backward else (start or 0, last)
    stream = ArchivedStream(stream_id, files, low, high)
    events = (event for event in stream.events(backward=backward) if when.has(event.clock_us))
    with ProgressBar("reading") as work:
        while page := [*islice(events, min(PAGE, output.limit - work.done))]:
            output.add(page)
            work.advance(len(page))
        following = next((event.version for event in events), None)
    missing = stream.missing()
    recreated = sorted({file.recreated_from for file in files if low < file.recreated_from <= high})
    output.finish(
        {
            "stream_id": stream_id,
            "version": last,
            "next": following,
            "missing": [{"first_version": first, "last_version": end} for first, end in missing],
            "recreated_at": recreated,
        },
        None if following is None else f"there is more: --from {following}",
    )
    for first, end in missing:
        note(f"warning: versions {first} to {end} are missing from these archives")
    for version in recreated:
        note(f"the stream was deleted, and began again at version {version}")
    if following is None and not backward:
        note(f"these archives end at version {last}; later events are on the node or in another archive")
    if stream.damaged:
        raise Failure(f"archive files are damaged: {'; '.join(stream.damaged)}")
