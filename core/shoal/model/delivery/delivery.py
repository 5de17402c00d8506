"""Delivers the events of one subscription to its consumers, and handles acks, timeouts and retries. Does no I/O.

An event is *settled* once it is acknowledged, skipped or parked (set aside). `take_settlement` returns a batch of
changes to replicate. The caller then calls `confirm` if the batch was applied, and `revert` otherwise.

- Consumers process events in order, so `ack_timeout_ms` starts only when a consumer reaches an event.
- After a timeout, other consumers may take that event and those sent after it. Until they do, the lease stays usable.
- An event fails when it is nacked, or when it is redelivered because its consumer was lost or too slow.
- An event that still fails after `max_retries` retries is parked.
- With `ordered`, an event is delivered once the earlier events of its stream are settled, or have certainly reached the
  same consumer. When an event is retried or parked, so are the later events of its stream.

An event that was read and is not durably settled is either an `Item` in the window, whose state `Transitions` changes,
or part of a leased range, which is the fast path. Ranges exist only while the window is empty. The subscription's
dispatcher makes all changes, on the event loop.

An item enters through `offer` as READY. `lease` makes it LEASED, as part of a *grant*: the events of one pull or push
connection. A nack with a delay makes it WAITING, and later READY again. Settling makes it SETTLING, and `confirm`
removes it. These terms describe the special cases:

- A *replay* is a parked event that is delivered again. It does not hold back the checkpoint.
- An *early* ack is for a former leader's lease on an event that is not read yet. `offer` settles that event at once.
- A possible *poison* event may have crashed the former leader. Its failure is recorded before it is sent. If it has
  failed before, it is *isolated*, which means delivered while nothing else is in flight.
- A *rescan* reads the events after the checkpoint again, as for a new selector.
"""

# These names recur below:
#
# `_changes` has what still awaits replication. Its set `settled` has the durably settled positions beyond the
# checkpoint, which arise when events are acknowledged out of order.
#
# A stream is *busy* if a pull says that its consumer is still working on that stream. The pull passes over the stream's
# events, which would only use up `max_in_flight` and retries while they wait at the consumer.
#
# A pull's `key` identifies the request, so that a repeat after a lost response gets the same events.
#
# `head` is the store's last position. A lease beyond it cannot have been issued.

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Final

from shoal.errors import InvalidRequest, LeaseExpired
from shoal.model.delivery.consumers import Consumers
from shoal.model.delivery.lease_tokens import Lease, expired, first_tokens
from shoal.model.delivery.lease_validation import LeaseChecks
from shoal.model.delivery.leased_ranges import LeasedRanges
from shoal.model.delivery.settlement import NODE_STOPPED, OVERTAKEN, Settlement, UnreplicatedChanges
from shoal.model.delivery.transitions import BEHIND_PARKED, Transitions
from shoal.model.delivery.window import (
    HOLDING_FAILURES,
    LEASED,
    NO_GRANT,
    READY,
    SETTLING,
    WAITING,
    Grant,
    Item,
    Window,
)
from shoal.model.machine.commands import Parked
from shoal.model.machine.subscription_options import in_effect
from shoal.model.machine.subscriptions import SubscriptionState
from shoal.model.rows import POSITION, STREAM_ID, VERSION, Row
from shoal.types import NackAction, SubscriptionOptions

AHEAD_ITEMS: Final = 8_192
"""How many events may be tracked beyond `max_in_flight`: those read ahead or acknowledged out of order."""


