"""Finds the subscriptions whose events wait without any progress."""

# A subscription is *stalled* if two things have lasted for its `stall_after_ms`. It is *quiet*: no consumer settles or
# extends anything. And an event is *due*: it is in flight, or waits neither for a retry's delay nor for an earlier
# event.

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING, Final

from shoal.base.findings import Finding, command, label
from shoal.errors import ShoalError
from shoal.model.machine.feature_levels import STALLS_WITHOUT_CONSUMERS
from shoal.model.machine.subscription_options import PAUSE
from shoal.model.machine.subscriptions import NO_ROWS, SubscriptionState
from shoal.model.rows import CLOCK_US
from shoal.store.pipeline.context import StoreContext
from shoal.store.subscriptions.activity import STALLED_MS
from shoal.store.subscriptions.findings import READING_SECONDS
from shoal.store.subscriptions.lag import PAYLOAD_BYTES, PAYLOAD_ROWS, Lag

if TYPE_CHECKING:
    from shoal.store.subscriptions.dispatcher import Dispatcher

STALL_SEARCHES: Final = 4
"""A check for a stall spends at most this many database searches on finding the next unsettled event."""
_WEEK_MS: Final = 7 * 86_400_000


class Stalls:
    """Checks the subscriptions of one store that have consumers, or should have them."""

    def __init__(self, context: StoreContext, dispatchers: Mapping[str, Dispatcher]) -> None:
        self._context = context
        self._dispatchers = dispatchers
        self.progress_ms: dict[str, float] = {}
        """The last progress of each subscription whose dispatcher was discarded for being idle."""
        self.leading_ms = context.now_ms()
        """When this node began to lead. No consumer could reach it before."""

    def keep_progress(self, name: str) -> None:
        """Keep the time of progress of a dispatcher that is about to be discarded."""
        self.progress_ms[name] = self._last_progress_ms(name)

    def _last_progress_ms(self, name: str) -> float:
        dispatcher = self._dispatchers.get(name)
        return max(self.progress_ms.get(name, -inf), dispatcher.activity.progress_ms if dispatcher else -inf)

    async def find(self, state: SubscriptionState, lag: Lag) -> list[Finding]:
        """Report the subscription if it is stalled."""
        # A consumer may make progress while the events are read.
        if not (self._is_quiet(state) and await self._has_overdue(state, lag) and self._is_quiet(state)):
            return []
        context = self._context
        name = state.name
        dispatcher = self._dispatchers.get(name)
        if dispatcher is not None and dispatcher.activity.is_connected(dispatcher.delivery, context.now_ms()):
            why = "although events are due and a consumer is connected"
            remedy = "look for a stuck handler or a missing acknowledgement in its consumer, and restart that consumer"
        else:
            why = "because events are waiting and no consumer is connected"
            remedy = "start its consumer"
        what = f"{label(context.name, 'subscription', name)} has made no progress for {allowed_pause(state)}, {why}"
        remedy += (
            f"{how_to_pause(context, state)}. If nothing needs the subscription any more, run "
            + command(context.name, "subscription", "delete", name)
        )
        return [Finding("subscription-stalled", "warning", what, remedy, name).in_store(context.name)]

    def _is_quiet(self, state: SubscriptionState) -> bool:
        context = self._context
        now_ms = context.now_ms()
        dispatcher = self._dispatchers.get(state.name)
        if context.feature_level < STALLS_WITHOUT_CONSUMERS:
            return dispatcher is not None and dispatcher.activity.is_silent(dispatcher.delivery, now_ms)
        pause_ms = state.options.stall_after_ms
        # The stored time of progress outlasts a restart, so a node that restarts daily still reports a week's pause.
        return (
            now_ms - self.leading_ms >= STALLED_MS
            and now_ms - self._last_progress_ms(state.name) >= pause_ms
            and context.clock_state().reading.epoch_us - state.advanced_us >= pause_ms * 1_000
        )

    async def _has_overdue(self, state: SubscriptionState, lag: Lag) -> bool:
        """Return whether events have been due for at least `stall_after_ms`."""
        context = self._context
        pause_ms = state.options.stall_after_ms
        has_replays = context.parked().get(state.name, NO_ROWS).replays > 0
        if (dispatcher := self._dispatchers.get(state.name)) is None:
            return has_replays or await next_event_is_overdue(context, lag, pause_ms)
        delivery = dispatcher.delivery

        # A due event may still be only in the database. That is so if the dispatcher has not read as far as the next
        # unsettled event (`scanned`), and nothing is in flight. Only its age then tells how long it has been due.
        def is_unread() -> bool:
            return lag.settled_through >= delivery.intake.scanned and not delivery.in_flight

        if await next_event_is_overdue(context, lag, pause_ms, is_unread):
            return True
        # Otherwise, look at the events that the dispatcher has loaded into its `window`. One at or before
        # `settled_through` has been deleted since, and does not count unless it is the replay of a parked event.
        # `nothing_due_ms` is the last time at which no event was due.
        is_stored = has_replays and (delivery.has_due_retries or delivery.stored.has_more)
        is_due = (
            is_stored
            or delivery.in_flight > 0
            or any(each.replay or each.position > lag.settled_through for each in delivery.window.due())
        )
        return is_due and context.now_ms() - dispatcher.activity.nothing_due_ms >= pause_ms


async def next_event_is_overdue(
    context: StoreContext, lag: Lag, age_ms: int, is_due: Callable[[], bool] = lambda: True
) -> bool:
    """Return whether the next unsettled event is older than `age_ms`. `is_due` is asked once it is found."""
    with suppress(TimeoutError, ShoalError):
        async with asyncio.timeout(READING_SECONDS):
            await lag.count(STALL_SEARCHES, STALL_SEARCHES * PAYLOAD_ROWS)
            if lag.knows_next and is_due():
                rows, _ = await context.read_applied(
                    context.queries.events_at, [lag.settled_through + 1], PAYLOAD_BYTES
                )
                before_us = context.clock_state().reading.epoch_us - age_ms * 1_000
                return bool(rows) and rows[0][CLOCK_US] <= before_us
    return False


def allowed_pause(state: SubscriptionState) -> str:
    """Say for how long a stalled subscription has at least been quiet."""
    pause_ms = state.options.stall_after_ms
    return "more than five minutes" if pause_ms == STALLED_MS else f"longer than its {PAUSE} of {pause_ms}"


def how_to_pause(context: StoreContext, state: SubscriptionState) -> str:
    """Return the sentence of a remedy that allows a longer pause, if the feature level has that option."""
    if context.feature_level < STALLS_WITHOUT_CONSUMERS:
        return ""
    weeks = state.options.stall_after_ms // _WEEK_MS + 1
    allow = command(context.name, "subscription", "set", state.name, f"{PAUSE}={weeks * _WEEK_MS}")
    return f". If it may pause for {'a week' if weeks == 1 else f'{weeks} weeks'}, run {allow}"
