"""Tests for the delivery state machine's leases, acks, retries and consumers.

An acknowledgement settles all its events or none, and may be repeated.

Memory is bounded, however many subscriptions and consumers come and go.
"""

from __future__ import annotations

import pytest

from shoal.errors import AlreadyExists, InvalidRequest, LeaseExpired, NoLeader, TooBusy
from shoal.model.delivery.consumers import MAX_CONSUMERS, Consumers
from shoal.model.delivery.delivery import AHEAD_ITEMS, Delivery
from shoal.model.delivery.intake import Inheritance
from shoal.model.delivery.lease_tokens import Lease
from tests.support.fixtures.delivery import Bench

HEAD = 1_000


def test_events_come_in_position_order_across_streams() -> None:
    bench = Bench("abcab")
    assert bench.lease(count=3) == [1, 2, 3]
    assert bench.lease() == [4, 5]
    assert bench.lease() == []


def test_a_count_of_one_leases_one_event_each_time() -> None:
    bench = Bench("aaa")
    assert [bench.lease(count=1) for _ in range(4)] == [[1], [2], [3], []]
    assert bench.delivery.sender.ready("c") == 0


def test_redeliveries_come_first_and_in_position_order() -> None:
    bench = Bench("aaaaa")
    bench.lease(count=3)
    bench.nack(3, delay_ms=0)
    bench.nack(1, delay_ms=0)
    assert bench.lease() == [1, 3, 4, 5]


def test_no_more_than_max_in_flight_are_leased() -> None:
    bench = Bench("aaaa", max_in_flight=2)
    assert bench.lease() == [1, 2]
    assert bench.lease() == []
    bench.ack(1)
    assert bench.lease() == [3]
    assert bench.delivery.in_flight == 2


def test_the_checkpoint_advances_only_over_contiguous_settled_events() -> None:
    bench = Bench("aaaa")
    bench.lease()
    bench.ack(2, 3)
    settlement = bench.settle()
    assert (settlement.checkpoint, settlement.settled) == (0, [2, 3])
    assert bench.delivery.checkpoint == 0
    bench.ack(1)
    assert bench.settle().checkpoint == 3
    assert bench.replica.state.settled == ()
    assert bench.delivery.checkpoint == 3


def test_the_checkpoint_skips_positions_that_do_not_match() -> None:
    bench = Bench("a")
    bench.delivery.intake.offer((), 7)
    bench.lease()
    assert bench.delivery.settled_through == 0
    bench.ack(1)
    assert (
        bench.delivery.settled_through == 0
    )  # the ack is not replicated yet, so the position has not advanced
    bench.replica.position = 7
    assert bench.settle().checkpoint == 7
    assert bench.delivery.settled_through == 7


def test_the_checkpoint_moves_only_when_the_settlement_is_confirmed() -> None:
    bench = Bench("aa")
    bench.lease()
    bench.ack(1)
    bench.delivery.take_settlement()
    assert bench.delivery.checkpoint == 0
    with pytest.raises(RuntimeError):
        bench.delivery.take_settlement()
    bench.delivery.confirm()
    assert bench.delivery.checkpoint == 1
    with pytest.raises(RuntimeError):
        bench.delivery.confirm()


# -- leases ------------------------------------------------------------------------------------------


def test_an_ack_that_includes_a_reassigned_lease_settles_nothing() -> None:
    bench = Bench("aa", "c", "other", ack_timeout_ms=100, strategy="round_robin")
    bench.more("c", 1), bench.more("c", 1)
    late = bench.tokens(1, 2)
    bench.later(100)
    assert bench.lease("other", count=1) == [1]
    with pytest.raises(LeaseExpired) as caught:
        bench.delivery.leases.ack(late, bench.now_ms, HEAD)
    assert caught.value.facts["leases"] == [late[0].token]
    assert bench.delivery.in_flight == 1
    assert bench.delivery.unreplicated == 1  # the only pending change is the lease timeout of event 1


def test_a_lease_lasts_until_its_deadline() -> None:
    bench = Bench("a", ack_timeout_ms=100)
    bench.lease()
    assert bench.delivery.next_deadline_ms() == 100
    bench.later(99)
    bench.ack(1)
    assert bench.settle().checkpoint == 1


