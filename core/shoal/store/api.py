"""The interface of a store, whether it is embedded or remote. Users, the HTTP layer and the command line call it.

`shoal.open` returns an embedded store, `shoal.connect` a remote one. Both pass the same contract tests. An expected
version is `NO_STREAM` (-1), `ANY_VERSION` (-2), `STREAM_EXISTS` (-4), or an exact one from 0.

The `consistency` of a read says which events it must see. `local`: those that the board asked has. `leader`: those that
its leader had when it answered. `linearizable`, the default: all that were acknowledged to any client before the read.
On a single board all three are the same.

`since` and `until` select events by the time at which they happened, as described for `read`.

A read that returns a list and is given no `count` returns at most 100 events, and issues a TruncatedReadWarning if it
left some out. With `count=None` it returns all. A read that returns a page never warns, because the page says
where to continue.
"""

from __future__ import annotations

import builtins
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Mapping, Sequence
from typing import Any, Literal, Protocol, Self, TypeVar

from shoal.errors import BeginningRemoved
from shoal.model.reads.query import batch, tags_filter, types_filter
from shoal.model.time.timestamps import moment
from shoal.store.common.pages import follow, following
from shoal.types import (
    ANY_VERSION,
    DEFAULT_COUNT,
    NO_STREAM,
    AggregateResult,
    Appended,
    AppendedMany,
    Beginning,
    CaughtUp,
    Condition,
    Consistency,
    Delivered,
    Direction,
    Event,
    EventFilter,
    EventsPage,
    Moment,
    NackAction,
    NewEventLike,
    ParkedEvent,
    ParkedPage,
    Query,
    RetentionPlan,
    RetentionPolicy,
    Scavenged,
    ScavengedStreams,
    Snapshot,
    StreamPage,
    StreamsPage,
    StreamWrite,
    Subscription,
    SubscriptionStats,
    SubscriptionType,
)

_Class = TypeVar("_Class", bound=type)


