"""Lease timeouts: a slow consumer keeps its events, and a dead consumer loses them."""

from __future__ import annotations

from typing import Any

import pytest

from shoal.errors import LeaseExpired
from tests.support.fixtures.delivery import Bench

HEAD = 1_000


def pushed(streams: str, **options: Any) -> Bench:
    """Returns a `Bench` that has pushed all events to consumer `me`. The ack and consumer timeouts are 100 ms."""
    bench = Bench("", "first", **{"ack_timeout_ms": 100, "consumer_timeout_ms": 100, **options})
    bench.delivery.leases.leave("first", 0, lost=False)
    bench.delivery.consumers.begin_call("me", 0, pushed=True)
    bench.append(streams)
    assert bench.more("me") == list(range(1, len(streams) + 1))
    return bench


def failures(bench: Bench, *positions: int) -> list[int]:
    return [bench.delivery.window.get(position).failures for position in positions]


# -- slow consumers ----------------------------------------------------------------------------------


def test_the_timeout_applies_to_the_event_that_the_consumer_is_processing() -> None:
    bench = pushed("a" * 10)
    for position in range(1, 11):
        bench.later(99)
        assert bench.more("me") == []
        bench.ack(position)
    assert bench.settle().checkpoint == 10
    assert bench.delivery.sender.redeliveries == 0


@pytest.mark.parametrize("strategy", ["single", "round_robin", "by_stream"])
@pytest.mark.parametrize("ordered", [False, True])
def test_a_consumer_slower_than_the_timeout_gets_each_event_once(strategy: str, ordered: bool) -> None:
    bench = pushed("abcabc", strategy=strategy, ordered=ordered, max_retries=0)
    for position in range(1, 7):
        bench.later(150)
        assert bench.more("me") == []
        bench.ack(position)
    assert bench.settle().checkpoint == 6
    assert bench.parked() == []


def test_a_consumer_that_calls_again_regains_expired_leases_that_were_not_reassigned() -> None:
    bench = pushed("aaaa", strategy="round_robin", consumer_timeout_ms=1_000)
    bench.enter("other")
    bench.later(100)
    assert bench.lease("other", 2) == [1, 2]
    bench.ack(2)
    bench.delivery.leases.extend(bench.tokens(3), bench.now_ms, HEAD)
    assert bench.lease("other") == []
    bench.ack(3, 4, 1)
    assert bench.settle().checkpoint == 4


def test_an_overdue_event_is_not_parked_while_its_consumer_may_be_processing_it() -> None:
    bench = pushed("aa", strategy="round_robin", max_retries=0, consumer_timeout_ms=250)
    bench.enter("other")
    bench.later(100)
    assert bench.lease("other") == [2]
    bench.later(100)
    bench.ack(1, 2)
    assert bench.settle().checkpoint == 2
    assert bench.parked() == []


def test_an_overdue_event_is_parked_once_its_consumer_has_timed_out() -> None:
    bench = pushed("a", strategy="round_robin", max_retries=0, consumer_timeout_ms=250)
    for _ in range(5):
        bench.later(100)
        bench.enter("other") if "other" not in bench.delivery.consumers.names else None
        assert bench.lease("other") == []
    assert bench.delivery.consumers.names == ["other"]
    bench.settle()
    assert bench.parked() == [1]


def test_a_reassigned_lease_cannot_be_acked_or_extended_by_its_old_consumer() -> None:
    bench = pushed("aa", strategy="round_robin")
    late = bench.tokens(1, 2)
    bench.enter("other")
    bench.later(100)
    assert bench.lease("other", 1) == [1]
    for call in (bench.delivery.leases.ack, bench.delivery.leases.extend):
        with pytest.raises(LeaseExpired) as caught:
            call(late, bench.now_ms, HEAD)
        assert caught.value.facts["leases"] == [late[0].token]
    assert failures(bench, 1, 2) == [1, 0]


def test_a_skipped_event_is_redelivered_and_the_other_leases_stay() -> None:
    bench = pushed("aaaa", consumer_timeout_ms=1_000)
    first = bench.tokens(1)
    bench.later(60)
    bench.ack(2)
    bench.later(40)
    assert bench.more("me") == [1]
    assert bench.delivery.in_flight == 3
    # The original lease is still valid after redelivery to the same consumer.
    bench.delivery.leases.ack(first, bench.now_ms, HEAD)
    assert bench.delivery.leases.is_settled(1)


def test_a_lost_pull_is_redelivered_while_its_consumer_works_on_the_next() -> None:
    bench = Bench("a" * 6, ack_timeout_ms=100)
    assert bench.lease(count=3) == [1, 2, 3]
    bench.later(50)
    assert bench.lease(count=2) == [4, 5]
    bench.later(50)
    bench.ack(4)
    assert bench.lease() == [1, 2, 3, 6]
    assert failures(bench, 1, 2, 3, 5) == [1, 0, 0, 0]


