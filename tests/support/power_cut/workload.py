"""A workload for the power-cut tests. Its responses are checked against a model of the store.

The run is deterministic: it is seeded, and `InlineWorker` keeps it in one thread. Each request and each response adds a
marker to the recorded log of disk writes.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, NamedTuple
from unittest.mock import patch
from uuid import UUID

from shoal.errors import (
    ConditionFailed,
    EventDeleted,
    EventIdReused,
    InvalidRequest,
    NotFound,
    StreamNotFound,
    StreamTombstoned,
    WrongExpectedVersion,
)
from shoal.model.machine.commands import DeleteStream
from shoal.store.api import Store
from shoal.store.local import LocalStore
from shoal.store.pipeline.context import StoreContext
from shoal.types import (
    ANY_VERSION,
    NO_STREAM,
    STREAM_EXISTS,
    AppendedMany,
    Condition,
    NewEvent,
    Query,
    QueryItem,
    Scavenged,
    StreamWrite,
)
from tests.support.power_cut.model import Model, StreamState, same
from tests.support.power_cut.subscriptions import Draws, read_subscribed

STREAMS: Final = tuple(f"board-{number}" for number in range(6))
TYPES: Final = ("reading", "alarm", "ack")
TAGS: Final = ("kitchen", "cellar", "roof")


_REFUSED: Final = (
    ConditionFailed,
    EventDeleted,  # a late retry
    EventIdReused,
    InvalidRequest,  # raised on saving a snapshot of a stream version that was deleted meanwhile
    NotFound,  # raised if the subscription was concurrently deleted or reset
    StreamNotFound,
    StreamTombstoned,
    WrongExpectedVersion,
)


class Requested(NamedTuple):
    """A marker in the write log: command `number` was submitted to the store. `writes` is set for an append."""

    store: str
    number: int
    writes: Sequence[StreamWrite]


class Responded(NamedTuple):
    """Marks a store's response in the log of disk writes. `step` is the number of changes to the model so far."""

    store: str
    number: int
    step: int


