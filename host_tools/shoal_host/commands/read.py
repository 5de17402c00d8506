"""`shoal read`: the events of one stream."""

from __future__ import annotations

import sys
from functools import partial
from typing import Final, get_args

import click

from shoal.model.event_json import event_fields
from shoal.store.api import Store
from shoal.types import MAX_VERSION, Consistency, Direction, Event, StreamPage
from shoal_host.event_files.event_table import EventTable
from shoal_host.options import NAME, Target, target_options, with_store
from shoal_host.output import note, print_event, print_json
from shoal_host.progress import LongWork
from shoal_host.when import since_option, until_option

PAGE: Final = 1_000
SHOWN: Final = 100


@click.command(
    epilog="""\b
Examples:
  shoal read user-1
  shoal read user-1 --backward --count 10
  shoal read bed-2 --since yesterday
  shoal read bed-2 --since 2h --until '90m ago'
  shoal read user-1 --from 100 --json | jq .events[].data
  shoal read bed-2 --csv >bed-2.csv
"""
)
@click.argument("stream_id", metavar="STREAM", type=NAME)
@click.option(
    "--from",
    "start",
    type=click.IntRange(0, MAX_VERSION),
    metavar="VERSION",
    help="Version to start at; by default the first, or the last with --backward.",
)
@click.option("--count", type=click.IntRange(1), help="Maximum number of events.  [default: 100]")
@click.option("--backward", is_flag=True, help="Show the newest first.")
@since_option
@until_option
@click.option(
    "--consistency",
    type=click.Choice(get_args(Consistency)),
    help="How new: all that was acknowledged (linearizable, the default), what the leader has, or this board (local).",
)
@click.option(
    "--csv",
    "as_csv",
    is_flag=True,
    help="Print a table for spreadsheets, with a column for each field; all events unless --count is given.",
)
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
    as_csv: bool,
    as_json: bool,
) -> None:
    """Show the events of STREAM.

    With --json one document: {"stream_id", "version", "events", "next"}.
    """
    if as_csv and as_json:
        raise click.UsageError("--csv and --json exclude each other")
    direction: Direction = "backward" if backward else "forward"
    shown: list[Event] = []
    with EventTable() as table:
        show = shown.extend if as_json else table.take if as_csv else _print
        most = count or (sys.maxsize if as_csv else SHOWN)

        async def pages(store: Store) -> StreamPage:
            read_page = partial(store.streams.read_page, since=since, until=until, consistency=consistency)
            page = await read_page(stream_id, start, min(PAGE, most), direction)
            with LongWork("reading") as work:
                while True:
                    show(page.events)
                    work.advance(len(page.events))
                    left = most - work.done
                    if page.next is None or left <= 0:
                        return page
                    page = await read_page(stream_id, page.next, min(PAGE, left), direction)

        page = with_store(target, pages)
        if as_json:
            events = [event_fields(event) for event in shown]
            print_json(
                {"stream_id": page.stream_id, "version": page.version, "events": events, "next": page.next}
            )
        elif as_csv:
            table.write(partial(click.echo, nl=False))
        elif page.next is not None and sys.stderr.isatty():
            note(f"there is more: --from {page.next}")


def _print(events: list[Event]) -> None:
    for event in events:
        print_event(event)
