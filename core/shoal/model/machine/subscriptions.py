"""Subscriptions as replicated state, and the effects of the commands that change them. See docs/design/delivery.md."""

from __future__ import annotations

from enum import Enum, auto
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from shoal.base import findings
from shoal.errors import AlreadyExists, NotFound
from shoal.model.encoding.values import exact_value
from shoal.model.machine.commands import (
    ChangeSelector,
    ChangeSubscription,
    CreateSubscription,
    Definition,
    DeleteSubscription,
    ExtendLeases,
    Parked,
    RecreateSubscription,
    ReplayParked,
    ReportProjection,
    ResetSubscription,
    Settle,
    SubscriptionCommand,
)
from shoal.model.machine.subscription_options import in_effect, with_options
from shoal.model.reads.query import check_reached
from shoal.model.reads.selection import Selection
from shoal.types import Beginning, Subscription, SubscriptionOptions, SubscriptionType

OUTPUT_PREFIX: Final = "$output:"
"""An output connector stores its progress in a subscription, named with this prefix plus the output's name."""
PROJECTION_PREFIX: Final = "$projection:"
"""The followers of a projection report to a subscription, named with this prefix plus the projection's name."""
USE_AS_IT_IS: Final = ". To use the subscription as it is, pass any_selector=True"
_OUTPUT_MARK: Final = SubscriptionOptions(max_in_flight=0)
"""How `Owner.OUTPUT` is stored, in place of a subscription's options. Stored data and older nodes rely on this value.

The name cannot tell the owner, because a client may choose any name. No client can choose these options.
"""


class Owner(Enum):
    """Who creates a subscription, takes its events, and deletes it."""

    CLIENT = auto()
    OUTPUT = auto()
    """An output connector. Its subscription has no consumers, and clients can neither change nor delete it."""


class SubscriptionState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The replicated state of a subscription, without its parked events.

    - `checkpoint`: all matching events up to this position are *settled* (acknowledged, skipped or parked).
    - `settled` lists the settled positions beyond the checkpoint, in ascending order.
    - `generation` changes at each reset, which invalidates all leases.
    - `attempts` lists (position, failure count) pairs for unsettled events.
    - `advanced_us` is the time of the subscription's latest progress, on the clock that timestamps events.
    """

    name: str
    generation: int
    definition: Definition
    options: SubscriptionOptions
    checkpoint: int
    created_us: int
    advanced_us: int
    settled: tuple[int, ...] = ()
    attempts: tuple[tuple[int, int], ...] = ()

    @property
    def owner(self) -> Owner:
        """Whom the subscription belongs to."""
        return Owner.OUTPUT if self.options.max_in_flight == _OUTPUT_MARK.max_in_flight else Owner.CLIENT

    @property
    def is_projection(self) -> bool:
        """Whether the subscription mirrors a projection's tables. It then has no consumers, and records no losses."""
        return self.definition.type == "projection"

    @property
    def subscription(self) -> Subscription:
        """The public view of the subscription, as returned to users."""
        return Subscription(
            self.name,
            *_public_selector(self.definition),
            self.definition.start_from,
            in_effect(self.options),
            self.checkpoint,
            self.created_us,
        )


def _public_selector(definition: Definition) -> tuple[SubscriptionType, Any]:
    """Return the type and the selector. Clients know no type for projections, so they get the closest wider one."""
    if definition.type != "projection":
        return definition.type, exact_value(definition.selector, None)
    selection = msgspec.json.decode(definition.selector, type=Selection)
    if selection.stream_pattern is not None:
        return "event_pattern", selection.stream_pattern
    return ("event_type", [*selection.types]) if selection.types else ("all", None)


def create_for_output(
    store: str, output: str, definition: Definition, kind: type[CreateSubscription] = CreateSubscription
) -> CreateSubscription:
    """Return the command that creates the subscription in which an output connector keeps its progress."""
    return kind(store, OUTPUT_PREFIX + output, definition, _OUTPUT_MARK, [])


def output_name(state: SubscriptionState) -> str:
    """Return the name of the output connector that owns this subscription."""
    return state.name.removeprefix(OUTPUT_PREFIX)


def cause_of_delay(store: str, state: SubscriptionState) -> str:
    """Return the cause of all findings that follow when a subscription or an output does not advance."""
    if state.owner is Owner.OUTPUT:
        return f"connector-failing {store}/output/{output_name(state)}"
    return f"subscription-stalled {store}/{state.name}"


class RowCounts(NamedTuple):
    """A subscription's rows in the table `parked`. The node delivers the `replays` by itself, so they count as lag."""

    parked: int = 0
    replays: int = 0


NO_ROWS: Final = RowCounts()


