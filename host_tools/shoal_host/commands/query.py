"""`shoal query`: events of all streams, by type, tag, stream or a whole query."""

from __future__ import annotations

import sys
from functools import partial
from typing import Final

import click
import msgspec

from shoal.model.event_json import event_fields
from shoal.store.api import Store
from shoal.types import MAX_VERSION, Direction, Event, EventFilter, EventsPage
from shoal_host.commands.selection import selection_options
from shoal_host.event_files.event_table import EventTable
from shoal_host.options import Target, target_options, with_store
from shoal_host.output import note, print_event, print_json
from shoal_host.progress import LongWork
from shoal_host.when import until_option

PAGE: Final = 1_000
SHOWN: Final = 100


@click.command(
    epilog="""\b
Examples:
  shoal query --type user_created --count 10
  shoal query --pattern 'board-*' --backward --count 1
  shoal query --type alarm --since yesterday --until '2026-12-12 18:00'
  shoal query --query '{"items": [{"types": ["sold"], "tags": ["shop:7"]}, {"tags": ["recall"]}]}' --json
"""
)
@selection_options
@until_option
@click.option(
    "--after",
    type=click.IntRange(0, MAX_VERSION),
    metavar="POSITION",
    help="Events after this position (backward: before it).",
)
@click.option("--count", type=click.IntRange(1), help="Maximum number of events.  [default: 100]")
@click.option("--backward", is_flag=True, help="Show the newest first.")
@click.option(
    "--csv",
    "as_csv",
    is_flag=True,
    help="Print a table for spreadsheets, with a column for each field; all events unless --count is given.",
)
@target_options
def query(
    target: Target,
    selection: EventFilter,
    *,
    until: int | None,
    after: int | None,
    count: int | None,
    backward: bool,
    as_csv: bool,
    as_json: bool,
) -> None:
    """Show events of all streams, in the order of their positions.

    An event must have one of the given types and all of the given tags (one is enough with --any-tag). Without
    options, every event matches.

    With --json one document: {"events", "head", "next"}; pass "next" as --after to get the next page.
    """
    if as_csv and as_json:
        raise click.UsageError("--csv and --json exclude each other")
    direction: Direction = "backward" if backward else "forward"
    selection = msgspec.structs.replace(selection, until=until)
    shown: list[Event] = []
    with EventTable() as table:
        show = shown.extend if as_json else table.take if as_csv else _print
        most = count or (sys.maxsize if as_csv else SHOWN)

        async def pages(store: Store) -> EventsPage:
            page = await store.streams.read_events(selection, after, min(PAGE, most), direction)
            with LongWork("reading") as work:
                while True:
                    show(page.events)
                    work.advance(len(page.events))
                    left = most - work.done
                    if left <= 0 or _at_end(page, direction):
                        return page
                    page = await store.streams.read_events(selection, page.next, min(PAGE, left), direction)

        page = with_store(target, pages)
        if as_json:
            print_json(
                {"events": [event_fields(event) for event in shown], "head": page.head, "next": page.next}
            )
        elif as_csv:
            table.write(partial(click.echo, nl=False))
        elif not _at_end(page, direction) and sys.stderr.isatty():
            note(f"there may be more: --after {page.next}")


def _at_end(page: EventsPage, direction: Direction) -> bool:
    return page.next >= page.head if direction == "forward" else page.next <= 1


def _print(events: list[Event]) -> None:
    for event in events:
        print_event(event)