def test_repeating_an_ack_succeeds() -> None:
    bench = Bench("aa")
    bench.lease()
    again = bench.tokens(2)
    for _ in range(2):
        bench.delivery.leases.ack(again, bench.now_ms, HEAD)
    bench.settle()
    bench.delivery.leases.ack(again, bench.now_ms, HEAD)
    assert bench.delivery.unreplicated == 0


def test_a_lease_that_was_never_issued_is_refused() -> None:
    bench = Bench("a")
    with pytest.raises(InvalidRequest):
        bench.delivery.leases.ack([Lease(1, 1, HEAD + 1, 1)], bench.now_ms, HEAD)


def test_a_lease_from_a_later_term_raises_no_leader() -> None:
    """A partitioned node that still thinks it leads may receive an ack for a lease that the new leader granted."""
    bench = Bench("a")
    for position in (1, HEAD + 1):
        with pytest.raises(NoLeader):
            bench.delivery.leases.ack([Lease(2, 1, position, 1)], bench.now_ms, HEAD)


def test_a_lease_of_another_generation_settles_nothing() -> None:
    bench = Bench("a")
    bench.lease()
    for generation in (0, 2):
        with pytest.raises(LeaseExpired):
            bench.delivery.leases.ack(
                [bench.tokens(1)[0]._replace(generation=generation)], bench.now_ms, HEAD
            )


def test_a_lease_token_is_not_reused_after_it_was_returned() -> None:
    bench = Bench("a")
    bench.lease()
    (first,) = bench.tokens(1)
    bench.delivery.leases.leave("c", bench.now_ms, lost=False)
    assert not bench.delivery.is_idle
    bench.enter("c")
    bench.lease()
    assert bench.tokens(1) != [first]


def test_only_leases_that_are_held_are_returned() -> None:
    bench = Bench("aa")
    bench.lease()
    stale = bench.tokens(1)
    bench.nack(1, delay_ms=0)
    bench.lease()
    bench.delivery.leases.return_leases([*stale, *bench.tokens(2)])
    assert bench.lease() == [2]
    assert bench.delivery.window.get(2).failures == 0


# -- failures ----------------------------------------------------------------------------------------


def test_the_retry_delay_depends_on_the_number_of_failures() -> None:
    bench = Bench("aa", backoff_ms=(10, 50))
    waits = []
    for _ in range(3):
        bench.lease(count=1)
        bench.nack(1)
        waits.append(bench.delivery.next_deadline_ms() - bench.now_ms)
        assert bench.lease(count=1) in ([2], [])
        bench.later(waits[-1])
    assert waits == [10, 50, 50]


def test_a_retry_is_immediate_without_backoff() -> None:
    bench = Bench("a", backoff_ms=())
    bench.lease()
    bench.nack(1)
    assert bench.lease() == [1]


def test_an_event_is_parked_when_its_retries_are_used_up() -> None:
    bench = Bench("a", max_retries=2, ack_timeout_ms=100)
    for _ in range(2):
        bench.lease(count=1)
        bench.nack(1, delay_ms=0, reason="no")
    assert bench.settle().attempts == [(1, 2)]
    bench.lease(count=1)
    bench.append("a")
    bench.later(100)
    assert bench.lease() == [2]
    bench.later(99)
    bench.ack(2)
    bench.later(1)  # event 1 now counts as failed, since the consumer acked event 2 but never event 1
    assert bench.lease() == []
    settlement = bench.settle()
    assert bench.replica.parked == {1: ("a", 3, False, "not acked in 100 ms")}
    assert (settlement.checkpoint, settlement.attempts) == (2, [])


def test_failures_of_an_event_that_is_settled_later_are_not_replicated() -> None:
    bench = Bench("aa")
    bench.lease()
    bench.nack(2, delay_ms=0)
    bench.lease()
    bench.ack(2)
    assert bench.settle().attempts == []


def test_failures_count_across_restarts() -> None:
    bench = Bench("a", max_retries=1)
    bench.lease()
    bench.nack(1, delay_ms=0)
    bench.settle()
    bench.restart()
    assert bench.lease() == [1]
    bench.nack(1, reason="again")
    bench.settle()
    assert bench.replica.parked == {1: ("a", 2, False, "again")}


def test_nack_parks_and_skips() -> None:
    bench = Bench("aaa")
    bench.lease()
    bench.nack(1, action="skip")
    bench.nack(2, action="park")
    bench.ack(3)
    assert bench.settle().checkpoint == 3
    assert bench.replica.parked == {2: ("a", 1, False, "parked by its consumer")}


