"""The interface of a store. `shoal.open` returns an embedded store, `shoal.connect` a remote one. Both behave alike.

An expected version is `NO_STREAM` (-1), `ANY_VERSION` (-2), `STREAM_EXISTS` (-4), or an exact version from 0.

The `consistency` of a read determines which events the read must see. On a single node all three levels are equal.

- `local`: the events that the queried node has.
- `leader`: the events that the leader had when it responded.
- `linearizable` (the default): all events that were acknowledged to any client before the read began.

`since` and `until` select events by `Event.clock_time`, and both bounds are inclusive. A time is given in microseconds
since 1970, as an RFC 3339 string, or as an aware datetime. A number that looks like seconds or milliseconds is refused,
unless the store has events from 1970.

A read that returns a list of events returns at most 100 by default, and issues a TruncatedReadWarning if there are
more. With `count=None` it returns all. A read that returns a page never warns, because the page says where to continue.
"""

from __future__ import annotations

import builtins
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Mapping, Sequence
from typing import Any, Literal, Protocol, Self, TypeVar

from shoal.errors import BeginningRemoved
from shoal.model.reads.query import batch, tags_filter, types_filter
from shoal.model.time.timestamps import parse_timestamp
from shoal.store.common.causation_api import Causation as Causation  # noqa: PLC0414 - a part of this interface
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
    Metadata,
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
    """Appends to streams, reads them and deletes them. The reads that return lists are built on the paged reads."""

    async def append(
        self,
        stream_id: str,
        expected_version: int,
        events: Sequence[NewEventLike],
        *,
        reuse_ids: int | None = None,
        skip_known: bool = False,
    ) -> Appended:
        """Append all `events` atomically and durably, and return the new version of the stream.

        The stream must be at `expected_version`, unless all the events are already stored. Events are recognised by
        their ids, so retrying is safe:

        - If all events are already stored, nothing is stored again.
        - If only some are stored, the append is refused. Set `skip_known` (needs feature level 3) to store the new
          events and count the others as `skipped`.
        - An event with a stored id but different content is always refused.
        - The ids of a deleted stream's events are refused for 30 days, in case the append is a late retry. To store
          them again, catch EventDeleted and pass the error's `reuse_ids`, which is valid for that deletion only.

        Raises WrongExpectedVersion, EventIdReused, EventDeleted, StreamTombstoned, InvalidRequest, TooBusy, DiskFull,
        and Timeout, whose `outcome` says whether the events may still be stored.
        """

    async def append_many(
        self, writes: Sequence[StreamWrite], condition: Condition | None = None, *, skip_known: bool = False
    ) -> AppendedMany:
        """Append to several streams atomically, provided that no stored event matches `condition`.

        `skip_known` works as in `append`. If all events are already stored, the condition and the expected versions are
        not checked. Raises ConditionFailed and the errors of `append`.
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
        """Return up to `count` events of a stream, beginning with version `start`.

        By default, a forward read starts at the first event and a backward read at the last. Without a `count`, at most
        100 events are returned, with a TruncatedReadWarning if there are more. `count=None` reads all. `since` and
        `until` select events by the time at which they happened. Raises StreamNotFound and StreamTombstoned.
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
        """Return one page of what `read` returns, with the stream's version and the version to continue from."""

    async def read_event(
        self, stream_id: str, version: int, *, consistency: Consistency | None = None
    ) -> Event:
        """Return the event with this version. Raises StreamNotFound, or NotFound if there is no such version."""

    async def read_until(
        self,
        stream_id: str,
        until: Moment,
        count: int | None = None,
        direction: Direction = "forward",
        *,
        consistency: Consistency | None = None,
    ) -> list[Event]:
        """Return the events of a stream that happened at or before `until`, to reconstruct an earlier state.

        `count` limits the number of events. Raises StreamNotFound, and BeginningRemoved if the first events of the
        stream were removed. Use `read` to get the remaining events in that case.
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
        """Return the events of a stream from `since` to `until`, at most `count` of them. Raises StreamNotFound."""
        return await self.read(
            stream_id, None, count, direction, since=since, until=until, consistency=consistency
        )

    async def version_at(self, stream_id: str, at: Moment, *, consistency: Consistency | None = None) -> int:
        """Return the version of the last event that happened at or before the time `at`.

        Returns -1 if there is no such event. Raises StreamNotFound.
        """
        latest = await self.read(
            stream_id, None, 1, "backward", until=parse_timestamp(at, "at"), consistency=consistency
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
        """Return the events of all streams after position `after`, ordered by position. `count` works as in `read`."""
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
        """Return the events after position `after` that have any of `types`, ordered by position.

        `count` works as in `read`. Instead of a number, `count` may be a mapping of options: `after`, and the number of
        events as `count`, `limit` or `batch_size`. Raises InvalidRequest if `types` is empty.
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
        """Return the events after position `after` that have any or all of `tags`, ordered by position.

        `count` works as in `read`. Raises InvalidRequest if `tags` is empty.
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
        """Return a page of the events that match `query`, ordered by position. `history` works as in `read_events`."""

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
        """Return a page of the events that match `selection`, from all streams, after position `after`.

        A saved position can become invalid, for example if the store is restored from a backup. To detect that, save
        the id `Store.history` with the position and pass it as `history`. Raises OtherHistory if the id has changed.
        Raises InvalidRequest if `after` is beyond the store's last position, which the error gives as `facts["head"]`.
        """

    def tail(
        self,
        selection: EventFilter,
        after: int | None = None,
        stream_id: str | None = None,
        *,
        history: str | None = None,
    ) -> AsyncIterator[Event | CaughtUp]:
        """Yield the stored events after position `after`, and then new events as they are appended.

        If `after` is None, reading begins at `selection.since`, or with the next new event if that is not set. No
        event is missed or repeated, even if the caller is slow. `CaughtUp` is yielded once, after the last stored
        event. With `stream_id`, only events of that stream are yielded, and StreamTombstoned is raised if the stream is
        deleted permanently. `history` works as in `read_events`. After a wait that was cancelled or timed out, the
        iteration continues with the next event.
        """

    async def find_event(
        self, event_id: str, stream_id: str | None = None, *, consistency: Consistency | None = None
    ) -> Event:
        """Return the event with this id, searching only `stream_id` if that is given.

        Raises NotFound. Raises Ambiguous if several streams have an event with the id, and lists those events in the
        error's `facts["candidates"]`.
        """

    async def get_version(self, stream_id: str, *, consistency: Consistency | None = None) -> int:
        """Return the version of the stream's last event, or -1 if the stream does not exist or is deleted."""

    async def exists(self, stream_id: str, *, consistency: Consistency | None = None) -> bool:
        """Return whether the stream has events that can be read."""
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
        """Return the stream ids that begin with `prefix` and match `pattern`, sorted by their UTF-8 bytes.

        Only ids greater than `after` are listed. System streams have ids that begin with `$`. They are listed only if
        `system` is true or `prefix` or `pattern` begins with `$`.
        """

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
        """Return one page of what `list_streams` returns, with each stream's version and the id to continue from."""

    async def delete(
        self, stream_id: str, *, hard: bool = False, expected_version: int = ANY_VERSION
    ) -> None:
        """Delete a stream and its events. A stream that does not exist is no error.

        After a soft delete (the default), the stream can be appended to again, and its versions continue. The ids of
        its events are refused for 30 days. After a `hard` delete, the stream id can never be used again, even if
        the stream did not exist, and every node erases the stream's data, metadata and snapshots from its files in the
        background. Raises WrongExpectedVersion.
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
        archive: str | None = None,
    ) -> Scavenged:
        """Remove a stream's oldest events. The last event always stays, and versions and positions do not change.

        Give at least one bound. If you give several, the bound that removes the fewest events applies.

        - `before_version` removes the events before that version.
        - `keep_versions` removes all but that many of the newest events.
        - `before` removes events until it reaches one whose `Event.clock_time` is at or after that time. If a trusted
          clock shows that an event arrived before its `clock_time`, the time of arrival is used instead.

        `limit` is the maximum number of events to remove. `dry_run` only reports what would be removed.

        Events that a subscription has yet to process are kept for up to `retention_hold_max_ms`, unless `force` is set.
        If such events are removed, the loss is recorded in the stream `$retention`.

        Raises StreamNotFound and StreamTombstoned. Raises InvalidRequest if no snapshot covers the removed events,
        because the stream could then no longer be aggregated. `require_snapshot=False` turns this check off.

        `archive` names an archive directory in the node's configuration. Events are removed only after they are stored
        there, and in the archive of each retention policy that matches the stream. Raises Unavailable if that fails.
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
        archive: str | None = None,
    ) -> ScavengedStreams:
        """Call `scavenge` for each stream whose id matches `pattern`, in order of id.

        In the pattern, `*` matches any characters and `?` matches one character. A stream that lacks the snapshot that
        `scavenge` requires is left unchanged and listed in the result.

        With a `limit`, the call ends after that many events or after a few hundred streams. To continue, pass the
        result's `next` as `start`.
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
        """Return the consistency level to use for each page of a read that spans several pages."""
        return consistency


class Snapshots(Protocol):
    """Saves and loads the state of an aggregate at a version, so that its events need not be replayed."""

    async def save(
        self,
        stream_id: str,
        version: int,
        data: Any,
        metadata: Metadata | None = None,
    ) -> None:
        """Save `data` as the state of the stream at `version`, replacing any earlier snapshot of that version.

        A snapshot may be saved before its stream or version exists, but `Store.aggregate` ignores such a snapshot.
        Raises StreamNotFound if the stream was deleted, StreamTombstoned, and InvalidRequest if the version was
        deleted.
        """

    async def load(self, stream_id: str, *, consistency: Consistency | None = None) -> Snapshot:
        """Return the stream's snapshot with the highest version. Raises NotFound."""

    async def load_at(
        self, stream_id: str, version: int, *, consistency: Consistency | None = None
    ) -> Snapshot:
        """Return the snapshot of exactly this version. Raises NotFound."""

    async def list(self, stream_id: str, *, consistency: Consistency | None = None) -> list[Snapshot]:
        """Return the stream's snapshots, ordered by version."""

    async def delete(self, stream_id: str) -> None:
        """Delete all snapshots of the stream. Does nothing if there are none."""

    async def delete_at(self, stream_id: str, version: int) -> None:
        """Delete the snapshot of that version. Does nothing if there is none."""

    async def exists(self, stream_id: str, *, consistency: Consistency | None = None) -> bool:
        """Return whether the stream has a snapshot."""

    async def exists_at(
        self, stream_id: str, version: int, *, consistency: Consistency | None = None
    ) -> bool:
        """Return whether the stream has a snapshot of exactly this version."""


