"""Computes a program's state from all events of a stream or a query, and keeps its snapshots."""

# For example, a program loads its class `Cart` from the stream "cart-7". `_load_stream` takes the first of these ways
# that leads to the stream's end without a gap:
#
# 1. It continues from a snapshot that this very class has saved (`_own`).
# 2. It applies all events from the first one on.
# 3. If events were removed or lost, it continues from a snapshot that differs only in the class's defaults, or from one
#    that the class's `upgrade` converts.
# 4. With `allow_removed`, it applies the events that remain. Such a state is never saved.
#
# Each try calls `_begin`, which discards the state of the previous one. A later `catch_up` reads only the new events.
# The state of a query has no snapshots, and advances by `position` instead of `version`.

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache, partial
from inspect import getattr_static
from itertools import count
from typing import Any, Final, Generic, Protocol, TypeVar

from shoal.base.caller_warnings import warn_caller
from shoal.base.text import escape_controls
from shoal.errors import (
    BeginningRemoved,
    EventsLost,
    InvalidRequest,
    NotFound,
    RemovedEventsWarning,
    StreamNotFound,
)
from shoal.model.encoding.values import encode_value
from shoal.model.reads.query import query_filter
from shoal.model.reads.snapshot_kinds import AGGREGATE, KIND, kind_of
from shoal.store.api.decisions.definitions import DEFAULTS, LAYOUT, definition_of
from shoal.store.api.decisions.instances import initial, unshared
from shoal.store.api.decisions.states import S, apply, differences, kind_for
from shoal.store.api.snapshots import Snapshots
from shoal.store.api.streams import Streams
from shoal.store.common.checks import UNLIMITED
from shoal.store.common.spans import Span, one_history
from shoal.types import NO_STREAM, Event, Query, Snapshot

T = TypeVar("T")

PAGE: Final = 1_000
SNAPSHOT_EVERY: Final = 200

_DIFFERENCES: Final = {
    LAYOUT: "the order or the stored names of its fields have changed",
    DEFAULTS: "its defaults have changed. If one of them comes from a clock or from chance, make it a constant",
}

_log = logging.getLogger("shoal.decisions")


class _Rejected(Exception):
    """A snapshot does not fit a class. The message continues a sentence after "because"."""


class Run(Protocol):
    """Carries out a call of the store."""

    def __call__(self, call: Coroutine[Any, Any, T], /) -> Awaitable[T]: ...


@dataclass
class Calls:
    """A store's calls. With `send`, `shoal.sync` sends them to its thread, and keeps the program's code off it."""

    streams: Streams
    snapshots: Snapshots
    send: Run = lambda call: call
    # This is no range of time. All calls share it, so that `one_history` notices a restore between them.
    span: Span = field(default_factory=Span)

    async def run(self, call: Coroutine[Any, Any, T]) -> T:
        """Carry out a call. Raises OtherHistory if the store was restored since the first."""
        with one_history(self.span):
            return await self.send(call)