class Streams(Protocol):
    """Appending to and reading from streams."""

    async def append(
        self,
        stream_id: str,
        expected_version: int,
        events: Sequence[NewEventLike],
        *,
        reuse_ids: int | None = None,
        skip_known: bool = False,
    ) -> Appended:
        """Append all `events` atomically and durably. Returns the new version of the stream, which is an int.

        If events with the same ids are stored already, the append is a repetition and stores nothing. The ids of events
        that were deleted with their stream are refused for 30 days, because the append may be a late retry. To store
        such events again on purpose, catch EventDeleted and pass its `reuse_ids`, which is valid for that deletion.

        An append of which only some events are stored already is refused, unless `skip_known` is set. Then the others
        are stored, and the result says how many were `skipped`. A known id with other content is always refused.
        `expected_version` is checked unless all events are known. This needs feature level 3.

        Raises WrongExpectedVersion, EventIdReused, EventDeleted, StreamTombstoned, InvalidRequest, TooBusy, DiskFull,
        and Timeout, whose `outcome` says whether the events may still be stored.
        """

    async def append_many(
        self, writes: Sequence[StreamWrite], condition: Condition | None = None, *, skip_known: bool = False
    ) -> AppendedMany:
        """Append to several streams atomically, if no event matches `condition`. Can also raise ConditionFailed.

        `skip_known` is as in `append`. The condition and all expected versions are checked if any event is new.
        """

    async def read(
        self,
        stream_id: str,
        start: int | None = None,
        count: int | None = DEFAULT_COUNT,
        direction: Direction = "forward",
        *,
        since: Moment | None = None,
        until: Moment | None = None,
        consistency: Consistency | None = None,
    ) -> list[Event]:
        """Events from version `start` on (default: the beginning, or backward the head). Raises StreamNotFound.

        Without a `count`, at most 100 are returned, with a TruncatedReadWarning if there are more. None reads all.

        With `since` and `until`, only events that happened within that time: microseconds since 1970, RFC 3339, or an
        aware datetime. A number that looks like seconds or milliseconds is refused, unless the store has events of
        1970.
        """
        level = await self._page_consistency(consistency)

        async def read(at: int | None, left: int) -> tuple[list[Event], int | None]:
            page = await self.read_page(
                stream_id, at, left, direction, since=since, until=until, consistency=level
            )
            return page.events, page.next

        return await follow(read, start, count)

    async def read_page(
        self,
        stream_id: str,
        start: int | None = None,
        count: int = 100,
        direction: Direction = "forward",
        *,
        since: Moment | None = None,
        until: Moment | None = None,
        consistency: Consistency | None = None,
    ) -> StreamPage:
        """Read like `read`, and also return the stream's head version and the version to continue from."""

    async def read_event(
        self, stream_id: str, version: int, *, consistency: Consistency | None = None
    ) -> Event:
        """One event. Raises StreamNotFound, and NotFound if the stream has no such version."""

    async def read_until(
        self,
        stream_id: str,
        until: Moment,
        count: int | None = None,
        direction: Direction = "forward",
        *,
        consistency: Consistency | None = None,
    ) -> list[Event]:
        """All events up to a time, or the first `count` of them in that direction, to reconstruct an earlier state.

        Raises StreamNotFound, and BeginningRemoved if the first events of the stream were removed. `read` returns the
        others.
        """
        events = await self.read(stream_id, None, count, direction, until=until, consistency=consistency)
        first = min((event.version for event in events), default=1)
        if first > 0 and (direction == "forward" or count is None or len(events) < count):
            page = await self.read_page(stream_id, None, 1, consistency=consistency)
            if page.begins_at is not None:
                raise BeginningRemoved(stream_id, page.begins_at)
        return events

    async def read_range(
        self,
        stream_id: str,
        since: Moment,
        until: Moment,
        count: int | None = None,
        direction: Direction = "forward",
        *,
        consistency: Consistency | None = None,
    ) -> list[Event]:
        """All events within a span of time, or the first `count` in that direction. Raises StreamNotFound."""
        return await self.read(
            stream_id, None, count, direction, since=since, until=until, consistency=consistency
        )

    async def version_at(self, stream_id: str, at: Moment, *, consistency: Consistency | None = None) -> int:
        """The version of the last event up to a time, or -1 if there was none. Raises StreamNotFound."""
        latest = await self.read(
            stream_id, None, 1, "backward", until=moment(at, "at"), consistency=consistency
        )
        return latest[0].version if latest else NO_STREAM

    async def read_all(
        self,
        after: int | None = None,
        count: int | None = DEFAULT_COUNT,
        direction: Direction = "forward",
        *,
        since: Moment | None = None,
        until: Moment | None = None,
        consistency: Consistency | None = None,
    ) -> list[Event]:
        """Events of all streams after position `after`, in the order of their positions."""
        selection = EventFilter(since=since, until=until)
        return await self._read_selected(selection, after, count, direction, consistency)

    async def read_by_event_types(
        self,
        types: Sequence[str],
        count: int | Mapping[str, Any] | None = DEFAULT_COUNT,
        after: int | None = None,
        *,
        since: Moment | None = None,
        until: Moment | None = None,
        consistency: Consistency | None = None,
    ) -> list[Event]:
        """Events of any of `types`, in the order of their positions. Raises InvalidRequest if `types` is empty.

        As in the reference, `count` may be a mapping with `after` and one of `count`, `limit` and `batch_size`.
        """
        selection = types_filter(types, since, until)
        return await self._read_selected(selection, *batch(count, after), "forward", consistency)

    async def read_by_tags(
        self,
        tags: Sequence[str],
        match: Literal["any", "all"] = "any",
        count: int | None = DEFAULT_COUNT,
        after: int | None = None,
        *,
        since: Moment | None = None,
        until: Moment | None = None,
        consistency: Consistency | None = None,
    ) -> list[Event]:
        """Events with any or all of `tags`, in the order of their positions.

        Raises InvalidRequest if `tags` is empty.
        """
        selection = tags_filter(tags, match, since, until)
        return await self._read_selected(selection, after, count, "forward", consistency)

    async def query(
        self,
        query: Query,
        after: int | None = None,
        count: int = 100,
        *,
        since: Moment | None = None,
        until: Moment | None = None,
        consistency: Consistency | None = None,
        history: str | None = None,
    ) -> EventsPage:
        """Events that match `query`, in the order of their positions. `history` is as in `read_events`."""

    async def read_events(
        self,
        selection: EventFilter,
        after: int | None = None,
        count: int = 100,
        direction: Direction = "forward",
        *,
        consistency: Consistency | None = None,
        history: str | None = None,
    ) -> EventsPage:
        """The general read over all streams. All other reads over several streams are special cases of it.

        `history` is the value that `Store.history` had when `after` was saved. Raises OtherHistory if it is different
        now, and InvalidRequest (with `head`) for a position after the head.
        """

    def tail(
        self,
        selection: EventFilter,
        after: int | None = None,
        stream_id: str | None = None,
        *,
        history: str | None = None,
    ) -> AsyncIterator[Event | CaughtUp]:
        """Yield all events after position `after` (None: only new ones), then new events as they are appended.

        No event is missing or repeated. `CaughtUp` is yielded once, when all stored events were yielded. With
        `stream_id`, only events of that stream are yielded, and StreamTombstoned is raised when it is deleted for ever.
        For a consumer that is slow, events are read from disk. If the selection has a `since` and `after` is None, the
        tail begins at that time. `history` is as in `read_events`.
        """

    async def find_event(
        self, event_id: str, stream_id: str | None = None, *, consistency: Consistency | None = None
    ) -> Event:
        """The event with that id. Raises NotFound, or Ambiguous (with `candidates`) if several streams have it."""

    async def get_version(self, stream_id: str, *, consistency: Consistency | None = None) -> int:
        """The head version, or -1 if the stream does not exist or is deleted."""

    async def exists(self, stream_id: str, *, consistency: Consistency | None = None) -> bool:
        """Whether the stream has events that can be read."""
        return await self.get_version(stream_id, consistency=consistency) != NO_STREAM

    async def list_streams(
        self,
        prefix: str = "",
        pattern: str | None = None,
        after: str | None = None,
        count: int | None = None,
        *,
        system: bool = False,
        consistency: Consistency | None = None,
    ) -> list[str]:
        """Stream ids sorted by their bytes. Those that begin with `$` need `system`, or a prefix that begins so."""

        async def read(at: str | None, left: int) -> tuple[list[str], str | None]:
            page = await self.list_page(prefix, pattern, at, left, system=system, consistency=consistency)
            return [stream.stream_id for stream in page.streams], page.next

        return await follow(read, after, count)

    async def list_page(
        self,
        prefix: str = "",
        pattern: str | None = None,
        after: str | None = None,
        count: int = 100,
        *,
        system: bool = False,
        consistency: Consistency | None = None,
    ) -> StreamsPage:
        """List like `list_streams`, and also return the versions and where to continue."""

    async def delete(
        self, stream_id: str, *, hard: bool = False, expected_version: int = ANY_VERSION
    ) -> None:
        """Delete a stream. Does nothing if it does not exist. The events are removed from the disk.

        After a soft delete, the stream can be appended to again, and its versions continue. The ids of its events are
        refused for 30 days. After a `hard` delete, the stream can never be used again.
        """

    async def scavenge(
        self,
        stream_id: str,
        *,
        before_version: int | None = None,
        before: Moment | None = None,
        keep_versions: int | None = None,
        require_snapshot: bool = True,
        force: bool = False,
        limit: int | None = None,
        dry_run: bool = False,
    ) -> Scavenged:
        """Remove the oldest events: those before a version, those before a time, or all but the last `keep_versions`.

        If several limits are given, the one that removes the fewest events applies. The last event always stays.
        `before` is compared with `Event.clock_time`: events are removed up to the first one that happened then or
        later. A time that is later than the event's arrival by a trusted clock counts as its arrival.

        Versions, positions and the head do not change, and reads begin with the first event that is left. Raises
        InvalidRequest if no snapshot covers the removed events, because the stream could not be aggregated any more;
        `require_snapshot=False` removes them nevertheless. Events that a subscription has not settled are kept for its
        `retention_hold_max_ms` at most, unless `force` is given. The stream `$retention` records what subscriptions
        have lost. `limit` is the highest number of events to remove. `dry_run` only reports what would be removed.
        Raises StreamNotFound, StreamTombstoned.
        """

    async def scavenge_matching(
        self,
        pattern: str,
        start: str | None = None,
        *,
        before_version: int | None = None,
        before: Moment | None = None,
        keep_versions: int | None = None,
        require_snapshot: bool = True,
        force: bool = False,
        limit: int | None = None,
        dry_run: bool = False,
    ) -> ScavengedStreams:
        """Call `scavenge` for each stream that `pattern` matches (`*`: any characters, `?`: one), by ascending id.

        Streams are left unchanged if no snapshot covers what would be removed, and the result names them. A call with a
        `limit` ends when that many events are removed, or after some hundred streams. The `next` in its result is the
        `start` for the call that continues.
        """

    async def _read_selected(
        self,
        selection: EventFilter,
        after: int | None,
        count: int | None,
        direction: Direction,
        consistency: Consistency | None,
    ) -> list[Event]:
        level = await self._page_consistency(consistency)

        async def read(at: int | None, left: int) -> tuple[list[Event], int | None]:
            page = await self.read_events(selection, at, left, direction, consistency=level)
            return page.events, following(page, direction)

        return await follow(read, after, count)

    async def _page_consistency(self, consistency: Consistency | None) -> Consistency | None:
        """The consistency with which each page of a longer read is requested."""
        return consistency


