"""What the owner must know about a store's subscriptions: parked events, long retries and losses."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING

from shoal.base.findings import Finding, command, label, parked_events
from shoal.base.text import counted, escape_controls
from shoal.errors import ShoalError
from shoal.model.delivery.item import REPEATED_FAILURES
from shoal.model.delivery.losses import Loss
from shoal.model.encoding.values import exact_value
from shoal.model.machine.subscription_options import retries_without_end
from shoal.model.machine.subscriptions import (
    Owner,
    SubscriptionChange,
    SubscriptionDeleted,
    SubscriptionState,
    cause_of_delay,
    output_name,
)
from shoal.model.rows import STREAM_ID, VERSION
from shoal.model.time.timestamps import Span
from shoal.store.pipeline.context import StoreContext
from shoal.store.reads.loss_records import LOSSES, LOST, OVERRIDDEN, Overridden
from shoal.store.reads.stream_reads import read_page_within
from shoal.store.subscriptions.lag import PAYLOAD_BYTES, PAYLOAD_ROWS

if TYPE_CHECKING:
    from shoal.model.delivery.delivery import Delivery

APPLYING_SECONDS = 0.2
READING_SECONDS = 1
"""How long a finding waits for the database. It then uses what was read, as a slow node needs its report most."""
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
    for name, (count, _) in sorted(context.parked().items()):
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

    async def find(self, state: SubscriptionState, delivery: Delivery | None, done: int) -> list[Finding]:
        """Report long retries. `done` is the position up to which no event is due, even if one has failed."""
        context = self._context
        store = context.name
        name = state.name
        before_ms = context.now_ms() - RETRYING_MS
        since_ms = self._since_ms.get(name, {})
        # One failure proves nothing: an event that may have crashed a node is recorded as failed before its next
        # delivery, in case it does so again.
        old = {
            position: failures
            for position, failures in state.attempts
            if failures >= REPEATED_FAILURES and since_ms.get(position, inf) <= before_ms and position > done
        }
        if delivery is not None:
            # The checkpoint may have passed a failing event, whose failures are then not in `attempts`.
            old |= {
                each.position: each.known_failures
                for each in delivery.failed.failing()
                if each.replay and each.failed_ms <= before_ms
            }
        if not old:
            return []
        position = min(old)
        data = {"count": len(old), "position": position, "cause": cause_of_delay(store, state)}
        event = f"the one at position {position}"
        with suppress(TimeoutError, ShoalError):
            async with asyncio.timeout(READING_SECONDS):
                rows, _ = await context.read_applied(context.queries.events_at, [position], PAYLOAD_BYTES)
            for row in rows:
                event += f", {escape_controls(row[STREAM_ID])}@{row[VERSION]},"
                data |= {"stream_id": row[STREAM_ID], "version": row[VERSION]}
        what = (
            f"{label(store, 'subscription', name)} has been retrying {counted(len(old), 'event')} for more "
            f"than a minute; {event} has failed {old[position]} times"
        )
        show = command(store, "subscription", "show", name)
        listing = command(store, "subscription", "failing", name)
        remedy = f"see why with {listing}, and check with {show} that a consumer is running"
        if retries_without_end(state.options):
            data["holds_up_stream"] = True
            skip = command(store, "subscription", "skip", name, "--position", str(position))
            remedy += (
                f". The event holds up its stream until it succeeds, or until you discard it with {skip}"
            )
        return [Finding("subscription-retrying", "warning", what, remedy, name, data).in_store(store)]


class RecentLosses:
    """Adds up the last day's records in `$retention`, which a new leader has too. Each record is read once."""

    def __init__(self, context: StoreContext) -> None:
        self._context = context
        # This is the next version of `$retention` to read.
        self._version = 0
        self._lock = asyncio.Lock()
        self._hours: dict[tuple[int, int], tuple[int, int]] = {}
        """Maps a subscription's `created_us` and an hour to the number of lost events, and the time of the last."""
        self._overridden: dict[tuple[str, int], tuple[Overridden, int]] = {}
        """The same for what a nearly full disk has cost others, by what kept the events."""

    async def findings(self, may_see: MaySee) -> list[Finding]:
        """Report each subscription that has lost events, other than by an erasure, and each overridden hold."""
        context = self._context
        store = self._context.name
        since_us = context.clock_state().reading.epoch_us - LOSS_REPORTED_US
        if context.memory.subscriptions or context.memory.state.policies:
            with suppress(TimeoutError, ShoalError):  # Usually the stream does not exist.
                async with asyncio.timeout(READING_SECONDS), self._lock:
                    await self._read(since_us)
        self._overridden = {key: each for key, each in self._overridden.items() if each[1] > since_us}
        self._hours = {key: lost for key, lost in self._hours.items() if lost[1] > since_us}
        counts = Counter[int]()
        found = [*self._of_overridden()] if may_see("all", None) else []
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
                remedy = f"see which with {command(store, 'read', LOSSES)}, and make up for that work"
                found.append(
                    Finding("subscription-lost-events", "warning", what, remedy, name, {"count": count})
                )
        return [each.in_store(store) for each in found]

    def _of_overridden(self) -> Iterator[Finding]:
        totals: dict[str, Overridden] = {}
        for each, _ in self._overridden.values():
            totals[each.kept_by] = each.after(totals.get(each.kept_by))
        for kept_by, total in totals.items():
            listing = command(self._context.name, "retention", "list")
            remedy = f"Free some space, or move the data to a larger disk. {listing} shows the limits and the holders"
            yield Finding(
                "retention-overridden", "warning", str(total), remedy, kept_by, {"count": total.events}
            )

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
            for event in (each for each in page.events if each.event_type == OVERRIDDEN):
                new = event.data_as(Overridden)
                hour = new.kept_by, event.clock_us // HOUR_US
                self._overridden[hour] = new.after(self._overridden.get(hour, (None, 0))[0]), event.clock_us
            self._version = page.version + 1 if page.next is None else page.next
            if page.next is None:
                return
