"""`shoal streams`: lists the streams."""

from __future__ import annotations

from typing import Final

import click

from shoal.store.api import Store
from shoal.types import StreamInfo, StreamsPage
from shoal_host.arguments.options import NAME, Target, examples, target_options, with_store
from shoal_host.arguments.selection import pattern_option
from shoal_host.terminal.exits import visible
from shoal_host.terminal.listings import count_option, most
from shoal_host.terminal.output import note, print_json, print_table

ON_TERMINAL: Final = 1_000


@click.command(
    epilog=examples(
        "shoal streams", "shoal streams --prefix board-", "shoal streams --pattern 'order-*-eu' --json"
    )
)
@click.option("--prefix", default="", metavar="TEXT", help="Streams whose id begins with this prefix.")
@pattern_option
@click.option("--after", type=NAME, metavar="STREAM", help="Streams whose id sorts after this id.")
@count_option("streams", ON_TERMINAL)
@click.option("--system", is_flag=True, help="Include the store's internal streams.")
@target_options
def streams(
    target: Target,
    *,
    prefix: str,
    pattern: str | None,
    after: str | None,
    count: int | None,
    system: bool,
    as_json: bool,
) -> None:
    """List the streams, sorted by id, with their current versions.

    With --json it prints one document: {"streams": [{"stream_id", "version", "has_roll_ups"?}], "next"}.
    """
    limit = most(count, ON_TERMINAL)

    async def listed(store: Store) -> StreamsPage:
        """Read pages until `limit` streams are found or the listing ends."""
        found: list[StreamInfo] = []
        at = after
        while True:
            page = await store.streams.list_page(prefix, pattern, at, limit - len(found), system=system)
            found += page.streams
            at = page.next
            if at is None or len(found) >= limit:
                # A full page has `next` even if it is the last one.
                more = at and (await store.streams.list_page(prefix, pattern, at, 1, system=system)).streams
                return StreamsPage(found, at if more else None)

    page = with_store(target, listed)
    if as_json:
        print_json(page)
    else:
        columns = 3 if any(stream.has_roll_ups for stream in page.streams) else 2
        rows = [
            (visible(each.stream_id), each.version, "yes" if each.has_roll_ups else "")
            for each in page.streams
        ]
        print_table(("stream", "version", "roll-ups")[:columns], [row[:columns] for row in rows])
    if page.next is not None:
        note(f"there are more: --after {visible(page.next)}")
    elif not page.streams and not as_json:
        note("no stream was found")
