"""Tests that event delivery stays correct across restarts and leader changes.

They also cover acks whose replication fails or has an unknown outcome.

A new leader accepts acknowledgements and extensions of earlier leases.
"""

from __future__ import annotations

import pytest

from shoal.errors import LeaseExpired
from shoal.model.delivery.lease_tokens import Lease
from shoal.model.delivery.reasons import NODE_STOPPED, after_failures
from tests.support.fixtures.delivery import Bench

HEAD = 1_000


# -- leases of an earlier leader ---------------------------------------------------------------------


def test_an_earlier_leaders_lease_settles_an_event_that_was_not_leased_again() -> None:
    bench = Bench("aa")
    bench.lease()
    first, second = bench.tokens(1, 2)
    bench.restart()
    bench.lease(count=1)
    bench.delivery.leases.ack([second], bench.now_ms, HEAD)
    with pytest.raises(LeaseExpired):
        bench.delivery.leases.ack([first], bench.now_ms, HEAD)
    bench.ack(1)
    assert bench.settle().checkpoint == 2


def early() -> tuple[Bench, Lease, list[object]]:
    """Simulate a change of leader, after which the new leader has not read any events yet.

    Returns the test bench, a lease on position 2 that the old leader issued, and the unread event rows.
    """
    bench = Bench("aaa")
    bench.lease()
    (token,) = bench.tokens(2)
    rows, bench.rows = bench.rows, []
    bench.replica.position, head = 0, bench.replica.position
    bench.restart()
    bench.replica.position = head
    return bench, token, rows


def test_an_earlier_leaders_lease_settles_an_event_that_is_not_read_yet() -> None:
    bench, token, rows = early()
    for _ in range(2):
        bench.delivery.leases.ack([token], bench.now_ms, HEAD)
    assert bench.delivery.leases.is_settled(2)
    assert bench.settle().settled == [2]
    assert bench.delivery.unreplicated == 0
    bench.delivery.intake.offer(rows, 3)
    assert bench.lease() == [1, 3]


def test_an_event_acked_before_it_is_read_is_not_delivered() -> None:
    bench, token, rows = early()
    bench.delivery.leases.ack([token], bench.now_ms, HEAD)
    bench.delivery.intake.offer(rows, 3)
    assert bench.lease() == [1, 3]
    assert bench.settle().settled == [2]


def test_an_early_ack_of_a_position_that_does_not_match_is_dropped() -> None:
    bench, token, _ = early()
    bench.delivery.leases.ack([token], bench.now_ms, HEAD)
    bench.delivery.intake.offer((), 3)
    bench.settle()
    assert bench.delivery.unreplicated == 0


def test_an_early_nack_skips_or_is_refused() -> None:
    bench, token, rows = early()
    for action in ("retry", "park"):
        with pytest.raises(LeaseExpired):
            bench.delivery.leases.nack([token], action, bench.now_ms, HEAD)
    bench.delivery.leases.nack([token], "skip", bench.now_ms, HEAD)
    bench.delivery.intake.offer(rows, 3)
    assert bench.lease() == [1, 3]


def test_a_nack_of_an_earlier_leaders_lease_counts_once() -> None:
    bench = Bench("aa", max_retries=3)
    bench.lease()
    tokens = bench.tokens(1)
    bench.restart()
    for _ in range(2):  # The consumer repeats its nack, as if the first response was lost.
        bench.delivery.leases.nack(tokens, "retry", bench.now_ms, HEAD, delay_ms=50)
    assert bench.settle().attempts == [(1, 1)]
    assert bench.lease() == [2]


def test_a_nack_of_an_earlier_leaders_lease_parks() -> None:
    bench = Bench("a")
    bench.lease()
    tokens = bench.tokens(1)
    bench.restart()
    bench.delivery.leases.nack(tokens, "park", bench.now_ms, HEAD, reason="bad")
    assert bench.lease() == []
    bench.settle()
    assert bench.replica.parked == {1: ("a", 1, False, "bad")}


