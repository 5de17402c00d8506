"""The window of a subscription: the events that were read but are not yet durably acknowledged, skipped or parked."""

from __future__ import annotations

from bisect import insort
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from heapq import heapify, heappop, heappush
from typing import Final

from shoal.model.rows import Row

READY: Final = 0
"""The event can be delivered now."""
WAITING: Final = 1
"""The event can be delivered again at `due_ms`."""
LEASED: Final = 2
"""The event is leased. Its ack timeout starts when it is next in line at the consumer, and ends at `due_ms`."""
SETTLING: Final = 3
"""The event was acknowledged, skipped or parked on this node, but that change is not replicated yet."""

PASSED_OVER_MS: Final = 2**53
"""The deadline of an event that waits until a consumer is free for its stream, and not for a time."""

SPARE_DEADLINES: Final = 256
"""The deadline heap is rebuilt when it has more than `2 * len(items) + SPARE_DEADLINES` entries."""
NACK_REASON_CHARS: Final = 300
HOLDING_FAILURES: Final = 2
"""After this many failures, an event counts as one that holds up its stream."""


class Grant:
    """The events sent to a consumer in one pull request, or on one push connection if `pushed` is true.

    - `number` increases with each new grant.
    - `key` is the same for a pull request and its repeats, or empty.
    - `series` is the same for the grants that have reached one consumer without a gap: it has received each of them.
    - `current` is the event that the consumer is presumably working on. `ahead` lists the events sent after it.
    - `late` is true if the lease of `current` has expired and the consumer has not responded since.
    - `lapsed` lists the events that the consumer lost when that lease expired. Other consumers may take them.
    """

    __slots__ = (
        "ahead",
        "consumer",
        "current",
        "key",
        "lapsed",
        "last_seen_ms",
        "late",
        "number",
        "pushed",
        "series",
    )

    def __init__(self, consumer: str, number: int = 0, *, pushed: bool = False) -> None:
        self.consumer = consumer
        self.number = number
        self.pushed = pushed
        self.series = object()
        self.key = ""
        self.current: Item | None = None
        self.ahead: deque[Item] = deque()
        self.last_seen_ms = 0
        self.late = False
        self.lapsed: list[Item] = []

    def advance(self) -> Item | None:
        """Set `current` to the next event that is still leased, and return that event."""
        self.current = None
        while self.ahead and self.current is None:
            item = self.ahead.popleft()
            if item.state == LEASED and item.grant is self and not item.reached:
                self.current = item
        return self.current


NO_GRANT: Final = Grant("")
"""The placeholder in `Item.grant` for an event that this node has never leased."""


class Item:
    """One event in the window: its position, its state, and its row until it is delivered.

    - `failures` counts the failed deliveries, and `reason` is that of the last nack. `forgiven` of them came before a
      requested replay.
    - `pending_failure` is the reason for a failure that will be counted only if the event is redelivered.
    - `attempt` is the number of the latest delivery. All attempts from number `since` on went to the same consumer.
    - `grant` identifies the consumer's request for which the event was last leased.
    - `before` and `after` are the event's neighbours in its stream, in an ordered subscription.
    - `reached`: the consumer has worked its way up to this event. `nacked`: the consumer has nacked it.
    - `held`: it waits behind a nacked event of its stream.
    - `former` is the consumer that had the event before the last one, unless it was nacked or held there.
    - `taken`: the event was leased from this window. `sent`: it was sent at least once.
    - `queued`: the event is in the redelivery queue.
    - `replay`: the event is parked and is being redelivered. It does not hold back the checkpoint.
    - `stored`: the event is not a replay, but may be stored as parked.
    - `maybe_poison`: the event may have been in flight when a node crashed, and so may be a poison event.
    - `is_removed`: the event is being removed from the store, or is gone.
    - `report_loss` is set if a consumer had the event at its removal, so that it has not counted as lost yet.
    """

    __slots__ = (
        "after",
        "attempt",
        "before",
        "due_ms",
        "failures",
        "forgiven",
        "former",
        "grant",
        "held",
        "is_removed",
        "maybe_poison",
        "nacked",
        "pending_failure",
        "position",
        "queued",
        "reached",
        "reason",
        "replay",
        "report_loss",
        "row",
        "sent",
        "since",
        "state",
        "stored",
        "stream_id",
        "taken",
        "version",
    )

    def __init__(self, position: int, stream_id: str, version: int, failures: int = 0) -> None:
        self.position = position
        self.stream_id = stream_id
        self.version = version
        self.failures = failures
        self.forgiven = 0
        self.attempt = failures
        self.row: Row | None = None
        self.state = READY
        self.grant = NO_GRANT
        self.since = failures + 1
        self.due_ms = 0
        self.reached = False
        self.nacked = self.held = False
        self.former = self.reason = ""
        self.pending_failure = ""
        self.taken = False
        self.sent = False
        self.replay = False
        self.stored = False
        self.maybe_poison = self.is_removed = False
        self.report_loss: Callable[[], None] | None = None
        self.queued = False
        self.before: Item | None = None
        self.after: Item | None = None

    @property
    def is_passed_over(self) -> bool:
        """Whether the event was ready, but a consumer was busy with its stream."""
        return self.state == WAITING and self.due_ms == PASSED_OVER_MS

    def __lt__(self, other: Item) -> bool:
        return self.position < other.position

    @property
    def consumer(self) -> str:
        """The consumer that has leased the event, or was the last to lease it."""
        return self.grant.consumer

    @property
    def counted_failures(self) -> int:
        """The failures that count against `max_retries`."""
        return self.failures - self.forgiven

    def given_back(self) -> None:
        """Note that no consumer has the event any longer, although it is unprocessed. A removed event is now lost."""
        if self.report_loss is not None:
            report, self.report_loss = self.report_loss, None
            report()

    def count_attempt(self, consumer: str) -> None:
        """Note that the event is about to be leased to `consumer`."""
        self.taken = True
        self.attempt += 1
        if self.consumer != consumer:
            self.since = self.attempt
            self.former = "" if self.nacked or self.held else self.consumer

    def needs_isolation(self, max_retries: int) -> bool:
        """Whether the event must be delivered alone, so that a crash of the node counts against no other event."""
        # A *poison event* crashes the node whenever it is delivered. Delivering alone is slow, so a suspect may share
        # its first attempt with others, unless there are no retries and one failure would already park them all.
        # One with a `reason` has reached a consumer from this node. Its retries must not keep stopping other streams.
        has_failed = self.failures > 0 or bool(self.pending_failure)
        return self.maybe_poison and not self.reason and (has_failed or not max_retries)

    def mark_nacked(self, reason: str) -> None:
        """Note that a consumer has rejected the event."""
        self.nacked = True
        self.reason = reason[:NACK_REASON_CHARS]
        for behind in self.later():
            behind.held = True

    def unsettled_before(self) -> Item | None:
        """Return the nearest earlier item of the same stream that still needs an ack.

        Returns None if there is no such item, or if the subscription is not ordered.
        """
        item = self.before
        while item is not None and item.state == SETTLING:
            item = item.before
        return item

    def later(self) -> Iterator[Item]:
        """Yield the later items of the same stream. Yields nothing if the subscription is not ordered."""
        item = self.after
        while item is not None:
            yield item
            item = item.after


