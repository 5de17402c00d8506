"""What the owner must know about a store's subscriptions: parked events, long retries, stalls and losses."""

# The four reports are independent: `find_parked`, `Retries`, `find_stall` and `RecentLosses`. A subscription is
# *stalled* if two things have lasted for `STALLED_MS`. It is *silent*: a consumer is connected, but settles and extends
# nothing. And an event is *due*: it is in flight, or waits neither for a retry's delay nor for an earlier event.

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from math import inf

from shoal.base.findings import Finding, command, label, parked_events
from shoal.base.text import counted
from shoal.errors import ShoalError
from shoal.model.delivery.losses import Loss
from shoal.model.encoding.values import exact_value
from shoal.model.machine.subscriptions import (
    Owner,
    SubscriptionChange,
    SubscriptionDeleted,
    SubscriptionState,
    cause_of_delay,
    output_name,
)
from shoal.model.rows import CLOCK_US
from shoal.model.time.timestamps import Span
from shoal.store.pipeline.context import StoreContext
from shoal.store.reads.retention_holds import LOSSES, LOST
from shoal.store.reads.stream_reads import read_page_within
from shoal.store.subscriptions.activity import STALLED_MS
from shoal.store.subscriptions.dispatcher import Dispatcher
from shoal.store.subscriptions.lag import PAYLOAD_BYTES, PAYLOAD_ROWS, Lag

APPLYING_SECONDS = 0.2
READING_SECONDS = 1
"""How long a finding waits for the database. It then uses what was read, as a slow node needs its report most."""
# A check for a stall spends at most this many database searches on finding the next unsettled event.
STALL_SEARCHES = 4
HOUR_US = 3_600_000_000
LOSS_REPORTED_US = 24 * HOUR_US
RETRYING_MS = 60_000
"""How long after its first failure an event that is still being retried is reported."""


MaySee = Callable[[str, object], bool]
"""Takes a subscription's type and selector, and returns whether the caller may see that subscription."""


async def find_parked(context: StoreContext, may_see: MaySee) -> list[Finding]:
    """Report the parked events of the subscriptions and outputs whose type and selector pass `may_see`."""
    subscriptions = context.memory.subscriptions
    if subscriptions:
        # The writer thread counts parked events when it applies them, and an empty query waits until it has caught up.
        # If it is busy or fails, its last counts will do.
        with suppress(TimeoutError, ShoalError):
            await asyncio.wait_for(context.read_applied(lambda _: None), APPLYING_SECONDS)
    found = []
    for name, count in sorted(context.parked().items()):
        state = subscriptions.get(name)
        if state is None or not count:
            continue
        if state.owner is Owner.OUTPUT:
            # An output is reported only to a caller who may see a subscription to all events.
            if may_see("all", None):
                found.append(parked_events(context.name, "output", output_name(state), count))
        elif may_see(state.definition.type, exact_value(state.definition.selector, None)):
            found.append(parked_events(context.name, "subscription", name, count))
    return found


class Retries:
    """Notes when each unsettled event first failed. For failures from before this node's start, that start counts."""

    def __init__(self, context: StoreContext) -> None:
        self._context = context
        # This maps a subscription's name and an event's position to the monotonic time of the first failure.
        self._since_ms: dict[str, dict[int, int]] = {}
        for state in context.memory.subscriptions.values():
            self._note(state)

    def changed(self, change: SubscriptionChange) -> None:
        """Follow a decided change of a subscription."""
        if isinstance(change, SubscriptionDeleted):
            self._since_ms.pop(change.name, None)
        else:
            self._note(change.state)

    def _note(self, state: SubscriptionState) -> None:
        known = self._since_ms.pop(state.name, {})
        if state.attempts:
            now_ms = self._context.now_ms()
            self._since_ms[state.name] = {at: known.get(at, now_ms) for at, _ in state.attempts}

    def findings(self, may_see: MaySee, settled: Callable[[SubscriptionState], int]) -> Iterator[Finding]:
        """Report long retries. `settled` gives the position up to which no event is due, even if one has failed."""
        store = self._context.name
        before_ms = self._context.now_ms() - RETRYING_MS
        for name, state in self._context.memory.subscriptions.items():
            since_ms = self._since_ms.get(name, {})
            # Each item of `attempts` is a position and its number of failures. One failure proves nothing: an event
            # that may have crashed a node is recorded as failed before its next delivery, in case it does so again.
            old = [each for each in state.attempts if each[1] > 1 and since_ms.get(each[0], inf) <= before_ms]
            done = settled(state) if old else 0
            old = [each for each in old if each[0] > done]
            if old and may_see(state.definition.type, state.subscription.selector):
                position, failures = old[0]
                what = (
                    f"{label(store, 'subscription', name)} has been retrying {counted(len(old), 'event')} for more "
                    f"than a minute; the one at position {position} has failed {failures} times"
                )
                show = command(store, "subscription", "show", name)
                remedy = f"see why in the log of its consumer, and check with {show} that one is running"
                data = {"count": len(old), "position": position, "cause": cause_of_delay(store, state)}
                yield Finding("subscription-retrying", "warning", what, remedy, name, data).in_store(store)


