"""Chooses the events of a consumer's next batch, and leases them.

A batch always ascends by position, so that an acknowledgement of its last event covers all of it. A possible poison
event that has failed before is *isolated*, which means delivered while nothing else is in flight.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from shoal.model.delivery.intake import Intake
from shoal.model.delivery.item import LEASED, Batch, Grant, Item
from shoal.model.delivery.lease_tokens import Lease, first_tokens
from shoal.model.delivery.reasons import NODE_STOPPED
from shoal.model.delivery.sent_order import SentOrder
from shoal.model.delivery.transitions import Transitions
from shoal.model.rows import POSITION, Row


class Sender:
    """Issues the leases of a leader's `term`. `stamp` returns that of the store's history, which a fork can change."""

    def __init__(
        self,
        events: Transitions,
        intake: Intake,
        order: SentOrder,
        term: int,
        generation: int,
        stamp: Callable[[], int],
    ) -> None:
        self._events = events
        self._intake = intake
        self._order = order
        self.term = term
        self._generation = generation
        self.stamp = stamp
        self.delivered = self.redeliveries = 0
        self.blocked_by_isolation = False
        """Whether the last `lease` call returned nothing because a possible poison event must be delivered alone."""
        self._isolated: Item | None = None
        """The last event that was delivered alone. While it is leased, no other event is delivered."""

    def ready(self, consumer: str, busy_streams: frozenset[str] = frozenset()) -> int:
        """Prepare to lease without `busy_streams`, and count the ready events. Due retries are not among them."""
        self._events.ready_queues.pass_over(consumer, busy_streams)
        return sum(self._events.ready_queues.ready(consumer))

    def lease(self, consumer: str, count: int, now_ms: int, *, has_all: bool = True) -> list[Item]:
        """Lease up to `count` events to a consumer. An unregistered or inactive consumer receives none.

        Without `has_all`, more events are about to be offered, so retries go only in their turn.
        """
        events = self._events
        options = events.options
        self.blocked_by_isolation = self._isolated is not None and self._isolated.state == LEASED
        if self.blocked_by_isolation or not events.consumers.may_lease(consumer, options):
            return []
        events.now_ms = now_ms
        grant = events.consumers.grant(consumer)
        turns = events.turns
        count = min(count, options.max_in_flight - events.in_flight)
        if options.strategy != "single" and events.consumers.count > 1:
            count = min(count, events.ready_queues.share(consumer, events.consumers.count, len(turns)))
        events.ready_queues.begin_call(grant)
        batch = self._order.next_batch(now_ms)
        taken: list[Item] = []
        retries = last = 0
        is_busy = bool(events.ready_queues.busy_streams)
        most_retries = turns.room_for_retries(consumer, count, has_idle_worker=is_busy) if turns else 0
        while len(taken) < count:
            item = events.ready_queues.first(consumer)
            if retries < most_retries and (turns.retries_go_first or (has_all and item is None)):
                item = self._next_retry(consumer, last) or events.ready_queues.first(consumer)
            if item is None or item.position < last or not self._may_go(item, is_first=not taken):
                break
            # A timeout or a lost consumer counts as a failure only now, at the redelivery. That may park the event.
            if item.pending_failure and events.count_failure(item):
                continue
            self._take(item, grant, batch)
            taken.append(item)
            last = item.position
            retries += item.is_retry
            if self._isolated is item:
                break
        if taken:
            self._order.note_lease(consumer, last)
            turns.note_leases(len(taken), has_retries=retries > 0)
        return taken

    def _next_retry(self, consumer: str, after: int) -> Item | None:
        """Make the next retry ready, and return it, unless it must be recalled first or is not beyond `after`."""
        events = self._events
        while events.turns:
            item = events.window.get(events.turns.next_retry())
            if item is None or not item.awaits_turn or item.position < after:
                break
            events.begin_retry(item)
            # Otherwise it waits among the redeliveries, until a consumer is free for its stream.
            if events.ready_queues.is_open_to(item, consumer):
                return item
        return None

    def _may_go(self, item: Item, *, is_first: bool) -> bool:
        """Return whether the event may be leased now. If not, the batch ends, so that later events do not pass it."""
        events = self._events
        intake = self._intake
        # A rescan may still find events that must go first. An unordered redelivery need not wait for those.
        if intake.scanned < item.position <= intake.rescan_through and (
            events.options.ordered or not item.queued
        ):
            return False
        if item.maybe_poison and events.in_flight and item.needs_isolation(events.options.max_retries):
            self.blocked_by_isolation = is_first
            return False
        return True

    def _take(self, item: Item, grant: Grant, batch: Batch) -> None:
        events = self._events
        item.count_attempt(grant.consumer)
        item.batch = batch
        events.lease(item, grant)
        if item.maybe_poison:
            # The failure is recorded in advance, because a node that crashes cannot record it afterwards.
            events.record(item, item.failures + 1, NODE_STOPPED)
            if item.needs_isolation(events.options.max_retries):
                self._isolated = item
            elif self._isolated is item:
                self._isolated = None

    def lease_range(self, consumer: str, rows: Sequence[Row], now_ms: int) -> list[str]:
        """Lease all of `rows` to the consumer as one range, and return their lease tokens.

        This is a fast path for first deliveries that follow no stored event. If any event may need individual
        tracking, return [] and change nothing.
        """
        events = self._events
        options = events.options
        consumers = events.consumers
        if (
            not 0 < len(rows) <= options.max_in_flight - events.in_flight
            # The events in the window must go first.
            or events.window
            or not self._intake.is_plain_from(rows[0][POSITION])
            # The consumer must have got its earlier ranges, have the work to itself, and have let no lease expire.
            or not consumers.is_active(consumer, options)
            or not events.ranges.is_open_to(grant := consumers.grant(consumer))
            or (options.strategy != "single" and consumers.count > 1)
            or grant.late
        ):
            return []
        tokens = first_tokens(self.term, self._generation, self.stamp(), rows)
        due_ms = now_ms + options.ack_timeout_ms
        consumers.add_leases(consumer, events.ranges.lease(rows, tokens, grant, due_ms))
        events.now_ms = now_ms
        events.in_flight += len(rows)
        self._order.note_lease(consumer, rows[-1][POSITION])
        self.blocked_by_isolation = False
        self.delivered += len(rows)
        return tokens

    def mark_sent(self, items: Iterable[Item]) -> None:
        """Update the delivery counters for leased events that are being sent to their consumer."""
        for item in items:
            self.delivered += 1
            if item.sent or item.failures:
                self.redeliveries += 1
            item.sent = True

    def must_record(self, items: Iterable[Item]) -> bool:
        """Whether the delivery attempt must be stored before sending, because one of `items` may crash the node."""
        return any(item.maybe_poison for item in items)

    def lease_of(self, item: Item) -> Lease:
        """The lease under which the item is delivered."""
        return Lease(self.term, self._generation, item.position, item.attempt, self.stamp())
