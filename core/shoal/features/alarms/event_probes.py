"""What the probes for a field's value and for a stream's silence share: reading the events that an alarm selects.

These probes use the time at which an event happened, which may be earlier than its arrival.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from shoal.base.clock import WallReading
from shoal.errors import StreamNotFound, StreamTombstoned
from shoal.features.alarms.probes import C, Probe, Sources
from shoal.features.alarms.state import AlarmState
from shoal.features.alarms.timeline import UNDELAYED_US
from shoal.model.encoding.names import SYSTEM_PREFIX
from shoal.model.time.timestamps import EARLIEST_US
from shoal.store.common.pages import following
from shoal.types import NO_STREAM, Event, EventFilter, StreamsPage, timestamp

PAGE: Final = 200
FIRST_PAGE: Final = 4
REPLAYED_EVENTS: Final = 10_000
"""The maximum number of past events that an alarm reads from the whole store or from one stream."""
HISTORY_EVENTS: Final = 100_000
"""The maximum number of events that an alarm reads to judge a backlog. A day with one for each second has fewer."""
READ_COST: Final = 10
"""The fixed cost of one read from the store. The unit is the cost of decoding one event."""


class EventProbe(Probe[C]):
    """A probe that lists the streams of a pattern, and reads their past events."""

    def __init__(
        self, condition: C, state: AlarmState, sources: Sources, stream: str | None, types: tuple[str, ...]
    ) -> None:
        super().__init__(condition, state, sources)
        self._for_ms = state.rule.for_ms
        self._page = min(PAGE, self._store.limits.page_events)
        system = (stream or "").startswith(SYSTEM_PREFIX)
        self._selection = EventFilter(types=types, stream_pattern=stream, system=system)
        # A subclass sets this after its first poll. From then on, the events that it reads have just arrived.
        self._started = False
        # `_read_backward` adds up its work here, in the unit of `READ_COST`. A subclass with a budget resets it.
        self._cost = 0

    async def _list_page(self, after: str | None) -> StreamsPage:
        pattern = self._selection.stream_pattern
        system = self._selection.system
        return await self._store.streams.list_page(
            "", pattern, after, self._page, system=system, consistency="local"
        )

    async def _now(self) -> WallReading:
        """Return the current time, for computing the ages of events.

        When the alarm is first evaluated, the board's clock may not be set yet. The result is then no earlier than the
        arrival time of the store's newest event.
        """
        now = self._clock.wall()
        if now.quality != "unknown" or self._started:
            return now
        async with self._fields.reading:
            page = await self._store.streams.read_events(
                EventFilter(), None, 1, "backward", consistency="local"
            )
            return now._replace(epoch_us=max([now.epoch_us, *(event.epoch_us for event in page.events)]))

    async def _read_backward(
        self, stream_id: str, start: int | None, take: Callable[[Event], int | None], known: int = NO_STREAM
    ) -> None:
        """Read a stream backward, and pass each matching event to the callback `take`.

        The read starts at version `start`, or at the newest if that is None. It covers only versions above `known`.
        `take` returns a timestamp that says how far back to read, or None to stop.
        """
        types = self._selection.types
        # The read has two cursors: the version `start` while it reads the stream, and the store's `position` once it
        # has switched to the index of types. `since` lets the store leave out events that are too old for `take`.
        since = None
        position = None
        count = min(FIRST_PAGE, self._page)
        read = 0
        # All alarms of a store share the lock `reading`, so that only one page of events is in memory at a time.
        while read < REPLAYED_EVENTS:
            async with self._fields.reading:
                if types and read >= PAGE:
                    # After `PAGE` events the search is still not done, so the wanted event types are probably rare in
                    # this stream. Switch to the index of event types, which is then faster.
                    selection = replace(self._selection, stream_pattern=stream_id, since=since)
                    events, position = await self._read_by_type(selection, position)
                    done = position is None
                else:
                    events, start = await self._read_stream(stream_id, start, count, since)
                    done = start is None
                    position = events[-1].position if events else position
                self._cost += READ_COST + len(events)
                for event in events:
                    # The stream id is used as a pattern, so a `*` or `?` in it can match other streams.
                    if event.stream_id != stream_id:
                        continue
                    if event.version <= known:
                        return
                    if event.lost or (types and event.event_type not in types):
                        continue
                    since_us = take(event)
                    # `epoch_us` is when the event arrived, and no event counts as having happened after that. So once
                    # an event has arrived by `since_us`, none of the earlier ones can be newer than that time.
                    if since_us is None or event.epoch_us <= since_us:
                        return
                    # `EARLIEST_US` means no bound. The margin is needed because an event that arrives within
                    # `UNDELAYED_US` of its timestamp counts with its time of arrival.
                    if since_us > EARLIEST_US + UNDELAYED_US:
                        since = timestamp(since_us - UNDELAYED_US)
                count = min(4 * count, self._page)
                read = read + len(events)
                # Free the page before the lock is released.
                events = []
            if done:
                return
            # Yield to other tasks, because a read that is served from memory never yields.
            await asyncio.sleep(0)

    async def _read_between(
        self, stream_id: str, since_us: int, until_us: int, take: Callable[[Event], None]
    ) -> None:
        """Pass the evaluated events that happened within these times to `take`, up to `HISTORY_EVENTS` of them."""
        types = self._selection.types
        # An event that arrives within `UNDELAYED_US` of its timestamp counts with its time of arrival.
        since, until = timestamp(since_us - UNDELAYED_US), timestamp(until_us + 1)
        start = None
        for _ in range(HISTORY_EVENTS // self._page):
            async with self._fields.reading:
                events, start = await self._read_stream(stream_id, start, self._page, since, until)
                while events:
                    event = events.pop()
                    if (
                        event.position <= self.position
                        and not event.lost
                        and (not types or event.event_type in types)
                    ):
                        take(event)
            if start is None:
                return
            await asyncio.sleep(0)  # a read that is served from memory never yields

    async def _read_stream(
        self, stream_id: str, start: int | None, count: int, since: str | None, until: str | None = None
    ) -> tuple[list[Event], int | None]:
        try:
            page = await self._store.streams.read_page(
                stream_id, start, count, "backward", since=since, until=until, consistency="local"
            )
        except (StreamNotFound, StreamTombstoned):  # the next poll reports the stream as deleted
            return [], None
        return page.events, page.next

    async def _read_by_type(
        self, selection: EventFilter, before: int | None
    ) -> tuple[list[Event], int | None]:
        page = await self._store.streams.read_events(
            selection, before, self._page, "backward", consistency="local"
        )
        return page.events, following(page, "backward")
