"""`shoal query`: events of all streams, by type, tag, stream or a whole query."""

from __future__ import annotations

import click
import msgspec

from shoal.store.api import Store
from shoal.types import MAX_VERSION, Direction, EventFilter, EventsPage
from shoal_host.arguments.options import Target, examples, target_options, with_store
from shoal_host.arguments.selection import selection_options
from shoal_host.arguments.times import until_option, warn_if_reversed
from shoal_host.commands.events.event_output import ON_TERMINAL, PAGE, EventOutput, csv_options, note_gap
from shoal_host.terminal.listings import count_option
from shoal_host.terminal.progress import ProgressBar


@click.command(
    epilog=examples(
        "shoal query --type user_created --count 10",
        "shoal query --pattern 'board-*' --backward --count 1",
        "shoal query --type alarm --since yesterday --until '2026-12-12 18:00'",
        'shoal query --query \'{"items": [{"types": ["sold"], "tags": ["shop:7"]}, {"tags": ["recall"]}]}\' --json',
    )
)
@selection_options
@until_option
@click.option(
    "--after",
    type=click.IntRange(0, MAX_VERSION),
    metavar="POSITION",
    help="Events after this position (backward: before it).",
)
@count_option("events", ON_TERMINAL)
@click.option("--backward", is_flag=True, help="Show the newest first.")
@csv_options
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
    bom: bool,
    as_json: bool,
) -> None:
    """Show events of all streams, in the order of their positions.

    An event must have one of the given types and all of the given tags, or any of the tags with --any-tag.
    Without options, every event matches.

    With --json it prints one document: {"events", "head", "next", "removed_through"?}. Pass "next" as --after to get
    the next page. "removed_through" is the last position at which a selected event may have been removed.
    """
    warn_if_reversed(selection.since, until)
    direction: Direction = "backward" if backward else "forward"
    selection = msgspec.structs.replace(selection, until=until)
    with EventOutput(count, as_json=as_json, as_csv=as_csv, bom=bom) as output:

        async def pages(store: Store) -> EventsPage:
            """Print the pages, and return the last one with the gaps of all."""
            at = after
            removed = 0
            with ProgressBar("reading") as work:
                while True:
                    left = min(PAGE, output.limit - work.done)
                    page = await store.streams.read_events(selection, at, left, direction)
                    removed = max(removed, page.removed_through or 0)
                    output.add(page.events)
                    work.advance(len(page.events))
                    if work.done >= output.limit or _at_end(page, direction):
                        return msgspec.structs.replace(page, removed_through=removed)
                    at = page.next

        page = with_store(target, pages)
        # The removed events are the oldest, so a read from a time asks only for what there is.
        removed = page.removed_through if selection.since is None else 0
        output.finish(
            {"head": page.head, "next": page.next} | ({"removed_through": removed} if removed else {}),
            None if _at_end(page, direction) else f"there may be more: --after {page.next}",
        )
        if removed:
            note_gap(removed)


def _at_end(page: EventsPage, direction: Direction) -> bool:
    return page.next >= page.head if direction == "forward" else page.next <= 1