class SubscriptionChanged(msgspec.Struct, frozen=True, gc=False):
    """The new state of a subscription, and the changes to its parked events. Apply the changes in this order.

    - Parked events beyond the position `forget_after` are removed.
    - The events in `park` are parked, replacing any records at the same positions.
    - The parked events at the positions in `unpark` are removed, and those in `replay` are marked for redelivery.

    `extended` lists the positions whose leases were extended, so that the next leader can honour those leases.
    """

    state: SubscriptionState
    park: list[Parked] = []
    unpark: list[int] = []
    replay: list[int] = []
    forget_after: int | None = None
    extended: list[int] = []


class SubscriptionDeleted(msgspec.Struct, frozen=True, gc=False):
    """A change that deletes the subscription `name` and its parked events."""

    name: str


SubscriptionChange = SubscriptionChanged | SubscriptionDeleted


class SubscriptionResult(msgspec.Struct, frozen=True, gc=False):
    """The result of a command: the state of the subscription, and whether the command created it."""

    state: SubscriptionState
    created: bool = False


Outcome = tuple[SubscriptionChange | None, SubscriptionResult]
"""The change that a command makes to a subscription (None if there is none), and the command's result."""


class Clocked(Protocol):
    """The part of a store's state that subscription commands read and change."""

    position: int
    epoch_us: int


class SubscriptionView(Protocol):
    """Read access to the subscriptions as they are just before the current command is applied."""

    def subscription(self, name: str) -> SubscriptionState | None:
        """Return the subscription with this name, or None."""


def decide_subscription(
    state: Clocked, view: SubscriptionView, command: SubscriptionCommand, clock_us: int
) -> Outcome:
    """Compute the effect of one command. Raises AlreadyExists, NotFound, InvalidRequest."""
    if isinstance(command, Settle | ReplayParked | ExtendLeases):
        return _decide_in_generation(state, _known(view, command.name, command.generation), command)
    match command:
        case CreateSubscription():
            return _create(state, view.subscription(command.name), command, clock_us)
        case ChangeSubscription():
            return _change(_require_current(view, command), command)
        case DeleteSubscription():
            return _delete(_require_current(view, command), command)
        case ResetSubscription():
            return _reset(state, _require_current(view, command), command, clock_us)
        case ReportProjection():
            return _report(state, view.subscription(command.name), command, clock_us)


def _decide_in_generation(
    state: Clocked, known: SubscriptionState, command: Settle | ReplayParked | ExtendLeases
) -> Outcome:
    """Compute the effect of a command that is valid only if the subscription was not reset in the meantime."""
    if isinstance(command, Settle):
        return _settle(state, known, command)
    if isinstance(command, ReplayParked):
        return SubscriptionChanged(known, replay=command.positions), SubscriptionResult(known)
    return SubscriptionChanged(known, extended=command.positions), SubscriptionResult(known)


def subscription_not_found(name: str) -> NotFound:
    """Return the NotFound error for a missing subscription."""
    return NotFound(f"subscription {name!r} does not exist", subscription=name)


def _known(view: SubscriptionView, name: str, generation: int | None = None) -> SubscriptionState:
    found = view.subscription(name)
    if found is None or generation not in (None, found.generation):
        raise subscription_not_found(name)
    return found


def _require_current(
    view: SubscriptionView, command: ChangeSubscription | DeleteSubscription | ResetSubscription
) -> SubscriptionState:
    """Return the subscription that the command names. Raises NotFound if it does not exist.

    Also raises NotFound if the command's `created_us` shows that it was meant for an earlier subscription of that name.
    """
    found = _known(view, command.name)
    if command.created_us not in (None, found.created_us):
        raise subscription_not_found(command.name)
    return found


def _start(state: Clocked, start_from: Beginning | int, pointer: str) -> int:
    if start_from == "beginning":
        return 0
    if start_from == "end":
        return state.position
    check_reached(start_from, state.position, pointer)
    return start_from


def _new_generation(state: Clocked, clock_us: int) -> int:
    """Return a new generation number, which identifies one creation or reset of a subscription.

    The number is a timestamp. This call advances `state.epoch_us`, so no number is returned twice.
    """
    state.epoch_us = max(state.epoch_us + 1, clock_us)
    return state.epoch_us


def _create(
    state: Clocked, known: SubscriptionState | None, command: CreateSubscription, clock_us: int
) -> Outcome:
    is_replaced = (
        isinstance(command, RecreateSubscription) and known is not None and known.owner is Owner.OUTPUT
    )
    if known is not None and not is_replaced:
        _check_same(known, command)
        return None, SubscriptionResult(known)
    checkpoint = _start(state, command.definition.start_from, "/start_from")
    generation = _new_generation(state, clock_us)
    # The generation is a timestamp, so it also serves as `created_us` and `advanced_us`.
    made = SubscriptionState(
        command.name, generation, command.definition, command.options, checkpoint, generation, generation
    )
    return SubscriptionChanged(made, forget_after=0 if is_replaced else None), SubscriptionResult(
        made, created=True
    )


