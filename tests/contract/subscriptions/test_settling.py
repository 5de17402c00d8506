"""Tests how a subscription's events are acked, retried, parked and replayed. Also tests resets and statistics."""

from __future__ import annotations

import pytest

from shoal.errors import InvalidRequest, LeaseExpired
from tests.support.fixtures.consumers import append, checkpoint, leases, nothing, positions, pull


async def prepared(store, count: int = 3, **options) -> None:
    """Appends `count` events from position 1, and creates the subscription `sub` for them."""
    await append(store, *range(count))
    await store.subscriptions.create("all", None, "sub", **options)


# -- acks --------------------------------------------------------------------------------------------


async def test_the_checkpoint_advances_only_over_settled_events(store):
    await prepared(store)
    first, second, third = leases(await pull(store, 3))
    assert await store.subscriptions.ack_leases("sub", [second]) == 0
    assert await store.subscriptions.ack_leases("sub", [first]) == 2
    assert await store.subscriptions.ack_leases("sub", [third]) == 3
    assert await checkpoint(store) == 3


async def test_acking_a_settled_event_succeeds(store):
    await prepared(store)
    first, second, _ = leases(await pull(store, 3))
    for _ in range(2):
        assert await store.subscriptions.ack_leases("sub", [first, second]) == 2
    assert await store.subscriptions.ack("s", "sub", 1) == 2
    assert await store.subscriptions.ack_through("sub", 1) == 2


async def test_ack_through_settles_the_delivered_events_up_to_a_position(store):
    await prepared(store)
    await pull(store, 2)
    assert await store.subscriptions.ack_through("sub", 2) == 2
    for beyond in (3, 4, 2**53):
        with pytest.raises(InvalidRequest):
            await store.subscriptions.ack_through("sub", beyond)
    assert await checkpoint(store) == 2


async def test_an_event_can_be_acked_by_stream_and_version(store):
    await append(store, 1, 2, stream_id="a")
    await append(store, 3, stream_id="b")
    await store.subscriptions.create("all", None, "sub")
    await pull(store, 3)
    assert await store.subscriptions.ack("a", "sub", 0) == 1
    assert await store.subscriptions.ack_events("sub", [("b", 0), ("a", 1)]) == 3


async def test_an_undelivered_event_cannot_be_acked_by_stream_and_version(store):
    await prepared(store)
    await pull(store, 1)
    with pytest.raises(LeaseExpired):
        await store.subscriptions.ack("s", "sub", 2)
    with pytest.raises(LeaseExpired):
        await store.subscriptions.ack_events("sub", [("s", 0), ("s", 2)])
    assert await checkpoint(store) == 0


@pytest.mark.parametrize("hard", [False, True])
async def test_a_repeated_ack_has_the_same_result_after_the_stream_is_deleted(store, hard):
    await prepared(store)
    delivered = leases(await pull(store, 3))
    await store.subscriptions.ack_events("sub", [("s", 0), ("s", 1), ("s", 2)])
    await store.streams.delete("s", hard=hard)
    for _ in range(2):
        assert await store.subscriptions.ack("s", "sub", 2) == 3
        assert await store.subscriptions.ack_leases("sub", delivered) == 3
    with pytest.raises(InvalidRequest):
        await store.subscriptions.ack("s", "sub", 3)


async def test_a_deleted_event_needs_no_ack_even_if_it_was_read_ahead(store):
    await prepared(store, max_in_flight=1)
    assert len(await store.subscriptions.pull("sub", 3)) == 1
    with pytest.raises(LeaseExpired):
        await store.subscriptions.ack("s", "sub", 2)
    await store.streams.delete("s", force=True)
    assert await store.subscriptions.ack("s", "sub", 2) == 0


