"""Delivers the events of one subscription to its consumers, and handles acks, timeouts and retries. Does no I/O.

An event is *settled* once it is acknowledged, skipped or stored in the table `parked`. `take_settlement` returns a
batch of changes to replicate. The caller then calls `confirm` if the batch was applied, and `revert` otherwise.

- Consumers process events in order, so `ack_timeout_ms` starts only when a consumer reaches an event.
- After a timeout, other consumers may take that event and those sent after it. Until they do, the lease stays usable.
- With `ordered`, an event is delivered once the earlier events of its stream are settled, or have certainly reached the
  same consumer. When an event is retried or parked, so are the later events of its stream.

An event that was read and is not durably settled is either an `Item` in the window, whose state `Transitions` changes,
or part of a leased range, which is the fast path. Ranges exist only while the window is empty. The subscription's
dispatcher makes all changes, on the event loop.

An item enters through `intake` as READY, or through `stored` if it is a replay. `sender` makes it LEASED. Through
`leases`, a nack makes it WAITING, and later READY again. Settling makes it SETTLING, and `confirm` removes it.
"""

# A stream is *busy* if a pull says that its consumer is still working on that stream. The pull passes over the stream's
# events, which would only use up `max_in_flight` and retries while they wait at the consumer.

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from shoal.model.delivery.consumers import Consumers
from shoal.model.delivery.intake import Inheritance, Intake
from shoal.model.delivery.item import LEASED, WAITING, Item
from shoal.model.delivery.leases import Leases
from shoal.model.delivery.sender import Sender
from shoal.model.delivery.sent_order import SentOrder
from shoal.model.delivery.settlement import Settlement, UnreplicatedChanges
from shoal.model.delivery.stored_events import StoredEvents
from shoal.model.delivery.transitions import Transitions
from shoal.model.machine.subscription_options import in_effect
from shoal.model.machine.subscriptions import SubscriptionState
from shoal.types import SubscriptionOptions

AHEAD_ITEMS: Final = 8_192
"""How many events may be tracked beyond `max_in_flight`. Half of them may be events that have failed."""

_FIRST_LEADER: Final = Inheritance()