async def find_stall(context: StoreContext, name: str, dispatcher: Dispatcher, lag: Lag) -> list[Finding]:
    """Report a subscription whose connected consumers have left due events alone for `STALLED_MS`."""
    is_silent = partial(dispatcher.activity.is_silent, dispatcher.delivery, context.now_ms())
    # A consumer may make progress while the events are read.
    if not (is_silent() and await _has_overdue(context, dispatcher, lag) and is_silent()):
        return []
    what = (
        f"{label(context.name, 'subscription', name)} has made no progress for more than five minutes, although "
        "events are due and a consumer is connected"
    )
    remedy = (
        "look for a stuck handler or a missing acknowledgement in its consumer, and restart that consumer"
    )
    return [Finding("subscription-stalled", "warning", what, remedy, name).in_store(context.name)]


async def next_event_is_overdue(
    context: StoreContext, lag: Lag, is_due: Callable[[], bool] = lambda: True
) -> bool:
    """Return whether the next unsettled event is older than `STALLED_MS`. `is_due` is asked once it is found."""
    with suppress(TimeoutError, ShoalError):
        async with asyncio.timeout(READING_SECONDS):
            await lag.count(STALL_SEARCHES, STALL_SEARCHES * PAYLOAD_ROWS)
            if lag.knows_next and is_due():
                rows, _ = await context.read_applied(
                    context.queries.events_at, [lag.settled_through + 1], PAYLOAD_BYTES
                )
                before_us = context.clock_state().reading.epoch_us - STALLED_MS * 1_000
                return bool(rows) and rows[0][CLOCK_US] <= before_us
    return False


async def _has_overdue(context: StoreContext, dispatcher: Dispatcher, lag: Lag) -> bool:
    """Return whether events have been due for at least `STALLED_MS`."""
    delivery = dispatcher.delivery

    # A due event may still be only in the database. That is so if the dispatcher has not read as far as the next
    # unsettled event (`scanned`), and nothing is in flight. Only its age then tells how long it has been due.
    def is_unread() -> bool:
        return lag.settled_through >= delivery.scanned and not delivery.in_flight

    if await next_event_is_overdue(context, lag, is_unread):
        return True
    # Otherwise, look at the events that the dispatcher has loaded into its `window`. One at or before `settled_through`
    # has been deleted since, and does not count unless it is the replay of a parked event. `nothing_due_ms` is the last
    # time at which no event was due.
    is_due = delivery.in_flight > 0 or any(
        each.replay or each.position > lag.settled_through for each in delivery.window.due()
    )
    return is_due and context.now_ms() - dispatcher.activity.nothing_due_ms >= STALLED_MS


class RecentLosses:
    """Adds up the last day's records in `$retention`, which a new leader has too. Each record is read once."""

    def __init__(self, context: StoreContext) -> None:
        self._context = context
        # This is the next version of `$retention` to read.
        self._version = 0
        self._lock = asyncio.Lock()
        self._hours: dict[tuple[int, int], tuple[int, int]] = {}
        """Maps a subscription's `created_us` and an hour to the number of lost events, and the time of the last."""

    async def findings(self, may_see: MaySee) -> list[Finding]:
        """Report each subscription that has lost events, other than by an erasure."""
        context = self._context
        store = self._context.name
        since_us = context.clock_state().reading.epoch_us - LOSS_REPORTED_US
        if context.memory.subscriptions:
            with suppress(TimeoutError, ShoalError):  # Usually the stream does not exist.
                async with asyncio.timeout(READING_SECONDS), self._lock:
                    await self._read(since_us)
        self._hours = {key: lost for key, lost in self._hours.items() if lost[1] > since_us}
        counts = Counter[int]()
        found = []
        for (created_us, _), (count, _) in self._hours.items():
            counts[created_us] += count
        for name, state in context.memory.subscriptions.items():
            if (count := counts[state.created_us]) and may_see(
                state.definition.type, state.subscription.selector
            ):
                what = (
                    f"{label(store, 'subscription', name)} has lost {counted(count, 'unprocessed event')} to a "
                    "delete, scavenging or retention within the last day"
                )
                remedy = (
                    f"see which with {command(store, 'read', LOSSES)}, and make up for that work. Wait for the "
                    "subscription before you delete a stream, and replay parked events before they expire"
                )
                found.append(
                    Finding("subscription-lost-events", "warning", what, remedy, name, {"count": count})
                )
        return [each.in_store(store) for each in found]

    async def _read(self, since_us: int) -> None:
        context = self._context
        while True:
            page = await read_page_within(
                context,
                LOSSES,
                self._version,
                PAYLOAD_ROWS,
                PAYLOAD_BYTES,
                when=Span(since_us),
                backward=False,
            )
            for event in (each for each in page.events if each.event_type == LOST):
                loss = Loss.decode(event.data_raw)
                state = context.memory.subscriptions.get(loss.subscription)
                # An older record belongs to a deleted subscription of the same name. An erasure is a permanent delete.
                if state is not None and event.epoch_us >= state.created_us and not loss.erased:
                    key = state.created_us, event.clock_us // HOUR_US
                    self._hours[key] = self._hours.get(key, (0, 0))[0] + loss.events, event.clock_us
            self._version = page.version + 1 if page.next is None else page.next
            if page.next is None:
                return
