"""Random subscription commands for the power-cut tests, and a model of the state that they should produce.

The model is updated from each response. A refused command does not change it.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple

import apsw
from msgspec import structs

from shoal.model.machine.commands import (
    ChangeSubscription,
    Command,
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
)
from shoal.model.machine.subscriptions import SubscriptionState, create_for_output
from shoal.storage.tables.subscriptions_db import PARKED_COLUMNS, SUBSCRIPTION_COLUMNS, state_of
from shoal.types import MAX_VERSION, Beginning, SubscriptionOptions

NAMES: Final = ("mail", "audit")
Draw = tuple[Command, Callable[[Any], None]]
"""A command on a subscription, and the callback for its response."""


class ParkedRow(NamedTuple):
    """A parked event of a subscription, as stored in the `parked` table."""

    name: str
    position: int
    stream_id: str
    reason: str
    attempts: int
    replaying: bool


class Subscribed(NamedTuple):
    """All subscriptions and parked events of a store, in a form that can be compared with `==`."""

    states: frozenset[SubscriptionState] = frozenset()
    parked: frozenset[ParkedRow] = frozenset()


def read_subscribed(connection: apsw.Connection) -> Subscribed:
    """Reads the subscriptions and parked events from a store's file."""
    states = connection.execute(f"SELECT {SUBSCRIPTION_COLUMNS} FROM subscription")
    parked = connection.execute(f"SELECT {PARKED_COLUMNS} FROM parked")
    return Subscribed(
        frozenset(map(state_of, states)), frozenset(ParkedRow(*row[:-1], bool(row[-1])) for row in parked)
    )


class SubscriptionsModel:
    """A model of the subscriptions that a store should have, updated from each of the store's responses.

    Its methods raise AssertionError if a response contradicts the model.
    """

    def __init__(self, found: Subscribed) -> None:
        self.states = {state.name: state for state in found.states}
        self.parked = {(row.name, row.position): row for row in found.parked}

    @property
    def now(self) -> Subscribed:
        """The current state."""
        return Subscribed(frozenset(self.states.values()), frozenset(self.parked.values()))

    def created(self, response: SubscriptionState) -> None:
        """Records a new subscription."""
        if response.name in self.states:
            raise AssertionError(f"{response.name} was made twice")
        self.states[response.name] = response

    def changed(self, name: str, options: SubscriptionOptions) -> None:
        """Records new options."""
        self.states[name] = structs.replace(self.states[name], options=options)

    def deleted(self, name: str) -> None:
        """Records a delete."""
        del self.states[name]
        self._keep(lambda row: row.name != name)

    def reset(self, response: SubscriptionState, checkpoint: int) -> None:
        """Record that a subscription was reset, and check that its generation number increased."""
        before = self.states[response.name]
        if response.generation <= before.generation:
            raise AssertionError(
                f"generation {response.generation} of {response.name} follows {before.generation}"
            )
        self.states[response.name] = structs.replace(
            before,
            generation=response.generation,
            advanced_us=response.advanced_us,
            checkpoint=checkpoint,
            settled=(),
            attempts=(),
        )
        self._keep(lambda row: row.name != response.name or row.position <= checkpoint)

    def settled(self, command: Settle, response: SubscriptionState, readable: Sequence[str | None]) -> None:
        """Applies a `Settle` command, a batch of acks and nacks, to the model.

        `readable[i]` is the stream id of the event at position i + 1, or None if that event can no longer be read.
        """
        before = self.states[command.name]
        if response.advanced_us < before.advanced_us:
            raise AssertionError(f"the time of {command.name} went back")
        checkpoint = max(before.checkpoint, command.checkpoint)
        done = {*before.settled, *command.settled}
        attempts = {**dict(before.attempts), **dict(command.attempts)}
        self.states[command.name] = structs.replace(
            before,
            checkpoint=checkpoint,
            settled=tuple(sorted(at for at in done if at > checkpoint)),
            attempts=tuple(
                sorted((at, n) for at, n in attempts.items() if at > checkpoint and at not in done)
            ),
            advanced_us=response.advanced_us,
        )
        self._keep(lambda row: row.name != command.name or row.position not in command.unpark)
        for row in command.park:
            self.parked.pop((command.name, row.position), None)
            if readable[row.position - 1] == row.stream_id:
                fields = (row.position, row.stream_id, row.reason, row.attempts, row.replaying)
                self.parked[command.name, row.position] = ParkedRow(command.name, *fields)

    def replayed(self, command: ReplayParked) -> None:
        """Records which parked events are to be redelivered."""
        for at in command.positions:
            row = self.parked.get((command.name, at))
            if row is not None:
                self.parked[command.name, at] = row._replace(replaying=True)

    def forget_stream(self, stream_id: str, through: int = MAX_VERSION) -> None:
        """Records the deletion of a stream, or the removal of its events up to a position."""
        self._keep(lambda row: row.stream_id != stream_id or row.position > through)

    def _keep(self, wanted: Callable[[ParkedRow], bool]) -> None:
        self.parked = {key: row for key, row in self.parked.items() if wanted(row)}