class Window:
    """The events that a subscription is currently delivering, keyed by position.

    The window also tracks when their leases and retry delays end.
    """

    def __init__(self) -> None:
        self._items: dict[int, Item] = {}
        self._order: deque[int] = deque()
        """The sorted positions of the items that were not added as replays. Those of removed items may linger."""
        self._due: list[tuple[int, int]] = []
        """A heap of (`due_ms`, position). A deadline that no longer applies stays, and `_due_item` skips it."""
        self._last: dict[str, Item] = {}
        """The end of each stream's linked list of items, in an ordered subscription."""
        self.failed_ms: dict[int, int] = {}
        """When each item that has failed in this window did so first, by position."""
        # A slow event would hold the checkpoint back, so it is eventually recorded as a parked event that is being
        # replayed. The checkpoint can then pass it, although its consumer may still be working on it.
        self.overtaken: dict[int, Item] = {}
        """The unsettled items that the checkpoint has passed."""
        self.replays: dict[int, Item] = {}
        """The items that are replays, which include the overtaken ones."""

    def __len__(self) -> int:
        return len(self._items)

    def __iter__(self) -> Iterator[Item]:
        """All items, by position."""
        return iter(sorted(self._items.values()))

    def __contains__(self, position: int) -> bool:
        return position in self._items

    def __getitem__(self, position: int) -> Item:
        return self._items[position]

    def positions(self) -> set[int]:
        """The positions of all items."""
        return set(self._items)

    def of_stream(self, stream_id: str) -> Iterator[Item]:
        """Yield a stream's items, beginning with the last. Yields nothing if the subscription is not ordered."""
        item = self._last.get(stream_id)
        while item is not None:
            yield item
            item = item.before

    def due(self) -> Iterator[Item]:
        """Yield the items that are in flight, or wait neither for a retry delay nor for an earlier event."""
        for item in self._items.values():
            is_ready = item.state == READY or item.is_passed_over
            if item.state == LEASED or (is_ready and item.unsettled_before() is None):
                yield item

    def last_failure(self, position: int, stream_id: str | None) -> str | None:
        """Say why the first unsettled event up to `position` that was nacked has last failed."""
        for item in self:
            if item.reason and item.position <= position and stream_id in (None, item.stream_id):
                return f"The event at position {item.position} last failed with: {item.reason}"
        return None

    def get(self, position: int) -> Item | None:
        """The item at a position."""
        return self._items.get(position)

    def at(self, positions: Iterable[int]) -> list[Item]:
        """The items at these positions. Positions outside the window are omitted."""
        return [self._items[position] for position in positions if position in self._items]

    def find(self, events: Collection[tuple[str, int]]) -> dict[tuple[str, int], Item]:
        """Map each (stream id, version) in `events` to its item. Events outside the window are omitted."""
        wanted = set(events)
        keyed = (((item.stream_id, item.version), item) for item in self._items.values())
        return {key: item for key, item in keyed if key in wanted}

    def through(self, position: int) -> Iterator[Item]:
        """Yield the items at or before `position`, except for parked events that are being replayed."""
        for each in self._order:
            if each > position:
                return
            if not self._missing(each):
                yield self._items[each]

    def in_acked_range(self, position: int) -> list[Item]:
        """Return the delivered items up to `position` that wait neither for a requested retry nor behind one."""
        items = [each for each in self.overtaken.values() if each.position <= position]
        items += self.through(position)
        return [
            each for each in items if each.taken and not (each.state == SETTLING or each.nacked or each.held)
        ]

    def failing(self) -> list[Item]:
        """Return the unsettled items that have failed in this window, and `HOLDING_FAILURES` times in all."""
        items = (self._items[position] for position in self.failed_ms)
        return [
            each for each in items if each.state != SETTLING and each.counted_failures >= HOLDING_FAILURES
        ]

    # -- adding and removing ---------------------------------------------------------------------

    def add(self, item: Item, *, chained: bool) -> None:
        """Add an item. That is fastest in ascending order of position."""
        self._items[item.position] = item
        if item.replay:
            self.replays[item.position] = item
        elif self._order and item.position < self._order[-1]:
            insort(self._order, item.position)
        else:
            self._order.append(item.position)
        if chained:
            self._chain(item)

    def overtake(self, item: Item) -> None:
        """Turn an item into a replay, so that the checkpoint can pass it."""
        item.replay = True
        self.replays[item.position] = self.overtaken[item.position] = item

    def chain_all(self, *, chained: bool) -> None:
        """If `chained`, link the items of each stream in order. Otherwise remove those links."""
        self._last.clear()
        for item in self:
            item.before = item.after = None
            if chained:
                self._chain(item)

    def _chain(self, item: Item) -> None:
        """Insert the item into its stream's linked list, in order of position.

        The item is not always the last, because a replayed event can be older than the items in the list.
        """
        after: Item | None = None
        before = self._last.get(item.stream_id)
        while before is not None and before.position > item.position:
            before, after = before.before, before
        item.before = before
        item.after = after
        if before is not None:
            before.after = item
        if after is not None:
            after.before = item
        else:
            self._last[item.stream_id] = item

    def remove(self, item: Item) -> None:
        """Remove an item that is durably acknowledged, skipped or parked."""
        del self._items[item.position]
        if item.replay:
            del self.replays[item.position]
            self.overtaken.pop(item.position, None)
        self.failed_ms.pop(item.position, None)
        before, after = item.before, item.after
        if before is not None:
            before.after = after
        if after is not None:
            after.before = before
        elif before is not None:
            self._last[item.stream_id] = before
        elif self._last.get(item.stream_id) is item:
            del self._last[item.stream_id]
        item.before = item.after = None

    def first_unsettled(self) -> int | None:
        """The position of the first item that still needs an ack, ignoring parked events that are being replayed."""
        return next((item.position for item in self._all_but_replays() if item.state != SETTLING), None)

    def first(self) -> int | None:
        """The position of the oldest event in the window, ignoring parked events that are being replayed."""
        return next((item.position for item in self._all_but_replays()), None)

    def _all_but_replays(self) -> Iterator[Item]:
        while self._order and self._missing(self._order[0]):
            self._order.popleft()
        return (self._items[position] for position in self._order if not self._missing(position))

    def _missing(self, position: int) -> bool:
        """Return whether the window lacks a regular item at `position`. A replayed parked event does not count."""
        item = self._items.get(position)
        return item is None or item.replay

    # -- due times -------------------------------------------------------------------------------

    def set_deadline(self, item: Item, state: int, due_ms: int) -> None:
        """Put the item into `state` until `due_ms`."""
        item.state = state
        item.due_ms = due_ms
        heappush(self._due, (due_ms, item.position))
        if len(self._due) > 2 * len(self._items) + SPARE_DEADLINES:
            self._due = [(each.due_ms, each.position) for each in self._items.values() if _is_timed(each)]
            heapify(self._due)

    def overdue(self, now_ms: int) -> list[Item]:
        """Return the items whose lease or retry delay has ended, sorted by position."""
        found: dict[int, Item] = {}
        while self._due and self._due[0][0] <= now_ms:
            item = self._due_item(*heappop(self._due))
            if item is not None:
                found[item.position] = item
        return sorted(found.values())

    def next_due_ms(self) -> int | None:
        """The time at which the next lease or retry delay ends."""
        while self._due:
            if self._due_item(*self._due[0]) is not None:
                return self._due[0][0]
            heappop(self._due)
        return None

    def _due_item(self, due_ms: int, position: int) -> Item | None:
        """Return the item for an entry of the deadline heap, or None if that deadline no longer applies."""
        item = self._items.get(position)
        return item if item is not None and item.due_ms == due_ms and _is_timed(item) else None


def _is_timed(item: Item) -> bool:
    return item.state == WAITING or (item.state == LEASED and item.reached)