def test_only_the_first_lease_of_a_lost_consumer_counts_as_failed() -> None:
    bench = Bench("aaa", max_retries=0)
    bench.lease(count=2)
    bench.delivery.leases.leave("c", bench.now_ms, lost=True)
    bench.enter("d")
    assert bench.lease("d") == [2, 3]
    bench.settle()
    assert bench.replica.parked == {1: ("a", 1, False, "its consumer was lost")}


def test_a_consumer_that_leaves_returns_its_leases_without_a_failure() -> None:
    bench = Bench("aa", max_retries=0)
    bench.lease()
    bench.delivery.leases.leave("c", bench.now_ms, lost=False)
    assert bench.delivery.unreplicated == 0
    bench.enter("d")
    assert bench.lease("d") == [1, 2]
    assert bench.delivery.sender.redeliveries == 2


# -- consumers ---------------------------------------------------------------------------------------


def test_single_serves_the_first_consumer_and_the_next_stands_by() -> None:
    bench = Bench("aaa", "one", "two")
    assert bench.lease("two") == []
    assert bench.lease("one", 1) == [1]
    bench.delivery.leases.leave("one", bench.now_ms, lost=False)
    assert bench.lease("two") == [1, 2, 3]


@pytest.mark.parametrize("strategy", ["single", "round_robin", "by_stream"])
def test_a_consumer_that_has_left_gets_nothing(strategy: str) -> None:
    bench = Bench("a", strategy=strategy)
    bench.delivery.leases.leave("c", bench.now_ms, lost=False)
    assert bench.lease("c") == []


def test_competing_consumers_share_the_ready_events() -> None:
    bench = Bench("aaaa", "one", "two", strategy="round_robin")
    assert bench.lease("one") == [1, 2]
    assert bench.lease("two") == [3]
    assert bench.lease("one") == [4]


def test_a_silent_consumer_times_out_but_keeps_its_leases() -> None:
    bench = Bench("aa", "one", consumer_timeout_ms=100, ack_timeout_ms=1_000)
    bench.lease("one", 1)
    bench.later(99)
    bench.delivery.consumers.end_call("one", bench.now_ms)
    assert bench.delivery.next_deadline_ms() == 199
    bench.later(99)
    assert bench.delivery.consumers.names == ["one"]
    bench.later(1)
    assert bench.delivery.consumers.names == []
    bench.enter("two")
    assert bench.lease("two") == [2]
    bench.ack(1)
    assert bench.settle().checkpoint == 1


def test_acks_and_nacks_keep_a_consumer_alive() -> None:
    bench = Bench("aa", consumer_timeout_ms=100)
    bench.lease()
    bench.delivery.consumers.end_call("c", 0)
    bench.now_ms = 60
    bench.ack(1)
    bench.later(60)
    bench.nack(2)
    bench.later(99)
    assert bench.delivery.consumers.names == ["c"]


def test_consumer_names_are_unique_and_their_number_is_limited() -> None:
    consumers = Consumers()
    consumers.begin_call("a", 0)
    with pytest.raises(AlreadyExists):
        consumers.begin_call("a", 0)
    consumers.end_call("a", 0)
    consumers.begin_call("a", 0)
    for number in range(MAX_CONSUMERS - 1):
        consumers.begin_call(str(number), 0)
    with pytest.raises(TooBusy):
        consumers.begin_call("z", 0)
    assert consumers.count == MAX_CONSUMERS
    assert consumers.leave("z") == []


# -- acks by position and by event -------------------------------------------------------------------


def test_ack_through_settles_delivered_events_up_to_the_position() -> None:
    bench = Bench("aaaa")
    bench.lease(count=3)
    bench.delivery.leases.ack_through(2, 0)
    assert bench.settle().checkpoint == 2
    assert bench.delivery.in_flight == 1
    with pytest.raises(InvalidRequest):
        bench.delivery.leases.ack_through(4, 0)
    bench.delivery.leases.ack_through(1, 0)
    assert bench.delivery.unreplicated == 0