def test_settled_events_are_not_redelivered() -> None:
    bench = Bench("aaaa")
    bench.lease()
    bench.ack(1, 3)
    bench.settle()
    bench.restart()
    assert bench.lease() == [2, 4]


# -- possible poison events: those that were in flight when the node stopped ---------------------


def test_only_possible_poison_events_have_their_attempt_recorded_before_delivery() -> None:
    bench = Bench("a", ordered=False)
    assert not bench.delivery.sender.must_record(bench.delivery.sender.lease("c", 1, 0))
    bench.restart()
    bench.append("a")
    items = bench.delivery.sender.lease("c", 9, 0)
    assert bench.delivery.sender.must_record(items)
    assert not bench.delivery.sender.must_record(items[1:])
    assert bench.settle().attempts == [(1, 1)]


def test_a_possible_poison_event_that_has_failed_is_delivered_alone() -> None:
    bench = Bench("aaa")
    bench.lease()
    bench.restart()
    bench.lease(count=2)
    bench.settle()
    bench.restart()
    assert bench.lease() == [1]
    assert bench.lease() == []
    assert bench.delivery.sender.blocked_by_isolation
    bench.ack(1)
    assert bench.lease() == [2]
    bench.ack(2)
    assert bench.lease() == [3]


def test_nothing_else_is_delivered_while_an_isolated_event_is_in_flight() -> None:
    bench = Bench("aa")
    bench.lease(count=1)
    bench.restart()
    bench.lease(count=1)
    bench.settle()
    bench.restart()
    bench.append("a")
    assert bench.lease() == [1]
    assert bench.lease() == []
    bench.ack(1)
    assert bench.lease() == [2, 3]


def test_a_possible_poison_event_that_has_failed_waits_for_the_events_in_flight() -> None:
    bench = Bench("aa")
    bench.lease()
    bench.nack(2, delay_ms=0)
    bench.settle()
    bench.restart()
    assert bench.lease() == [1]
    assert bench.lease() == []
    bench.ack(1)
    assert bench.lease() == [2]


def test_a_poison_event_is_parked_and_its_neighbours_are_not() -> None:
    bench = Bench("aaa", max_retries=2)
    bench.lease()
    for _ in range(10):
        bench.restart()
        while 2 not in (taken := bench.lease()):
            if not taken:
                break
            bench.settle()
            bench.ack(*taken)
        bench.settle()  # the node crashes here
    assert bench.replica.parked == {2: ("a", 3, False, NODE_STOPPED)}
    assert bench.replica.state.checkpoint == 3


def test_a_timeout_and_a_late_nack_are_one_failure_of_an_event_that_a_new_leader_suspects() -> None:
    bench = Bench("ab", max_retries=1, ack_timeout_ms=1_000)
    bench.lease()
    bench.restart()
    assert bench.lease(count=1) == [1]
    bench.later(600)
    assert bench.lease(count=1) == [2]
    bench.later(600)
    assert bench.delivery.in_flight == 1
    bench.nack(1, delay_ms=0)
    bench.settle()
    assert bench.parked() == []
    assert bench.lease() == [1]


def test_without_retries_possible_poison_events_are_delivered_alone_from_the_start() -> None:
    bench = Bench("aa", max_retries=0)
    bench.lease()
    bench.restart()
    assert bench.lease() == [1]
    bench.settle()
    bench.restart()
    assert bench.lease() == [2]
    bench.settle()
    assert bench.parked() == [1]


def test_a_returned_possible_poison_event_has_its_recorded_attempt_cleared() -> None:
    bench = Bench("a", max_retries=0)
    bench.lease()
    bench.restart()
    bench.lease()
    bench.settle()
    bench.delivery.leases.leave("c", bench.now_ms, lost=False)
    bench.settle()
    assert bench.replica.state.attempts == ()


