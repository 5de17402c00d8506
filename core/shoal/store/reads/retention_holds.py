"""Finds the events that subscriptions, outputs and followed projections *hold*, which protects them from removal."""

# For example, retention wants to remove versions 0 to 99, and a subscription has processed only 0 to 59. Its `Backlog`
# has 60 as `held`, so the removal stops there. If it has parked version 20, the removal stops at 20.
#
# A hold ends by itself only if the subscription has a `retention_hold_max_ms`. An event that is *left behind* is then
# held only while it is younger than that. `held` may then be 90, and the subscription loses versions 60 to 89. An event
# is left behind if the subscription has settled a later one, or has made no progress for that long. So a subscription
# that is steadily working through an old backlog keeps all of it.

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from shoal.errors import DatabaseCorrupt, Timeout
from shoal.model.delivery.selectors import Selector, names_events, selects, selects_stream
from shoal.model.machine.removed_positions import Removed
from shoal.model.machine.subscriptions import SubscriptionState
from shoal.model.rows import EPOCH_US, POSITION, VERSION
from shoal.store.common.ports import Bounds, Queries
from shoal.store.pipeline.context import StoreContext
from shoal.types import MAX_VERSION

SCAN_LIMIT: Final = 20_000
"""How many events of a stream one query reads. Appends continue between the queries."""
EVENTS_OF_A_QUERY: Final = 100
"""Reading the types and tags of so many events costs about as much as a query for one subscription."""
PAGE: Final = Bounds(0, 0, "forward", 500, 256 * 1024)


class Backlog(NamedTuple):
    """A subscription needs events of a stream. `held` is the first version that it holds, and may be past them all.

    `state` is the subscription's state at that moment, and `is_parked` says whether the first needed event is parked.
    """

    subscription: str
    held: int
    state: SubscriptionState
    is_parked: bool


def is_stalled(context: StoreContext, state: SubscriptionState) -> bool:
    """Whether the subscription has a `retention_hold_max_ms`, and has made no progress for that long."""
    cutoff_us = _cutoff_us(context, state)
    return cutoff_us is not None and state.advanced_us < cutoff_us


def _cutoff_us(context: StoreContext, state: SubscriptionState) -> int | None:
    """Return when a wait must have begun to exceed the time limit. None without a limit or a trusted clock."""
    if (limit_ms := state.options.retention_hold_max_ms) is None or (now_us := context.steady_us()) is None:
        return None
    # Progress is dated with the store's latest timestamp, so the present is limited to that too. Time in which the
    # store records nothing therefore does not count as a stall.
    return min(now_us, context.memory.state.epoch_us) - limit_ms * 1_000


async def backlogs(
    context: StoreContext, stream_id: str, first: int, end: int, searched: int = MAX_VERSION
) -> list[Backlog]:
    """Return a `Backlog` for each subscription that needs any version from `first` to `end - 1`.

    A search for the events that a subscription selects gives up at version `searched`.
    """
    found: list[Backlog] = []
    for state, selector in await _possible_holders(context, stream_id, first, end):
        reached = context.reported_by(state) if state.is_projection else state.checkpoint
        parked, is_parked, due = await context.read_applied(
            _firsts, context.queries, state.name, stream_id, reached
        )
        if parked is None and not selects_stream(selector, stream_id):
            continue
        search = _Search(context, state, selector, stream_id, reached, has_parked=parked is not None)
        begin = max(first, due if parked is None else min(parked, due))
        if (needed := await search.first_needed(begin, min(end, max(searched, begin + 1)))) is None:
            continue
        held: int | None = needed
        if (expired_end := await _expired_end(context, state, stream_id, reached)) > needed:
            held = await search.first_needed(expired_end, min(end, max(searched, expired_end + 1)))
        found.append(
            Backlog(state.name, end if held is None else held, state, is_parked and needed == parked)
        )
    return found


async def _possible_holders(
    context: StoreContext, stream_id: str, first: int, end: int
) -> list[tuple[SubscriptionState, Selector]]:
    """Return the subscriptions that may need one of these versions. The others then cost no query of their own."""
    names = None
    naming = sum(names_events(selector) for _, selector in _of_stream(context, stream_id))
    if 0 < end - first <= min(SCAN_LIMIT, EVENTS_OF_A_QUERY * naming):
        with suppress(
            DatabaseCorrupt, Timeout
        ):  # The search for each subscription then meets the same obstacle.
            names = (await context.read_applied(context.queries.removable, stream_id, first, end - 1)).removed
    parking = context.parked()
    return [
        (state, selector)
        for state, selector in _of_stream(context, stream_id)
        if names is None or state.name in parking or _last_named(selector, names)
    ]


