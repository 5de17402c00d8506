"""Moves single events of a subscription between the states READY, LEASED, WAITING and SETTLING. Does no I/O.

An event's state is mirrored in the ready queues, its consumer's leases, the window's deadlines and the changes to
replicate. The parts of `Delivery` decide which transition happens, and each method here updates all of them.
"""

# These fields of an `Item` decide between transitions:
# - `failures` counts the failed deliveries. `attempt` is the number of the latest delivery, and is part of its lease.
# - `pending_failure` is the reason for a failure that counts only if the event is delivered again.
# - `replay` says that the event is stored in the table `parked`, but is still delivered.
# - `taken` says that this leader has leased it, and `queued` that it waits among the redeliveries.
#
# `ready_queues` decides which event a consumer gets next. Its `lease` dequeues an event and, if a stream's events must
# stay with one consumer, reserves that stream until `free` is called. `drop` dequeues an event without a lease, and
# `remove` forgets one that leaves the window.
#
# In an ordered subscription, no event may pass a parked event of its stream. An event that is parked takes the later
# ones in the window with it. An event that begins to wait may follow one that has left the window, so its stream is
# `unchecked` until the table of parked events has been asked.

from __future__ import annotations

from collections.abc import Iterable

from shoal.model.delivery.consumers import Consumers
from shoal.model.delivery.failed_events import FailedEvents
from shoal.model.delivery.item import LEASED, NO_GRANT, READY, SETTLING, TURN_MS, WAITING, Grant, Item
from shoal.model.delivery.leased_ranges import LeasedRanges
from shoal.model.delivery.ready_queues import ReadyQueues
from shoal.model.delivery.reasons import BEHIND_PARKED, REASON_CHARS, after_failures
from shoal.model.delivery.settlement import Settlement, UnreplicatedChanges
from shoal.model.delivery.turns import Turns
from shoal.model.delivery.window import Window
from shoal.model.machine.commands import Parked
from shoal.types import SubscriptionOptions


