"""The queues that determine which event a consumer gets next: redeliveries first, then by position.

Events wait in *lanes*. With the option `by_stream` or `ordered`, each stream has its own lane. Otherwise all streams
share one lane. While a consumer holds leases on a stream's events, only that consumer can take from the stream's lane.
Any consumer can take from the other lanes.

Lanes of streams in turn wait in *queues*, sorted by their first event. Each consumer has a queue of the lanes that it
*holds*, and the lanes that nobody holds are in the queue `ANY_CONSUMER`. `first` takes the better of those two heads. A
lane is in no queue while it has no ready event, while several consumers hold it, or, with `ordered`, while its next
event must wait for an earlier one. After each change, `_reposition` puts the lane where it belongs.

An item that ceases to be ready is not searched for. It stays in its lane, and is dropped when it reaches the front.
"""

from __future__ import annotations

from bisect import insort
from collections import deque
from heapq import heapify, heappop, heappush
from typing import Final

from shoal.model.delivery.item import LEASED, PASSED_OVER_MS, READY, SETTLING, WAITING, Grant, Item
from shoal.model.delivery.window import Window
from shoal.types import SubscriptionOptions

ANY_CONSUMER: Final = ""
"""Stands for "any consumer" in place of a consumer name. Real names are never empty."""
# A queue is cleared of outdated keys once it has this many more than two per lane, so small queues are rarely rebuilt.
SPARE_SORT_KEYS: Final = 64

SortKey = tuple[int, int, str]
"""The sort key of a `_Lane`, taken from its first event: (priority, position, lane name).

The priority is 0 for a redelivery and 1 otherwise.
"""


class _Lane:
    """A queue of events that are ready for delivery, for one stream or for all streams.

    `ready` counts the ready events. `size` also counts the events in other states, such as leased events.
    """

    __slots__ = ("holders", "new", "queue_name", "ready", "redeliveries", "size", "sort_key")

    def __init__(self) -> None:
        # This is a heap. An item is marked `queued` while it is in here, and is then skipped in `new`.
        self.redeliveries: list[Item] = []
        self.new: deque[Item] = deque()
        self.holders: dict[str, int] = {}
        """Maps each consumer that has reserved the stream to its number of reservations (see `ReadyQueues.hold`)."""
        self.queue_name: str | None = None
        """The consumer in whose queue the lane waits, or ANY_CONSUMER. It is None while the lane is in no queue."""
        self.sort_key: SortKey | None = None
        self.ready = 0
        self.size = 0

    def first(self, *, in_order: bool = False) -> Item | None:
        """Return the first ready item. Redeliveries come first, unless `in_order` asks for strict position order."""
        again = self._first_redelivery()
        fresh = None
        if again is None or in_order:
            fresh = self._first_new()
        if again is None or fresh is None:
            return again or fresh
        return min(again, fresh)

    def _first_redelivery(self) -> Item | None:
        while self.redeliveries:
            item = self.redeliveries[0]
            if item.state == READY:
                return item
            heappop(self.redeliveries).queued = False
        return None

    def _first_new(self) -> Item | None:
        while self.new:
            item = self.new[0]
            if item.state == READY and not item.queued:
                return item
            self.new.popleft()
        return None

    def owner(self) -> str | None:
        """Return the only consumer that may lease this lane's events.

        Returns ANY_CONSUMER if every consumer may lease them, and None if no consumer may.
        """
        if not self.holders:
            return ANY_CONSUMER
        return next(iter(self.holders)) if len(self.holders) == 1 else None


