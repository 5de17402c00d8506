"""Protects events from removal until every subscription has finished with them."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import msgspec

from shoal.model.delivery.selectors import Selector, compile_selector, selects_stream
from shoal.model.machine.commands import Append, ProposedEvent, Write
from shoal.model.machine.removed_positions import Removed, merge_removed
from shoal.model.machine.subscriptions import Owner, SubscriptionState, hold_ms, holds, output_name
from shoal.store.pipeline.context import StoreContext
from shoal.types import ANY_VERSION, Event

SCAN_LIMIT: Final = 20_000
"""How many events of a stream one query reads. Appends continue between the queries."""
LOSSES: Final = "$retention"
"""The stream that records which events were removed before a subscription had finished with them."""
LOST: Final = "unsettled-events-removed"
RECORDED_AT_ONCE: Final = 1_000
"""The maximum number of events that one command appends to `$retention`, the stream that records lost events."""

_log = logging.getLogger("shoal.store")


class Backlog(NamedTuple):
    """The events of one stream that a subscription has not yet processed.

    `first` is the version of the first unprocessed event. `held` is the first version that the subscription still
    protects from removal; that protection has a time limit. `parked` is set for output connectors: it counts the parked
    events before `first` that the removal would also delete.
    """

    subscription: str
    first: int
    held: int
    parked: int = 0


def hold_expired_us(context: StoreContext, state: SubscriptionState) -> int | None:
    """If the subscription no longer protects its unacked events from removal, return the current time, else None.

    The protection expires when the subscription has stalled for too long. It never expires while the clock is
    untrusted, because the clock may have jumped.
    """
    now_us = context.steady_us()
    if now_us is None:
        return None
    now_us = min(now_us, context.memory.state.epoch_us)
    return None if holds(state, now_us) else now_us


async def backlogs(
    context: StoreContext, stream_id: str, first: int, end: int, *, only_outputs: bool = False
) -> list[Backlog]:
    """Return a `Backlog` for each subscription that may still need any version from `first` to `end - 1`."""
    found: list[Backlog] = []
    removed: Removed | None = None
    for each in list(context.memory.subscriptions.values()):
        if only_outputs and each.owner is not Owner.OUTPUT:
            continue
        selector = compile_selector(each.definition)
        if not selects_stream(selector, stream_id):
            continue
        after = await context.read_applied(context.queries.version_after, stream_id, each.checkpoint)
        begin = max(first, after or 0)
        if begin >= end:
            continue
        if removed is None and (selector.selection.types or selector.selection.tags):
            removed = await _names(context, stream_id, first, end)
        if removed is not None and not _selects_events(selector, removed, each.checkpoint):
            continue
        held = begin
        if (now_us := hold_expired_us(context, each)) is not None:
            cutoff_us = now_us - hold_ms(each) * 1_000
            old = await context.read_applied(context.queries.surplus, stream_id, None, cutoff_us, None)
            held = max(begin, old.end)
        found.append(Backlog(each.name, begin, held))
    return found


def may_hold(context: StoreContext) -> Callable[[str], bool]:
    """Return a test of whether any subscription may have a backlog in a stream, which reads nothing."""
    position = context.memory.state.position
    behind = (each for each in context.memory.subscriptions.values() if each.checkpoint < position)
    selectors = [compile_selector(each.definition) for each in behind]
    return lambda stream_id: any(selects_stream(each, stream_id) for each in selectors)


def output_subscriptions(context: StoreContext) -> list[str]:
    """Return the names of the subscriptions that belong to output connectors."""
    return [name for name, state in context.memory.subscriptions.items() if state.owner is Owner.OUTPUT]


async def with_parked(
    context: StoreContext, stream_id: str, lost: Sequence[Backlog], end: int
) -> list[Backlog]:
    """Return the backlogs in `lost`, extended with each output connector's parked events below version `end`.

    A parked event never reached the remote system, so removing it also counts as a loss.
    """
    found = {each.subscription: each for each in lost}
    for name in output_subscriptions(context):
        if parked := await context.read_applied(context.queries.parked_below, name, stream_id, end):
            found[name] = found.get(name, Backlog(name, end, end))._replace(parked=parked)
    return [*found.values()]


async def warn_of_parked(context: StoreContext, stream_id: str, end: int) -> None:
    """Log each subscription that has parked events below version `end`, which are about to be removed.

    Output connectors are left out, because `record_losses` reports their parked events.
    """
    for name, state in list(context.memory.subscriptions.items()):
        if state.owner is Owner.OUTPUT or not selects_stream(compile_selector(state.definition), stream_id):
            continue
        if parked := await context.read_applied(context.queries.parked_below, name, stream_id, end):
            _log.warning(
                "subscription %r loses %d parked events, which are removed from %r", name, parked, stream_id
            )


async def _names(context: StoreContext, stream_id: str, first: int, end: int) -> Removed:
    """Map each event type and tag in versions `first` to `end - 1` to the last position at which it occurs."""
    parts = []
    for low in range(first, end, SCAN_LIMIT):
        high = min(end, low + SCAN_LIMIT) - 1
        parts.append((await context.read_applied(context.queries.removable, stream_id, low, high)).removed)
    return merge_removed(parts)


def _selects_events(selector: Selector, removed: Removed, after: int) -> bool:
    """Whether the subscription's selector may match any of the removed events after position `after`."""
    selection = selector.selection
    if selection.types:
        return any(removed.last_of("type", name) > after for name in selection.types)
    if selection.tags:
        enough = any if selection.tags_match == "any" else all
        return enough(removed.last_of("tag", name) > after for name in selection.tags)
    return True


async def record_losses(context: StoreContext, stream_id: str, lost: Sequence[Backlog], end: int) -> None:
    """Durably record in a system stream that subscriptions will miss the versions below `end`.

    If the disk is full, this write uses the disk space kept in reserve. Raises DiskFull if the reserve is too small.
    The caller must then not remove the events.
    """
    for start in range(0, len(lost), RECORDED_AT_ONCE):
        part = lost[start : start + RECORDED_AT_ONCE]
        events = [
            ProposedEvent(event_id, own_id=False, event_type=LOST, data=_loss(stream_id, each, end))
            for event_id, each in zip(context.ids.take(len(part)), part, strict=True)
        ]
        command = Append(context.name, [Write(LOSSES, ANY_VERSION, events)])
        await context.submit(command, LOSSES, 200 * len(events))
    for each in lost:
        state = context.memory.subscriptions.get(each.subscription)
        if state is not None and state.owner is Owner.OUTPUT:
            output, count = output_name(state), end - each.first + each.parked
            _log.warning(
                "output %r loses %d unsent events, which are removed from %r", output, count, stream_id
            )


def lost_events(record: Event, subscription: str) -> int:
    """Return how many events `subscription` has lost according to `record`, an event from the `LOSSES` stream."""
    loss = record.data
    if record.event_type != LOST or loss["subscription"] != subscription:
        return 0
    return int(loss["last_version"] + 1 - loss["first_version"] + loss.get("parked", 0))


def _loss(stream_id: str, lost: Backlog, end: int) -> bytes:
    return msgspec.json.encode(
        {
            "subscription": lost.subscription,
            "stream_id": stream_id,
            "first_version": lost.first,
            "last_version": end - 1,
        }
        | ({"parked": lost.parked} if lost.parked else {})
    )
