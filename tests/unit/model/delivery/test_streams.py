"""Delivery per stream: the `by_stream` strategy, the `ordered` option, and replays of parked events."""

from __future__ import annotations

import time
from typing import Any

import pytest

from shoal.model.delivery.delivery import AHEAD_ITEMS
from shoal.model.delivery.reasons import after_failures
from shoal.model.delivery.settlement import SETTLED_AHEAD
from shoal.types import SubscriptionOptions
from tests.support.fixtures.delivery import Bench


def by_stream(streams: str, **options: object) -> Bench:
    return Bench(streams, "one", "two", strategy="by_stream", **options)


# -- by_stream ---------------------------------------------------------------------------------------


def test_a_stream_stays_with_the_consumer_that_holds_one_of_its_leases() -> None:
    bench = by_stream("aabb")
    assert bench.lease("one", 1) == [1]
    assert [bench.lease("two") for _ in range(3)] == [[3], [4], []]
    assert bench.lease("one") == [2]


def test_a_stream_can_move_to_another_consumer_once_its_settlement_is_decided() -> None:
    bench = by_stream("aa")
    bench.lease("one", 1)
    bench.ack(1)
    assert bench.lease("two") == []
    bench.settle()
    assert bench.lease("two") == [2]


def test_a_stream_moves_to_another_consumer_when_its_consumer_leaves() -> None:
    bench = by_stream("aa")
    bench.lease("one", 2)
    bench.delivery.leases.leave("one", bench.now_ms, lost=False)
    assert bench.lease("two") == [1, 2]


@pytest.mark.parametrize("strategy", ["by_stream", "round_robin"])
def test_a_redelivery_precedes_earlier_events_of_other_streams(strategy: Any) -> None:
    bench = by_stream("aab")
    bench.lease("one", 1)
    assert bench.lease("two") == [3]
    bench.nack(3, delay_ms=0)
    bench.ack(1)
    bench.settle()
    bench.delivery.change(SubscriptionOptions(strategy=strategy))
    assert bench.lease("two", 1) == [3]
    assert bench.lease("two", 1) == [2]


def test_a_silent_consumer_keeps_its_stream_until_its_leases_expire() -> None:
    bench = by_stream("aa", consumer_timeout_ms=100, ack_timeout_ms=1_000)
    bench.lease("one", 1)
    bench.delivery.consumers.end_call("one", 0)
    bench.later(100)
    assert bench.lease("two") == []
    bench.later(900)
    assert bench.lease("two") == [1, 2]


def test_ready_events_are_counted_per_consumer() -> None:
    bench = by_stream("aaab")
    bench.lease("one", 1)
    assert (bench.delivery.sender.ready("one"), bench.delivery.sender.ready("two")) == (3, 1)
    bench.ack(1)
    bench.settle()
    assert (bench.delivery.sender.ready("one"), bench.delivery.sender.ready("two")) == (3, 3)


def test_queues_of_consumers_that_left_are_removed() -> None:
    bench = by_stream("")
    for number in range(100):
        bench.append("a")
        name = f"c{number}"
        bench.enter(name)
        assert len(bench.lease(name)) == 1
        bench.ack(number + 1)
        bench.settle()
        bench.delivery.leases.leave(name, 0, lost=False)
    turns = bench.delivery._events.ready_queues
    assert (turns._lanes, turns._queues, turns._ready) == ({}, {}, {})


def test_stale_queue_entries_do_not_accumulate() -> None:
    bench = by_stream("a")
    bench.append("b")
    for _ in range(500):
        assert bench.lease("two", 1) == [1]
        bench.delivery.release([bench.delivery.window.get(1)])
    assert len(bench.delivery._events.ready_queues._queues[""]) < 200


def test_the_cost_of_a_lease_does_not_depend_on_the_backlog_of_another_stream() -> None:
    """If each lease scanned the other stream's backlog, this test would take half a minute instead of under 2 s."""
    bench = by_stream("a" * 8_000)
    bench.lease("one", 1)
    begun = time.process_time()
    for _ in range(1_000):
        bench.append("z")
        (position,) = bench.lease("two", 1)
        bench.ack(position)
        bench.settle_here()
    assert time.process_time() - begun < 2


# -- ordered -----------------------------------------------------------------------------------------


