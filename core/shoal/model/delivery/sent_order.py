"""Knows in which order a subscription's events were sent, and so what an acknowledgement by position may settle.

Retries and replays are sent after events with higher positions. A consumer that names a position has handled what was
sent before that event, but a later delivery may still wait in its buffer.
"""

from __future__ import annotations

from shoal.errors import InvalidRequest
from shoal.model.delivery.item import Batch, Item
from shoal.model.delivery.transitions import Transitions


def order_of_delivery(item: Item) -> tuple[int, int]:
    """Return a key that sorts delivered events by their latest deliveries."""
    # Ranges are leased only while the window is empty, so their events came before all others.
    return 0 if item.batch is None else item.batch.number, item.position


class SentOrder:
    """Numbers the batches of one subscription, and remembers to which consumers the latest ones went."""

    def __init__(self, events: Transitions) -> None:
        self._events = events
        self._batches = 0
        self._highest = 0
        """The highest position that was leased."""
        self._last_consumer = self._former_consumer = ""
        self._former_highest = 0
        """What `_highest` was when `_last_consumer` took over from `_former_consumer`."""

    def next_batch(self, now_ms: int) -> Batch:
        """Begin a batch."""
        self._batches += 1
        return Batch(self._batches, now_ms, self._highest)

    def note_lease(self, consumer: str, highest: int) -> None:
        """Note that a consumer has leased events up to the position `highest`."""
        if consumer != self._last_consumer:
            self._former_consumer = self._last_consumer
            self._former_highest = self._highest
            self._last_consumer = consumer
        self._highest = max(self._highest, highest)

    def handled_through(self, position: int) -> list[Item]:
        """Return the events that a consumer has certainly handled if it acknowledges up to `position`.

        Raises InvalidRequest if the position is beyond the delivered events, or the events may be another consumer's.
        """
        events = self._events
        if events.options.strategy != "single":
            raise _needs_leases(f"the strategy is {events.options.strategy}")
        if position > max(events.changes.checkpoint, self._highest):
            raise InvalidRequest(
                f"position {position} is beyond the last delivered position ({self._highest or 'none'})",
                pointer="position",
            )
        items = events.window.in_acked_range(position)
        # The call names no consumer. It may be a late one of the former consumer, if that one has got as far. Then it
        # is harmless only if both consumers mean the same events.
        both = self._former_consumer, self._last_consumer
        if position <= self._former_highest and any((each.former, each.consumer) != both for each in items):
            raise _needs_leases(
                f"consumer {self._last_consumer!r} has taken over from {self._former_consumer!r}"
            )
        # The caller has received the event at `position`, and so all earlier grants of its series. Any other grant may
        # have been in a lost response, or have gone to a run of the program that has crashed.
        named = events.window.get(position)
        if named is not None and named.taken:
            received = [named.grant.series]
            last = order_of_delivery(named)
            items = [each for each in items if order_of_delivery(each) <= last]
        else:
            # The request may be a repeat, and the time at which its event was sent is no longer known.
            received = events.consumers.latest_series(self._last_consumer)
            items = [*filter(_came_in_order, items)]
        return [
            each for each in items if each.consumer == self._last_consumer and each.grant.series in received
        ]


def _came_in_order(item: Item) -> bool:
    """Return whether the event was certainly sent before all events with higher positions."""
    return (
        item.attempt == 1
        and not item.replay
        and (item.batch is None or item.position > item.batch.highest_before)
    )


def _needs_leases(reason: str) -> InvalidRequest:
    return InvalidRequest(
        f"{reason}, so an acknowledgement by position could settle events that another consumer has not processed: "
        "acknowledge by lease, with `ack_leases` or the field `leases`",
        pointer="position",
    )
