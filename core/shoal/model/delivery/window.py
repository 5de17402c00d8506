"""The window of a subscription: its events that were read and are not durably settled, by position.

The window knows nothing about consumers or commands. The order of delivery is in shoal.model.delivery.ready_queues, and
the rules are in shoal.model.delivery.delivery.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterator
from heapq import heapify, heappop, heappush
from typing import Final

from shoal.model.rows import Row

READY: Final = 0
"""Can be delivered now."""
WAITING: Final = 1
"""Can be delivered again at `due_ms`."""
LEASED: Final = 2
"""Leased to a consumer. If the consumer has `reached` it, the lease ends at `due_ms`."""
SETTLING: Final = 3
"""Settled or parked on this node, by a command that is not decided yet."""

SPARE_DUES: Final = 256
"""How many outdated entries the heap of due times may have, beyond one for each item, before it is rebuilt."""


class Grant:
    """The events that one call of a consumer has received: a pull, or a push connection (`pushed`) while it is open.

    Later calls have higher numbers. The consumer processes its events in the order in which they were sent. `current`
    is the event that it is working on, as far as is known; `ahead` are those sent after it, some of which may no longer
    be leased. The grant is `late` when the lease of `current` has expired and the consumer has settled nothing since.
    Other consumers may then take the events in `lapsed`; the events that they have not taken are leased to this
    consumer again when it becomes active.
    """

    __slots__ = ("ahead", "consumer", "current", "lapsed", "last_seen_ms", "late", "number", "pushed")

    def __init__(self, consumer: str, number: int = 0, *, pushed: bool = False) -> None:
        self.consumer = consumer
        self.number = number
        self.pushed = pushed
        self.current: Item | None = None
        self.ahead: deque[Item] = deque()
        self.last_seen_ms = 0
        self.late = False
        self.lapsed: list[Item] = []

    def advance(self) -> Item | None:
        """Make the next event that is still leased the current one, and return it."""
        self.current = None
        while self.ahead and self.current is None:
            item = self.ahead.popleft()
            if item.state == LEASED and item.grant is self and not item.reached:
                self.current = item
        return self.current


NOBODY: Final = Grant("")
"""The grant of an event that this node has never leased."""


class Item:
    """One event in the window: its position, its state, and its row until it is delivered.

    `failures` count towards parking. `pending_failure` is the reason for one more failure, which counts when the event
    is delivered again and not if its consumer settles it first. `attempt` is the number of the last delivery, and
    `grant` is the call that received it. `since` is the first of the consecutive attempts that went to that consumer.

    `reached`: the consumer has come as far as this event. `nacked`: the consumer has nacked the event. `taken`: the
    event was leased from this window. `sent`: it was sent to a consumer at least once. `replay`: it is a parked event
    that is delivered again, and does not hold back the checkpoint. `stored`: it may be stored as parked although it is
    not a replay. `suspect`: it may have been in flight when a node crashed, and may be a poison event. `queued`: it is
    in the queue of events to be delivered again. `call`: the number of the `lease` call that took it last. `before` and
    `after` are its neighbours in the stream if the subscription is ordered.
    """

    __slots__ = (
        "after",
        "attempt",
        "before",
        "call",
        "due_ms",
        "failures",
        "grant",
        "nacked",
        "pending_failure",
        "position",
        "queued",
        "reached",
        "replay",
        "row",
        "sent",
        "since",
        "state",
        "stored",
        "stream_id",
        "suspect",
        "taken",
        "version",
    )

    def __init__(self, position: int, stream_id: str, version: int, failures: int = 0) -> None:
        self.position = position
        self.stream_id = stream_id
        self.version = version
        self.failures = failures
        self.attempt = failures
        self.row: Row | None = None
        self.state = READY
        self.grant = NOBODY
        self.since = failures + 1
        self.due_ms = 0
        self.reached = False
        self.nacked = False
        self.pending_failure = ""
        self.taken = False
        self.sent = False
        self.replay = False
        self.stored = False
        self.suspect = False
        self.queued = False
        self.call = 0
        self.before: Item | None = None
        self.after: Item | None = None

    def __lt__(self, other: Item) -> bool:
        return self.position < other.position

    @property
    def consumer(self) -> str:
        """The consumer that has leased the event, or was the last to lease it."""
        return self.grant.consumer

    def later(self) -> Iterator[Item]:
        """The items after this one in its stream, if the subscription is ordered."""
        item = self.after
        while item is not None:
            yield item
            item = item.after


class Window:
    """Items by position, and the times at which their leases and retry delays end."""

    def __init__(self) -> None:
        self._items: dict[int, Item] = {}
        self._order: deque[int] = deque()
        self._due: list[tuple[int, int]] = []
        self._last: dict[str, Item] = {}

    def __len__(self) -> int:
        return len(self._items)

    def __iter__(self) -> Iterator[Item]:
        """All items, by position."""
        return iter(sorted(self._items.values()))

    def get(self, position: int) -> Item | None:
        """The item at a position."""
        return self._items.get(position)

    def find(self, events: Collection[tuple[str, int]]) -> dict[tuple[str, int], Item]:
        """The items of those events, by stream and version, that are in the window."""
        wanted = set(events)
        keyed = (((item.stream_id, item.version), item) for item in self._items.values())
        return {key: item for key, item in keyed if key in wanted}

    def through(self, position: int) -> Iterator[Item]:
        """The items up to a position, without replays."""
        for each in self._order:
            if each > position:
                return
            item = self._items.get(each)
            if item is not None:
                yield item

    # -- adding and removing ---------------------------------------------------------------------

    def add(self, item: Item, *, chained: bool) -> None:
        """Add an item. Items that are not replays must be added in ascending order."""
        self._items[item.position] = item
        if not item.replay:
            self._order.append(item.position)
        if chained:
            self._chain(item)

    def chain_all(self, *, chained: bool) -> None:
        """Link the items of each stream in order, or remove these links."""
        self._last.clear()
        for item in self:
            item.before = item.after = None
            if chained:
                self._chain(item)

    def _chain(self, item: Item) -> None:
        """Link the item into its stream's list, by position. A replay may belong before existing items."""
        after: Item | None = None
        before = self._last.get(item.stream_id)
        while before is not None and before.position > item.position:
            before, after = before.before, before
        item.before, item.after = before, after
        if before is not None:
            before.after = item
        if after is not None:
            after.before = item
        else:
            self._last[item.stream_id] = item

    def remove(self, item: Item) -> None:
        """Remove an item that is durably settled."""
        del self._items[item.position]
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
        """The position of the first item that is neither a replay nor settling."""
        return next((item.position for item in self._all_but_replays() if item.state != SETTLING), None)

    def first(self) -> int | None:
        """The position of the first item that is not a replay."""
        return next((item.position for item in self._all_but_replays()), None)

    def _all_but_replays(self) -> Iterator[Item]:
        while self._order and self._missing(self._order[0]):
            self._order.popleft()
        return (self._items[position] for position in self._order if not self._missing(position))

    def _missing(self, position: int) -> bool:
        """Whether the item that was added at a position was removed; a replay may have taken its place."""
        item = self._items.get(position)
        return item is None or item.replay

    # -- due times -------------------------------------------------------------------------------

    def at(self, item: Item, state: int, due_ms: int) -> None:
        """Set the item's state, which lasts until `due_ms`."""
        item.state = state
        item.due_ms = due_ms
        heappush(self._due, (due_ms, item.position))
        if len(self._due) > 2 * len(self._items) + SPARE_DUES:
            self._due = [(each.due_ms, each.position) for each in self._items.values() if _is_timed(each)]
            heapify(self._due)

    def overdue(self, now_ms: int) -> list[Item]:
        """The items whose lease or retry delay has ended, by position."""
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
        """The item at a position, unless its due time has changed since."""
        item = self._items.get(position)
        return item if item is not None and item.due_ms == due_ms and _is_timed(item) else None


def _is_timed(item: Item) -> bool:
    return item.state == WAITING or (item.state == LEASED and item.reached)