def _check_same(known: SubscriptionState, command: CreateSubscription) -> None:
    stored = known.definition
    requested = command.definition
    differs = [name for name in ("type", "selector") if getattr(stored, name) != getattr(requested, name)]
    if "start_from" in command.given and stored.start_from != requested.start_from:
        differs.append("start_from")
    differs += [
        name
        for name in command.given
        if name != "start_from" and getattr(known.options, name) != getattr(command.options, name)
    ]
    if differs:
        raise subscription_differs(command.store, known.name, requested, differs)


def subscription_differs(store: str, name: str, requested: Definition, differs: list[str]) -> AlreadyExists:
    """Return the error for a subscription that exists with other values in the fields `differs`."""
    return AlreadyExists(
        f"subscription {name!r} exists with a different {', '.join(differs)}; "
        + _remedy(store, name, requested, differs),
        subscription=name,
        differs=differs,
    )


def _remedy(store: str, name: str, requested: Definition, differs: list[str]) -> str:
    if differs[0] == "type":
        return (
            "the type cannot be changed, so choose another name, with start_from to leave out earlier events"
        )
    if differs[0] == "selector":
        run = findings.command(store, "subscription", "set", name, f"selector={requested.selector.decode()}")
        update = f"`subscriptions.update({name!r}, selector=...)`"
        return f"to change the selector and keep the progress, call {update} or run {run}{USE_AS_IT_IS}"
    if differs == ["start_from"]:
        return "omit start_from, and reset the subscription if it should begin elsewhere"
    return "omit the options that differ, or change the subscription's options"


def _change(known: SubscriptionState, command: ChangeSubscription) -> Outcome:
    given = {name: getattr(command.options, name) for name in command.given}
    changed = msgspec.structs.replace(known, options=with_options(known.options, given))
    if isinstance(command, ChangeSelector):
        definition = msgspec.structs.replace(known.definition, selector=command.selector)
        changed = msgspec.structs.replace(changed, definition=definition)
    return SubscriptionChanged(changed), SubscriptionResult(changed)


def _delete(known: SubscriptionState, command: DeleteSubscription) -> Outcome:
    if command.of_type not in (None, known.definition.type):
        raise subscription_not_found(command.name)
    return SubscriptionDeleted(command.name), SubscriptionResult(known)


def _reset(state: Clocked, known: SubscriptionState, command: ResetSubscription, clock_us: int) -> Outcome:
    to = _start(state, command.to, "/to")
    generation = _new_generation(state, clock_us)
    changed = msgspec.structs.replace(
        known, generation=generation, checkpoint=to, advanced_us=generation, settled=(), attempts=()
    )
    return SubscriptionChanged(changed, forget_after=to), SubscriptionResult(changed)


def not_a_projection(name: str) -> AlreadyExists:
    """Return the error for a report to a subscription that a client has made."""
    return AlreadyExists(
        f"subscription {name!r} is not that of a projection: delete it, or rename the projection",
        subscription=name,
    )


def _report(
    state: Clocked, known: SubscriptionState | None, report: ReportProjection, clock_us: int
) -> Outcome:
    definition = Definition("projection", report.selector, "beginning")
    if known is not None and not known.is_projection:
        raise not_a_projection(report.name)
    checkpoint = min(report.position, state.position)
    # Like a reset, a report can take the checkpoint back, and so begins a generation.
    generation = _new_generation(state, clock_us)
    options, created_us = (known.options, known.created_us) if known else (SubscriptionOptions(), generation)
    made = SubscriptionState(report.name, generation, definition, options, checkpoint, created_us, generation)
    return SubscriptionChanged(made), SubscriptionResult(made, created=known is None)


def _settle(state: Clocked, known: SubscriptionState, command: Settle) -> Outcome:
    checkpoint = min(max(known.checkpoint, command.checkpoint), state.position)
    settled = {*known.settled, *command.settled}
    unsettled = range(checkpoint + 1, state.position + 1)  # ignore positions beyond the store's last event
    done = tuple(sorted(position for position in settled if position in unsettled))
    failures = {**dict(known.attempts), **dict(command.attempts)}
    attempts = tuple(
        sorted(
            (at, count) for at, count in failures.items() if count and at in unsettled and at not in settled
        )
    )
    moved = checkpoint > known.checkpoint or done != known.settled
    changed = msgspec.structs.replace(
        known,
        checkpoint=checkpoint,
        settled=done,
        attempts=attempts,
        advanced_us=state.epoch_us if moved else known.advanced_us,
    )
    return SubscriptionChanged(changed, command.park, command.unpark), SubscriptionResult(changed)
