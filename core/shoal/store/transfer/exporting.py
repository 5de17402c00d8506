"""Reads the data for an export: the events up to a fixed position, and snapshots that replace removed events.

Call `Export.start`, which fixes that position (`head`), and then iterate over `pages`. If a stream's oldest events were
removed, its first event is preceded by a `Beginning`, which says so and carries the snapshot, if there is one.
The export of a whole store also carries the types and tags of all removed events.

The store keeps changing meanwhile. A stream that is deleted is only noted in `deleted`. If the export finds that
retention or scavenging has removed events from under it, it fails with Unavailable instead of leaving a gap.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing, suppress
from typing import Final

from msgspec import UNSET, UnsetType, json
from msgspec.structs import replace

from shoal.base.wildcard import compile_wildcard
from shoal.errors import (
    Forbidden,
    InvalidRequest,
    StreamNotFound,
    StreamTombstoned,
    Unavailable,
)
from shoal.model.encoding.names import SYSTEM_PREFIX
from shoal.model.lost import LOST_TYPE
from shoal.model.reads.query import scope_of
from shoal.model.time.timestamps import parse_timestamp
from shoal.store.api import Store
from shoal.store.common.beginnings import MOST_STREAMS, FirstEvent, Start
from shoal.store.common.copying import copying
from shoal.store.transfer.export_file import (
    MOST_CUT_SHORT,
    NAMES_BYTES,
    NO_NAMES,
    Beginning,
    DeletedStreams,
    Header,
    RemovedNames,
)
from shoal.store.transfer.stream_records import LastVersions, SavedListing
from shoal.types import (
    Consistency,
    Event,
    EventFilter,
    StreamInfo,
    StreamPage,
    timestamp,
)

PAGE: Final = 3_000
"""The most events or streams in one read. A request costs about as much as 200 events."""


class Export:
    """One export of the events that `selection` selects, from those that were stored `after` a position.

    Events that are appended meanwhile are left out. The streams are listed before and after the events are read,
    which shows those that were deleted meanwhile.
    """

    def __init__(
        self,
        store: Store,
        selection: EventFilter,
        consistency: Consistency | None = None,
        *,
        after: int = 0,
        page_events: int = PAGE,
    ) -> None:
        if (selection.stream_pattern or "").startswith(SYSTEM_PREFIX):
            raise InvalidRequest(
                "system streams (`$...`) belong to their store and are not exported: read them with `shoal query`",
                pointer="stream_pattern",
            )
        self._count = min(page_events, PAGE)
        self.position = after
        """The position up to which the store has been read."""
        self.head = 0
        """The last position that the export includes. `start` sets it."""
        self.roll_ups_left_out = 0
        """The number of selected streams that have roll-ups, which no export includes. `start` sets it."""
        self.beginnings_removed = 0
        """The number of streams so far whose export begins right after removed events."""
        self.snapshots = 0
        """The number of snapshots so far that replace those removed events."""
        self.deleted = DeletedStreams()
        """The streams that were deleted during the export. They are known only once `pages` has ended."""
        self.removed: RemovedNames | None = None
        """The types and tags of removed events, if the header has them. `start` sets them."""
        self.removed_meanwhile: RemovedNames | None = NO_NAMES
        """Those that were added during the export, or None if they are too many. `pages` sets them at its end."""
        self.cut_short: list[str] = []
        """The first streams whose last events the selection has left out. `pages` sets them at its end."""
        self.lacks_names = False
        """Whether this export of a whole store cannot carry all those names."""
        self._store = store
        self._selection = selection
        self._consistency = consistency
        self._whole_streams = not selection.types and selection.since is None and selection.until is None
        """Whether no filter leaves out events within a stream, so that a gap in its versions proves a removal."""
        self._history: str | None = None
        self._last_versions = LastVersions()
        """The last version that has been exported of each stream."""
        self._listed_at_start = SavedListing()

    async def start(self, progress: Callable[[int], object] = lambda _count: None) -> Header:
        """Record the store's current head as the end of the export, and return the export file's header.

        `progress` gets the number of streams in each page of the listing.
        """
        store = self._store
        selection = self._selection
        self.head = (await store.streams.read_events(selection, None, 1, consistency=self._consistency)).head
        self._history = store.history or None
        after: str | None = ""
        while after is not None:
            streams, after = await self._list(after)
            self.roll_ups_left_out += sum(each.has_roll_ups for each in streams)
            await self._listed_at_start.add(streams)
            progress(len(streams))
        has_deleted_streams: bool | UnsetType = UNSET
        # The names of removed events belong to the whole store, so an export of some streams must not reveal them.
        is_limited = bool(scope_of(selection))
        if (
            self._whole_streams
            and not (self.position or is_limited)
            and selection.stream_pattern in {None, "*"}
        ):
            try:
                self.removed, has_deleted_streams = await self._removed_names(NO_NAMES)
                self.lacks_names = self.removed is None
            except Forbidden:
                is_limited = True
        lost = await store.streams.read_events(
            replace(selection, types=(LOST_TYPE,)), None, 1, consistency=self._consistency
        )
        times = {"since": selection.since, "until": selection.until}
        origin = {
            "store": store.name,
            "history": self._history,
            "after": self.position,
            "head": self.head,
            "stream_pattern": selection.stream_pattern,
            "limited_token": is_limited,
            "types": selection.types,
            "placeholders": bool(lost.events),
            "roll_ups_left_out": self.roll_ups_left_out,
        } | {name: timestamp(parse_timestamp(at, name)) for name, at in times.items() if at is not None}
        return Header(
            "export",
            {name: value for name, value in origin.items() if value},
            has_deleted_streams=has_deleted_streams,
            removed=UNSET if self.removed is None else self.removed,
        )

    async def _removed_names(self, known: RemovedNames) -> tuple[RemovedNames | None, bool | UnsetType]:
        """Return the types and tags of removed events besides the `known` ones, and whether any stream is deleted.

        The names are None if they are too many for a file. Raises Forbidden.
        """
        known_types, known_tags = set(known.types), set(known.tags)
        found = RemovedNames([], [])
        has_deleted_streams: bool | UnsetType = UNSET
        size = 0
        after: str | None = ""
        while after is not None:
            page = await self._store._removed(after, self._consistency)  # noqa: SLF001 - only for exports
            has_deleted_streams = has_deleted_streams or page.has_deleted_streams
            size += len(json.encode((page.types, page.tags)))
            if size > NAMES_BYTES:
                return None, has_deleted_streams
            found.types.extend(name for name in page.types if name not in known_types)
            found.tags.extend(name for name in page.tags if name not in known_tags)
            after = page.next
        return found, has_deleted_streams

    async def _list(self, after: str) -> tuple[list[StreamInfo], str | None]:
        """Return a page of the selected streams, and the `after` of the next page if there is one."""
        page = await self._store.streams.list_page(
            "", self._selection.stream_pattern, after or None, PAGE, consistency=self._consistency
        )
        # These are the stream patterns to which the caller's access token is limited.
        granted = [*map(compile_wildcard, scope_of(self._selection) or ())]
        return [
            each
            for each in page.streams
            if not granted or any(matches(each.stream_id) for matches in granted)
        ], page.next

    async def pages(self) -> AsyncGenerator[list[Event | Beginning], None]:
        """Yield the items to export, one page at a time.

        Raises Unavailable if retention or scavenging has removed the rest of a stream that was partly exported.
        """
        while self.position < self.head:
            async with aclosing(self._next_page()) as parts:
                async for items in parts:
                    yield items
                    del items  # Otherwise the events would stay in memory while the next page is read.
        await self._compare_listings()
        # A stream may have been shortened after the header was made, and before its turn came.
        if self.removed is not None and self.beginnings_removed:
            self.removed_meanwhile, _ = await self._removed_names(self.removed)
            self.lacks_names = self.removed_meanwhile is None

    async def _next_page(self) -> AsyncGenerator[list[Event | Beginning], None]:
        # Check the events' hashes, so that an event which damage has altered is not exported as sound.
        with copying():
            page = await self._store.streams.read_events(
                self._selection,
                self.position,
                self._count,
                consistency=self._consistency,
                history=self._history,
            )
        events, doubtful = self._exported(page.events)
        items: list[Event | Beginning] = []
        done = 0
        while doubtful:
            if items:  # Their snapshots may be large, so they are passed on before more are fetched.
                yield items
                items = []
            firsts = [self._as_first(events[at]) for at in doubtful[:MOST_STREAMS]]
            starts = await self._store._starts(firsts, self._consistency)  # noqa: SLF001 - only for exports
            for at, start in zip(doubtful, starts, strict=False):
                items += events[done:at]
                items += self._beginning(events[at], start)
                items.append(events[at])
                done = at + 1
            del doubtful[: len(starts)]
        self.position = min(page.next, self.head)
        yield [*items, *events[done:]]

    def _exported(self, page: Sequence[Event]) -> tuple[list[Event], list[int]]:
        """Return the events to export, and the indexes of those that may be the first after removed ones."""
        events = [
            event
            for event in page
            # A lost event of a system stream could have been in any of the exported streams.
            if event.position <= self.head and (not event.stream_id.startswith(SYSTEM_PREFIX) or event.lost)
        ]
        # The packed record is slow, so it is used once for each stream of the page. `swap` records the version that
        # the stream reaches here, and returns the previous one, or None if it knows none.
        reached = {event.stream_id: event.version for event in events}
        swap = self._last_versions.swap
        lasts = {
            name: swap(name, version)
            for name, version in reached.items()
            if not name.startswith(SYSTEM_PREFIX)
        }
        doubtful = []
        for at, event in enumerate(events):
            if (stream_id := event.stream_id) not in lasts:
                continue
            last = lasts[stream_id]
            lasts[stream_id] = event.version
            if last is None and event.version > 0:
                doubtful.append(at)
            elif last is not None and self._whole_streams and event.version != last + 1:
                raise _removed(stream_id)
        return events, doubtful

    def _as_first(self, event: Event) -> FirstEvent:
        # A filtered export may omit the stream's later events, so the exported snapshot must not cover those events.
        return FirstEvent(
            event.stream_id, event.version, self.head if self._whole_streams else event.position
        )

    def _beginning(self, event: Event, start: Start) -> list[Beginning]:
        """Return a `Beginning` if all events before `event` were removed from its stream, and otherwise nothing."""
        if start.recreated and start.begins_at is None:
            return [Beginning(event.stream_id, event.version, recreated=True)]
        if start.begins_at is None or start.begins_at < event.version:
            return []
        if start.begins_at > event.version:
            raise _removed(event.stream_id)
        self.beginnings_removed += 1
        self.snapshots += start.snapshot is not None
        return [Beginning(event.stream_id, event.version, start.snapshot)]

    async def _first_page(self, stream_id: str) -> StreamPage | None:
        """Return a page with the stream's first event, or None if the stream was deleted."""
        with suppress(StreamNotFound, StreamTombstoned):
            return await self._store.streams.read_page(stream_id, None, 1, consistency=self._consistency)
        return None

    async def _compare_listings(self) -> None:
        """Examine the streams that are gone or have changed since the start. Both listings are sorted by id."""
        current_versions: dict[str, int] = {}
        after: str | None = ""
        async with aclosing(self._listed_at_start.streams()) as streams:
            async for at_start in streams:
                while after is not None and after < at_start.stream_id:
                    page, after = await self._list(after)
                    current_versions = {each.stream_id: each.version for each in page}
                if at_start.stream_id in current_versions:
                    await self._examine(at_start, current_versions[at_start.stream_id])
                    if not self._whole_streams and len(self.cut_short) < MOST_CUT_SHORT:
                        await self._note_if_cut_short(at_start)
                else:
                    self.deleted.add(at_start.stream_id)

    async def _note_if_cut_short(self, stream: StreamInfo) -> None:
        """Note a stream whose last events were not selected. Nothing else in the file would show that.

        A stream that continues only after `until` or `head` is whole as of then.
        """
        last_exported = self._last_versions.get(stream.stream_id)
        if last_exported is None or last_exported >= stream.version:
            return
        with suppress(StreamNotFound, StreamTombstoned):
            page = await self._store.streams.read_page(
                stream.stream_id, last_exported + 1, 1, consistency=self._consistency
            )
            until = self._selection.until
            if any(
                each.position <= self.head
                and (until is None or each.clock_us <= parse_timestamp(until, "until"))
                for each in page.events
            ):
                self.cut_short.append(stream.stream_id)

    async def _examine(self, before: StreamInfo, version: int) -> None:
        """Note a stream that was deleted and begun again. Raises Unavailable if a removal has cut its export short.

        `before` is the stream as it was listed at the start, and `version` is its version now.
        """
        last_exported = self._last_versions.get(before.stream_id) if self._whole_streams else None
        first_missing = (
            last_exported + 1 if last_exported is not None and last_exported < before.version else None
        )
        if version == before.version and first_missing is None:
            return
        page = await self._first_page(before.stream_id)
        # Versions continue after a delete, so a stream that was begun again lacks its earlier ones. `begins_at` tells
        # that apart from retention and scavenging, because only they set it.
        if page is None or (page.begins_at is None and any(e.version > before.version for e in page.events)):
            self.deleted.add(before.stream_id)
        # If the missing event is still there, it was left out only because it lies after `head`.
        elif first_missing is not None and first_missing < (page.begins_at or 0):
            raise _removed(before.stream_id)


def _removed(stream_id: str) -> Unavailable:
    return Unavailable(
        f"events of stream {stream_id!r} were removed during the export, so it would be incomplete. "
        "Export again when retention and scavenging have finished, or export from a backup, which nothing changes: "
        "run `shoal backup FILE`, and add `--backup FILE` to `shoal export`"
    )
