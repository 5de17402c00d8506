"""Protects events from removal until every subscription has finished with them."""

# For example, retention wants to remove versions 0 to 99, and a subscription has processed only 0 to 59. Its `Backlog`
# has 60 as `first` and as `held`, so the removal stops there. Once the subscription has made no progress for its
# `retention_hold_max_ms`, it protects only events that are younger than that. `held` may then be 90, and it loses
# versions 60 to 89.

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from shoal.model.delivery.losses import Loss
from shoal.model.delivery.selectors import Selector, compile_selector, selects_stream
from shoal.model.machine.removed_positions import Removed, merge_removed
from shoal.model.machine.subscriptions import SubscriptionState, hold_ms, holds
from shoal.store.pipeline.context import StoreContext
from shoal.types import Event

SCAN_LIMIT: Final = 20_000
"""How many events of a stream one query reads. Appends continue between the queries."""
LOSSES: Final = "$retention"
"""The stream that records which events were removed before a subscription had finished with them."""
LOST: Final = "unsettled-events-removed"


class Backlog(NamedTuple):
    """The events of one stream that a subscription has not yet processed.

    `first` is the version of the first unprocessed event. `held` is the first version that the subscription still
    protects from removal; that protection has a time limit.
    """

    subscription: str
    first: int
    held: int


def hold_expired_us(context: StoreContext, state: SubscriptionState) -> int | None:
    """If the subscription no longer protects its unacked events from removal, return the current time, else None.

    The protection expires when the subscription has stalled for too long. It never expires while the clock is
    untrusted, because the clock may have jumped.
    """
    now_us = context.steady_us()
    if now_us is None:
        return None
    # Progress is dated with the store's latest timestamp, so the present is limited to that too. Time in which the
    # store records nothing therefore does not count as a stall.
    now_us = min(now_us, context.memory.state.epoch_us)
    return None if holds(state, now_us) else now_us


async def backlogs(context: StoreContext, stream_id: str, first: int, end: int) -> list[Backlog]:
    """Return a `Backlog` for each subscription that may still need any version from `first` to `end - 1`."""
    found: list[Backlog] = []
    # Nothing is removed yet. This has the types and tags of the versions in question, once a selector needs them.
    removed: Removed | None = None
    for each in list(context.memory.subscriptions.values()):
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
            # With only an age limit, `surplus` ends at the first version that was recorded at or after the cutoff.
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


def lost_events(record: Event, subscription: str) -> int:
    """Return how many events `subscription` has lost according to `record`, an event from the `LOSSES` stream."""
    if record.event_type != LOST or (loss := Loss.decode(record.data_raw)).subscription != subscription:
        return 0
    return loss.events