class Snapshots(Protocol):
    """Saved states of aggregates."""

    async def save(
        self,
        stream_id: str,
        version: int,
        data: Any,
        metadata: Mapping[str, Any] | None = None,
    ) -> None:
        """Save the state at `version`, and replace an earlier snapshot of that version.

        The stream or the version need not exist yet, but such a snapshot is not used to continue an aggregate. Raises
        StreamNotFound for a deleted stream, StreamTombstoned, and InvalidRequest for a version that was deleted.
        """

    async def load(self, stream_id: str, *, consistency: Consistency | None = None) -> Snapshot:
        """The snapshot with the highest version. Raises NotFound."""

    async def load_at(
        self, stream_id: str, version: int, *, consistency: Consistency | None = None
    ) -> Snapshot:
        """The snapshot of exactly that version. Raises NotFound."""

    async def list(self, stream_id: str, *, consistency: Consistency | None = None) -> list[Snapshot]:
        """All usable snapshots, in the order of their versions."""

    async def delete(self, stream_id: str) -> None:
        """Delete all snapshots of the stream. Does nothing if there are none."""

    async def delete_at(self, stream_id: str, version: int) -> None:
        """Delete the snapshot of that version. Does nothing if there is none."""

    async def exists(self, stream_id: str, *, consistency: Consistency | None = None) -> bool:
        """Whether the stream has a usable snapshot."""

    async def exists_at(
        self, stream_id: str, version: int, *, consistency: Consistency | None = None
    ) -> bool:
        """Whether the stream has a usable snapshot of exactly that version."""


