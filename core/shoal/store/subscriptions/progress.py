"""Reports the lag, statistics and findings of a store's subscriptions.

Checkpoints and parked events are replicated, so every member can report them. What is in flight is known only to a
subscription's dispatcher, which runs on the leader. A subscription can change or vanish during any `await`, so its
state is looked up again after each.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec.structs import replace

from shoal.base.findings import Finding
from shoal.errors import DatabaseCorrupt, ShoalError
from shoal.model.machine.subscription_options import retries_without_end
from shoal.model.machine.subscriptions import (
    NO_ROWS,
    Owner,
    RowCounts,
    SubscriptionChange,
    SubscriptionDeleted,
    SubscriptionState,
)
from shoal.store.pipeline.context import StoreContext
from shoal.store.reads.retention_holds import is_stalled
from shoal.store.state.wakeup_index import WakeupIndex
from shoal.store.subscriptions.findings import MaySee, RecentLosses, Retries, find_parked
from shoal.store.subscriptions.lag import Lag
from shoal.store.subscriptions.projection_progress import ProjectionProgress
from shoal.store.subscriptions.requests import require_same, state_of
from shoal.store.subscriptions.stalls import Stalls
from shoal.types import MAX_VERSION, SubscriptionStats

if TYPE_CHECKING:
    from shoal.model.delivery.delivery import Delivery
    from shoal.store.subscriptions.dispatcher import Dispatcher

SCAN_LIMIT = 100_000
"""The maximum number of payloads that one call inspects while counting subscription lag."""
COUNTING_STEPS = 200
"""The maximum number of database searches, each of a few milliseconds, that one call runs to count lag."""
COUNTING_SECONDS = 3
"""The maximum time that `count_lags` spends counting subscription lag while metrics are being collected."""


class _Deliveries(NamedTuple):
    """How many events this node has delivered for a subscription, and how many of those were repeats."""

    delivered: int = 0
    redeliveries: int = 0


class Progress:
    """The reports of one store. All maps have the names of subscriptions as their keys."""

    def __init__(
        self, context: StoreContext, dispatchers: Mapping[str, Dispatcher], wakeups: WakeupIndex
    ) -> None:
        self._context = context
        self._dispatchers = dispatchers
        """A live view of the running dispatchers. It is empty on a follower."""
        self._counts: dict[str, _Deliveries] = {}
        """The deliveries of dispatchers that were discarded for being idle, so that this resets no counter."""
        self._lags: dict[str, Lag] = {}
        """The cached counts of unprocessed events. Use `lag_of`, which brings one up to date."""
        self.projections = ProjectionProgress(context, wakeups, self.lag_of)
        self._retries = Retries(context)
        self._stalls = Stalls(context, dispatchers)
        self._recent_losses = RecentLosses(context)

    def restart(self) -> None:
        """Give consumers and followers time to reach this node, which has begun to lead."""
        self._stalls.leading_ms = self._context.now_ms()
        self.projections.restart()

    def changed(self, change: SubscriptionChange) -> None:
        """Follow a decided change of a subscription."""
        self._retries.changed(change)
        self.projections.changed(change)
        if isinstance(change, SubscriptionDeleted):
            self._counts.pop(change.name, None)
            self._lags.pop(change.name, None)
            self._stalls.progress_ms.pop(change.name, None)

    def keep_counts(self, name: str) -> None:
        """Keep the counters and the position of a dispatcher that is about to be discarded."""
        self._counts[name] = self._delivered(name)
        self._stalls.keep_progress(name)
        # The cached lag takes over how far the dispatcher has come, which may be beyond the checkpoint.
        self.lag_of(state_of(self._context, name))

    def delivery_of(self, name: str) -> Delivery | None:
        """Return the subscription's `Delivery`, if this node has one."""
        return self._dispatchers[name].delivery if name in self._dispatchers else None

    async def stats(self, name: str, sharing: int) -> SubscriptionStats:
        """Return a subscription's statistics. `sharing` subscriptions share the work limit for counting lag."""
        context = self._context
        state = state_of(self._context, name)
        created_us = state.created_us
        # An empty query waits for the commands that are being applied.
        await context.read_applied(lambda _: None)
        await self._count(require_same(self._context, name, created_us), sharing)
        state = require_same(self._context, name, created_us)
        head = context.memory.state.position
        lag = self.lag_of(state)
        delivered, redeliveries = self._delivered(name)
        delivery = self.delivery_of(name)
        unsettled = lag.events
        settled_through = lag.settled_through
        # The query sees the very commands that `state` does, so an event that moves to the table is in one figure.
        rows, firsts = await context.read_applied(self._rows_of, name)
        require_same(self._context, name, created_us)
        holds_after = min([settled_through, *(each - 1 for each in firsts if each is not None)])
        holds = holds_after < head and not is_stalled(context, state)
        return SubscriptionStats(
            name=name,
            checkpoint=state.checkpoint,
            head=head,
            lag=unsettled + rows.replays,
            in_flight=0 if delivery is None else delivery.in_flight,
            waiting=0 if delivery is None else delivery.waiting + len(delivery.failed.resting),
            parked=rows.parked,
            delivered=delivered,
            redeliveries=redeliveries,
            consumers=[] if delivery is None else delivery.consumers.names,
            holds_after=holds_after if holds else None,
            uncounted=lag.uncounted,
            first_waiting=firsts[1],
        )

    def _rows_of(self, connection: Any, name: str) -> tuple[RowCounts, tuple[int | None, int | None]]:
        """Count a subscription's stored events, and find the first parked one and the first replay."""
        rows = self._context.parked().get(name, NO_ROWS)
        if rows == NO_ROWS:
            return rows, (None, None)
        return rows, self._context.queries.first_parked(connection, name, MAX_VERSION, None)

    async def count_lags(self) -> None:
        """Update the lag counts that `metrics` reports. If the store cannot be read, upper bounds are reported."""
        # Ignore read errors, because metrics are needed most when reads fail.
        with suppress(TimeoutError, ShoalError):
            subscriptions = self._context.memory.subscriptions
            async with asyncio.timeout(COUNTING_SECONDS):
                for name in list(subscriptions):
                    if name in subscriptions:
                        await self._count(subscriptions[name], len(subscriptions))
                if self._dispatchers:
                    # An event that has just moved to the table is missing from the lag until its row is counted.
                    await self._context.read_applied(lambda _: None)

    async def _count(self, state: SubscriptionState, sharing: int) -> None:
        """Continue counting a subscription's lag, within a work limit that `sharing` subscriptions share."""
        # The events from damage onwards stay uncounted, so the lag is an upper bound.
        with suppress(DatabaseCorrupt):
            await self.lag_of(state).count(max(2, COUNTING_STEPS // sharing), max(1, SCAN_LIMIT // sharing))

    def lag_of(self, state: SubscriptionState) -> Lag:
        """Return the subscription's lag counter, after advancing it to the current checkpoint. Reads no database."""
        lag = self._lags.get(state.name)
        if lag is None or not lag.is_for(state):
            lag = self._lags[state.name] = Lag(self._context, state)
        dispatcher = self._dispatchers.get(state.name)
        lag.advance(max(state.checkpoint, dispatcher.settled_through if dispatcher else 0), state.settled)
        return lag

    def _delivered(self, name: str) -> _Deliveries:
        delivered, redeliveries = self._counts.get(name, _Deliveries())
        dispatcher = self._dispatchers.get(name)
        if dispatcher is not None:
            delivered += dispatcher.delivery.sender.delivered
            redeliveries += dispatcher.delivery.sender.redeliveries
        return _Deliveries(delivered, redeliveries)

    async def findings(self, may_see: MaySee) -> list[Finding]:
        """Report the problems of the subscriptions and outputs that pass `may_see`."""
        parked = await find_parked(self._context, may_see)
        losses = await self._recent_losses.findings(may_see)
        # An output's connector reports why it does not advance.
        checks = [
            self.projections.find_stall(state)
            if state.is_projection
            else self._delays(state, self.lag_of(state))
            for state in self._context.memory.subscriptions.values()
            if state.owner is Owner.CLIENT and may_see(state.definition.type, state.subscription.selector)
        ]
        return [*chain(*await asyncio.gather(*checks)), *parked, *losses]

    async def _delays(self, state: SubscriptionState, lag: Lag) -> list[Finding]:
        """Report a subscription that is stalled, or keeps retrying an event."""
        stalls = await self._stalls.find(state, lag)
        retries = await self._retries.find(state, self.delivery_of(state.name), lag.settled_through)
        if stalls and retries and retries_without_end(state.options):
            # The two are merged into the stall, whose remedy must then say how to get past the event.
            stalls = [replace(stalls[0], remedy=f"{retries[0].remedy}. Otherwise {stalls[0].remedy}")]
        return stalls + retries

    def metrics(self) -> Iterator[tuple[str, float]]:
        """Yield (name, value) pairs for shoal.observe.metrics. Each name has the form `metric:store:subscription`."""
        counts = self._context.parked()
        for name, state in self._context.memory.subscriptions.items():
            if state.owner is Owner.OUTPUT:
                continue
            in_flight = self._dispatchers[name].delivery.in_flight if name in self._dispatchers else 0
            delivered, redeliveries = self._delivered(name)
            label = f"{self._context.name}:{name}"
            lag = self.lag_of(state)
            lag.count_newest()
            rows = counts.get(name, NO_ROWS)
            yield f"subscription_lag:{label}", lag.events + rows.replays
            yield f"subscription_in_flight:{label}", in_flight
            yield f"subscription_parked:{label}", rows.parked
            yield f"subscription_delivered_total:{label}", delivered
            yield f"subscription_redeliveries_total:{label}", redeliveries