def test_an_ordered_stream_waits_for_its_failed_event() -> None:
    bench = Bench("aaba", ordered=True)
    bench.lease()
    bench.nack(1, delay_ms=100)
    assert bench.delivery.in_flight == 1
    assert bench.lease() == []
    bench.later(100)
    assert bench.lease() == [1, 2, 4]


def test_an_ordered_stream_continues_only_when_its_last_batch_is_settled() -> None:
    """A stream's next events wait for the previous batch's acks, which prove that the consumer received it."""
    bench = Bench("aaba", ordered=True)
    assert bench.lease(count=2) == [1, 2]
    assert bench.lease() == [3]
    bench.ack(1)
    assert bench.lease() == []
    bench.ack(2)
    assert bench.lease() == [4]


def test_an_ordered_stream_waits_for_an_event_that_the_acks_skipped() -> None:
    bench = Bench("aaaa", ordered=True)
    assert bench.lease(count=3) == [1, 2, 3]
    bench.ack(3)
    assert bench.lease() == []
    bench.ack(1)
    assert bench.lease() == []
    bench.settle()
    assert bench.lease() == []
    bench.ack(2)
    assert bench.lease() == [4]


def test_a_revoked_lease_does_not_count_as_a_failure() -> None:
    bench = Bench("aa", ordered=True, max_retries=0)
    bench.lease()
    (late,) = bench.tokens(2)
    bench.delivery.change(bench.delivery.options)
    for _ in range(2):
        bench.later(30_000)
        assert bench.lease() == []
    bench.settle()
    assert bench.replica.parked[2][3].startswith("behind")
    assert late.attempt == 1


def test_a_nack_of_several_fails_only_the_first_of_a_stream() -> None:
    bench = Bench("aaa", ordered=True)
    bench.lease()
    bench.nack(3, 2, 1, delay_ms=0)
    assert [bench.delivery.window.get(at).failures for at in (1, 2, 3)] == [1, 0, 0]


def test_an_ordered_stream_is_leased_to_one_consumer_at_a_time() -> None:
    bench = Bench("aab", "one", "two", strategy="round_robin", ordered=True)
    bench.lease("one", 1)
    assert bench.lease("two") == [3]
    bench.ack(1)
    assert bench.lease("two") == []
    bench.settle()
    assert bench.lease("two") == [2]


def test_the_rest_of_a_stream_is_parked_behind_a_parked_event() -> None:
    bench = Bench("abaa", ordered=True)
    bench.lease(count=3)
    bench.nack(1, action="park")
    bench.ack(2)
    bench.settle()
    assert bench.parked() == [1, 3, 4]
    assert bench.replica.parked[3] == ("a", 1, False, "behind the parked event at position 1")
    assert bench.replica.state.checkpoint == 4
    bench.append("ab")
    assert bench.lease() == [6]
    bench.settle()
    assert bench.parked() == [1, 3, 4, 5]


def test_without_order_only_the_event_itself_is_parked() -> None:
    bench = Bench("aa")
    bench.lease(count=1)
    bench.nack(1, action="park")
    bench.settle()
    bench.append("a")
    assert bench.lease() == [2, 3]
    assert bench.parked() == [1]


def test_a_stream_is_blocked_after_a_restart_too() -> None:
    bench = Bench("aa", ordered=True)
    bench.lease(count=1)
    bench.nack(1, action="park")
    bench.settle()
    bench.restart()
    bench.append("ab")
    assert bench.lease() == [4]


def test_a_removed_event_that_is_parked_holds_nothing_back() -> None:
    bench = Bench("aa", ordered=True)
    bench.lease()
    bench.delivery.note_removal(1, None)
    bench.nack(1, action="park")
    bench.append("a")
    assert bench.lease() == [2, 3]


@pytest.mark.parametrize("call", ["nack", "expire"])
def test_failing_a_long_ordered_stream_is_fast(call: str) -> None:
    bench = Bench("a" * 8_000, ordered=True, max_in_flight=8_000)
    taken = bench.lease(count=8_000)
    begun = time.process_time()
    if call == "nack":
        bench.nack(*reversed(taken), delay_ms=0)
    else:
        bench.later(30_000)
    assert time.process_time() - begun < 2
    assert bench.delivery.in_flight == 0


# -- replays -----------------------------------------------------------------------------------------


def parked(streams: str, *positions: int, **options: object) -> Bench:
    bench = Bench(streams, **options)
    bench.lease()
    bench.nack(*positions, action="park", reason="bad")
    bench.settle()
    return bench


