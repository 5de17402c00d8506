"""The unsettled events of a subscription that have failed, however many they are.

Such an event is either *loaded*, which means that it is in the window, or it *rests*: it is stored as a replay, and
takes no room in the window until its retry is about to go.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from heapq import heappop, heappush
from itertools import chain

from shoal.model.delivery.item import SETTLING, TURN_MS, Item
from shoal.model.delivery.turns import Turns


class FailedEvents:
    """Keeps `loaded` and `resting` by position, and queues a resting event in `turns` when its delay has ended."""

    def __init__(self, turns: Turns) -> None:
        self._turns = turns
        self.loaded: dict[int, Item] = {}
        self.resting: dict[int, Item] = {}
        self._streams = Counter[str]()
        self._delays: list[tuple[int, int]] = []
        """A heap of (`due_ms`, position) for the resting events. An entry that no longer applies is skipped."""

    def __bool__(self) -> bool:
        return bool(self._streams)

    def has_stream(self, stream_id: str) -> bool:
        """Return whether an event of the stream has failed."""
        return stream_id in self._streams

    def failing(self) -> Iterator[Item]:
        """Yield the events that keep failing."""
        items = chain(self.loaded.values(), self.resting.values())
        return (
            each for each in items if each.keeps_failing and each.state != SETTLING and not each.is_removed
        )

    def last_failure(self, position: int, stream_id: str | None) -> str | None:
        """Say why the first unsettled event up to `position` that has failed did so last."""
        items = chain(self.loaded.values(), self.resting.values())
        failed = (each for each in items if each.reason and stream_id in (None, each.stream_id))
        if (first := min(failed, default=None)) is None or first.position > position:
            return None
        return f"The event at position {first.position} last failed with: {first.reason}"

    def add(self, item: Item) -> None:
        """Note an event in the window that has failed, or has ceased to rest."""
        self.forget(item.position)
        self.loaded[item.position] = item
        self._streams[item.stream_id] += 1

    def rest(self, item: Item) -> None:
        """Let an event rest until its `due_ms`. The item must not be one of the window's."""
        self.forget(item.position)
        self.resting[item.position] = item
        self._streams[item.stream_id] += 1
        if item.due_ms == TURN_MS:
            self._turns.add(item.position)
        else:
            heappush(self._delays, (item.due_ms, item.position))

    def forget(self, position: int) -> None:
        """Forget the event at `position`, if it has failed."""
        if item := self.loaded.pop(position, None) or self.resting.pop(position, None):
            self._streams[item.stream_id] -= 1
            if not self._streams[item.stream_id]:
                del self._streams[item.stream_id]

    def expire(self, now_ms: int) -> None:
        """Queue the retries of the resting events whose delays have ended."""
        while self._delays and self._delays[0][0] <= now_ms:
            due_ms, position = heappop(self._delays)
            if (item := self.resting.get(position)) is not None and item.due_ms == due_ms:
                item.due_ms = TURN_MS
                self._turns.add(position)

    def next_due_ms(self) -> int | None:
        """Return the time at which `expire` must be called next."""
        return self._delays[0][0] if self._delays else None
