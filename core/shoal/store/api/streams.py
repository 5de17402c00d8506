"""The interface of `store.streams`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Literal, Protocol, Self

from msgspec.structs import replace

from shoal.base.caller_warnings import warn_caller
from shoal.errors import BeginningRemoved, RemovedEventsWarning, TruncatedReadWarning
from shoal.model.reads.query import batch, query_filter, tags_filter, types_filter
from shoal.model.time.timestamps import parse_timestamp
from shoal.store.common.pages import follow, following, without_mark
from shoal.store.common.spans import one_history
from shoal.types import (
    ANY_VERSION,
    DEFAULT_COUNT,
    FROM_THE_START,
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
    ) -> list[Event]:
        """Return up to `count` events of a stream, beginning with version `start`.

        By default, a forward read starts at the first event and a backward read at the last. Without a `count`, at most
        100 events are returned, with a TruncatedReadWarning if there are more. `count=None` reads all. `since` and
        `until` select events by the time at which they happened. Raises StreamNotFound and StreamTombstoned.

        A forward read of all events from version 0, without `since`, issues a RemovedEventsWarning if retention or
        scavenging has removed some of them.
        """
        events, begins_at = await self._read_stream(
            stream_id, start, count, direction, since, until, consistency
        )
        if begins_at and count is None and not start and since is None and direction == "forward":
            warn_caller(
                RemovedEventsWarning(
                    f"the first events of {stream_id!r} were removed, so this is not its whole history: use "
                    "`store.load` to compute a state, or pass `since` or a `count` to read what remains"
                )
            )
        return events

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
        events, begins_at = await self._read_stream(
            stream_id, None, count, direction, None, until, consistency
        )
        # A backward read that got all `count` events did not need the removed ones.
        if begins_at and (direction == "forward" or count is None or len(events) < count):
            raise BeginningRemoved(stream_id, begins_at)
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
        """Return the highest version among the events that happened at or before the time `at`.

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
        after: int | None = FROM_THE_START,
        count: int | None = DEFAULT_COUNT,
        *,
        since: Moment | None = None,
        until: Moment | None = None,
        consistency: Consistency | None = None,
        history: str | None = None,
    ) -> EventsPage:
        """Return a page of the events that match `query`, ordered by position. `count=None` reads all.

        A call with neither `after` nor `count` issues a TruncatedReadWarning if the page leaves out a match. For a
        `Condition`, pass the page's `next` as `after`: the append then fails if any match was not read. The other
        arguments work as in `read_events`.
        """
        selection = query_filter(query, since, until)
        with one_history():
            # The defaults are marked by a subclass of int, which `without_mark` turns into a plain int.
            page = await self.read_events(
                selection, without_mark(after), without_mark(count), consistency=consistency, history=history
            )
            # The defaults are special objects, so `is` tells them from equal numbers that the caller has passed.
            if not (after is FROM_THE_START and count is DEFAULT_COUNT and page.next < page.head):
                return page
            # A page can be short, for example while the rows of a deleted stream still wait for their removal.
            room = DEFAULT_COUNT - len(page.events)
            later = await self._read_selected(selection, page.next, room + 1, "forward", consistency)
        more = [each for each in later if each.position <= page.head]
        if len(more) <= room:
            return replace(page, events=[*page.events, *more], next=page.head) if more else page
        warn_caller(
            TruncatedReadWarning(
                f"no count was given, so the query was truncated to {len(page.events)} events: pass count=None "
                "to read all, or begin with after=0 and continue with after=page.next"
            )
        )
        return page

    async def read_events(
        self,
        selection: EventFilter,
        after: int | None = None,
        count: int | None = 100,
        direction: Direction = "forward",
        *,
        consistency: Consistency | None = None,
        history: str | None = None,
    ) -> EventsPage:
        """Return a page of the events that match `selection`, from all streams, after position `after`.

        `count=None` reads all, and issues a RemovedEventsWarning if that is the whole history of a query, and matching
        events may have been removed.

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
    ) -> Tail:
        """Yield the stored events after position `after`, and then new events as they are appended.

        If `after` is None, reading begins at `selection.since`, or with the next new event if that is not set. No
        event is missed or repeated, even if the caller is slow. `CaughtUp` is yielded once, after the last stored
        event. With `stream_id`, only events of that stream are yielded, and StreamTombstoned is raised if the stream is
        deleted permanently. `history` works as in `read_events`. After a wait that was cancelled or timed out, the
        iteration continues with the next event.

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
        roll_ups: bool = False,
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
    ) -> list[Event]:
        level = await self._page_consistency(consistency)

        async def read(at: int | None, left: int) -> tuple[list[Event], int | None]:
            page = await self.read_events(selection, at, left, direction, consistency=level)
            return page.events, following(page, direction)

        return await follow(read, after, count)

    async def _read_stream(
        self,
        stream_id: str,
        start: int | None,
        count: int | None,
        direction: Direction,
        since: Moment | None,
        until: Moment | None,
        consistency: Consistency | None,
    ) -> tuple[list[Event], int | None]:
        """Return the events, and the stream's first version if the read came upon removed events."""
        level = await self._page_consistency(consistency)
        begins_at: int | None
        is_dense = since is None and until is None
        # An event is removed only once. If a node's pages have a lasting gap, the read must still end.
        missed: list[int | None] = [start]

        async def read(at: int | None, left: int) -> tuple[list[Event], int | None]:
            nonlocal begins_at
            page = await self.read_page(
                stream_id, at, left, direction, since=since, until=until, consistency=level
            )
            # The previous page has named `at` as its next version, so that event was readable then.
            if is_dense and at not in missed and not (page.events and page.events[0].version == at):
                missed.append(at)
                raise _Overtaken
            if page.begins_at and (direction == "backward" or page.begins_at > (at or 0)):
                begins_at = page.begins_at
            return page.events, page.next

        while True:
            begins_at = None
            with suppress(_Overtaken):
                return await follow(read, start, count), begins_at

    async def _read_to_the_end(
        self,
        selection: EventFilter,
        after: int | None,
        direction: Direction,
        consistency: Consistency | None,
        history: str | None,
    ) -> EventsPage:
        # The stores' `read_events` calls this for `count=None`, to get all pages joined into one.
        level = await self._page_consistency(consistency)
        pages: list[EventsPage] = []

        async def read(at: int | None, left: int) -> tuple[list[Event], int | None]:
            pages.append(
                await self.read_events(selection, at, left, direction, consistency=level, history=history)
            )
            return pages[-1].events, following(pages[-1], direction)

        events = await follow(read, after, None)
        last = pages[-1]
        # If no page reports a removal, the last page says whether there was none (0) or that is unknown (None).
        removed = max(page.removed_through or 0 for page in pages) or last.removed_through
        if removed and not after and selection.since is None:
            warn_caller(
                RemovedEventsWarning(
                    "events that may have matched the query were removed, so this may not be its whole history: pass "
                    "`since` or a `count` to read what remains"
                )
            )
        return EventsPage(events, last.head, last.next, removed)

    async def _page_consistency(self, consistency: Consistency | None) -> Consistency | None:
        """Return the consistency level to use for each page of a read that spans several pages."""
        # A local store overrides this: it waits for the consistency once, and then reads every page as "local".
        return consistency
