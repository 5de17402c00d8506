"""Tests for how the state machine applies subscription commands."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from shoal.errors import AlreadyExists, InvalidRequest, NotFound
from shoal.model.machine.commands import (
    ChangeSubscription,
    CreateSubscription,
    DeleteSubscription,
    Parked,
    ReplayParked,
    ResetSubscription,
    Settle,
)
from shoal.model.machine.subscriptions import (
    Owner,
    SubscriptionDeleted,
    SubscriptionState,
    create_for_output,
    decide_subscription,
    output_name,
)
from shoal.types import SubscriptionOptions
from tests.support.fixtures.delivery import DEFINITION, NAME, state_of

CLOCK = 5_000


class Store:
    """A fake store state: the last position and timestamp, and at most one subscription."""

    def __init__(
        self, known: SubscriptionState | None = None, position: int = 100, epoch_us: int = 50
    ) -> None:
        self.known, self.position, self.epoch_us = known, position, epoch_us

    def subscription(self, name: str) -> SubscriptionState | None:
        return self.known if self.known and name == self.known.name else None

    def decide(self, command: Any, clock_us: int = CLOCK) -> Any:
        return decide_subscription(self, self, command, clock_us)


def create(start_from: Any = "beginning", given: tuple[str, ...] = (), **options: Any) -> CreateSubscription:
    definition = msgspec.structs.replace(DEFINITION, start_from=start_from)
    return CreateSubscription("store", NAME, definition, SubscriptionOptions(**options), list(given))


def settle(generation: int = 1, checkpoint: int = 0, *rest: Any) -> Settle:
    return Settle("store", NAME, generation, checkpoint, *rest)


# -- creating ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(("start_from", "checkpoint"), [("beginning", 0), ("end", 100), (7, 7), (100, 100)])
def test_a_subscription_begins_at_the_requested_position(start_from: Any, checkpoint: int) -> None:
    change, result = Store().decide(create(start_from, max_retries=3))
    assert result.created
    assert change.state == result.state
    made = result.state
    assert (made.checkpoint, made.settled, made.attempts, made.options.max_retries) == (checkpoint, (), (), 3)
    assert made.definition.start_from == start_from


def test_a_subscription_cannot_begin_beyond_the_head() -> None:
    with pytest.raises(InvalidRequest) as caught:
        Store().decide(create(101))
    assert caught.value.facts["pointer"] == "/start_from"


def test_generations_are_unique_and_advance_the_store_time() -> None:
    store = Store(epoch_us=9_000)
    generations = [store.decide(create(), clock_us=1)[1].state.generation for _ in range(3)]
    assert generations == [9_001, 9_002, 9_003]
    assert store.decide(create(), clock_us=20_000)[1].state.generation == store.epoch_us == 20_000


def test_repeating_a_create_returns_the_existing_subscription() -> None:
    known = state_of(7, max_retries=3)
    for command in (create(), create("beginning", ("start_from",)), create(7, (), max_retries=9)):
        change, result = Store(known).decide(command)
        assert (change, result.state, result.created) == (None, known, False)
    change, _ = Store(known).decide(create("beginning", ("max_retries",), max_retries=3))
    assert change is None


@pytest.mark.parametrize(
    ("command", "differs"),
    [
        (create("end", ("start_from",)), ["start_from"]),
        (create("beginning", ("max_retries", "ordered"), max_retries=4), ["max_retries"]),
        (
            CreateSubscription("store", NAME, msgspec.structs.replace(DEFINITION, type="tags", selector=b"[]"),
                               SubscriptionOptions(), []),
            ["type", "selector"],
        ),
    ],
)  # fmt: skip
def test_a_different_subscription_with_the_same_name_is_refused(
    command: CreateSubscription, differs: list[str]
) -> None:
    with pytest.raises(AlreadyExists) as caught:
        Store(state_of(max_retries=3)).decide(command)
    assert caught.value.facts["differs"] == differs


# -- changing and deleting ---------------------------------------------------------------------------


def test_options_change_and_nothing_else_does() -> None:
    """Only the options that the command names are changed, so that another client's changes are not undone."""
    known = state_of(7)
    sent = SubscriptionOptions(ordered=True, max_retries=99, ack_timeout_ms=1)
    change, result = Store(known).decide(ChangeSubscription("store", NAME, sent, ["ordered"]))
    assert (
        change.state
        == result.state
        == msgspec.structs.replace(known, options=SubscriptionOptions(ordered=True))
    )


