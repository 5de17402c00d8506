"""How boards of a cluster share the time, and which time a board uses.

A board whose own clock is synchronised uses that clock. Any other board uses the time of

1. boards that are synchronised now. It takes the median, so that one wrong clock among three has no effect;
2. a person who told a board the time, if that was later than what this board knows;
3. boards that were synchronised before, if this board does not know the time yet.

A known time is kept as an offset to the monotonic clock, which never jumps. It names the board that it comes from and
counts the boards that passed it on, so a board does not mistake its own time for that of another.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from statistics import median_low
from typing import Final, Literal, NamedTuple, get_args

import msgspec

from shoal.base.clock import BUILD_EPOCH_US
from shoal.model.time.event_time import LAST_US

LIVE_MS: Final = 10_000
"""A board counts as synchronised if it was so within this time. Boards are asked every second."""
HOPS_MAX: Final = 8
TRIP_MS_MAX: Final = 2_000
"""An answer that took longer is too inexact."""
READING_US: Final = 10_000
"""How much two correct clocks may seem to differ, in addition to half of the round trip."""
LATER_MS: Final = 5_000
"""A time that was told replaces another one only if it is newer by this. Ages are measured by several clocks."""


SHOWN_US_MAX: Final = 253_370_764_800_000_000
"""The year 9999. Later times cannot be written."""

TimeSource = Literal["ntp", "peer", "told", "held", "rtc", "unknown"]
SOURCES: Final[Mapping[str, TimeSource]] = {each: each for each in get_args(TimeSource)}


class TimeMessage(msgspec.Struct, frozen=True, array_like=True):
    """What a board says about its time. New fields must be added at the end.

    `source` is as in `BoardTime`. `known_by` is the board that the time comes from, which has it by NTP or because a
    person `told` it; empty if there is none. `age_s` is how long that board has relied on its own clock since, and
    `hops` is how many boards have passed the time on.
    """

    time_us: int
    source: str
    known_by: str = ""
    told: bool = False
    age_s: int = 0
    hops: int = 0


class BoardTime(msgspec.Struct, frozen=True):
    """The time of a board, as far as another one knows.

    `source` is `ntp` if its clock is synchronised, `peer` if it has the time from the board `known_by`, `told` if a
    person told it the time, and `held` if its clock was synchronised before. With `rtc` it has only a hardware clock,
    and with `unknown` not even that.
    """

    time_us: int
    source: TimeSource
    known_by: str


class KnownTime(NamedTuple):
    """A time that can be used: its offset from this board's monotonic clock, and its origin as in TimeMessage.

    `since_ms` is when the board that it comes from was last known to be right, and `error_us` is how wrong the offset
    may be.
    """

    offset_us: int
    known_by: str
    told: bool
    since_ms: int
    hops: int = 0
    error_us: int = 0


def is_plausible(time_us: int) -> bool:
    """Whether this can be the current time."""
    return BUILD_EPOCH_US <= time_us <= LAST_US


def known_from(word: TimeMessage, trip_ms: int, now_ms: int) -> KnownTime | None:
    """The time from an answer that took `trip_ms`, or None if it cannot be used."""
    if not word.known_by or not is_plausible(word.time_us) or trip_ms > TRIP_MS_MAX:
        return None
    if word.age_s < 0 or not 0 <= word.hops < HOPS_MAX:
        return None
    half_us = trip_ms * 500
    return KnownTime(
        word.time_us + half_us - now_ms * 1000,
        word.known_by,
        word.told,
        now_ms - word.age_s * 1000,
        word.hops + 1,
        half_us + READING_US,
    )


def choose(known: KnownTime | None, heard: Iterable[KnownTime], own_id: str, now_ms: int) -> KnownTime | None:
    """The time that a board without a synchronised clock uses. `known` is what it used before.

    If other boards return its own time to it, that counts only if the board has lost it since, for example by a
    restart.
    """
    others = [each for each in heard if known is None or each.known_by != own_id]
    live = [each for each in others if not each.told and now_ms - each.since_ms < LIVE_MS]
    if live:
        return _steady(known, _middle(live, known))
    latest = max(others, key=lambda each: each.since_ms, default=None)
    if known is None:
        return latest if latest is None or latest.told else _middle([e for e in others if not e.told])
    if latest is not None and latest.told and latest.since_ms > known.since_ms + LATER_MS:
        return latest
    # The board that passed it on repeats it, which is a little more exact than this board's own clock.
    same = [e for e in others if (e.known_by, e.told, e.hops) == (known.known_by, known.told, known.hops)]
    return _steady(known, same[0]) if same else known


def _middle(each: Iterable[KnownTime], before: KnownTime | None = None) -> KnownTime:
    """The median of the times, with one for each board that they come from. Of two it is the earlier.

    The board whose time was used `before` is preferred while the median agrees with it.
    """
    nearest: dict[str, KnownTime] = {}
    for one in sorted(each, key=lambda one: one.hops):
        nearest.setdefault(one.known_by, one)
    middle_us = median_low(one.offset_us for one in nearest.values())
    same = None if before is None else nearest.get(before.known_by)
    if same is not None and abs(same.offset_us - middle_us) <= same.error_us:
        return same
    return next(one for one in nearest.values() if one.offset_us == middle_us)


def _steady(known: KnownTime | None, found: KnownTime) -> KnownTime:
    """`found`, but with the offset unchanged if the difference is within the error."""
    if known is not None and abs(known.offset_us - found.offset_us) <= found.error_us:
        return found._replace(offset_us=known.offset_us)
    return found