MAX_WORK_MS = 600_000
"""How long `Consumer.run` keeps an event for its handler by default."""


class Consumer(Protocol):
    """One consumer of a subscription, as returned by `subscribe`.

    `async with` creates the subscription if it does not exist, and returns the leased events at the end. `async for`
    yields events without end. Each event is delivered at least once: an event that is not acked is delivered again, to
    this or another consumer.
    """

    def __await__(self) -> Generator[Any, None, str]:
        """Create the subscription if it does not exist, without consuming.

        Returns its key, the name, as in the reference.
        """

    async def __aenter__(self) -> Self:
        """Create the subscription if it does not exist.

        Raises AlreadyExists for another definition, and InvalidRequest.
        """

    async def __aexit__(self, *exc: object) -> None:
        """Send the acks that are waiting, and return the leased events, so that others get them at once."""

    def __aiter__(self) -> Self: ...

    async def __anext__(self) -> Delivered: ...

    async def ack(self, event: Delivered) -> None:
        """Settle an event. Raises LeaseExpired.

        Acks are sent together. They are durable once the last event that was fetched is acked, after `flush`, and at
        the end.
        """

    async def nack(
        self, event: Delivered, action: NackAction = "retry", delay_ms: int | None = None, reason: str = ""
    ) -> None:
        """Retry an event (after `delay_ms`, or if it is None as `backoff_ms` says), park it, or skip it."""

    async def extend(self, event: Delivered) -> None:
        """Keep an event for another `ack_timeout_ms`, because the work on it takes longer. Raises LeaseExpired."""

    async def flush(self) -> None:
        """Make all acks durable now."""

    async def run(
        self, handler: Callable[[Delivered], Awaitable[None]], *, max_work_ms: int = MAX_WORK_MS
    ) -> None:
        """Call `handler` for each event, with `pool_size` workers. Events of one stream go to one worker, in order.

        An event is acked when its handler returns. If the handler raises, the event is retried, with the error as the
        reason. While a handler works, its lease is extended, but not for longer than `max_work_ms`, so that others get
        the events of a handler that hangs.
        """