def test_a_replay_is_unparked_and_the_checkpoint_stays() -> None:
    bench = parked("aab", 1)
    bench.ack(2)
    bench.settle()
    bench.replay()
    assert bench.lease() == [1]
    bench.ack(1)
    settlement = bench.settle()
    assert (settlement.unpark, settlement.checkpoint, settlement.settled) == ([1], 2, [])
    assert bench.parked() == []


def test_a_replay_gets_fresh_retries_and_is_then_parked_again() -> None:
    bench = parked("a", 1, max_retries=1, backoff_ms=(10, 1_000))
    bench.replay()
    bench.lease()
    bench.nack(1)
    bench.later(10)
    assert bench.lease() == [1]
    assert bench.tokens(1)[0].attempt == 3
    bench.nack(1, reason="still bad")
    settlement = bench.settle()
    assert bench.replica.parked == {1: ("a", 3, False, "still bad")}
    assert settlement.unpark == []
    assert bench.lease() == []


def test_a_replay_keeps_the_retries_that_it_has_left_under_a_new_leader() -> None:
    bench = parked("a", 1, max_retries=1)
    bench.replay()
    bench.nack(*bench.lease(), delay_ms=0)
    bench.settle()
    bench.restart()
    assert bench.lease() == [1]
    bench.settle()
    assert bench.replica.replaying()
    bench.nack(1, delay_ms=0)
    bench.settle()
    assert (bench.parked(), bench.replica.replaying()) == ([1], [])


def test_an_overtaken_event_is_passed_only_once_that_is_stored() -> None:
    bench = Bench("ab")
    bench.lease()
    bench.ack(2)
    bench.settle()
    bench.delivery._events.overtake_unsettled(2)
    assert bench.delivery.settled_through == 0
    bench.settle()
    assert bench.delivery.settled_through == 2


def test_an_overtaken_event_gets_no_fresh_retries() -> None:
    bench = Bench("a", max_retries=1)
    bench.nack(*bench.lease(), delay_ms=0)
    bench.delivery._events.overtake_unsettled(1)
    bench.settle()
    assert not bench.delivery.window
    bench.load_replays()
    bench.nack(*bench.lease(), reason="twice")
    bench.settle()
    assert bench.replica.parked == {1: ("a", 2, False, "twice")}


def test_a_retried_replay_stays_a_replay() -> None:
    bench = parked("a", 1, max_retries=5)
    bench.replay()
    bench.lease()
    bench.nack(1, delay_ms=0, reason="not yet")
    bench.settle()
    assert bench.replica.parked == {1: ("a", 2, True, after_failures(1, "not yet"))}
    bench.lease()
    bench.nack(1, delay_ms=0)
    bench.lease()
    bench.ack(1)  # the ack arrives before the preceding nack is replicated
    bench.settle()
    assert bench.parked() == []


def test_a_replay_is_delivered_once_however_often_it_is_requested() -> None:
    bench = parked("a", 1)
    bench.replay()
    bench.replay()
    assert bench.lease() == [1]
    bench.replay()
    assert bench.lease() == []


def test_a_replay_requested_while_the_event_is_being_parked_again_is_not_missed() -> None:
    bench = parked("a", 1, max_retries=0)
    bench.replay()
    bench.lease()
    bench.nack(1)
    settlement = bench.delivery.take_settlement()
    bench.replica.settle(settlement, 1)
    bench.replay()
    assert not bench.delivery.stored.has_more
    bench.delivery.confirm()
    assert bench.delivery.stored.has_more
    bench.load_replays()
    assert bench.lease() == [1]


def test_replays_of_an_ordered_stream_stop_where_one_is_parked_again() -> None:
    bench = parked("aaa", 1, ordered=True, max_retries=0)
    bench.replica.replay()
    bench.load(bench.replica.replaying()[:2])
    assert bench.lease(count=1) == [1]
    bench.nack(1)
    bench.settle()
    assert bench.delivery.stored.has_more
    bench.load(bench.replica.replaying())
    assert bench.lease() == []
    bench.settle()
    assert bench.parked() == [1, 2, 3]
    assert not bench.replica.replaying()
    bench.replay()
    assert bench.lease() == [1, 2, 3]


