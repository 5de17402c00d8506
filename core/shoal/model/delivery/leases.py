"""Handles what happens to leased events one by one: acks, nacks, extensions, and consumers that leave.

An event fails when it is nacked, or when it is redelivered because its consumer was lost or too slow. If it still
fails after `max_retries` retries, it is parked.
"""

# A pull's `key` identifies the request, so that a repeat after a lost response gets the same events.
#
# `head` is the store's last position. A lease beyond it cannot have been issued.

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from shoal.errors import LeaseExpired
from shoal.model.delivery.intake import Intake
from shoal.model.delivery.item import LEASED, NO_GRANT, SETTLING, Item
from shoal.model.delivery.lease_tokens import Lease, expired
from shoal.model.delivery.lease_validation import LeaseChecks
from shoal.model.delivery.sender import Sender
from shoal.model.delivery.sent_order import SentOrder, order_of_delivery
from shoal.model.delivery.stored_events import StoredEvents
from shoal.model.delivery.transitions import Transitions
from shoal.model.machine.subscription_options import backoff_ms
from shoal.types import NackAction


class Leases:
    """Sees only the window, so get it from `Delivery.leases` for each call, which first splits the leased ranges."""

    def __init__(
        self,
        events: Transitions,
        intake: Intake,
        stored: StoredEvents,
        sender: Sender,
        order: SentOrder,
        generation: int,
    ) -> None:
        self._events = events
        self._intake = intake
        self._stored = stored
        self._sender = sender
        self._order = order
        self._checks = LeaseChecks(sender.term, generation, events.window, events.changes)

    # -- responses of consumers --------------------------------------------------------------------

    def ack(self, leases: Sequence[Lease], now_ms: int, head: int) -> None:
        """Acknowledge leased events, all or none. Raises the errors of `LeaseChecks.look_up`."""
        items, early = self._leased(leases, head)
        self._events.now_ms = now_ms
        self._events.changes.early.update(early)
        self._settle_all(items)

    def _settle_all(self, items: Iterable[Item]) -> None:
        for item in items:
            if item.state != SETTLING:
                self._events.note_activity(item)
                self._events.settle(item)

    def extend(self, leases: Sequence[Lease], now_ms: int, head: int) -> None:
        """Restart the ack timeout of all the given leases, or of none on an error. Raises the same errors as `ack`.

        A lease may come from an earlier leader. If this leader has not yet redelivered that event, it postpones the
        redelivery by `ack_timeout_ms`.
        """
        items, early = self._leased(leases, head)
        self._events.now_ms = now_ms
        due_ms = now_ms + self._events.options.ack_timeout_ms
        for item in items:
            self._events.note_activity(item)
        # An item with NO_GRANT was never leased by this leader, so a former leader's lease on it can be extended.
        lost = {item.position for item in items if item.state != LEASED and item.grant is not NO_GRANT}
        if lost:
            raise expired(lease for lease in leases if lease.position in lost)
        self._intake.extended.update(dict.fromkeys(early, due_ms))
        for item in items:
            if item.state == LEASED:
                self._events.start_timeout(item)
            elif not item.nacked:
                self._events.pause(item, due_ms)

    def nack(
        self,
        leases: Sequence[Lease],
        action: NackAction,
        now_ms: int,
        head: int,
        *,
        delay_ms: int | None = None,
        reason: str = "",
    ) -> None:
        """Retry (after `delay_ms`), park or skip leased events, all or none. Raises the same errors as `ack`."""
        items, early = self._leased(leases, head)
        if action == "skip":
            self._events.changes.early.update(early)
        elif early:
            # A skip can be noted like an early ack. A retry or a park needs an item, which an unread event lacks.
            raise expired(lease for lease in leases if lease.position in early)
        self._events.now_ms = now_ms
        for item in items:
            self._events.note_activity(item)
        # The states are noted first, because failing one event can change the later events of its stream.
        for item, state in sorted([(item, item.state) for item in items]):
            if action == "skip":
                self._events.settle(item)
            elif item.state != state or (item.nacked and action == "retry"):
                # Skip an event that was already nacked, or that failed along with an earlier event of its stream.
                continue
            elif action == "park":
                self._events.fail(item, reason or "parked by its consumer", None)
            else:
                usual_ms = backoff_ms(self._events.options, item.counted_failures + 1)
                self._events.fail(
                    item, reason or "nacked by its consumer", usual_ms if delay_ms is None else delay_ms
                )

    def ack_through(self, position: int, now_ms: int) -> None:
        """Acknowledge the events up to `position`. Raises the errors of `SentOrder.handled_through`."""
        items = self._order.handled_through(position)
        self._events.now_ms = now_ms
        self._settle_all(items)

    def ack_items(self, items: Sequence[Item]) -> None:
        """Acknowledge delivered events atomically, regardless of which consumer holds them. Raises LeaseExpired."""
        if not all(item.taken and self._checks.contains(item) for item in items):
            raise LeaseExpired("one of the events is not currently delivered, so none was acknowledged")
        self._settle_all(items)

    def _leased(self, leases: Sequence[Lease], head: int) -> tuple[list[Item], set[int]]:
        """Return the items of `leases`, and the *early* positions: those that this leader has not read yet."""
        if any(lease.term < self._sender.term for lease in leases):
            # A lease does not name its consumer. Count it as a sign of life of the former leader's active consumer.
            self._events.consumers.record_former_activity(self._events.now_ms)
            # An event that keeps failing rests as soon as this leader reads it, although a consumer may still have it.
            self._stored.recall({lease.position for lease in leases if lease.term < self._sender.term})
        return self._checks.look_up(leases, head, self._intake.scanned, self._intake.capacity())

    def skip_failing(self, positions: Sequence[int]) -> int:
        """Discard these failed events without their consumers, and return how many. They may be unread."""
        events = self._events
        self._stored.recall(positions)
        wanted = [at for at in positions if not self.is_settled(at)]
        for position in wanted:
            if (item := events.window.get(position)) is None:
                events.changes.early.add(position)
            else:
                events.discard(item)
        return len(wanted)

    # -- leases that end without a response --------------------------------------------------------

    def return_leases(self, leases: Iterable[Lease]) -> None:
        """Make the events of these leases ready again. Leases that are no longer current are ignored."""
        given = {lease: lease.position for lease in leases}
        items = [
            item for item in self._events.window.at(given.values()) if self._sender.lease_of(item) in given
        ]
        if items:
            # The events were not sent, so a repeat of their pull must count as a new one.
            self._events.consumers.forget_pull(items[0].grant)
        self._events.release(items)

    def drop_deleted(self, items: Iterable[Item]) -> None:
        """Mark these leased events as done, because they were deleted or are no longer selected."""
        for item in items:
            if item.state != SETTLING:
                item.given_back()
            self._events.settle(item)

    def leave(self, consumer: str, now_ms: int, *, lost: bool) -> None:
        """Remove a consumer, and make its leased events available for redelivery at once.

        If the consumer was `lost`, the event that it got first counts as failed, since that may have crashed it.
        """
        self._events.now_ms = now_ms
        items = self._events.window.at(self._events.consumers.leave(consumer))
        if lost and items:
            self._events.fail_silently(min(items, key=order_of_delivery), "its consumer was lost")
        self._events.release(sorted(items, key=order_of_delivery))

    # -- questions ---------------------------------------------------------------------------------

    def leased_by_pull(self, consumer: str, key: str, now_ms: int) -> list[Item]:
        """Return the events that are still leased by the consumer's pull `key`, and restart their ack timeout."""
        leased = self._events.window.at(self._events.consumers.positions(consumer))
        items = [item for item in leased if item.grant.key == key]
        if items:
            self._events.consumers.record_activity(items[0].grant, now_ms)
        return items

    def find(self, events: Collection[tuple[str, int]]) -> dict[tuple[str, int], Item]:
        """Map each (stream id, version) in `events` to its `Item`, omitting events that are not tracked in memory."""
        return self._events.window.find(events)

    def handed_out(self) -> set[int]:
        """The positions of the events that are in flight, or whose ack or skip is not replicated yet."""
        return {
            item.position for item in self._events.window if item.state == LEASED
        } | self._events.changes.finished()

    def is_settled(self, position: int) -> bool:
        """Whether the event at `position` is acknowledged, skipped or parked, even if not yet durably."""
        return self._checks.is_settled(position)
