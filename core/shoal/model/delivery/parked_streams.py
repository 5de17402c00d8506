"""Tracks the parked events of each stream in an ordered subscription, and how many are being replayed."""

# For example, event 5 of a stream is parked, and so is event 6 behind it. The stream's counts are (2, 0), and (2, 2)
# once a replay has loaded both. A new event 7 then joins, which gives (3, 3). If 5 is acknowledged, they fall to
# (2, 2). If it is parked again instead, the replay stops, and 6 and 7 are parked again too.

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from shoal.model.delivery.window import SETTLING, Item


class Blockage(NamedTuple):
    """How many events of one stream are parked, and the position of the first."""

    events: int
    first: int


def blockages(parked: Iterable[tuple[str, int]]) -> dict[str, Blockage]:
    """Group parked events, each given as (stream id, position), by their stream."""
    found: dict[str, Blockage] = {}
    for stream_id, position in parked:
        events, first = found.get(stream_id, (0, position))
        found[stream_id] = Blockage(events + 1, min(first, position))
    return found


class ParkedStreams:
    """Counts the parked events of each stream, including those whose parking is not replicated yet.

    - A stream with parked events is *blocked*: its later events are parked too. Its earlier events are not.
    - If all parked events of a stream are being replayed, a later event *joins* the replay.
    - The replay of a stream *stops* when a replayed event is parked again.
    """

    def __init__(self, blocked: Mapping[str, Blockage], window: Iterable[Item] = ()) -> None:
        self._counts = {stream_id: (each.events, 0) for stream_id, each in blocked.items()}
        """For each blocked stream, how many events are parked, and how many of those are being replayed."""
        self._first = {stream_id: each.first for stream_id, each in blocked.items()}
        """For each blocked stream, the lowest position that was parked since it became blocked."""
        # These events have joined a replay, and already count as replayed. `replayed` must not count them again.
        self._joined: set[int] = set()
        self._stopped: set[str] = set()
        self.skipping: dict[int, str] = {}
        """The parked events that a pending command will skip, as a map from position to stream id."""
        for item in window:
            if item.replay:
                self.replayed(item)

    def blocks(self, stream_id: str) -> bool:
        """Whether the stream has parked events."""
        return stream_id in self._counts

    def holds_back(self, item: Item) -> bool:
        """Whether an event must be parked because an earlier event of its stream is."""
        if not self.blocks(item.stream_id) or item.position < self._first[item.stream_id]:
            return False
        # An event in the middle of a replay waits in its place. If it were parked, the rest would overtake it.
        return not any(each.replay and each.state != SETTLING for each in item.later())

    def stops(self, stream_id: str) -> bool:
        """Return whether the replay of the stream has stopped because a replayed event was parked again."""
        return stream_id in self._stopped

    def resume(self) -> None:
        """Let all paused replays of parked events continue."""
        self._stopped.clear()

    def joins(self, stream_id: str) -> bool:
        """Return whether a new event of this stream must be queued behind the stream's replayed events.

        That is the case while all of the stream's parked events are being replayed.
        """
        total, replaying = self._counts.get(stream_id, (0, 0))
        return 0 < total == replaying

    def parked(self, item: Item, *, joins: bool) -> None:
        """Record that an event was parked. If that event was being replayed, stop the replay for its whole stream."""
        if item.replay:
            self._stopped.add(item.stream_id)
            self._count(item.stream_id, 0, -1)
        else:
            self._add(item, replaying=joins)
            if joins:
                self._joined.add(item.position)

    def revert(self, item: Item, *, was_parked: bool) -> None:
        """Undo the bookkeeping for parking or settling an event, after that change failed to replicate."""
        # The first branch undoes `settled`, and the other two undo the two cases of `parked`.
        if not was_parked:
            if item.replay:
                self._add(item, replaying=True)
        elif item.replay:
            self._stopped.discard(item.stream_id)
            self._count(item.stream_id, 0, 1)
        else:
            self._count(item.stream_id, -1, -int(item.position in self._joined))
            self._joined.discard(item.position)

    def replayed(self, item: Item) -> None:
        """Record that a parked event is being replayed."""
        if item.position not in self._joined:
            self._count(item.stream_id, 0, 1)
        self._joined.discard(item.position)

    def settled(self, item: Item) -> None:
        """Stop counting a parked event, because it was replayed and then acknowledged or skipped."""
        self._count(item.stream_id, -1, -1)

    def skipped(self, position: int, *, is_replayed: bool) -> None:
        """Remove a skipped event from its stream's count, unless the event is being replayed."""
        stream_id = self.skipping.pop(position, None)
        if stream_id is None or is_replayed:
            return
        self._count(stream_id, -1, 0)
        if not self.blocks(stream_id):
            self._stopped.discard(stream_id)

    def forget(self, stream_id: str) -> None:
        """Forget a stream that was deleted together with its parked events."""
        self.skipping = {at: each for at, each in self.skipping.items() if each != stream_id}
        self._counts.pop(stream_id, None)
        self._first.pop(stream_id, None)
        self._stopped.discard(stream_id)

    def _add(self, item: Item, *, replaying: bool) -> None:
        self._first[item.stream_id] = min(item.position, self._first.get(item.stream_id, item.position))
        self._count(item.stream_id, 1, int(replaying))

    def _count(self, stream_id: str, more: int, more_replaying: int) -> None:
        total, replaying = self._counts.get(stream_id, (0, 0))
        total += more
        if total > 0:
            self._counts[stream_id] = (total, replaying + more_replaying)
        else:
            # `total` can be negative if the `ordered` option was just enabled and the counts are not loaded yet.
            self._counts.pop(stream_id, None)
            self._first.pop(stream_id, None)
