"""`shoal subscription watch`: shows the events of a subscription without affecting its consumers."""

from __future__ import annotations

from collections.abc import AsyncIterator

import click
import msgspec

from shoal.model.delivery.selectors import compile_selector
from shoal.model.machine.commands import Definition
from shoal.model.rows import Row
from shoal.store.api import Store
from shoal.types import Event
from shoal_host.arguments.options import NAME, Target, examples, target_options
from shoal_host.arguments.positions import after_option, chosen_start, from_option
from shoal_host.commands.events.event_output import live_events, print_live

_encode = msgspec.json.Encoder(order="sorted", decimal_format="number").encode


@click.command(
    epilog=examples(
        "shoal subscription watch alarms",
        "shoal subscription watch alarms --from end",
        "shoal subscription watch alarms --after 1000 --count 10 --json | jq .data",
    )
)
@click.argument("name", metavar="NAME", type=NAME)
@from_option
@after_option
@click.option("--count", type=click.IntRange(1), help="Stop after this many events.")
@target_options
def watch(
    target: Target,
    name: str,
    *,
    start_from: str | int | None,
    after: int | None,
    count: int | None,
    as_json: bool,
) -> None:
    """Show the events of NAME without acknowledging them.

    It runs until Ctrl-C, and the consumers of NAME still get every event. Without --from or --after it begins
    at the subscription's checkpoint. With --json, each event is printed on one line (NDJSON).
    """
    begin = chosen_start(start_from, after)
    print_live(target, lambda store: _selected(store, name, begin), count, as_json=as_json)


async def _selected(store: Store, name: str, begin: str | int | None) -> AsyncIterator[list[Event]]:
    """Yield the subscription's events, starting after `begin`, or after the checkpoint if `begin` is None."""
    subscription = await store.subscriptions.get(name)
    definition = Definition(subscription.type, _encode(subscription.selector), subscription.start_from)
    selector = compile_selector(definition)
    after: int | None = subscription.checkpoint
    if begin is not None:
        # "end" becomes None, which follows only new events.
        after = begin if isinstance(begin, int) else {"beginning": 0}.get(begin)
    # The node applies what its indexes can evaluate. `residual` tests the rest of the selector here.
    async for events in live_events(store, selector.selection, after, selector.stream_id):
        yield [event for event in events if selector.residual is None or selector.residual(_row(event))]


def _row(event: Event) -> Row:
    return (
        *(event.stream_id, event.version, event.position, event.id_raw, event.event_type, event.epoch_us),
        *(event.data_raw, event.content_type, event.metadata_raw, event.metadata_type, event.tags_raw),
        *(event.clock_us, None),
    )
