"""Lets a call wait until a subscription has processed the events up to a position.

That is so when two things hold: each of those events is settled, and none of them is parked or being replayed. Parking
settles an event, so the second needs a query of its own. Any member can wait, because both facts are replicated.
"""

# For example, a caller waits for position 120, and the subscription's checkpoint is 100. If it selects none of the
# events from 101 to 120, no ack will ever come. Its `Lag` therefore searches for the next selected event that is not
# settled, and moves `settled_through` to just before it. `knows_next` says that it has found one. Only if that event is
# at or before 120 does the call sleep until the subscription changes.

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from shoal.errors import EventParked
from shoal.model.encoding.names import check_stream_id
from shoal.model.machine.subscriptions import (
    SubscriptionChange,
    SubscriptionDeleted,
)
from shoal.store.api import SubscriptionCheck as Check
from shoal.store.common.checks import check_range
from shoal.store.pipeline.context import StoreContext
from shoal.store.subscriptions import dead_letters
from shoal.store.subscriptions.progress import COUNTING_STEPS, Progress
from shoal.store.subscriptions.requests import require_current, require_same, state_of
from shoal.store.subscriptions.waiters import Waiters
from shoal.types import MAX_VERSION

if TYPE_CHECKING:
    from shoal.store.subscriptions.dispatcher import Dispatcher


class Waits:
    """The waiting calls of one store. They check again whenever `waiters` wakes them."""

    def __init__(
        self, context: StoreContext, dispatchers: Mapping[str, Dispatcher], progress: Progress
    ) -> None:
        self._context = context
        self._dispatchers = dispatchers
        self._progress = progress
        self.waiters = Waiters()
        self._closed = False

    def changed(self, change: SubscriptionChange) -> None:
        """Wake the calls that wait for a subscription that has changed."""
        if isinstance(change, SubscriptionDeleted):
            self.waiters.wake(change.name)
        else:
            self.waiters.wake(change.state.name, parked=bool(change.park))

    def close(self) -> None:
        """End the waiting calls with an error that says that the store is closed or dropped."""
        self._closed = True
        self.waiters.wake_all()

    async def wait(
        self, name: str, position: int, timeout_ms: int, check: Check | None, stream_id: str | None
    ) -> bool:
        """Return whether the events up to `position` were processed in time. Raises EventParked."""
        check_range("position", position, 0, MAX_VERSION)
        check_range("timeout_ms", timeout_ms, 0, MAX_VERSION)
        if stream_id is not None:
            check_stream_id(stream_id, self._context.limits, "/stream_id")
        # `check` raises if the caller may not use the subscription. The creation time tells this subscription from a
        # later one of the same name.
        created_us = (await require_current(self._context, name, check)).created_us
        await self._context.require_reached(position, "position")
        with self.waiters.join(name, timeout_ms) as waiter:
            if name in self._dispatchers:
                # Acknowledgements that are gathered in memory count only once they are stored.
                await self._dispatchers[name].writer.store_lazy_acks()
            searches = 0
            while not self._closed:
                state = require_same(self._context, name, created_us)
                if check is not None:  # the selector may have been changed
                    check(state.subscription)
                lag = self._progress.lag_of(state)
                if stream_id is not None:
                    # The caller waits only for the events of this stream.
                    lag = waiter.lag_of_stream(self._context, state, stream_id, lag.settled_through)
                is_settled = lag.settled_through >= position
                if not is_settled and not lag.knows_next:
                    # The subscription may select none of the remaining events. Even a call with no time to wait
                    # gets some searches to find that out.
                    searches += 1
                    if searches > COUNTING_STEPS and waiter.is_overdue:
                        return False
                    await lag.search_next()
                    continue
                # `check_parked` is set at the start, whenever events are parked, and while a replay is pending. So a
                # parked event fails the call at once, even while others are unsettled.
                if is_settled or waiter.check_parked:
                    waiter.check_parked = False
                    pending = await self._has_replays(name, created_us, position, lag.selector.stream_id)
                    waiter.check_parked |= pending
                    # A reset or a new selector during the query has made the progress outdated.
                    if is_settled and not pending and lag.is_for(state_of(self._context, name)):
                        return True
                if not await waiter.wait():
                    return False
        raise self._context.closed_error()

    async def _has_replays(self, name: str, created_us: int, position: int, stream_id: str | None) -> bool:
        """Return whether a replay up to `position` may be unprocessed. Raises EventParked if an event is parked."""
        context = self._context
        # These are the lowest positions of an event that stays parked and of one that is being replayed, or None.
        first_parked, first_replayed = await context.read_applied(
            context.queries.first_parked, name, position, stream_id
        )
        # A second read gets the reason for parking. If the event was replayed or skipped in between, the result is
        # True, so that the caller checks again.
        events = (
            []
            if first_parked is None
            else (await dead_letters.page(context, name, first_parked - 1, 1)).events
        )
        require_same(self._context, name, created_us)
        if events and events[0].position == first_parked:
            raise EventParked(name, first_parked, events[0].reason)
        return first_replayed is not None or first_parked is not None