@pytest.mark.parametrize("delay_ms", [0, 500])
@pytest.mark.parametrize(("ordered", "again"), [(False, [1]), (True, [1, 3])])
def test_ack_through_leaves_out_a_retry_and_what_it_holds(ordered, again, delay_ms) -> None:
    bench = Bench("abab", ordered=ordered)
    bench.lease()
    bench.nack(1, delay_ms=delay_ms)
    bench.delivery.leases.ack_through(4, 0)
    bench.settle()
    bench.later(500)
    for position in again:
        assert bench.lease(count=1) == [position]
        bench.delivery.leases.ack_through(4, 0)  # a repeat of the earlier request
        assert bench.delivery.in_flight == 1
        bench.delivery.leases.ack_through(position, 0)
        bench.settle()
    assert bench.delivery.checkpoint == 4


def test_ack_through_does_not_settle_undelivered_events() -> None:
    bench = Bench("aab")
    bench.delivery.sender.ready("c", frozenset("a"))
    assert bench.lease() == [3]
    bench.delivery.leases.ack_through(3, 0)
    assert bench.settle().settled == [3]


def test_a_late_ack_through_is_refused_if_the_successor_has_an_event_that_the_caller_never_had() -> None:
    bench = Bench("ab", "one", "two")
    bench.delivery.sender.ready("one", frozenset("a"))
    assert bench.lease("one") == [2]
    bench.delivery.leases.leave("one", 0, lost=False)
    bench.delivery.sender.ready("two")
    assert bench.lease("two") == [1, 2]
    with pytest.raises(InvalidRequest, match="'two' has taken over from 'one'"):
        bench.delivery.leases.ack_through(2, 0)
    assert bench.delivery.in_flight == 2


def test_ack_through_leaves_out_the_events_that_the_predecessor_still_holds() -> None:
    bench = Bench("ab", "one", "two", consumer_timeout_ms=100)
    bench.lease("one", 1)
    bench.delivery.consumers.end_call("one", 0)
    bench.later(100)
    assert bench.lease("two") == [2]
    bench.delivery.leases.ack_through(2, 0)
    assert bench.settle().settled == [2]


def test_the_next_single_consumer_settles_nothing_by_a_position_that_its_predecessor_has_settled() -> None:
    bench = Bench("abc", "one", "two")
    bench.lease("one")
    bench.ack(3)
    bench.settle()
    bench.delivery.leases.leave("one", 0, lost=False)
    assert bench.lease("two") == [1, 2]
    bench.delivery.leases.ack_through(3, 0)
    assert bench.delivery.in_flight == 2
    bench.delivery.leases.ack_through(2, 0)
    assert bench.settle().checkpoint == 3


@pytest.mark.parametrize("times_out", [False, True])
@pytest.mark.parametrize("is_waiting", [False, True])
def test_the_turn_goes_to_a_consumer_that_waits_or_asks_next(is_waiting, times_out) -> None:
    bench = Bench("a", "first", "gone", *["next"] * is_waiting, consumer_timeout_ms=1_000)
    bench.delivery.consumers.end_call("first", 0)
    bench.delivery.consumers.end_call("gone", 900)
    if times_out:
        bench.later(1_000)
    else:
        bench.delivery.leases.leave("first", 900, lost=False)
    if not is_waiting:
        bench.enter("next")
    assert (bench.lease("gone"), bench.lease("next")) == ([], [1])
    assert bench.delivery.consumers.names == ["next", "gone"]


def test_ack_through_settles_a_replay_and_no_earlier_event_that_was_not_sent() -> None:
    bench = Bench("aa")
    bench.lease()
    bench.nack(2, action="park")
    bench.settle()
    bench.restart()
    bench.replay()
    assert bench.lease(count=1) == [2]
    bench.delivery.leases.ack_through(2, 0)
    assert (bench.settle().checkpoint, bench.parked()) == (0, [])
    assert bench.lease() == [1]
    bench.delivery.leases.ack_through(1, 0)
    assert bench.settle().checkpoint == 2


def test_ack_through_leaves_out_a_replay_that_came_after_the_position() -> None:
    bench = Bench("abc")
    bench.lease()
    bench.nack(2, action="park")
    bench.settle()
    bench.replay()
    assert bench.lease() == [2]
    bench.delivery.leases.ack_through(3, 0)
    assert bench.settle().checkpoint == 3
    assert bench.parked() == [2]