class Transitions:
    """Has the events that are not durably settled, and changes their states.

    Deadlines count from `now_ms`, which the caller sets.
    """

    def __init__(
        self, options: SubscriptionOptions, changes: UnreplicatedChanges, consumers: Consumers
    ) -> None:
        self.options = options
        self.changes = changes
        self.consumers = consumers
        self.window = Window()
        self.ranges = LeasedRanges()
        self.ready_queues = ReadyQueues(options)
        self.turns = Turns()
        self.failed = FailedEvents(self.turns)
        self.unchecked: set[str] = set()
        """The streams that must go through `StoredEvents.hold_back` before the next lease."""
        self.now_ms = self.in_flight = 0

    @property
    def waiting(self) -> int:
        """How many of the events in the window wait to be delivered or redelivered."""
        return len(self.window) + self.ranges.leased - self.in_flight - self.changes.settling

    def split_ranges(self) -> None:
        """Move the events of the leased ranges into the window, so that they can change one by one."""
        if not self.ranges.size:
            return
        # The acks of `proposed` are being replicated, and those of `acked` wait for the next settlement.
        proposed, acked, leased = self.ranges.split()
        self.changes.add_acks(proposed, acked)
        for item in (*proposed, *acked, *leased):
            self.window.add(item, chained=self.options.ordered)
            self.ready_queues.add(item)
            # Reserve the event's stream for its consumer, as an individual lease would have done.
            self.ready_queues.hold(item)
        for item in leased:
            # Only the ack timeout of a grant's first event runs. The others wait in `ahead` until they are reached.
            if item.grant.current is None:
                item.grant.current = item
                item.reached = True
                self.window.set_deadline(item, LEASED, item.due_ms)
            else:
                item.grant.ahead.append(item)

    def change(self, options: SubscriptionOptions) -> None:
        """Switch to new options, and rebuild the queues if the order or the strategy differs."""
        self.split_ranges()
        before, self.options = self.options, options
        if before.ordered != options.ordered:
            self.unchecked.update(item.stream_id for item in self.window)
            self.window.chain_all(chained=options.ordered)
        if (before.ordered, before.strategy) != (options.ordered, options.strategy):
            self.ready_queues = ReadyQueues.of(options, self.window, self.changes.held())

    def add(self, item: Item) -> None:
        """Add an event that is READY, or that is WAITING until its `due_ms`."""
        self.split_ranges()
        self.window.add(item, chained=self.options.ordered)
        self.ready_queues.add(item)
        if item.known_failures:
            self.failed.add(item)
        if item.state == WAITING:
            self.ready_queues.drop(item, ready=False)
            if item.awaits_turn:
                self.turns.add(item.position)
            else:
                self.window.set_deadline(item, WAITING, item.due_ms)
        elif item.replay:
            self.ready_queues.add_redelivery(item)
        else:
            self.ready_queues.add_new(item)

    def make_due(self, item: Item, *, first: bool = False) -> None:
        """End the wait of an event. It goes first, unless it keeps failing. `first` is as in `Turns.add`."""
        # An event without retries left needs no turn, since it is parked instead of being delivered.
        if item.keeps_failing and item.known_failures <= self.options.max_retries:
            item.state = WAITING
            item.due_ms = TURN_MS
            self.turns.add(item.position, first=first)
        else:
            self.ready_queues.add_redelivery(item)

    def begin_retry(self, item: Item) -> None:
        """Make an event ready that has waited for its turn."""
        self.turns.discard(item.position)
        self.ready_queues.add_redelivery(item)
        item.is_retry = True

    def lease(self, item: Item, grant: Grant) -> None:
        """Lease a ready event to the consumer of `grant`, and append it to the events sent to that consumer."""
        item.grant = grant
        item.state = LEASED
        item.reached = item.nacked = item.held = False
        self.ready_queues.lease(item)
        if item.is_retry:
            self.turns.in_flight[item.position] = grant.consumer
        self.consumers.add_leases(grant.consumer, (item.position,))
        self.in_flight += 1
        # A grant is the events of one pull or push connection. The consumer is taken to work on `current`, whose ack
        # timeout runs. The events in `ahead` are not `reached` yet, and have no deadline.
        grant.ahead.append(item)
        if grant.current is None:
            self._start_next(grant)

    def _start_next(self, grant: Grant) -> None:
        """Start the ack timeout of the next event in the leased batch `grant`, once the previous event is done."""
        if (item := grant.advance()) is not None:
            self.start_timeout(item)

    def start_timeout(self, item: Item) -> None:
        """Start or restart the ack timeout of a leased event, now that it is the consumer's turn to handle it."""
        item.reached = True
        self.window.set_deadline(item, LEASED, self.now_ms + self.options.ack_timeout_ms)

    def note_activity(self, item: Item) -> None:
        """Record that a consumer is working on `item`. Renew its expired leases on events that are still unassigned."""
        grant = item.grant
        if grant is NO_GRANT:
            return
        self.consumers.record_activity(grant, self.now_ms)
        # A grant is `late` after a timeout, and `lapsed` has the events whose leases that timeout ended.
        if grant.late and self.consumers.is_known(grant.consumer):
            for each in grant.lapsed:
                is_due = each.state == READY or each.awaits_turn
                if is_due and each.grant is grant and self.ready_queues.may_lease_again(each):
                    if each.awaits_turn:
                        self.begin_retry(each)
                    each.pending_failure = ""
                    self.lease(each, grant)
        grant.late = False
        grant.lapsed = []
        # The consumer may have skipped ahead in its batch, so start the timeouts of all events up to this one.
        while item.state == LEASED and not item.reached:
            self._start_next(grant)

    def _unlease(self, item: Item) -> None:
        """Remove the event from the leases of its consumer."""
        self.consumers.remove_leases(item.consumer, (item.position,))
        self.in_flight -= 1
        if item.is_retry:
            self.turns.in_flight.pop(item.position, None)
        if item.grant.current is item:
            self._start_next(item.grant)

    def _withdraw(self, item: Item) -> None:
        """End the event's lease, or remove the event from the ready queues. The caller sets its next state."""
        state = item.state
        if item.awaits_turn:
            self.turns.discard(item.position)
        self._begin_wait(item)
        if state == LEASED:
            self._unlease(item)
            self.ready_queues.free(item)
        elif state == READY:
            self.ready_queues.drop(item, ready=True)

    def _begin_wait(self, item: Item) -> None:
        item.state = WAITING
        item.due_ms = 0
        item.row = None
        item.given_back()
        self.unchecked.add(item.stream_id)

    def pause(self, item: Item, until_ms: int) -> None:
        """Do not deliver the event before `until_ms`."""
        self._withdraw(item)
        self.window.set_deadline(item, WAITING, until_ms)

    def release(self, items: Iterable[Item]) -> None:
        """Make leased events ready again without counting a failure, since the consumer may not have seen them."""
        leased = [item for item in items if item.state == LEASED]
        for item in leased:
            self._withdraw(item)
            # A failure was recorded in advance, in case this event crashed the node. Take that back.
            if item.maybe_poison:
                self.record(item, item.failures, item.reason)
        # The retries that were not tried get their places back, and one that has failed goes after all others.
        for item in reversed(leased):
            self.make_due(item, first=not item.pending_failure)

    def fail_silently(self, item: Item, reason: str) -> None:
        """Note that a leased event's consumer did not respond. That counts only if the event is delivered again."""
        self._note_failure(item)
        item.pending_failure = item.reason = reason

    def _note_failure(self, item: Item) -> None:
        if item.position not in self.failed.loaded:
            item.failed_ms = self.now_ms
            self.failed.add(item)
        elif item.state == LEASED:
            self.turns.note_outcome(item, self.now_ms, succeeded=False)

    def expire_lease(self, item: Item) -> None:
        """Handle the end of an event's ack timeout. The events whose leases end become ready again.

        - If the consumer has already moved on to a later event, only this event's lease ends.
        - If the consumer was active within the last ack timeout, the event's timeout is extended, and no lease ends.
        - Otherwise this event's lease ends, and so do the leases of the events that were sent after it.
        - As an exception, an event on its last retry stays leased until its consumer leaves or starts a new request.
        """
        grant = item.grant
        ended = [item]
        timeout_ms = self.options.ack_timeout_ms
        if item is grant.current:
            extended_ms = self.consumers.last_seen_ms(grant) + timeout_ms
            if extended_ms > self.now_ms:
                self.window.set_deadline(item, LEASED, extended_ms)
                return
            # One more failure would park the event, although its consumer may only be slow and may yet acknowledge it.
            if item.counted_failures >= self.options.max_retries and self.consumers.is_latest_call(grant):
                self.window.set_deadline(item, LEASED, self.now_ms + timeout_ms)
                ended.clear()
            ended += [each for each in grant.ahead if each.state == LEASED and each.grant is grant]
            grant.ahead.clear()
            grant.lapsed += ended
            self.consumers.mark_late(grant, self.now_ms)
        if item in ended and self.turns.blames_timeout(item, self.now_ms):
            self.fail_silently(item, f"not acked in {timeout_ms} ms")
        self.release(ended)
        self._release_later_events(item)

    def _release_later_events(self, item: Item) -> None:
        """End the leases of later events in the stream of `item`, so that they are redelivered after `item`."""
        # `item.after`, the next event of the same stream, is set only in an ordered subscription.
        if item.after is not None:
            self.release(item.later())

    def settle(self, item: Item) -> None:
        """Mark an event as done. Until that is replicated, no other consumer may take over the event's stream."""
        state = item.state
        if state == SETTLING:
            return
        if state == WAITING:
            self.turns.discard(item.position)
        item.state = SETTLING
        item.row = None
        if state == LEASED:
            if item.position in self.failed.loaded:
                self.turns.note_outcome(item, self.now_ms, succeeded=True)
            self._unlease(item)
            # The former state and deadline are kept for `restore`.
            self.changes.settle(item, LEASED, item.due_ms)
            self.ready_queues.unblock_next(item)
        else:
            self.ready_queues.drop(item, ready=state == READY)
            self.changes.settle(item, READY, 0)

    def discard(self, item: Item) -> None:
        """Settle an event without its consumer, which drops the stream's later events if it fails on this one."""
        self.settle(item)
        self._release_later_events(item)

    def count_failure(self, item: Item) -> bool:
        """Count the failure in `item.pending_failure`. If no retries are left, park the event and return True."""
        reason, item.pending_failure = item.pending_failure, ""
        item.failures += 1
        if item.counted_failures > self.options.max_retries:
            self.park_stream_from(item, reason)
            return True
        self.record(item, item.failures, reason)
        return False

    def fail(self, item: Item, reason: str, pause_ms: int | None) -> None:
        """Count a nack, and retry the event after `pause_ms`. If that is None or no retries are left, park it."""
        self._note_failure(item)
        item.failures += 1
        item.pending_failure = ""
        item.taken = True  # mark it as delivered, in case a previous leader issued its lease
        # If the parking cannot be stored, the event stays, and an acknowledgement of a range must still leave it out.
        item.mark_nacked(reason)
        if pause_ms is None or item.counted_failures > self.options.max_retries:
            self.park_stream_from(item, reason)
            return
        self.record(item, item.failures, reason)
        if pause_ms:
            self.pause(item, self.now_ms + pause_ms)
        else:
            self._withdraw(item)
            self.make_due(item)
        self._release_later_events(item)

    def park_stream_from(self, item: Item, reason: str) -> None:
        """Park the event. In an ordered subscription, also park its stream's later events that are already loaded."""
        self.park(item, reason)
        # The table takes no removed event, so nothing would be left for the others to wait for.
        if item.is_removed:
            self._release_later_events(item)
            return
        for behind in item.later():
            if behind.state != SETTLING:
                self.park(behind, f"{BEHIND_PARKED}{item.position}")

    def park(self, item: Item, reason: str, *, replaying: bool = False) -> None:
        """Move one event from the window to the table. With `replaying`, the node will load it again by itself."""
        self._withdraw(item)
        item.state = SETTLING
        self.ready_queues.drop(item, ready=False)
        self.changes.settle(item, READY, 0)
        self._store(item, reason, item.stored_attempts, replaying=replaying)

    def rest(self, item: Item) -> None:
        """Move a failed event that waits for its retry to the table. It keeps its delay, or its place in the queue."""
        copy = item.resting_copy()
        item.due_ms = 0
        self.park(item, after_failures(item.counted_failures, item.reason), replaying=True)
        self.failed.rest(copy)

    def record(self, item: Item, failures: int, reason: str) -> None:
        """Queue the event's failure count for replication."""
        if item.replay:
            self._store(item, after_failures(failures - item.forgiven, reason), failures, replaying=True)
        else:
            self.changes.attempts[item.position] = failures

    def _store(self, item: Item, reason: str, attempts: int, *, replaying: bool) -> None:
        row = Parked(item.position, item.stream_id, reason[:REASON_CHARS], attempts, replaying)
        self.changes.park[item.position] = row

    def overtake_unsettled(self, through: int) -> None:
        """Let the checkpoint move past the unacknowledged events up to position `through`.

        This limits how many acks beyond the checkpoint must be tracked. The unacknowledged events are not lost: they
        are stored as replays. They keep their leases and retry delays.
        """
        leaving = self._leaving(through)
        for item in list(self.window.through(through)):
            if item.position in leaving:
                self.park(item, after_failures(item.counted_failures, item.reason), replaying=True)
            elif item.state != SETTLING:
                self.window.overtake(item)
                self.record(item, item.failures, item.reason)

    def _leaving(self, through: int) -> set[int]:
        """Return the positions of the overtaken events that leave the window, to be loaded again later.

        The other overtaken events become replays in place.
        """
        leaving: set[int] = set()
        staying_streams: set[str] = set()
        for item in reversed(list(self.window)):
            is_overtaken = item.position <= through and not item.replay
            # A ready event whose deliveries have all been counted as failures has no lease or delay to keep. One that
            # is `queued` but was never `taken`, as after it was passed over for a busy stream, keeps its place.
            is_idle = (
                item.state == READY and item.attempt == item.failures and (item.taken or not item.queued)
            )
            if is_overtaken and is_idle and item.stream_id not in staying_streams:
                leaving.add(item.position)
            elif self.options.ordered and item.state != SETTLING:
                # This event waits only for those in the window, so the earlier ones of its stream must stay too.
                staying_streams.add(item.stream_id)
        return leaving

    def remove_settled(self, settlement: Settlement) -> None:
        """Forget the events that `settlement` has durably settled."""
        for position, (state, _) in settlement.before.items():
            item = self.window.get(position)
            if item is not None:
                if state == LEASED:
                    self.ready_queues.free(item)
                self.ready_queues.remove(item)
                self.window.remove(item)

    def restore(self, item: Item, state: int, *, was_parked: bool, lease_valid: bool) -> None:
        """Undo the settling of an event that was in `state` before, because the change failed to replicate."""
        item.stored |= was_parked  # the failed command may still have stored the event as parked
        if state == LEASED and lease_valid and self.consumers.is_known(item.consumer):
            item.reached = True
            self.window.set_deadline(item, LEASED, item.due_ms)
            self.consumers.add_leases(item.consumer, (item.position,))
            self.in_flight += 1
            return
        self._begin_wait(item)
        if state == LEASED:
            self.ready_queues.free(item)
        if item.position in self.failed.resting:
            self.turns.discard(item.position)
            self.failed.add(item)
        self.make_due(item)
        self._release_later_events(item)
