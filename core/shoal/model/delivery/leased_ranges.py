"""A fast path that leases a whole range of events at once, without creating an `Item` for each event.

It is used only while the subscription has no `Item` in memory, and one consumer acknowledges its oldest events first.
In any other case, `split` first converts the ranges to items.
"""

# An `Item` is the delivery state of one event, and a `Grant` is the request or connection with which a consumer got its
# events. A consumer works through its batch in order, so only the lease of the first unacknowledged event is timed.
# Each ack starts the timeout of the next event, which is why one deadline is enough for a range.

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from itertools import islice
from operator import itemgetter
from typing import NamedTuple

from shoal.model.delivery.item import LEASED, SETTLING, Grant, Item
from shoal.model.rows import POSITION, STREAM_ID, VERSION, Row


class _Range(NamedTuple):
    """Consecutive events of a subscription that were leased together. The first event's lease ends at `due_ms`."""

    positions: list[int]
    stream_ids: list[str]
    versions: list[int]
    grant: Grant
    due_ms: int

    def cut(self, count: int, due_ms: int) -> _Range:
        """Remove the first `count` events, and return them as a new range whose first lease expires at `due_ms`."""
        first = _Range(
            self.positions[:count], self.stream_ids[:count], self.versions[:count], self.grant, due_ms
        )
        del self.positions[:count], self.stream_ids[:count], self.versions[:count]
        return first

    def items(self, state: int) -> list[Item]:
        """Create an `Item` with the given `state` for each event in the range, marked as delivered once."""
        items = list(map(Item, self.positions, self.stream_ids, self.versions))
        for item in items:
            item.state = state
            item.grant = self.grant
            item.due_ms = self.due_ms
            item.attempt = 1
            # The event has been leased (`taken`), and has gone out to the consumer (`sent`).
            item.taken = item.sent = True
        return items


class LeasedRanges:
    """Tracks the events delivered to one consumer, as ranges of consecutive events.

    A range passes through three states: leased, acked, and proposed to the Raft log. Each grant has at most one
    leased range.
    """

    def __init__(self) -> None:
        self._proposed: list[_Range] = []
        self._acked: list[_Range] = []
        self._leased = deque[_Range]()
        self._tokens: list[str] = []
        self._consumer = ""
        self.size = 0
        """The number of events tracked here: those that are leased, and those whose ack is not yet committed."""
        self.unreplicated = 0
        """The number of acks that have not yet been proposed to the log."""

    @property
    def leased(self) -> int:
        """The number of leased events in these ranges that are not yet acknowledged."""
        return len(self._tokens)

    @property
    def due_ms(self) -> int | None:
        """The time at which the next lease ends."""
        # Only the oldest range has had acks, so the deadlines of the others are in ascending order.
        return min(each.due_ms for each in islice(self._leased, 2)) if self._leased else None

    def first(self) -> int | None:
        """The position of the first event in any range, whether leased or acknowledged, or None if there is none."""
        ranges = self._proposed or self._acked
        return ranges[0].positions[0] if ranges else self.first_unsettled()

    def first_unsettled(self) -> int | None:
        """The position of the first event that still needs an ack."""
        return self._leased[0].positions[0] if self._leased else None

    def is_open_to(self, grant: Grant) -> bool:
        """Whether a new range may be leased for `grant`.

        It may not while the ranges belong to another consumer, or while one is leased that may not have arrived.
        """
        if self._leased:
            return self._leased[-1].grant.series is grant.series
        return not self.size or grant.consumer == self._consumer

    def lease(self, rows: Sequence[Row], tokens: list[str], grant: Grant, due_ms: int) -> list[int]:
        """Lease the events in `rows`, with one lease token each from `tokens`, and return their positions.

        The caller must first check with `is_open_to` that the consumer may lease a range.
        """
        positions = [*map(itemgetter(POSITION), rows)]
        if not (self._leased and self._leased[-1].grant is grant):
            self._leased.append(_Range([], [], [], grant, due_ms))
        last = self._leased[-1]
        last.positions.extend(positions)
        last.stream_ids.extend(map(itemgetter(STREAM_ID), rows))
        last.versions.extend(map(itemgetter(VERSION), rows))
        self._tokens += tokens
        self._consumer = grant.consumer
        self.size += len(rows)
        return positions

    def ack(self, tokens: Sequence[str], due_ms: int) -> list[tuple[Grant, list[int]]]:
        """Acknowledge the oldest leased events, and return their positions for each `Grant`.

        The lease of a grant's next event then expires at `due_ms`. If `tokens` are not exactly the lease tokens of the
        oldest events, in any order, return nothing and change nothing.
        """
        left = len(tokens)
        oldest = self._tokens[:left]
        if oldest != list(tokens) and not (len(oldest) == left and set(oldest) == set(tokens)):
            return []
        del self._tokens[:left]
        self.unreplicated += left
        acked = []
        while left:
            leased = self._leased.popleft()
            count = min(left, len(leased.positions))
            left -= count
            acked.append((leased.grant, leased.positions[:count]))
            # Keep the lease deadlines of the acked events, because these events stay leased if the acks cannot be
            # stored. The first event keeps its current deadline, and the others get `due_ms`.
            self._acked.append(leased.cut(1, leased.due_ms))
            if count > 1:
                self._acked.append(leased.cut(count - 1, due_ms))
            if leased.positions:
                self._leased.appendleft(leased._replace(due_ms=due_ms))
        return acked

    def propose(self) -> None:
        """Mark all acknowledged ranges as proposed.

        Call this when building the `Settle` command that replicates them.
        """
        # Only one `Settle` command is in flight at a time, so no earlier proposal is overwritten.
        self._proposed = self._acked
        self._acked = []
        self.unreplicated = 0

    def confirm(self) -> None:
        """Forget the ranges that the proposed `Settle` command covers. Call this once the command has been applied."""
        self.size -= sum(len(each.positions) for each in self._proposed)
        self._proposed = []

    def split(self) -> tuple[list[Item], list[Item], list[Item]]:
        """Remove all leased ranges, and return their events as individual items, in three lists.

        The first list has the events whose acks are being replicated. The second has those whose acks are not yet
        proposed. The third has those that are still leased.
        """
        proposed, acked = (
            [item for each in ranges for item in each.items(SETTLING)]
            for ranges in (self._proposed, self._acked)
        )
        leased = [item for each in self._leased for item in each.items(LEASED)]
        self._proposed = []
        self._acked = []
        self._leased.clear()
        self._tokens = []
        self.size = self.unreplicated = 0
        return proposed, acked, leased