def test_events_that_were_never_sent_do_not_count_as_delivered() -> None:
    bench = Bench("aa")
    delivery = bench.delivery
    items = delivery.sender.lease("c", 2, 0)
    delivery.sender.mark_sent(items[:1])
    delivery.release(items)
    assert (delivery.sender.delivered, delivery.sender.redeliveries) == (1, 0)
    assert bench.lease() == [1, 2]
    assert (delivery.sender.delivered, delivery.sender.redeliveries) == (3, 1)


def test_redeliveries_include_events_that_an_earlier_leader_delivered() -> None:
    bench = Bench("a")
    bench.lease()
    bench.nack(1, delay_ms=0)
    bench.settle()
    bench.restart()
    bench.lease()
    assert bench.delivery.sender.redeliveries == 1


def test_events_are_found_and_settled_by_stream_and_version() -> None:
    bench = Bench("aab")
    bench.lease(count=2)
    found = bench.delivery.leases.find([("a", 2), ("b", 3), ("b", 9)])
    assert {key: item.position for key, item in found.items()} == {("a", 2): 2, ("b", 3): 3}
    with pytest.raises(LeaseExpired):
        bench.delivery.leases.ack_items(list(found.values()))
    bench.delivery.leases.ack_items([found["a", 2]])
    assert bench.settle().settled == [2]
    bench.delivery.leases.ack_items([found["a", 2]])
    assert bench.delivery.unreplicated == 0


def test_items_of_an_earlier_generation_settle_nothing() -> None:
    bench = Bench("a")
    bench.lease()
    found = bench.delivery.leases.find([("a", 1)])
    bench.delivery = bench.delivery.next_generation(bench.replica.state)
    with pytest.raises(LeaseExpired):
        bench.delivery.leases.ack_items(list(found.values()))


# -- bounds ------------------------------------------------------------------------------------------


def test_capacity_counts_every_event_beyond_the_checkpoint() -> None:
    bench = Bench("aaaa", max_in_flight=3)
    most = 3 + AHEAD_ITEMS
    assert bench.delivery.intake.capacity() == most - 4
    bench.lease()
    bench.ack(2, 3)
    bench.settle()
    assert bench.delivery.intake.capacity() == most - 4
    bench.ack(1)
    bench.settle()
    assert bench.delivery.intake.capacity() == most - 1
    bench.append("a" * most)
    assert bench.delivery.intake.capacity() == 0


def test_deadlines_of_settled_events_do_not_accumulate() -> None:
    bench = Bench("a", ack_timeout_ms=1_000_000)
    bench.lease()
    for _ in range(50):
        bench.append("a" * 100)
        bench.ack(*bench.lease())
        bench.settle()
    assert len(bench.delivery.window._due) < 1_000
    assert bench.delivery.next_deadline_ms() == 1_000_000


def test_the_counters_follow_leases_and_settlements() -> None:
    bench = Bench("aaaa")
    bench.lease(count=3)
    bench.ack(1)
    bench.nack(2, delay_ms=100)
    delivery = bench.delivery
    assert (delivery.in_flight, delivery.waiting, delivery.unreplicated) == (1, 2, 2)
    bench.delivery.take_settlement()
    assert (delivery.in_flight, delivery.waiting, delivery.unreplicated) == (1, 2, 0)
    bench.delivery.confirm()
    assert (delivery.in_flight, delivery.waiting, delivery.sender.delivered) == (1, 2, 3)


def test_rows_are_kept_only_for_leased_events() -> None:
    bench = Bench("aa")
    (item,) = bench.delivery.sender.lease("c", 1, 0)
    bench.delivery.intake.free_rows()
    assert item.row is not None
    assert bench.delivery.leases.find([("a", 2)])["a", 2].row is None


def test_a_delivery_is_idle_only_if_discarding_it_loses_nothing() -> None:
    bench = Bench("a", backoff_ms=())
    assert not bench.delivery.is_idle
    bench.delivery.consumers.leave("c")
    assert bench.delivery.is_idle
    bench.enter("c")
    bench.lease()
    bench.ack(1)
    bench.delivery.consumers.leave("c")
    assert not bench.delivery.is_idle
    bench.delivery.take_settlement()
    assert not bench.delivery.is_idle
    bench.delivery.confirm()
    assert bench.delivery.is_idle
    resumed = Delivery(bench.replica.state, 2, Inheritance(maybe_poison_through=9))
    assert not resumed.is_idle
