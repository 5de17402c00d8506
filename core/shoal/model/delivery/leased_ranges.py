"""Leases for whole ranges of events, which spare a consumer that keeps up the cost of an `Item` for each event.

Ranges exist only while the window is empty. They cover one case: a consumer gets a batch of new events, and
acknowledges them in order before it gets the next batch. For anything else, `split` first turns the ranges into items.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from shoal.model.delivery.window import LEASED, SETTLING, Grant, Item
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

    def __init__(self) -> None:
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
        """Whether the consumer may lease a new range: none is leased, and none belongs to another consumer."""
        return self._leased is None and (not self.size or consumer == self._consumer)

    def lease(self, rows: Sequence[Row], tokens: list[str], grant: Grant, due_ms: int) -> list[int]:
        """Lease the events of `rows` under `tokens`, and return their positions. Check `is_open_to` first."""
        positions = [row[POSITION] for row in rows]
        stream_ids, versions = [row[STREAM_ID] for row in rows], [row[VERSION] for row in rows]
        self._leased = _Range(positions, stream_ids, versions, grant, due_ms)
        self._tokens, self._consumer = tokens.copy(), grant.consumer
        self.size += len(rows)
        return positions

    def ack(self, tokens: Sequence[str], due_ms: int) -> tuple[Grant, list[int]] | None:
        """Acknowledge the first leased events, and return their grant and positions. The next lease ends at `due_ms`.

        Returns None and changes nothing if `tokens` are not exactly the tokens of the first events.
        """
        leased, count = self._leased, len(tokens)
        if leased is None or not count or self._tokens[:count] != list(tokens):
            return None
        del self._tokens[:count]
        positions = leased.positions[:count]
        # The leases continue if the acks cannot be stored. Only the first event's timeout had started before now.
        self._acked.append(leased.cut(1, leased.due_ms))
        if count > 1:
            self._acked.append(leased.cut(count - 1, due_ms))
        self._leased = leased._replace(due_ms=due_ms) if self._tokens else None
        self.unreplicated += count
        return leased.grant, positions

    def propose(self) -> None:
        """Record that a new settlement moves the checkpoint past all acknowledged ranges."""
        self._proposed, self._acked, self.unreplicated = self._acked, [], 0

    def confirm(self) -> None:
        """Forget the ranges of the settlement that was applied."""
        self.size -= sum(len(each.positions) for each in self._proposed)
        self._proposed = []

    def split(self) -> tuple[list[Item], list[Item], list[Item]]:
        """Remove all ranges, and return their events as items: (acks in replication, newer acks, leased events)."""
        proposed, acked = (
            [item for each in ranges for item in each.items(SETTLING)]
            for ranges in (self._proposed, self._acked)
        )
        leased = [] if self._leased is None else self._leased.items(LEASED)
        self._proposed, self._acked, self._leased, self._tokens = [], [], None, []
        self.size = self.unreplicated = 0
        return proposed, acked, leased
