"""A simple reference model of `Delivery`. It keeps one dict of events, and scans the dict for every query."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Any

from shoal.types import SubscriptionOptions


@dataclass(eq=False)
class Call:
    """The events that a pull or a push gave to its consumer, in the order in which they were sent."""

    consumer: str
    number: int
    pushed: bool = False
    sent: list[Event] = field(default_factory=list)
    """The events that the consumer has not reached yet."""
    at: Event | None = None
    last_seen_ms: int = 0
    lapsed: list[Event] = field(default_factory=list)
    late: bool = False


@dataclass(eq=False)
class Event:
    """The model leader's delivery state for one event of the subscription.

    `done` is "settled" or "parked", or "" while the event is unfinished. A consumer may settle the event with any lease
    in `leases`.
    """

    position: int
    stream_id: str
    done: str = ""
    failures: int = 0
    replay: bool = False
    maybe_poison: bool = False
    again: bool = False
    taken: bool = False
    aside: bool = False
    blamed: bool = False
    nacked: bool = False
    held: bool = False
    former: str = ""
    reached: bool = False
    lease: Any = None
    leases: list[Any] = field(default_factory=list)
    call: Call | None = None
    due_ms: int = 0
    pause_ms: int = 0
    holder: str = ""
    pending: bool = False
    blocked: bool = False
    """Whether it was parked on arrival, behind another event. A failed write does not undo that."""
    orphaned: bool = False
    """Whether its consumer has timed out during the lease. The lease then lasts until it expires."""

    @property
    def consumer(self) -> str:
        return self.call.consumer if self.call else ""


@dataclass
class Leader:
    """The model of how the leader delivers the events of one subscription."""

    options: SubscriptionOptions
    events: dict[int, Event] = field(default_factory=dict)
    consumers: list[str] = field(default_factory=list)
    calls: dict[str, Call] = field(default_factory=dict)
    stopped: set[str] = field(default_factory=set)
    now_ms: int = 0
    entered: int = 0
    active: str | None = None
    isolated: Event | None = None
    """The last event that was delivered alone. It stays alone even if the options change."""
    calling: set[str] = field(default_factory=set)
    finished: list[Event] = field(default_factory=list)
    last_activity: dict[str, tuple[int, int]] = field(default_factory=dict)

    # -- queries ---------------------------------------------------------------------------------

    def live(self) -> list[Event]:
        return [event for event in self.events.values() if event.lease]

    def open(self) -> list[Event]:
        return [event for _, event in sorted(self.events.items()) if not event.done]

    def stream(self, stream_id: str) -> list[Event]:
        return [event for _, event in sorted(self.events.items()) if event.stream_id == stream_id]

    def waiting(self) -> list[Event]:
        return [event for event in self.open() if not event.lease]

    def alone(self, event: Event) -> bool:
        return event.maybe_poison and (event.failures > 0 or self.options.max_retries == 0)

    def is_active(self, consumer: str) -> bool:
        first = [self.active] if self.options.strategy == "single" else self.consumers
        return consumer in first

    def due(self, consumer: str, now_ms: int) -> list[Event]:
        """The events that the consumer may receive, in order, ignoring limits and possible poison events."""
        found: list[Event] = []
        left = [each for each in self.waiting() if each.pause_ms <= now_ms and self._may_have(consumer, each)]
        left.sort(key=lambda each: not each.again)
        while event := next((each for each in left if self._is_next(each, found)), None):
            left.remove(event)
            found.append(event)
        return found

    def _is_next(self, event: Event, batch: list[Event]) -> bool:
        """Whether the order of its stream lets `event` follow the events in `batch`."""
        before = [each for each in self.stream(event.stream_id) if each.position < event.position]
        return not self.options.ordered or all(each.done or each in batch for each in before)

    def _may_have(self, consumer: str, event: Event) -> bool:
        if self.options.strategy != "by_stream" and not self.options.ordered:
            return True
        return {each.holder for each in self.stream(event.stream_id)} <= {"", consumer}

    def may_deliver(self, event: Event, in_flight: int) -> bool:
        return not (self.alone(event) and in_flight)

    # -- state changes ---------------------------------------------------------------------------

    def enter(self, consumer: str, *, pushed: bool) -> None:
        self.entered += 1
        self.calling.add(consumer)
        self.active = self.active or consumer
        self.calls[consumer] = Call(consumer, self.entered, pushed)
        if consumer not in self.consumers:
            self.consumers.append(consumer)
            self.last_activity.pop(consumer, None)

    def keep_consumers(self, names: Collection[str]) -> None:
        self.consumers = [name for name in self.consumers if name in names]
        for event in self.live():
            event.orphaned |= event.consumer not in names
        if self.active not in self.consumers:
            self.active = next((name for name in self.consumers if name in self.calling), None)

    def acked_through(self, position: int) -> list[Event]:
        finished = [] if self.options.strategy == "single" else self.finished
        known = [
            each for each in (*finished, *self.events.values()) if each.taken and each.position <= position
        ]
        if not known:
            return []
        last = max(reversed(known), key=lambda each: each.position)
        found = [each for each in self.open() if each in known and (each.aside or not each.replay)]
        if any(each.lease and each.consumer == last.former for each in found):
            return []
        return [
            each for each in found if each.consumer == last.consumer and not each.nacked and not each.held
        ]

    def refuses(self, consumer: str) -> bool:
        """Whether the consumer must get no more events, because it is overdue in acking the events pushed to it."""
        return self.calls[consumer].pushed and self.calls[consumer].late

    def deliver(self, event: Event, consumer: str, lease: Any, now_ms: int) -> None:
        call = self.calls[consumer]
        event.leases = [*event.leases, lease] if event.consumer == consumer else [lease]
        event.former = event.former if event.consumer == consumer else event.consumer
        event.taken = event.again = True
        event.pause_ms = 0
        if self.alone(event):
            self.isolated = event
        self.assign(event, call, lease, now_ms)

    def assign(self, event: Event, call: Call, lease: Any, now_ms: int) -> None:
        event.lease, event.call, event.holder = lease, call, call.consumer
        event.reached = event.nacked = event.held = event.orphaned = False
        call.sent.append(event)
        if call.at is None:
            self.resume(call, now_ms)

    def resume(self, call: Call, now_ms: int) -> None:
        """Simulates the consumer starting the next event leased by `call`, and starts its ack timeout."""
        waiting = [event for event in call.sent if event.lease and event.call is call and not event.reached]
        call.at = waiting[0] if waiting else None
        call.sent = call.sent[call.sent.index(call.at) + 1 :] if call.at else []
        if call.at:
            call.at.reached, call.at.due_ms = True, now_ms + self.options.ack_timeout_ms

    def receive(self, event: Event, now_ms: int) -> None:
        """Updates the model when a consumer acks or nacks the event, or extends its lease."""
        call = event.call
        if call is None:
            return
        call.last_seen_ms = now_ms
        if call.consumer in self.consumers:
            self.last_activity[call.consumer] = (call.number, now_ms)
        lapsed, call.lapsed, call.late = call.lapsed, [], False
        for each in lapsed if call.consumer in self.consumers else []:
            ready = not each.lease and not each.done and each.pause_ms <= now_ms and each.call is call
            if ready and self._may_have(call.consumer, each) and not self._is_behind(each, call):
                each.blamed = False
                self.assign(each, call, each.leases[-1], now_ms)
        while event.lease and not event.reached:
            self.resume(call, now_ms)

    def busy_ms(self, call: Call) -> int:
        """Returns when the consumer last acted on an event delivered by the request `call` or an earlier request."""
        number, last_seen_ms = (
            self.last_activity.get(call.consumer, (0, 0)) if call.consumer in self.consumers else (0, 0)
        )
        return max(call.last_seen_ms, last_seen_ms if number <= call.number else 0)

    def _is_behind(self, event: Event, call: Call) -> bool:
        """Whether `event` must wait for an earlier event of its stream, in an ordered subscription.

        `event` need not wait for earlier events that are settled, or that are leased by the same `call`.
        """
        before = [each for each in self.stream(event.stream_id) if each.position < event.position]
        return self.options.ordered and any(
            not each.done and not (each.lease and each.call is call) for each in before
        )

    def requeue(self, event: Event) -> None:
        event.lease, event.holder, event.again = None, "", True

    def release_slot(self, event: Event, now_ms: int) -> None:
        """Handles the end of the lease of `event`.

        A consumer that was working on `event` moves on to its next event.
        """
        if event.call and event.call.at is event:
            self.resume(event.call, now_ms)

    def requeue_all(self, events: list[Event], now_ms: int) -> None:
        for event in events:
            if event.lease:
                self.requeue(event)
                self.release_slot(event, now_ms)

    def blame(self, event: Event) -> bool:
        """Counts a failed delivery of the event, and parks it if no retries remain. Returns whether it was parked."""
        event.blamed = False
        event.failures += 1
        if event.failures > self.options.max_retries:
            self.put_aside(event)
            return True
        return False

    def fail(self, event: Event, now_ms: int, pause_ms: int) -> None:
        event.failures += 1
        event.blamed = False
        event.taken = True
        if event.failures > self.options.max_retries:
            self.put_aside(event)
            return
        event.nacked = True
        for each in self.stream(event.stream_id):
            each.held |= self.options.ordered and each.position > event.position
        was_leased = event.lease
        self.requeue(event)
        if was_leased:
            self.release_slot(event, now_ms)
        event.pause_ms = now_ms + pause_ms if pause_ms else 0
        self.requeue_later_events(event, now_ms)

    def requeue_later_events(self, event: Event, now_ms: int) -> None:
        behind = [each for each in self.stream(event.stream_id) if each.position > event.position]
        if self.options.ordered:
            self.requeue_all(behind, now_ms)

    def put_aside(self, event: Event) -> None:
        self.park(event)
        for each in self.stream(event.stream_id):
            if self.options.ordered and each.position > event.position and not each.done:
                self.park(each)

    def park(self, event: Event) -> None:
        was_leased = event.lease
        self.requeue(event)
        event.done, event.pending = "parked", True
        if was_leased:
            self.release_slot(event, self.now_ms)
        if event.replay and self.options.ordered:
            self.stopped.add(event.stream_id)

    def settle(self, event: Event) -> None:
        """Settles the event.

        The event's stream stays assigned to the same consumer until the settlement is committed.
        """
        if not event.done:
            was_leased = event.lease
            event.done, event.pending, event.lease = "settled", True, None
            if was_leased:
                self.release_slot(event, self.now_ms)

    def expire(self, now_ms: int) -> None:
        self.now_ms = now_ms
        for event in [
            event for event in self.open() if event.lease and event.reached and event.due_ms <= now_ms
        ]:
            if event.lease and event.due_ms <= now_ms:
                self._expire_lease(event, now_ms)

    def _expire_lease(self, event: Event, now_ms: int) -> None:
        """Handles the end of an event's lease.

        If the consumer has skipped the event, only this lease expires. If the consumer is still processing the event
        and was recently active, the lease is extended. Otherwise the leases of the events queued behind this one
        expire. This event's lease then expires too, unless the event is on its last attempt in the latest call of a
        consumer that is still present.
        """
        call, lapsed = event.call, [event]
        assert call is not None
        if call.at is event:
            if self.busy_ms(call) + self.options.ack_timeout_ms > now_ms:
                event.due_ms = self.busy_ms(call) + self.options.ack_timeout_ms
                return
            last = event.failures >= self.options.max_retries
            if last and call.consumer in self.consumers and self.calls[call.consumer] is call:
                event.due_ms = now_ms + self.options.ack_timeout_ms
                lapsed = []
            lapsed += [each for each in call.sent if each.lease and each.call is call and not each.reached]
            call.sent, call.lapsed, call.late = [], call.lapsed + lapsed, True
        event.blamed = event in lapsed
        self.requeue_all(lapsed, now_ms)
        self.requeue_later_events(event, now_ms)

    def leave(self, consumer: str, now_ms: int, *, lost: bool) -> None:
        self.now_ms = now_ms
        mine = [
            each for each in self.open() if each.lease and each.consumer == consumer and not each.orphaned
        ]
        self.keep_consumers({*self.consumers} - {consumer})
        if lost and mine:
            mine[0].blamed = True
        self.requeue_all(mine, now_ms)

    def state(self, event: Event) -> str:
        if event.done:
            return event.done
        return "leased" if event.lease else "waiting" if event.pause_ms > self.now_ms else "ready"

    def extend(self, events: list[Event], now_ms: int) -> bool:
        """Extends the events' leases. Returns False, and extends none, if a consumer has lost its lease."""
        for event in events:
            self.receive(event, now_ms)
        if any(event.call and not event.lease for event in events):
            return False
        for event in events:
            if event.lease:
                event.reached, event.due_ms = True, now_ms + self.options.ack_timeout_ms
            elif not event.nacked:
                event.again, event.pause_ms = True, now_ms + self.options.ack_timeout_ms
        return True

    def decided(self, positions: list[int]) -> None:
        for position in positions:
            self.finished.append(self.events.pop(position))
        if not self.events:
            self.finished.clear()

    def undone(self, positions: list[int], leases: dict[int, Any], now_ms: int) -> None:
        """Undoes the settling (ack, skip or park) of events, because the log entry that recorded it was not committed.

        An event keeps its lease if the lease has not expired and its consumer is still present. The other events are
        redelivered.
        """
        for position in sorted(positions):
            event = self.events[position]
            if event.blocked:
                event.pending = True
                continue
            event.pending = event.orphaned = False
            event.pause_ms = 0
            event.again = True
            if event.done == "parked":
                self.stopped.discard(event.stream_id)
            lease, event.done = leases.get(position), ""
            if lease and event.due_ms > now_ms and event.consumer in self.consumers:
                event.lease, event.reached = lease, True
            else:
                event.holder = ""
                self.requeue_later_events(event, now_ms)