class ReadyQueues:
    """Queues of a subscription's events that are ready for delivery.

    The caller must report each change of an item's state.
    """

    def __init__(self, options: SubscriptionOptions) -> None:
        self._ordered = options.ordered
        self._by_stream = options.ordered or options.strategy == "by_stream"
        self._lanes: dict[str, _Lane] = {}
        self._queues: dict[str, list[SortKey]] = {}
        """A heap of lanes for each queue name. A lane that moves leaves an outdated key behind, which is skipped."""
        self._ready: dict[str, int] = {}
        """The number of ready events in the lanes of each queue."""
        self._series: object = None
        """The `Grant.series` of the batch that is being leased."""
        self._withheld: set[Item] = set()
        """The events that `first` has left out of that series, because an earlier event was sent in another."""
        # A pull may name the streams that its consumer is still working on. Their events are left for a later pull, so
        # that one slow stream does not use up `max_in_flight` and hold up the others.
        self.busy_streams: frozenset[str] = frozenset()
        self._passed_over: dict[str, list[Item]] = {}
        """The events that `first` has left out because their stream was busy, by stream id."""

    @classmethod
    def of(cls, options: SubscriptionOptions, window: Window, held: set[int]) -> ReadyQueues:
        """Build the queues from the events that are already in `window`.

        An event whose position is in `held` keeps its stream reserved, just as a leased event does.
        """
        queues = cls(options)
        for item in window:
            is_redelivery = item.queued or item.replay
            item.queued = False
            queues.add(item)
            if (item.state == READY and is_redelivery) or item.is_passed_over:
                queues.add_redelivery(item)
            elif item.state == READY:
                queues.add_new(item)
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
            lane = self._lanes.get(ANY_CONSUMER)
            return 0, 0 if lane is None else lane.ready
        return self._ready.get(consumer, 0), self._ready.get(ANY_CONSUMER, 0)

    def share(self, consumer: str, consumers: int, retries: int) -> int:
        """Return how many of the ready events and the due `retries` the consumer may take.

        These are the events assigned to it, plus an equal share of the events that any consumer may take.
        """
        reserved, shared = self.ready(consumer)
        # The double negation rounds the share up.
        return reserved - (-(shared + retries) // consumers)

    def begin_call(self, grant: Grant) -> None:
        """Start a new batch of event leases.

        In an `ordered` subscription, all in-flight events of a stream must belong to the same series of grants.
        """
        if grant.series is not self._series:
            self._series = grant.series
            for item in self._withheld:
                if item.state == READY:
                    self._reposition(item, self._lane(item))
            self._withheld.clear()

    def pass_over(self, consumer: str, busy_streams: frozenset[str]) -> None:
        """Make `first` leave out these streams, and queue again what it has left out of others."""
        self.busy_streams = busy_streams
        for stream_id in self._passed_over.keys() - busy_streams:
            lane = self._lanes.get(stream_id)
            # A stream that another consumer holds stays left out, because that consumer may still be busy with it.
            if lane is None or lane.owner() in {ANY_CONSUMER, consumer}:
                for item in self._passed_over.pop(stream_id):
                    if item.is_passed_over:
                        self.add_redelivery(item)

    def first(self, consumer: str) -> Item | None:
        """The item that the consumer gets next."""
        while (item := self._first(consumer)) is not None and item.stream_id in self.busy_streams:
            # The deadline `PASSED_OVER_MS` never comes. It is `pass_over` that makes the item ready again.
            item.state = WAITING
            item.due_ms = PASSED_OVER_MS
            self.drop(item, ready=True)
            self._passed_over.setdefault(item.stream_id, []).append(item)
        return item

    def _first(self, consumer: str) -> Item | None:
        if not self._by_stream:
            lane = self._lanes.get(ANY_CONSUMER)
            return None if lane is None else lane.first()
        while True:
            sort_keys = [
                sort_key
                for sort_key in (self._head(consumer), self._head(ANY_CONSUMER))
                if sort_key is not None
            ]
            if not sort_keys:
                return None
            lane = self._lanes[min(sort_keys)[2]]
            item = lane.first(in_order=self._ordered)
            if item is None or not self._ordered or self._follows(item):
                return item
            # An earlier event of this stream is still unsettled, so take the stream out of the queue for now.
            self._enqueue(lane, None, None)
            self._withheld.add(item)

    def is_open_to(self, item: Item, consumer: str) -> bool:
        """Whether the consumer may take `item` now, although other events are ahead of it in the queues."""
        if item.stream_id in self.busy_streams:
            return False
        return self._lane(item).owner() in {ANY_CONSUMER, consumer} and self._follows(item)

    def may_lease_again(self, item: Item) -> bool:
        """Whether `item` can be leased to its previous consumer again without breaking its stream's order."""
        if not self._by_stream:
            return True
        before = item.unsettled_before()
        # A `grant` stands for one pull or push connection. Events that share it have reached the consumer in order.
        follows = before is None or (before.state == LEASED and before.grant is item.grant)
        return follows and self._lane(item).owner() in {ANY_CONSUMER, item.consumer}

    # -- changes of items ------------------------------------------------------------------------

    def add(self, item: Item) -> None:
        """Count `item` in its lane's size. Call this when the item is added to the window."""
        self._lane(item).size += 1

    def remove(self, item: Item) -> None:
        """Forget an item that is leaving the window."""
        self._withheld.discard(item)
        lane = self._lane(item)
        lane.size -= 1
        if not lane.size:
            self._enqueue(lane, None, None)
            del self._lanes[item.stream_id if self._by_stream else ANY_CONSUMER]

    def add_new(self, item: Item) -> None:
        """Add an item that is ready for the first time. That is fastest in the order of positions."""
        lane = self._lane(item)
        if overtakes := bool(lane.new) and item.position < lane.new[-1].position:
            insort(lane.new, item)
        else:
            lane.new.append(item)
        self._count(lane, 1)
        # A queued lane's place can change only if the item precedes another of its stream: either one in `new`, or
        # `item.after`, which may wait for redelivery.
        if lane.sort_key is None or overtakes or item.after is not None:
            self._reposition(item, lane)

    def add_redelivery(self, item: Item) -> None:
        """Queue an item for redelivery, ahead of all items that have never been delivered."""
        item.state = READY
        lane = self._lane(item)
        if not item.queued:
            item.queued = True
            heappush(lane.redeliveries, item)
        self._count(lane, 1)
        self._reposition(item, lane)

    def lease(self, item: Item) -> None:
        """Dequeue a newly leased item. With `by_stream` or `ordered`, reserve its stream for its consumer."""
        self._count(self._lane(item), -1)
        if self._by_stream:  # optimisation: skip the call to `hold` in the common case
            self.hold(item)

    def drop(self, item: Item, *, ready: bool) -> None:
        """Dequeue a ready or waiting item without leasing it."""
        lane = self._lane(item)
        if ready:
            self._count(lane, -1)
        self._reposition(item, lane)

    def unblock_next(self, item: Item) -> None:
        """Make the event after `item` in its stream available to the same consumer, before the ack is replicated."""
        if self._ordered:
            self._reposition(item, self._lane(item))

    def hold(self, item: Item) -> None:
        """Reserve the stream of `item` for the consumer that has `item`, so that no other consumer gets its events.

        Reservations are counted: each call of `hold` needs a matching call of `free`.
        """
        if self._by_stream:
            lane = self._lane(item)
            lane.holders[item.consumer] = lane.holders.get(item.consumer, 0) + 1
            self._reposition(item, lane)

    def free(self, item: Item) -> None:
        """Undo one `hold` of the item's stream. The stream is reserved for its consumer until every hold is undone."""
        if self._by_stream:
            lane = self._lane(item)
            lane.holders[item.consumer] -= 1
            if not lane.holders[item.consumer]:
                del lane.holders[item.consumer]
            self._reposition(item, lane)

    # -- lanes and their queues ------------------------------------------------------------------

    def _lane(self, item: Item) -> _Lane:
        name = item.stream_id if self._by_stream else ANY_CONSUMER
        lane = self._lanes.get(name)
        if lane is None:
            lane = self._lanes[name] = _Lane()
        return lane

    def _count(self, lane: _Lane, more: int) -> None:
        lane.ready += more
        if lane.queue_name is not None:
            self._ready[lane.queue_name] = self._ready.get(lane.queue_name, 0) + more

    def _reposition(self, item: Item, lane: _Lane) -> None:
        """Put `lane`, the pending events of one stream, in the queue of the consumer that may take them.

        The lane's place in that queue depends on its first event.
        """
        if not self._by_stream or not (lane.ready or lane.sort_key):
            return
        first = lane.first(in_order=self._ordered)
        if first is None or (self._ordered and not self._is_next(first)):
            self._enqueue(lane, None, None)
        else:
            self._enqueue(lane, lane.owner(), (0 if first.queued else 1, first.position, item.stream_id))

    def _enqueue(self, lane: _Lane, queue_name: str | None, sort_key: SortKey | None) -> None:
        if queue_name is None:
            sort_key = None
        if (queue_name, sort_key) == (lane.queue_name, lane.sort_key):
            return
        if queue_name != lane.queue_name:
            self._move(lane, queue_name)
        lane.sort_key = sort_key
        if sort_key is not None and queue_name is not None:
            queue = self._queues.setdefault(queue_name, [])
            heappush(queue, sort_key)
            if len(queue) > 2 * len(self._lanes) + SPARE_SORT_KEYS:
                self._drop_outdated(queue_name)

    def _move(self, lane: _Lane, queue_name: str | None) -> None:
        if lane.queue_name is not None:
            self._ready[lane.queue_name] -= lane.ready
            if not self._ready[lane.queue_name]:  # no ready events remain in the lane's old queue
                del self._ready[lane.queue_name]
                self._queues.pop(lane.queue_name, None)
        lane.queue_name = queue_name
        if queue_name is not None:
            self._ready[queue_name] = self._ready.get(queue_name, 0) + lane.ready

    def _head(self, queue_name: str) -> SortKey | None:
        """Return the lowest valid sort key in a consumer's queue, or None. Outdated heap entries are dropped."""
        queue = self._queues.get(queue_name)
        while queue:
            if self._is_current(queue_name, queue[0]):
                return queue[0]
            heappop(queue)
        return None

    def _drop_outdated(self, queue_name: str) -> None:
        self._queues[queue_name] = list(
            {sort_key for sort_key in self._queues[queue_name] if self._is_current(queue_name, sort_key)}
        )
        heapify(self._queues[queue_name])

    def _is_current(self, queue_name: str, sort_key: SortKey) -> bool:
        lane = self._lanes.get(sort_key[2])
        return lane is not None and lane.queue_name == queue_name and lane.sort_key == sort_key

    def _is_next(self, item: Item) -> bool:
        """Whether the event may be delivered without breaking the order of its stream.

        That requires the stream's previous event, if any, to be settled or leased.
        """
        # `before` and `after` link the events of a stream in the window, but only in an ordered subscription. SETTLING
        # means settled, but not replicated yet. This quick test looks only at the direct predecessor, so `_first`
        # confirms it with `_follows`, which also finds an unsettled event behind settled ones.
        before = item.before
        return before is None or before.state in (SETTLING, LEASED)

    def _follows(self, item: Item) -> bool:
        """Whether every earlier event in the stream of `item` is settled, or is known to be with this consumer."""
        before = item.unsettled_before()
        return before is None or (before.state == LEASED and before.grant.series is self._series)
