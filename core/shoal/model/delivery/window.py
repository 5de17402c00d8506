"""The window of a subscription: the events that were read but are not yet durably acknowledged, skipped or parked."""

from __future__ import annotations

from bisect import insort
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from heapq import heapify, heappop, heappush
from typing import Final

from shoal.model.delivery.item import LEASED, PASSED_OVER_MS, READY, SETTLING, WAITING, Item

SPARE_DEADLINES: Final = 256
"""The deadline heap is rebuilt when it has more than `2 * len(items) + SPARE_DEADLINES` entries."""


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
            is_ready = item.state == READY or item.is_passed_over or item.awaits_turn
            if item.state == LEASED or (is_ready and item.unsettled_before() is None):
                yield item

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
        items = [each for each in self.replays.values() if each.position <= position]
        items += self.through(position)
        return [
            each for each in items if each.taken and not (each.state == SETTLING or each.nacked or each.held)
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
    return (item.state == WAITING and item.due_ms < PASSED_OVER_MS) or (item.state == LEASED and item.reached)
