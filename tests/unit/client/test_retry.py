"""The client's retry rules: the backoff, which calls may be repeated, and which node is tried."""

import pytest

from shoal.client.node_selection import NodePool
from shoal.client.retry import Effect, RetryPolicy, final_error, may_repeat
from shoal.errors import (
    ConditionFailed,
    DiskFull,
    Forbidden,
    ShoalError,
    Timeout,
    TooBusy,
    Unreachable,
    WrongExpectedVersion,
)

CONFLICT = WrongExpectedVersion("s", 1, 2)


def test_pauses_double_up_to_the_maximum_and_half_of_each_is_jitter() -> None:
    policy = RetryPolicy(base_ms=100, max_ms=1_000)
    longest = [policy.pause_ms(failures, lambda: 1.0) for failures in range(1, 8)]
    shortest = [policy.pause_ms(failures, lambda: 0.0) for failures in range(1, 8)]
    assert longest == [100, 200, 400, 800, 1_000, 1_000, 1_000]
    assert shortest == [50, 100, 200, 400, 500, 500, 500]


def test_many_failures_do_not_overflow_the_pause() -> None:
    assert RetryPolicy(max_ms=700).pause_ms(10_000, lambda: 1.0) == 700


@pytest.mark.parametrize("effect", Effect)
@pytest.mark.parametrize("error", [CONFLICT, ConditionFailed(3), Forbidden("no")])
def test_a_permanent_error_is_never_retried(error: ShoalError, effect: Effect) -> None:
    assert not may_repeat(error, effect)


@pytest.mark.parametrize("effect", Effect)
@pytest.mark.parametrize("error", [TooBusy(), DiskFull(), Unreachable()])
def test_a_transient_error_that_applied_nothing_is_retried(error: ShoalError, effect: Effect) -> None:
    assert may_repeat(error, effect)


@pytest.mark.parametrize(
    ("effect", "repeated"), [(Effect.NONE, True), (Effect.KEYED, True), (Effect.ONCE, False)]
)
def test_an_unknown_outcome_is_retried_only_if_the_call_is_idempotent(effect: Effect, repeated: bool) -> None:
    assert may_repeat(Timeout(outcome="unknown"), effect) is repeated


def test_an_applied_call_is_never_retried() -> None:
    assert not may_repeat(Timeout(outcome="applied"), Effect.KEYED)


def test_an_earlier_unknown_outcome_makes_the_final_one_unknown() -> None:
    assert final_error(Unreachable(), Effect.KEYED, unknown_before=True).outcome == "unknown"
    assert final_error(Forbidden("no"), Effect.KEYED, unknown_before=True).outcome == "unknown"


def test_a_conflict_decides_the_outcome_because_ids_are_looked_up_first() -> None:
    assert final_error(CONFLICT, Effect.KEYED, unknown_before=True).outcome == "not-applied"


def test_a_condition_does_not_decide_the_outcome_because_what_it_matches_may_be_deleted() -> None:
    assert final_error(ConditionFailed(3), Effect.KEYED, unknown_before=True).outcome == "unknown"
    assert final_error(ConditionFailed(3), Effect.KEYED, unknown_before=False).outcome == "not-applied"


def test_a_read_has_nothing_to_apply() -> None:
    assert final_error(Timeout(outcome="unknown"), Effect.NONE, unknown_before=True).outcome == "not-applied"


def test_nodes_take_turns() -> None:
    nodes = NodePool(["a", "b", "c"])
    assert [nodes.pick(0).url for _ in range(5)] == ["a", "b", "c", "a", "b"]


def test_a_failed_node_is_avoided_longer_with_each_failure_and_then_used_again() -> None:
    nodes = NodePool(["a", "b"], backoff_ms=100, max_backoff_ms=150)
    first = nodes.pick(0)
    nodes.failed(first, 0)
    assert [nodes.pick(now).url for now in (1, 50, 99)] == ["b", "b", "b"]
    assert nodes.pick(100).url == "a"
    nodes.failed(first, 100)
    assert {nodes.pick(249).url, nodes.pick(249).url} == {"b"}
    assert "a" in {nodes.pick(250).url, nodes.pick(250).url}


def test_a_response_ends_the_backoff() -> None:
    nodes = NodePool(["a", "b"])
    first = nodes.pick(0)
    nodes.failed(first, 0)
    nodes.responded(first)
    assert {nodes.pick(0).url, nodes.pick(0).url} == {"a", "b"}


def test_the_node_whose_backoff_ends_first_is_picked_when_all_have_failed() -> None:
    nodes = NodePool(["a", "b"])
    one, other = nodes.pick(0), nodes.pick(0)
    nodes.failed(one, 0)
    nodes.failed(other, 10)
    assert nodes.pick(20) is one
    assert not nodes.has_untried(20, set())


def test_a_node_not_yet_tried_in_this_call_comes_first() -> None:
    nodes = NodePool(["a", "b"])
    tried = {nodes.pick(0)}
    assert nodes.has_untried(0, tried)
    nodes.pick(0)
    assert nodes.pick(0, tried).url == "b"