async def test_a_nack_repeated_counts_once(store):
    await prepared(store, 1)
    (first,) = leases(await pull(store, 1))
    for _ in range(3):
        assert await store.subscriptions.nack("sub", [first], delay_ms=0) == 0
    (again,) = await pull(store, 1)
    assert again.attempt == 2
    for _ in range(3):
        assert await store.subscriptions.nack("sub", [again.lease], "park", reason="why") == 1
    assert [event.attempts for event in await store.subscriptions.parked("sub")] == [2]


async def test_an_extended_event_stays_with_its_consumer(store):
    await prepared(store, 2, ack_timeout_ms=900, strategy="round_robin")
    (mine,) = await pull(store, 1, "one")
    others = await pull(store, 1, "two")
    assert await store.subscriptions.ack_leases("sub", leases(others)) == 0
    for _ in range(12):
        assert await store.subscriptions.extend("sub", [mine.lease]) == 0
        assert await store.subscriptions.pull("sub", 1, 100, "two") == []
    assert await store.subscriptions.ack_leases("sub", [mine.lease]) == 2
    assert await store.subscriptions.extend("sub", [mine.lease]) == 2


async def test_a_late_ack_counts_while_nobody_else_has_the_event(store):
    await prepared(store, 2, ack_timeout_ms=100, max_retries=0)
    events = await pull(store, 2)
    await store.subscriptions.ack_leases("sub", leases(events[:1]))
    assert await store.subscriptions.pull("sub", 1, 300, "other") == []
    assert await store.subscriptions.ack_leases("sub", leases(events[1:])) == 2
    assert await store.subscriptions.parked("sub") == []


@pytest.mark.sampled
@pytest.mark.parametrize(
    "garbage",
    ["s", 5, None, ("s",), ("s", 1, 2), ("s", "1"), ("s", True), ("s", -1), (1, "s"), (["s"], 1), {"s": 1}],
    ids=repr,
)
async def test_an_invalid_stream_and_version_pair_is_refused_with_a_pointer(store, garbage):
    await prepared(store)
    await pull(store, 3)
    with pytest.raises(InvalidRequest) as refused:
        await store.subscriptions.ack_events("sub", [("s", 0), garbage])
    assert refused.value.facts["pointer"] == "/events/1"
    for no_list in (garbage, {("s", 0)}, []):
        with pytest.raises(InvalidRequest):
            await store.subscriptions.ack_events("sub", no_list)
    with pytest.raises(InvalidRequest):
        await store.subscriptions.ack("s", "sub", garbage)
    assert await checkpoint(store) == 0


@pytest.mark.parametrize("garbage", [["nonsense"], [""], ["\0"], [7]], ids=repr)
async def test_an_invalid_lease_is_refused(store, garbage):
    await prepared(store)
    (first, *_) = leases(await pull(store, 3))
    for call in (store.subscriptions.ack_leases, store.subscriptions.nack):
        with pytest.raises(InvalidRequest):
            await call("sub", [first, *garbage])
    assert await checkpoint(store) == 0


async def test_an_ack_that_includes_a_superseded_lease_settles_nothing(store):
    await prepared(store, 2, ack_timeout_ms=1_000, strategy="round_robin")
    (late,) = await pull(store, 1, "one")
    (again,) = await pull(store, 1, "two", most=1)
    while again.position != late.position:
        (again,) = await pull(store, 1, "two", most=1)
    assert again.attempt > 1
    with pytest.raises(LeaseExpired) as caught:
        await store.subscriptions.ack_leases("sub", [again.lease, late.lease])
    assert caught.value.facts["leases"] == [late.lease]
    assert await checkpoint(store) == 0
    assert await store.subscriptions.ack_leases("sub", [again.lease]) == 1


# -- retries and parking -----------------------------------------------------------------------------


async def test_a_nacked_event_is_redelivered_before_other_events(store):
    await prepared(store, backoff_ms=[])
    (event,) = await pull(store, 1)
    await store.subscriptions.nack("sub", [event.lease])
    again, *others = await pull(store, 3)
    assert (again.position, again.attempt) == (1, 2)
    assert again.lease != event.lease
    assert [(other.position, other.attempt) for other in others] == [(2, 1), (3, 1)]