def test_a_replayed_event_that_crashes_the_node_is_parked_when_its_fresh_retries_are_used_up() -> None:
    bench = Bench("aa", max_retries=2)
    bench.lease()
    bench.nack(1, 2, action="park")
    bench.settle()
    bench.replay()
    for _ in range(3):
        bench.restart()
        if (sent := bench.lease()) == [2]:
            bench.ack(2)
            sent = bench.lease()
        assert sent[0] == 1
        bench.settle()
        assert 1 in [each.position for each in bench.replica.replaying()]
    bench.restart()
    assert bench.lease() == []
    bench.settle()
    assert bench.replica.parked == {1: ("a", 4, False, NODE_STOPPED)}


def test_a_replay_requested_after_the_restart_is_not_a_possible_poison_event() -> None:
    bench = Bench("a")
    bench.lease()
    bench.nack(1, action="park")
    bench.settle()
    bench.restart()
    bench.replay()
    assert not bench.delivery.sender.must_record(bench.delivery.sender.lease("c", 1, 0))


def test_events_appended_after_the_restart_are_not_possible_poison_events() -> None:
    bench = Bench("")
    bench.restart()
    bench.append("a")
    assert not bench.delivery.sender.must_record(bench.delivery.sender.lease("c", 1, 0))


# -- reverted settlements ----------------------------------------------------------------------------


def test_leases_continue_when_their_settlement_is_reverted() -> None:
    bench = Bench("aaa", ack_timeout_ms=100)
    bench.lease()
    (first,) = bench.tokens(1)
    bench.ack(1, 2)
    bench.delivery.take_settlement()
    bench.delivery.revert(bench.now_ms)
    assert (bench.delivery.in_flight, bench.delivery.checkpoint) == (3, 0)
    assert bench.lease() == []
    bench.delivery.leases.ack([first], bench.now_ms, HEAD)
    assert bench.settle().checkpoint == 1
    bench.later(100)
    assert bench.lease() == [2, 3]


def test_a_lease_that_expired_before_the_revert_is_redelivered() -> None:
    bench = Bench("aa", ack_timeout_ms=100, ordered=True)
    bench.lease()
    bench.ack(1)
    bench.delivery.take_settlement()
    bench.delivery.revert(100)
    # The subscription is ordered, so the lease on event 2 was revoked together with that on event 1.
    assert bench.lease() == [1, 2]


def test_a_reverted_ack_of_a_consumer_that_has_left_causes_a_redelivery() -> None:
    bench = Bench("aa", "one", "two", strategy="by_stream")
    bench.lease("one", 1)
    bench.ack(1)
    bench.delivery.take_settlement()
    bench.delivery.leases.leave("one", bench.now_ms, lost=False)
    assert bench.lease("two") == []
    bench.delivery.revert(bench.now_ms)
    assert bench.lease("two") == [1, 2]


def test_failures_survive_a_reverted_settlement() -> None:
    bench = Bench("ab", max_retries=3)
    bench.lease()
    bench.nack(1, 2, delay_ms=0)
    bench.delivery.take_settlement()
    bench.lease()
    bench.ack(2)
    bench.delivery.revert(bench.now_ms)
    assert bench.settle().attempts == [(1, 1)]


def test_the_failure_of_a_replay_survives_a_reverted_settlement() -> None:
    bench = Bench("a", max_retries=5)
    bench.lease()
    bench.nack(1, action="park")
    bench.settle()
    bench.replay()
    bench.lease()
    bench.nack(1, delay_ms=0, reason="no")
    bench.delivery.take_settlement()
    bench.delivery.revert(bench.now_ms)
    bench.settle()
    assert bench.replica.parked == {1: ("a", 2, True, after_failures(1, "no"))}


