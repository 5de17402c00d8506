"""The queues that determine which event a consumer gets next: redeliveries first, then by position.

Events wait in *lanes*: one per stream with `by_stream` or `ordered`, and otherwise a single lane. While a consumer has
leased events of a stream, that lane is in the consumer's private queue. Other lanes are in a shared queue.
"""

from __future__ import annotations

from collections import deque
from heapq import heapify, heappop, heappush
from typing import Final

from shoal.model.delivery.window import LEASED, READY, SETTLING, Item, Window
from shoal.types import SubscriptionOptions

ANYBODY: Final = ""
"""Stands for "any consumer" in place of a consumer name. Real names are never empty."""
SPARE_PLACES: Final = 64

Place = tuple[int, int, str]
"""The sort key of a `_Lane`, taken from its first event: (priority, position, lane name).

The priority is 0 for a redelivery and 1 otherwise.
"""


class _Lane:
    """A queue of ready items: either those of one stream, or those of all streams.

    `ready` is the number of ready items. `size` also counts the lane's items in other states, such as leased ones.
    """

    __slots__ = ("again", "fresh", "holders", "home", "place", "ready", "size")

    def __init__(self) -> None:
        self.again: list[Item] = []
        self.fresh: deque[Item] = deque()
        self.holders: dict[str, int] = {}
        self.home: str | None = None
        self.place: Place | None = None
        self.ready = 0
        self.size = 0

    def first(self, *, in_order: bool = False) -> Item | None:
        """Return the first ready item. Redeliveries come first, unless `in_order` asks for strict position order."""
        again, fresh = self._first_again(), None
        if again is None or in_order:
            fresh = self._first_fresh()
        if again is None or fresh is None:
            return again or fresh
        return min(again, fresh)

    def _first_again(self) -> Item | None:
        while self.again:
            item = self.again[0]
            if item.state == READY:
                return item
            heappop(self.again).queued = False
        return None

    def _first_fresh(self) -> Item | None:
        while self.fresh:
            item = self.fresh[0]
            if item.state == READY and not item.queued:
                return item
            self.fresh.popleft()
        return None

    def owner(self) -> str | None:
        """Return the only consumer that may lease this lane's events.

        Return ANYBODY if every consumer may, and None if no consumer may.
        """
        if not self.holders:
            return ANYBODY
        return next(iter(self.holders)) if len(self.holders) == 1 else None