def test_two_pulls_by_one_consumer_have_independent_deadlines() -> None:
    bench = Bench("aa", ack_timeout_ms=100)
    bench.lease(count=1)
    bench.later(90)
    bench.lease(count=1)
    bench.later(10)
    assert bench.lease() == [1]
    bench.later(90)
    assert bench.lease() == [2]


def test_a_consumer_that_prefetches_gets_each_event_once() -> None:
    bench = Bench("a" * 9, ack_timeout_ms=100, max_retries=0)
    assert (bench.lease(count=3), bench.lease(count=3)) == ([1, 2, 3], [4, 5, 6])
    for position in range(1, 10):
        bench.later(90)
        bench.ack(position)
        if position == 3:
            assert bench.lease() == [7, 8, 9]
    assert bench.settle().checkpoint == 9
    assert bench.delivery.sender.redeliveries == 0


def test_a_late_ack_counts_also_when_its_consumer_was_given_the_event_again() -> None:
    bench = Bench("aa", ack_timeout_ms=100)
    bench.lease()
    late = bench.tokens(1, 2)
    bench.later(100)
    assert bench.lease() == [1, 2]
    bench.delivery.leases.ack(late, bench.now_ms, HEAD)
    bench.ack(1, 2)
    assert bench.settle().checkpoint == 2


# -- lease extensions --------------------------------------------------------------------------------


def test_extending_a_lease_restarts_its_timeout() -> None:
    bench = pushed("aaa")
    for _ in range(5):
        bench.later(90)
        bench.delivery.leases.extend(bench.tokens(1), bench.now_ms, HEAD)
    assert bench.delivery.next_deadline_ms() == 550
    bench.ack(1, 2, 3)
    assert bench.settle().checkpoint == 3


def test_extending_one_lease_keeps_the_leases_queued_behind_it() -> None:
    """Extending the first event's lease must also keep the third event, which no worker has started, from expiring."""
    bench = pushed("aaa", strategy="round_robin")
    bench.enter("other")
    bench.ack(2)
    for _ in range(3):
        bench.later(90)
        bench.delivery.leases.extend(bench.tokens(1), bench.now_ms, HEAD)
        assert bench.lease("other") == []


def test_a_settled_lease_can_be_extended_and_a_nacked_one_cannot() -> None:
    bench = pushed("aa")
    tokens = bench.tokens(1, 2)
    bench.ack(1)
    bench.nack(2, delay_ms=1_000)
    bench.delivery.leases.extend(tokens[:1], bench.now_ms, HEAD)
    with pytest.raises(LeaseExpired):
        bench.delivery.leases.extend(tokens, bench.now_ms, HEAD)
    assert bench.delivery.next_deadline_ms() == 1_000


@pytest.mark.parametrize("read", [True, False])
def test_a_new_leader_honours_an_extension_that_arrives_before_redelivery(read: bool) -> None:
    bench = Bench("aaa", ack_timeout_ms=100)
    bench.lease()
    tokens, rows = bench.tokens(2), bench.rows
    if not read:
        bench.rows = []
    bench.restart()
    if not read:
        bench.delivery.intake.scanned = 0
    bench.delivery.leases.extend(tokens, bench.now_ms, HEAD)
    if not read:
        bench.delivery.intake.offer(rows, 3)
    assert bench.lease() == [1, 3]
    bench.delivery.leases.ack(tokens, bench.now_ms, HEAD)
    bench.ack(1, 3)
    assert bench.settle().checkpoint == 3


def test_a_lease_extended_at_a_new_leader_and_then_abandoned_is_redelivered() -> None:
    bench = Bench("aa", ack_timeout_ms=100)
    bench.lease()
    tokens = bench.tokens(1)
    bench.restart()
    bench.delivery.leases.extend(tokens, bench.now_ms, HEAD)
    assert bench.lease() == [2]
    bench.ack(2)
    bench.later(100)
    assert bench.lease() == [1]


@pytest.mark.parametrize("set_aside", [False, True])
def test_a_new_leader_temporarily_keeps_the_leases_that_its_predecessor_extended(set_aside: bool) -> None:
    bench = Bench("aab", ack_timeout_ms=100)
    bench.lease()
    tokens = bench.tokens(1, 2)
    if set_aside:
        bench.delivery._events.overtake_unsettled(3)
        bench.settle()
        assert bench.replica.state.checkpoint == 3
    bench.restart(extended={1: 100, 2: 100})
    assert bench.lease() == [3]
    bench.later(90)
    bench.delivery.leases.extend(tokens[:1], bench.now_ms, HEAD)
    bench.later(10)
    assert bench.lease() == [2, 3]
    bench.delivery.leases.ack(tokens[:1], bench.now_ms, HEAD)
    bench.ack(2, 3)
    assert bench.settle().checkpoint == 3
    assert bench.parked() == []


