"""The interface of `store.streams`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Literal, Protocol, Self

from shoal.model.reads.query import batch, query_filter, tags_filter, types_filter
from shoal.model.time.timestamps import parse_timestamp
from shoal.store.common.checks import flag
from shoal.store.common.gaps import gap_after, gap_before
from shoal.store.common.pages import event_bytes, follow, following, wants_all
from shoal.types import (
    ANY_VERSION,
    DEFAULT_COUNT,
    NO_STREAM,
    Appended,
    AppendedMany,
    CaughtUp,
    Condition,
    Consistency,
    Direction,
    Event,
    EventFilter,
    EventsPage,
    Moment,
    NewEventLike,
    Query,
    Scavenged,
    ScavengedStreams,
    StreamPage,
    StreamsPage,
    StreamWrite,
)


class _Overtaken(Exception):
    """The events of a read's next page were removed. The read starts again, so that its result has no gap."""


class Tail(Protocol):
    """The result of `Streams.tail`. `async with` fixes where it starts, and closes it at the end."""

    def __aiter__(self) -> AsyncIterator[Event | CaughtUp]: ...
    async def __anext__(self) -> Event | CaughtUp: ...
    async def __aenter__(self) -> Self: ...
    async def __aexit__(self, *exc: object) -> None: ...
    async def aclose(self) -> None:
        """End the tail and its connection."""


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
        - If only some are stored, the append is refused. Set `skip_known` to store the new events and count the others
          as `skipped`.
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
        allow_removed: bool = False,
    ) -> list[Event]:
        """Return the events of a stream, beginning with version `start`, or at most `count` of them.

        By default, a forward read starts at the first event and a backward read at the last. `since` and `until` select
        events by the time at which they happened. Raises StreamNotFound and StreamTombstoned.

        Without a `count`, the call returns all events, or raises InvalidRequest if there are more than 10,000, or more
        than 32 MiB. `count=None` has no limit.

        If retention or scavenging has removed events, a read of all events raises BeginningRemoved, and so does a read
        that continues from `start` into the gap. `allow_removed` accepts the gap. A read of the first or the latest
        `count` events, or one with `since`, returns what there is.
        """
        allow_removed = flag("allow_removed", allow_removed)
        found = await self._read_stream(stream_id, start, count, direction, since, until, consistency)
        continues = start is not None and (start > 0 if direction == "forward" else start < found.version)
        if found.begins_at and not allow_removed and since is None and (continues or wants_all(count)):
            raise gap_before(stream_id, found.begins_at)
        return found.events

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
        allow_removed: bool = False,
    ) -> list[Event]:
        """Return the events of a stream that happened at or before `until`, to reconstruct an earlier state.

        `count` limits the number of events. Raises StreamNotFound, and BeginningRemoved if the first events of the
        stream were removed, unless `allow_removed` is set.
        """
        allow_removed = flag("allow_removed", allow_removed)
        found = await self._read_stream(stream_id, None, count, direction, None, until, consistency)
        if found.begins_at and not allow_removed:
            raise gap_before(stream_id, found.begins_at)
        return found.events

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

    async def version_at(
        self,
        stream_id: str,
        at: Moment,
        *,
        consistency: Consistency | None = None,
        allow_removed: bool = False,
    ) -> int:
        """Return the highest version among the events that happened at or before the time `at`.

        Returns -1 if there is no such event. Raises StreamNotFound, and BeginningRemoved if the event may have been
        removed, unless `allow_removed` is set.
        """
        until = parse_timestamp(at, "at")
        latest = await self.read_until(
            stream_id, until, 1, "backward", consistency=consistency, allow_removed=allow_removed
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
        allow_removed: bool = False,
    ) -> list[Event]:
        """Return the events of all streams after position `after`, ordered by position.

        `count` and `allow_removed` work as in `read`, and a read continues if it has an `after` above 0.
        """
        selection = EventFilter(since=since, until=until)
        found = await self._read_selected(
            selection, after, count, direction, consistency, allow_removed=allow_removed
        )
        return found.events

    async def read_by_event_types(
        self,
        types: Sequence[str],
        count: int | Mapping[str, Any] | None = DEFAULT_COUNT,
        after: int | None = None,
        *,
        since: Moment | None = None,
        until: Moment | None = None,
        consistency: Consistency | None = None,
        allow_removed: bool = False,
    ) -> list[Event]:
        """Return the events after position `after` that have any of `types`, ordered by position.

        `count` and `allow_removed` work as in `read_all`. Instead of a number, `count` may be a mapping of options:
        `after`, and the number of events as `count`, `limit` or `batch_size`. Raises InvalidRequest if `types` is
        empty.
        """
        selection = types_filter(types, since, until)
        after, count = batch(count, after)
        found = await self._read_selected(
            selection, after, count, "forward", consistency, allow_removed=allow_removed
        )
        return found.events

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
        allow_removed: bool = False,
    ) -> list[Event]:
        """Return the events after position `after` that have any or all of `tags`, ordered by position.

        `count` and `allow_removed` work as in `read_all`. Raises InvalidRequest if `tags` is empty.
        """
        selection = tags_filter(tags, match, since, until)
        found = await self._read_selected(
            selection, after, count, "forward", consistency, allow_removed=allow_removed
        )
        return found.events

    async def query(
        self,
        query: Query,
        after: int | None = 0,
        count: int | None = DEFAULT_COUNT,
        *,
        since: Moment | None = None,
        until: Moment | None = None,
        consistency: Consistency | None = None,
        history: str | None = None,
        allow_removed: bool = False,
    ) -> EventsPage:
        """Return the events after position `after` that match `query`, ordered by position, as one page.

        `count` and `allow_removed` work as in `read_all`, and `history` as in `read_events`. For a `Condition`, pass
        the page's `next` as `after`: the append then fails if any match was not read.
        """
        selection = query_filter(query, since, until)
        return await self._read_selected(
            selection, after, count, "forward", consistency, history, allow_removed=allow_removed
        )

    async def read_events(
        self,
        selection: EventFilter,
        after: int | None = None,
        count: int | None = 100,
        direction: Direction = "forward",
        *,
        consistency: Consistency | None = None,
        history: str | None = None,
        allow_removed: bool = False,
        accept_removals: int = 0,
    ) -> EventsPage:
        """Return a page of the events that match `selection`, from all streams, after position `after`.

        A page reports removed events in `removed_through`, apart from those that `accept_removals` names. `count=None`
        reads all, and then raises BeginningRemoved as `read_all` does, unless `allow_removed` is set.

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
        allow_removed: bool = False,
    ) -> Tail:
        """Yield the stored events after position `after`, and then new events as they are appended.

        If `after` is None, reading begins at `selection.since`, or with the next new event if that is not set. No
        event is missed or repeated, even if the caller is slow. `CaughtUp` is yielded once, after the last stored
        event. With `stream_id`, only events of that stream are yielded, and StreamTombstoned is raised if the stream is
        deleted permanently. `history` works as in `read_events`. After a wait that was cancelled or timed out, the
        iteration continues with the next event.

        The tail raises BeginningRemoved if retention or scavenging has removed events that it has yet to yield, unless
        `allow_removed` is set. With `after=0` or `since`, it accepts the gaps that exist when it begins.

        An event is new if it is appended after this call. Only `shoal.connect` with `await` cannot ask its node during
        the call. Write `async with store.streams.tail(...) as events` there, or the tail starts at the first `anext`.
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

        # `follow` calls `read` with each next cursor, until it has `count` items or the cursor is None.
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
        self, stream_id: str, *, hard: bool = False, expected_version: int = ANY_VERSION, force: bool = False
    ) -> None:
        """Delete a stream and its events. A stream that does not exist is no error, unless you expect a version.

        After a soft delete (the default), the stream can be appended to again, and its versions continue. The ids of
        its events are refused for 30 days. After a `hard` delete, the stream id can never be used again, even if
        the stream did not exist, and every node erases the stream's data, metadata and snapshots from its files and its
        archives in the background.

        A soft delete waits up to 2.5 seconds for the subscriptions and outputs that still need the events, and then
        raises EventsNeeded. A parked event causes that error at once. The call does not wait for projections, for
        leased events, or for the subscription whose handler makes it. With `force` or `hard`, it never waits, and
        subscriptions lose the events. Also raises WrongExpectedVersion.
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
        roll_ups: bool = False,
    ) -> Scavenged:
        """Remove a stream's oldest events. The last event always stays, and versions and positions do not change.

        Give at least one bound. If you give several, the bound that removes the fewest events applies.

        - `before_version` removes the events before that version.
        - `keep_versions` removes all but that many of the newest events.
        - `before` removes events until it reaches one whose `Event.clock_time` is at or after that time. If a trusted
          clock shows that an event arrived before its `clock_time`, the time of arrival is used instead.

        `limit` is the maximum number of events to remove. `dry_run` only reports what would be removed.

        Events that a subscription, an output, a followed projection or a snapshot needs are kept, unless `force` is
        set. What subscriptions and outputs then lose is recorded in the stream `$retention`.

        Raises StreamNotFound and StreamTombstoned. Raises InvalidRequest if no snapshot covers the removed events,
        because the stream could then no longer be aggregated. One of the kind `aggregate` counts only if it has a
        `$sum`. `require_snapshot=False` turns this check off.

        `archive` names an archive directory in the node's configuration. Events are removed only after they are stored
        there, and in the archive of each retention policy that matches the stream. Raises Unavailable if that fails.

        If a retention policy keeps roll-ups of the stream, events are removed only together with storing those. `force`
        skips roll-ups that cannot be written, and records that in `$retention`. `roll_ups=True` removes no events, but
        the roll-ups of the intervals that have ended by `before`. It takes no other bound, `limit` or `archive`.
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
        roll_ups: bool = False,
    ) -> ScavengedStreams:
        """Call `scavenge` for each stream whose id matches `pattern`, in order of id.

        In the pattern, `*` matches any characters and `?` matches one character. A stream that lacks the snapshot that
        `scavenge` requires is left unchanged and listed in the result.

        With a `limit`, the call ends after that many events or after a few hundred streams. To continue, pass the
        result's `next` as `start`. With `roll_ups`, the call ends after the stream in which it reaches the limit.
        """

    async def _read_selected(
        self,
        selection: EventFilter,
        after: int | None,
        count: int | None,
        direction: Direction,
        consistency: Consistency | None,
        history: str | None = None,
        *,
        allow_removed: bool,
    ) -> EventsPage:
        """Return the pages of a read across streams as one page. Raises BeginningRemoved."""
        allow_removed = flag("allow_removed", allow_removed)
        level = await self._page_consistency(consistency)
        first: EventsPage | None = None
        last: EventsPage
        removed = 0

        async def read(at: int | None, left: int) -> tuple[list[Event], int | None]:
            nonlocal first, last, removed
            accepted = 0 if first is None else first.removals
            last = await self.read_events(
                selection, at, left, direction, consistency=level, history=history, accept_removals=accepted
            )
            if direction == "backward":
                continues = after is not None and after <= last.head
                # A backward read loses only its end to a later removal, as if it had begun after that.
                is_accepted = selection.since is not None or not (continues or wants_all(count))
            else:
                is_accepted = first is None and (
                    selection.since is not None or not (after or wants_all(count))
                )
            if last.removed_through and not (allow_removed or is_accepted):
                raise gap_after(last.next - 1 if direction == "backward" else at or 0, last.removed_through)
            first = first or last
            removed = max(removed, last.removed_through or 0)
            return last.events, following(last, direction)

        events = await follow(read, after, count, event_bytes)
        return EventsPage(
            events, last.head, last.next, removed or last.removed_through, (first or last).removals
        )

    async def _read_stream(
        self,
        stream_id: str,
        start: int | None,
        count: int | None,
        direction: Direction,
        since: Moment | None,
        until: Moment | None,
        consistency: Consistency | None,
    ) -> StreamPage:
        """Return the pages of a stream as one page, which has `begins_at` only if the read came upon removed events."""
        level = await self._page_consistency(consistency)
        is_dense = since is None and until is None
        # An event is removed only once. If a node's pages have a lasting gap, the read must still end.
        missed: list[int | None] = [start]
        page: StreamPage
        begins_at: int | None

        async def read(at: int | None, left: int) -> tuple[list[Event], int | None]:
            nonlocal page, begins_at
            page = await self.read_page(
                stream_id, at, left, direction, since=since, until=until, consistency=level
            )
            is_past = direction == "forward" and (page.begins_at or 0) > (at or 0)
            # The previous page has named `at` as its next version, so that event was readable then.
            if at not in missed and (
                is_past or (is_dense and not (page.events and page.events[0].version == at))
            ):
                missed.append(at)
                raise _Overtaken
            # A backward read that gets all the events that it has asked for does not need the removed ones.
            is_short = page.next is None and (wants_all(count) or len(page.events) < left)
            if is_past or (direction == "backward" and is_short):
                begins_at = page.begins_at
            return page.events, page.next

        while True:
            begins_at = None
            with suppress(_Overtaken):
                events = await follow(read, start, count, event_bytes)
                return StreamPage(stream_id, page.version, events, page.next, begins_at)

    async def _page_consistency(self, consistency: Consistency | None) -> Consistency | None:
        """Return the consistency level to use for each page of a read that spans several pages."""
        # A local store overrides this: it waits for the consistency once, and then reads every page as "local".
        return consistency
