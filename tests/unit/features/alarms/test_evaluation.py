"""Alarm evaluation: the times at which alarms fire and end, and the notices that are queued.

Each subject fires and resolves alternately, and a flapping value causes few notifications.
"""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from shoal.features.alarms.evaluation import FIRINGS_RESET_MS, MAX_FIRING, Evaluator, Observation
from shoal.features.alarms.rules import AlarmRule, AwayCondition
from shoal.features.alarms.state import MAX_WAITING, AlarmState, Notice


def play(evaluator, steps):
    """Feeds (time, whether the condition holds) pairs to `evaluator`, and returns its state changes as such pairs."""
    changes = []
    for at_ms, holds in steps:
        evaluator.observe(Observation("s", holds, "", at_ms))
        changes += [(at_ms, change.holds) for change in evaluator.changes(at_ms)]
    return changes


def test_a_condition_must_hold_without_a_break():
    steps = [(0, True), (99, False), (100, True), (199, True), (200, True), (300, True), (301, False)]
    assert play(Evaluator(100, []), steps) == [(200, True), (301, False)]


def test_an_observation_lasts_until_the_next():
    evaluator = Evaluator(100, [])
    assert play(evaluator, [(0, True)]) == []
    assert [change.holds for change in evaluator.changes(100)] == [True]


def test_a_spike_between_two_evaluations_fires_if_it_was_long_enough():
    assert play(Evaluator(100, []), [(0, True), (100, False)]) == [(100, True), (100, False)]


def test_a_hovering_value_is_reported_a_few_times_and_then_keeps_firing():
    evaluator = Evaluator(0, [])
    day = [(minute * 60_000, minute % 10 == 0) for minute in range(1_440)]
    assert [holds for _, holds in play(evaluator, day)] == [True, False] * 3 + [True]
    later = day[-1][0] + FIRINGS_RESET_MS
    assert play(evaluator, [(later, False)] * 2) == [(later, False)]
    assert play(evaluator, [(later, True), (later, False)]) == [(later, True), (later, False)]


def test_subjects_beyond_the_limit_fire_when_a_slot_is_free():
    evaluator = Evaluator(0, map(str, range(MAX_FIRING)))
    assert play(evaluator, [(0, True)]) == []
    evaluator.observe(Observation("0", holds=False, message="", at_ms=1))
    assert [(change.subject, change.holds) for change in evaluator.changes(1)] == [("0", False), ("s", True)]


@given(
    st.lists(st.tuples(st.integers(0, FIRINGS_RESET_MS), st.booleans(), st.booleans())),
    st.sampled_from([0, 60_000]),
)
def test_firing_and_over_alternate_even_if_the_evaluator_is_replaced(steps, for_ms):
    evaluator, now_ms, fires = Evaluator(for_ms, []), 0, False
    for pause_ms, holds, restart in steps:
        now_ms += pause_ms
        if restart:
            evaluator = Evaluator(for_ms, ["s"] * fires)
        for _, change in play(evaluator, [(now_ms, holds)]):
            assert change != fires
            fires = change
        assert fires or for_ms or not holds


def test_a_dead_target_keeps_the_latest_notices_and_other_targets_lose_none():
    state = AlarmState(AlarmRule(AwayCondition(), notify=("http://live", "http://dead")), 0, [0, 0])
    notices = [Notice(str(n), "over" if n % 2 else "firing", "s", "", "") for n in range(MAX_WAITING + 2)]
    for notice in notices:
        state.record(notice)
        assert state.waiting_for(0) == [notice]
        state.delivered(0, notice)
    state.delivered(1, notices[0])  # a late success for a notice that the full outbox has already dropped
    assert state.waiting_for(1) == state.outbox == notices[2:]
    assert state.with_rule(AlarmRule(AwayCondition(), notify=("http://dead", "http://new"))).waiting == [
        MAX_WAITING,
        0,
    ]


def test_a_target_keeps_its_notices_when_its_password_is_corrected():
    state = AlarmState(AlarmRule(AwayCondition(), notify=("mqtt://u:wrong@h/t",)), 0, [0])
    state.record(Notice("1", "firing", "s", "", ""))
    assert state.with_rule(AlarmRule(AwayCondition(), notify=("mqtt://u:right@h/t",))).waiting == [1]


def openings(period_ms, count):
    return [(number * period_ms + ms, not ms) for number in range(count) for ms in (0, 5_000)]


def test_each_opening_of_a_door_is_told_unless_it_is_the_seventh_in_ten_minutes():
    day = openings(120_000, 720)
    assert play(Evaluator(0, [], of_state=True), day) == day
    evaluator, rush = Evaluator(0, [], of_state=True), openings(10_000, 30)
    assert play(evaluator, rush) == rush[:11]
    assert play(evaluator, [(354_999, False), (355_000, False)]) == [(355_000, False)]
    later = [(700_000, True), (700_001, False)]
    assert play(evaluator, later) == later


def test_a_contact_that_chatters_slowly_gets_growing_delays():
    assert (
        len(play(Evaluator(0, [], of_state=True), sorted([*openings(110_000, 50), (620_000, False)]))) == 13
    )


def test_two_rings_between_two_evaluations_are_two_incidents():
    evaluator = Evaluator(0, [], of_state=True)
    for holds in (True, False) * 2:
        evaluator.observe(Observation("s", holds, "", 0))
    assert [change.holds for change in evaluator.changes(0)] == [True, False] * 2


def test_a_state_must_still_last_for_its_time():
    steps = [(0, True), (99, False), (100, True), (200, True), (201, False), (202, True), (203, False)]
    assert play(Evaluator(100, [], of_state=True), steps) == [(200, True), (201, False)]


def test_a_target_that_replaces_a_dead_one_gets_its_notices():
    state = AlarmState(AlarmRule(AwayCondition()), 0, [0], defaults={1: "http://dead"})
    state.record(Notice("1", "firing", "s", "", ""))
    assert state.follow({2: "smtp://new"})
    assert state.waiting == [1]