def _of_stream(context: StoreContext, stream_id: str) -> list[tuple[SubscriptionState, Selector]]:
    return context.selectors.of_stream(context.memory.subscriptions.values(), stream_id, context.parked())


def _firsts(
    connection: Any, queries: Queries, name: str, stream_id: str, reached: int
) -> tuple[int | None, bool, int]:
    """Return the version of the stream's first row in the table `parked`, and whether it is parked and no replay.

    The third value is the version of the stream's first event after position `reached`.
    """
    parked, replay = queries.first_parked(connection, name, MAX_VERSION, stream_id)
    first = min(filter(None, (parked, replay)), default=None)
    return (
        None if first is None else queries.version_after(connection, stream_id, first - 1),
        first == parked,
        queries.version_after(connection, stream_id, reached) or 0,
    )


class _Search(NamedTuple):
    """A search of one stream for the events that a subscription has parked, or selects and has not settled."""

    context: StoreContext
    state: SubscriptionState
    selector: Selector
    stream_id: str
    reached: int
    has_parked: bool

    async def first_needed(self, at: int, end: int) -> int | None:
        """Return the first such version from `at` to `end - 1`, or None."""
        # The first event is nearly always needed, so the steps begin small.
        step = 1
        try:
            while at < end:
                stop = min(end, at + step)
                last = await last_selected(self.context, self.selector, self.stream_id, at, stop)
                may_match = self.has_parked or last > self.reached
                if may_match and (version := await self._first_in_rows(at, stop)) is not None:
                    return version
                at = stop
                step = min(SCAN_LIMIT, 16 * step)
        except (DatabaseCorrupt, Timeout):
            # Unreadable events may be needed, so only force removes them.
            return at
        return None

    async def _first_in_rows(self, at: int, end: int) -> int | None:
        read = self.context.read_applied
        queries = self.context.queries
        settled = {*self.state.settled}
        while at < end and (rows := await read(queries.stream_rows, self.stream_id, at, end - 1, PAGE)):
            positions = [row[POSITION] for row in rows]
            parked = (
                {*await read(queries.parked_among, self.state.name, positions)} if self.has_parked else ()
            )
            for position, row in zip(positions, rows, strict=True):
                is_due = position > self.reached and position not in settled
                if position in parked or (is_due and selects(self.selector, row)):
                    return row[VERSION]
            at = rows[-1][VERSION] + 1
        return None


async def last_selected(
    context: StoreContext, selector: Selector, stream_id: str, first: int, end: int
) -> int:
    """Return a position after which the selector matches none of these versions, judging by their types and tags."""
    if not names_events(selector):
        return MAX_VERSION
    found = await context.read_applied(context.queries.removable, stream_id, first, end - 1)
    return _last_named(selector, found.removed)


def _last_named(selector: Selector, names: Removed) -> int:
    selection = selector.selection
    if not names_events(selector):
        return MAX_VERSION
    if selection.types:
        return max(names.last_of("type", name) for name in selection.types)
    last = max if selection.tags_match == "any" else min
    return last(names.last_of("tag", name) for name in selection.tags)


async def _expired_end(context: StoreContext, state: SubscriptionState, stream_id: str, reached: int) -> int:
    """Return the version before which the events have waited for longer than the subscription's time limit."""
    cutoff_us = _cutoff_us(context, state)
    # No event has waited since before the subscription's creation or reset, whose time is the `generation`.
    if cutoff_us is None or state.generation >= cutoff_us:
        return 0
    passed = MAX_VERSION if is_stalled(context, state) else max([reached, *state.settled[-1:]])
    # With only an age limit, `surplus` ends at the first version that was recorded at or after the cutoff.
    old = await context.read_applied(context.queries.surplus, stream_id, None, cutoff_us, None)
    first_ahead = await context.read_applied(context.queries.version_after, stream_id, passed)
    # `surplus` never includes the last event, which a delete takes too.
    next_rows = await context.read_applied(context.queries.stream_rows, stream_id, old.end, old.end, PAGE)
    return min(old.end + sum(row[EPOCH_US] < cutoff_us for row in next_rows), first_ahead or 0)


def may_hold(context: StoreContext) -> Callable[[str], bool]:
    """Return a test of whether any subscription may have a backlog in a stream, which reads nothing."""
    memory = context.memory
    known = memory.subscriptions.values()
    behind = (
        each for each in known if each.checkpoint < memory.state.position or each.name in context.parked()
    )
    selectors = [*map(context.selectors.of, behind)]
    return lambda stream_id: any(selects_stream(each, stream_id) for each in selectors)
