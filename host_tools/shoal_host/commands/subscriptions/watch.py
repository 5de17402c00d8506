"""`shoal subscription watch`: shows the events of a subscription without affecting its consumers."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import replace

import click
import msgspec

from shoal.errors import StreamNotFound
from shoal.model.delivery.selectors import compile_selector
from shoal.model.event_json import event_fields
from shoal.model.machine.commands import Definition
from shoal.model.rows import Row
from shoal.store.api import Store
from shoal.types import CaughtUp, Event, Subscription
from shoal_host.arguments.options import NAME, Target, examples, target_options, with_store
from shoal_host.commands.subscriptions.start_options import after_option, from_option, start
from shoal_host.terminal.output import note_connection, print_event, print_json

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
    begin = start(start_from, after)

    async def follow(store: Store) -> None:
        left = count
        async for event in _selected(store, await store.subscriptions.get(name), begin):
            print_json(event_fields(event)) if as_json else print_event(event)
            left = None if left is None else left - 1
            if left == 0:
                return

    with_store(target if as_json else replace(target, on_tail=note_connection), follow)


async def _selected(
    store: Store, subscription: Subscription, begin: str | int | None
) -> AsyncIterator[Event]:
    """Yield the subscription's events, starting after `begin`, or after the checkpoint if `begin` is None."""
    definition = Definition(subscription.type, _encode(subscription.selector), subscription.start_from)
    selector = compile_selector(definition)
    after: int | None = subscription.checkpoint
    if begin is not None:
        after = begin if isinstance(begin, int) else {"beginning": 0}.get(begin)
    if selector.stream_id is not None:
        # Fail now if the stream was deleted permanently. A stream that does not exist yet is waited for.
        with suppress(StreamNotFound):
            await store.streams.read_page(selector.stream_id, None, 1)
    async for item in store.streams.tail(selector.selection, after, selector.stream_id):
        if not isinstance(item, CaughtUp) and (selector.residual is None or selector.residual(_row(item))):
            yield item


def _row(event: Event) -> Row:
    return (
        *(event.stream_id, event.version, event.position, event.id_raw, event.event_type, event.epoch_us),
        *(event.data_raw, event.content_type, event.metadata_raw, event.metadata_type, event.tags_raw),
        *(event.clock_us, None),
    )
