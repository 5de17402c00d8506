"""Tests that nodes remember lease extensions for a limited time, so that the next leader can honour them."""

from __future__ import annotations

import pytest

from shoal.model.machine.subscriptions import SubscriptionChanged, SubscriptionState
from shoal.store.subscriptions import lease_extensions
from shoal.store.subscriptions.lease_extensions import LeaseExtensions
from shoal.types import SubscriptionOptions
from tests.support.fixtures.subscription_changes import subscription


class Receiver:
    """Tracks the lease extensions that a node receives. Uses a fake clock and an ack timeout of 100 ms."""

    def __init__(self) -> None:
        self.now_ms = 0
        self.extensions = LeaseExtensions(lambda: self.now_ms)

    def state(self, generation: int = 7) -> SubscriptionState:
        return subscription("sub", generation=generation, options=SubscriptionOptions(ack_timeout_ms=100))

    def extend(self, *positions: int, generation: int = 7) -> None:
        self.extensions.changed(SubscriptionChanged(self.state(generation), extended=[*positions]))


@pytest.fixture
def receiver() -> Receiver:
    return Receiver()


def test_a_recently_extended_lease_gets_a_full_timeout_from_the_leader_change(receiver: Receiver) -> None:
    receiver.extend(1, 2)
    receiver.now_ms = 150
    receiver.extend(2)
    assert receiver.extensions.deadlines(receiver.state()) == {1: 250, 2: 250}
    receiver.now_ms = 200
    assert receiver.extensions.deadlines(receiver.state()) == {2: 300}


def test_old_and_excess_extensions_are_dropped(receiver: Receiver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease_extensions, "MAX_EXTENDED", 5)
    for position in range(100):
        receiver.now_ms += 10
        receiver.extend(position)
    assert [*receiver.extensions.deadlines(receiver.state())] == [95, 96, 97, 98, 99]
    receiver.now_ms += 200
    receiver.extend(5)
    assert receiver.extensions._extended["sub"][1] == {5: receiver.now_ms}


def test_extensions_belong_to_one_generation_of_the_subscription(receiver: Receiver) -> None:
    receiver.extend(1)
    receiver.extend(2, generation=8)
    assert receiver.extensions.deadlines(receiver.state(7)) == {}
    assert receiver.extensions.deadlines(receiver.state(8)) == {2: 100}
    receiver.extensions.forget("sub")
    assert receiver.extensions.deadlines(receiver.state(8)) == {}
