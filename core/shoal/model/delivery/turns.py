"""Lets the retries of events that keep failing take turns with all other events, so that neither side starves.

Other events may pass the due retries `PASSES` times. Then the retries go first, beginning with the one that has been
due for longest, until one of them fails. Retries also go when no other event is ready.

Whatever a consumer gets after a retry has to wait for it, and comes back untried if the retry ends the consumer. So
until a retry succeeds, only one consumer has retries, and only a few if they are slow.
"""

from __future__ import annotations

from collections import OrderedDict
from itertools import islice
from typing import Final

from shoal.model.delivery.item import Item

PASSES: Final = 1_000
"""A consumer that dies at each retry handles this many other events with each start."""
RETRIES_MS: Final = 1_000
"""A consumer gets only as many retries as have lately failed within this time."""


class Turns:
    """The due retries of one subscription, by position, and whose turn it is."""

    def __init__(self) -> None:
        self._due = OrderedDict[int, None]()
        self._passes_left = PASSES
        self._most: int | None = None
        """How many retries a consumer may have, or None while failures take no time."""
        self._has_succeeded = False
        self.in_flight: dict[int, str] = {}
        """The consumer of each leased retry, by position."""
        self._last_timeout = ("", 0, 0)
        """The consumer, the batch's number and the time of the last ack timeout that was a failure."""
        self._inherited_failures: int | None = 0
        """The sum of the failures under former leaders, until the first retry."""

    def __len__(self) -> int:
        return len(self._due)

    def add(self, position: int, *, first: bool = False) -> None:
        """Queue a retry that has become due. With `first`, it was sent but not tried, and gets its place back."""
        self._due[position] = None
        if first:
            self._due.move_to_end(position, last=False)

    def discard(self, position: int) -> None:
        """Remove a retry from the queue, if it is there."""
        self._due.pop(position, None)

    def inherit(self, item: Item) -> None:
        """Note an event that has failed under a former leader."""
        if self._inherited_failures is not None:
            self._inherited_failures += item.counted_failures

    def front(self, count: int) -> list[int]:
        """Return the positions of the next `count` retries."""
        return [*islice(self._due, count)]

    def next_retry(self) -> int:
        """Return the position of the retry that goes now. There must be one."""
        if self._inherited_failures is not None:
            # A start forgets the queue. If the first retry ends the process, as in a program that embeds its store,
            # each start would try the same event. But each also adds a failure, and so begins one event further on.
            for position in self.front(self._inherited_failures % len(self._due)):
                self._due.move_to_end(position)
            self._inherited_failures = None
        return next(iter(self._due))

    @property
    def retries_go_first(self) -> bool:
        """Whether other events have had their turn."""
        return self._passes_left <= 0

    def room_for_retries(self, consumer: str, count: int, *, has_idle_worker: bool) -> int:
        """Return how many of the consumer's next `count` events may be retries."""
        held = [] if has_idle_worker or self._has_succeeded else [*self.in_flight.values()]
        if any(each != consumer for each in held):
            return 0
        return count if self._most is None else self._most - len(held)

    def note_leases(self, others: int, *, has_retries: bool) -> None:
        """Count a batch. While its retries are being tried, further consumers and workers get other events."""
        if has_retries:
            self._passes_left = PASSES
        elif self._due:
            self._passes_left -= others

    def blames_timeout(self, item: Item, now_ms: int) -> bool:
        """Return whether the end of an event's ack timeout is its failure, and remember that.

        It is not if the event is a retry that has waited behind an earlier batch at which its consumer was stuck. The
        retry would lose its place, and could be behind the same event in each round.
        """
        consumer, number, stuck_ms = self._last_timeout
        batch = item.batch
        if batch is None:
            return True
        if (
            item.is_retry
            and item.consumer == consumer
            and number < batch.number
            and batch.leased_ms < stuck_ms
        ):
            return False
        self._last_timeout = item.consumer, batch.number, now_ms
        return True

    def note_outcome(self, item: Item, now_ms: int, *, succeeded: bool) -> None:
        """Note how the delivery of an event has ended that had failed before. Call this before a failure is counted."""
        if succeeded:
            self._most = self._most and self._most + 1
        elif (batch := item.batch) is not None:
            batch.failures += 1
            took_ms = now_ms - batch.leased_ms
            self._most = max(1, RETRIES_MS * batch.failures // took_ms) if took_ms > 0 else None
        if item.is_retry:
            self._has_succeeded = succeeded
            self._passes_left = 0 if succeeded and self._due else PASSES