MAX_WORK_MS = 600_000
"""The default for how long `Consumer.run` extends the lease of an event whose handler is still running."""


class Consumer(Protocol):
    """One consumer of a subscription, as returned by `Subscriptions.subscribe`.

    `async with` creates the subscription if it does not exist, and releases the leased events on exit. `async for`
    yields events until `stop`. Delivery is at least once: an event that is not acknowledged is delivered again, to this
    consumer or to another.
    """

    def __await__(self) -> Generator[Any, None, str]:
        """Create the subscription if it does not exist, and return its name. No event is consumed."""

    async def __aenter__(self) -> Self:
        """Create the subscription if it does not exist.

        Raises InvalidRequest, and AlreadyExists if the existing subscription differs from the requested one.
        """

    async def __aexit__(self, *exc: object) -> None:
        """Send the pending acks and release the leased events, so that other consumers get them at once."""

    def __aiter__(self) -> Self: ...

    async def __anext__(self) -> Delivered: ...

    async def ack(self, event: Delivered) -> None:
        """Acknowledge that an event was processed. Raises LeaseExpired.

        Acks are sent in batches. Pending acks become durable at three points: when the last event of a fetched batch is
        acknowledged, when `flush` returns, and when the `async with` block ends.
        """

    async def nack(
        self, event: Delivered, action: NackAction = "retry", delay_ms: int | None = None, reason: str = ""
    ) -> None:
        """Reject an event: retry it, park it, or skip it. A retry waits for `delay_ms` (default: `backoff_ms`)."""

    async def extend(self, event: Delivered) -> None:
        """Extend the lease of an event by `ack_timeout_ms`, to have more time to process it. Raises LeaseExpired."""

    async def flush(self) -> None:
        """Send the pending acks, and wait until they are durable."""

    async def run(
        self, handler: Callable[[Delivered], Awaitable[None]], *, max_work_ms: int = MAX_WORK_MS
    ) -> None:
        """Call `handler` for each event, with `pool_size` workers. Events of one stream go to one worker, in order.

        An event is acknowledged when the handler returns. If the handler raises an exception, the event is retried,
        with the exception as the reason. The lease is extended while the handler runs, but for at most `max_work_ms`,
        so that other consumers get the event if the handler hangs. After a reset of the subscription, `run` drops the
        events that it had fetched as soon as it learns of the reset, and continues from the new position.
        """

    def stop(self) -> None:
        """Ask the consumer to stop, and return at once. Any thread, handler or signal handler may call this method.

        The handlers that are running finish, and the pending acks are sent. Then `run` returns, or the iteration ends.
        If the acks cannot be sent, that error is raised instead. A stopped consumer stays stopped.
        """


