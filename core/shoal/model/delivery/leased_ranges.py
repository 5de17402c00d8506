"""Leases for whole ranges of events, which spare a consumer that keeps up the cost of an `Item` for each event.

Ranges exist only while the window is empty. They cover one case: a consumer gets a batch of new events, and
acknowledges them in order before it gets the next batch. For anything else, `split` first turns the ranges into items.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from shoal.model.delivery.consumers import Consumers
from shoal.model.delivery.ready_queues import ReadyQueues
from shoal.model.delivery.settlement import UnreplicatedChanges
from shoal.model.delivery.window import LEASED, SETTLING, Grant, Item, Window
from shoal.model.rows import POSITION, STREAM_ID, VERSION, Row


class _Range(NamedTuple):
    """Events that follow each other in a subscription, and the time at which the lease of the first one ends."""

    positions: list[int]
    stream_ids: list[str]
    versions: list[int]
    grant: Grant
    due_ms: int

    def cut(self, count: int, due_ms: int) -> _Range:
        """Remove the first `count` events, and return them as a range that ends at `due_ms`."""
        first = _Range(
            self.positions[:count], self.stream_ids[:count], self.versions[:count], self.grant, due_ms
        )
        del self.positions[:count], self.stream_ids[:count], self.versions[:count]
        return first

    def items(self, state: int) -> list[Item]:
        """Return an item in `state` for each event, as it is after its first delivery."""
        items = list(map(Item, self.positions, self.stream_ids, self.versions))
        for item in items:
            item.state, item.grant, item.due_ms, item.attempt = state, self.grant, self.due_ms, 1
            item.taken = item.sent = True
        return items


class LeasedRanges:
    """The ranges of one consumer. In order of position: acks in replication, newer acks, and one leased range."""

    def __init__(self, window: Window, changes: UnreplicatedChanges, consumers: Consumers) -> None:
        self._window = window
        self._changes = changes
        self._consumers = consumers
        self._proposed: list[_Range] = []
        self._acked: list[_Range] = []
        self._leased: _Range | None = None
        self._tokens: list[str] = []
        self._consumer = ""
        self.size = 0
        """The number of events in all ranges."""
        self.unreplicated = 0
        """The number of acks that are not part of a settlement yet."""

    @property
    def leased(self) -> int:
        """The number of events that are not acknowledged."""
        return len(self._tokens)

    @property
    def due_ms(self) -> int | None:
        """The time at which the lease of the first unacknowledged event ends."""
        return None if self._leased is None else self._leased.due_ms

    def first(self) -> int | None:
        """The position of the first event in any range."""
        ranges = self._proposed or self._acked
        return ranges[0].positions[0] if ranges else self.first_unsettled()

    def first_unsettled(self) -> int | None:
        """The position of the first event that still needs an ack."""
        return None if self._leased is None else self._leased.positions[0]

    def is_open_to(self, consumer: str) -> bool:
        """Whether nothing else is outstanding, so that the consumer's next batch can be a range."""
        return not self._window and self._leased is None and (not self.size or consumer == self._consumer)

    def lease(self, rows: Sequence[Row], tokens: list[str], grant: Grant, due_ms: int) -> None:
        """Lease the events of `rows` under `tokens`. The caller must have checked `is_open_to`."""
        positions = [row[POSITION] for row in rows]
        stream_ids, versions = [row[STREAM_ID] for row in rows], [row[VERSION] for row in rows]
        self._leased = _Range(positions, stream_ids, versions, grant, due_ms)
        self._tokens, self._consumer = tokens.copy(), grant.consumer
        self._consumers.add_leases(grant.consumer, positions)
        self.size += len(rows)

    def ack(self, tokens: Sequence[str], now_ms: int, timeout_ms: int) -> bool:
        """Acknowledge the first leased events. Returns False and changes nothing if `tokens` are not exactly theirs."""
        leased, count, due_ms = self._leased, len(tokens), now_ms + timeout_ms
        if leased is None or not count or self._tokens[:count] != list(tokens):
            return False
        del self._tokens[:count]
        self._consumers.receive(leased.grant, now_ms)
        self._consumers.remove_leases(self._consumer, leased.positions[:count])
        # The leases continue if the acks cannot be stored. Only the first event's timeout had started before now.
        self._acked.append(leased.cut(1, leased.due_ms))
        if count > 1:
            self._acked.append(leased.cut(count - 1, due_ms))
        self._leased = leased._replace(due_ms=due_ms) if self._tokens else None
        self.unreplicated += count
        return True

    def propose(self) -> None:
        """Record that a new settlement moves the checkpoint past all acknowledged ranges."""
        self._proposed, self._acked, self.unreplicated = self._acked, [], 0

    def confirm(self) -> None:
        """Forget the ranges of the settlement that was applied."""
        self.size -= sum(len(each.positions) for each in self._proposed)
        self._proposed = []

    def split(self, queues: ReadyQueues, *, ordered: bool) -> None:
        """Replace all ranges with items, in the state that leasing and acknowledging each event would have left."""
        if not self.size:
            return
        items: list[Item] = []
        for ranges in (self._proposed, self._acked):
            for each in ranges:
                items += each.items(SETTLING)
                self._changes.settle_range(each.positions, each.due_ms, proposed=ranges is self._proposed)
        leased = [] if self._leased is None else self._leased.items(LEASED)
        for item in items + leased:
            self._window.add(item, chained=ordered)
            queues.add(item)
            queues.hold(item)
        if leased:
            first = leased[0]
            first.grant.current, first.reached = first, True
            first.grant.ahead.extend(leased[1:])
            self._window.at(first, LEASED, first.due_ms)
        self._proposed, self._acked, self._leased, self._tokens = [], [], None, []
        self.size = self.unreplicated = 0
