"""`shoal read`: the events of one stream."""

from __future__ import annotations

from functools import partial
from typing import get_args

import click

from shoal.store.api import Store
from shoal.types import MAX_VERSION, Consistency, Direction, StreamPage
from shoal_host.arguments.options import NAME, Target, target_options, with_store
from shoal_host.arguments.times import since_option, until_option
from shoal_host.commands.events.event_output import PAGE, EventOutput, csv_options
from shoal_host.terminal.progress import LongWork


@click.command(
    epilog="""\b
Examples:
  shoal read user-1
  shoal read user-1 --backward --count 10
  shoal read bed-2 --since yesterday
  shoal read bed-2 --since 2h --until '90m ago'
  shoal read user-1 --from 100 --json | jq .events[].data
  shoal read bed-2 --csv --bom >bed-2.csv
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
    help="How current the events must be: all acknowledged events (linearizable, the default), the leader's "
    "state, or this node's state (local).",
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
    as_csv: bool,
    bom: bool,
    as_json: bool,
) -> None:
    """Show the events of STREAM.

    With --json it prints one document: {"stream_id", "version", "events", "next"}.
    """
    direction: Direction = "backward" if backward else "forward"
    with EventOutput(count, as_json=as_json, as_csv=as_csv, bom=bom) as output:

        async def pages(store: Store) -> StreamPage:
            read_page = partial(store.streams.read_page, since=since, until=until, consistency=consistency)
            page = await read_page(stream_id, start, min(PAGE, output.limit), direction)
            with LongWork("reading") as work:
                while True:
                    output.add(page.events)
                    work.advance(len(page.events))
                    left = output.limit - work.done
                    if page.next is None or left <= 0:
                        return page
                    page = await read_page(stream_id, page.next, min(PAGE, left), direction)

        page = with_store(target, pages)
        output.finish(
            {"stream_id": page.stream_id, "version": page.version, "events": [], "next": page.next},
            None if page.next is None else f"there is more: --from {page.next}",
        )
