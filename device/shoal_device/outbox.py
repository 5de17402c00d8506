"""A bounded queue that delivers readings to the store in order and without duplicates.

A batch stays unchanged until it is acknowledged, because the store deduplicates a retry only if it is identical.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

import msgspec

from shoal.types import NewEvent


class Outbox:
    """A queue of events. When it exceeds `capacity`, the oldest unsent event is dropped.

    The first event after the gap reports the number of dropped events in its field `measurements_dropped`.
    """

    def __init__(self, capacity: int, batch_events: int) -> None:
        if not 0 < batch_events < capacity:
            raise ValueError(f"a batch ({batch_events}) must be smaller than the capacity ({capacity})")
        self._capacity = capacity
        self._batch_events = batch_events
        self._batch: tuple[NewEvent, ...] = ()
        self._waiting: deque[NewEvent] = deque()
        self._dropped = 0

    def __len__(self) -> int:
        """The number of queued events, including the current batch."""
        return len(self._batch) + len(self._waiting)

    def put(self, event: NewEvent) -> None:
        """Hold `event` until it is stored. If the queue is full, the oldest waiting event is dropped."""
        if len(self) >= self._capacity:
            self._waiting.popleft()
            self._dropped += 1
        self._waiting.append(event)

    def batch(self) -> Sequence[NewEvent]:
        """The batch to append next, which may be empty. It stays the same until `mark_stored` is called."""
        if not self._batch:
            size = min(self._batch_events, len(self._waiting))
            self._batch = tuple(self._take() for _ in range(size))
        return self._batch

    def mark_stored(self) -> None:
        """Remove the current batch from the queue. Call this once the store has acknowledged the batch."""
        self._batch = ()

    def _take(self) -> NewEvent:
        event, dropped = self._waiting.popleft(), self._dropped
        self._dropped = 0
        if not dropped:
            return event
        return msgspec.structs.replace(event, data={**event.data, "measurements_dropped": {"$sum": dropped}})
