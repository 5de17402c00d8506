"""Events that are leased as a range behave exactly like events that are leased one by one."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from shoal.errors import ShoalError
from shoal.model.delivery.delivery import Delivery
from shoal.model.delivery.intake import Inheritance
from shoal.model.delivery.lease_tokens import read_lease
from tests.support.fixtures.delivery import Bench, Replica, row_of, state_of
from tests.support.simulation.seeds import FIRST_SEED

CONSUMERS = ("ann", "bob")


class Leader:
    """Makes seeded random calls to a `Delivery`, as a dispatcher would.

    If `ranges` is true, the `Delivery` may track consecutive leases as one range.
    """

    def __init__(self, seed: int, *, ranges: bool) -> None:
        self.random, self.ranges = Random(seed), ranges
        self.replica = Replica(state_of(**self.options()))
        self.replica.position = 1_000_000
        self.term, self.now_ms, self.range_acks = 1, 0, 0
        self.delivery = Delivery(self.replica.state, self.term)
        self.unacked: list[str] = []
        self.given: list[str] = []
        self.settlement: Any = None

    def options(self) -> dict[str, Any]:
        return {
            "strategy": self.random.choice(["single", "round_robin", "by_stream"]),
            "ordered": self.random.random() < 0.4,
            "max_in_flight": self.random.choice([3, 100, 100]),
            "max_retries": self.random.choice([0, 3]),
            "ack_timeout_ms": 100,
            "consumer_timeout_ms": self.random.choice([50, 1_000]),
        }

    def step(self) -> tuple[Any, ...]:
        """Make one random call on the `Delivery`, and return the result and the observable state.

        The state is read without splitting any leased range into individual leases.
        """
        usual = [self.pull, self.ack_in_order, self.ack_in_order, self.replicate, self.replicate, self.wait]
        rare = [self.ack, self.nack, self.extend, self.leave, self.change, self.release]
        rare += [self.ack_through, self.find, self.is_settled, self.positions, self.restart, self.replay]
        call = self.random.choice(usual if self.random.random() < 0.85 else rare)
        try:
            result = call()
        except ShoalError as error:
            result = repr(error)
        it = self.delivery
        counts = (
            it.in_flight,
            it.waiting,
            it.intake.capacity(),
            it.unreplicated,
            it.sender.delivered,
            it.sender.redeliveries,
        )
        progress = (it.checkpoint, it.settled_through, it.next_deadline_ms(), it.is_idle, it.is_full)
        leased = [it.consumers.leased(name) for name in CONSUMERS]
        return call.__name__, result, counts, progress, leased, self.replica.state, self.replica.parked

    def pull(self) -> list[str]:
        delivery, name = self.delivery, CONSUMERS[self.random.random() < 0.1]
        delivery.consumers.begin_call(name, self.now_ms, pushed=self.random.random() < 0.3)
        delivery.consumers.continue_series(name, None if self.random.random() < 0.8 else "lost")
        count, tokens = self.random.randint(1, 6), list[str]()
        for _ in range(self.random.randint(1, 2)):
            after = delivery.intake.scanned // 2  # only even positions match
            rows = [row_of(2 * at, "abc"[at % 3]) for at in range(after + 1, after + 1 + count)]
            rows = rows[: max(0, count - delivery.sender.ready(name))]
            batch = delivery.sender.lease_range(name, rows, self.now_ms) if self.ranges else []
            delivery.intake.offer(() if batch else rows, 2 * (after + len(rows)))
            if not batch:
                items = delivery.sender.lease(name, count, self.now_ms)
                delivery.sender.mark_sent(items)
                batch = [delivery.sender.lease_of(item).token for item in items]
            tokens += batch
            if self.random.random() < 0.8:
                break
        if tokens:
            delivery.consumers.remember_pull(name, "", tokens[-1])
        delivery.consumers.end_call(name, self.now_ms)
        self.unacked += tokens
        self.given += tokens
        return tokens

    def ack_in_order(self) -> None:
        count = self.random.choice([1, 2, 100, 100])
        tokens, self.unacked = self.unacked[:count], self.unacked[count:]
        if self.random.random() < 0.3:
            tokens.reverse()
        if self.delivery.ack_range(tokens, self.now_ms):
            self.range_acks += 1
        else:
            self.delivery.leases.ack([*map(read_lease, tokens)], self.now_ms, self.replica.position)

    def some_leases(self) -> list[Any]:
        recent = self.given[-6:]
        return [*map(read_lease, self.random.sample(recent, min(2, len(recent))))]

    def ack(self) -> None:
        leases = self.some_leases()
        if not self.delivery.ack_range([lease.token for lease in leases], self.now_ms):
            self.delivery.leases.ack(leases, self.now_ms, self.replica.position)

    def nack(self) -> None:
        action: Any = self.random.choice(["retry", "park", "skip"])
        self.delivery.leases.nack(self.some_leases(), action, self.now_ms, self.replica.position)

    def extend(self) -> None:
        self.delivery.leases.extend(self.some_leases(), self.now_ms, self.replica.position)

    def release(self) -> None:
        self.delivery.leases.return_leases(self.some_leases())

    def ack_through(self) -> None:
        self.delivery.leases.ack_through(
            max(0, self.delivery.intake.scanned - self.random.randint(0, 4)), self.now_ms
        )

    def find(self) -> list[Any]:
        return sorted(
            self.delivery.leases.find([(stream_id, self.delivery.intake.scanned) for stream_id in "abc"])
        )

    def is_settled(self) -> list[bool]:
        return [self.delivery.leases.is_settled(lease.position) for lease in self.some_leases()]

    def positions(self) -> set[int]:
        return self.delivery.leases.handed_out() | self.delivery.window.positions()

    def leave(self) -> None:
        self.delivery.leases.leave(
            self.random.choice(CONSUMERS), self.now_ms, lost=self.random.random() < 0.5
        )

    def wait(self) -> list[str]:
        self.now_ms += self.random.choice([1, 10, 60, 100])
        return self.delivery.expire(self.now_ms)

    def change(self) -> None:
        self.delivery.change(state_of(**self.options()).options)

    def replay(self) -> None:
        self.replica.replay()
        self.delivery.stored.take_followed(3)
        self.delivery.stored.offer(self.replica.replaying())

    def replicate(self) -> None:
        if self.settlement is None:
            self.settlement = self.delivery.take_settlement()
        elif self.random.random() < 0.25:
            self.delivery.revert(self.now_ms)
            self.settlement = None
        else:
            self.replica.settle(self.settlement, self.delivery.generation)
            self.delivery.confirm()
            self.settlement = None

    def restart(self) -> None:
        self.term += 1
        through = self.random.choice([0, self.delivery.intake.scanned])
        extended = {lease.position: self.now_ms + 50 for lease in self.some_leases()[:1]}
        self.delivery = Delivery(
            self.replica.state,
            self.term,
            Inheritance(through, self.random.choice([{}, extended])),
        )
        self.settlement = None


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [200, pytest.param(5_000, marks=pytest.mark.soak)])
def test_ranges_change_nothing_that_a_consumer_or_the_log_can_see(seeds: int) -> None:
    range_acks = 0
    for seed in range(FIRST_SEED, FIRST_SEED + seeds):
        with_ranges, without = Leader(seed, ranges=True), Leader(seed, ranges=False)
        for step in range(50):
            assert with_ranges.step() == without.step(), f"seed {seed}, step {step}"
        range_acks += with_ranges.range_acks
    assert range_acks > seeds / 2


def test_a_push_consumer_that_let_a_lease_expire_gets_no_range() -> None:
    bench = Bench("a", "ann", strategy="round_robin", ack_timeout_ms=100)
    bench.delivery.consumers.begin_call("bob", 0, pushed=True)
    assert bench.more("bob") == [1]
    bench.later(100)
    assert bench.lease("ann") == [1]
    bench.ack(1)
    bench.settle()
    bench.delivery.leases.leave("ann", bench.now_ms, lost=False)
    assert bench.delivery.sender.lease_range("bob", [row_of(2)], bench.now_ms) == []