class Workload:
    """Runs rounds of concurrent commands against a store, which may be reopened between rounds."""

    def __init__(self, name: str, seed: int, mark: Callable[[object], None], model: Model) -> None:
        self.name = name
        self.rng = random.Random(f"{seed} {name}")
        self.model = model
        self._draws = Draws(self.rng, name, model)
        self.responses: dict[str, int] = {}
        self._mark = mark
        self._requested = 0
        self._repeatable: list[StreamWrite] = []

    async def run(self, store: Store, rounds: int) -> None:
        """Runs some rounds, and checks every response against the model."""
        # The model has one state for each request, and the record of a loss would be a second write.
        store.streams.losses._coalesce = lambda _: []
        context = context_of(store)
        submit = context.submit

        # The model needs the order of the log, and a later command may respond before a delete has finished.
        def submit_observed(command, *arguments):
            def note(decided) -> None:
                if decided.exception() is None:
                    self.model.deleted(command.stream_id, hard=command.hard)

            future = submit(command, *arguments)
            if isinstance(command, DeleteStream):
                future.add_done_callback(note)
            return future

        with patch.object(context, "submit", submit_observed):
            for _ in range(rounds):
                count = self.rng.choice((1, 1, 2, 5))
                await asyncio.gather(*(self._command(store) for _ in range(count)))
                await self._read_back(store)

    async def poll(self, store: Store) -> None:
        """Checks through the public API that the store's contents match the model."""
        readable = [
            (position, event)
            for position, event in enumerate(self.model.events, 1)
            if self.model.shows(event)
        ]
        events = await store.streams.read_all(None, 10_000)
        same("events", [event.position for event in events], [position for position, _ in readable])
        for event, (position, stored) in zip(events, readable, strict=True):
            found = (event.stream_id, event.version, event.data)
            same(f"event {position}", found, (stored.stream_id, stored.version, stored.data))
        for stream_id in STREAMS:
            actual = self.model.actual(stream_id)
            same(f"version of {stream_id}", await store.streams.get_version(stream_id), actual)
            snapshots = [
                (snapshot.version, snapshot.data) for snapshot in await store.snapshots.list(stream_id)
            ]
            usable = actual >= 0 or stream_id not in self.model.streams
            kept = self.model.snapshots.items() if usable else ()
            saved = sorted((version, data) for (name, version), data in kept if name == stream_id)
            same(f"snapshots of {stream_id}", snapshots, saved)
            if actual >= 0:
                await self._must_conflict(store, stream_id)
        context = context_of(store)
        parked = await context.read_applied(read_subscribed)
        memory = frozenset(context.memory.subscriptions.values())
        same("subscriptions", (memory, parked.parked), self.model.subscriptions.now)

    async def _must_conflict(self, store: Store, stream_id: str) -> None:
        try:
            await store.streams.append(stream_id, NO_STREAM, self._events(1))
        except WrongExpectedVersion:
            return
        raise AssertionError(f"{stream_id} exists, and an append as a new stream was accepted")

    async def retry(self, store: Store, unacknowledged: Sequence[Sequence[StreamWrite]]) -> None:
        """Retries the appends that got no response before the power cut. No event may be stored twice."""
        for writes in unacknowledged:
            ids = [(write.stream_id, event.event_id) for write in writes for event in write.events]
            if ids and all(event_id for _, event_id in ids):
                there = {(event.stream_id, event.event_id) for event in self.model.events}
                again = [StreamWrite(write.stream_id, ANY_VERSION, write.events) for write in writes]
                await self._write(store, again, there=ids[0] in there)

    async def _read_back(self, store: Store) -> None:
        """Checks that acknowledged events are readable immediately, whether or not SQLite has them yet."""
        stream_id = self.rng.choice(STREAMS)
        actual = self.model.actual(stream_id)
        same(f"version of {stream_id}", await store.streams.get_version(stream_id), actual)
        if actual >= 0:
            (last,) = await store.streams.read(stream_id, None, 1, "backward")
            stored = self.model.events[last.position - 1]
            same(f"last event of {stream_id}", (last.version, last.data), (actual, stored.data))

    def _command(self, store: Store) -> Awaitable[None]:
        choices: list[tuple[int, Callable[[Store], Awaitable[None]]]] = [
            (50, self._append),
            (14, self._append_many),
            (10, self._repeat),
            (10, self._reuse_id),
            (10, self._conflict),
            (12, self._condition),
            (4, self._delete),
            (30, self._remove_beginning),
            (4, self._race),
            (8, self._snapshot),
            (30, self._subscription),
        ]
        (chosen,) = self.rng.choices([call for _, call in choices], [weight for weight, _ in choices])
        return chosen(store)

    # -- commands: each draws what it needs before it awaits anything ------------------------------

    async def _append(self, store: Store) -> None:
        stream_id = self.rng.choice(STREAMS)
        events = self._events(self.rng.choice((0, 1, 1, 1, 2, 4, 12)))
        write = StreamWrite(stream_id, ANY_VERSION, events)
        await self._write(store, [write])

    async def _append_many(self, store: Store) -> None:
        chosen = self.rng.sample(STREAMS, self.rng.choice((2, 3)))
        await self._write(
            store, [StreamWrite(name, ANY_VERSION, self._events(self.rng.randint(0, 3))) for name in chosen]
        )

    async def _repeat(self, store: Store) -> None:
        """Repeats a request, like a client that received no response. No event may be stored twice.

        If the events were deleted in the meantime, the store refuses them, unless the request sets `reuse_ids`.
        """
        if not self._repeatable:
            return
        write = self.rng.choice(self._repeatable)
        deleted = self.model.streams[write.stream_id].recreated_from - 1
        if deleted >= 0 and self.rng.random() < 0.5:
            write = StreamWrite(write.stream_id, write.expected_version, write.events, deleted)
        await self._write(store, [write])

    async def _reuse_id(self, store: Store) -> None:
        if not self._repeatable:
            return
        write = self.rng.choice(self._repeatable)
        other = NewEvent("alarm", "another", event_id=write.events[0].event_id)
        await self._write(store, [StreamWrite(write.stream_id, ANY_VERSION, [other])])

    async def _conflict(self, store: Store) -> None:
        stream_id = self.rng.choice(STREAMS)
        expected = self.rng.choice((NO_STREAM, STREAM_EXISTS, self.rng.randrange(40)))
        await self._write(store, [StreamWrite(stream_id, expected, self._events(2))])

    async def _condition(self, store: Store) -> None:
        query = Query((QueryItem((self.rng.choice(TYPES),), (self.rng.choice(TAGS),)),))
        condition = Condition(query, max(0, len(self.model.events) - self.rng.choice((0, 10, 30))))
        write = StreamWrite(self.rng.choice(STREAMS), ANY_VERSION, self._events(2))
        await self._write(store, [write], condition)

    async def _race(self, store: Store) -> None:
        """Races a delete with an append whose condition matches the deleted stream's last event.

        Both commands may end up in one log entry. Replaying that entry from the journal must give the same result.
        """
        stream_id, other = self.rng.sample(STREAMS[1:], 2)
        last = next((n for n, e in enumerate(reversed(self.model.events)) if e.stream_id == stream_id), None)
        if last is None:
            return
        position = len(self.model.events) - last
        event = self.model.events[position - 1]
        condition = Condition(Query((QueryItem((event.event_type,), tuple(event.tags or ())),)), position - 1)
        await asyncio.gather(
            self._request(
                store.streams.delete(stream_id, force=True),
                lambda _: None,  # `run` tells the model
            ),
            self._write(store, [StreamWrite(other, ANY_VERSION, self._events(2))], condition),
        )

    async def _delete(self, store: Store) -> None:
        # Hard-delete only the first stream, and only late in the run, so that the other streams stay writable.
        hard = self.rng.random() < 0.1 and len(self.model.events) > 150
        stream_id = STREAMS[0] if hard else self.rng.choice(STREAMS)
        await self._request(
            store.streams.delete(stream_id, hard=hard, force=True),
            lambda _: None,  # `run` tells the model
        )

    async def _remove_beginning(self, store: Store) -> None:
        """Scavenges the oldest events of a random stream, once all subscriptions have processed or parked them.

        If no stream has such events, performs a random subscription operation instead.
        """
        states = self.model.subscriptions.states.values()
        settled = min((state.checkpoint for state in states), default=len(self.model.events))
        free = [
            event.stream_id
            for event in self.model.events[:settled]
            if self.model.shows(event) and event.version < self.model.actual(event.stream_id)
        ]
        if not free:
            await self._subscription(store)
            return
        stream_id, kept = self.rng.choice(free), self.rng.choice((1, 1, 3))

        def accepted(response: Scavenged) -> None:
            if response.events:
                self._count("beginning removed")
                self.model.beginning_removed(stream_id, response.first_version)

        await self._request(
            store.streams.scavenge(stream_id, keep_versions=kept, require_snapshot=False, force=True),
            accepted,
        )

    async def _snapshot(self, store: Store) -> None:
        stream_id = self.rng.choice(STREAMS)
        version = self.model.streams.get(stream_id, StreamState()).visible_from + self.rng.randrange(5)
        if self.rng.random() < 0.3:
            await self._request(
                store.snapshots.delete_at(stream_id, version, force=True),
                lambda _: self.model.forgot(stream_id, version),
            )
            return
        data = f"state {self.rng.randrange(10**6)}" * self.rng.choice((1, 40))
        await self._request(
            store.snapshots.save(stream_id, version, data),
            lambda _: self.model.saved(stream_id, version, data),
        )

    async def save_large_snapshot(self, store: Store) -> Callable[[], Awaitable[None]]:
        """Saves a snapshot that spans several SQLite pages. Returns a function that deletes it, freeing the pages."""
        stream_id = next(name for name in STREAMS if self.model.actual(name) >= 0)
        version = self.model.actual(stream_id)
        data = "large" * 2_500
        await self._request(
            store.snapshots.save(stream_id, version, data),
            lambda _: self.model.saved(stream_id, version, data),
        )
        return lambda: self._request(
            store.snapshots.delete_at(stream_id, version, force=True),
            lambda _: self.model.forgot(stream_id, version),
        )

    async def _subscription(self, store: Store) -> None:
        command, taken = self._draws.draw()

        def accepted(response: Any) -> None:
            taken(response)
            self._count(type(command).__name__)

        await self._request(context_of(store).submit(command, command.store, 100), accepted)

    async def _write(
        self,
        store: Store,
        writes: list[StreamWrite],
        condition: Condition | None = None,
        *,
        there: bool | None = None,
    ) -> None:
        def accepted(response: AppendedMany) -> None:
            if there is not None:
                same("duplicate", response.duplicate, there)
            self.model.appended(writes, response)
            own = all(event.event_id for write in writes for event in write.events)
            if own and len(writes) == 1 and writes[0].events and not response.duplicate:
                self._repeatable.append(writes[0])

        await self._request(store.streams.append_many(writes, condition), accepted, writes)

    async def _request(
        self, call: Awaitable[Any], accepted: Callable[[Any], None], writes: Sequence[StreamWrite] = ()
    ) -> None:
        self._requested += 1
        number = self._requested
        self._mark(Requested(self.name, number, writes))
        try:
            response = await call
        except _REFUSED as refused:
            self._count(refused.code)
        else:
            accepted(response)
            self._count("duplicate" if getattr(response, "duplicate", False) else "accepted")
        self._mark(Responded(self.name, number, len(self.model.states) - 1))

    def _count(self, outcome: str) -> None:
        self.responses[outcome] = self.responses.get(outcome, 0) + 1

    def _events(self, count: int) -> list[NewEvent]:
        own = self.rng.random() < 0.4
        return [self._event(own=own) for _ in range(count)]

    def _event(self, *, own: bool) -> NewEvent:
        rng = self.rng
        event_id = None
        if own:
            event_id = (
                str(UUID(int=rng.getrandbits(128))) if rng.random() < 0.5 else f"sensor-{rng.getrandbits(60)}"
            )
        size = rng.choice((5, 20, 200, 200, 1500))
        return NewEvent(
            rng.choice(TYPES),
            {"value": rng.randrange(1000), "note": "x" * rng.randrange(size)},
            metadata={"at": rng.randrange(1000)} if rng.random() < 0.3 else None,
            tags=rng.sample(TAGS, rng.randint(1, 2)) if rng.random() < 0.5 else None,
            event_id=event_id,
        )


def context_of(store: Store) -> StoreContext:
    """Returns the internal `StoreContext` of a local store, so that a test can submit commands directly."""
    if not isinstance(store, LocalStore):
        raise TypeError(store)
    return store._context