SubscriptionCheck = Callable[[Subscription], None]
"""Raises an error if the caller may not use the subscription."""


class Subscriptions(Protocol):
    """Persistent subscriptions. A `key` is a name, or a type and a name. Names are unique within a store."""

    def subscribe(
        self,
        type: SubscriptionType,  # noqa: A002 - its name in the contract
        selector: Any,
        name: str,
        options: Mapping[str, Any] | None = None,
        *,
        consumer: str | None = None,
        start_from: Beginning | int | None = None,
        **named: Any,
    ) -> Consumer:
        """A consumer of the subscription, which is created when the consumer starts if it does not exist.

        `consumer` is the consumer's name (default: a new unique one). Options are those of SubscriptionOptions. They
        are given by name or, as in the reference, in a mapping that may also have `consumer` and `start_from`.
        """

    async def create(
        self,
        type: SubscriptionType,  # noqa: A002 - its name in the contract
        selector: Any,
        name: str,
        options: Mapping[str, Any] | None = None,
        *,
        start_from: Beginning | int | None = None,
        **named: Any,
    ) -> Subscription:
        """Create a subscription, or return an existing equal one.

        It starts after position `start_from` (default: beginning).

        Options are given as in `subscribe`. Raises InvalidRequest, and AlreadyExists if there is one with another
        definition or other values of the given options.
        """

    async def update(self, name: str, **options: Any) -> Subscription:
        """Change options. Raises NotFound, InvalidRequest."""

    async def unsubscribe(self, *key: str) -> None:
        """Delete a subscription and its parked events, and end its consumers. Raises NotFound."""

    async def get(self, *key: str) -> Subscription:
        """The definition, options and checkpoint of a subscription. Raises NotFound."""

    async def exists(self, *key: str) -> bool:
        """Whether the subscription exists."""

    async def list(self) -> builtins.list[Subscription]:
        """All subscriptions, sorted by name."""

    async def pull(
        self, name: str, count: int = 100, wait_ms: int = 0, consumer: str = "default"
    ) -> builtins.list[Delivered]:
        """Lease up to `count` events: those that are available now, or else the first that arrive within `wait_ms`.

        With strategy `single`, only the first consumer gets events until it is gone. Raises NotFound, InvalidRequest,
        and AlreadyExists if another call of a consumer with that name is open.
        """

    async def ack(self, stream_id: str, name: str, event_number: int) -> int:
        """Settle the event of that version, as in the reference. Raises LeaseExpired, NotFound.

        Returns the checkpoint. The ack is durable unless the subscription is lazy.
        """

    async def ack_leases(self, name: str, leases: Sequence[str]) -> int:
        """Settle leased events, all or none.

        An ack is accepted however late it comes, unless an event was delivered again in the meantime. LeaseExpired is
        raised then.
        """

    async def ack_through(self, name: str, position: int) -> int:
        """Settle every event delivered up to a position. Raises InvalidRequest if the position is beyond these."""

    async def ack_events(self, name: str, events: Sequence[tuple[str, int]]) -> int:
        """Settle events given as (stream id, version), all or none."""

    async def nack(
        self,
        name: str,
        leases: Sequence[str],
        action: NackAction = "retry",
        delay_ms: int | None = None,
        reason: str = "",
    ) -> int:
        """Retry leased events after `delay_ms`, park them, or skip them, which settles them without processing."""

    async def extend(self, name: str, leases: Sequence[str]) -> int:
        """Keep leased events for another `ack_timeout_ms`, all or none. Returns the checkpoint. Raises LeaseExpired."""

    async def leave(self, name: str, consumer: str) -> None:
        """Remove a consumer. Its leased events are delivered again at once. Does nothing if it is not known."""

    async def reset(self, name: str, to: Beginning | int) -> Subscription:
        """Start again after position `to`. All leases end, and parked events after that position are forgotten."""

    async def stats(self, name: str) -> SubscriptionStats:
        """The progress of the subscription: checkpoint, lag, events in flight and parked, and consumers."""

    async def all_stats(self) -> builtins.list[SubscriptionStats]:
        """The progress of each subscription, sorted by name."""

    async def parked(
        self, name: str, after: int = 0, count: int | None = DEFAULT_COUNT
    ) -> builtins.list[ParkedEvent]:
        """Parked events after position `after`, in the order of their positions. `count` is as in `read`."""

    async def parked_page(self, name: str, after: int = 0, count: int = 100) -> ParkedPage:
        """Read like `parked`, and also return where to continue."""

    async def replay_parked(self, name: str, limit: int | None = None, *, position: int | None = None) -> int:
        """Deliver parked events again: all, the first `limit`, or the one at `position`. Returns their number.

        The checkpoint stays. In an ordered subscription, raises InvalidRequest if the event at `position` would
        overtake a parked event of its stream.
        """

    async def skip_parked(self, name: str, *, position: int | None = None) -> int:
        """Settle all parked events, or the one at `position`, without delivering them. Returns their number.

        Events that are being delivered again (`replaying`) are left to their consumers.
        """


