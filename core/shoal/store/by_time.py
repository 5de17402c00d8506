"""Reads of one stream by time, with the names of the reference. Each is a `read` with `since` and `until`."""

from __future__ import annotations

from typing import Protocol

from shoal.errors import BeginningRemoved
from shoal.model.time.timestamps import moment
from shoal.types import DEFAULT_COUNT, NO_STREAM, Consistency, Direction, Event, Moment, StreamPage


class ReadsByTime(Protocol):
    """The reads by time that every store offers.

    Times are compared with `Event.clock_time`, and limits are included.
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
        ...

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
        ...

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
