"""Protects events from removal until every subscription has finished with them."""

# For example, retention wants to remove versions 0 to 99, and a subscription has processed only 0 to 59. Its `Backlog`
# has 60 as `first` and as `held`, so the removal stops there. If version 60 is *left behind*, it is protected only
# while it is younger than `retention_hold_max_ms`. `held` may then be 90, and the subscription loses versions 60 to 89.
#
# An event is left behind if the subscription has settled a later one, or has made no progress for that long. So a
# subscription that is steadily working through an old backlog keeps all of it.

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from shoal.model.delivery.losses import Loss
from shoal.model.delivery.selectors import Selector, compile_selector, selects_stream
from shoal.model.machine.removed_positions import Removed, merge_removed
from shoal.model.machine.subscriptions import SubscriptionState, hold_ms, holds
from shoal.store.common.ports import Queries
from shoal.store.pipeline.context import StoreContext
from shoal.types import MAX_VERSION, Event

SCAN_LIMIT: Final = 20_000
"""How many events of a stream one query reads. Appends continue between the queries."""
LOSSES: Final = "$retention"
"""The stream that records which events were removed before a subscription had finished with them."""
LOST: Final = "unsettled-events-removed"


class Backlog(NamedTuple):
    """The events of one stream that a subscription has not yet processed.

    `first` is the version of the first unprocessed event. `held` is the first version that the subscription still
    protects from removal; that protection has a time limit. `state` is the subscription's state at that moment, and it
    selects none of the events after the position `through`.
    """

    subscription: str
    first: int
    held: int
    state: SubscriptionState
    through: int

    def lasts(self, now: SubscriptionState | None, position: int) -> bool:
        """Return whether the subscription, now in the state `now`, has not yet got to `position` or `through`."""
        then = self.state
        if now is None or now is then:
            return now is then
        is_same = (now.generation, now.definition, now.options) == (
            then.generation,
            then.definition,
            then.options,
        )
        return is_same and now.checkpoint < min(position, self.through)


def is_stalled(context: StoreContext, state: SubscriptionState) -> bool:
    """Whether the subscription has made no progress for its `retention_hold_max_ms`."""
    return (now_us := _now_us(context)) is not None and not holds(state, now_us)


def _now_us(context: StoreContext) -> int | None:
    """Return the current time, or None while the clock is untrusted. No protection expires then."""
    # Progress is dated with the store's latest timestamp, so the present is limited to that too. Time in which the
    # store records nothing therefore does not count as a stall.
    now_us = context.steady_us()
    return None if now_us is None else min(now_us, context.memory.state.epoch_us)


def before_replays(context: StoreContext, name: str, position: int, stream_id: str | None) -> int:
    """Lower `position` to before the first replay, of a stream or of any, that this node is delivering."""
    # The table does not show all of these: a new leader records a replay as parked while it delivers it.
    delivery = context.delivery_of(name)
    replays = () if delivery is None else delivery.window.replays.values()
    due = (each for each in replays if stream_id in (None, each.stream_id) and not each.is_removed)
    return min([position, *(each.position - 1 for each in due)])


async def backlogs(context: StoreContext, stream_id: str, first: int, end: int) -> list[Backlog]:
    """Return a `Backlog` for each subscription that may still need any version from `first` to `end - 1`."""
    found: list[Backlog] = []
    # Nothing is removed yet. This has the types and tags of the versions in question, once a selector needs them.
    removed: Removed | None = None
    for each in list(context.memory.subscriptions.values()):
        selector = compile_selector(each.definition)
        if not (each.protects_events and selects_stream(selector, stream_id)):
            continue
        after = before_replays(context, each.name, each.checkpoint, stream_id)
        after, version = await context.read_applied(_first_due, context.queries, each.name, stream_id, after)
        begin = max(first, version or 0)
        if begin >= end:
            continue
        if removed is None and (selector.selection.types or selector.selection.tags):
            removed = await _names(context, stream_id, first, end)
        through = MAX_VERSION if removed is None else _last_selected(selector, removed)
        if through > after:
            held = max(begin, await _expired_end(context, each, stream_id, after))
            found.append(Backlog(each.name, begin, held, each, through))
    return found


def _first_due(
    connection: Any, queries: Queries, name: str, stream_id: str, after: int
) -> tuple[int, int | None]:
    """Lower `after` to before the stream's first replay. Return it, and the stream's first version after it."""
    _, replay = queries.first_parked(connection, name, after, stream_id)
    after = after if replay is None else replay - 1
    return after, queries.version_after(connection, stream_id, after)


async def _expired_end(context: StoreContext, state: SubscriptionState, stream_id: str, after: int) -> int:
    """Return the version before which the events that are due after position `after` have waited for too long."""
    if (now_us := _now_us(context)) is None:
        return 0
    cutoff_us = now_us - hold_ms(state) * 1_000
    passed = max([state.checkpoint, *state.settled[-1:]]) if holds(state, now_us) else MAX_VERSION
    # No event has waited since before the subscription's creation or reset, whose time is the `generation`.
    if passed <= after or state.generation >= cutoff_us:
        return 0
    # With only an age limit, `surplus` ends at the first version that was recorded at or after the cutoff.
    old = await context.read_applied(context.queries.surplus, stream_id, None, cutoff_us, None)
    first_ahead = await context.read_applied(context.queries.version_after, stream_id, passed)
    return min(old.end, first_ahead or 0)


def may_hold(context: StoreContext) -> Callable[[str], bool]:
    """Return a test of whether any subscription may have a backlog in a stream, which reads nothing."""
    position = context.memory.state.position
    known = (each for each in context.memory.subscriptions.values() if each.protects_events)
    behind = (each for each in known if each.checkpoint < position or each.name in context.parked())
    selectors = [compile_selector(each.definition) for each in behind]
    return lambda stream_id: any(selects_stream(each, stream_id) for each in selectors)


async def _names(context: StoreContext, stream_id: str, first: int, end: int) -> Removed:
    """Map each event type and tag in versions `first` to `end - 1` to the last position at which it occurs."""
    parts = []
    for low in range(first, end, SCAN_LIMIT):
        high = min(end, low + SCAN_LIMIT) - 1
        parts.append((await context.read_applied(context.queries.removable, stream_id, low, high)).removed)
    return merge_removed(parts)


def _last_selected(selector: Selector, removed: Removed) -> int:
    """Return a position after which the subscription's selector matches none of the removed events."""
    selection = selector.selection
    if selection.types:
        return max(removed.last_of("type", name) for name in selection.types)
    if selection.tags:
        last = max if selection.tags_match == "any" else min
        return last(removed.last_of("tag", name) for name in selection.tags)
    return MAX_VERSION


def lost_events(record: Event, subscription: str) -> int:
    """Return how many events `subscription` has lost according to `record`, an event from the `LOSSES` stream."""
    if record.event_type != LOST or (loss := Loss.decode(record.data_raw)).subscription != subscription:
        return 0
    return loss.events