class Delivery:
    """The leader's record of which events of a subscription are ready, leased or waiting for a retry."""

    def __init__(
        self,
        state: SubscriptionState,
        term: int,
        inheritance: Inheritance = _FIRST_LEADER,
        *,
        consumers: Consumers | None = None,
        stamp: Callable[[], int] = int,
    ) -> None:
        self.generation = state.generation
        self.is_replaced = False
        """Whether a reset of the subscription has ended this generation."""
        self.consumers = consumers or Consumers()
        self.last_expired: Item | None = None
        """The last event whose lease expired, so that the caller can report it."""
        self.options = in_effect(state.options)
        self._changes = UnreplicatedChanges(state.checkpoint, state.settled)
        self._events = events = Transitions(self.options, self._changes, self.consumers)
        # Callers only read these two. The window lacks the events of the leased ranges.
        self.window = events.window
        self.failed = events.failed
        order = SentOrder(events)
        self.intake = Intake(events, state, inheritance, AHEAD_ITEMS)
        self.stored = StoredEvents(events, self.intake, AHEAD_ITEMS // 2)
        self.sender = Sender(events, self.intake, order, term, state.generation, stamp)
        self._leases = Leases(events, self.intake, self.stored, self.sender, order, state.generation)

    @property
    def leases(self) -> Leases:
        """The leased events, one by one. This ends the fast path until the window is empty again."""
        self._events.split_ranges()
        return self._leases

    def next_generation(self, state: SubscriptionState) -> Delivery:
        """Return a new `Delivery` for use after the subscription is reset, with the same consumers and no leases."""
        sender = self.sender
        new = Delivery(state, sender.term, consumers=self.consumers.without_leases(), stamp=sender.stamp)
        new.sender.delivered = sender.delivered
        new.sender.redeliveries = sender.redeliveries
        self.is_replaced = True
        return new

    def change(self, options: SubscriptionOptions) -> None:
        """Switch to new options, keeping existing deadlines."""
        if options.ordered != self.options.ordered:
            self.stored.scan_after = 0  # A failing event may have held some replays up.
        self.options = options
        self._events.change(options)

    def rescan(self) -> None:
        """Expect the rows after the checkpoint to be offered again, for another selector. Leases and acks stay."""
        self._events.split_ranges()
        self.intake.rescan()

    # -- the state as a whole --------------------------------------------------------------------

    @property
    def waits_for_settlement(self) -> bool:
        """Whether further deliveries may have to wait until pending acks are replicated."""
        # With `keeps_streams`, a lease reserves the event's stream for its consumer until the event is durably settled.
        is_reserved = self._events.ready_queues.keeps_streams and self.waiting > 0
        return not self.intake.capacity() or is_reserved

    @property
    def is_full(self) -> bool:
        """Whether no more events can be loaded until an earlier one is acknowledged, and no stream is busy."""
        # Being full makes `take_settlement` store the unsettled events as replays, to get past slow ones. While streams
        # are busy, the window also fills with events that were merely passed over, which need not be slow.
        is_stuck = not (self.intake.capacity() or self._events.ready_queues.busy_streams)
        return is_stuck and bool(self.window.first_unsettled())

    @property
    def in_flight(self) -> int:
        """How many events are leased."""
        return self._events.in_flight

    @property
    def waiting(self) -> int:
        """How many of the events in the window wait to be delivered or redelivered."""
        return self._events.waiting

    @property
    def has_due_retries(self) -> bool:
        """Whether a retry waits only for its turn."""
        return bool(self._events.turns)

    @property
    def checkpoint(self) -> int:
        """The position up to which every matching event is durably settled."""
        return self._changes.checkpoint

    @property
    def settled_through(self) -> int:
        """The position to which `checkpoint` could advance now, without any further acks."""
        # An event that was just overtaken still counts, because the table of parked events does not have it yet.
        unsettled = [each for each in self.window.overtaken if each > self.checkpoint]
        if first := self.window.first() or self._events.ranges.first():
            unsettled.append(first)
        return self._before(min(unsettled, default=None))

    def _before(self, unsettled: int | None) -> int:
        """Return the checkpoint that is possible if `unsettled` is the first unsettled position, or there is none."""
        scanned = self.intake.scanned
        return max(self.checkpoint, scanned if unsettled is None else min(scanned, unsettled - 1))

    @property
    def unreplicated(self) -> int:
        """The number of changes that have not been replicated yet."""
        return len(self._changes) + self._events.ranges.unreplicated

    @property
    def is_idle(self) -> bool:
        """Whether this object can be discarded, because it has no consumers and no state that would be lost."""
        return not (
            self.consumers.count
            or self._changes
            or self._changes.settling
            or self._events.ranges.size
            # Only this object knows of possible poison events that are still unread, and of the items that were
            # delivered, are suspected or wait for a retry.
            or self.intake.may_be_poison(self.intake.scanned + 1)
            or self.failed.resting
            or any(item.taken or item.maybe_poison or item.state == WAITING for item in self.window)
        )

    # -- changes that leave the ranges whole -----------------------------------------------------

    def ack_range(self, tokens: Sequence[str], now_ms: int) -> bool:
        """Fast path of `Leases.ack` for the oldest of the events that were leased as ranges.

        If `tokens` refer to any other events, this returns False, and the caller must use that.
        """
        acked = self._events.ranges.ack(tokens, now_ms + self.options.ack_timeout_ms)
        if not acked:
            return False
        for grant, positions in acked:
            self.consumers.record_activity(grant, now_ms)
            self.consumers.remove_leases(grant.consumer, positions)
        self._events.now_ms = now_ms
        self._events.in_flight -= len(tokens)
        return True

    def release(self, items: Iterable[Item]) -> None:
        """Make leased events ready again without counting a failure, since they were not sent."""
        self._events.release(items)

    def note_removal(self, position: int, report_loss: Callable[[], None] | None) -> None:
        """Note that an event is removed. `report_loss` is called if its consumer gives it back unprocessed."""
        self.stored.note_removal(position)
        if (item := self.window.get(position)) is not None:
            item.is_removed = True
            item.report_loss = report_loss

    def abandon(self) -> None:
        """Note that no lease can be acknowledged here any longer."""
        for item in self.window:
            item.given_back()

    # -- time ------------------------------------------------------------------------------------

    def expire(self, now_ms: int) -> list[str]:
        """End expired leases and retry delays. Remove the consumers that timed out, and return their names."""
        events = self._events
        events.now_ms = now_ms
        if (due_ms := events.ranges.due_ms) is not None and due_ms <= now_ms:
            events.split_ranges()
        if self.failed.resting:
            self.failed.expire(now_ms)
        for item in self.window.overdue(now_ms):
            if item.due_ms > now_ms:
                continue  # an earlier iteration of this loop postponed this item's deadline
            if item.state == WAITING:
                events.make_due(item)
            elif item.state == LEASED:
                self.last_expired = item
                events.expire_lease(item)
        gone = self.consumers.timed_out(now_ms, self.options.consumer_timeout_ms)
        for name in gone:
            self.consumers.leave(name)  # the consumer's leases stay valid until they expire
        return gone

    def next_deadline_ms(self) -> int | None:
        """The time at which `expire` must be called next."""
        times = (
            self.window.next_due_ms(),
            self._events.ranges.due_ms,
            self.failed.next_due_ms() if self.failed.resting else None,
            self.consumers.next_timeout_ms(self.options.consumer_timeout_ms),
        )
        return min([time for time in times if time is not None], default=None)

    # -- replication -----------------------------------------------------------------------------

    def take_settlement(self) -> Settlement:
        """Return the pending changes as one batch to replicate. Only one batch may be in flight."""
        # If too much has piled up behind slow events, the checkpoint passes them. They are stored as replays.
        through = self.intake.scanned if self.is_full else self._changes.overflow_position()
        if through is not None:
            self._events.overtake_unsettled(min(through, self.intake.scanned))
        self._events.ranges.propose()
        first = self.window.first_unsettled() or self._events.ranges.first_unsettled()
        return self._changes.begin(self._before(first))

    def confirm(self) -> None:
        """Record that the batch from `take_settlement` was committed and applied."""
        settlement = self._changes.end(decided=True)
        self._events.ranges.confirm()
        self.stored.note_settlement(settlement)
        self._events.remove_settled(settlement)

    def revert(self, now_ms: int) -> None:
        """Undo the acks and nacks from `take_settlement`, because replicating them failed or may have failed.

        An event whose lease has not expired is leased again, even if that exceeds `max_in_flight`. The other events
        become ready for delivery.
        """
        self._events.split_ranges()
        settlement = self._changes.end(decided=False)
        park = {each.position: each for each in settlement.park}
        if park:
            self.stored.scan_after = (
                0  # Rows may have been left out because these were on their way to the table.
            )
        # `before` has the state and the deadline that each event had before it was settled.
        for position, (state, due_ms) in sorted(settlement.before.items()):
            if (item := self.window.get(position)) is not None:
                was_parked = park.pop(position, None) is not None
                self._events.restore(item, state, was_parked=was_parked, lease_valid=due_ms > now_ms)
        # The batch also had failure counts, which still hold and must go into the next batch. `attempts` has them as
        # (position, failures), and what is left of `park` has those of replays.
        self._changes.requeue(
            [each for each in settlement.attempts if not self._leases.is_settled(each[0])],
            [each for each in park.values() if not self._leases.is_settled(each.position)],
        )
