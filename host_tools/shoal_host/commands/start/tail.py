"""`shoal tail`: shows the last events, then new ones as they arrive."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress

import click
from click.core import ParameterSource

from shoal.errors import StreamNotFound
from shoal.store.api import Store
from shoal.types import MAX_VERSION, Event, EventFilter
from shoal_host.arguments.options import NAME, Target, examples, target_options
from shoal_host.arguments.selection import selection_options
from shoal_host.commands.events.event_output import live_events, print_live
from shoal_host.terminal.output import note


@click.command(
    epilog=examples(
        "shoal tail board-kitchen",
        "shoal tail --type user_created --last 0",
        "shoal tail board-kitchen --since 2h",
        "shoal tail --after 1000 --json | jq .data",
    )
)
@click.argument("stream_id", metavar="[STREAM]", type=NAME, required=False)
@selection_options
@click.option(
    "--last",
    type=click.IntRange(0, 10_000),
    default=10,
    show_default=True,
    help="Number of past events to show first.",
)
@click.option(
    "--after",
    type=click.IntRange(0, MAX_VERSION),
    metavar="POSITION",
    help="Begin after this position instead of with the latest events; 0 shows everything.",
)
@click.option("--count", type=click.IntRange(1), help="Stop after this many events.")
@target_options
def tail(
    target: Target,
    selection: EventFilter,
    stream_id: str | None,
    *,
    last: int,
    after: int | None,
    count: int | None,
    as_json: bool,
) -> None:
    """Show the latest events, then follow new ones until Ctrl-C.

    Without STREAM it follows all streams. If the node stops responding, the command waits, and reports the outage
    on stderr unless --json is given. With --json it prints one event per line (NDJSON).
    """
    # Of the selecting options, only --since and --any-tag may accompany STREAM.
    if stream_id is not None and selection != EventFilter(
        tags_match=selection.tags_match, since=selection.since
    ):
        raise click.UsageError("pass either STREAM or options that filter all streams, not both")
    last_given = click.get_current_context().get_parameter_source("last") is not ParameterSource.DEFAULT
    if last_given and (after is not None or selection.since is not None):
        note(
            "shoal: --last is ignored, because --after or --since says where to begin: leave one of them out"
        )
    print_live(
        target, lambda store: _events(store, selection, stream_id, after, last), count, as_json=as_json
    )


async def _events(
    store: Store, selection: EventFilter, stream_id: str | None, after: int | None, last: int
) -> AsyncIterator[list[Event]]:
    """Yield the requested past events and then new events as they arrive, without a gap between the two."""
    if after is None and selection.since is None:
        events, after = await _latest(store, selection, stream_id, last)
        yield events
    async for events in live_events(store, selection, after, stream_id):
        yield events


async def _latest(
    store: Store, selection: EventFilter, stream_id: str | None, last: int
) -> tuple[list[Event], int]:
    """Return the newest `last` events, oldest first, and the position after which to follow new events."""
    page = await store.streams.read_events(selection, None, max(1, last), "backward")
    head = page.head
    # Read in a loop, because the size limit of a page may cut it short of the requested count.
    if stream_id is None:
        events = page.events
        while len(events) < last and page.next > 1:
            page = await store.streams.read_events(selection, page.next, last - len(events), "backward")
            events += page.events
        return events[:last][::-1], head
    events = []
    start = None
    with suppress(StreamNotFound):
        while len(events) < max(1, last):
            latest = await store.streams.read_page(stream_id, start, max(1, last) - len(events), "backward")
            events += latest.events
            if (start := latest.next) is None:
                break
    # Leave out what was appended after `head` was read, because following from `head` delivers it.
    return [event for event in events[:last][::-1] if event.position <= head], head