async def test_other_events_are_delivered_during_the_backoff_of_a_nacked_event(store):
    await prepared(store, backoff_ms=[60_000], ordered=False)
    first, second = await pull(store, 2)
    assert await store.subscriptions.nack("sub", [first.lease]) == 0
    await store.subscriptions.nack("sub", [second.lease], delay_ms=0)
    assert sorted(positions(await pull(store, 2))) == [2, 3]
    assert await nothing(store)
    assert (await store.subscriptions.stats("sub")).waiting == 1


async def test_an_event_is_parked_when_it_has_failed_too_often(store):
    await prepared(store, 1, max_retries=2, backoff_ms=[], ordered=False)
    for attempt in (1, 2, 3):
        (event,) = await pull(store, 1)
        assert (event.position, event.attempt) == (1, attempt)
        await store.subscriptions.nack("sub", [event.lease], reason=f"failure {attempt}")
    (parked,) = await store.subscriptions.parked("sub")
    assert (parked.position, parked.reason, parked.attempts) == (1, "failure 3", 3)
    assert (parked.data, parked.event_type, parked.replaying) == (0, "e", False)
    await append(store, 2, 3)
    assert positions(await pull(store, 2)) == [2, 3]
    assert await nothing(store)
    assert await checkpoint(store) == 1


async def test_a_nack_can_park_or_skip_an_event_immediately(store):
    await prepared(store, ordered=False)
    first, second, third = leases(await pull(store, 3))
    assert await store.subscriptions.nack("sub", [first], "park", reason="ünreadable") == 1
    assert await store.subscriptions.nack("sub", [second], "skip") == 2
    assert await store.subscriptions.ack_leases("sub", [third]) == 3
    assert [(event.position, event.reason) for event in await store.subscriptions.parked("sub")] == [
        (1, "ünreadable")
    ]
    assert await nothing(store)


async def test_a_nack_with_an_invalid_action_or_delay_is_refused(store):
    await prepared(store)
    (event,) = await pull(store, 1)
    for given in ({"action": "burn"}, {"delay_ms": -1}):
        with pytest.raises(InvalidRequest):
            await store.subscriptions.nack("sub", [event.lease], **given)
    assert await store.subscriptions.ack_leases("sub", [event.lease]) == 1


async def parked_all(store, count: int) -> None:
    await prepared(store, count, ordered=False)
    await store.subscriptions.nack("sub", leases(await pull(store, count)), "park", reason="all")


async def test_parked_events_come_in_pages(store):
    await parked_all(store, 5)
    page = await store.subscriptions.parked_page("sub", 0, 2)
    assert (positions(page.events), page.next) == ([1, 2], 2)
    page = await store.subscriptions.parked_page("sub", 4, 2)
    assert (positions(page.events), page.next) == ([5], None)
    assert positions(await store.subscriptions.parked("sub", after=1, count=3)) == [2, 3, 4]


async def test_parked_events_are_delivered_again_a_few_at_a_time(store):
    await parked_all(store, 5)
    assert await checkpoint(store) == 5
    assert await store.subscriptions.replay_parked("sub", 2) == 2
    events = await pull(store, 2)
    assert positions(events) == [1, 2]
    assert await nothing(store)
    stats = await store.subscriptions.stats("sub")
    assert (stats.lag, stats.parked, positions(await store.subscriptions.parked("sub"))) == (2, 3, [3, 4, 5])
    await store.subscriptions.ack_leases("sub", leases(events))
    assert positions(await store.subscriptions.parked("sub")) == [3, 4, 5]
    assert await store.subscriptions.replay_parked("sub") == 3
    await store.subscriptions.ack_leases("sub", leases(await pull(store, 3)))
    assert await store.subscriptions.parked("sub") == []
    assert (await store.subscriptions.stats("sub")).first_waiting is None
    assert await store.subscriptions.replay_parked("sub") == 0
    assert await checkpoint(store) == 5