SubscriptionCheck = Callable[[Subscription], None]
"""A callback that raises an error if the caller is not allowed to use the given subscription."""


class Subscriptions(Protocol):
    """Persistent subscriptions. Their names are unique within a store.

    A method that takes `*key` accepts either a subscription's name, or its type followed by its name.
    """

    def subscribe(
        self,
        type: SubscriptionType,  # noqa: A002 - a released parameter name
        selector: Any,
        name: str,
        options: Mapping[str, Any] | None = None,
        *,
        consumer: str | None = None,
        start_from: Beginning | int | None = None,
        **named: Any,
    ) -> Consumer:
        """Return a consumer of the subscription. On starting, the consumer creates the subscription if needed.

        `type` and `selector` choose the events. `consumer` names the consumer (default: a new unique name). The fields
        of SubscriptionOptions are given as keyword arguments or in the mapping `options`, which may also contain
        `consumer` and `start_from`.
        """

    async def create(
        self,
        type: SubscriptionType,  # noqa: A002 - a released parameter name
        selector: Any,
        name: str,
        options: Mapping[str, Any] | None = None,
        *,
        start_from: Beginning | int | None = None,
        **named: Any,
    ) -> Subscription:
        """Create a subscription that starts after position `start_from` (default: the beginning), and return it.

        Options are given as in `subscribe`. If an equal subscription exists, it is returned. Raises InvalidRequest, and
        AlreadyExists if the existing subscription has a different definition or different values for the given options.
        """

    async def update(self, name: str, **options: Any) -> Subscription:
        """Change the given options of a subscription, and return it. Raises NotFound and InvalidRequest."""

    async def unsubscribe(self, *key: str) -> None:
        """Delete a subscription and its parked events, and end its consumers. Raises NotFound."""

    async def get(self, *key: str) -> Subscription:
        """Return the definition, options and checkpoint of a subscription. Raises NotFound."""

    async def exists(self, *key: str) -> bool:
        """Return whether the subscription exists."""

    async def list(self) -> builtins.list[Subscription]:
        """Return all subscriptions, sorted by name."""

    async def pull(
        self, name: str, count: int = 100, wait_ms: int = 0, consumer: str = "default"
    ) -> builtins.list[Delivered]:
        """Lease and return up to `count` events. If none is available, wait up to `wait_ms` for the first event.

        With the strategy `single`, the first consumer receives all events until that consumer leaves. Raises NotFound,
        InvalidRequest, and AlreadyExists if a consumer with the same name has another call in flight.
        """

    async def ack(self, stream_id: str, name: str, event_number: int) -> int:
        """Acknowledge the event of `stream_id` whose version is `event_number`, and return the checkpoint.

        The ack is durable unless the subscription's `ack_durability` is `lazy`. Raises LeaseExpired and NotFound.
        """
        return await self.ack_events(name, [(stream_id, event_number)])

    async def ack_leases(self, name: str, leases: Sequence[str]) -> int:
        """Acknowledge the events with these leases atomically, and return the checkpoint.

        An ack is accepted even after its lease has timed out. But if one of the events has been delivered again in the
        meantime, LeaseExpired is raised.
        """

    async def ack_through(self, name: str, position: int) -> int:
        """Acknowledge every delivered event up to `position`, and return the checkpoint.

        Raises InvalidRequest if the position is beyond the delivered events.
        """

    async def ack_events(self, name: str, events: Sequence[tuple[str, int]]) -> int:
        """Acknowledge events given as (stream id, version) atomically, and return the checkpoint."""

    async def nack(
        self,
        name: str,
        leases: Sequence[str],
        action: NackAction = "retry",
        delay_ms: int | None = None,
        reason: str = "",
    ) -> int:
        """Reject leased events: retry them after `delay_ms`, park them, or skip them. Returns the checkpoint."""

    async def extend(self, name: str, leases: Sequence[str]) -> int:
        """Extend the leases atomically by `ack_timeout_ms`, and return the checkpoint. Raises LeaseExpired."""

    async def leave(self, name: str, consumer: str) -> None:
        """Remove a consumer, whose leased events are delivered again at once. An unknown consumer is ignored."""

    async def reset(self, name: str, to: Beginning | int) -> Subscription:
        """Restart delivery after position `to`. All leases end, and the parked events after `to` are unparked."""

    async def wait_for(self, name: str, position: int, timeout_ms: int = 30_000) -> None:
        """Wait until the subscription has acknowledged or skipped each of its events up to `position`.

        The event at `position` need not match the selector. Raises EventParked if one of the events is parked, Timeout,
        NotFound, and InvalidRequest if `position` is beyond the store's last position.
        """

    async def stats(self, name: str) -> SubscriptionStats:
        """Return the progress of a subscription: checkpoint, lag, events in flight, parked events and consumers."""

    async def all_stats(self) -> builtins.list[SubscriptionStats]:
        """Return the progress of every subscription, sorted by name."""

    async def parked(
        self, name: str, after: int = 0, count: int | None = DEFAULT_COUNT
    ) -> builtins.list[ParkedEvent]:
        """Return the parked events after position `after`, ordered by position. `count` works as in `Streams.read`."""

        async def read(at: int, left: int) -> tuple[builtins.list[ParkedEvent], int | None]:
            page = await self.parked_page(name, at, left)
            return page.events, page.next

        return await follow(read, after, count)

    async def parked_page(self, name: str, after: int = 0, count: int = 100) -> ParkedPage:
        """Return one page of a subscription's parked events, and the position at which the next page starts."""

    async def replay_parked(self, name: str, limit: int | None = None, *, position: int | None = None) -> int:
        """Deliver parked events again, and return how many.

        By default all parked events are replayed. `limit` replays only the first events, and `position` replays a
        single event. The checkpoint does not change. In an ordered subscription, InvalidRequest is raised if the event
        at `position` would overtake an earlier parked event of its stream.
        """

    async def skip_parked(self, name: str, *, position: int | None = None) -> int:
        """Discard all parked events, or the one at `position`, except those being replayed. Returns how many."""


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
        archive: str | None = None,
    ) -> RetentionPlan:
        """Limit the age, number and total size of the events in each stream that matches `pattern`.

        The result reports what the policy removes now, and the removal begins within seconds. A policy with the same
        `name` (default: the pattern) is replaced. Raises InvalidRequest.

        - All policies that match a stream apply, so the strictest wins. The result lists conflicting policies in its
          `overrules` and `overruled_by` fields.
        - Age is counted from `Event.clock_time`, or from the event's arrival if a trusted clock shows that it arrived
          earlier.
        - The age and number limits keep the events after a stream's latest snapshot, so that the stream can still be
          aggregated. This protection ends if there are more than 10,000 such events.
        - The size limit applies regardless of snapshots.
        - `archive` names an archive directory in the configuration of every node. Events of the matching streams are
          then removed only after they are stored there, whichever policy or call removes them.
        """

    async def get(self, name: str) -> RetentionPlan:
        """Return a policy and what it would remove now. Raises NotFound."""

    async def list(self) -> builtins.list[RetentionPolicy]:
        """Return all policies, sorted by name."""

    async def remove(self, name: str) -> None:
        """Remove a policy. Raises NotFound."""


