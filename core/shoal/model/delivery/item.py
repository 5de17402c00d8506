"""The delivery state of one event, and of the request and the batch with which a consumer has got it."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

from shoal.model.delivery.reasons import NODE_STOPPED
from shoal.model.rows import Row

READY: Final = 0
"""The event can be delivered now."""
WAITING: Final = 1
"""The event can be delivered again at `due_ms`."""
LEASED: Final = 2
"""The event is leased. Its ack timeout starts when it is next in line at the consumer, and ends at `due_ms`."""
SETTLING: Final = 3
"""The event was acknowledged, skipped or parked on this node, but that change is not replicated yet."""

PASSED_OVER_MS: Final = 2**53
"""The deadline of an event that waits until a consumer is free for its stream, and not for a time."""
TURN_MS: Final = PASSED_OVER_MS + 1
"""The deadline of a retry that is due, and waits for its turn (see `shoal.model.delivery.turns`)."""

NACK_REASON_CHARS: Final = 300
REPEATED_FAILURES: Final = 2
"""After this many failures, an event *keeps failing*."""


class Grant:
    """The events sent to a consumer in one pull request, or on one push connection if `pushed` is true.

    - `number` increases with each new grant.
    - `key` is the same for a pull request and its repeats, or empty.
    - `series` is the same for the grants that have reached one consumer without a gap: it has received each of them.
    - `current` is the event that the consumer is presumably working on. `ahead` lists the events sent after it.
    - `late` is true if the lease of `current` has expired and the consumer has not responded since.
    - `lapsed` lists the events that the consumer lost when that lease expired. Other consumers may take them.
    """

    __slots__ = (
        "ahead",
        "consumer",
        "current",
        "key",
        "lapsed",
        "last_seen_ms",
        "late",
        "number",
        "pushed",
        "series",
    )

    def __init__(self, consumer: str, number: int = 0, *, pushed: bool = False) -> None:
        self.consumer = consumer
        self.number = number
        self.pushed = pushed
        self.series = object()
        self.key = ""
        self.current: Item | None = None
        self.ahead: deque[Item] = deque()
        self.last_seen_ms = 0
        self.late = False
        self.lapsed: list[Item] = []

    def advance(self) -> Item | None:
        """Set `current` to the next event that is still leased, and return that event."""
        self.current = None
        while self.ahead and self.current is None:
            item = self.ahead.popleft()
            if item.state == LEASED and item.grant is self and not item.reached:
                self.current = item
        return self.current


NO_GRANT: Final = Grant("")
"""The placeholder in `Item.grant` for an event that this node has never leased."""


@dataclass(slots=True)
class Batch:
    """Events that were leased together, in ascending order of position.

    `number` increases with each batch. `highest_before` is the highest position of the earlier ones. `failures` counts
    the events in it that have failed once more.
    """

    number: int
    leased_ms: int
    highest_before: int
    failures: int = 0


class Item:
    """One event in the window: its position, its state, and its row until it is delivered.

    - `failures` counts the failed deliveries, and `reason` is that of the last. `forgiven` of them came before a
      requested replay. `failed_ms` is when this leader first knew of a failure.
    - `pending_failure` is the reason for a failure that will be counted only if the event is redelivered.
    - `attempt` is the number of the latest delivery. All attempts from number `since` on went to the same consumer.
    - `grant` identifies the consumer's request for which the event was last leased, and `batch` its batch. An event
      that was leased as part of a range has no batch.
    - `is_retry`: the event was last leased in the turn of the retries.
    - `before` and `after` are the event's neighbours in its stream, in an ordered subscription.
    - `reached`: the consumer has worked its way up to this event. `nacked`: the consumer has nacked it.
    - `held`: it waits behind a nacked event of its stream.
    - `former` is the consumer that had the event before the last one, unless it was nacked or held there.
    - `taken`: the event was leased from this window. `sent`: it was sent at least once.
    - `queued`: the event is in the redelivery queue.
    - `replay`: the event is stored in the table `parked`, but is still delivered. It does not hold back the checkpoint.
    - `stored`: the event is not a replay, but may be stored as parked.
    - `maybe_poison`: the event may have been in flight when a node crashed, and so may be a poison event.
    - `is_removed`: the event is being removed from the store, or is gone.
    - `report_loss` is set if a consumer had the event at its removal, so that it has not counted as lost yet.
    """

    __slots__ = (
        "after",
        "attempt",
        "batch",
        "before",
        "due_ms",
        "failed_ms",
        "failures",
        "forgiven",
        "former",
        "grant",
        "held",
        "is_removed",
        "is_retry",
        "maybe_poison",
        "nacked",
        "pending_failure",
        "position",
        "queued",
        "reached",
        "reason",
        "replay",
        "report_loss",
        "row",
        "sent",
        "since",
        "state",
        "stored",
        "stream_id",
        "taken",
        "version",
    )

    def __init__(self, position: int, stream_id: str, version: int, failures: int = 0) -> None:
        self.position = position
        self.stream_id = stream_id
        self.version = version
        self.failures = failures
        self.forgiven = self.failed_ms = 0
        self.attempt = failures
        self.row: Row | None = None
        self.state = READY
        self.grant = NO_GRANT
        self.batch: Batch | None = None
        self.since = failures + 1
        self.due_ms = 0
        self.reached = self.is_retry = False
        self.nacked = self.held = False
        self.former = self.reason = ""
        self.pending_failure = ""
        self.taken = False
        self.sent = False
        self.replay = False
        self.stored = False
        self.maybe_poison = self.is_removed = False
        self.report_loss: Callable[[], None] | None = None
        self.queued = False
        self.before: Item | None = None
        self.after: Item | None = None

    @property
    def is_passed_over(self) -> bool:
        """Whether the event was ready, but a consumer was busy with its stream."""
        return self.state == WAITING and self.due_ms == PASSED_OVER_MS

    @property
    def awaits_turn(self) -> bool:
        """Whether the event's retry is due, and waits only for its turn."""
        return self.state == WAITING and self.due_ms == TURN_MS

    def __lt__(self, other: Item) -> bool:
        return self.position < other.position

    @property
    def consumer(self) -> str:
        """The consumer that has leased the event, or was the last to lease it."""
        return self.grant.consumer

    @property
    def counted_failures(self) -> int:
        """The failures that count against `max_retries`."""
        return self.failures - self.forgiven

    @property
    def known_failures(self) -> int:
        """The counted failures, and the one that the next delivery will count."""
        return self.failures - self.forgiven + bool(self.pending_failure)

    @property
    def keeps_failing(self) -> bool:
        """Whether the event has failed so often that its retries take turns with other events."""
        return self.known_failures >= REPEATED_FAILURES

    @property
    def stored_attempts(self) -> int:
        """The highest attempt number so far. A replay counts on from it, so that lease tokens stay unique."""
        return max(self.failures, self.attempt)

    def resting_copy(self) -> Item:
        """Return a replay of this waiting event that knows its failures, but none of its deliveries."""
        copy = Item(self.position, self.stream_id, self.version, self.stored_attempts)
        copy.replay = True
        copy.state = WAITING
        copy.due_ms = self.due_ms
        copy.forgiven = copy.failures - self.counted_failures
        copy.failed_ms = self.failed_ms
        copy.reason = self.reason
        copy.pending_failure = self.pending_failure
        copy.maybe_poison = self.maybe_poison
        copy.is_removed = self.is_removed
        return copy

    def given_back(self) -> None:
        """Note that no consumer has the event any longer, although it is unprocessed. A removed event is now lost."""
        if self.report_loss is not None:
            report, self.report_loss = self.report_loss, None
            report()

    def count_attempt(self, consumer: str) -> None:
        """Note that the event is about to be leased to `consumer`."""
        self.taken = True
        self.attempt += 1
        if self.consumer != consumer:
            self.since = self.attempt
            self.former = "" if self.nacked or self.held else self.consumer

    def needs_isolation(self, max_retries: int) -> bool:
        """Whether the event must be delivered alone, so that a crash of the node counts against no other event."""
        # A *poison event* crashes the node whenever it is delivered. Delivering alone is slow, so a suspect may share
        # its first attempt with others, unless there are no retries and one failure would already park them all.
        # One that has last failed at a consumer did not crash its node. Its retries must not keep stopping others.
        is_suspect = self.maybe_poison and self.reason in ("", NODE_STOPPED)
        return is_suspect and (self.counted_failures > 0 or not max_retries)

    def mark_nacked(self, reason: str) -> None:
        """Note that a consumer has rejected the event."""
        self.nacked = True
        self.reason = reason[:NACK_REASON_CHARS]
        for behind in self.later():
            behind.held = True

    def unsettled_before(self) -> Item | None:
        """Return the nearest earlier item of the same stream that still needs an ack.

        Returns None if there is no such item, or if the subscription is not ordered.
        """
        item = self.before
        while item is not None and item.state == SETTLING:
            item = item.before
        return item

    def later(self) -> Iterator[Item]:
        """Yield the later items of the same stream. Yields nothing if the subscription is not ordered."""
        item = self.after
        while item is not None:
            yield item
            item = item.after
