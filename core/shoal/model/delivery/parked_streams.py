"""The streams of an ordered subscription that have parked events, and how many of those are being replayed."""

from __future__ import annotations

from collections.abc import Mapping

from shoal.model.delivery.window import Item


class ParkedStreams:
    """Counts the parked events of each stream, including those whose parking is not decided yet.

    A stream with parked events is *blocked*: its later events are parked too. If all of its parked events are being
    delivered again, a later event *joins* them. Replaying a stream *stops* when a replayed event is parked once more.
    """

    def __init__(self, totals: Mapping[str, int]) -> None:
        self._counts = {stream_id: (total, 0) for stream_id, total in totals.items()}
        self._joined: set[int] = set()
        self._stopped: set[str] = set()
        self.skipping: dict[int, str] = {}
        """The streams, by position, of parked events for which a skip was proposed and may still be decided."""

    def blocks(self, stream_id: str) -> bool:
        """Whether the stream has parked events."""
        return stream_id in self._counts

    def stops(self, stream_id: str) -> bool:
        """Whether no more parked events of the stream are to be delivered again for now."""
        return stream_id in self._stopped

    def resume(self) -> None:
        """Allow replaying for all streams in which it had stopped."""
        self._stopped.clear()

    def joins(self, stream_id: str) -> bool:
        """Whether a later event of the stream is to be delivered after the parked ones that are being replayed."""
        total, replaying = self._counts.get(stream_id, (0, 0))
        return 0 < total == replaying

    def parked(self, item: Item, *, joins: bool) -> None:
        """Count a parked event. If it was being replayed, replaying its stream stops."""
        if item.replay:
            self._stopped.add(item.stream_id)
            self._count(item.stream_id, 0, -1)
        else:
            self._count(item.stream_id, 1, int(joins))
            if joins:
                self._joined.add(item.position)

    def revert(self, item: Item, *, was_parked: bool) -> None:
        """Undo `parked` or `settled`, because the command was not decided."""
        if not was_parked:
            if item.replay:
                self._count(item.stream_id, 1, 1)
        elif item.replay:
            self._stopped.discard(item.stream_id)
            self._count(item.stream_id, 0, 1)
        else:
            self._count(item.stream_id, -1, -int(item.position in self._joined))
            self._joined.discard(item.position)

    def replayed(self, item: Item) -> None:
        """Count a parked event that is being delivered again."""
        if item.position not in self._joined:
            self._count(item.stream_id, 0, 1)
        self._joined.discard(item.position)

    def settled(self, item: Item) -> None:
        """Stop counting a replayed event that was settled."""
        self._count(item.stream_id, -1, -1)

    def skipped(self, stream_id: str) -> None:
        """Stop counting a skipped event that was not being replayed."""
        self._count(stream_id, -1, 0)
        if not self.blocks(stream_id):
            self._stopped.discard(stream_id)

    def forget(self, stream_id: str) -> None:
        """Forget a stream that was deleted together with its parked events."""
        self.skipping = {at: each for at, each in self.skipping.items() if each != stream_id}
        self._counts.pop(stream_id, None)
        self._stopped.discard(stream_id)

    def _count(self, stream_id: str, more: int, more_replaying: int) -> None:
        total, replaying = self._counts.get(stream_id, (0, 0))
        total += more
        if total > 0:
            self._counts[stream_id] = (total, replaying + more_replaying)
        else:  # possibly below zero: events that were parked before the subscription was ordered were not counted
            self._counts.pop(stream_id, None)