async def test_skipped_events_leave_the_parked_list_and_are_not_redelivered(store):
    await parked_all(store, 4)
    assert await store.subscriptions.skip_parked("sub", position=2) == 1
    assert await store.subscriptions.skip_parked("sub", position=2) == 0
    assert await store.subscriptions.replay_parked("sub", position=2) == 0
    with pytest.raises(InvalidRequest):
        await store.subscriptions.skip_parked("sub", position=0)
    assert positions(await store.subscriptions.parked("sub")) == [1, 3, 4]
    assert await store.subscriptions.replay_parked("sub", position=3) == 1
    assert await store.subscriptions.skip_parked("sub") == 2
    assert await store.subscriptions.parked("sub") == []
    assert positions(await pull(store, 1)) == [3]
    assert await nothing(store)


async def test_an_ordered_stream_continues_when_its_parked_head_is_skipped(store):
    await prepared(store, 1, ordered=True)
    await store.subscriptions.nack("sub", leases(await pull(store, 1)), "park")
    assert await store.subscriptions.skip_parked("sub") == 1
    await append(store, 2, 3)
    await store.subscriptions.nack("sub", leases(await pull(store, 2)), "park")
    assert await store.subscriptions.skip_parked("sub", position=2) == 1
    await append(store, 4)
    assert positions(await pull(store, 2)) == [3, 4]


@pytest.mark.parametrize("durability", ["durable", "lazy"])
async def test_events_parked_before_ordering_is_switched_on_hold_back_their_stream(store, durability):
    await prepared(store, 2, ack_durability=durability)
    first, second = leases(await pull(store, 2))
    await store.subscriptions.nack("sub", [first], "park")
    await store.subscriptions.nack("sub", [second], delay_ms=0)
    await store.subscriptions.update("sub", ordered=True, ack_durability="durable")
    await append(store, 3)
    assert await nothing(store)
    # Called only to wait until the subscription's earlier changes are stored.
    await store.subscriptions.ack_through("sub", 1)
    assert await store.subscriptions.replay_parked("sub") == 3
    assert positions(await pull(store, 3)) == [1, 2, 3]


async def test_a_skip_after_ordering_is_switched_on_keeps_the_events_that_were_not_parked(store):
    await prepared(store, 2, ordered=False)
    first, second = leases(await pull(store, 2))
    await store.subscriptions.nack("sub", [first], "park")
    await store.subscriptions.nack("sub", [second], delay_ms=0)
    await store.subscriptions.update("sub", ordered=True)
    assert await store.subscriptions.skip_parked("sub") == 1
    assert positions(await pull(store, 1)) == [2]


async def test_a_replay_continues_when_ordering_is_switched_on(store):
    await prepared(store, 1, ordered=False)
    await store.subscriptions.nack("sub", leases(await pull(store, 1)), "park")
    await store.subscriptions.replay_parked("sub")
    replayed = leases(await pull(store, 1))
    await store.subscriptions.update("sub", ordered=True)
    await append(store, 2)
    await store.subscriptions.nack("sub", replayed, delay_ms=0)
    assert positions(await pull(store, 2)) == [1, 2]


async def test_a_replayed_event_does_not_overtake_in_an_ordered_stream(store):
    await prepared(store, ordered=True)
    await store.subscriptions.nack("sub", leases(await pull(store, 3)), "park")
    with pytest.raises(InvalidRequest, match="position 1 of the same stream"):
        await store.subscriptions.replay_parked("sub", position=3)
    assert await store.subscriptions.replay_parked("sub", position=1) == 1
    assert positions(await pull(store, 3)) == [1, 2, 3]


async def test_a_replayed_event_that_fails_is_parked_again(store):
    await parked_all(store, 1)
    await store.subscriptions.update("sub", max_retries=0)
    await store.subscriptions.replay_parked("sub")
    await store.subscriptions.nack("sub", leases(await pull(store, 1)), reason="again")
    (event,) = await store.subscriptions.parked("sub")
    assert (event.reason, event.replaying) == ("again", False)
    assert await nothing(store)


