"""The stream operations that the local store and the in-memory fake implement in the same way."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Sequence

from shoal.base.ids import EventIds
from shoal.base.text import plain_text
from shoal.base.wildcard import compile_wildcard
from shoal.errors import InvalidRequest, NotFound, StreamNotFound, StreamTombstoned
from shoal.model.encoding.names import SYSTEM_PREFIX, check_text
from shoal.model.machine import payload
from shoal.model.machine.commands import Write
from shoal.model.reads.query import query_filter
from shoal.store.api import Streams
from shoal.store.common.arguments import plain_arguments
from shoal.store.common.checks import (
    check_each,
    check_range,
    check_stream_texts,
    plain_version,
    removal_flags,
)
from shoal.store.common.pages import events_of
from shoal.store.streams import removals
from shoal.store.streams.removals import check_removal
from shoal.types import (
    MAX_VERSION,
    Appended,
    AppendedMany,
    CaughtUp,
    Condition,
    Consistency,
    Event,
    EventFilter,
    EventsPage,
    Limits,
    Moment,
    NewEventLike,
    Query,
    Scavenged,
    ScavengedStreams,
    StreamInfo,
    StreamWrite,
)


@plain_arguments(Streams)
class InProcessStreams(Streams):
    """The base class of the `Streams` implementations whose state is in this process."""

    def __init__(self, limits: Limits, ids: EventIds) -> None:
        self._limits = limits
        self._ids = ids

    async def append(
        self,
        stream_id: str,
        expected_version: int,
        events: Sequence[NewEventLike],
        *,
        reuse_ids: int | None = None,
        skip_known: bool = False,
    ) -> Appended:
        proposed = payload.prepare_all(events, self._limits, self._ids)
        write = Write(stream_id, expected_version, proposed)
        appended = await self.append_proposed(
            [write], reuse_ids=() if reuse_ids is None else (reuse_ids,), skip_known=skip_known
        )
        return appended.results[0]

    async def append_many(
        self, writes: Sequence[StreamWrite], condition: Condition | None = None, *, skip_known: bool = False
    ) -> AppendedMany:
        check_each(writes, StreamWrite, "/writes")
        prepared = [
            Write(
                plain_text(write.stream_id),
                plain_version(write.expected_version),
                payload.prepare_all(write.events, self._limits, self._ids, f"/writes/{number}/events"),
            )
            for number, write in enumerate(writes)
        ]
        return await self.append_proposed(
            prepared, condition, [plain_version(write.reuse_ids) for write in writes], skip_known=skip_known
        )

    def tail(
        self,
        selection: EventFilter,
        after: int | None = None,
        stream_id: str | None = None,
        *,
        history: str | None = None,
    ) -> AsyncIterator[Event | CaughtUp]:
        return events_of(self.tail_pages(selection, after, stream_id, history=history))

    @abstractmethod
    def append_proposed(
        self,
        writes: list[Write],
        condition: Condition | None = None,
        reuse_ids: Sequence[int | None] = (),
        *,
        skip_known: bool = False,
    ) -> Awaitable[AppendedMany]:
        """Append events whose payloads `shoal.model.machine.payload` has already checked and encoded."""

    @abstractmethod
    def tail_pages(
        self,
        selection: EventFilter,
        after: int | None,
        stream_id: str | None,
        *,
        history: str | None = None,
        consistency: Consistency | None = None,
    ) -> AsyncGenerator[tuple[list[Event], int | None], None]:
        """Like `tail`, but yield small pages as (events, head) pairs. The caller may clear each `events` list.

        `head` is the store's last position if the page reaches that position, and None otherwise. `consistency` is used
        only for the initial read that validates `selection.since`.
        """

    async def read_event(
        self, stream_id: str, version: int, *, consistency: Consistency | None = None
    ) -> Event:
        check_range("version", version, 0, MAX_VERSION)
        page = await self.read_page(stream_id, version, 1, consistency=consistency)
        if not page.events or page.events[0].version != version:
            raise NotFound(
                f"stream {stream_id!r} has no event {version}", stream_id=stream_id, version=version
            )
        return page.events[0]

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
        selection = query_filter(query, since, until)
        return await self.read_events(selection, after, count, consistency=consistency, history=history)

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
        check_text(pattern, self._limits.stream_id_bytes, "pattern")
        check_stream_texts(self._limits, start=start)
        require_snapshot, force, dry_run = removal_flags(require_snapshot, force, dry_run)
        check_removal(before_version, before, keep_versions, limit)
        self._check_archive(archive)
        done: list[Scavenged] = []
        uncovered: list[str] = []
        events = visited = 0
        async for stream_id in self._ids_from(pattern, start):
            slow = archive is not None and len(done) == removals.ARCHIVED_STREAMS_AT_ONCE
            if limit is not None and (events >= limit or visited == removals.STREAMS_AT_ONCE or slow):
                return ScavengedStreams(done, uncovered, stream_id)
            visited += 1
            try:
                result = await self.scavenge(
                    stream_id,
                    before_version=before_version,
                    before=before,
                    keep_versions=keep_versions,
                    require_snapshot=require_snapshot,
                    force=force,
                    limit=None if limit is None or dry_run else limit - events,
                    dry_run=dry_run,
                    archive=archive,
                )
            except (StreamNotFound, StreamTombstoned):  # the stream was deleted during the call
                continue
            except InvalidRequest as error:
                if error.pointer != "require_snapshot":
                    raise
                uncovered.append(stream_id)
                continue
            if result.events or result.held_by:
                done.append(result)
            events += result.events
            if result.left:
                return ScavengedStreams(done, uncovered, stream_id)
        return ScavengedStreams(done, uncovered, None)

    def _check_archive(self, name: str | None) -> None:
        """Raise InvalidRequest unless `name` is None or an archive that this store can use."""
        if name is not None:
            raise InvalidRequest("this store has no archives", pointer="archive")

    async def _ids_from(self, pattern: str, start: str | None) -> AsyncIterator[str]:
        """Yield the ids of the streams that match `pattern` in ascending order, beginning with `start`."""
        system = pattern.startswith(SYSTEM_PREFIX)
        matches = compile_wildcard(pattern)
        if start is not None and matches(start) and (system or not start.startswith(SYSTEM_PREFIX)):
            yield start
        async for stream in self.matching(pattern, start, removals.STREAMS_AT_ONCE):
            yield stream.stream_id

    async def matching(
        self, pattern: str, after: str | None, page_streams: int, consistency: Consistency | None = None
    ) -> AsyncIterator[StreamInfo]:
        """Yield the streams that match `pattern` and whose ids sort after `after`.

        System streams are included only if the pattern starts with `$`.
        """
        while True:
            page = await self.list_page("", pattern, after, page_streams, consistency=consistency)
            for stream in page.streams:
                yield stream
            if page.next is None:
                return
            after = page.next
