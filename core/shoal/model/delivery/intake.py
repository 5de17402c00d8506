"""Takes a subscription's events into the window, together with what a former leader has left of their deliveries.

- An *early* ack is for a former leader's lease on an event that is not read yet. `offer` settles that event at once.
- A possible *poison* event may have crashed the former leader. Its failure is recorded before it is sent.
- A *rescan* reads the events after the checkpoint again, as for a new selector.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from shoal.model.delivery.item import LEASED, SETTLING, TURN_MS, WAITING, Item
from shoal.model.delivery.reasons import NODE_STOPPED, failures_of
from shoal.model.delivery.transitions import Transitions
from shoal.model.machine.commands import Parked
from shoal.model.machine.subscription_options import backoff_ms, retries_without_end
from shoal.model.machine.subscriptions import SubscriptionState
from shoal.model.rows import POSITION, STREAM_ID, VERSION, Row


class Inheritance(NamedTuple):
    """What a leader knows of the time before it began, besides the replicated state.

    - Any event up to the position `maybe_poison_through` may have been in flight.
    - `extended` has the deadlines of the leases that were extended, by position.
    - `restarted_ms` is when this leader began, unless the former one is known to have stopped in order.
    """

    maybe_poison_through: int = 0
    extended: Mapping[int, int] = {}
    restarted_ms: int | None = None


class Intake:
    """Adds events to the window, which has room for `ahead` more than `max_in_flight`."""

    def __init__(
        self, events: Transitions, state: SubscriptionState, inheritance: Inheritance, ahead: int
    ) -> None:
        self._events = events
        self._inheritance = inheritance
        self._ahead = ahead
        self.scanned = state.checkpoint
        """The position up to which matching events have been read from the store."""
        self.rescan_through = 0
        """How far a former selector or leader is known to have scanned. A rescan lasts while `scanned` is below it."""
        self.unread_failures = dict(state.attempts)
        """The replicated number of failures by position, for the events that are not in the window yet."""
        self.extended = dict(inheritance.extended)
        """The deadline of each extended lease of a former leader, by position."""
        self.maybe_poison_replays_through = inheritance.maybe_poison_through
        self._maybe_poison_left = max(0, events.options.max_in_flight + ahead - len(state.settled))
        """How many more events may be suspected. The previous leader cannot have held more than its capacity."""
        self._with_rows: list[Item] = []
        """The items that have cached their rows since the last `free_rows`."""

    def capacity(self) -> int:
        """Return how many more events the window can take."""
        events = self._events
        changes = events.changes
        tracked = len(events.window) + events.ranges.size + len(changes.settled) + len(changes.early)
        # During a rescan, the window may be full of events beyond `scanned`, which must wait until the scan reaches
        # them. The scan in turn waits for room. To break that deadlock, there is then always room for one event.
        is_stuck = self.scanned < self.rescan_through and not any(events.window.through(self.scanned))
        return max(int(is_stuck), events.options.max_in_flight + self._ahead - tracked)

    def rescan(self) -> None:
        """Expect the rows after the checkpoint to be offered again, for another selector. Leases and acks stay."""
        self.rescan_through = max(self.rescan_through, self.scanned)
        self.scanned = self._events.changes.checkpoint

    def is_unread(self, position: int) -> bool:
        """Return whether the event at `position` is unsettled, and has yet to be offered."""
        return position > self.scanned and not self._events.changes.is_settled(position)

    def may_be_poison(self, position: int) -> bool:
        """Return whether an unread event at `position` may have crashed the former leader."""
        return self._maybe_poison_left > 0 and position <= self._inheritance.maybe_poison_through

    def is_plain_from(self, position: int) -> bool:
        """Return whether no unread event from `position` on can need any of the special cases of `offer`."""
        changes = self._events.changes
        is_special = changes.early or changes.settled or self.unread_failures or self.extended
        return not (is_special or position <= self.rescan_through or self.may_be_poison(position))

    def offer(self, rows: Iterable[Row], scanned: int) -> None:
        """Add matching rows, given in ascending order. The caller has now offered all matches up to `scanned`.

        In an ordered subscription, `StoredEvents.hold_back` must follow before the next lease.
        """
        events = self._events
        changes = events.changes
        added: list[Item] = []
        for row in rows:
            position = row[POSITION]
            if position in changes.early:
                changes.early.discard(position)
                events.settle(self._admit(row))
            elif not (changes.is_settled(position) or position in events.window):
                added.append(item := self._admit(row))
                item.row = row
        self._with_rows += added
        self.park_poison(added)
        self.scanned = max(self.scanned, scanned)
        if self.extended:
            self.extended = {at: ms for at, ms in self.extended.items() if ms > events.now_ms}

    def _admit(self, row: Row) -> Item:
        position = row[POSITION]
        failures = self.unread_failures.pop(position, 0) if self.unread_failures else 0
        item = Item(position, row[STREAM_ID], row[VERSION], failures)
        if self.may_be_poison(position):
            self._maybe_poison_left -= 1
            item.maybe_poison = True
        if failures or self.extended:
            self._resume(item)
        self._events.add(item)
        return item

    def replay_of(self, row: Parked) -> Item:
        """Return an item for a stored event that is to be delivered."""
        # The event's version is not known here, for which -1 stands.
        item = Item(row.position, row.stream_id, -1, row.attempts)
        item.replay = True
        failures, item.reason = failures_of(row)
        item.forgiven = row.attempts - failures
        item.maybe_poison = row.position <= self.maybe_poison_replays_through
        self._resume(item)
        return item

    def add_replay(self, item: Item) -> None:
        """Add a stored event to the window."""
        if self._events.options.ordered:
            self._events.unchecked.add(item.stream_id)
            # Earlier events of the stream may be unsettled, and a new leader may not have read them yet.
            self.rescan_through = max(self.rescan_through, item.position)
        self._events.add(item)

    def _resume(self, item: Item) -> None:
        """Let a new item wait for an extended lease, for its backoff, or for its turn."""
        events = self._events
        due_ms = self.extended.get(item.position, 0)
        if failures := item.counted_failures:
            item.failed_ms = events.now_ms
            events.turns.inherit(item)
            # The event may have crashed the node, and nothing would ever park it. The pause lets the owner skip it.
            restarted_ms = self._inheritance.restarted_ms
            if item.maybe_poison and restarted_ms is not None and retries_without_end(events.options):
                due_ms = max(due_ms, restarted_ms + backoff_ms(events.options, failures))
        if due_ms > events.now_ms or item.keeps_failing:
            item.state = WAITING
            item.due_ms = due_ms if due_ms > events.now_ms else TURN_MS

    def is_poison(self, item: Item) -> bool:
        """Return whether the event has used up its retries by being in flight whenever the node stopped."""
        return item.maybe_poison and item.counted_failures > self._events.options.max_retries

    def park_poison(self, added: Iterable[Item]) -> None:
        """Park the poison events among items that were just added."""
        for item in added:
            if item.maybe_poison and item.state != SETTLING and self.is_poison(item):
                self._events.park_stream_from(item, NODE_STOPPED)

    def free_rows(self) -> None:
        """Drop the cached rows of events that are not leased. A row is read again when its event is delivered."""
        for item in self._with_rows:
            if item.state != LEASED:
                item.row = None
        self._with_rows.clear()