# -- reset and statistics ----------------------------------------------------------------------------


async def test_a_reset_to_the_beginning_redelivers_every_event(store):
    await prepared(store)
    first, second, third = leases(await pull(store, 3))
    await store.subscriptions.ack_leases("sub", [first])
    await store.subscriptions.nack("sub", [second], "park")
    assert (await store.subscriptions.reset("sub", "beginning")).checkpoint == 0
    assert await store.subscriptions.parked("sub") == []
    with pytest.raises(LeaseExpired):
        await store.subscriptions.ack_leases("sub", [third])
    again = await pull(store, 3)
    assert positions(again) == [1, 2, 3]
    assert await store.subscriptions.ack_leases("sub", leases(again)) == 3


async def test_a_reset_to_a_position_keeps_the_events_parked_before_it(store):
    await prepared(store, 4, ordered=False)
    await store.subscriptions.nack("sub", leases(await pull(store, 4)), "park")
    assert (await store.subscriptions.reset("sub", 2)).checkpoint == 2
    assert positions(await store.subscriptions.parked("sub")) == [1, 2]
    assert positions(await pull(store, 2)) == [3, 4]


@pytest.mark.sampled
@pytest.mark.parametrize(("skipped", "delivered", "parked"), [(False, [], [1, 2]), (True, [2], [])])
async def test_an_event_that_stays_parked_after_a_reset_still_holds_back_its_stream(
    store, skipped, delivered, parked
):
    await prepared(store, 2, ordered=True)
    await store.subscriptions.nack("sub", leases(await pull(store, 1)), "park")
    await store.subscriptions.reset("sub", 1)
    if skipped:
        await store.subscriptions.skip_parked("sub")
    events = await store.subscriptions.pull("sub")
    assert positions(events) == delivered
    # Called only to wait until the earlier changes are stored.
    await store.subscriptions.ack_through("sub", 1)
    assert positions(await store.subscriptions.parked("sub")) == parked


async def test_a_reset_to_the_end_delivers_only_new_events(store):
    await prepared(store)
    assert (await store.subscriptions.reset("sub", "end")).checkpoint == 3
    await append(store, "new")
    assert positions(await pull(store, 1)) == [4]
    with pytest.raises(InvalidRequest):
        await store.subscriptions.reset("sub", 5)


async def test_stats_report_the_progress_of_a_subscription(store):
    await prepared(store, 5, backoff_ms=[60_000], ordered=False)
    fresh = await store.subscriptions.stats("sub")
    assert (fresh.name, fresh.checkpoint, fresh.head, fresh.lag) == ("sub", 0, 5, 5)
    assert (fresh.in_flight, fresh.waiting, fresh.parked, fresh.delivered, fresh.redeliveries) == (
        0,
        0,
        0,
        0,
        0,
    )
    assert (fresh.consumers, fresh.holds_after) == ([], 0)
    events = await pull(store, 4, "me")
    await store.subscriptions.ack_leases("sub", leases(events[:1]))
    await store.subscriptions.nack("sub", leases(events[1:2]), "park")
    await store.subscriptions.nack("sub", leases(events[2:3]))
    stats = await store.subscriptions.stats("sub")
    assert await store.subscriptions.all_stats() == [stats]
    assert (stats.checkpoint, stats.head, stats.lag) == (2, 5, 3)
    assert (stats.waiting, stats.parked, stats.delivered, stats.redeliveries) == (1, 1, 4, 0)
    assert (stats.consumers, stats.holds_after) == (["me"], 1)
    await store.subscriptions.leave("sub", "me")
    await pull(store, 1, "you", most=1)
    stats = await store.subscriptions.stats("sub")
    assert (stats.consumers, stats.delivered, stats.redeliveries) == (["you"], 5, 1)
