"""The states of one subscription's events, the transitions between them, and their replication.

An event is ready, leased to a consumer, waiting for a retry, or settling. Each transition updates all that depends on
the state: the window, the queues of ready events, the leases of consumers, and the changes to be replicated. The rules
that decide which transition happens when are in shoal.model.delivery.delivery.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Final

from shoal.model.delivery.consumers import Consumers
from shoal.model.delivery.parked_streams import ParkedStreams
from shoal.model.delivery.ready_queues import ReadyQueues
from shoal.model.delivery.settlement import Settlement, UnreplicatedChanges, parked
from shoal.model.delivery.window import LEASED, READY, SETTLING, WAITING, Grant, Item, Window
from shoal.model.machine.commands import Parked
from shoal.model.machine.subscriptions import SubscriptionState
from shoal.types import SubscriptionOptions

AHEAD_ITEMS: Final = 8_192
"""How many events may be held beyond those in flight: settled beyond the checkpoint, or ready for other consumers."""

ENDED_THE_NODE: Final = "the node ended while it was being delivered"
PASSED: Final = "not settled yet, while much was that comes after it"


class EventStates:
    """The events of a subscription, since its creation or last reset, that were read and are not durably settled."""

    def __init__(
        self, state: SubscriptionState, blocked: Mapping[str, int] | None, consumers: Consumers | None
    ) -> None:
        self.options: SubscriptionOptions = state.options
        self.scanned = state.checkpoint
        """Every matching event up to this position is in the window, is settled, or was deleted."""
        self.consumers = consumers or Consumers()
        self.in_flight = 0
        self.replays_wanted = True
        """Whether there are parked events to deliver again that were not loaded yet."""
        self._missed_replays = False
        self._now_ms = 0
        self._passed: dict[int, Item] = {}
        self._window = Window()
        self._ready_queues = ReadyQueues(self.options)
        self._changes = UnreplicatedChanges(state.checkpoint, state.settled)
        self._parked = ParkedStreams(blocked or {})

    def change(self, options: SubscriptionOptions) -> None:
        """Use new options. Leases and retry pauses that exist keep their times.

        If `ordered` was switched on, events parked before do not block their streams until the node starts again.
        """
        before, self.options = self.options, options
        if before.ordered != options.ordered:
            self._parked = ParkedStreams({})
            self._window.chain_all(chained=options.ordered)
        if (before.ordered, before.strategy) != (options.ordered, options.strategy):
            self._ready_queues = ReadyQueues.of(options, self._window, self._changes.held())

    # -- the state as a whole --------------------------------------------------------------------

    def room(self) -> int:
        """How many more events can be added."""
        known = len(self._window) + len(self._changes.settled) + len(self._changes.early)
        return max(0, self.options.max_in_flight + AHEAD_ITEMS - known)

    def ready(self, consumer: str) -> int:
        """How many events this consumer could get.

        In an ordered stream, events behind one that waits for a retry count too.
        """
        return sum(self._ready_queues.ready(consumer))

    @property
    def waits_for_settlement(self) -> bool:
        """Whether consumers may have to wait until settled events are decided.

        That is so if the window is full, or if events of one stream go to one consumer at a time.
        """
        return not self.room() or (self._ready_queues.keeps_streams and self.waiting > 0)

    @property
    def is_full(self) -> bool:
        """Whether no event can be added unless the checkpoint moves past some that are not settled."""
        return not self.room() and self._window.first_unsettled() is not None

    @property
    def waiting(self) -> int:
        """How many events in the window are neither leased nor settled."""
        return len(self._window) - self.in_flight - self._changes.settling

    @property
    def checkpoint(self) -> int:
        """Every matching event up to this position is durably settled."""
        return self._changes.checkpoint

    @property
    def reached(self) -> int:
        """The position up to which every matching event is settled for good, as far as this node knows."""
        first = self._window.first()
        return max(self.checkpoint, self.scanned if first is None else first - 1)

    @property
    def unreplicated(self) -> int:
        """Changes that wait to be replicated."""
        return len(self._changes)

    def advance(self, head: int) -> None:
        """Note that no event up to `head` matches, except those that were offered."""
        self.scanned = max(self.scanned, head)

    def find(self, events: Collection[tuple[str, int]]) -> dict[tuple[str, int], Item]:
        """The items of those events, by stream and version, that are in the window."""
        return self._window.find(events)

    def positions(self) -> set[int]:
        """The positions of the events in the window."""
        return {item.position for item in self._window}

    def is_settled(self, position: int) -> bool:
        """Whether the event at a position is settled, or about to be."""
        item = self._window.get(position)
        return self._changes.is_settled(position) if item is None else item.state == SETTLING

    # -- transitions of one event ----------------------------------------------------------------

    def _add(self, item: Item) -> None:
        self._window.add(item, chained=self.options.ordered)
        self._ready_queues.add(item)
        if not item.replay:
            self._ready_queues.fresh(item)
            return
        self._ready_queues.again(item)
        if self.options.ordered:
            self._parked.replayed(item)
            if self._parked.stops(item.stream_id):
                self._park(item, "behind a parked event of its stream")

    def _lease(self, item: Item, grant: Grant) -> None:
        """Lease a ready event to the consumer of the grant, which processes it after those that it was sent before."""
        item.grant, item.state = grant, LEASED
        item.reached = item.answered = False
        self._ready_queues.lease(item)
        self.consumers.add_lease(grant.consumer, item.position)
        self.in_flight += 1
        grant.ahead.append(item)
        if grant.current is None:
            self._start_next(grant)

    def _start_next(self, grant: Grant) -> None:
        """Start the timeout of the grant's next event, because its consumer is done with the current one."""
        grant.current = None
        while grant.ahead and grant.current is None:
            item = grant.ahead.popleft()
            if item.state == LEASED and item.grant is grant and not item.reached:
                grant.current = item
                self._start_timeout(item)

    def _start_timeout(self, item: Item) -> None:
        """Start the timeout of an event that the consumer has reached, or restart it."""
        item.reached = True
        self._window.at(item, LEASED, self._now_ms + self.options.ack_timeout_ms)

    def _unlease(self, item: Item) -> None:
        """Remove the event from the leases of its consumer."""
        self.consumers.remove_lease(item.consumer, item.position)
        self.in_flight -= 1
        if item.grant.current is item:
            self._start_next(item.grant)

    def _withdraw(self, item: Item) -> None:
        """End the event's lease or take it from the ready events. The caller decides what happens to it next."""
        state, item.state, item.row = item.state, WAITING, None
        if state == LEASED:
            self._unlease(item)
            self._ready_queues.free(item)
        elif state == READY:
            self._ready_queues.drop(item, ready=True)

    def _pause(self, item: Item, until_ms: int) -> None:
        """Do not deliver the event before `until_ms`."""
        self._withdraw(item)
        self._window.at(item, WAITING, until_ms)

    def give_back(self, items: Iterable[Item]) -> None:
        """Make leased events ready again without counting a failure. They may not have reached their consumer."""
        for item in items:
            if item.state == LEASED:
                self._withdraw(item)
                self._ready_queues.again(item)
                if item.suspect:
                    self._record(item, item.failures, "is delivered again", replaying=True)

    def _take_back_behind(self, item: Item) -> None:
        """End the leases of later events in the same stream, so that they are delivered after this one."""
        behind = item.after  # None unless the subscription is ordered
        while behind is not None:
            self.give_back((behind,))
            behind = behind.after

    def _settle(self, item: Item) -> None:
        """Settle the event, whatever its state is. Its consumer keeps the stream until the settlement is decided."""
        state = item.state
        if state == SETTLING:
            return
        item.state, item.row = SETTLING, None
        if state == LEASED:
            self._unlease(item)
            self._changes.settle(item, LEASED, item.due_ms)
            self._ready_queues.let_pass(item)
        else:
            self._ready_queues.drop(item, ready=state == READY)
            self._changes.settle(item, READY, 0)
        if item.replay and self.options.ordered:
            self._parked.settled(item)

    def _park_stream_from(self, item: Item, reason: str) -> None:
        """Park the event, and in an ordered subscription the later events of its stream in the window."""
        self._park(item, reason)
        behind = item.after
        while behind is not None:
            if behind.state != SETTLING:
                self._park(behind, f"behind the parked event at position {item.position}")
            behind = behind.after

    def _park(self, item: Item, reason: str, *, joins: bool = False) -> None:
        """Park one event. With `joins`, it is delivered again together with the other parked events of its stream."""
        self._withdraw(item)
        item.state = SETTLING
        self._ready_queues.drop(item, ready=False)
        self._changes.settle(item, READY, 0)
        # The number of deliveries, if that is higher than that of failures: a later delivery must not repeat an old
        # lease.
        attempts = max(item.failures, item.attempt)
        self._changes.park[item.position] = parked(item, reason, failures=attempts, replaying=joins)
        if self.options.ordered:
            self._parked.parked(item, joins=joins)

    def _record(self, item: Item, failures: int, reason: str, *, replaying: bool) -> None:
        """Replicate the number of failures. A parked event with `replaying` false stays parked if the node ends."""
        if item.replay:
            self._changes.park[item.position] = parked(item, reason, failures=failures, replaying=replaying)
        else:
            self._changes.attempts[item.position] = failures

    def _pass_unsettled(self, through: int) -> None:
        """Let the checkpoint move past the unsettled events up to a position.

        The first unsettled event holds the checkpoint back, and every settled event after it has to be remembered. So
        the unsettled events are recorded as parked ones that are being delivered again. They keep their leases and
        retry pauses. Those that were never delivered are removed from the window, and read again when there is room.
        """
        for item in list(self._window.through(through)):
            if item.state == READY and item.attempt == item.failures:
                self._park(item, PASSED, joins=True)
            elif item.state != SETTLING:
                if self.options.ordered:
                    self._parked.parked(item, joins=True)
                    self._parked.replayed(item)
                item.replay = True
                self._passed[item.position] = item
                self._record(item, item.failures, PASSED, replaying=True)

    def expect_skipped(self, streams: Mapping[int, str]) -> None:
        """Note the streams, by position, of parked events that a command is about to remove.

        They block their streams until `unparked`, because the command may fail, or be decided after its caller gave up.
        """
        if self.options.ordered:
            self._parked.skipping.update(streams)

    def unparked(self, positions: Iterable[int]) -> None:
        """Note that a command has removed parked events. Those in the window are counted when they are settled."""
        for position in positions:
            stream_id = self._parked.skipping.pop(position, None)
            if stream_id is not None and self._window.get(position) is None:
                self._parked.skipped(stream_id)

    def unblock(self, stream_id: str) -> None:
        """Forget the parked events of a stream, because the stream was deleted."""
        if self._parked.blocks(stream_id):
            for item in self._window:
                if item.replay and item.stream_id == stream_id:
                    self._settle(item)
            self._parked.forget(stream_id)

    # -- replication -----------------------------------------------------------------------------

    def take_settlement(self) -> Settlement:
        """All changes since the last settlement, to be proposed as one command. The last one must have ended."""
        through = self.scanned if self.is_full else self._changes.overflow_position()
        if through is not None:
            self._pass_unsettled(through)
        first = self._window.first_unsettled()
        return self._changes.begin(max(self.checkpoint, self.scanned if first is None else first - 1))

    def confirm(self) -> None:
        """Note that the current settlement was decided."""
        settlement = self._changes.end(decided=True)
        for position, (state, _) in settlement.before.items():
            item = self._window.get(position)
            if item is not None:
                if state == LEASED:
                    self._ready_queues.free(item)
                self._ready_queues.remove(item)
                self._window.remove(item)
                self._passed.pop(position, None)
        if any(each.replaying and each.position in settlement.before for each in settlement.park):
            self.replays_wanted = True
        self._want_missed_replays()

    def revert(self, now_ms: int) -> None:
        """Note that the current settlement was not decided, or that its outcome is unknown.

        Leases continue, and all other events become ready again. For a while, more than `max_in_flight` events may be
        leased.
        """
        settlement = self._changes.end(decided=False)
        park = {each.position: each for each in settlement.park}
        for position, (state, due_ms) in sorted(settlement.before.items()):
            item = self._window.get(position)
            if item is not None:
                self._undo_parked_count(item, was_parked=park.pop(position, None) is not None)
                self._restore(item, was_leased=state == LEASED, goes_on=due_ms > now_ms)
        self._requeue_changes(settlement.attempts, park.values())
        self._want_missed_replays()

    def _undo_parked_count(self, item: Item, *, was_parked: bool) -> None:
        """Undo the counting of a parked or replayed event.

        It may be stored as parked, so settling it also unparks it.
        """
        if self.options.ordered and was_parked:
            self._parked.not_parked(item)
        elif self.options.ordered and item.replay:
            self._parked.not_settled(item)
        item.stored = item.stored or was_parked

    def _restore(self, item: Item, *, was_leased: bool, goes_on: bool) -> None:
        if was_leased and goes_on and self.consumers.is_known(item.consumer):
            item.reached = True
            self._window.at(item, LEASED, item.due_ms)
            self.consumers.add_lease(item.consumer, item.position)
            self.in_flight += 1
            return
        item.state = WAITING
        if was_leased:
            self._ready_queues.free(item)
        self._ready_queues.again(item)
        self._take_back_behind(item)

    def _requeue_changes(self, attempts: Iterable[tuple[int, int]], park: Iterable[Parked]) -> None:
        """Replicate these changes with the next settlement, unless their events were settled or changed meanwhile."""
        for position, failures in attempts:
            if not self.is_settled(position):
                self._changes.attempts.setdefault(position, failures)
        for each in park:
            if not self.is_settled(each.position):
                self._changes.park.setdefault(each.position, each)

    def _want_missed_replays(self) -> None:
        if self._missed_replays:
            self._missed_replays = False
            self.replays_wanted = True
