"""Collects a subscription's acks and failures for replication, in batches called settlements."""

from __future__ import annotations

from collections.abc import Iterable
from heapq import heappop, heappush
from typing import Final

import msgspec

from shoal.model.delivery.item import LEASED, Item
from shoal.model.machine.commands import Parked

SETTLED_AHEAD: Final = 2_048
"""The maximum number of acknowledged events that are tracked after a subscription's checkpoint.

An unacknowledged event holds the checkpoint back. Above this limit, the oldest such events are stored as replays,
so that the checkpoint can advance.
"""


class Settlement(msgspec.Struct, frozen=True):
    """One batch of a subscription's acks and other delivery changes, to be replicated together.

    `before` maps each event's position to its previous (state, deadline), so that the batch can be undone.
    """

    checkpoint: int
    # These are the newly settled positions beyond `checkpoint`.
    settled: list[int]
    # These records of parked events are stored or replaced, and those at the positions in `unpark` are removed.
    park: list[Parked]
    unpark: list[int]
    # These are pairs of a position and its number of failures.
    attempts: list[tuple[int, int]]
    before: dict[int, tuple[int, int]]


class UnreplicatedChanges:
    """Tracks the acks and other changes of a subscription that are not replicated yet.

    `settled` contains the settled positions after the checkpoint.

    `early` contains the positions that were acknowledged before this node read their events. That happens when a
    consumer uses a lease from an earlier leader.
    """

    def __init__(self, checkpoint: int, settled: Iterable[int]) -> None:
        self.checkpoint = checkpoint
        self.settled = set(settled)
        self.early: set[int] = set()
        # `Transitions` fills `park` and `attempts`, by position, and `begin` moves them into a batch. `park` also
        # carries the failure counts of replayed events, which are still stored as parked.
        self.park: dict[int, Parked] = {}
        self.attempts: dict[int, int] = {}
        self._settled_order = sorted(self.settled)
        """The positions in `settled` as a heap, to drop those that the checkpoint has passed."""
        self._pending: dict[int, tuple[int, int]] = {}
        """Maps each position that is settled but not yet in a batch to its previous (state, deadline)."""
        self._unpark: set[int] = set()
        self._in_flight: Settlement | None = None

    def __len__(self) -> int:
        """Return the number of changes to replicate, including acks for events not yet loaded from the store."""
        return len(self._pending) + len(self.park) + len(self.attempts) + len(self.early)

    @property
    def settling(self) -> int:
        """How many events are acknowledged, skipped or parked on this node, but not yet durably."""
        return len(self._pending) + (len(self._in_flight.before) if self._in_flight else 0)

    def held(self) -> set[int]:
        """Return the positions of leased events whose ack, skip or parking is not replicated yet."""
        in_flight = self._in_flight.before if self._in_flight else {}
        return {
            position
            for before in (self._pending, in_flight)
            for position, (state, _) in before.items()
            if state == LEASED
        }

    def finished(self) -> set[int]:
        """Return the positions of the events whose ack or skip is not replicated yet."""
        found = self.early | (self._pending.keys() - self.park.keys())
        if self._in_flight is not None:
            found |= self._in_flight.before.keys() - {each.position for each in self._in_flight.park}
        return found

    def parking(self) -> list[Parked]:
        """Return the records of the events whose parking is not replicated yet."""
        # The other records are the failure counts of replays, which stay in the window.
        found = [each for each in self.park.values() if each.position in self._pending]
        if self._in_flight is not None:
            found += [each for each in self._in_flight.park if each.position in self._in_flight.before]
        return found

    def settle(self, item: Item, state: int, due_ms: int) -> None:
        """Record that `item` was acknowledged, skipped or parked.

        If it was parked, the caller must afterwards add it to `self.park`.
        """
        self._pending[item.position] = (state, due_ms)
        self.attempts.pop(item.position, None)
        self.park.pop(item.position, None)
        # The store has, or may have, a parked record of this event. It is removed unless the event is parked again.
        if item.replay or item.stored:
            self._unpark.add(item.position)

    def add_acks(self, proposed: Iterable[Item], newer: Iterable[Item]) -> None:
        """Record acks of leased events.

        The `proposed` acks are part of the batch that is being replicated. The `newer` acks wait for the next batch.
        """
        in_flight = self._in_flight.before if self._in_flight else self._pending
        in_flight.update((item.position, (LEASED, item.due_ms)) for item in proposed)
        self._pending.update((item.position, (LEASED, item.due_ms)) for item in newer)

    def is_settled(self, position: int) -> bool:
        """Return whether an event is acknowledged, skipped or parked, even if not yet durably.

        The result is valid only for events outside the delivery window.
        """
        return position <= self.checkpoint or position in self.settled or position in self.early

    def overflow_position(self) -> int | None:
        """Return the position to which the checkpoint must jump, or None if no jump is needed.

        At most `SETTLED_AHEAD` settled events are tracked beyond the checkpoint. If there are more, the checkpoint
        jumps to their median position.
        """
        return sorted(self.settled)[len(self.settled) // 2] if len(self.settled) > SETTLED_AHEAD else None

    # -- one settlement at a time ----------------------------------------------------------------

    def begin(self, checkpoint: int) -> Settlement:
        """Move all pending changes into a batch for replication, and return it. Only one batch may be in flight."""
        if self._in_flight is not None:
            raise RuntimeError("the previous settlement is still in flight")
        self._in_flight = Settlement(
            checkpoint,
            sorted(at for at in {*self._pending, *self.early} if at > checkpoint),
            list(self.park.values()),
            sorted(self._unpark - self.park.keys()),
            sorted(self.attempts.items()),
            self._pending,
        )
        self._pending = {}
        self._unpark = set()
        self.park = {}
        self.attempts = {}
        return self._in_flight

    def end(self, *, decided: bool) -> Settlement:
        """Finish and return the batch of acks and other changes that was being replicated.

        `decided` says that the batch was applied, in which case the checkpoint advances.
        """
        settlement, self._in_flight = self._in_flight, None
        if settlement is None:
            raise RuntimeError("no settlement is in flight")
        if decided:
            self.checkpoint = max(self.checkpoint, settlement.checkpoint)
            self._remember(settlement.settled)
        return settlement

    def requeue(self, attempts: Iterable[tuple[int, int]], park: Iterable[Parked]) -> None:
        """Queue the changes of a failed batch again, unless newer changes of the same events are queued."""
        for position, failures in attempts:
            self.attempts.setdefault(position, failures)
        for each in park:
            self.park.setdefault(each.position, each)

    def _remember(self, settled: list[int]) -> None:
        new = [position for position in settled if position not in self.settled]
        self.settled.update(new)
        self.early = {at for at in self.early.difference(settled) if at > self.checkpoint}
        for position in new:
            heappush(self._settled_order, position)
        while self._settled_order and self._settled_order[0] <= self.checkpoint:
            self.settled.discard(heappop(self._settled_order))
