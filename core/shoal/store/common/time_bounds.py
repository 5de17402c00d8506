"""Refuses numeric time filters that are not in microseconds, because they would match no events or all events."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Protocol

from shoal.model.reads.query import scoped
from shoal.model.time.timestamps import YEAR_US, is_doubtful_bound, parse_timestamp, wrong_unit
from shoal.store.common.pages import first_survivor, follow, following
from shoal.types import Consistency, Direction, Event, EventFilter, EventsPage, Moment


class ReadsEvents(Protocol):
    """The part of `shoal.store.api.Streams` that `check_bounds` uses."""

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
        """Return a page of the events that match `selection`."""


async def check_bounds(
    streams: ReadsEvents,
    bounds: Mapping[str, Moment | None],
    consistency: Consistency | None,
    patterns: tuple[str, ...] = (),
) -> None:
    """Raise InvalidRequest if a time in `bounds` looks like seconds or milliseconds rather than microseconds.

    Such a number, read as microseconds, is a date in 1970. If the store really has events from 1970, the number is
    accepted. Only streams that match `patterns` are searched for those events.
    """
    for name, value in bounds.items():
        if value is not None and is_doubtful_bound(time_us := parse_timestamp(value, name)):
            if await _has_events_of_1970(streams, consistency, patterns):
                return
            raise wrong_unit(time_us, name)


async def _has_events_of_1970(
    streams: ReadsEvents, consistency: Consistency | None, patterns: tuple[str, ...]
) -> bool:
    selection = scoped(EventFilter(system=True, since=-YEAR_US, until=YEAR_US), patterns)
    return await first_selected(streams, selection, "forward", consistency) is not None


async def first_selected(
    streams: ReadsEvents, selection: EventFilter, direction: Direction, consistency: Consistency | None
) -> Event | None:
    """Return the first event in `direction` that is known to match `selection`, so never a placeholder."""

    async def read(after: int | None, count: int) -> tuple[list[Event], int | None]:
        page = await streams.read_events(selection, after, count, direction, consistency=consistency)
        return page.events, following(page, direction)

    return await first_survivor(partial(follow, read, None))