def test_replays_of_other_events_continue_in_an_unordered_subscription() -> None:
    bench = parked("aaa", 1, 2, max_retries=0)
    bench.replica.replay()
    bench.load(bench.replica.replaying()[:1])
    bench.lease()
    bench.nack(1)
    bench.load(bench.replica.replaying()[1:])
    assert bench.lease() == [2]


def test_a_new_event_follows_a_replay_that_is_loaded_and_joins_one_that_is_not() -> None:
    bench = parked("ab", 1, 2, ordered=True)
    bench.replica.replay()
    bench.load(bench.replica.replaying()[:1])
    bench.append("ab")
    assert bench.lease() == [1, 3]
    bench.settle()
    assert [each.position for each in bench.replica.replaying()] == [1, 2, 4]
    assert bench.delivery.stored.has_more
    bench.load_replays()
    assert bench.lease() == [2, 4]


def test_replays_continue_when_the_settlement_that_stops_them_is_reverted() -> None:
    bench = parked("aa", 1, ordered=True, max_retries=0)
    bench.replica.replay()
    bench.load(bench.replica.replaying()[:1])
    bench.lease()
    bench.nack(1)
    bench.delivery.take_settlement()
    bench.delivery.revert(bench.now_ms)
    assert bench.lease() == [1]
    bench.ack(1)
    bench.settle()
    assert bench.delivery.stored.take_followed(9) == {"a": 0}
    bench.load_replays()
    assert bench.lease() == [2]


def test_a_failed_write_does_not_let_an_event_pass_a_parked_one() -> None:
    bench = parked("a", 1, ordered=True)
    bench.append("ab")
    bench.delivery.take_settlement()
    bench.delivery.revert(0)
    assert bench.lease() == [3]
    bench.settle()
    assert bench.parked() == [1, 2]
    bench.replay()
    assert bench.lease() == [1, 2]


def test_a_slow_stream_stays_in_order_when_the_checkpoint_passes_a_part_of_it() -> None:
    bench = Bench("a", ordered=True)
    assert bench.lease() == [1]
    bench.append("a" + "b" * (SETTLED_AHEAD + 1) + "a")
    while others := bench.lease():
        bench.ack(*others)
        bench.settle()
    assert bench.settle().checkpoint > 2
    bench.ack(1)
    assert bench.lease() == [2, SETTLED_AHEAD + 4]


def test_new_events_are_parked_while_part_of_a_stream_is_replayed() -> None:
    bench = parked("aa", 1, ordered=True)
    bench.load(bench.replica.records()[:1])
    bench.append("a")
    bench.lease()
    bench.ack(1)
    bench.settle()
    assert bench.parked() == [2, 3]
    assert not bench.replica.parked[3][2]


def test_a_stream_continues_when_all_its_parked_events_are_settled() -> None:
    bench = parked("aa", 1, ordered=True)
    bench.replay()
    bench.ack(*bench.lease())
    bench.append("a")
    assert bench.lease() == [3]


def test_capacity_counts_replays() -> None:
    bench = parked("a", 1, max_in_flight=1)
    bench.replay()
    assert bench.delivery.intake.capacity() == AHEAD_ITEMS


def test_a_replay_in_flight_does_not_hold_back_the_checkpoint() -> None:
    bench = parked("aaa", 2)
    bench.replay()
    bench.lease()
    bench.ack(1, 3)
    assert bench.settle().checkpoint == 3


def test_replays_keep_their_stream_order_in_whatever_order_they_are_loaded() -> None:
    bench = parked("aa", 1, ordered=True)
    for each in reversed(bench.replica.records()):
        bench.load([each])
    assert bench.lease() == [1, 2]
    bench.nack(1, delay_ms=100)
    assert bench.lease() == []


def test_a_retry_delay_may_outlast_the_ack_timeout() -> None:
    bench = Bench("a", ack_timeout_ms=100)
    bench.lease()
    bench.nack(1, delay_ms=1_000)
    bench.later(999)
    assert bench.lease() == []
    bench.later(1)
    assert bench.lease() == [1]


def test_a_redelivery_gets_a_new_lease_token() -> None:
    bench = Bench("a")
    given = []
    for _ in range(3):
        bench.lease()
        given += bench.tokens(1)
        bench.delivery.release([bench.delivery.window.get(1)])
    bench.lease()
    bench.nack(1, action="park")
    bench.settle()
    bench.replay()
    bench.lease()
    assert bench.tokens(1)[0] not in given
