"""Who gets the turn at a new leader, depending on what the consumers remember."""

from __future__ import annotations

import pytest

from shoal.model.delivery.consumers import RETURN_MS, Consumers
from tests.support.fixtures.delivery import Bench

TIMEOUT_MS = 30_000


@pytest.fixture
def consumers() -> Consumers:
    made = Consumers()
    made.may_be_claimed = True
    return made


def pull(consumers: Consumers, name: str, former: str, now_ms: int = 0, connected=()) -> str | None:
    consumers.recall(name, former, now_ms, connected)
    consumers.begin_call(name, now_ms)
    return consumers.active()


@pytest.mark.parametrize("former", ["", "a"])
def test_a_consumer_without_a_standby_does_not_wait(consumers, former) -> None:
    assert pull(consumers, "a", former) == "a"


def test_a_standby_waits_for_the_former_consumer_only_once(consumers) -> None:
    assert pull(consumers, "b", "a") == "a"
    assert consumers.next_timeout_ms(TIMEOUT_MS) == RETURN_MS
    assert consumers.timed_out(RETURN_MS, TIMEOUT_MS) == ["a"]
    consumers.end_call("b", RETURN_MS)
    consumers.leave("a")
    assert pull(consumers, "b", "a") == "b"


@pytest.mark.parametrize("former", ["", "a"])
def test_any_call_of_the_former_consumer_ends_the_wait(consumers, former) -> None:
    pull(consumers, "b", "a")
    consumers.recall("a", former, 100, ())
    assert (consumers.active(), consumers.next_timeout_ms(TIMEOUT_MS)) == ("a", 100 + TIMEOUT_MS)


def test_a_former_consumer_that_is_already_connected_is_not_awaited(consumers) -> None:
    assert pull(consumers, "b", "a", connected={"a"}) == "a"
    assert consumers.next_timeout_ms(TIMEOUT_MS) == TIMEOUT_MS


def test_the_first_claim_beats_a_standbys_outdated_memory_and_later_claims(consumers) -> None:
    pull(consumers, "b", "gone")
    assert pull(consumers, "a", "a") == "a"
    assert pull(consumers, "c", "c") == "a"


@pytest.mark.parametrize(("leased", "active"), [([], "a"), ([1], "new")])
def test_a_claim_takes_the_turn_from_a_newcomer_that_has_no_events(consumers, leased, active) -> None:
    pull(consumers, "new", "")
    consumers.add_leases("new", leased)
    assert pull(consumers, "a", "a") == active


def test_a_reset_does_not_lengthen_the_wait(consumers) -> None:
    pull(consumers, "b", "a")
    assert consumers.without_leases().next_timeout_ms(TIMEOUT_MS) == RETURN_MS


def test_a_single_node_recalls_nobody() -> None:
    assert pull(Consumers(), "b", "a") == "b"


def test_work_on_the_previous_leaders_leases_keeps_the_turn() -> None:
    bench = Bench("aa")
    bench.lease()
    leases = bench.tokens(1)
    bench.restart()
    consumers = bench.delivery.consumers
    consumers.may_be_claimed = True
    consumers.recall("busy", "busy", bench.now_ms, ())
    for _ in range(3):
        bench.later(TIMEOUT_MS - 1)
        bench.delivery.leases.extend(leases, bench.now_ms, 2)
    assert consumers.active() == "busy"