@pytest.mark.parametrize("decided", [True, False])
def test_an_event_whose_parking_is_unknown_is_redelivered_and_unparked(decided: bool) -> None:
    bench = Bench("aa", ordered=True)
    bench.lease()
    bench.nack(1, action="park")
    settlement = bench.delivery.take_settlement()
    if decided:
        bench.replica.settle(settlement, 1)
    bench.delivery.revert(bench.now_ms)
    bench.append("a")
    assert bench.lease() == [1, 2, 3]
    bench.ack(1, 2, 3)
    bench.settle()
    assert bench.parked() == []
    assert bench.replica.state.checkpoint == 3


def test_replaying_an_event_whose_parking_is_unknown_delivers_it_once() -> None:
    bench = Bench("a")
    bench.lease()
    bench.nack(1, action="park")
    settlement = bench.delivery.take_settlement()
    bench.replica.settle(settlement, 1)
    bench.delivery.revert(bench.now_ms)
    bench.replay()
    assert bench.lease() == [1]
    assert bench.lease() == []
    bench.ack(1)
    bench.settle()
    assert bench.parked() == []


def test_a_stream_waits_when_the_ack_of_a_replay_is_reverted() -> None:
    bench = Bench("a", ordered=True)
    bench.lease()
    bench.nack(1, action="park")
    bench.settle()
    bench.replay()
    bench.lease()
    bench.ack(1)
    bench.delivery.take_settlement()
    bench.delivery.revert(bench.now_ms)
    bench.append("a")
    assert bench.lease() == []
    bench.ack(1)
    assert bench.lease() == [2]


def test_a_late_nack_of_a_later_event_does_not_block_an_ordered_stream() -> None:
    """Event 2 is nacked with a lease from before a restart. It is redelivered only after event 1 is acked."""
    bench = Bench("aaa", ordered=True)
    bench.lease()
    (late,) = bench.tokens(2)
    bench.restart("c")
    bench.delivery.leases.nack([late], "retry", bench.now_ms, HEAD, delay_ms=0)
    assert bench.lease(count=1) == [1]
    bench.ack(1)
    bench.settle()
    assert bench.lease() == [2, 3]


# -- a new generation --------------------------------------------------------------------------------


def test_a_new_generation_begins_with_the_same_consumers_and_no_leases() -> None:
    bench = Bench("aa", "one", "two")
    old = bench.delivery
    items = old.sender.lease("one", 1, 0)
    old.sender.mark_sent(items)
    old.leases.ack(bench.tokens(1), 0, HEAD)
    old.take_settlement()
    bench.replica.reset("beginning")
    bench.delivery = new = old.next_generation(bench.replica.state)
    assert (new.consumers.names, new.sender.delivered, new.in_flight) == (["one", "two"], 1, 0)
    new.intake.offer(bench.rows, 2)
    assert bench.lease("one") == [1, 2]
    old.revert(0)
    old.release(items)
    assert new.consumers.leased("one") == 2
    assert (new.in_flight, new.waiting) == (2, 0)


def test_only_the_first_event_of_an_expired_batch_counts_as_failed() -> None:
    """The first event of the batch crashed the consumer. The other events were never tried, so they are not parked."""
    bench = Bench("aaa", max_retries=1)
    for _ in range(2):
        assert bench.lease() == [1, 2, 3]
        bench.later(30_000)
    assert bench.lease() == [2, 3]
    assert [bench.delivery.window.get(at).failures for at in (2, 3)] == [0, 0]
    bench.later(30_000)
    assert bench.lease() == [2, 3]
    bench.settle()
    assert bench.parked() == [1]


def test_an_unsettled_event_between_replayed_ones_keeps_its_place() -> None:
    """The checkpoint has overtaken event 1, which is therefore stored as replayed. Event 2 is not parked."""
    bench = Bench("aaa", ordered=True)
    bench.lease()
    bench.nack(3, action="park")
    bench.delivery._events.overtake_unsettled(1)
    bench.settle()
    bench.replay()
    assert bench.parked() == [1, 3]
    bench.restart()
    assert bench.lease(count=2) == [1, 2]
    bench.ack(1, 2)
    bench.settle()
    assert bench.lease() == [3]