class Fold(Generic[S]):
    """A state, and the version and position up to which it includes every event."""

    def __init__(self, calls: Calls, source: str | Query, cls: type[S], *, allow_removed: bool) -> None:
        if not (hasattr(cls, "__mro__") and hasattr(cls, "apply")):
            raise TypeError(f"the state must be a class with a method `apply(event)`, not {cls!r:.80}")
        self.calls = calls
        self.source = source
        self._cls = cls
        self._allow_removed = allow_removed
        self._begin()
        self._kind = kind_for(self.state)
        """The label of this class's snapshots, such as `Cart/1(lines,lines.sku)`, or None if it saves none."""
        self._begins_at = 0
        """The stream's first version if the last read has shown that earlier events were removed, and otherwise 0."""
        self.watch: Callable[[Sequence[Event]], None] = lambda _events: None
        """Is called with each page that is read from the stream."""

    def _begin(self, state: S | None = None, version: int = NO_STREAM) -> None:
        self.state = initial(self._cls) if state is None else unshared(state)
        self.version = version
        self.position = 0
        self.skips_events = version > 0 or isinstance(self.source, Query)
        """Whether the stream may have readable events that `watch` did not get."""
        # The first snapshot is due at once, because retention may remove events that the state needs until there is
        # one. Such an early snapshot does not postpone the regular ones, on which a program may rely when it scavenges.
        regular = version if version + 1 >= SNAPSHOT_EVERY else NO_STREAM
        # `_snapshot_due` is the version that the state must have reached for `save_if_due` to save it.
        self._snapshot_due = 0 if state is None else regular + SNAPSHOT_EVERY
        self._began_at = version
        """The version of the snapshot from which the state was loaded, or NO_STREAM."""
        self._is_whole = True
        """Whether no removed or lost event is missing from the state. Only such a state is saved."""

    async def catch_up(self) -> S:
        """Apply the events that the state lacks, and return it. Raises BeginningRemoved and EventsLost."""
        if isinstance(self.source, Query):
            await self._read_query(self.source)
        elif self.version == NO_STREAM or not await self._read_stream(self.source):
            await self._load_stream(self.source)
        return self.state

    async def _read_query(self, query: Query) -> None:
        while True:
            page = await self.calls.run(
                self.calls.streams.read_events(query_filter(query), self.position, PAGE)
            )
            if not self._allow_removed:
                _require_nothing_removed(page.removed_through)
            self._apply(page.events)
            self.position = page.next
            if page.next >= page.head:
                return

    async def _load_stream(self, stream_id: str) -> None:
        """Start from a snapshot of this class, or else from the first event, or else from one of an earlier class."""
        run = self.calls.run
        snapshots = self.calls.snapshots
        saved: list[Snapshot] = []
        if self._kind is not None:
            with suppress(NotFound):
                # The latest snapshot is tried alone first, which saves listing all of them.
                if await self._resume([await run(snapshots.load(stream_id))], self._own):
                    return
                if await self._resume(saved := await run(snapshots.list(stream_id)), self._own):
                    return
        self._begin()
        gap = None
        try:
            if await self._read_stream(stream_id):
                self._log_rejection(saved)
                return
        except EventsLost as error:
            gap = error
        if await self._upgrade(stream_id):
            self._snapshot_due = 0
            return
        self._log_rejection(saved)
        if not self._allow_removed:
            raise gap or self._uncovered(stream_id)
        self._begin()
        self._is_whole = False
        await self._read_stream(stream_id)

    async def _upgrade(self, stream_id: str) -> bool:
        """Continue from a snapshot with other defaults, or one that the class converts. Returns whether that worked."""
        cls: Any = self._cls
        converts = isinstance(getattr_static(cls, "upgrade", None), (classmethod, staticmethod))
        saved = await self.calls.run(self.calls.snapshots.list(stream_id)) if self._kind or converts else []
        if await self._resume(saved, partial(self._own, same=(LAYOUT,))):
            return True
        # Another state may have the same fields with another meaning, so it is offered only as a last resort.
        return converts and await self._resume(
            self._of_this_name(saved) or [each for each in saved if kind_of(each) != AGGREGATE], cls.upgrade
        )

    def _of_this_name(self, saved: list[Snapshot]) -> list[Snapshot]:
        return [each for each in saved if (kind_of(each) or "").startswith(f"{self._cls.__name__}/")]

    def _own(self, snapshot: Snapshot, same: Sequence[str] = (LAYOUT, DEFAULTS)) -> S | None:
        with suppress(_Rejected):
            return self._state_in(snapshot, same)
        return None

    def _state_in(self, snapshot: Snapshot, same: Sequence[str] = (LAYOUT, DEFAULTS)) -> S:
        """Return the saved state. Raises _Rejected unless its kind and its metadata `same` fit the class."""
        if self._kind is None or kind_of(snapshot) != self._kind:
            raise _Rejected(f"it was saved by {kind_of(snapshot)}, and the class is now {self._kind}")
        ours = definition_of(self._cls)
        theirs = ours | snapshot.metadata  # The snapshots of earlier releases have only a kind.
        for key in same:
            if theirs[key] != ours[key]:
                raise _Rejected(_DIFFERENCES[key])
        try:
            return snapshot.data_as(self._cls)
        except InvalidRequest as error:
            raise _Rejected(f"a field has changed its type: {error}") from error

    def _log_rejection(self, saved: list[Snapshot]) -> None:
        """Say once why the class does not use its latest snapshot. Otherwise its loads would be slow in silence."""
        for snapshot in self._of_this_name(saved)[-1:]:
            try:
                self._state_in(snapshot)
            except _Rejected as why:
                if next(_failures(self._cls, _Rejected)) == 0:
                    _log.warning(
                        "%s reads the events of %r instead of its snapshot, until a decision saves a new one, "
                        "because %s",
                        *(self._cls.__name__, snapshot.stream_id, escape_controls(str(why))),
                    )

    async def _resume(self, snapshots: list[Snapshot], convert: Callable[[Snapshot], S | None]) -> bool:
        """Continue from the latest of these snapshots that fits. Returns whether there was one."""
        for snapshot in reversed(snapshots):
            # A snapshot is of no use if the event after it is known to be removed.
            if snapshot.version + 1 >= self._begins_at and (state := convert(snapshot)) is not None:
                self._begin(state, snapshot.version)
                with suppress(EventsLost):  # `_load_stream` continues, and raises if nothing covers the gap.
                    if await self._read_stream(snapshot.stream_id):
                        return True
        return False

    async def _read_stream(self, stream_id: str) -> bool:
        """Apply the stream's later events. Returns False if they do not continue the state."""
        # The last known event is read again, because its absence shows that the stream was deleted meanwhile.
        start: int | None = max(self.version, 0)
        while start is not None:
            try:
                page = await self.calls.run(self.calls.streams.read_page(stream_id, start, PAGE))
            except StreamNotFound:
                self._begin()
                return True
            first = page.events[0].version if page.events else start
            self._begins_at = page.begins_at or 0
            # Either the stream ends before the state's version, or the next event that the state needs was removed.
            if page.version < self.version or (self._is_whole and self._begins_at > self.version + 1):
                return False
            # The stream was deleted and created again, so the state starts afresh.
            if first != start and page.begins_at is None:
                self._begin()
            self.watch(page.events)
            self._apply(page.events[1:] if first == self.version else page.events)
            if page.events:
                self.version = page.events[-1].version
                self.position = page.events[-1].position
            start = page.next
        return True

    def _apply(self, events: Sequence[Event]) -> None:
        for event in events:
            if not event.lost:
                apply(self.state, event)
                continue
            text = (
                f"version {event.version} of stream {event.stream_id!r} was lost to damage, so "
                f"{self._cls.__name__} may be wrong: run `shoal salvage` with a backup that has the event"
            )
            if not self._allow_removed:
                raise EventsLost(event.stream_id, event.version, f"{text}, or pass allow_removed=True")
            self._is_whole = False
            warn_caller(RemovedEventsWarning(text))

    def _uncovered(self, stream_id: str) -> BeginningRemoved:
        return BeginningRemoved(
            stream_id,
            self._begins_at,
            f"the events of {stream_id!r} before version {self._begins_at} were removed, and no snapshot of "
            f"{self._kind or self._cls.__name__} covers them: convert another snapshot in a classmethod "
            "`upgrade(snapshot)`, or pass allow_removed=True if the remaining events are enough",
        )

    async def save_if_due(self, last_version: int) -> None:
        """Save the first snapshot of this kind, or replace an old one. The stream has reached `last_version`."""
        if self._kind is None or isinstance(self.source, Query):
            return
        if self._is_whole and last_version != NO_STREAM and max(self.version, 0) >= self._snapshot_due:
            try:
                await self._save(self.source)
            except Exception as error:  # noqa: BLE001 - the command has its outcome, which the caller must get
                # A class that cannot be saved fails in every stream, so one line must do for all of them.
                place = None if isinstance(error, (TypeError, InvalidRequest)) else self.source
                if next(_failures(self._cls, place, type(error).__name__)) == 0:
                    name = self._cls.__name__
                    _log.warning(
                        "the snapshot of %s in stream %r was not updated: %s", name, self.source, error
                    )

    async def _save(self, stream_id: str) -> None:
        run = self.calls.run
        snapshots = self.calls.snapshots
        cls = self._cls
        earlier = await run(snapshots.list(stream_id))
        if any(each.version > self._began_at and self._own(each) is not None for each in earlier):
            return  # Another call was faster.
        # The state cannot be saved at a version that has another kind's snapshot, or before it has any version. In both
        # cases, reading the events that were just appended may bring it to a free version.
        taken = {NO_STREAM, *(each.version for each in earlier if kind_of(each) != self._kind)}
        if self.version in taken:
            await self._read_stream(stream_id)
        if self.version in taken or not self._is_whole:
            return
        # Encode the state and read it back, so that no snapshot is saved which would load as a different state.
        copy = Snapshot(stream_id, self.version, 0, *encode_value(self.state, UNLIMITED)).data_as(cls)
        for difference in differences(self.state, unshared(copy), cls.__name__, set()):
            raise TypeError(f"{difference}: declare each field with its exact type")
        await run(
            snapshots.save(stream_id, self.version, self.state, {KIND: self._kind, **definition_of(cls)})
        )
        for each in earlier:
            if each.version < self.version and kind_of(each) == self._kind:
                await run(snapshots.delete_at(stream_id, each.version))


def _require_nothing_removed(removed_through: int | None) -> None:
    if removed_through is None:
        raise InvalidRequest(
            "the node does not say whether events that match the query were removed: use a token for all streams, "
            "or pass allow_removed=True",
            pointer="query",
        )
    if removed_through:
        error = BeginningRemoved(
            "",
            0,
            f"events up to position {removed_through} were removed, and the query may match some of them: pass "
            "allow_removed=True if the remaining events are enough",
        )
        error.facts["position"] = removed_through
        raise error


@lru_cache(maxsize=256)
def _failures(*_of: object) -> Iterator[int]:
    """Return one counter for each combination of arguments. Its first value is 0, so a warning can be logged once."""
    return count()