class Retention(Protocol):
    """Policies that automatically remove the oldest events of each stream that a pattern matches."""

    async def set(
        self,
        pattern: str,
        *,
        name: str | None = None,
        max_age_ms: int | None = None,
        max_count: int | None = None,
        max_bytes: int | None = None,
    ) -> RetentionPlan:
        """Set the greatest age, number and total size of events to keep in each matching stream.

        The result says what that removes now. The removal begins within seconds. A policy with the same `name`
        (default: the pattern) is replaced. Raises InvalidRequest.

        All policies that match a stream apply, so the strictest one decides. Check `overrules` and `overruled_by` in
        the result, which name the other policies that this concerns.

        Age is counted from `Event.clock_time`, or from the event's arrival by a trusted clock if that is earlier. Age
        and number leave the events after a stream's latest snapshot, if they are 10,000 at most, so that the stream can
        still be aggregated. The size applies regardless of snapshots.
        """

    async def get(self, name: str) -> RetentionPlan:
        """A policy, and what it would remove now. Raises NotFound."""

    async def list(self) -> builtins.list[RetentionPolicy]:
        """All policies, sorted by name."""

    async def remove(self, name: str) -> None:
        """Remove a policy. Raises NotFound."""


class Store(Protocol):
    """One store, to be used with `async with`. Closing it waits for acknowledged events, and refuses new calls."""

    @property
    def name(self) -> str:
        """The store's name."""

    @property
    def history(self) -> str:
        """The id of the history that the store's positions belong to. Save it together with any position that you save.

        A new history begins if the store may have lost acknowledged events, because it was restored from a backup or
        recovered on one board, and if it is dropped and created again. A remote store has it after its first answer.
        """

    @property
    def streams(self) -> Streams:
        """Appending to and reading from streams."""

    @property
    def snapshots(self) -> Snapshots:
        """Saved states of aggregates."""

    @property
    def subscriptions(self) -> Subscriptions:
        """Persistent subscriptions."""

    @property
    def retention(self) -> Retention:
        """The policies by which old events are removed automatically."""

    async def aggregate(
        self,
        stream_id: str,
        *,
        finalize: bool = True,
        fold: Literal["left", "right"] = "left",
        at: int | None = None,
        until: Moment | None = None,
        consistency: Consistency | None = None,
        exact: bool = False,
    ) -> AggregateResult:
        """Fold the events of a stream (up to version `at`), starting from its latest usable snapshot.

        With `until`, only the events that had happened by then are folded, in the order of their versions. NotFound is
        raised if there are none. With `exact`, numbers are added as they are written, so that 0.1 and 0.2 give 0.3, and
        those that a float would round are `Decimal` in the state.
        Raises StreamNotFound, StreamTombstoned, and BeginningRemoved if events that it needs were removed.
        """

    async def __aenter__(self) -> Self: ...

    async def __aexit__(self, *exc: object) -> None: ...


def documented_by(interface: type) -> Callable[[_Class], _Class]:
    """A class decorator that copies missing docstrings from an interface which the class cannot inherit from."""

    def decorate(cls: _Class) -> _Class:
        for name, member in vars(cls).items():
            if not name.startswith("_") and member.__doc__ is None:
                member.__doc__ = getattr(interface, name).__doc__
        return cls

    return decorate