class Delivery:
    """The leader's record of which events of a subscription are ready, leased or waiting for a retry.

    Events up to position `maybe_poison_through` are possible poison events: one of them may have crashed the previous
    leader. `extended` holds the deadlines of leases that were extended before this node became leader, by position.
    """

    def __init__(
        self,
        state: SubscriptionState,
        term: int,
        *,
        maybe_poison_through: int = 0,
        extended: Mapping[int, int] | None = None,
        consumers: Consumers | None = None,
        stamp: Callable[[], int] = int,
    ) -> None:
        self.options: SubscriptionOptions = in_effect(state.options)
        self.scanned = state.checkpoint
        """The position up to which matching events have been read from the store."""
        self.consumers = consumers or Consumers()
        self.replays_after: int | None = 0
        """The position after which there may be replays to load, or None if all are loaded."""
        self._window = Window()
        self._changes = UnreplicatedChanges(state.checkpoint, state.settled)
        self._ranges = LeasedRanges()
        self._checks = LeaseChecks(term, state.generation, self._window, self._changes)
        self._transitions = Transitions(self.options, self._window, self._changes, self.consumers)
        self.unchecked = self._transitions.unchecked
        self.release = self._transitions.release
        self.generation = state.generation
        self.is_replaced = False
        """Whether a reset of the subscription has ended this generation."""
        self.delivered = 0
        self.redeliveries = 0
        self.blocked_by_isolation = False
        """Whether the last `lease` call returned nothing because a possible poison event must be delivered alone."""
        self._term = term
        self._stamp = stamp
        """Returns the stamp of the store's history, which a fork can change within a term."""
        self._failures = dict(state.attempts)
        """The replicated number of failures by position, for the events that are not in the window yet."""
        self._maybe_poison_through = self._maybe_poison_replays_through = maybe_poison_through
        self._maybe_poison_left = max(0, self.options.max_in_flight + AHEAD_ITEMS - len(state.settled))
        """How many more events may be suspected. The previous leader cannot have held more than its capacity."""
        self.last_expired: Item | None = None
        """The last event whose lease expired, so that the caller can report it."""
        self._isolated: Item | None = None
        """The last event that was delivered alone. While it is leased, no other event is delivered."""
        # This maps the position of each lease that a former leader issued, and that was extended, to its deadline.
        self._extended = dict(extended or {})
        # These items have cached their rows since the last `free_rows`.
        self._with_rows: list[Item] = []
        self._highest = 0
        """The highest position that was leased, apart from replays."""
        self._last_consumer = self._former_consumer = ""
        self._former_highest = 0
        """What `_highest` was when `_last_consumer` took over from `_former_consumer`."""
        self._rescan_through = 0
        """How far a former selector or leader is known to have scanned. A rescan lasts while `scanned` is below it."""

    def next_generation(self, state: SubscriptionState) -> Delivery:
        """Return a new `Delivery` for use after the subscription is reset, with the same consumers and no leases."""
        new = Delivery(state, self._term, consumers=self.consumers.without_leases(), stamp=self._stamp)
        new.delivered = self.delivered
        new.redeliveries = self.redeliveries
        self.is_replaced = True
        return new

    def change(self, options: SubscriptionOptions) -> None:
        """Switch to new options, keeping existing deadlines."""
        self._split_ranges()
        if options.ordered != self.options.ordered:
            self.replays_after = 0  # A failing event may have held some up.
        self.options = options
        self._transitions.change(options)

    def rescan(self) -> None:
        """Expect the rows after the checkpoint to be offered again, for another selector. Leases and acks stay."""
        self._split_ranges()
        self._rescan_through, self.scanned = max(self._rescan_through, self.scanned), self.checkpoint

    # -- the state as a whole --------------------------------------------------------------------

    def capacity(self) -> int:
        """Return how many more events this subscription can hold in memory for delivery."""
        tracked = (
            len(self._window) + self._ranges.size + len(self._changes.settled) + len(self._changes.early)
        )
        # During a rescan, the window may be full of events beyond `scanned`, which must wait until the scan reaches
        # them. The scan in turn waits for room. To break that deadlock, there is then always room for one event.
        is_stuck = self.scanned < self._rescan_through and not any(self._window.through(self.scanned))
        return max(int(is_stuck), self.options.max_in_flight + AHEAD_ITEMS - tracked)

    def ready(self, consumer: str, busy_streams: frozenset[str] = frozenset()) -> int:
        """Prepare to lease without `busy_streams`, and count the ready events, also those behind a delayed retry."""
        self._transitions.ready_queues.pass_over(consumer, busy_streams)
        return sum(self._transitions.ready_queues.ready(consumer))

    @property
    def waits_for_settlement(self) -> bool:
        """Whether further deliveries may have to wait until pending acks are replicated."""
        # With `keeps_streams`, a lease reserves the event's stream for its consumer until the event is durably settled.
        return not self.capacity() or (self._transitions.ready_queues.keeps_streams and self.waiting > 0)

    @property
    def is_full(self) -> bool:
        """Whether no more events can be loaded until an earlier one is acknowledged, and no stream is busy."""
        # Being full makes `take_settlement` store the unsettled events as replays, to get past slow ones. While streams
        # are busy, the window also fills with events that were merely passed over, which need not be slow.
        return not (self.capacity() or self._transitions.ready_queues.busy_streams) and bool(
            self._window.first_unsettled()
        )

    @property
    def in_flight(self) -> int:
        """How many events are leased."""
        return self._transitions.in_flight

    @property
    def waiting(self) -> int:
        """How many of the events loaded into memory are waiting to be delivered or redelivered."""
        return len(self._window) + self._ranges.leased - self._transitions.in_flight - self._changes.settling

    @property
    def backlog(self) -> int:
        """Like `waiting`, but without up to `AHEAD_ITEMS` events that hold up their streams, and may do so for days."""
        return self.waiting - (min(len(self._window.failed_ms), AHEAD_ITEMS) if self.options.ordered else 0)

    @property
    def checkpoint(self) -> int:
        """The position up to which every matching event is durably acknowledged, skipped or parked."""
        return self._changes.checkpoint

    @property
    def settled_through(self) -> int:
        """The position to which `checkpoint` could advance now, without any further acks."""
        # An event that was just overtaken still counts, because the table of parked events does not have it yet.
        unsettled = [each for each in self._window.overtaken if each > self.checkpoint]
        if first := self._window.first() or self._ranges.first():
            unsettled.append(first)
        return self._before(min(unsettled, default=None))

    def _before(self, unsettled: int | None) -> int:
        """Return the checkpoint that is possible if `unsettled` is the first unsettled position, or there is none."""
        return max(self.checkpoint, self.scanned if unsettled is None else min(self.scanned, unsettled - 1))

    @property
    def unreplicated(self) -> int:
        """The number of changes that have not been replicated yet."""
        return len(self._changes) + self._ranges.unreplicated

    @property
    def is_urgent(self) -> bool:
        """Whether the unreplicated changes must not wait, even if acks are lazy."""
        return self._changes.is_urgent

    def find(self, events: Collection[tuple[str, int]]) -> dict[tuple[str, int], Item]:
        """Map each (stream id, version) in `events` to its `Item`, omitting events that are not tracked in memory."""
        self._split_ranges()
        return self._window.find(events)

    @property
    def window(self) -> Window:
        """The events that are tracked individually, as every failed or replayed one is. Callers only read it."""
        return self._window

    def handed_out(self) -> set[int]:
        """The positions of the events that are in flight, or whose ack or skip is not replicated yet."""
        self._split_ranges()
        return {item.position for item in self._window if item.state == LEASED} | self._changes.finished()

    def is_settled(self, position: int) -> bool:
        """Whether the event at `position` is acknowledged, skipped or parked, even if not yet durably."""
        self._split_ranges()
        return self._checks.is_settled(position)

    @property
    def is_idle(self) -> bool:
        """Whether this object can be discarded, because it has no consumers and no state that would be lost."""
        return not (
            self.consumers.count
            or self._changes
            or self._changes.settling
            or self._ranges.size
            # Only this object knows of possible poison events that are still unread, and of the items that were
            # delivered, are suspected or wait for a retry.
            or (self._maybe_poison_left and self.scanned < self._maybe_poison_through)
            or any(item.taken or item.maybe_poison or item.state == WAITING for item in self._window)
        )

    # -- taking events in ------------------------------------------------------------------------

    def offer(self, rows: Iterable[Row], scanned: int) -> None:
        """Add matching rows, given in ascending order. The caller has now offered all matches up to `scanned`.

        In an ordered subscription, `hold_back` must follow before the next `lease`.
        """
        added: list[Item] = []
        for row in rows:
            position = row[POSITION]
            if position in self._changes.early:
                self._changes.early.discard(position)
                self._transitions.settle(self._admit(row))
            elif not (self._changes.is_settled(position) or position in self._window):
                added.append(item := self._admit(row))
                item.row = row
                self._honour_extension(item)
        self._with_rows += added
        for item in added:
            if item.maybe_poison and item.state != SETTLING and item.failures > self.options.max_retries:
                self._transitions.park_stream_from(item, NODE_STOPPED)
        self.scanned = max(self.scanned, scanned)
        if self._extended:
            self._extended = {at: ms for at, ms in self._extended.items() if ms > self._transitions.now_ms}

    def _honour_extension(self, item: Item) -> None:
        """Postpone the event's delivery if it still has a valid lease that a previous leader extended."""
        due_ms = self._extended.get(item.position, 0)
        if item.state == READY and due_ms > self._transitions.now_ms:
            self._transitions.pause(item, due_ms)

    def _admit(self, row: Row) -> Item:
        failures = self._failures.pop(row[POSITION], 0) if self._failures else 0
        item = Item(row[POSITION], row[STREAM_ID], row[VERSION], failures)
        if self._maybe_poison_left and item.position <= self._maybe_poison_through:
            self._maybe_poison_left -= 1
            item.maybe_poison = True
        self._split_ranges()
        self._transitions.add(item)
        return item

    def offer_parked(self, events: Iterable[Parked]) -> None:
        """Add parked events that are to be delivered again. None of them may be in the window."""
        for each in events:
            # The event's version is not known here, for which -1 stands.
            item = Item(each.position, each.stream_id, -1, each.attempts)
            item.replay = True
            # Nobody has asked for the replay of an overtaken event, so that one continues with the retries it has left.
            item.forgiven = 0 if each.reason == OVERTAKEN else each.attempts
            item.maybe_poison = each.position <= self._maybe_poison_replays_through
            if self.options.ordered:
                self.unchecked.add(each.stream_id)
                # Earlier events of the stream may be unsettled, and a new leader may not have read them yet.
                self._rescan_through = max(self._rescan_through, each.position)
            self._split_ranges()
            self._transitions.add(item)
            self._honour_extension(item)

    def replay(self, positions: Iterable[int]) -> None:
        """Note that parked events were marked for a replay."""
        self.replays_after = 0
        # A new leader records a replay as parked while it delivers it, so it may be requested again.
        for item in self._window.at(positions):
            item.forgiven = item.failures
        # Only a replay that was inherited from the former leader can have crashed it, and this one is new.
        self._maybe_poison_replays_through = 0

    def free_rows(self) -> None:
        """Drop the cached rows of events that are not leased. A row is read again when its event is delivered."""
        for item in self._with_rows:
            if item.state != LEASED:
                item.row = None
        self._with_rows.clear()

    # -- leasing ---------------------------------------------------------------------------------

    def lease(self, consumer: str, count: int, now_ms: int) -> list[Item]:
        """Lease up to `count` ready events to a consumer. An unregistered or inactive consumer receives none."""
        self.blocked_by_isolation = self._isolated is not None and self._isolated.state == LEASED
        if self.blocked_by_isolation or not self.consumers.may_lease(consumer, self.options):
            return []
        self._transitions.now_ms = now_ms
        grant = self.consumers.grant(consumer)
        count = min(count, self.options.max_in_flight - self._transitions.in_flight)
        if self.options.strategy != "single" and self.consumers.count > 1:
            count = min(count, self._transitions.ready_queues.share(consumer, self.consumers.count))
        taken: list[Item] = []
        rescan_end = self._rescan_through
        ordered = self.options.ordered
        self._transitions.ready_queues.begin_call(grant)
        while len(taken) < count:
            item = self._transitions.ready_queues.first(consumer)
            # `queued` marks a redelivery, which need not wait for a rescan unless the subscription is ordered.
            if item is None or (self.scanned < item.position <= rescan_end and (ordered or not item.queued)):
                break  # The rescan may still find events that must be delivered before this one.
            if item.maybe_poison and self.in_flight and item.needs_isolation(self.options.max_retries):
                self.blocked_by_isolation = not taken
                # This possible poison event must wait until no other event is in flight. Stop here, so that later
                # events do not overtake it.
                break
            # A timeout or a lost consumer counts as a failure only now, at the redelivery. That may park the event.
            if item.pending_failure and self._transitions.count_failure(item):
                continue
            self._take(item, grant)
            taken.append(item)
            if self._isolated is item:
                break
        return taken

    def lease_range(self, consumer: str, rows: Sequence[Row], now_ms: int) -> list[str]:
        """Lease all of `rows` to the consumer as one range, and return their lease tokens.

        This is a fast path for first deliveries that follow no parked event. If any event may need individual
        tracking, return [] and change nothing.
        """
        options = self.options
        if (
            not 0 < len(rows) <= options.max_in_flight - self._transitions.in_flight
            # Earlier events must go first: those in the window, and those that a rescan may still find.
            or self._window
            or rows[0][POSITION] <= self._rescan_through
            # The consumer must have got its earlier ranges, have the work to itself, and have let no lease expire.
            or not self.consumers.is_active(consumer, options)
            or not self._ranges.is_open_to(self.consumers.grant(consumer))
            or (options.strategy != "single" and self.consumers.count > 1)
            or self.consumers.grant(consumer).late
            # No row may need the special cases of `offer`: it could be settled already, have failed, have an extended
            # lease, or be a possible poison event.
            or any((self._changes.early, self._changes.settled, self._failures, self._extended))
            or (self._maybe_poison_left and rows[0][POSITION] <= self._maybe_poison_through)
        ):
            return []
        tokens = first_tokens(self._term, self.generation, self._stamp(), rows)
        grant = self.consumers.grant(consumer)
        due_ms = now_ms + options.ack_timeout_ms
        self.consumers.add_leases(consumer, self._ranges.lease(rows, tokens, grant, due_ms))
        self._transitions.now_ms = now_ms
        self._note_lease(consumer, rows[-1][POSITION])
        self.blocked_by_isolation = False
        self._transitions.in_flight += len(rows)
        self.delivered += len(rows)
        return tokens

    def _split_ranges(self) -> None:
        """Expand the leased ranges into one `Item` per event. Call this before accessing any individual event."""
        if not self._ranges.size:
            return
        # The acks of `proposed` are being replicated, and those of `acked` wait for the next settlement.
        proposed, acked, leased = self._ranges.split()
        self._changes.add_acks(proposed, acked)
        for item in (*proposed, *acked, *leased):
            self._window.add(item, chained=self.options.ordered)
            self._transitions.ready_queues.add(item)
            # Reserve the event's stream for its consumer, as an individual lease would have done.
            self._transitions.ready_queues.hold(item)
        for item in leased:
            # Only the ack timeout of a grant's first event runs. The others wait in `ahead` until they are reached.
            if item.grant.current is None:
                item.grant.current = item
                item.reached = True
                self._window.set_deadline(item, LEASED, item.due_ms)
            else:
                item.grant.ahead.append(item)

    def _note_lease(self, consumer: str, position: int) -> None:
        if consumer != self._last_consumer:
            self._former_consumer = self._last_consumer
            self._former_highest = self._highest
            self._last_consumer = consumer
        self._highest = max(self._highest, position)

    def _take(self, item: Item, grant: Grant) -> None:
        item.count_attempt(grant.consumer)
        self._transitions.lease(item, grant)
        self._note_lease(grant.consumer, 0 if item.replay else item.position)
        if item.maybe_poison:
            # The failure is recorded in advance, because a node that crashes cannot record it afterwards.
            self._transitions.record(item, item.failures + 1, NODE_STOPPED, replaying=False)
            if item.needs_isolation(self.options.max_retries):
                self._isolated = item
            elif self._isolated is item:
                self._isolated = None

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
        return Lease(self._term, self.generation, item.position, item.attempt, self._stamp())

    def return_leases(self, leases: Iterable[Lease]) -> None:
        """Make the events of these leases ready again. Leases that are no longer current are ignored."""
        self._split_ranges()
        given = {lease: lease.position for lease in leases}
        items = [item for item in self._window.at(given.values()) if self.lease_of(item) in given]
        if items:
            # The events were not sent, so a repeat of their pull must count as a new one.
            self.consumers.forget_pull(items[0].grant)
        self.release(items)

    def leased_by_pull(self, consumer: str, key: str, now_ms: int) -> list[Item]:
        """Return the events that are still leased by the consumer's pull `key`, and restart their ack timeout."""
        self._split_ranges()
        leased = self._window.at(self.consumers.positions(consumer))
        items = [item for item in leased if item.grant.key == key]
        if items:
            self.consumers.record_activity(items[0].grant, now_ms)
        return items

    def note_removal(self, position: int, report_loss: Callable[[], None] | None) -> None:
        """Note that an event is removed. `report_loss` is called if its consumer gives it back unprocessed."""
        if (item := self._window.get(position)) is not None:
            item.is_removed = True
            item.report_loss = report_loss

    def abandon(self) -> None:
        """Note that no lease can be acknowledged here any longer."""
        for item in self._window:
            item.given_back()

    def drop_deleted(self, items: Iterable[Item]) -> None:
        """Mark these leased events as done, because they were deleted or are no longer selected."""
        for item in items:
            if item.state != SETTLING:
                item.given_back()
            self._transitions.settle(item)

    def leave(self, consumer: str, now_ms: int, *, lost: bool) -> None:
        """Remove a consumer, and make its leased events available for redelivery at once.

        If the consumer was `lost`, its first leased event counts as failed: that event may have crashed the consumer.
        """
        self._transitions.now_ms = now_ms
        self._split_ranges()
        items = self._window.at(self.consumers.leave(consumer))
        if lost and items:
            items[0].pending_failure = "its consumer was lost"
        self.release(items)

    def expire(self, now_ms: int) -> list[str]:
        """End expired leases and retry delays. Remove the consumers that timed out, and return their names."""
        self._transitions.now_ms = now_ms
        if (due_ms := self._ranges.due_ms) is not None and due_ms <= now_ms:
            self._split_ranges()
        for item in self._window.overdue(now_ms):
            if item.due_ms > now_ms:
                continue  # an earlier iteration of this loop postponed this item's deadline
            if item.state == WAITING:
                self._transitions.ready_queues.add_redelivery(item)
            elif item.state == LEASED:
                self.last_expired = item
                self._transitions.expire_lease(item)
        gone = self.consumers.timed_out(now_ms, self.options.consumer_timeout_ms)
        for name in gone:
            self.consumers.leave(name)  # the consumer's leases stay valid until they expire
        return gone

    def next_deadline_ms(self) -> int | None:
        """The time at which `expire` must be called next."""
        times = [self._window.next_due_ms(), self.consumers.next_timeout_ms(self.options.consumer_timeout_ms)]
        return min((time for time in (*times, self._ranges.due_ms) if time is not None), default=None)

    # -- settling --------------------------------------------------------------------------------

    def ack(self, leases: Sequence[Lease], now_ms: int, head: int) -> None:
        """Acknowledge leased events, all or none. Raises the errors of `LeaseChecks.look_up`."""
        items, early = self._leased(leases, head)
        self._transitions.now_ms = now_ms
        self._changes.early.update(early)
        self._settle_all(items)

    def ack_range(self, tokens: Sequence[str], now_ms: int) -> bool:
        """Fast path of `ack` for the oldest of the events that were leased as ranges.

        If `tokens` refer to any other events, this returns False, and the caller must use `ack`.
        """
        acked = self._ranges.ack(tokens, now_ms + self.options.ack_timeout_ms)
        if not acked:
            return False
        for grant, positions in acked:
            self.consumers.record_activity(grant, now_ms)
            self.consumers.remove_leases(grant.consumer, positions)
        self._transitions.now_ms = now_ms
        self._transitions.in_flight -= len(tokens)
        return True

    def _settle_all(self, items: Iterable[Item]) -> None:
        for item in items:
            if item.state != SETTLING:
                self._transitions.note_activity(item)
                self._transitions.settle(item)

    def extend(self, leases: Sequence[Lease], now_ms: int, head: int) -> None:
        """Restart the ack timeout of all the given leases, or of none on an error. Raises the same errors as `ack`.

        A lease may come from an earlier leader. If this leader has not yet redelivered that event, it postpones the
        redelivery by `ack_timeout_ms`.
        """
        items, early = self._leased(leases, head)
        self._transitions.now_ms = now_ms
        due_ms = now_ms + self.options.ack_timeout_ms
        for item in items:
            self._transitions.note_activity(item)
        # An item with NO_GRANT was never leased by this leader, so a former leader's lease on it can be extended.
        lost = {item.position for item in items if item.state != LEASED and item.grant is not NO_GRANT}
        if lost:
            raise expired(lease for lease in leases if lease.position in lost)
        self._extended.update(dict.fromkeys(early, due_ms))
        for item in items:
            if item.state == LEASED:
                self._transitions.start_timeout(item)
            elif not item.nacked:
                self._transitions.pause(item, due_ms)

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
            self._changes.early.update(early)
        elif early:
            # A skip can be noted like an early ack. A retry or a park needs an item, which an unread event lacks.
            raise expired(lease for lease in leases if lease.position in early)
        self._transitions.now_ms = now_ms
        for item in items:
            self._transitions.note_activity(item)
        # The states are noted first, because failing one event can change the later events of its stream.
        for item, state in sorted([(item, item.state) for item in items]):
            if action == "skip":
                self._transitions.settle(item)
            elif item.state != state or (item.nacked and action == "retry"):
                # Skip an event that was already nacked, or that failed along with an earlier event of its stream.
                continue
            elif action == "park":
                self._transitions.fail(item, reason or "parked by its consumer", None)
            else:
                steps = self.options.backoff_ms or (0,)
                pause_ms = steps[min(item.counted_failures, len(steps) - 1)] if delay_ms is None else delay_ms
                self._transitions.fail(item, reason or "nacked by its consumer", pause_ms)

    def ack_through(self, position: int) -> None:
        """Acknowledge the events up to `position` that the caller has certainly received.

        Raises InvalidRequest if it is beyond the last one, or if the call could settle another consumer's events.
        """
        if self.options.strategy != "single":
            raise _needs_leases(f"the strategy is {self.options.strategy}")
        if position > max(self.checkpoint, self._highest):
            raise InvalidRequest(
                f"position {position} is beyond the last delivered position ({self._highest or 'none'})",
                pointer="position",
            )
        self._split_ranges()
        items = self._window.in_acked_range(position)
        # The call names no consumer. It may be a late one of the former consumer, if that one has got as far. Then it
        # is harmless only if both consumers mean the same events.
        both = self._former_consumer, self._last_consumer
        if position <= self._former_highest and any((each.former, each.consumer) != both for each in items):
            raise _needs_leases(
                f"consumer {self._last_consumer!r} has taken over from {self._former_consumer!r}"
            )
        # The caller has received the event at `position`, and so all earlier grants of its series. Any other grant may
        # have been in a lost response, or have gone to a run of the program that has crashed.
        named = self._window.get(position)
        if named is not None and named.taken:
            received = [named.grant.series]
        else:
            received = self.consumers.latest_series(self._last_consumer)
        own = (each for each in items if each.consumer == self._last_consumer)
        self._settle_all(each for each in own if each.grant.series in received)

    def ack_items(self, items: Sequence[Item]) -> None:
        """Acknowledge delivered events atomically, regardless of which consumer holds them. Raises LeaseExpired."""
        if not all(item.taken and self._checks.contains(item) for item in items):
            raise LeaseExpired("one of the events is not currently delivered, so none was acknowledged")
        self._settle_all(items)

    def _leased(self, leases: Sequence[Lease], head: int) -> tuple[list[Item], set[int]]:
        """Return the items of `leases`, and the *early* positions: those that this leader has not read yet."""
        self._split_ranges()
        if any(lease.term < self._term for lease in leases):
            # A lease does not name its consumer. Count it as a sign of life of the former leader's active consumer.
            self.consumers.record_former_activity(self._transitions.now_ms)
        return self._checks.look_up(leases, head, self.scanned, self.capacity())

    # -- parked events -----------------------------------------------------------------------------

    def parking(self) -> list[Parked]:
        """Return the records of the events that were parked, and are not in the table yet, unless they were removed."""
        return [each for each in self._changes.parking() if not self._window[each.position].is_removed]

    def held_up(self) -> dict[str, int]:
        """Map each stream that a failing event holds up to the position of that event."""
        failing = self._window.failing() if self.options.ordered else []
        return {item.stream_id: item.position for item in sorted(failing, reverse=True)}

    def set_aside_held_up(self) -> None:
        """Make room: store the events that wait behind failing ones as replays, to be loaded when their turn comes."""
        for stream_id, position in self.held_up().items():
            for item in self._window.of_stream(stream_id):
                if item.position > position and item.state in (READY, WAITING):
                    self._transitions.park(
                        item, f"behind the failing event at position {position}", joins=True
                    )

    def skip_failing(self, position: int | None) -> int:
        """Discard the event at `position` if it has failed, or else all that keep failing. Return how many."""

        def is_meant(at: int, failures: int, forgiven: int = 0) -> bool:
            if position is None:
                return failures - forgiven >= HOLDING_FAILURES
            # A new leader forgives a replay all its failures, so those from before count too if there were several.
            return at == position and (failures > forgiven or failures >= HOLDING_FAILURES)

        items = [
            each
            for each in self._window
            if each.state != SETTLING and is_meant(each.position, each.failures, each.forgiven)
        ]
        for item in items:
            self._transitions.discard(item)
        unread = [
            at
            for at, failures in self._failures.items()
            if at > self.scanned and is_meant(at, failures) and not self._changes.is_settled(at)
        ]
        self._changes.early.update(unread)
        return len(items) + len(unread)

    def hold_back(self, parked: Iterable[Parked]) -> None:
        """Park the waiting events that follow one of `parked` in its stream. They join its replay, if it has one.

        `parked` must have the first parked event of each stream that is `unchecked` or whose rows were just offered.
        """
        for first in parked:
            for item in self._window.of_stream(first.stream_id):
                if item.position > first.position and item.state in (READY, WAITING):
                    self._transitions.park(item, BEHIND_PARKED, joins=first.replaying)
        self.unchecked.clear()

    # -- replication -----------------------------------------------------------------------------

    def take_settlement(self) -> Settlement:
        """Return the pending changes as one batch to replicate. Only one batch may be in flight."""
        # If too much has piled up behind slow events, the checkpoint passes them. They are stored as parked events that
        # are being replayed.
        through = self.scanned if self.is_full else self._changes.overflow_position()
        if through is not None:
            self._transitions.overtake_unsettled(min(through, self.scanned))
        self._ranges.propose()
        first = self._window.first_unsettled() or self._ranges.first_unsettled()
        return self._changes.begin(self._before(first))

    def confirm(self) -> None:
        """Record that the batch from `take_settlement` was committed and applied."""
        settlement = self._changes.end(decided=True)
        self._ranges.confirm()
        failed = len(self._window.failed_ms)
        self._transitions.remove_settled(settlement)
        # The events in `before` have just left the window. Those that were parked may already be marked for a replay.
        # And if one had failed, the replays that it has held up can now be loaded.
        left = {each.stream_id for each in settlement.park if each.position in settlement.before}
        if len(self._window.failed_ms) < failed or (left and left - self.held_up().keys()):
            self.replays_after = 0

    def revert(self, now_ms: int) -> None:
        """Undo the acks and nacks from `take_settlement`, because replicating them failed or may have failed.

        An event whose lease has not expired is leased again, even if that exceeds `max_in_flight`. The other events
        become ready for delivery.
        """
        self._split_ranges()
        settlement = self._changes.end(decided=False)
        park = {each.position: each for each in settlement.park}
        # `before` has the state and the deadline that each event had before it was settled.
        for position, (state, due_ms) in sorted(settlement.before.items()):
            if (item := self._window.get(position)) is not None:
                was_parked = park.pop(position, None) is not None
                self._transitions.restore(item, state, was_parked=was_parked, lease_valid=due_ms > now_ms)
        # The batch also had failure counts, which still hold and must go into the next batch. `attempts` has them as
        # (position, failures), and what is left of `park` has those of replays.
        self._changes.requeue(
            [each for each in settlement.attempts if not self.is_settled(each[0])],
            [each for each in park.values() if not self.is_settled(each.position)],
        )


def _needs_leases(reason: str) -> InvalidRequest:
    return InvalidRequest(
        f"{reason}, so an acknowledgement by position could settle events that another consumer has not processed: "
        "acknowledge by lease, with `ack_leases` or the field `leases`",
        pointer="position",
    )