# -- dead consumers ----------------------------------------------------------------------------------


def test_an_open_connection_keeps_its_consumer_alive_until_an_event_is_overdue() -> None:
    bench = pushed("a")
    bench.ack(1)
    bench.later(10_000)
    assert bench.delivery.consumers.names == ["me"]
    bench.append("aa")
    bench.more("me")
    bench.enter("standby")
    bench.later(100)
    bench.later(99)
    assert bench.lease("standby") == []
    bench.now_ms += 1
    assert bench.delivery.expire(bench.now_ms) == ["me"]
    assert bench.lease("standby") == [2, 3]
    assert failures(bench, 2, 3) == [1, 0]


def test_a_consumer_that_acks_in_time_stays() -> None:
    bench = pushed("aaa")
    bench.enter("standby")
    for position in (1, 2, 3):
        bench.later(190)
        bench.ack(position)
    assert bench.delivery.consumers.names == ["me", "standby"]


def test_nothing_more_is_pushed_to_a_consumer_with_overdue_events() -> None:
    bench = pushed("aa", strategy="round_robin", consumer_timeout_ms=1_000)
    bench.later(100)
    bench.append("a")
    assert bench.more("me") == []
    bench.ack(1)
    assert bench.more("me") == [3]


def test_a_nack_repeated_after_a_lost_response_counts_once() -> None:
    bench = Bench("a")
    bench.lease()
    for _ in range(3):
        bench.nack(1, delay_ms=100)
    assert failures(bench, 1) == [1]
    assert bench.settle().attempts == [(1, 1)]


# -- head-of-line blocking ---------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["single", "round_robin", "by_stream"])
@pytest.mark.parametrize("ordered", [False, True])
def test_one_event_that_waits_does_not_stop_the_others(strategy: str, ordered: bool) -> None:
    bench = Bench("ab", strategy=strategy, ordered=ordered)
    assert bench.lease(count=1) == [1]
    bench.nack(1, delay_ms=3_600_000)
    done = 0
    for _ in range(25):
        bench.append("b" * 1_000)
        while taken := bench.lease(count=1_000):
            done += len(taken)
            bench.ack(*taken)
            bench.settle()
    assert done == 25_001
    assert bench.replica.state.checkpoint > 20_000
    assert len(bench.replica.state.settled) < 5_000
    assert bench.delivery.intake.capacity() > 4_000
    bench.later(3_600_000)
    assert bench.lease() == [1]
    bench.ack(1)
    bench.settle()
    assert bench.parked() == []
    assert bench.replica.state.checkpoint == 25_002


def test_a_long_running_event_does_not_stop_the_others() -> None:
    bench = Bench("a", "slow", "quick", strategy="round_robin")
    assert bench.lease("slow") == [1]
    for _ in range(15):
        bench.append("a" * 1_000)
        while taken := bench.lease("quick", 1_000):
            bench.ack(*taken)
            bench.settle()
        bench.later(20_000)
        bench.delivery.leases.extend(bench.tokens(1), bench.now_ms, HEAD)
    assert bench.replica.state.checkpoint > 10_000
    bench.ack(1)
    bench.settle()
    assert bench.parked() == []
    assert bench.replica.state.checkpoint == 15_001


@pytest.mark.slow
@pytest.mark.parametrize("ordered", [False, True])
def test_a_stream_that_waits_does_not_stop_the_others(ordered: bool) -> None:
    """A slow consumer's stream has more undelivered events than fit in memory, so they are reloaded later."""
    bench = Bench("a", "slow", "quick", strategy="by_stream", ordered=ordered)
    assert bench.lease("slow", 1) == [1]
    quick, slow = 0, [1]
    for _ in range(15):
        capacity = min(1_000, bench.delivery.intake.capacity())
        bench.append("a" * (capacity - 1) + "b")
        taken = bench.lease("quick", 1_000)
        quick += len(taken)
        bench.ack(*taken)
        bench.settle()
    assert quick == 15
    head, taken = bench.replica.position, slow
    while taken:
        bench.ack(*taken)
        bench.settle()
        if bench.delivery.stored.has_more:
            bench.load_replays()
        taken = bench.lease("slow", 1_000)
        slow = slow + taken
    assert bench.replica.state.checkpoint == head
    assert bench.parked() == []
    assert len(slow) == len(set(slow)) == head - 15
    assert slow == sorted(slow) or not ordered
