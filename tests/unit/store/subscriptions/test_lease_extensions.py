"""What consumers have extended is remembered for whoever leads next, and not for ever."""

from __future__ import annotations

import pytest

from shoal.model.machine.subscriptions import SubscriptionChanged, SubscriptionState
from shoal.store.subscriptions import lease_extensions
from shoal.store.subscriptions.lease_extensions import Extensions
from shoal.types import SubscriptionOptions
from tests.support.fixtures.subscription_changes import subscription


class Heard:
    """What a board hears, at times set by hand; events are kept for 100 ms."""

    def __init__(self) -> None:
        self.now_ms = 0
        self.extensions = Extensions(lambda: self.now_ms)

    def state(self, life: int = 7) -> SubscriptionState:
        return subscription("sub", life=life, options=SubscriptionOptions(ack_timeout_ms=100))

    def extend(self, *positions: int, life: int = 7) -> None:
        self.extensions.changed(SubscriptionChanged(self.state(life), extended=[*positions]))


@pytest.fixture
def heard() -> Heard:
    return Heard()


def test_it_is_kept_from_when_another_board_leads(heard: Heard) -> None:
    heard.extend(1, 2)
    heard.now_ms = 150
    heard.extend(2)
    assert heard.extensions.kept(heard.state()) == {1: 250, 2: 250}
    heard.now_ms = 200
    assert heard.extensions.kept(heard.state()) == {2: 300}


def test_what_is_over_is_forgotten(heard: Heard, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease_extensions, "MAX_EXTENDED", 5)
    for position in range(100):
        heard.now_ms += 10
        heard.extend(position)
    assert [*heard.extensions.kept(heard.state())] == [95, 96, 97, 98, 99]
    heard.now_ms += 200
    heard.extend(5)
    assert heard.extensions._extended["sub"][1] == {5: heard.now_ms}


def test_it_is_of_one_life_of_the_subscription(heard: Heard) -> None:
    heard.extend(1)
    heard.extend(2, life=8)
    assert heard.extensions.kept(heard.state(7)) == {}
    assert heard.extensions.kept(heard.state(8)) == {2: 100}
    heard.extensions.forget("sub")
    assert heard.extensions.kept(heard.state(8)) == {}