class ReadyQueues:
    """The ready items of a window. The caller must report each change of an item's state."""

    def __init__(self, options: SubscriptionOptions) -> None:
        self._ordered = options.ordered
        self._by_stream = options.ordered or options.strategy == "by_stream"
        self._lanes: dict[str, _Lane] = {}
        self._queues: dict[str, list[Place]] = {}
        self._ready: dict[str, int] = {}
        self._call = 0

    @classmethod
    def of(cls, options: SubscriptionOptions, window: Window, held: set[int]) -> ReadyQueues:
        """Build the queues for an existing window. Events at the positions in `held` still reserve their streams."""
        queues = cls(options)
        for item in window:
            again, item.queued = item.queued or item.replay, False
            item.call = 0  # the new queues number their batches from 1 again
            queues.add(item)
            if item.state == READY and again:
                queues.again(item)
            elif item.state == READY:
                queues.fresh(item)
            elif item.state == LEASED or item.position in held:
                queues.hold(item)
        return queues

    @property
    def keeps_streams(self) -> bool:
        """Whether leasing an event reserves the rest of its stream for the same consumer."""
        return self._by_stream

    def ready(self, consumer: str) -> tuple[int, int]:
        """Return two counts: the ready items reserved for this consumer, and those available to any consumer."""
        if not self._by_stream:
            lane = self._lanes.get(ANYBODY)
            return 0, 0 if lane is None else lane.ready
        return self._ready.get(consumer, 0), self._ready.get(ANYBODY, 0)

    def share(self, consumer: str, consumers: int) -> int:
        """Return how many items the consumer may take, so that all `consumers` competing ones get equal shares."""
        own, shared = self.ready(consumer)
        return own - (-shared // consumers)

    def begin_call(self) -> None:
        """Start a new batch of leases. With `ordered`, all in-flight events of a stream must be from the same batch."""
        self._call += 1

    def first(self, consumer: str) -> Item | None:
        """The item that the consumer gets next."""
        if not self._by_stream:
            lane = self._lanes.get(ANYBODY)
            return None if lane is None else lane.first()
        while True:
            places = [place for place in (self._head(consumer), self._head(ANYBODY)) if place is not None]
            if not places:
                return None
            lane = self._lanes[min(places)[2]]
            item = lane.first(in_order=self._ordered)
            if item is None or not self._ordered or self._follows(item):
                return item
            self._place(lane, None, None)  # skip the lane while earlier events of its stream are in flight

    def may_return(self, item: Item) -> bool:
        """Return whether a ready item can go back to its previous consumer without violating its stream's order."""
        if not self._by_stream:
            return True
        before = item.unsettled_before()
        follows = before is None or (before.state == LEASED and before.grant is item.grant)
        return follows and self._lane(item).owner() in {ANYBODY, item.consumer}

    # -- changes of items ------------------------------------------------------------------------

    def add(self, item: Item) -> None:
        """Count an item that was added to the window."""
        self._lane(item).size += 1

    def remove(self, item: Item) -> None:
        """Forget an item that is leaving the window."""
        lane = self._lane(item)
        lane.size -= 1
        if not lane.size:
            self._place(lane, None, None)
            del self._lanes[item.stream_id if self._by_stream else ANYBODY]

    def fresh(self, item: Item) -> None:
        """Add an item that is ready for the first time. Such items must be added in the order of their positions."""
        lane = self._lane(item)
        lane.fresh.append(item)
        self._count(lane, 1)
        if lane.place is None:
            self._update_place(item, lane)

    def again(self, item: Item) -> None:
        """Queue an item for redelivery, ahead of all items that have never been delivered."""
        item.state = READY
        lane = self._lane(item)
        if not item.queued:
            item.queued = True
            heappush(lane.again, item)
        self._count(lane, 1)
        self._update_place(item, lane)

    def lease(self, item: Item) -> None:
        """Dequeue an item that has just been leased, and reserve its stream for its consumer."""
        self._count(self._lane(item), -1)
        item.call = self._call
        if self._by_stream:  # saves a call in the usual case
            self.hold(item)

    def drop(self, item: Item, *, ready: bool) -> None:
        """Dequeue a ready or waiting item without leasing it."""
        lane = self._lane(item)
        if ready:
            self._count(lane, -1)
        self._update_place(item, lane)

    def let_pass(self, item: Item) -> None:
        """Let the consumer that acknowledged `item` receive the stream's next event before the ack is replicated."""
        if self._ordered:
            self._update_place(item, self._lane(item))

    def hold(self, item: Item) -> None:
        """Reserve the item's stream for the item's consumer, so that other consumers get none of its events.

        The reservation lasts until `free` has been called once for each call of `hold`.
        """
        if self._by_stream:
            lane = self._lane(item)
            lane.holders[item.consumer] = lane.holders.get(item.consumer, 0) + 1
            self._update_place(item, lane)

    def free(self, item: Item) -> None:
        """Undo one call of `hold`. After the last one, the item's stream is no longer reserved for its consumer."""
        if self._by_stream:
            lane = self._lane(item)
            lane.holders[item.consumer] -= 1
            if not lane.holders[item.consumer]:
                del lane.holders[item.consumer]
            self._update_place(item, lane)

    # -- lanes and their places ------------------------------------------------------------------

    def _lane(self, item: Item) -> _Lane:
        name = item.stream_id if self._by_stream else ANYBODY
        lane = self._lanes.get(name)
        if lane is None:
            lane = self._lanes[name] = _Lane()
        return lane

    def _count(self, lane: _Lane, more: int) -> None:
        lane.ready += more
        if lane.home is not None:
            self._ready[lane.home] = self._ready.get(lane.home, 0) + more

    def _update_place(self, item: Item, lane: _Lane) -> None:
        """Move the lane to the queue of the consumer that may take its events, sorted by the lane's first event."""
        if not self._by_stream:
            return
        first = lane.first(in_order=self._ordered)
        if first is None or (self._ordered and not self._is_next(first)):
            self._place(lane, None, None)
        else:
            self._place(lane, lane.owner(), (0 if first.queued else 1, first.position, item.stream_id))

    def _place(self, lane: _Lane, home: str | None, place: Place | None) -> None:
        if home is None:
            place = None
        if (home, place) == (lane.home, lane.place):
            return
        if home != lane.home:
            self._move(lane, home)
        lane.place = place
        if place is not None and home is not None:
            queue = self._queues.setdefault(home, [])
            heappush(queue, place)
            if len(queue) > 2 * len(self._lanes) + SPARE_PLACES:
                self._drop_outdated(home)

    def _move(self, lane: _Lane, home: str | None) -> None:
        if lane.home is not None:
            self._ready[lane.home] -= lane.ready
            if not self._ready[lane.home]:  # the lane was the last one in its old queue
                del self._ready[lane.home]
                self._queues.pop(lane.home, None)
        lane.home = home
        if home is not None:
            self._ready[home] = self._ready.get(home, 0) + lane.ready

    def _head(self, home: str) -> Place | None:
        """Return the sort key of the first lane in the queue of consumer `home`. Outdated heap entries are dropped."""
        queue = self._queues.get(home)
        while queue:
            if self._is_current(home, queue[0]):
                return queue[0]
            heappop(queue)
        return None

    def _drop_outdated(self, home: str) -> None:
        self._queues[home] = list({place for place in self._queues[home] if self._is_current(home, place)})
        heapify(self._queues[home])

    def _is_current(self, home: str, place: Place) -> bool:
        lane = self._lanes.get(place[2])
        return lane is not None and lane.home == home and lane.place == place

    def _is_next(self, item: Item) -> bool:
        """Whether the item is next in its stream.

        That is so if it has no predecessor, or if the predecessor is settled or was leased in the current batch.
        """
        before = item.before
        return before is None or before.state == SETTLING or self._is_leased_in_this_call(before)

    def _follows(self, item: Item) -> bool:
        """Return whether all earlier items of the stream are done or were leased in the current batch."""
        before = item.unsettled_before()
        return before is None or self._is_leased_in_this_call(before)

    def _is_leased_in_this_call(self, item: Item) -> bool:
        return item.state == LEASED and item.call == self._call