@pytest.mark.parametrize("of_type", [None, "all"])
def test_a_subscription_is_deleted_with_its_type_or_without(of_type: Any) -> None:
    change, _ = Store(state_of()).decide(DeleteSubscription("store", NAME, of_type))
    assert change == SubscriptionDeleted(NAME)


@pytest.mark.parametrize(
    "command",
    [
        DeleteSubscription("store", NAME, "tags"),
        DeleteSubscription("store", "other"),
        ChangeSubscription("store", "other", SubscriptionOptions(), []),
        ResetSubscription("store", "other", 0),
        DeleteSubscription("store", NAME, None, 6),
        ChangeSubscription("store", NAME, SubscriptionOptions(), [], 8),
        ResetSubscription("store", NAME, 0, 6),
        ReplayParked("store", NAME, 2, [1]),
        settle(generation=2),
        settle(generation=0),
    ],
)
def test_a_command_for_another_name_type_or_generation_raises_not_found(command: Any) -> None:
    with pytest.raises(NotFound):
        Store(state_of()).decide(command)


# -- settling ----------------------------------------------------------------------------------------


def settled(known: SubscriptionState, *command: Any) -> SubscriptionState:
    change, result = Store(known).decide(settle(1, *command))
    assert change.state == result.state
    return result.state  # type: ignore[no-any-return]


def test_the_checkpoint_never_moves_back_nor_beyond_the_head() -> None:
    known = state_of(7)
    assert [settled(known, at).checkpoint for at in (3, 7, 8, 100, 101)] == [7, 7, 8, 100, 100]


def test_positions_settled_beyond_the_checkpoint_are_kept_until_it_reaches_them() -> None:
    known = settled(state_of(1), 1, [9, 3])
    assert known.settled == (3, 9)
    known = settled(known, 1, [5, 3, 101])
    assert known.settled == (3, 5, 9)
    assert settled(known, 5).settled == (9,)


def test_failures_are_kept_while_their_events_are_not_settled() -> None:
    known = settled(state_of(), 0, [], [], [], [(2, 1), (3, 1), (4, 1), (5, 1), (101, 1)])
    assert known.attempts == ((2, 1), (3, 1), (4, 1), (5, 1))
    known = settled(known, 2, [4], [], [], [(3, 2), (5, 0)])
    assert known.attempts == ((3, 2),)


def test_parked_and_unparked_events_are_included_in_the_change() -> None:
    parked = [Parked(3, "s", "bad", 2)]
    change, _ = Store(state_of()).decide(settle(1, 0, [3], parked, [2]))
    assert (change.park, change.unpark, change.replay, change.forget_after) == (parked, [2], [], None)


@pytest.mark.parametrize(
    ("command", "moves"),
    [((8,), True), ((7, [9]), True), ((7,), False), ((3,), False), ((7, [], [], [], [(9, 1)]), False)],
)
def test_only_newly_settled_positions_count_as_progress(command: tuple[Any, ...], moves: bool) -> None:
    assert settled(state_of(7), *command).advanced_us == (50 if moves else 1)


# -- replaying and resetting -------------------------------------------------------------------------


def test_a_replay_changes_only_the_parked_events() -> None:
    known = settled(state_of(7), 7, [9])
    change, result = Store(known).decide(ReplayParked("store", NAME, 1, [3, 4]))
    assert (change.state, result.state, change.replay) == (known, known, [3, 4])


@pytest.mark.parametrize(("to", "checkpoint"), [("beginning", 0), ("end", 100), (3, 3)])
def test_a_reset_begins_a_new_generation(to: Any, checkpoint: int) -> None:
    known = settled(state_of(7), 7, [9], [], [], [(8, 1)])
    change, result = Store(known).decide(ResetSubscription("store", NAME, to))
    state = result.state
    assert change.forget_after == state.checkpoint == checkpoint
    assert (state.generation, state.advanced_us, state.created_us) == (CLOCK, CLOCK, 1)
    assert (state.settled, state.attempts) == ((), ())


def test_a_reset_does_not_go_beyond_the_head() -> None:
    with pytest.raises(InvalidRequest) as caught:
        Store(state_of()).decide(ResetSubscription("store", NAME, 101))
    assert caught.value.facts["pointer"] == "/to"


def test_the_owner_of_a_subscription_is_stored_as_every_release_expects() -> None:
    command = create_for_output("main", "cloud", DEFINITION)
    assert (command.name, command.options) == ("$output:cloud", SubscriptionOptions(max_in_flight=0))
    of_client = replace(state_of(), name=command.name)
    of_output = replace(of_client, options=command.options)
    assert (of_client.owner, of_output.owner, output_name(of_output)) == (Owner.CLIENT, Owner.OUTPUT, "cloud")