class Store(Protocol):
    """An event store, to be used with `async with`. Closing refuses new calls and loses no acknowledged event."""

    @property
    def name(self) -> str:
        """The store's name."""

    @property
    def history(self) -> str:
        """The id of the store's event history. A saved position is valid only under the same id, so save both.

        A new history begins whenever the store may have lost acknowledged events: when it is restored from a backup,
        recovered on a single node, or dropped and created again. A remote store returns "" until its first response.
        """

    @property
    def streams(self) -> Streams:
        """The operations on streams: append, read, tail, delete and scavenge."""

    @property
    def snapshots(self) -> Snapshots:
        """The operations on snapshots, which are saved states of aggregates."""

    @property
    def subscriptions(self) -> Subscriptions:
        """The operations on persistent subscriptions."""

    @property
    def retention(self) -> Retention:
        """The policies that remove old events automatically."""

    @property
    def causation(self) -> Causation:
        """The causes, effects and correlations of events."""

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
        """Fold the events of a stream up to version `at` into one state, starting from the latest usable snapshot.

        The rules are those of `shoal.aggregator`. `finalize=False` keeps the `Sum` and `Overwrite` tags in the state,
        and `fold="right"` folds from the last event to the first. With `until`, only the events that had happened by
        then are folded, and NotFound is raised if there are none. With `exact`, numbers are added as decimals, so that
        0.1 + 0.2 is 0.3, and numbers that a float would round are returned as `Decimal`.

        Raises StreamNotFound, StreamTombstoned, and BeginningRemoved or EventsLost if required events are missing.
        """

    async def __aenter__(self) -> Self: ...

    async def __aexit__(self, *exc: object) -> None: ...


def documented_by(interface: type) -> Callable[[_Class], _Class]:
    """Return a decorator that copies missing docstrings from `interface` to a class that cannot inherit from it."""

    def decorate(cls: _Class) -> _Class:
        for name, member in vars(cls).items():
            if not name.startswith("_") and member.__doc__ is None:
                member.__doc__ = getattr(interface, name).__doc__
        return cls

    return decorate
