"""Selects events whose timestamps came from a wrong clock, and parses the time shift that corrects them."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Final, NamedTuple

from shoal.base.amounts import format_duration, parse_duration
from shoal.errors import InvalidRequest
from shoal.store.api import Store
from shoal.store.common.pages import first_survivor
from shoal.types import Direction, Event
from shoal_host.arguments.times import read_time
from shoal_host.terminal.output import local_time

COMPARED_EVENTS: Final = 5_000
"""How many events at each end of a range are read before and after a correction, to see what it changed."""
_PAGE_EVENTS: Final = 500


def read_shift(text: str) -> int:
    """Parse a shift such as `-400d` or `+1h30m` into microseconds. Raises ValueError with examples of valid input."""
    with suppress(ValueError):
        if shift_us := parse_duration(text.replace(" ", "").lower(), signed=True):
            return shift_us
    raise ValueError(
        f"{text!r} is not a shift: write -400d (the events happened 400 days earlier), +2h or -1d12h30m"
    )


def read_time_span(text: str) -> tuple[int, int]:
    """Parse `TIME..TIME` into a pair of microseconds since 1970. Raises ValueError."""
    since, dots, until = text.partition("..")
    if not dots:
        raise ValueError("write two times, such as 2028-01-25..2028-01-26")
    now = datetime.now(UTC)
    begin, end = read_time(since, "since", now), read_time(until, "until", now)
    if begin > end:
        raise ValueError(f"{text!r} ends before it begins: write the earlier time first")
    return begin, end


@dataclass(frozen=True, slots=True)
class EventRange:
    """A range of events at consecutive positions."""

    first: Event
    last: Event

    def describe(self, store: str, shift_us: int) -> str:
        """Describe how a shift of `shift_us` would change the times of the first and the last event."""
        first, last = self.first, self.last
        return (
            f"events {first.position} to {last.position} of store {store}: "
            f"{local_time(first.clock_us)} would become {local_time(first.clock_us + shift_us)}, "
            f"{local_time(last.clock_us)} would become {local_time(last.clock_us + shift_us)}. "
            "Events whose times came from their senders stay as they are."
        )


class Times(NamedTuple):
    """The times of events by their positions. `is_whole` is false if the middle of a long range was left out."""

    at_us: dict[int, int]
    is_whole: bool


async def times_in(store: Store, events: EventRange) -> Times:
    """Read the current times of the events at both ends of a range."""
    first, last = events.first.position, events.last.position
    found: dict[int, int] = {}
    directions: tuple[tuple[Direction, int], ...] = (("forward", first - 1), ("backward", last + 1))
    for direction, start in directions:
        after = start
        limit = len(found) + COMPARED_EVENTS
        while len(found) < limit:
            count = min(_PAGE_EVENTS, limit - len(found), last - first + 2)
            page = await store.streams.read_all(
                after, count, direction, consistency="linearizable", allow_removed=True
            )
            new = [each for each in page if first <= each.position <= last and each.position not in found]
            found |= {each.position: each.clock_us for each in new if not each.lost}
            # The read has left the store or the range, or has met the events that were read from the other end.
            if not page or len(new) < len(page):
                return Times(found, is_whole=True)
            after = page[-1].position
    return Times(found, is_whole=False)


class Outcome(NamedTuple):
    """What a correction did: the `changed` events as (position, old time, new time), and the number of the others."""

    changed: list[tuple[int, int, int]]
    unchanged: int
    is_whole: bool

    @classmethod
    def of(cls, before: Times, after: Times) -> Outcome:
        """Compare the times of the events that could be read both before and after a correction."""
        both = [(at, before.at_us[at], after.at_us[at]) for at in sorted(before.at_us.keys() & after.at_us)]
        changed = [each for each in both if each[1] != each[2]]
        return cls(changed, len(both) - len(changed), before.is_whole)

    def describe(self) -> str:
        """Say how many events changed, and what the times of the first and the last of them are now."""
        compared = f"{len(self.changed) + self.unchanged:,} events"
        if not self.is_whole:
            compared = f"the {compared} at the ends of the range, which were checked"
        parts = [f"corrected {len(self.changed):,} of {compared}"]
        for position, old_us, new_us in dict.fromkeys(self.changed[:1] + self.changed[-1:]):
            parts.append(f"event {position} was at {local_time(old_us)}, and is at {local_time(new_us)}")
        if self.unchanged:
            parts.append(f"{self.unchanged:,} kept the times that their senders gave them")
        return "; ".join(parts)


async def at_positions(store: Store, first: int, last: int | None) -> EventRange:
    """Return the range from position `first` to `last` (None: the newest). Raises InvalidRequest if it is empty."""
    begin = await store.streams.read_all(max(first - 1, 0), 1, allow_removed=True)
    end = await store.streams.read_all(None if last is None else last + 1, 1, "backward", allow_removed=True)
    if not begin or not end or begin[0].position > end[0].position:
        raise InvalidRequest("there are no events between these positions", pointer="--from-position")
    return EventRange(begin[0], end[0])


async def of_time(store: Store, since_us: int, until_us: int) -> EventRange:
    """Return the range of events whose times are between `since_us` and `until_us`.

    Raises InvalidRequest if no event matches, or if a non-matching event lies between two matching events.
    """
    read = store.streams.read_all
    # A read by time also returns the placeholders of lost events, which `first_survivor` skips.
    begin = await first_survivor(partial(read, None, since=since_us, until=until_us))
    end = await first_survivor(partial(read, None, direction="backward", since=since_us, until=until_us))
    if not begin or not end:
        raise InvalidRequest("no event has a time in this range", pointer="--events-of")
    first, last = begin.position, end.position
    # Find the first event after position `first` whose time is too early, and the first whose time is too late.
    before = await first_survivor(partial(read, first, until=since_us - 1))
    after = await first_survivor(partial(read, first, since=until_us + 1))
    for other in (before, after):
        if other is not None and other.position < last:
            raise InvalidRequest(
                f"events in this time range are at positions {first} to {last}, "
                f"but the event at {other.position} has another time, outside the range: "
                "correct the events before and after it with --from-position and --to-position",
                pointer="--events-of",
            )
    return EventRange(begin, end)


def shown_shift(shift_us: int) -> str:
    """Formats a shift as a user would type it."""
    return ("+" if shift_us > 0 else "") + format_duration(shift_us, "us")
