"""Moves single events of a subscription between the states READY, LEASED, WAITING and SETTLING. Does no I/O.

An event's state is mirrored in the ready queues, its consumer's leases, the window's deadlines and the changes to
replicate. `Delivery` decides which transition happens, and each method here updates all of them.
"""

# These fields of an `Item` decide between transitions:
# - `failures` counts the failed deliveries. `attempt` is the number of the latest delivery, and is part of its lease.
# - `pending_failure` is the reason for a failure that counts only if the event is delivered again.
# - `replay` says that the event is stored as parked, and is being delivered again.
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
from typing import Final

from shoal.model.delivery.consumers import Consumers
from shoal.model.delivery.ready_queues import ReadyQueues
from shoal.model.delivery.settlement import OVERTAKEN, Settlement, UnreplicatedChanges, parked
from shoal.model.delivery.window import LEASED, NO_GRANT, READY, SETTLING, WAITING, Grant, Item, Window
from shoal.types import SubscriptionOptions

BEHIND_PARKED: Final = "behind an earlier parked event of the same stream"


class Transitions:
    """Changes the states of the events in `window`. Deadlines count from `now_ms`, which the caller sets."""

    def __init__(
        self, options: SubscriptionOptions, window: Window, changes: UnreplicatedChanges, consumers: Consumers
    ) -> None:
        self._options = options
        self._window = window
        self._changes = changes
        self._consumers = consumers
        self.ready_queues = ReadyQueues(options)
        self.unchecked: set[str] = set()
        """The streams that must go through `Delivery.hold_back` before the next lease."""
        self.now_ms = self.in_flight = 0

    def change(self, options: SubscriptionOptions) -> None:
        """Switch to new options, and rebuild the queues if the order or the strategy differs."""
        before, self._options = self._options, options
        if before.ordered != options.ordered:
            self.unchecked.update(item.stream_id for item in self._window)
            self._window.chain_all(chained=options.ordered)
        if (before.ordered, before.strategy) != (options.ordered, options.strategy):
            self.ready_queues = ReadyQueues.of(options, self._window, self._changes.held())

    def add(self, item: Item) -> None:
        """Add an event as ready."""
        self._window.add(item, chained=self._options.ordered)
        self.ready_queues.add(item)
        if item.replay:
            self.ready_queues.add_redelivery(item)
        else:
            self.ready_queues.add_new(item)

    def lease(self, item: Item, grant: Grant) -> None:
        """Lease a ready event to the consumer of `grant`, and append it to the events sent to that consumer."""
        item.grant = grant
        item.state = LEASED
        item.reached = item.nacked = item.held = False
        self.ready_queues.lease(item)
        self._consumers.add_leases(grant.consumer, (item.position,))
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
        self._window.set_deadline(item, LEASED, self.now_ms + self._options.ack_timeout_ms)

    def note_activity(self, item: Item) -> None:
        """Record that a consumer is working on `item`. Renew its expired leases on events that are still unassigned."""
        grant = item.grant
        if grant is NO_GRANT:
            return
        self._consumers.record_activity(grant, self.now_ms)
        # A grant is `late` after a timeout, and `lapsed` has the events whose leases that timeout ended.
        if grant.late and self._consumers.is_known(grant.consumer):
            for each in grant.lapsed:
                if each.state == READY and each.grant is grant and self.ready_queues.may_lease_again(each):
                    each.pending_failure = ""
                    self.lease(each, grant)
        grant.late = False
        grant.lapsed = []
        # The consumer may have skipped ahead in its batch, so start the timeouts of all events up to this one.
        while item.state == LEASED and not item.reached:
            self._start_next(grant)

    def _unlease(self, item: Item) -> None:
        """Remove the event from the leases of its consumer."""
        self._consumers.remove_leases(item.consumer, (item.position,))
        self.in_flight -= 1
        if item.grant.current is item:
            self._start_next(item.grant)

    def _withdraw(self, item: Item) -> None:
        """End the event's lease, or remove the event from the ready queues. The caller sets its next state."""
        state = item.state
        self._begin_wait(item)
        if state == LEASED:
            self._unlease(item)
            self.ready_queues.free(item)
        elif state == READY:
            self.ready_queues.drop(item, ready=True)

    def _begin_wait(self, item: Item) -> None:
        item.state = WAITING
        item.row = None
        item.given_back()
        self.unchecked.add(item.stream_id)

    def pause(self, item: Item, until_ms: int) -> None:
        """Do not deliver the event before `until_ms`."""
        self._withdraw(item)
        self._window.set_deadline(item, WAITING, until_ms)

    def release(self, items: Iterable[Item]) -> None:
        """Make leased events ready again without counting a failure, since the consumer may not have seen them."""
        for item in items:
            if item.state == LEASED:
                self._withdraw(item)
                self.ready_queues.add_redelivery(item)
                # A failure was recorded in advance, in case this event crashed the node. Take that back.
                if item.maybe_poison:
                    self.record(item, item.failures, "is delivered again", replaying=True)

    def expire_lease(self, item: Item) -> None:
        """Handle the end of an event's ack timeout. The events whose leases end become ready again.

        - If the consumer has already moved on to a later event, only this event's lease ends.
        - If the consumer was active within the last ack timeout, the event's timeout is extended, and no lease ends.
        - Otherwise this event's lease ends, and so do the leases of the events that were sent after it.
        - As an exception, an event on its last retry stays leased until its consumer leaves or starts a new request.
        """
        grant = item.grant
        ended = [item]
        timeout_ms = self._options.ack_timeout_ms
        if item is grant.current:
            extended_ms = self._consumers.last_seen_ms(grant) + timeout_ms
            if extended_ms > self.now_ms:
                self._window.set_deadline(item, LEASED, extended_ms)
                return
            # One more failure would park the event, although its consumer may only be slow and may yet acknowledge it.
            if item.counted_failures >= self._options.max_retries and self._consumers.is_latest_call(grant):
                self._window.set_deadline(item, LEASED, self.now_ms + timeout_ms)
                ended.clear()
            ended += [each for each in grant.ahead if each.state == LEASED and each.grant is grant]
            grant.ahead.clear()
            grant.lapsed += ended
            self._consumers.mark_late(grant, self.now_ms)
        if item in ended:
            item.pending_failure = f"not acked in {timeout_ms} ms"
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
        item.state = SETTLING
        item.row = None
        if state == LEASED:
            self._unlease(item)
            # The former state and deadline are kept for `restore`.
            self._changes.settle(item, LEASED, item.due_ms)
            self.ready_queues.unblock_next(item)
        else:
            self.ready_queues.drop(item, ready=state == READY)
            self._changes.settle(item, READY, 0)

    def discard(self, item: Item) -> None:
        """Settle an event without its consumer, which drops the stream's later events if it fails on this one."""
        self.settle(item)
        self._release_later_events(item)

    def count_failure(self, item: Item) -> bool:
        """Count the failure in `item.pending_failure`. If no retries are left, park the event and return True."""
        reason, item.pending_failure = item.pending_failure, ""
        item.failures += 1
        self._window.failed_ms.setdefault(item.position, self.now_ms)
        if item.counted_failures > self._options.max_retries:
            self.park_stream_from(item, reason)
            return True
        self.record(item, item.failures, reason, replaying=True)
        return False

    def fail(self, item: Item, reason: str, pause_ms: int | None) -> None:
        """Count a nack, and retry the event after `pause_ms`. If that is None or no retries are left, park it."""
        item.failures += 1
        self._window.failed_ms.setdefault(item.position, self.now_ms)
        item.pending_failure = ""
        item.taken = True  # mark it as delivered, in case a previous leader issued its lease
        # If the parking cannot be stored, the event stays, and an acknowledgement of a range must still leave it out.
        item.mark_nacked(reason)
        if pause_ms is None or item.counted_failures > self._options.max_retries:
            self.park_stream_from(item, reason)
            return
        self.record(item, item.failures, reason, replaying=True)
        if pause_ms:
            self.pause(item, self.now_ms + pause_ms)
        else:
            self._withdraw(item)
            self.ready_queues.add_redelivery(item)
        self._release_later_events(item)

    def park_stream_from(self, item: Item, reason: str) -> None:
        """Park the event. In an ordered subscription, also park its stream's later events that are already loaded."""
        self.park(item, reason)
        if (
            item.is_removed
        ):  # The table takes no removed event, so nothing would be left for the others to wait for.
            self._release_later_events(item)
            return
        for behind in item.later():
            if behind.state != SETTLING:
                self.park(behind, f"behind the parked event at position {item.position}")

    def park(self, item: Item, reason: str, *, joins: bool = False) -> None:
        """Park one event. With `joins`, the event also joins the ongoing replay of its stream's parked events."""
        self._withdraw(item)
        item.state = SETTLING
        self.ready_queues.drop(item, ready=False)
        self._changes.settle(item, READY, 0)
        # Save the event's highest attempt number. A replay counts on from it, so lease tokens, which depend on that
        # number, stay unique.
        attempts = max(item.failures, item.attempt)
        self._changes.park[item.position] = parked(item, reason, failures=attempts, replaying=joins)

    def record(self, item: Item, failures: int, reason: str, *, replaying: bool) -> None:
        """Queue the event's failure count for replication.

        If the event is being replayed, `replaying` says whether its replay should continue after a crash.
        """
        if item.replay:
            self._changes.park[item.position] = parked(item, reason, failures=failures, replaying=replaying)
        else:
            self._changes.attempts[item.position] = failures

    def overtake_unsettled(self, through: int) -> None:
        """Let the checkpoint move past the unacknowledged events up to position `through`.

        This limits how many acks beyond the checkpoint must be tracked. The unacknowledged events are not lost: they
        are stored as parked and marked for redelivery. They keep their leases and retry delays.
        """
        leaving = self._leaving(through)
        for item in list(self._window.through(through)):
            if item.position in leaving:
                self.park(item, OVERTAKEN, joins=True)
            elif item.state != SETTLING:
                self._window.overtake(item)
                self.record(item, item.failures, OVERTAKEN, replaying=True)

    def _leaving(self, through: int) -> set[int]:
        """Return the positions of the overtaken events that leave the window, to be loaded again later.

        The other overtaken events become replays in place.
        """
        leaving: set[int] = set()
        staying_streams: set[str] = set()
        for item in reversed(list(self._window)):
            is_overtaken = item.position <= through and not item.replay
            # A ready event whose deliveries have all been counted as failures has no lease or delay to keep. One that
            # is `queued` but was never `taken`, as after it was passed over for a busy stream, keeps its place.
            is_idle = (
                item.state == READY and item.attempt == item.failures and (item.taken or not item.queued)
            )
            if is_overtaken and is_idle and item.stream_id not in staying_streams:
                leaving.add(item.position)
            elif self._options.ordered and item.state != SETTLING:
                # This event waits only for those in the window, so the earlier ones of its stream must stay too.
                staying_streams.add(item.stream_id)
        return leaving

    def remove_settled(self, settlement: Settlement) -> None:
        """Forget the events that `settlement` has durably settled."""
        for position, (state, _) in settlement.before.items():
            item = self._window.get(position)
            if item is not None:
                if state == LEASED:
                    self.ready_queues.free(item)
                self.ready_queues.remove(item)
                self._window.remove(item)

    def restore(self, item: Item, state: int, *, was_parked: bool, lease_valid: bool) -> None:
        """Undo the settling of an event that was in `state` before, because the change failed to replicate."""
        item.stored |= was_parked  # the failed command may still have stored the event as parked
        if state == LEASED and lease_valid and self._consumers.is_known(item.consumer):
            item.reached = True
            self._window.set_deadline(item, LEASED, item.due_ms)
            self._consumers.add_leases(item.consumer, (item.position,))
            self.in_flight += 1
            return
        self._begin_wait(item)
        if state == LEASED:
            self.ready_queues.free(item)
        self.ready_queues.add_redelivery(item)
        self._release_later_events(item)