class Draws:
    """Generates random commands on the subscriptions of one store, most of them valid."""

    def __init__(self, rng: random.Random, store: str, model: Any) -> None:
        self._rng = rng
        self._store = store
        self._model = model

    @property
    def _subscriptions(self) -> SubscriptionsModel:
        return self._model.subscriptions

    def draw(self) -> Draw:
        """Returns a random subscription command. The test's model may be updated before the store responds to it."""
        name = self._rng.choice(NAMES)
        known = self._subscriptions.states.get(name)
        if known is None:
            return self._create(name)
        choices = (
            (50, self._settle),
            (14, self._replay),
            (12, self._extend),
            (10, self._reset),
            (8, self._change),
            (8, self._delete),
            (8, self._report),
            (4, self._recreate),
        )
        (chosen,) = self._rng.choices([call for _, call in choices], [weight for weight, _ in choices])
        return chosen(known)

    def _position(self) -> int:
        return self._rng.randint(0, len(self._model.events))

    def _start(self) -> Beginning | int:
        starts: tuple[Beginning | int, ...] = ("beginning", "end", self._position())
        return self._rng.choice(starts)

    def _options(self) -> SubscriptionOptions:
        return SubscriptionOptions(max_retries=self._rng.randrange(9), ordered=self._rng.random() < 0.5)

    def _create(self, name: str) -> Draw:
        definition = Definition("all", b"{}", self._start())
        command = CreateSubscription(self._store, name, definition, self._options(), [])

        def accepted(response: Any) -> None:
            if response.created:
                self._same_start(response.state.checkpoint, definition.start_from)
                self._subscriptions.created(response.state)
                self._model.note()

        return command, accepted

    def _same_start(self, checkpoint: int, start_from: Beginning | int) -> None:
        wanted = {"beginning": 0, "end": len(self._model.events)}.get(str(start_from), start_from)
        if checkpoint != wanted:
            raise AssertionError(f"it begins after {checkpoint}, not {start_from}")

    def _settle(self, known: SubscriptionState) -> Draw:
        head = len(self._model.events)
        checkpoint = min(head, known.checkpoint + self._rng.choice((0, 0, 1, 3, 20)))
        beyond = range(checkpoint + 1, head + 1)
        failed = self._some(beyond, 2)
        command = Settle(
            self._store,
            known.name,
            known.generation,
            checkpoint,
            self._some(beyond, 4),
            [self._parked(at) for at in self._some(range(1, head + 1), 3)],
            self._some([at for name, at in self._subscriptions.parked if name == known.name], 2),
            [(at, self._rng.randint(1, 9)) for at in failed],
        )

        def accepted(response: Any) -> None:
            self._subscriptions.settled(command, response.state, self._model.readable())
            self._model.note()

        return command, accepted

    def _some(self, candidates: Sequence[int], most: int) -> list[int]:
        return sorted(self._rng.sample(candidates, min(len(candidates), self._rng.randint(0, most))))

    def _parked(self, position: int) -> Parked:
        reason = f"failed {'x' * self._rng.choice((1, 200))}"
        stream_id = self._model.events[position - 1].stream_id
        return Parked(position, stream_id, reason, self._rng.randint(1, 9), self._rng.random() < 0.2)

    def _replay(self, known: SubscriptionState) -> Draw:
        mine = [at for name, at in self._subscriptions.parked if name == known.name]
        command = ReplayParked(
            self._store, known.name, known.generation, [*self._some(mine, 5), self._position()]
        )

        def accepted(_answer: Any) -> None:
            self._subscriptions.replayed(command)
            self._model.note()

        return command, accepted

    def _extend(self, known: SubscriptionState) -> Draw:
        """Generates a command that extends leases. It does not change the stored state."""
        positions = self._some(range(known.checkpoint + 1, len(self._model.events) + 1), 3)
        return ExtendLeases(self._store, known.name, known.generation, positions), lambda _: None

    def _reset(self, known: SubscriptionState) -> Draw:
        command = ResetSubscription(self._store, known.name, self._start())

        def accepted(response: Any) -> None:
            self._same_start(response.state.checkpoint, command.to)
            self._subscriptions.reset(response.state, response.state.checkpoint)
            self._model.note()

        return command, accepted

    def _report(self, _known: SubscriptionState) -> Draw:
        command = ReportProjection(self._store, "$projection:sales", b"{}", self._position())

        def accepted(response: Any) -> None:
            self._same_start(response.state.checkpoint, command.position)
            self._subscriptions.states[command.name] = response.state
            self._model.note()

        return command, accepted

    def _recreate(self, _known: SubscriptionState) -> Draw:
        definition = Definition("all", b"{}", self._start())
        command = create_for_output(self._store, "central", definition, RecreateSubscription)

        def accepted(response: Any) -> None:
            self._same_start(response.state.checkpoint, definition.start_from)
            self._subscriptions.states[command.name] = response.state
            self._model.note()

        return command, accepted

    def _change(self, known: SubscriptionState) -> Draw:
        command = ChangeSubscription(
            self._store, known.name, self._options(), list(SubscriptionOptions.__struct_fields__)
        )

        def accepted(_answer: Any) -> None:
            self._subscriptions.changed(known.name, command.options)
            self._model.note()

        return command, accepted

    def _delete(self, known: SubscriptionState) -> Draw:
        def accepted(_answer: Any) -> None:
            self._subscriptions.deleted(known.name)
            self._model.note()

        return DeleteSubscription(self._store, known.name), accepted


def differences(wanted: Subscribed, found: Subscribed) -> Iterator[str]:
    """Yields lines that describe how the found state differs from the expected one."""
    yield f"  subscriptions that differ: {_sorted(wanted.states ^ found.states)}"
    yield f"  parked events that differ: {_sorted(wanted.parked ^ found.parked)}"


def _sorted(things: Iterable[Any]) -> list[str]:
    return sorted(map(repr, things))[:6]
