"""Streams and snapshots, with blocking calls. `make sync` generates this file from `shoal.store.api`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Literal

from shoal.store import api
from shoal.sync.link import Runner
from shoal.sync.tail import Tail
from shoal.types import (
    ANY_VERSION,
    DEFAULT_COUNT,
    Appended,
    AppendedMany,
    Condition,
    Consistency,
    Direction,
    Event,
    EventFilter,
    EventsPage,
    Metadata,
    Moment,
    NewEventLike,
    Query,
    Scavenged,
    ScavengedStreams,
    Snapshot,
    StreamPage,
    StreamsPage,
    StreamWrite,
)


@api.documented_by(api.Streams)
class Streams:
    """`shoal.store.api.Streams` with blocking calls."""

    def __init__(self, loop: Runner, streams: api.Streams) -> None:
        self._loop = loop
        self._streams = streams

    def append(
        self,
        stream_id: str,
        expected_version: int,
        events: Sequence[NewEventLike],
        *,
        reuse_ids: int | None = None,
        skip_known: bool = False,
    ) -> Appended:
        return self._loop.call(
            self._streams.append(
                stream_id, expected_version, events, reuse_ids=reuse_ids, skip_known=skip_known
            )
        )

    def append_many(
        self, writes: Sequence[StreamWrite], condition: Condition | None = None, *, skip_known: bool = False
    ) -> AppendedMany:
        return self._loop.call(self._streams.append_many(writes, condition, skip_known=skip_known))

    def read(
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
        return self._loop.call(
            self._streams.read(
                stream_id,
                start,
                count,
                direction,
                since=since,
                until=until,
                consistency=consistency,
                allow_removed=allow_removed,
            )
        )

    def read_page(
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
        return self._loop.call(
            self._streams.read_page(
                stream_id, start, count, direction, since=since, until=until, consistency=consistency
            )
        )

    def read_event(self, stream_id: str, version: int, *, consistency: Consistency | None = None) -> Event:
        return self._loop.call(self._streams.read_event(stream_id, version, consistency=consistency))

    def read_until(
        self,
        stream_id: str,
        until: Moment,
        count: int | None = None,
        direction: Direction = "forward",
        *,
        consistency: Consistency | None = None,
        allow_removed: bool = False,
    ) -> list[Event]:
        return self._loop.call(
            self._streams.read_until(
                stream_id, until, count, direction, consistency=consistency, allow_removed=allow_removed
            )
        )

    def read_range(
        self,
        stream_id: str,
        since: Moment,
        until: Moment,
        count: int | None = None,
        direction: Direction = "forward",
        *,
        consistency: Consistency | None = None,
    ) -> list[Event]:
        return self._loop.call(
            self._streams.read_range(stream_id, since, until, count, direction, consistency=consistency)
        )

    def version_at(
        self,
        stream_id: str,
        at: Moment,
        *,
        consistency: Consistency | None = None,
        allow_removed: bool = False,
    ) -> int:
        return self._loop.call(
            self._streams.version_at(stream_id, at, consistency=consistency, allow_removed=allow_removed)
        )

    def read_all(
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
        return self._loop.call(
            self._streams.read_all(
                after,
                count,
                direction,
                since=since,
                until=until,
                consistency=consistency,
                allow_removed=allow_removed,
            )
        )

    def read_by_event_types(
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
        return self._loop.call(
            self._streams.read_by_event_types(
                types,
                count,
                after,
                since=since,
                until=until,
                consistency=consistency,
                allow_removed=allow_removed,
            )
        )

    def read_by_tags(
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
        return self._loop.call(
            self._streams.read_by_tags(
                tags,
                match,
                count,
                after,
                since=since,
                until=until,
                consistency=consistency,
                allow_removed=allow_removed,
            )
        )

    def query(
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
        return self._loop.call(
            self._streams.query(
                query,
                after,
                count,
                since=since,
                until=until,
                consistency=consistency,
                history=history,
                allow_removed=allow_removed,
            )
        )

    def read_events(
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
        return self._loop.call(
            self._streams.read_events(
                selection,
                after,
                count,
                direction,
                consistency=consistency,
                history=history,
                allow_removed=allow_removed,
                accept_removals=accept_removals,
            )
        )

    def tail(
        self,
        selection: EventFilter,
        after: int | None = None,
        stream_id: str | None = None,
        *,
        history: str | None = None,
        allow_removed: bool = False,
    ) -> Tail:
        return Tail(
            self._loop,
            self._streams.tail(selection, after, stream_id, history=history, allow_removed=allow_removed),
        )

    def find_event(
        self, event_id: str, stream_id: str | None = None, *, consistency: Consistency | None = None
    ) -> Event:
        return self._loop.call(self._streams.find_event(event_id, stream_id, consistency=consistency))

    def get_version(self, stream_id: str, *, consistency: Consistency | None = None) -> int:
        return self._loop.call(self._streams.get_version(stream_id, consistency=consistency))

    def exists(self, stream_id: str, *, consistency: Consistency | None = None) -> bool:
        return self._loop.call(self._streams.exists(stream_id, consistency=consistency))

    def list_streams(
        self,
        prefix: str = "",
        pattern: str | None = None,
        after: str | None = None,
        count: int | None = None,
        *,
        system: bool = False,
        consistency: Consistency | None = None,
    ) -> list[str]:
        return self._loop.call(
            self._streams.list_streams(prefix, pattern, after, count, system=system, consistency=consistency)
        )

    def list_page(
        self,
        prefix: str = "",
        pattern: str | None = None,
        after: str | None = None,
        count: int = 100,
        *,
        system: bool = False,
        consistency: Consistency | None = None,
    ) -> StreamsPage:
        return self._loop.call(
            self._streams.list_page(prefix, pattern, after, count, system=system, consistency=consistency)
        )

    def delete(
        self, stream_id: str, *, hard: bool = False, expected_version: int = ANY_VERSION, force: bool = False
    ) -> None:
        self._loop.call(
            self._streams.delete(stream_id, hard=hard, expected_version=expected_version, force=force)
        )

    def scavenge(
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
        return self._loop.call(
            self._streams.scavenge(
                stream_id,
                before_version=before_version,
                before=before,
                keep_versions=keep_versions,
                require_snapshot=require_snapshot,
                force=force,
                limit=limit,
                dry_run=dry_run,
                archive=archive,
                roll_ups=roll_ups,
            )
        )

    def scavenge_matching(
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
        return self._loop.call(
            self._streams.scavenge_matching(
                pattern,
                start,
                before_version=before_version,
                before=before,
                keep_versions=keep_versions,
                require_snapshot=require_snapshot,
                force=force,
                limit=limit,
                dry_run=dry_run,
                archive=archive,
                roll_ups=roll_ups,
            )
        )


@api.documented_by(api.Snapshots)
class Snapshots:
    """`shoal.store.api.Snapshots` with blocking calls."""

    def __init__(self, loop: Runner, snapshots: api.Snapshots) -> None:
        self._loop = loop
        self._snapshots = snapshots

    def save(self, stream_id: str, version: int, data: Any, metadata: Metadata | None = None) -> None:
        self._loop.call(self._snapshots.save(stream_id, version, data, metadata))

    def load(self, stream_id: str, *, consistency: Consistency | None = None) -> Snapshot:
        return self._loop.call(self._snapshots.load(stream_id, consistency=consistency))

    def load_at(self, stream_id: str, version: int, *, consistency: Consistency | None = None) -> Snapshot:
        return self._loop.call(self._snapshots.load_at(stream_id, version, consistency=consistency))

    def list(self, stream_id: str, *, consistency: Consistency | None = None) -> list[Snapshot]:
        return self._loop.call(self._snapshots.list(stream_id, consistency=consistency))

    def delete(self, stream_id: str, *, force: bool = False) -> None:
        self._loop.call(self._snapshots.delete(stream_id, force=force))

    def delete_at(self, stream_id: str, version: int, *, force: bool = False) -> None:
        self._loop.call(self._snapshots.delete_at(stream_id, version, force=force))

    def exists(self, stream_id: str, *, consistency: Consistency | None = None) -> bool:
        return self._loop.call(self._snapshots.exists(stream_id, consistency=consistency))

    def exists_at(self, stream_id: str, version: int, *, consistency: Consistency | None = None) -> bool:
        return self._loop.call(self._snapshots.exists_at(stream_id, version, consistency=consistency))
