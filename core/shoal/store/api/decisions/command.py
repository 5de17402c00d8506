"""Carries out one command: loads the state, decides, appends, and begins again after a conflict.

A `Fold` holds the state, and applies to it the events of a stream or a query. Each attempt brings the fold up to date,
calls the decision with a copy of the state, and tries the new events on another copy. It then appends them, on the
condition that the fold has missed no event. After a conflict, the command pauses and waits for its `Turn`, so that the
retries of one store do not compete with each other.

A command with an id is carried out only once. Its last event gets that id, and the others get ids derived from it. A
repeated command finds those events, and returns their result as a duplicate.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Hashable, Sequence
from contextlib import closing, suppress
from inspect import isawaitable
from typing import Final, Generic
from uuid import NAMESPACE_OID, UUID, uuid5

import msgspec

from shoal.base.backoff import backoff
from shoal.base.clock import Clock, SystemClock
from shoal.base.ids import pack
from shoal.base.text import plain_text
from shoal.errors import ConditionFailed, EventIdReused, InvalidRequest, NotFound, WrongExpectedVersion
from shoal.model.encoding.names import check_event_id, check_writable_stream_id
from shoal.model.encoding.read_back import require_same_classes
from shoal.model.machine.payload import as_new_event, prepare
from shoal.model.reads.query import compile_query
from shoal.store.api.decisions.fold import Fold
from shoal.store.api.decisions.instances import copy_of
from shoal.store.api.decisions.states import Decision, S, apply
from shoal.store.common.checks import UNLIMITED, check_range
from shoal.store.common.turns import Turn
from shoal.types import (
    ANY_VERSION,
    MAX_VERSION,
    Appended,
    Condition,
    Event,
    NewEvent,
    NewEventLike,
    Query,
    StreamWrite,
)

_FIRST_PAUSE_S: Final = 0.005
_LONGEST_PAUSE_S: Final = 0.25
_CLOCK: Final = SystemClock()


class Command(Generic[S]):
    """One call of `Store.decide`."""

    def __init__(
        self,
        store: object,
        fold: Fold[S],
        stream_id: str,
        command_id: str | int | UUID | None,
        clock: Clock = _CLOCK,
    ) -> None:
        self._store = store
        self._fold = fold
        self._stream_id = plain_text(stream_id)
        self._clock = clock
        self._streams = fold.calls.streams
        # Every call of the store and every wait goes through this function. For `shoal.sync`, it sends them to the
        # store's thread. It also raises if the store is restored during the command, which makes the state invalid.
        self._run = fold.calls.run
        self._id = str(command_id) if isinstance(command_id, (UUID, int)) else plain_text(command_id)
        self._seen = False
        """Whether the fold has read an event with the command's id. The last event of a command has that id."""
        check_writable_stream_id(self._stream_id, UNLIMITED)
        # The fold's source is the `query` that the caller gave to `Store.decide`, or else the stream id.
        if not isinstance(fold.source, Query) and fold.source != stream_id:
            raise InvalidRequest("`query` must be a Query", pointer="query")
        if self._id is not None:
            check_event_id(self._id, UNLIMITED, "command_id")
            self._id_forms = {self._id, pack(self._id)}  # A remote store leaves a UUID as text.
            fold.watch = self._watch

    def _watch(self, events: Sequence[Event]) -> None:
        self._seen = self._seen or not self._id_forms.isdisjoint([event.id_raw for event in events])

    async def run(
        self, decision: Decision[S], timeout_ms: int, jitter: Callable[[], float] = random.random
    ) -> Appended:
        """Decide until an append succeeds, or until conflicts have lasted for `timeout_ms`."""
        check_range("timeout_ms", timeout_ms, 0, MAX_VERSION)
        deadline_ms = self._clock.monotonic_ms() + timeout_ms
        conflicts = 0
        outcome = await self._attempt(decision)
        while not isinstance(outcome, Appended) and self._clock.monotonic_ms() < deadline_ms:
            conflicts += 1
            # The pause is for the writers in other processes. It precedes the turn, so that it delays no other call.
            await self._run(asyncio.sleep(jitter() * backoff(conflicts, _FIRST_PAUSE_S, _LONGEST_PAUSE_S)))
            with closing(Turn(self._store, *self._queues())) as turn:
                if not await self._run(turn.take(deadline_ms - self._clock.monotonic_ms())):
                    break
                outcome = await self._attempt(decision)
        if isinstance(outcome, Appended):
            return outcome
        outcome.add_note(f"other writers were faster for {timeout_ms} ms, and nothing was stored")
        raise outcome

    def _queues(self) -> list[Hashable]:
        # Decisions with the same query conflict even if they append to different streams, so the query has a queue too.
        # Its key is a tuple, which cannot equal a stream's id.
        source = self._fold.source
        return [self._stream_id, (repr(source),)] if isinstance(source, Query) else [self._stream_id]

    async def _attempt(self, decision: Decision[S]) -> Appended | WrongExpectedVersion | ConditionFailed:
        """Decide once, and return the result or the conflict."""
        fold = self._fold
        state = await fold.catch_up()
        # Look for an earlier run of this command only after catching up. Otherwise its events could arrive in between,
        # and the decision could refuse the command because of its own effects. The look-up is needed only if the fold
        # has seen the command's id, or may have skipped it by starting from a snapshot or by reading a query.
        result = await self._earlier() if self._seen or fold.skips_events else None
        if result is None:
            try:
                decided = decision(copy_of(state))
                events = self._named(await decided if isawaitable(decided) else decided)
            except Exception:
                await fold.save_if_due(fold.version)  # The stream needs its snapshot after a refusal too.
                raise
            self._rehearse(events)
            try:
                result = await self._append(events)
            except EventIdReused:
                # Another run of this command may have stored its events since the check above.
                if (result := await self._earlier()) is None:
                    raise
            except (WrongExpectedVersion, ConditionFailed) as conflict:
                return conflict
        await fold.save_if_due(result.version)
        return result

    async def _earlier(self) -> Appended | None:
        """Return the result that this command had, if it has been carried out."""
        if self._id is None:
            return None
        try:
            first = last = await self._run(self._streams.find_event(self._id, self._stream_id))
        except NotFound:
            return None
        with suppress(NotFound):  # The command had only one event.
            first = await self._run(self._streams.find_event(self._id_of(0), self._stream_id))
        # The caller may pass the result's position to `wait_for`, for which a remote client must know the position's
        # history. An append would have recorded that, but none has taken place.
        self._fold.calls.span.allow_wait(last.position)
        return Appended(self._stream_id, first.version, last.version, last.position, duplicate=True)

    def _id_of(self, index: int) -> str:
        """Return the id of an event before the last. An id with a suffix could be that of another command."""
        return str(uuid5(NAMESPACE_OID, f"{index} {self._id}"))

    def _named(self, decided: Sequence[NewEventLike]) -> list[NewEvent]:
        """Return the decided events, with the ids that follow from the command's id if it has one."""
        if not isinstance(decided, (list, tuple)):
            raise TypeError(
                f"a decision must return a list of NewEvents, or [] to store nothing, not {type(decided).__name__}"
            )
        events = [*map(as_new_event, decided)]
        if self._id is None or not events:
            return events
        ids = [*map(self._id_of, range(len(events) - 1)), self._id]
        if any(event.event_id not in {None, self._id} for event in events):
            raise TypeError("the events get their ids from `command_id`, so give them no `event_id`")
        return [msgspec.structs.replace(event, event_id=id_) for event, id_ in zip(events, ids, strict=True)]

    def _rehearse(self, events: list[NewEvent]) -> None:
        """Apply the events' stored form to a copy of the state. An event that fails here would fail every load."""
        fold = self._fold
        matches = compile_query(fold.source) if isinstance(fold.source, Query) else None
        trial = copy_of(fold.state)
        now_us = self._clock.epoch_ms() * 1_000
        for number, new in enumerate(events, 1):
            # The number serves as a provisional UUID for an event that has no id yet.
            stored = prepare(new, UNLIMITED, number.to_bytes(16), require_same_classes)
            event = Event(
                self._stream_id,
                fold.version + number,
                fold.position + number,
                stored.event_id,
                stored.event_type,
                now_us,
                stored.data,
                stored.content_type,
                stored.metadata,
                stored.metadata_type,
                msgspec.json.encode(stored.tags) if stored.tags else None,
                clock_raw=stored.occurred_us,
            )
            if matches is None or matches(event.stream_id, event.event_type, event.tags):
                apply(trial, event, "the provisional version")

    async def _append(self, events: list[NewEvent]) -> Appended:
        fold = self._fold
        streams = self._streams
        stream_id = self._stream_id
        query = fold.source if isinstance(fold.source, Query) else None
        if not events:
            version = fold.version if query is None else await self._run(streams.get_version(stream_id))
            fold.calls.span.allow_wait(fold.position)
            # Nothing was stored, so the range of versions is empty.
            return Appended(stream_id, version + 1, version, fold.position, duplicate=False)
        if query is not None:
            write = StreamWrite(stream_id, ANY_VERSION, events)
            return (await self._run(streams.append_many([write], Condition(query, fold.position)))).results[0]
        return await self._run(streams.append(stream_id, fold.version, events))
