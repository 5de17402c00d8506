"""Hypothesis rules that act as consumers, for the test that compares `Delivery` with a reference model."""

from __future__ import annotations

import contextlib
from itertools import takewhile
from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from shoal.errors import AlreadyExists, InvalidRequest, LeaseExpired
from shoal.model.delivery import settlement as settlement_module
from shoal.model.delivery.delivery import Delivery
from shoal.model.delivery.lease_tokens import Lease
from shoal.model.delivery.settlement import SETTLED_AHEAD
from tests.support.fixtures.delivery import Replica, row_of, state_of
from tests.support.simulation.delivery_model import Event, Leader

CONSUMERS = ["ann", "bob", "cyd"]
STREAMS = "abc"
names = st.sampled_from(CONSUMERS)
some_options = st.fixed_dictionaries(
    {
        "ack_timeout_ms": st.sampled_from([100, 1_000]),
        "max_in_flight": st.sampled_from([1, 2, 5, 100]),
        "max_retries": st.sampled_from([0, 1, 3]),
        "backoff_ms": st.sampled_from([(), (50,), (10, 400)]),
        "consumer_timeout_ms": st.just(5_000),
    }
)
picks = st.lists(st.integers(0, 30), min_size=1, max_size=4)
rarely = st.sampled_from([False, False, False, True])
mostly = st.sampled_from([True, True, True, False])


class ConsumersMachine(RuleBasedStateMachine):
    strategy: Any = "single"
    ordered = False

    @initialize(options=some_options, settled_ahead=st.sampled_from([0, 2, SETTLED_AHEAD]))
    def begin(self, options: dict[str, Any], settled_ahead: int) -> None:
        settlement_module.SETTLED_AHEAD = settled_ahead
        self.now_ms = 1_000
        self.term = 1
        self.log: list[tuple[int, str]] = []
        self.replica = Replica(state_of(strategy=self.strategy, ordered=self.ordered, **options))
        self.given: list[Lease] = []
        self.ever_delivered: set[int] = set()
        self.ever_settled: set[int] = set()
        self.first_deliveries: list[int] = []
        self.proposal_in_flight: Any = None
        self._lead(Delivery(self.replica.state, 1), maybe_poison_through=0)
        self.append(["a", "b", None, "a", "c", "a", "b"])
        self.enter("ann", rests=False)

    def _lead(self, delivery: Delivery, *, maybe_poison_through: int) -> None:
        self.delivery = delivery
        self.leader = Leader(delivery.options)
        self.maybe_poison_through = self.maybe_poison_replays_through = maybe_poison_through
        self.leader.now_ms = self.now_ms
        self.early: set[int] = set()
        self.extended: dict[int, int] = {}
        self.settled_known = set(self.replica.state.settled)
        self.failures_known = dict(self.replica.state.attempts)
        self.last_replay = 0
        self.proposal_in_flight = None

    # -- events come, consumers come and go ------------------------------------------------------

    @rule(events=st.lists(st.sampled_from([*STREAMS, None]), min_size=1, max_size=6))
    def append(self, events: list[str | None]) -> None:
        for stream_id in events:
            self.replica.position += 1
            self.replica.epoch_us += 1
            if stream_id is not None:
                self.log.append((self.replica.position, stream_id))

    @rule(name=names, rests=st.booleans(), pushed=st.booleans())
    def enter(self, name: str, rests: bool, pushed: bool = False) -> None:
        with contextlib.suppress(AlreadyExists):
            self.delivery.consumers.begin_call(name, self.now_ms, pushed=pushed)
            self.leader.enter(name, pushed=pushed)
        if rests:
            self.delivery.consumers.end_call(name, self.now_ms)
            self.leader.calling.discard(name)

    @rule(name=names, lost=st.booleans())
    def leave(self, name: str, lost: bool) -> None:
        self.delivery.leave(name, self.now_ms, lost=lost)
        if name in self.leader.consumers:
            self.leader.leave(name, self.now_ms, lost=lost)

    @rule(more_ms=st.sampled_from([10, 60, 150, 1_000, 6_000]))
    def advance_time(self, more_ms: int) -> None:
        self.now_ms += more_ms
        self._expire()

    def _expire(self) -> None:
        self.delivery.expire(self.now_ms)
        self.leader.expire(self.now_ms)
        self.leader.keep_consumers(self.delivery.consumers.names)

    # -- delivering ------------------------------------------------------------------------------

    def _offer(self, count: int) -> None:
        first = self.delivery.scanned
        found = [each for each in self.log if each[0] > first][: min(count, self.delivery.capacity())]
        scanned = found[-1][0] if found else self.replica.position
        self.delivery.offer([row_of(*each) for each in found], scanned)
        for position, stream_id in found:
            if position not in self.settled_known:
                self._admit(Event(position, stream_id))
        self.early = {position for position in self.early if position > scanned}

    def _admit(self, event: Event) -> None:
        event.maybe_poison = event.position <= self.maybe_poison_through
        event.failures = self.failures_known.get(event.position, 0)
        self.leader.events[event.position] = event
        if event.position in self.early:
            self.leader.settle(event)
        elif self.leader.options.ordered and self._is_behind_parked(event):
            event.blocked = True
            self.leader.park(event)
        elif event.maybe_poison and event.failures > self.leader.options.max_retries:
            self.leader.put_aside(event)
        else:
            self._keep_extension(event)

    def _is_behind_parked(self, event: Event) -> bool:
        """Whether an earlier event of the stream is parked, and no later one is being replayed."""
        parked = [at for at in self._parked_here() if dict(self.log)[at] == event.stream_id]
        replays = [each for each in self.leader.stream(event.stream_id) if each.replay and not each.done]
        return any(at < event.position for at in parked) and all(
            each.position < event.position for each in replays
        )

    def _keep_extension(self, event: Event) -> None:
        """If an earlier leader extended the event's lease, delays the redelivery until that lease expires."""
        if (due_ms := self.extended.get(event.position, 0)) > self.now_ms:
            event.pause_ms, event.again = due_ms, True

    def _parked_here(self) -> set[int]:
        """The positions that the leader considers parked, whether or not that is committed yet."""
        events = self.leader.events.items()
        mine = {position for position, event in events if event.done == "parked" or event.replay}
        gone = {position for position, event in events if event.done != "parked" and not event.replay}
        gone |= {position for position, event in events if event.done == "settled"}
        return (set(self.replica.parked) | mine) - gone

    @rule()
    def load_replays(self) -> None:
        if not self.delivery.replays_wanted:
            return
        self.delivery.replays_wanted = False
        replaying = self.replica.replaying()
        self.delivery.offer_parked(replaying)
        for position, stream_id, failures in replaying:
            if position not in self.leader.events:
                event = Event(position, stream_id, failures=failures, replay=True, again=True)
                event.maybe_poison = position <= self.maybe_poison_replays_through
                self.leader.events[position] = event
                self.last_replay = max(self.last_replay, position)
                if self.leader.options.ordered and stream_id in self.leader.stopped:
                    event.blocked = True
                    self.leader.park(event)
                else:
                    self._keep_extension(event)

    @rule(name=names, count=st.integers(1, 8), loads=mostly)
    def pull(self, name: str, count: int, loads: bool) -> None:
        self._expire()
        if loads:
            self.load_replays()
        self._offer(count)
        self._pull(name, count)

    def _pull(self, name: str, count: int) -> list[int]:
        gets = self.leader.is_active(name) and not self.leader.refuses(name)
        due = self.leader.due(name, self.now_ms) if gets else []
        in_flight = len(self.leader.live())
        alone = self.leader.isolated in self.leader.live()
        limit = self.leader.options.max_in_flight - in_flight
        items = self.delivery.lease(name, count, self.now_ms)
        due = [event for event in due if not self._is_parked_for_blame(event)]
        if self.ordered:
            # A replay waits for the scan, which may still find earlier events of its stream.
            unread = range(self.delivery.scanned + 1, self.last_replay + 1)
            due = list(takewhile(lambda each: each.position not in unread, due))
        assert [item.position for item in items] == [each.position for each in due[: len(items)]]
        assert len(items) <= max(0, min(count, limit))
        deliverable = due and not alone and self.leader.may_deliver(due[0], in_flight)
        assert bool(items) == bool(deliverable and limit > 0)
        for event, item in zip(due, items, strict=False):
            assert self.leader.may_deliver(event, in_flight)
            assert len(items) == 1 or not self.leader.alone(event)
            self._delivered(event, name, self.delivery.lease_of(item), item.attempt)
        if self.delivery.must_record(items):
            self._decide("confirm")
            self._settle("confirm")
        return [item.position for item in items]

    def _is_parked_for_blame(self, event: Event) -> bool:
        """Whether the event is parked because it, or an earlier event of its stream, failed too often."""
        item = self.delivery._window.get(event.position)
        if event.blamed and not event.done and item is not None and not item.pending_failure:
            self.leader.blame(event)
        return bool(event.done)

    def _delivered(self, event: Event, name: str, lease: Lease, attempt: int) -> None:
        assert lease not in self.given
        assert attempt == lease.attempt
        if not event.again:
            streams = self.leader.options.ordered or self.leader.options.strategy == "by_stream"
            later = [at for at in self.first_deliveries if at > event.position]
            assert not [at for at in later if not streams or dict(self.log)[at] == event.stream_id]
            self.first_deliveries.append(event.position)
        self.given.append(lease)
        self.ever_delivered.add(event.position)
        self.leader.deliver(event, name, lease, self.now_ms)

    # -- settling --------------------------------------------------------------------------------

    def _picked(self, numbers: list[int], now: bool) -> list[Lease]:
        """Picks one lease for each of the random `numbers`.

        If `now` is true and some leases are currently held, it picks among those. Otherwise it picks among all leases
        ever granted.
        """
        held = [event.lease for event in self.leader.live()]
        given = held if held and now else self.given
        return [given[-1 - number % len(given)] for number in numbers]

    def _lease_status(self, lease: Lease) -> str:
        """Returns the status that `lease` should have: "held", "settled", "expired" or "early".

        "early" means that a previous leader issued the lease, and the current leader has not loaded its event yet.
        """
        event = self.leader.events.get(lease.position)
        if lease.generation != self.delivery.generation:
            return "expired"
        if event is None:
            settled = (
                lease.position <= self.delivery.checkpoint
                or lease.position in self.settled_here()
                or lease.position in self.early
            )
            return "settled" if settled else "early" if lease.term < self.term else "expired"
        if event.done:
            return "settled"
        if lease in event.leases or (lease.term < self.term and event.call is None):
            return "held"
        return "expired"

    def settled_here(self) -> set[int]:
        """Returns the positions that `Delivery` has scanned so far, plus the positions known to be settled.

        A returned position counts as settled only when `Delivery` no longer tracks it in its window.
        """
        return {at for at, _ in self.log if at <= self.delivery.scanned} | self.settled_known

    @precondition(lambda self: self.given)
    @rule(numbers=picks, now=mostly)
    def ack(self, numbers: list[int], now: bool) -> None:
        leases = self._picked(numbers, now)
        self._call(leases, "skip", lambda: self.delivery.ack(leases, self.now_ms, self.replica.position))

    @precondition(lambda self: self.given)
    @rule(
        numbers=picks,
        action=st.sampled_from(["retry", "retry", "park", "skip"]),
        delay_ms=st.sampled_from([None, 0, 100]),
        now=mostly,
    )
    def nack(self, numbers: list[int], action: Any, delay_ms: int | None, now: bool) -> None:
        leases = self._picked(numbers, now)
        head = self.replica.position
        self._call(
            leases,
            action,
            lambda: self.delivery.nack(leases, action, self.now_ms, head, delay_ms=delay_ms),
            delay_ms,
        )

    def _call(self, leases: list[Lease], action: str, call: Any, delay_ms: int | None = None) -> None:
        self._expire()
        statuses = {lease: self._lease_status(lease) for lease in leases}
        if "expired" in statuses.values() or (action != "skip" and "early" in statuses.values()):
            try:
                call()
            except LeaseExpired:
                return
            raise AssertionError(statuses)
        call()
        held = [self.leader.events[lease.position] for lease in statuses if statuses[lease] == "held"]
        for event in dict.fromkeys(held):
            self.leader.receive(event, self.now_ms)
        states = {event.position: self.leader.state(event) for event in held}
        for lease, where in statuses.items():
            if where == "early":
                self.early.add(lease.position)
                self.ever_settled.add(lease.position)
        for position, state in sorted(states.items()):
            event = self.leader.events[position]
            if action == "skip" or state == self.leader.state(event):
                self._settled(event, action, delay_ms)

    def _settled(self, event: Event, action: str, delay_ms: int | None) -> None:
        if action == "skip":
            self.leader.settle(event)
            self.ever_settled.add(event.position)
        elif action == "park":
            event.failures += 1
            self.leader.put_aside(event)
        elif not event.nacked:
            steps = self.leader.options.backoff_ms
            pause = steps[min(event.failures, len(steps) - 1)] if steps else 0
            self.leader.fail(event, self.now_ms, pause if delay_ms is None else delay_ms)

    @precondition(lambda self: self.given)
    @rule(numbers=picks, now=mostly)
    def extend(self, numbers: list[int], now: bool) -> None:
        self._expire()
        leases = self._picked(numbers, now)
        statuses = {lease: self._lease_status(lease) for lease in leases}
        fine = "expired" not in statuses.values()
        if fine:
            held = [self.leader.events[lease.position] for lease in statuses if statuses[lease] == "held"]
            fine = self.leader.extend(list(dict.fromkeys(held)), self.now_ms)
        try:
            self.delivery.extend(leases, self.now_ms, self.replica.position)
        except LeaseExpired:
            assert not fine, statuses
            return
        assert fine, statuses
        for lease, where in statuses.items():
            if where == "early":
                self.extended[lease.position] = self.now_ms + self.leader.options.ack_timeout_ms

    @rule(numbers=st.integers(0, 5))
    def ack_through(self, numbers: int) -> None:
        taken = [event.position for event in self.leader.events.values() if event.taken and not event.replay]
        position = sorted(taken)[-1 - numbers % len(taken)] if taken else self.replica.position + 1
        fresh = [lease.position for lease in self.given if lease.term == self.term]
        if position > max([*fresh, self.delivery.checkpoint]):
            with contextlib.suppress(InvalidRequest):
                self.delivery.ack_through(position)
                assert not taken or position <= max(taken)
            return
        with contextlib.suppress(InvalidRequest):
            self.delivery.ack_through(position)
            for event in self.leader.acked_through(position):
                self.leader.receive(event, self.now_ms)
                self.leader.settle(event)
                self.ever_settled.add(event.position)
